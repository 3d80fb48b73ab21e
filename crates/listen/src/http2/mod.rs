//! Serves HTTP/2 (RFC 9113) with the `h2` crate, within a connection's [`Share`].
//!
//! One task runs a connection and all its calls. The responses that are ready thus leave in one
//! write, and the answers of one step of consensus wake that task once. `h2` parses the frames and
//! does flow control. This module adds what it lacks (`docs/adr/004-http2.md`): an account of the
//! connection's memory, keep-alive, and the policies on pings and on floods of control frames.
//!
//! Invariants:
//! 1. A call is polled whenever it is woken, because it may hold what other clients wait for. Only
//!    the body of a response waits for the client.
//! 2. Beyond `OWN_BYTES`, the memory of calls and small messages is claimed from
//!    [`Resource::Streams`]. Without it, new streams are refused, and open ones go on.
//! 3. The server does not read from a client that leaves its socket unread, or reads it too slowly
//!    for the responses that it asks for.
//! 4. A connection yields after a `TURN`.

mod authority;
mod call;
mod incoming;
mod policy;
mod signal;
mod wire;

#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::request::Parts;
use http::{Request, Response};
use http_body::Body;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use crate::limiter::TURN;
use crate::{Grant, Resource, Share, lock};
use call::{Calls, Chunk};
pub use incoming::{Incoming, RequestAborted};
use policy::{FramePolicy, KeepAlive};
use signal::Signal;
use wire::{SharedWire, Wire};

/// The first bytes of every client (RFC 9113, section 3.4).
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The longest frame payload that every client accepts (RFC 9113, section 4.2).
pub const PAYLOAD_MAX: usize = 16 << 10;

/// Memory that a connection has without the limiter: some calls and one stream's first window. A
/// client with a few small requests is therefore served whatever others do.
const OWN_BYTES: usize = 128 << 10;

/// A connection claims memory in steps of this size, so that few calls have to.
const STEP_BYTES: usize = 64 << 10;

/// How long a connection waits before it claims memory again. A refused claim makes the limiter
/// look at all connections.
const CLAIM_PAUSE: Duration = Duration::from_millis(100);

/// The connection's flow-control window. It is too large to matter, so that streams that wait for
/// memory cannot stall the others. The windows of the streams bound what is buffered.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// The window of each stream, once a connection has uploaded a large message. The default of 64 KiB
/// would take two dozen round trips for the largest one.
const UPLOAD_WINDOW_BYTES: u32 = 512 << 10;

/// The largest headers of a request: enough for a long authentication token.
pub const HEADER_BYTES_MAX: u32 = 64 << 10;

/// How many reset streams are remembered, so that their frames in flight are ignored. A frame of a
/// forgotten one is answered with another reset.
const RESET_STREAMS_MAX: usize = 64;

/// Reading pauses while this many calls have not begun, so that a burst waits in the socket.
const UNSTARTED_MAX: usize = 64;

/// How long a client may take to read the final `GOAWAY`.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings of one connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// The most concurrent streams.
    pub streams_max: u32,
    /// How long a client may be silent before the server pings it.
    pub ping_interval: Duration,
    /// How long a client may take to answer a ping.
    pub ping_timeout: Duration,
    /// The shortest interval between pings of an otherwise idle client; zero for any. More frequent
    /// pings close the connection with `too_many_pings`, upon which gRPC clients ping less often.
    pub client_ping_interval_min: Duration,
}

