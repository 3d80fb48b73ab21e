//! The server side of one HTTP/2 connection, without I/O or timeouts (RFC 9113).
//!
//! Invariants:
//! 1. Open streams never exceed the advertised maximum, nor a buffered body its stream's window.
//!    `server.rs` reads only while there is room for [`Connection::used`].
//! 2. The server never sends more than the client's windows allow.
//! 3. A protocol error resets its stream, or closes the connection if shared state such as the
//!    header table may differ.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use http::request::Parts;
use http::{HeaderMap, StatusCode};

use crate::frames::{
    self, ErrorCode, FrameHeader, HEADER_BYTES, PAYLOAD_MAX, STREAM_MAX, WINDOW_DEFAULT,
    WINDOW_MAX, flag, kind, setting,
};
use crate::headers::{DecodedRequest, RequestDecoder, ResponseEncoder};
use crate::hpack::{DecoderError, TABLE_BYTES};
use crate::incoming::{BodyChannel, Incoming, RequestAborted};
use crate::limits::Limits;
use crate::ready_queue::ReadyQueue;

/// How many reset streams are remembered. The server must ignore frames that were in flight when it
/// sent `RST_STREAM` (RFC 9113, section 5.4.2). A stream that it has forgotten is reset again.
const RESET_STREAMS_MAX: usize = 64;

/// The most requests that wait while the client leaves responses unread. Further ones get
/// `REFUSED_STREAM`.
const WAITING_MAX: usize = 1 << 14;

/// The most memory that a call and its stream take, with gRPC's usual headers, while the call waits
/// for its message.
const STREAM_BYTES: usize = 6 << 10;

/// The largest usual header list (RFC 9113, section 6.5.2). Only what exceeds it is charged in
/// addition to [`STREAM_BYTES`].
const FIELDS_BYTES_USUAL: usize = 1 << 10;

/// The ratio of a header list's memory to its measured size. A map has much overhead for short
/// fields.
const FIELDS_FACTOR: usize = 4;

/// How many idle frames each frame of a response allows. Clients send two `WINDOW_UPDATE` frames
/// for what they have read, a ping to measure the round trip, and perhaps a `PRIORITY` frame.
pub(crate) const IDLE_FRAMES_PER_ANSWER: u32 = 4;

/// `DATA` frames with a shorter payload count as idle frames. Some clients send a message's length
/// prefix by itself, but nearly all messages are longer than this.
const DATA_BYTES_MIN: usize = 32;

/// Initial window changes allowed per read, since each visits all streams.
const RESIZES_MAX: u32 = 8;

/// A protocol error that closes the connection (RFC 9113, section 5.4.1).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ConnectionError {
    pub(crate) code: ErrorCode,
    pub(crate) problem: &'static str,
}

type Taken = Result<(), ConnectionError>;

const fn fault(code: ErrorCode, problem: &'static str) -> Taken {
    Err(ConnectionError { code, problem })
}

impl From<DecoderError> for ConnectionError {
    fn from(_: DecoderError) -> ConnectionError {
        ConnectionError { code: ErrorCode::CompressionError, problem: "malformed header block" }
    }
}

pub(crate) struct Request {
    pub(crate) stream: u32,
    pub(crate) head: Arc<Parts>,
    pub(crate) body: Incoming,
}

