//! An in-memory connection with sequential calls.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http_body_util::{BodyExt, Full};
use jangada_etcd_proto::etcdserverpb::PutRequest;
use jangada_http2::frames::{self, WINDOW_MAX, flag, kind};
use jangada_http2::hpack::{STATIC_ENTRIES, write_integer, write_string};
use jangada_http2::{Budget, Incoming, Limits, ServerResponse};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const PREFIX_BYTES: usize = 5;

const LIMITS: Limits = Limits {
    streams_max: 10_000,
    stream_window_bytes: 1 << 20,
    connection_window_bytes: 1 << 30,
    head_bytes_max: 8 << 10,
    unsent_bytes_max: 1 << 20,
    ping_interval: Duration::from_secs(3600),
    ping_timeout: Duration::from_secs(3600),
    client_ping_interval_min: Duration::ZERO,
};

fn calls(count: u32, put: &PutRequest) -> Vec<u8> {
    let mut sent = Vec::new();
    frames::write_settings(&mut sent, &[]);
    frames::write(&mut sent, kind::WINDOW_UPDATE, 0, 0, &(WINDOW_MAX / 2).to_be_bytes());
    let message = put.encode_to_vec();
    let mut body = vec![0; PREFIX_BYTES];
    body[1..].copy_from_slice(&(message.len() as u32).to_be_bytes());
    body.extend_from_slice(&message);
    for number in 0..count {
        let (stream, head) = (2 * number + 1, head(number == 0));
        frames::write(&mut sent, kind::HEADERS, flag::END_HEADERS, stream, &head);
        frames::write(&mut sent, kind::DATA, flag::END_STREAM, stream, &body);
    }
    sent
}

fn head(is_first: bool) -> Vec<u8> {
    // Static table indexes (RFC 7541, appendix A), or zero.
    let fields = [
        (4, "", "/etcdserverpb.KV/Put"),
        (1, "", "127.0.0.1:2379"),
        (31, "", "application/grpc"),
        (0, "te", "trailers"),
    ];
    // POST and http.
    let mut block = vec![0x83, 0x86];
    for (place, (name_place, name, value)) in fields.into_iter().enumerate() {
        if !is_first {
            // The field that was added last comes first.
            write_integer(0x80, 7, STATIC_ENTRIES + fields.len() - place, &mut block);
            continue;
        }
        write_integer(0x40, 6, name_place, &mut block);
        if name_place == 0 {
            write_string(name.as_bytes(), &mut block);
        }
        write_string(value.as_bytes(), &mut block);
    }
    block
}

struct Socket(io::Cursor<Vec<u8>>);

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

pub(crate) fn serve(count: u32, put: &PutRequest) {
    let answer = async |_: Arc<Parts>, body: Incoming| -> ServerResponse<Full<Bytes>> {
        let body = body.collect().await.expect("it is there").to_bytes();
        let decoded = PutRequest::decode(body.slice(PREFIX_BYTES..)).expect("it is a put");
        std::hint::black_box(decoded);
        ServerResponse::Call(Bytes::from_static(&[0; PREFIX_BYTES]))
    };
    // A running clock would make the instruction count depend on the host's speed.
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let socket = Socket(io::Cursor::new(calls(count, put)));
    let budget = Budget::new(64 << 20, 64 << 20);
    let stop = std::future::pending();
    let serving = jangada_http2::serve(socket, &[], LIMITS, budget, stop, answer);
    runtime
        .expect("a runtime of one thread")
        .block_on(serving)
        .expect("the client keeps the rules");
}