/// Serves a client. `prefix` holds the bytes that were read from `socket` already, which must
/// include the whole [`PREFACE`]. Once `stop` resolves, requests in flight complete, and new ones
/// are rejected.
///
/// # Errors
/// The socket fails, or the client violates the protocol or a policy, or does not answer pings.
pub async fn serve<S, F, B>(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    prefix: Bytes,
    settings: Settings,
    share: &Share,
    stop: impl Future<Output = ()>,
    service: S,
) -> io::Result<()>
where
    S: Fn(Parts, Incoming) -> F,
    F: Future<Output = Response<B>>,
    B: Body<Data = Bytes> + Unpin,
{
    let wire = Mutex::new(Wire::new(socket, prefix));
    let handshake = builder(&settings).handshake(SharedWire(&wire));
    let mut h2 = handshake.await.map_err(io::Error::other)?;
    let calls = Arc::new(Calls::new());
    let mut connection = Connection {
        keep_alive: KeepAlive::new(&settings, h2.ping_pong().expect("nobody else takes it")),
        h2,
        wire: &wire,
        running: FuturesUnordered::new(),
        start: |request, respond| call::start(&calls, request, respond, &service),
        calls: &calls,
        memory: share.nothing_of(Resource::Streams),
        refused_at: None,
        has_upload_window: false,
        policy: FramePolicy::new(&settings),
    };
    let mut stop = pin!(stop);
    let mut stop = Some(stop.as_mut());
    let signal = Arc::new(Signal::default());
    let waker = Waker::from(Arc::clone(&signal));
    let serving = poll_fn(|task| {
        let context = &mut Context::from_waker(&waker);
        signal.register(task.waker());
        calls.begin_turn(TURN);
        loop {
            signal.begin_round();
            if stop.take_if(|stop| stop.as_mut().poll(context).is_ready()).is_some() {
                connection.h2.graceful_shutdown();
            }
            match connection.round(context) {
                Err(end) => return Poll::Ready(end),
                Ok(has_more) if !has_more && signal.try_sleep() => return Poll::Pending,
                Ok(_) => {}
            }
            if calls.is_turn_over() {
                task.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    });
    // Tokio's cooperative budget would run out in the middle of the calls. Turns yield instead.
    match unconstrained(serving).await {
        End::Closed(result) => result,
        End::Violation(problem) => connection.dismiss(problem).await,
    }
}

fn builder(settings: &Settings) -> h2::server::Builder {
    let mut builder = h2::server::Builder::new();
    builder
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_concurrent_reset_streams(RESET_STREAMS_MAX)
        // An honest client may cancel thousands of calls at once, and its connection may live for
        // months. All streams of a read are accepted at once, and `FramePolicy` ends a flood.
        .max_pending_accept_reset_streams(usize::MAX)
        .max_local_error_reset_streams(None);
    if settings.streams_max < u32::MAX {
        builder.max_concurrent_streams(settings.streams_max);
    }
    builder
}

/// Why a connection is no longer served.
enum End {
    /// It has been closed, or is broken.
    Closed(io::Result<()>),
    /// The client has violated a policy, and is told so with this text.
    Violation(&'static str),
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> End {
        End::Closed(Err(error))
    }
}

/// One connection with its calls and timers.
struct Connection<'a, IO, Start, Call> {
    h2: h2::server::Connection<SharedWire<'a, IO>, Chunk>,
    wire: &'a Mutex<Wire<IO>>,
    running: FuturesUnordered<Call>,
    /// Creates the future of a call.
    start: Start,
    calls: &'a Calls,
    /// What the connection has beyond [`OWN_BYTES`].
    memory: Grant,
    /// When the limiter refused more memory, if it has granted none since.
    refused_at: Option<Instant>,
    /// Whether the streams have [`UPLOAD_WINDOW_BYTES`].
    has_upload_window: bool,
    keep_alive: KeepAlive,
    policy: FramePolicy,
}

impl<IO, Start, Call> Connection<'_, IO, Start, Call>
where
    IO: AsyncRead + AsyncWrite + Unpin,
    Start: Fn(Request<RecvStream>, SendResponse<Chunk>) -> Call,
    Call: Future<Output = ()>,
{
    /// Runs the calls that are ready, then writes and reads once. Returns whether there is more to
    /// do although nothing has woken the connection.
    fn round(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        while let Poll::Ready(Some(())) = self.running.poll_next_unpin(context) {}
        if !self.has_upload_window && self.calls.has_uploaded() {
            // This fails until the client has acknowledged the first settings.
            self.has_upload_window = self.h2.set_initial_window_size(UPLOAD_WINDOW_BYTES).is_ok();
        }
        self.keep_alive.poll(context)?;
        lock(self.wire).begin_round(self.calls.unstarted() < UNSTARTED_MAX);
        let has_accepted = self.accept(context)?;
        let may_resume = self.settle_memory();
        let mut wire = lock(self.wire);
        let _ = wire.poll_drain(context)?;
        let received = wire.take_received();
        if received.is_any {
            self.keep_alive.heard();
        }
        let (sent, has_written) = (self.calls.take_frames_sent(), self.calls.take_has_written());
        self.policy.check(&received, sent, has_written).map_err(End::Violation)?;
        Ok(has_accepted || may_resume || wire.may_have_more())
    }

    /// Lets `h2` write and read, and creates a call for each new request. Returns whether there was
    /// one.
    fn accept(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let mut has_accepted = false;
        while let Poll::Ready(accepted) = self.h2.poll_accept(context) {
            let (request, mut respond) = match accepted {
                Some(accepted) => accepted.map_err(io::Error::other)?,
                None => return Err(End::Closed(Ok(()))),
            };
            if self.cover(self.calls.memory_bytes()) {
                self.running.push((self.start)(request, respond));
            } else {
                // Clients may repeat such a call safely (RFC 9113, section 8.7).
                respond.send_reset(Reason::REFUSED_STREAM);
            }
            has_accepted = true;
        }
        Ok(has_accepted)
    }

    /// Whether the connection has `bytes` of memory, or gets them now (invariant 2).
    fn cover(&mut self, bytes: usize) -> bool {
        if beyond_own(bytes) <= self.memory.amount() {
            return true;
        }
        if self.refused_at.is_some_and(|at| at.elapsed() < CLAIM_PAUSE) {
            return false;
        }
        let is_granted = self.memory.claim(beyond_own(bytes));
        self.refused_at = (!is_granted).then(Instant::now);
        is_granted
    }

    /// Adjusts the connection's memory to what its calls use now. Returns whether paused bodies
    /// wait only for another round.
    fn settle_memory(&mut self) -> bool {
        let bytes = self.calls.memory_bytes();
        let is_covered = self.cover(bytes);
        // Up to twice as much is kept, so that a busy connection rarely needs the limiter.
        if beyond_own(bytes) < self.memory.amount() / 2 {
            self.memory.resize(beyond_own(bytes));
        }
        self.calls.set_short(!is_covered)
    }

    /// Closes the connection with `ENHANCE_YOUR_CALM`, and with `problem` as the debug data.
    async fn dismiss(mut self, problem: &'static str) -> io::Result<()> {
        self.running.clear();
        lock(self.wire).set_farewell(problem);
        self.h2.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
        let closed = poll_fn(|context| self.h2.poll_closed(context));
        let _ = tokio::time::timeout(FAREWELL_TIMEOUT, closed).await;
        Err(io::Error::other(problem))
    }
}

/// What a connection must claim to use `bytes` of memory.
fn beyond_own(bytes: usize) -> usize {
    bytes.saturating_sub(OWN_BYTES).next_multiple_of(STEP_BYTES)
}