/// The protocol state of a connection: it takes received bytes, and appends frames to `out`.
pub(crate) struct Connection {
    limits: Limits,
    ready: Arc<ReadyQueue>,
    decoder: RequestDecoder,
    encoder: ResponseEncoder,
    /// An incomplete frame, or frames that wait for memory.
    input: Vec<u8>,
    /// Whether frames in `input` wait for memory.
    pub(crate) is_stalled: bool,
    /// The header of a `HEADERS` frame that continues in `CONTINUATION` frames, and the block so
    /// far.
    fragments: Option<(FrameHeader, Vec<u8>)>,
    /// The send buffer.
    pub(crate) out: Vec<u8>,
    streams: Streams,
    /// Streams without a call yet.
    begun: VecDeque<u32>,
    reset_streams: VecDeque<u32>,
    /// The highest stream ID that the client has opened.
    last: u32,
    /// Slots of calls whose streams were reset.
    pub(crate) gone: Vec<usize>,
    /// Slots of calls that may send again.
    pub(crate) open: Vec<usize>,
    /// Streams whose responses wait for the connection's window, in order.
    waiting: VecDeque<u32>,
    /// Changes of the initial window size within the current read.
    resizes: u32,
    /// The client's connection window.
    window: i64,
    /// The client's initial window for a stream, in bytes.
    window_of_stream: i64,
    /// The server's connection window. It reopens even if no body is read, so that one body cannot
    /// block other streams.
    granted: i64,
    /// Bytes received since the last `WINDOW_UPDATE` for the connection.
    received: u32,
    /// Memory of open streams in bytes, including bodies received whole.
    costs: usize,
    /// Bytes of bodies that were received and not read.
    unread: usize,
    /// Bytes that extended windows still allow.
    promised: usize,
    /// Streams whose readers need more than the stream's window, in order.
    pub(crate) asking: VecDeque<u32>,
    /// Whether the client has answered the last ping.
    pub(crate) answered: bool,
    /// Pings not yet checked by the enforcement policy.
    pub(crate) pings: u32,
    /// Frames that cause no work, less [`IDLE_FRAMES_PER_ANSWER`] per response frame.
    pub(crate) idle_frames: u32,
    /// The last stream served after the final `GOAWAY`.
    ends_behind: Option<u32>,
}

type Streams = HashMap<u32, Stream, BuildHasherDefault<Number>>;

/// A stream that is open in at least one direction.
struct Stream {
    /// The slot of its call; `usize::MAX` until it has one.
    place: usize,
    /// The client's window.
    window: i64,
    /// Whether a response waits for this window.
    waits: bool,
    /// Whether the stream is in [`Connection::waiting`].
    is_queued: bool,
    /// The server's window.
    granted: i64,
    /// The stream's part of [`Connection::promised`].
    promised: usize,
    /// The window's extension, which reads repay before they reopen it.
    lent: u32,
    /// The stream's part of [`Connection::costs`].
    cost: usize,
    /// The rest of the announced `content-length`.
    missing: Option<u64>,
    receiving: Receiving,
}

enum Receiving {
    /// Not yet taken by a call: headers, body so far, and whether it is complete.
    New(Arc<Parts>, Vec<u8>, bool),
    Coming(Arc<BodyChannel>),
    Ended,
}

/// Needs no collision resistance: a client chooses only its own stream IDs.
#[derive(Default)]
struct Number(u64);

impl Hasher for Number {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32(u32::from(*byte));
        }
    }

    fn write_u32(&mut self, number: u32) {
        let mixed = (self.0 ^ u64::from(number)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ mixed >> 32;
    }
}

impl Connection {
    pub(crate) fn new(mut limits: Limits, ready: Arc<ReadyQueue>) -> Connection {
        limits.stream_window_bytes = limits.stream_window_bytes.clamp(1, WINDOW_MAX);
        limits.connection_window_bytes =
            limits.connection_window_bytes.clamp(WINDOW_DEFAULT as u32, WINDOW_MAX);
        let mut out = Vec::with_capacity(64);
        let settings = [
            (setting::MAX_CONCURRENT_STREAMS, limits.streams_max),
            (setting::INITIAL_WINDOW_SIZE, limits.stream_window_bytes),
            (setting::MAX_HEADER_LIST_SIZE, limits.head_bytes_max),
        ];
        frames::write_settings(&mut out, &settings);
        let more = limits.connection_window_bytes - WINDOW_DEFAULT as u32;
        if more > 0 {
            frames::write(&mut out, kind::WINDOW_UPDATE, 0, 0, &more.to_be_bytes());
        }
        Connection {
            decoder: RequestDecoder::new(limits.head_bytes_max as usize),
            encoder: ResponseEncoder::default(),
            input: Vec::new(),
            is_stalled: false,
            fragments: None,
            out,
            streams: HashMap::default(),
            begun: VecDeque::new(),
            reset_streams: VecDeque::new(),
            last: 0,
            gone: Vec::new(),
            open: Vec::new(),
            waiting: VecDeque::new(),
            resizes: 0,
            window: WINDOW_DEFAULT,
            window_of_stream: WINDOW_DEFAULT,
            granted: i64::from(limits.connection_window_bytes),
            received: 0,
            costs: 0,
            unread: 0,
            promised: 0,
            asking: VecDeque::new(),
            answered: false,
            pings: 0,
            idle_frames: 0,
            ends_behind: None,
            limits,
            ready,
        }
    }

