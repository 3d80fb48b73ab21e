//! One HTTP/2 connection: whatever a client sends, in any pieces, it gets a response or an error
//! that can be decoded.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http_body_util::{BodyExt, Full};
use jangada_http2::frames::{self, FrameHeader, HEADER_BYTES, PAYLOAD_MAX, flag, kind, setting};
use jangada_http2::hpack::{Decoder, write_string};
use jangada_http2::{Budget, Incoming, Limits, ServerResponse};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::Input;

/// Small, so that short inputs reach them.
const LIMITS: Limits = Limits {
    streams_max: 4,
    stream_window_bytes: 300,
    connection_window_bytes: 65_535,
    head_bytes_max: 300,
    unsent_bytes_max: 500,
    ping_interval: Duration::from_secs(3600),
    ping_timeout: Duration::from_secs(3600),
    client_ping_interval_min: Duration::ZERO,
};

/// Reads the input as frames from a client, most of them valid, and serves them.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    let mut input = Input::new(data);
    let (read_bytes, write_bytes) = (1 + usize::from(input.byte()), 1 + usize::from(input.byte()));
    let mut input_bytes = Vec::new();
    while !input.is_empty() {
        append_frame(&mut input, &mut input_bytes);
    }
    let windows = Windows::of(&input_bytes);
    let output_bytes = run_connection(input_bytes, read_bytes, write_bytes);
    check_output(&output_bytes, &windows);
}

/// The largest windows that the client has allowed, in bytes.
#[derive(Default)]
struct Windows {
    largest_initial: u32,
    more: BTreeMap<u32, u64>,
}

impl Windows {
    fn of(input_bytes: &[u8]) -> Windows {
        let (mut windows, mut rest) = (Windows::default(), input_bytes);
        while let Some(header) = FrameHeader::read(rest) {
            let Some(payload) = rest[HEADER_BYTES..].get(..header.length) else { break };
            rest = &rest[HEADER_BYTES + header.length..];
            if header.kind == kind::SETTINGS {
                let initial = frames::settings(payload);
                let initial = initial.filter(|(name, _)| *name == setting::INITIAL_WINDOW_SIZE);
                let largest = initial.map(|(_, value)| value).max().unwrap_or_default();
                windows.largest_initial = windows.largest_initial.max(largest);
            } else if header.kind == kind::WINDOW_UPDATE {
                let more = frames::number(payload).unwrap_or_default() & frames::WINDOW_MAX;
                *windows.more.entry(header.stream).or_default() += u64::from(more);
            }
        }
        windows
    }

    /// The window of a stream or, with 0, of the connection.
    fn on(&self, stream: u32) -> u64 {
        let default = frames::WINDOW_DEFAULT as u64;
        let first = if stream == 0 { default } else { default.max(self.largest_initial.into()) };
        first + self.more.get(&stream).copied().unwrap_or_default()
    }
}

/// Appends one frame that the input describes, or raw bytes, to what the client sends.
fn append_frame(input: &mut Input<'_>, input_bytes: &mut Vec<u8>) {
    let stream = u32::from(input.byte() % 16);
    let mut add = |kind, flags, stream, payload: &[u8]| {
        frames::write(input_bytes, kind, flags, stream, payload);
    };
    match input.byte() % 12 {
        0..=2 => {
            let flags = flag::END_HEADERS | (input.byte() & flag::END_STREAM);
            add(kind::HEADERS, flags, stream, &request(input.byte()));
        }
        3 | 4 => add(kind::DATA, input.byte() & flag::END_STREAM, stream, input.piece()),
        5 => add(kind::HEADERS, input.byte(), stream, input.piece()),
        6 => add(kind::CONTINUATION, input.byte(), stream, input.piece()),
        7 => add(kind::WINDOW_UPDATE, 0, stream, &input.small().to_be_bytes()[4..]),
        8 => {
            let value = (input.small() as u32).to_be_bytes();
            let setting = u16::from(input.byte() % 8).to_be_bytes();
            add(kind::SETTINGS, 0, 0, &[&setting[..], &value].concat());
        }
        9 => add(kind::RST_STREAM, 0, stream, &[0; 4]),
        10 => add(input.byte(), input.byte(), stream, input.piece()),
        _ => input_bytes.extend_from_slice(input.piece()),
    }
}

/// The header fields of a request. Its path contains the length of the response.
fn request(length: u8) -> Vec<u8> {
    let mut block = vec![0x83, 0x86, 0x04];
    write_string(format!("/{length}").as_bytes(), &mut block);
    block
}

