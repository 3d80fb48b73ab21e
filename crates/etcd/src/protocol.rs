//! Detects a connection's protocol by its first bytes, because HTTP/1.1 and HTTP/2 share a port.
//!
//! A timeout keeps a silent client from holding a connection slot. Once the protocol is known, its
//! own timeouts apply.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use jangada_listen::http2::PREFACE;
use tokio::io::{AsyncRead, AsyncReadExt};

/// How long a client may take to reveal its protocol: as long as for the headers of HTTP/1.1.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The size of one read: enough for the HTTP/2 preface and the frames sent with it.
const FIRST_BYTES: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protocol {
    Http2,
    /// HTTP/1.1, or any other protocol, which the HTTP/1.1 server then rejects.
    Http1,
}

/// Reads until the protocol is known. Also returns the bytes read.
pub(crate) async fn detect(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<(Protocol, Bytes)> {
    let mut prefix = BytesMut::new();
    let reading = async {
        loop {
            let known = prefix.len().min(PREFACE.len());
            if prefix[..known] != PREFACE[..known] {
                return Ok(Protocol::Http1);
            }
            if known == PREFACE.len() {
                return Ok(Protocol::Http2);
            }
            prefix.reserve(FIRST_BYTES);
            if stream.read_buf(&mut prefix).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
            }
        }
    };
    let problem = "the client sent no request in time";
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, problem);
    let protocol = tokio::time::timeout(DETECTION_TIMEOUT, reading).await.map_err(late)??;
    Ok((protocol, prefix.freeze()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_without_a_recognisable_preface_times_out() {
        for prefix in [&b""[..], b"PRI", &PREFACE[..23]] {
            let (mut client, mut server) = duplex(64);
            client.write_all(prefix).await.expect("there is room");
            let error = detect(&mut server).await.expect_err("nothing more comes");
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }
    }

    #[tokio::test]
    async fn bytes_read_for_protocol_detection_are_passed_on() {
        for piece_bytes in [1, 10, 100] {
            for (prefix, protocol) in [
                (PREFACE, Protocol::Http2),
                (b"GET / HTTP/1.0\r\n\r\n", Protocol::Http1),
                (b"P", Protocol::Http1),
            ] {
                let (mut client, mut server) = duplex(64);
                let all = [prefix, b"xyz"].concat();
                let sent = all.clone();
                let sending = tokio::spawn(async move {
                    for piece in sent.chunks(piece_bytes) {
                        client.write_all(piece).await.expect("the server reads");
                    }
                });
                let (spoken, rest) = detect(&mut server).await.expect("it is clear what it speaks");
                assert_eq!(spoken, protocol);
                let mut heard = rest.to_vec();
                server.read_to_end(&mut heard).await.expect("it is read");
                assert_eq!(heard, all);
                sending.await.expect("it does not panic");
            }
        }
    }
}