    pub(crate) fn has_requests(&self) -> bool {
        !self.begun.is_empty()
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.streams.is_empty()
    }

    pub(crate) fn streams_open(&self) -> usize {
        self.streams.len()
    }

    /// Bytes held by unfinished requests.
    pub(crate) fn used(&self) -> usize {
        let fragments = self.fragments.as_ref().map_or(0, |(_, block)| block.len());
        self.costs + self.unread + self.promised + self.input.len() + fragments
    }

    /// Processes received bytes. Stalls at a request if memory is short: headers can decompress a
    /// thousandfold.
    pub(crate) fn receive(
        &mut self,
        bytes: &[u8],
        mut has_room: impl FnMut(usize) -> bool,
    ) -> Taken {
        (self.resizes, self.is_stalled) = (0, false);
        let mut joined = std::mem::take(&mut self.input);
        let mut rest = if joined.is_empty() {
            bytes
        } else {
            joined.extend_from_slice(bytes);
            &joined
        };
        while let Some(header) = FrameHeader::read(rest) {
            if header.length > PAYLOAD_MAX {
                return fault(ErrorCode::FrameSizeError, "a frame exceeds the maximum size");
            }
            let Some(payload) = rest.get(HEADER_BYTES..HEADER_BYTES + header.length) else { break };
            if header.kind == kind::HEADERS && !has_room(self.used()) {
                self.is_stalled = true;
                break;
            }
            rest = &rest[HEADER_BYTES + header.length..];
            self.take(header, payload)?;
        }
        if !rest.is_empty() {
            self.input = rest.to_vec();
        }
        Ok(())
    }

    /// Takes the next request, whose call gets the slot `place`.
    pub(crate) fn next_request(&mut self, place: usize) -> Option<Request> {
        loop {
            let number = self.begun.pop_front()?;
            let Some(stream) = self.streams.get_mut(&number) else { continue };
            let receiving = std::mem::replace(&mut stream.receiving, Receiving::Ended);
            let Receiving::New(head, body, all) = receiving else {
                stream.receiving = receiving;
                continue;
            };
            stream.place = place;
            let body = if all {
                // The call may keep the body until it ends.
                self.unread -= body.len();
                self.costs += body.len();
                stream.cost += body.len();
                Incoming::whole(body.into())
            } else {
                let window_bytes = self.limits.stream_window_bytes;
                let (body, flow) = Incoming::coming(number, &body, window_bytes, &self.ready);
                stream.receiving = Receiving::Coming(flow);
                body
            };
            return Some(Request { stream: number, head, body });
        }
    }

    /// Opens the stream's window, after repaying any extension.
    pub(crate) fn was_read_of(&mut self, number: u32, bytes: u32) {
        if let Some(stream) = self.streams.get_mut(&number)
            && !stream.is_ended()
        {
            let returned = bytes.min(stream.lent);
            stream.lent -= returned;
            stream.open(&mut self.out, number, bytes - returned);
        }
    }

    pub(crate) fn was_read(&mut self, bytes: usize) {
        self.unread -= bytes;
    }

    /// The next stream that needs a larger window, and its missing bytes.
    pub(crate) fn next_asking(&mut self) -> Option<(u32, usize)> {
        loop {
            let number = *self.asking.front()?;
            if let Some(Stream { receiving: Receiving::Coming(flow), .. }) =
                self.streams.get(&number)
                && let missing = flow.missing()
                && missing > 0
            {
                return Some((number, missing));
            }
            self.asking.pop_front();
        }
    }

    /// Extends a stream's window. The caller must have reserved the memory.
    pub(crate) fn lend(&mut self, number: u32, missing: usize) {
        self.asking.pop_front();
        let stream = self.streams.get_mut(&number).expect("it was found before");
        self.promised = self.promised - stream.promised + missing;
        stream.promised = missing;
        let more = (missing as i64 - stream.granted).clamp(0, i64::from(WINDOW_MAX)) as u32;
        stream.lent += more;
        stream.open(&mut self.out, number, more);
    }

