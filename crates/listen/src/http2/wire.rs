//! Sits between `h2` and the socket.
//!
//! `h2` reads for as long as bytes arrive, so one client could keep a thread for ever. It flushes
//! after each frame of more than a kilobyte, which costs a system call and a TLS record each. And
//! it does not tell which control frames it has received. So this module rations the reads, gathers
//! the writes, and counts frames by their headers. It also applies `authority.rs`.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Mutex;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::PREFACE;
use super::authority::{AuthorityRepair, SEARCHED_BYTES};
use crate::lock;

/// How much is read in one round. Even as tiny frames, this takes only about a millisecond.
const ROUND_BYTES: usize = 32 << 10;

/// The output that is gathered before it is written: four full frames with their headers.
const OUTPUT_BYTES: usize = 64 << 10;

/// The largest output buffer that is kept between rounds. Most connections need no more.
const KEPT_BYTES: usize = 4 << 10;

/// How many frames are read while `h2` has more output than the socket takes. Each may queue a
/// reset or a response without a body, whose memory no call accounts for.
const BACKLOG_FRAMES_MAX: usize = 4096;

/// The most `SETTINGS` frames in one round. Each may make `h2` visit all streams, so a flood must
/// end before `h2` sees it. Clients send one for each round trip at most.
const SETTINGS_MAX: u64 = 32;

/// The length of a frame's header (RFC 9113, section 4.1).
const HEADER_BYTES: usize = 9;

// Frame types (RFC 9113, section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;

/// A type that no frame has. `h2` skips such frames (RFC 9113, section 5.5).
const UNKNOWN: u8 = 0xff;

/// The flag of the answer to a ping.
const ACK: u8 = 1;

/// The payload of a `GOAWAY` without debug data: a stream's number and an error code.
const GOAWAY_BYTES: u8 = 8;

/// What has arrived since the last look.
#[derive(Default)]
pub(super) struct Received {
    pub(super) is_any: bool,
    /// Pings of the client, without its answers to ours.
    pub(super) pings: u64,
    /// Frames other than `HEADERS` and `DATA`.
    pub(super) control_frames: u64,
    settings: u64,
}