async fn serve(head: Arc<Parts>, body: Incoming) -> ServerResponse<Full<Bytes>> {
    let length: usize = head.uri.path()[1..].parse().unwrap_or_default();
    if length == 0 {
        return ServerResponse::Call(Bytes::from_static(b"a message"));
    }
    let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    ServerResponse::Http(http::Response::new(Full::new(body.repeat(length).into())))
}

/// Sends all of it, and returns what the server has sent.
fn run_connection(input_bytes: Vec<u8>, read_bytes: usize, write_bytes: usize) -> Vec<u8> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.expect("a runtime needs no more than memory");
    let _inside = runtime.enter();
    let mut socket = Socket {
        input_bytes,
        at: 0,
        output_bytes: Vec::new(),
        read_bytes,
        write_bytes,
        is_blocked: false,
    };
    let mut context = Context::from_waker(Waker::noop());
    let stop = std::future::pending();
    let budget = Budget::new(1 << 20, 1 << 20);
    {
        let mut served = pin!(jangada_http2::serve(&mut socket, &[], LIMITS, budget, stop, serve));
        // Each poll that does not complete it moves at least one byte, or waits for a timer.
        while served.as_mut().poll(&mut context).is_pending() {
            runtime.block_on(tokio::task::yield_now());
        }
    }
    socket.output_bytes
}

/// Everything that the client receives can be decoded, and stays within its windows.
fn check_output(output_bytes: &[u8], windows: &Windows) {
    let (mut rest, mut decoder) = (output_bytes, Decoder::default());
    let mut sent: BTreeMap<u32, u64> = BTreeMap::new();
    let mut ended = BTreeSet::new();
    while let Some(header) = FrameHeader::read(rest) {
        assert!(header.length <= PAYLOAD_MAX, "a frame is no longer than every client takes");
        // The client may have closed the connection in the middle of it.
        let Some(payload) = rest[HEADER_BYTES..].get(..header.length) else { return };
        rest = &rest[HEADER_BYTES + header.length..];
        match header.kind {
            kind::HEADERS => {
                assert!(header.has(flag::END_HEADERS), "the answers are short");
                decoder.read(payload, |_| ()).expect("fields can be read");
            }
            kind::DATA => {
                for stream in [0, header.stream] {
                    let sent = sent.entry(stream).or_default();
                    *sent += payload.len() as u64;
                    assert!(*sent <= windows.on(stream), "{sent} bytes on {stream}");
                }
            }
            kind::GOAWAY => assert!(payload.len() > 8, "the client gets a reason"),
            _ => continue,
        }
        if header.kind != kind::GOAWAY {
            assert!(!ended.contains(&header.stream), "{} goes on behind its end", header.stream);
        }
        if header.has(flag::END_STREAM) && header.kind != kind::GOAWAY {
            ended.insert(header.stream);
        }
    }
}

/// A socket whose peer sends in pieces, reads in pieces, and then closes the connection.
struct Socket {
    input_bytes: Vec<u8>,
    at: usize,
    output_bytes: Vec<u8>,
    read_bytes: usize,
    write_bytes: usize,
    /// Whether it accepts nothing this time.
    is_blocked: bool,
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let rest = &self.input_bytes[self.at..];
        let count = rest.len().min(self.read_bytes).min(buffer.remaining());
        buffer.put_slice(&rest[..count]);
        self.at += count;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.is_blocked = !self.is_blocked;
        if self.is_blocked {
            return Poll::Pending;
        }
        let count = bytes.len().min(self.write_bytes);
        self.output_bytes.extend_from_slice(&bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Requests with and without bodies, responses that wait for windows, and forbidden frames.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let get = |stream: u8, length: u8| vec![stream, 0, flag::END_STREAM, length];
    let post = |stream: u8, length: u8| vec![stream, 0, 0, length];
    let data = |stream: u8, all: u8| [&[stream, 3, all, 20][..], &[b'x'; 20]].concat();
    let small_windows = vec![0, 8, 30, setting::INITIAL_WINDOW_SIZE as u8];
    let more = |stream: u8| vec![stream, 7, 200];
    let with = |pieces: [u8; 2], parts: &[Vec<u8>]| [&pieces[..], &parts.concat()].concat();
    vec![
        with([255, 255], &[get(1, 0), get(3, 0), post(5, 7), data(5, 0), data(5, 1)]),
        with([0, 0], &[get(1, 0), post(3, 2), data(3, 1), get(5, 0)]),
        with([40, 9], &[small_windows, post(1, 90), data(1, 1), more(1), more(1), get(3, 0)]),
        with([99, 99], &[post(1, 50), post(3, 50), data(1, 0), vec![1, 9], data(3, 1), data(1, 0)]),
        with([255, 0], &[get(1, 0), get(3, 0), get(5, 0), get(7, 0), get(9, 0), data(9, 1)]),
    ]
}