    /// Opens the connection's window when half of it is used.
    fn was_received(&mut self, bytes: u32) {
        self.received += bytes;
        if self.limits.connection_window_bytes / 2 <= self.received {
            let more = std::mem::take(&mut self.received);
            self.granted += i64::from(more);
            frames::write(&mut self.out, kind::WINDOW_UPDATE, 0, 0, &more.to_be_bytes());
        }
    }

    /// Processes one frame, and joins the fragments of a header block.
    fn take(&mut self, mut header: FrameHeader, payload: &[u8]) -> Taken {
        let asks_for_work = match header.kind {
            kind::HEADERS => true,
            kind::DATA => payload.len() >= DATA_BYTES_MIN || header.has(flag::END_STREAM),
            _ => false,
        };
        self.idle_frames += u32::from(!asks_for_work);
        let Some((mut first, mut block)) = self.fragments.take() else {
            if header.kind != kind::HEADERS || header.has(flag::END_HEADERS) {
                return self.take_whole(header, payload);
            }
            let content = self.content(header, payload)?;
            header.flags &= !(flag::PADDED | flag::PRIORITY);
            self.fragments = Some((header, content.to_vec()));
            return Ok(());
        };
        if header.kind != kind::CONTINUATION || header.stream != first.stream {
            return fault(ErrorCode::ProtocolError, "another frame interrupts a header block");
        }
        block.extend_from_slice(payload);
        if block.len() > self.limits.head_bytes_max as usize + PAYLOAD_MAX {
            return fault(ErrorCode::EnhanceYourCalm, "a header block is too large");
        }
        if !header.has(flag::END_HEADERS) {
            self.fragments = Some((first, block));
            return Ok(());
        }
        first.length = block.len();
        self.take_whole(first, &block)
    }

