//! Detects a connection's protocol by its first bytes.
//!
//! The timeout keeps a silent client from holding a connection slot.

use std::io;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use jangada_http2::frames::PREFACE;
use tokio::io::{AsyncRead, AsyncReadExt};

const PATIENCE: Duration = Duration::from_secs(30);

const FIRST_BYTES: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protocol {
    Http2,
    Http1,
}

/// Also returns the bytes read so far, without an HTTP/2 preface.
pub(crate) async fn detect(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<(Protocol, Bytes)> {
    let mut said = BytesMut::new();
    let listening = async {
        loop {
            let known = said.len().min(PREFACE.len());
            if said[..known] != PREFACE[..known] {
                return Ok(false);
            }
            if known == PREFACE.len() {
                return Ok(true);
            }
            said.reserve(FIRST_BYTES);
            if stream.read_buf(&mut said).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
            }
        }
    };
    let problem = "the client sent no request in time";
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, problem);
    let speaks_http2 = tokio::time::timeout(PATIENCE, listening).await.map_err(late)??;
    let mut said = said.freeze();
    if !speaks_http2 {
        return Ok((Protocol::Http1, said));
    }
    said.advance(PREFACE.len());
    Ok((Protocol::Http2, said))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_without_a_recognisable_preface_times_out() {
        for said in [&b""[..], b"PRI", &PREFACE[..23]] {
            let (mut client, mut server) = duplex(64);
            client.write_all(said).await.expect("there is room");
            let error = detect(&mut server).await.expect_err("nothing more comes");
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }
    }

    #[tokio::test]
    async fn bytes_read_for_protocol_detection_are_passed_on() {
        for piece_bytes in [1, 10, 100] {
            for (said, protocol, preface) in [
                (PREFACE, Protocol::Http2, PREFACE),
                (b"GET / HTTP/1.0\r\n\r\n", Protocol::Http1, b""),
                (b"P", Protocol::Http1, b""),
            ] {
                let (mut client, mut server) = duplex(64);
                let all = [said, b"xyz"].concat();
                let sent = all.clone();
                let sending = tokio::spawn(async move {
                    for piece in sent.chunks(piece_bytes) {
                        client.write_all(piece).await.expect("the server reads");
                    }
                });
                let (spoken, rest) = detect(&mut server).await.expect("it is clear what it speaks");
                assert_eq!(spoken, protocol);
                let mut heard = [preface, &rest].concat();
                server.read_to_end(&mut heard).await.expect("it is read");
                assert_eq!(heard, all);
                sending.await.expect("it does not panic");
            }
        }
    }
}