pub(super) struct Wire<IO> {
    socket: IO,
    /// What has been read from the socket, and not by `h2`.
    input: BytesMut,
    /// How much of `input` has been inspected, and may go to `h2`.
    inspected: usize,
    authority: AuthorityRepair,
    /// The highest stream that the client has opened.
    stream_last: u32,
    /// How much may still be read in this round.
    allowance: usize,
    /// Whether `h2` wanted to read beyond the allowance. The socket then has no waker for reads.
    was_cut_short: bool,
    /// The bytes until the next frame's header.
    payload_left: usize,
    received: Received,
    output: Vec<u8>,
    /// How much of `output` the socket has taken.
    written: usize,
    /// Whether the socket is full, and has taken nothing since the last round that read.
    is_stuck: bool,
    /// Whether `h2` has had to keep output in this round. The socket then has a waker for writes.
    has_backlog: bool,
    /// The frames that have arrived since the last round without a backlog.
    backlog_frames: usize,
    /// The debug data for the final `GOAWAY`.
    farewell: Option<&'static str>,
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Wire<IO> {
    pub(super) fn new(socket: IO, prefix: Bytes) -> Wire<IO> {
        Wire {
            socket,
            input: prefix.into(),
            inspected: 0,
            authority: AuthorityRepair::default(),
            stream_last: 0,
            allowance: ROUND_BYTES,
            was_cut_short: false,
            payload_left: PREFACE.len(),
            received: Received::default(),
            output: Vec::new(),
            written: 0,
            is_stuck: false,
            has_backlog: false,
            backlog_frames: 0,
            farewell: None,
        }
    }

    /// Allows `h2` to read a limited amount, if the caller wants that and the client reads too.
    pub(super) fn begin_round(&mut self, wants_input: bool) {
        self.was_cut_short = false;
        self.allowance = if wants_input && self.client_keeps_up() { ROUND_BYTES } else { 0 };
        if !std::mem::take(&mut self.has_backlog) {
            self.backlog_frames = 0;
        }
        if self.allowance > 0 {
            // Output that is left over has met a full socket.
            self.is_stuck = !self.output.is_empty();
        }
    }

    /// Whether another round might read something for which no wake-up will come.
    pub(super) fn may_have_more(&self) -> bool {
        self.was_cut_short && self.client_keeps_up()
    }

    fn client_keeps_up(&self) -> bool {
        let is_far_behind = self.has_backlog && self.backlog_frames >= BACKLOG_FRAMES_MAX;
        !self.is_stuck && !is_far_behind
    }

    pub(super) fn take_received(&mut self) -> Received {
        std::mem::take(&mut self.received)
    }

    pub(super) fn set_farewell(&mut self, text: &'static str) {
        self.farewell = Some(text);
    }

    /// Writes the gathered output to the socket.
    pub(super) fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_output(context))?;
        if self.output.capacity() > KEPT_BYTES {
            self.output = Vec::new();
        }
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_write_output(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.output.len() {
            match ready!(
                Pin::new(&mut self.socket).poll_write(context, &self.output[self.written..])
            )? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => (self.written, self.is_stuck) = (self.written + bytes, false),
            }
        }
        self.output.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }

    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.inspect()?;
        while self.inspected == 0 {
            if ready!(self.poll_fill(context))? == 0 {
                return Poll::Ready(Ok(()));
            }
            self.inspect()?;
        }
        let bytes = self.inspected.min(buffer.remaining());
        buffer.put_slice(&self.input[..bytes]);
        self.input.advance(bytes);
        self.inspected -= bytes;
        Poll::Ready(Ok(()))
    }

    /// Reads from the socket, within the round's allowance. Returns 0 at the end of the input.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.allowance == 0 {
            self.was_cut_short = true;
            return Poll::Pending;
        }
        self.input.reserve(ROUND_BYTES);
        let Poll::Ready(bytes) = pin!(self.socket.read_buf(&mut self.input)).poll(context)? else {
            // An idle connection keeps no buffer.
            self.input = BytesMut::from(&self.input[..]);
            return Poll::Pending;
        };
        self.allowance = self.allowance.saturating_sub(bytes);
        self.received.is_any = true;
        Poll::Ready(Ok(bytes))
    }

    /// Counts and repairs the frames of the input. It stops before one whose beginning is
    /// incomplete.
    fn inspect(&mut self) -> io::Result<()> {
        loop {
            let skipped = self.payload_left.min(self.input.len() - self.inspected);
            self.payload_left -= skipped;
            self.inspected += skipped;
            let frame = self.input[self.inspected..].split_first_chunk_mut::<HEADER_BYTES>();
            let Some((header, payload)) = frame else { return Ok(()) };
            let [high, middle, low, kind, flags, stream @ ..] = *header;
            // The highest bit is reserved.
            let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            if kind == HEADERS {
                let Some(fields) = payload.get_mut(..length.min(SEARCHED_BYTES)) else {
                    return Ok(());
                };
                self.authority.apply(flags, fields);
                self.stream_last = self.stream_last.max(stream);
            } else if kind == RST_STREAM && stream > self.stream_last {
                // gRPC's C core resets a call that was cancelled before its headers left. etcd
                // ignores that, but `h2` would close the connection with all its other calls.
                header[3] = UNKNOWN;
            }
            self.inspected += HEADER_BYTES;
            self.payload_left = length;
            self.backlog_frames += 1;
            self.received.pings += u64::from(kind == PING && flags & ACK == 0);
            self.received.control_frames += u64::from(kind != DATA && kind != HEADERS);
            self.received.settings += u64::from(kind == SETTINGS);
            if self.received.settings > SETTINGS_MAX {
                return Err(io::Error::other("too many SETTINGS frames"));
            }
        }
    }

    /// Adds the debug data to the `GOAWAY` that ends the output, since `h2` cannot send any.
    fn complete_farewell(&mut self) {
        let Some(text) = self.farewell.take() else { return };
        let frame_bytes = HEADER_BYTES + usize::from(GOAWAY_BYTES);
        let at = self.output.len().checked_sub(frame_bytes).filter(|at| *at >= self.written);
        if let Some(at) = at.filter(|at| self.output[*at..][..4] == [0, 0, GOAWAY_BYTES, GOAWAY]) {
            self.output[at + 2] += u8::try_from(text.len()).expect("the text is short");
            self.output.extend_from_slice(text.as_bytes());
        }
    }
}

/// The handle that `h2` owns. Only the connection's task takes the lock.
pub(super) struct SharedWire<'a, IO>(pub(super) &'a Mutex<Wire<IO>>);

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for SharedWire<'_, IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        lock(self.0).poll_read(context, buffer)
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncWrite for SharedWire<'_, IO> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut wire = lock(self.0);
        if wire.output.len() >= OUTPUT_BYTES && wire.poll_write_output(context)?.is_pending() {
            wire.has_backlog = true;
            return Poll::Pending;
        }
        let bytes = &bytes[..bytes.len().min(OUTPUT_BYTES)];
        wire.output.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    /// Does nothing, because the connection calls [`Wire::poll_drain`] at the end of each round.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut wire = lock(self.0);
        wire.complete_farewell();
        ready!(wire.poll_write_output(context))?;
        Pin::new(&mut wire.socket).poll_shutdown(context)
    }
}