    fn content<'a>(
        &self,
        header: FrameHeader,
        payload: &'a [u8],
    ) -> Result<&'a [u8], ConnectionError> {
        let problem = "a frame's padding exceeds its payload";
        header.content(payload).ok_or(ConnectionError { code: ErrorCode::ProtocolError, problem })
    }

    fn take_whole(&mut self, header: FrameHeader, payload: &[u8]) -> Taken {
        let on_connection = header.stream == 0;
        let wanted = match header.kind {
            kind::DATA | kind::HEADERS | kind::PRIORITY | kind::RST_STREAM => !on_connection,
            kind::SETTINGS | kind::PING | kind::GOAWAY => on_connection,
            _ => true,
        };
        if !wanted {
            return fault(ErrorCode::ProtocolError, "a frame's type is not allowed on its stream");
        }
        match header.kind {
            kind::DATA => self.take_data(header, payload),
            kind::HEADERS => self.take_headers(header, payload),
            kind::RST_STREAM => self.take_reset(header, payload),
            kind::SETTINGS => self.take_settings(header, payload),
            kind::WINDOW_UPDATE => self.take_window(header, payload),
            kind::PING => {
                if payload.len() != 8 {
                    return fault(
                        ErrorCode::FrameSizeError,
                        "a PING frame does not have eight bytes",
                    );
                }
                if header.has(flag::ACK) {
                    self.answered = true;
                } else {
                    self.pings += 1;
                    frames::write(&mut self.out, kind::PING, flag::ACK, 0, payload);
                }
                Ok(())
            }
            // Priorities are ignored (section 5.3.2).
            kind::PRIORITY if payload.len() == 5 => Ok(()),
            kind::PRIORITY => {
                self.reset(header.stream, ErrorCode::FrameSizeError);
                Ok(())
            }
            kind::PUSH_PROMISE => {
                fault(ErrorCode::ProtocolError, "a client must not send PUSH_PROMISE")
            }
            kind::CONTINUATION => {
                fault(ErrorCode::ProtocolError, "a CONTINUATION frame does not follow HEADERS")
            }
            // `GOAWAY` and unknown frame types are ignored (section 4.1).
            _ => Ok(()),
        }
    }

    /// Whether the client has not opened the stream yet.
    fn is_idle(&self, number: u32) -> bool {
        self.last < number || number.is_multiple_of(2)
    }

    fn take_data(&mut self, header: FrameHeader, payload: &[u8]) -> Taken {
        let (number, bytes) = (header.stream, payload.len() as u32);
        let (content, all) = (self.content(header, payload)?, header.has(flag::END_STREAM));
        self.granted -= i64::from(bytes);
        if self.granted < 0 {
            return fault(
                ErrorCode::FlowControlError,
                "the connection's flow-control window is exceeded",
            );
        }
        if self.is_idle(number) {
            return fault(ErrorCode::ProtocolError, "DATA on an idle stream");
        }
        self.was_received(bytes);
        let Some(stream) = self.streams.get_mut(&number) else {
            if !self.reset_streams.contains(&number) {
                self.reset_stream(number, ErrorCode::StreamClosed);
            }
            return Ok(());
        };
        stream.granted -= i64::from(bytes);
        match stream.take(content, all) {
            Ok(kept) => {
                let kept = if kept { content.len() } else { 0 };
                self.unread += kept;
                let promised = kept.min(stream.promised);
                stream.promised -= promised;
                self.promised -= promised;
                // Padding, and data without a reader, open the window at once.
                if !all {
                    stream.open(&mut self.out, number, bytes - kept as u32);
                }
            }
            Err(code) => self.reset(number, code),
        }
        Ok(())
    }

    /// Opens a stream for a request, or takes the trailers of an open one.
    fn take_headers(&mut self, header: FrameHeader, payload: &[u8]) -> Taken {
        let (number, all) = (header.stream, header.has(flag::END_STREAM));
        let block = self.content(header, payload)?;
        let may_be_known = number <= self.last || !self.reset_streams.is_empty();
        if may_be_known && let Some(stream) = self.streams.get_mut(&number) {
            // Trailers must end the body.
            let ended = if all { stream.take(&[], true) } else { Err(ErrorCode::ProtocolError) };
            self.decoder.skip(block)?;
            if let Err(code) = ended {
                self.reset(number, code);
            }
            return Ok(());
        }
        if may_be_known && self.reset_streams.contains(&number) {
            return Ok(self.decoder.skip(block)?);
        }
        if number.is_multiple_of(2) {
            return fault(ErrorCode::ProtocolError, "a client's stream ID must be odd");
        }
        if !self.is_idle(number) {
            return fault(ErrorCode::StreamClosed, "a stream ID is not above the previous one");
        }
        self.last = number;
        let said = self.decoder.read(block)?;
        if self.ends_behind.is_some_and(|last| last < number) {
            return Ok(()); // the client knows from `GOAWAY` that it must retry elsewhere
        }
        let is_crowded = self.begun.len() >= WAITING_MAX;
        if is_crowded || self.streams.len() >= self.limits.streams_max as usize {
            self.reset(number, ErrorCode::RefusedStream);
            return Ok(());
        }
        let (parts, missing, fields_bytes) = match said {
            DecodedRequest::Request(parts, length, bytes) => (parts, length, bytes),
            DecodedRequest::Malformed => {
                self.reset(number, ErrorCode::ProtocolError);
                return Ok(());
            }
            DecodedRequest::TooLarge => {
                let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
                self.write_head(number, status, &HeaderMap::new(), flag::END_STREAM);
                if !all {
                    self.reset(number, ErrorCode::NoError);
                }
                return Ok(());
            }
        };
        if all && missing.is_some_and(|length| length > 0) {
            self.reset(number, ErrorCode::ProtocolError);
            return Ok(());
        }
        let unusual = fields_bytes.saturating_sub(FIELDS_BYTES_USUAL);
        let cost = STREAM_BYTES + FIELDS_FACTOR * unusual;
        self.costs += cost;
        let stream = Stream {
            place: usize::MAX,
            window: self.window_of_stream,
            waits: false,
            is_queued: false,
            granted: i64::from(self.limits.stream_window_bytes),
            promised: 0,
            lent: 0,
            cost,
            missing,
            receiving: Receiving::New(parts, Vec::new(), all),
        };
        self.streams.insert(number, stream);
        self.begun.push_back(number);
        Ok(())
    }

    fn take_reset(&mut self, header: FrameHeader, payload: &[u8]) -> Taken {
        if payload.len() != 4 {
            return fault(
                ErrorCode::FrameSizeError,
                "an RST_STREAM frame does not have four bytes",
            );
        }
        if self.is_idle(header.stream) {
            return fault(ErrorCode::ProtocolError, "RST_STREAM on an idle stream");
        }
        self.remove(header.stream);
        Ok(())
    }

    fn take_settings(&mut self, header: FrameHeader, payload: &[u8]) -> Taken {
        if !payload.len().is_multiple_of(6) || (header.has(flag::ACK) && !payload.is_empty()) {
            return fault(ErrorCode::FrameSizeError, "malformed SETTINGS frame");
        }
        if header.has(flag::ACK) {
            return Ok(());
        }
        let mut window = None;
        for (name, value) in frames::settings(payload) {
            match name {
                setting::HEADER_TABLE_SIZE => self.encoder.resize(value.min(TABLE_BYTES as u32)),
                setting::ENABLE_PUSH if value > 1 => {
                    return fault(ErrorCode::ProtocolError, "invalid SETTINGS_ENABLE_PUSH");
                }
                // The last value in a frame counts.
                setting::INITIAL_WINDOW_SIZE => window = Some(value),
                setting::MAX_FRAME_SIZE if !(PAYLOAD_MAX as u32..1 << 24).contains(&value) => {
                    return fault(ErrorCode::ProtocolError, "invalid SETTINGS_MAX_FRAME_SIZE");
                }
                _ => {}
            }
        }
        if let Some(window) = window {
            self.resize_windows(window)?;
        }
        frames::write(&mut self.out, kind::SETTINGS, flag::ACK, 0, &[]);
        Ok(())
    }

    /// Changes the windows of all streams to a new initial size (section 6.9.2).
    fn resize_windows(&mut self, value: u32) -> Taken {
        let change = i64::from(value) - self.window_of_stream;
        self.resizes += 1;
        if self.resizes > RESIZES_MAX {
            return fault(
                ErrorCode::EnhanceYourCalm,
                "too many changes of the initial window size",
            );
        }
        self.window_of_stream = i64::from(value);
        let mut largest = self.window_of_stream;
        for stream in self.streams.values_mut() {
            stream.window += change;
            largest = largest.max(stream.window);
            stream.wake(&mut self.open);
        }
        if largest > i64::from(WINDOW_MAX) {
            return fault(ErrorCode::FlowControlError, "a flow-control window is too large");
        }
        Ok(())
    }

    fn take_window(&mut self, header: FrameHeader, payload: &[u8]) -> Taken {
        let (Some(more), 4) = (frames::number(payload), payload.len()) else {
            return fault(
                ErrorCode::FrameSizeError,
                "a WINDOW_UPDATE frame does not have four bytes",
            );
        };
        let more = i64::from(more & WINDOW_MAX);
        if header.stream == 0 {
            self.window += more;
            if more == 0 || self.window > i64::from(WINDOW_MAX) {
                let code =
                    if more == 0 { ErrorCode::ProtocolError } else { ErrorCode::FlowControlError };
                return fault(code, "invalid WINDOW_UPDATE for the connection");
            }
            return Ok(());
        }
        if self.is_idle(header.stream) {
            return fault(ErrorCode::ProtocolError, "WINDOW_UPDATE on an idle stream");
        }
        let Some(stream) = self.streams.get_mut(&header.stream) else { return Ok(()) };
        stream.window += more;
        if more == 0 {
            self.reset(header.stream, ErrorCode::ProtocolError);
        } else if stream.window > i64::from(WINDOW_MAX) {
            self.reset(header.stream, ErrorCode::FlowControlError);
        } else {
            stream.wake(&mut self.open);
        }
        Ok(())
    }

    pub(crate) fn reset(&mut self, number: u32, code: ErrorCode) {
        self.remove(number);
        self.reset_stream(number, code);
    }

    fn reset_stream(&mut self, number: u32, code: ErrorCode) {
        // A client can also reset calls with invalid frames.
        self.idle_frames += 1;
        frames::write(&mut self.out, kind::RST_STREAM, 0, number, &(code as u32).to_be_bytes());
        if self.reset_streams.len() == RESET_STREAMS_MAX {
            self.reset_streams.pop_front();
        }
        self.reset_streams.push_back(number);
    }

    fn remove(&mut self, number: u32) {
        let Some(stream) = self.streams.remove(&number) else { return };
        if stream.place != usize::MAX {
            self.gone.push(stream.place);
        }
        self.close_stream(&stream);
    }

    fn close_stream(&mut self, stream: &Stream) {
        self.unread -= stream.close(Err(RequestAborted));
        self.promised -= stream.promised;
        self.costs -= stream.cost;
    }

    fn finish(&mut self, number: u32) {
        let Some(stream) = self.streams.remove(&number) else { return };
        let is_ended = stream.is_ended();
        self.close_stream(&stream);
        if is_ended {
            return;
        }
        // Stops a request whose response is complete (section 8.1).
        self.reset_stream(number, ErrorCode::NoError);
    }

    pub(crate) fn send_head(
        &mut self,
        number: u32,
        status: StatusCode,
        headers: &HeaderMap,
        end: bool,
    ) {
        let flags = if end { flag::END_STREAM } else { 0 };
        self.write_head(number, status, headers, flags);
        if end {
            self.finish(number);
        }
    }

    fn credit_idle_frames(&mut self) {
        self.idle_frames = self.idle_frames.saturating_sub(IDLE_FRAMES_PER_ANSWER);
    }

    fn write_head(&mut self, number: u32, status: StatusCode, headers: &HeaderMap, flags: u8) {
        let mut block = Vec::new();
        self.credit_idle_frames();
        self.encoder.head(status, headers, &mut block);
        write_block(&mut self.out, number, flags, &block);
    }

    pub(crate) fn send_trailers(&mut self, number: u32, headers: &HeaderMap) {
        let mut block = Vec::new();
        self.encoder.trailers(headers, &mut block);
        self.credit_idle_frames();
        write_block(&mut self.out, number, flag::END_STREAM, &block);
        self.finish(number);
    }

    pub(crate) fn send_call_head(&mut self, number: u32) {
        let at = begin_block(&mut self.out, number, 0);
        self.encoder.call_head(&mut self.out);
        end_block(&mut self.out, at);
    }

    pub(crate) fn send_call_end(&mut self, number: u32) {
        self.credit_idle_frames();
        let at = begin_block(&mut self.out, number, flag::END_STREAM);
        self.encoder.call_end(&mut self.out);
        end_block(&mut self.out, at);
        self.finish(number);
    }

    /// Sends at most `most` bytes of a response. Returns whether the windows held data back
    /// (invariant 2). If so, the slot later appears in `open` or `next_waiting`.
    pub(crate) fn send_data(&mut self, number: u32, data: &mut Bytes, most: usize) -> bool {
        let stream = self.streams.get_mut(&number).expect("a call's stream is open");
        let most = most.min(data.len());
        let allowed = self.window.min(stream.window).clamp(0, most as i64) as usize;
        self.window -= allowed as i64;
        stream.window -= allowed as i64;
        let is_held = allowed < most;
        stream.waits = is_held && stream.window <= 0;
        if is_held && !stream.waits && !std::mem::replace(&mut stream.is_queued, true) {
            self.waiting.push_back(number);
        }
        for part in data[..allowed].chunks(PAYLOAD_MAX) {
            frames::write(&mut self.out, kind::DATA, 0, number, part);
            self.credit_idle_frames();
        }
        data.advance(allowed);
        is_held
    }

    /// The slot of the next response that waits for the connection's window, if that is open. Slots
    /// come one at a time, so that a small `WINDOW_UPDATE` does not wake all responses.
    pub(crate) fn next_waiting(&mut self) -> Option<usize> {
        if self.window <= 0 {
            return None;
        }
        loop {
            let number = self.waiting.pop_front()?;
            if let Some(stream) = self.streams.get_mut(&number) {
                stream.is_queued = false;
                return Some(stream.place);
            }
        }
    }

    pub(crate) fn send_end(&mut self, number: u32) {
        frames::write(&mut self.out, kind::DATA, flag::END_STREAM, number, &[]);
        self.finish(number);
    }

    /// Sends the first `GOAWAY`, which rejects nothing. The ping's answer confirms its receipt.
    pub(crate) fn announce_end(&mut self) {
        self.write_goaway(STREAM_MAX, ErrorCode::NoError, "");
        self.answered = false;
        frames::write(&mut self.out, kind::PING, 0, 0, b"the end.");
    }

    /// Sends the final `GOAWAY`, after which new requests are rejected.
    pub(crate) fn begin_end(&mut self) {
        self.ends_behind = Some(self.last);
        self.write_goaway(self.last, ErrorCode::NoError, "");
    }

    /// Reports a protocol error with `GOAWAY`.
    pub(crate) fn break_off(&mut self, error: ConnectionError) {
        self.write_goaway(self.last, error.code, error.problem);
    }

    pub(crate) fn ping(&mut self) {
        self.answered = false;
        frames::write(&mut self.out, kind::PING, 0, 0, b"are you?");
    }

    fn write_goaway(&mut self, last: u32, code: ErrorCode, problem: &str) {
        frames::write_head(&mut self.out, kind::GOAWAY, 0, 0, 8 + problem.len());
        self.out.extend_from_slice(&last.to_be_bytes());
        self.out.extend_from_slice(&(code as u32).to_be_bytes());
        self.out.extend_from_slice(problem.as_bytes());
    }

    /// Closes at most `streams_max` streams of an ending connection. The readers of their bodies
    /// get an error.
    pub(crate) fn close(&mut self, streams_max: usize) {
        for (_, stream) in self.streams.extract_if(|_, _| true).take(streams_max) {
            stream.close(Err(RequestAborted));
        }
    }
}

impl Stream {
    /// Adds received content to the body. Returns whether it is kept for a reader; an error resets
    /// the stream.
    fn take(&mut self, content: &[u8], all: bool) -> Result<bool, ErrorCode> {
        if self.is_ended() {
            return Err(ErrorCode::StreamClosed);
        }
        if self.granted < 0 {
            return Err(ErrorCode::FlowControlError);
        }
        if let Some(missing) = &mut self.missing {
            let left = missing.checked_sub(content.len() as u64);
            *missing = left.filter(|left| !all || *left == 0).ok_or(ErrorCode::ProtocolError)?;
        }
        match &mut self.receiving {
            Receiving::New(_, body, ended) => {
                body.extend_from_slice(content);
                *ended = all;
                Ok(true)
            }
            Receiving::Coming(flow) => {
                let kept = flow.push(content);
                if all {
                    flow.end(Ok(()));
                }
                Ok(kept)
            }
            Receiving::Ended => panic!("it is not ended"),
        }
    }

    fn is_ended(&self) -> bool {
        match &self.receiving {
            Receiving::New(_, _, all) => *all,
            Receiving::Coming(flow) => flow.is_ended(),
            Receiving::Ended => true,
        }
    }

    fn open(&mut self, out: &mut Vec<u8>, number: u32, more: u32) {
        if more > 0 {
            self.granted += i64::from(more);
            frames::write(out, kind::WINDOW_UPDATE, 0, number, &more.to_be_bytes());
        }
    }

    /// Ends the body. Returns how many of its bytes were not read.
    fn close(&self, end: Result<(), RequestAborted>) -> usize {
        match &self.receiving {
            Receiving::New(_, body, _) => body.len(),
            Receiving::Coming(flow) => {
                flow.end(end);
                flow.settle()
            }
            Receiving::Ended => 0,
        }
    }

    fn wake(&mut self, open: &mut Vec<usize>) {
        if std::mem::take(&mut self.waits) {
            open.push(self.place);
        }
    }
}

fn write_block(out: &mut Vec<u8>, number: u32, flags: u8, block: &[u8]) {
    let (mut kind, mut flags, mut rest) = (kind::HEADERS, flags, block);
    while rest.len() > PAYLOAD_MAX {
        let (part, others) = rest.split_at(PAYLOAD_MAX);
        frames::write(out, kind, flags, number, part);
        (kind, flags, rest) = (kind::CONTINUATION, 0, others);
    }
    frames::write(out, kind, flags | flag::END_HEADERS, number, rest);
}

/// Begins a short header block that is encoded in place; [`end_block`] sets its length.
fn begin_block(out: &mut Vec<u8>, number: u32, flags: u8) -> usize {
    frames::write_head(out, kind::HEADERS, flags | flag::END_HEADERS, number, 0);
    out.len()
}

fn end_block(out: &mut [u8], at: usize) {
    let length = (out.len() - at) as u32;
    out[at - HEADER_BYTES..][..3].copy_from_slice(&length.to_be_bytes()[1..]);
}
