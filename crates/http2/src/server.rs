//! Drives one connection's socket, calls and timers in one task.
//!
//! Requests are batched by read, and responses by write.
//!
//! Invariants:
//! 1. The server does not read from a client that leaves responses unread. It starts no call while
//!    flow control holds much back.
//! 2. A slot has one call at a time.
//! 3. Without room in the [`crate::Budget`], the server neither reads nor starts calls.
//! 4. A connection does bounded work before it yields, even while closing.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Method, Response, header};
use http_body::Body;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, Sleep};

use crate::budget::{Budget, Room, SendBuffer};
use crate::connection::{Connection, ConnectionError};
use crate::frames::ErrorCode;
use crate::incoming::Incoming;
use crate::limits::Limits;
use crate::pace::{Pace, READ_BYTES_MAX};
use crate::ready_queue::{CallWaker, ReadyQueue};
use crate::wake_filter::WakeFilter;

/// Iterations of the connection's loop before it yields to other tasks on its thread.
const TURNS_MAX: usize = 8;

/// The most calls started in one iteration. A single read can contain a thousand.
const CALLS_PER_TURN: usize = 64;

/// Calls that a connection may have whatever memory is free, so that it always makes progress.
const OWN_CALLS: usize = 16;

/// How long a client may take to read the final `GOAWAY`.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);

/// Reads of bodies are reported in steps of this size, in which the connection also takes memory
/// from its budget.
const READ_BYTES_NOTED: u32 = 64 << 10;

/// The most idle frames within [`IDLE_FRAMES_INTERVAL`], beyond those that responses allow (RFC
/// 9113, section 10.5). A client that cancels all its calls when a server hangs sends some
/// thousands. At this rate, idle frames take less than 1 % of a processor.
const IDLE_FRAMES_MAX: u32 = 20_000;

/// The period for [`IDLE_FRAMES_MAX`], without the time in which reads were delayed.
const IDLE_FRAMES_INTERVAL: Duration = Duration::from_secs(10);

/// What a connection's send buffer holds without a [`SendBuffer`].
const OWN_UNSENT_BYTES: usize = 32 << 10;

/// The largest send buffer that an idle thread keeps.
const KEPT_BYTES: usize = 256 << 10;

thread_local! {
    /// One send buffer per thread, lent to connections, so that it stays in the CPU cache.
    static KEPT: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    /// What connections read into. On the stack, each poll would touch all of its pages.
    static READ_SPACE: RefCell<Box<[MaybeUninit<u8>]>> =
        RefCell::new(Box::new_uninit_slice(READ_BYTES_MAX));
}

/// Early pings tolerated before the connection is closed. grpc-go's server also allows two.
const EARLY_PINGS_MAX: u32 = 2;

/// Caps the ping interval and timeout at some decades, which do not overflow an `Instant`.
const PING_PAUSE_MAX: Duration = Duration::from_secs(1 << 30);

/// At this many bytes held back by flow control, the server starts no more calls for the client.
const HELD_BYTES_MAX: usize = 16 << 20;

/// Caps what each response counts, so that a large one does not block other calls.
const HELD_BYTES_COUNTED: usize = 64 << 10;

/// The steps of a call between two readings of the clock: more than a unary call takes.
const UNTIMED_STEPS: usize = 8;

/// Call allocations that an idle connection keeps for reuse.
const SPARES_MAX: usize = 16;

/// The most call allocations that a busy connection keeps. Each takes about 2 KiB.
const CROWD_SPARES_MAX: usize = 256;

/// How long more than [`SPARES_MAX`] allocations are kept. A busy client sends its next calls far
/// sooner.
const SPARES_TIMEOUT: Duration = Duration::from_millis(100);

/// The response to a request.
#[derive(Debug)]
pub enum ServerResponse<B> {
    /// A successful gRPC call with one length-prefixed message.
    Call(Bytes),
    /// Any other response.
    Http(Response<B>),
}

/// Serves a client after its preface. `behind_preface` holds bytes already read. Once `stop`
/// resolves, requests in flight complete and new ones are rejected.
///
/// # Errors
/// The socket fails, or the client does not answer pings.
pub async fn serve<S, F, B>(
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    behind_preface: &[u8],
    limits: Limits,
    budget: Budget,
    stop: impl Future<Output = ()>,
    service: S,
) -> io::Result<()>
where
    S: Fn(Arc<Parts>, Incoming) -> F,
    F: Future<Output = ServerResponse<B>>,
    B: Body<Data = Bytes> + Unpin,
{
    let mut stop = pin!(stop);
    let served = {
        let mut server = Server::new(&mut socket, limits, budget, service);
        server.receive(behind_preface);
        // Tokio's cooperative budget would run out in the middle of the calls. `TURNS_MAX` yields
        // instead.
        let serving = std::future::poll_fn(|context| server.poll(context, stop.as_mut()));
        let served = unconstrained(serving).await;
        server.close().await;
        served
    };
    served?;
    let _ = tokio::time::timeout(FAREWELL_TIMEOUT, socket.shutdown()).await;
    Ok(())
}

/// One connection with its socket, calls and timers.
struct Server<'a, IO, S, F, B> {
    socket: &'a mut IO,
    service: S,
    connection: Connection,
    room: Room,
    pace: Pace,
    notices: Arc<ReadyQueue>,
    /// The limit of unsent output while the connection has a `send_buffer`.
    unsent_bytes_max: usize,
    send_buffer: Option<SendBuffer>,
    slots: Vec<CallSlot<F, B>>,
    /// The slots without a call.
    free: Vec<usize>,
    /// Allocations of finished calls, for new ones.
    spares: Vec<Pin<Box<Option<F>>>>,
    spares_timer: Option<Pin<Box<Sleep>>>,
    /// Slots of calls that can continue, in order. The time slice may end before all have run.
    ready: VecDeque<usize>,
    /// Slots that wait for room in the send buffer.
    crowded: VecDeque<usize>,
    woken: Vec<usize>,
    read: Vec<(u32, u32)>,
    /// How much of the send buffer was written to the socket.
    written: usize,
    /// Bytes that flow control holds back, as far as they count ([`HELD_BYTES_COUNTED`]).
    held: usize,
    /// Whether requests are left over, which pauses reading.
    is_behind: bool,
    end: End,
    keep_alive: KeepAlive,
    /// Skips polling `keep_alive` and the stop signal unless they have woken the task.
    rare: WakeFilter,
    enforcement: EnforcementPolicy,
    /// When the connection is dropped if the client does not read the final `GOAWAY`.
    farewell: Option<Pin<Box<Sleep>>>,
    /// When the current count of idle frames began.
    idle_since: Instant,
}

/// How far the connection's shutdown has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    NotYet,
    /// The client was notified, and requests that were in flight are still accepted.
    Announced,
    /// No more requests are accepted.
    Begun,
    /// The client has violated the protocol or a limit.
    Broken,
}

struct CallSlot<F, B> {
    stream: u32,
    state: State<F, B>,
    held: usize,
    bell: Arc<CallWaker>,
    waker: Waker,
}

enum State<F, B> {
    Free,
    Working { work: Pin<Box<Option<F>>>, has_body: bool },
    Sending(Bytes, Rest<B>),
}

enum Rest<B> {
    EndOfCall,
    Body(B),
}

/// Pings a silent client, to find connections whose other end is gone.
struct KeepAlive {
    timer: Pin<Box<Sleep>>,
    interval: std::time::Duration,
    timeout: std::time::Duration,
    heard: bool,
    ping_sent: bool,
}

impl KeepAlive {
    fn new(limits: &Limits) -> KeepAlive {
        let interval = limits.ping_interval.min(PING_PAUSE_MAX);
        let timeout = limits.ping_timeout.min(PING_PAUSE_MAX);
        let timer = Box::pin(tokio::time::sleep(interval));
        KeepAlive { timer, interval, timeout, heard: false, ping_sent: false }
    }

    fn hear(&mut self, filter: &WakeFilter) {
        self.heard = true;
        if self.ping_sent {
            (self.ping_sent, self.heard) = (false, false);
            self.timer.as_mut().reset(Instant::now() + self.interval);
            filter.wake(); // polls the new timer
        }
    }

    /// Sends due pings. Returns whether one timed out.
    fn poll(&mut self, context: &mut Context<'_>, connection: &mut Connection) -> bool {
        while self.timer.as_mut().poll(context).is_ready() {
            let heard = std::mem::take(&mut self.heard);
            if !heard && self.ping_sent {
                return true;
            }
            self.ping_sent = !heard;
            if self.ping_sent {
                connection.ping();
            }
            let pause = if self.ping_sent { self.timeout } else { self.interval };
            self.timer.as_mut().reset(Instant::now() + pause);
        }
        false
    }
}

/// Limits how often an otherwise idle client may ping.
struct EnforcementPolicy {
    interval_min: std::time::Duration,
    last: Option<Instant>,
    early: u32,
}

impl EnforcementPolicy {
    /// Returns whether the client pings too often.
    fn is_lost(&mut self, pings: u32) -> bool {
        let now = Instant::now();
        let is_early = self.last.replace(now).is_some_and(|last| now - last < self.interval_min);
        if !is_early && pings == 1 {
            return false;
        }
        self.early += pings - u32::from(!is_early);
        !self.interval_min.is_zero() && self.early > EARLY_PINGS_MAX
    }
}

impl<'a, IO, S, F, B> Server<'a, IO, S, F, B>
where
    IO: AsyncRead + AsyncWrite + Unpin,
    S: Fn(Arc<Parts>, Incoming) -> F,
    F: Future<Output = ServerResponse<B>>,
    B: Body<Data = Bytes> + Unpin,
{
    fn new(
        socket: &'a mut IO,
        limits: Limits,
        budget: Budget,
        service: S,
    ) -> Server<'a, IO, S, F, B> {
        let ready = Arc::new(ReadyQueue::new(READ_BYTES_NOTED));
        Server {
            socket,
            service,
            connection: Connection::new(limits, Arc::clone(&ready)),
            pace: Pace::new(budget.fairness.clone()),
            room: Room::new(budget),
            notices: ready,
            unsent_bytes_max: limits.unsent_bytes_max,
            send_buffer: None,
            slots: Vec::new(),
            free: Vec::new(),
            spares: Vec::new(),
            spares_timer: None,
            ready: VecDeque::new(),
            crowded: VecDeque::new(),
            woken: Vec::new(),
            read: Vec::new(),
            written: 0,
            held: 0,
            is_behind: false,
            end: End::NotYet,
            keep_alive: KeepAlive::new(&limits),
            rare: WakeFilter::default(),
            enforcement: EnforcementPolicy {
                interval_min: limits.client_ping_interval_min,
                last: None,
                early: 0,
            },
            farewell: None,
            idle_since: Instant::now(),
        }
    }

    /// Runs one time slice: reads, starts calls, continues them and writes. Ready when the
    /// connection has ended.
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        mut stop: Pin<&mut impl Future<Output = ()>>,
    ) -> Poll<io::Result<()>> {
        self.notices.register(context.waker());
        if let Some(context) = &mut self.rare.context(context) {
            if self.keep_alive.poll(context, &mut self.connection) {
                let problem = "the client does not answer pings";
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, problem)));
            }
            if self.end == End::NotYet && stop.as_mut().poll(context).is_ready() {
                self.connection.announce_end();
                self.end = End::Announced;
            }
        }
        self.poll_spares(context);
        ready!(self.pace.poll_run(context));
        let mut read = 0;
        for _ in 0..TURNS_MAX {
            if self.connection.out.capacity() == 0 {
                self.connection.out = KEPT.take();
            }
            let was_behind = self.is_behind;
            let received = match self.poll_receive(context)? {
                Poll::Ready(0) => return Poll::Ready(Ok(())),
                Poll::Ready(bytes) => {
                    read += bytes;
                    true
                }
                Poll::Pending => false,
            };
            let has_begun = self.begin_calls(context);
            let went_on = self.go_on() || has_begun;
            self.lend(context);
            let was_full = self.is_full();
            let sent = self.poll_send(context)?.is_ready();
            if sent && self.is_over() {
                return Poll::Ready(Ok(()));
            }
            if self.end == End::Broken {
                self.pace.end_run(false);
                // A client that never reads the `GOAWAY` must not keep its memory.
                let farewell = &mut self.farewell;
                let farewell =
                    farewell.get_or_insert_with(|| Box::pin(tokio::time::sleep(FAREWELL_TIMEOUT)));
                return farewell.as_mut().poll(context).map(Ok);
            }
            let has_room = was_full && !self.is_full();
            // After a backlog, the socket must be polled again.
            if !received && !went_on && !has_room && !was_behind {
                self.room.shrink(self.connection.used());
                self.poll_spares(context);
                self.pace.end_run(false);
                return Poll::Pending;
            }
            // Invariant 4.
            if read >= READ_BYTES_MAX || self.pace.is_run_over() {
                break;
            }
        }
        self.pace.end_run(true);
        // A self-wake would run this task again before the runtime polls I/O.
        let _ = pin!(tokio::task::yield_now()).poll(context);
        Poll::Pending
    }

    fn is_over(&mut self) -> bool {
        if self.end == End::Announced && self.connection.answered {
            self.connection.begin_end();
            self.end = End::Begun;
            return false;
        }
        self.end == End::Broken || (self.end == End::Begun && !self.connection.is_busy())
    }

    /// Reads once if there is room (invariants 1 and 3). Returns roughly the bytes read, or 0 at
    /// the end.
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.end == End::Broken || self.is_full() || self.is_behind {
            return Poll::Pending;
        }
        if !self.room.has(self.connection.used()) {
            self.note_read(); // may free memory
        }
        if ready!(self.room.poll_in_time(context, self.connection.used())).is_err() {
            let problem = "too many incomplete requests";
            self.break_off(ConnectionError { code: ErrorCode::EnhanceYourCalm, problem });
            return Poll::Pending;
        }
        if self.connection.is_stalled {
            self.receive(&[]);
            return Poll::Ready(Ok(1));
        }
        let (idle_frames, calls) = (self.connection.idle_frames, self.connection.streams_open());
        let bytes = ready!(self.pace.poll_read(context, idle_frames, calls));
        READ_SPACE.with_borrow_mut(|space| {
            let mut read = ReadBuf::uninit(&mut space[..bytes]);
            ready!(Pin::new(&mut *self.socket).poll_read(context, &mut read))?;
            self.pace.was_read();
            self.keep_alive.hear(&self.rare);
            self.receive(read.filled());
            Poll::Ready(Ok(read.filled().len()))
        })
    }

    fn receive(&mut self, bytes: &[u8]) {
        let mut received = self.connection.receive(bytes, |used| self.room.try_grow(used));
        let pings = std::mem::take(&mut self.connection.pings);
        if pings > 0 && self.enforcement.is_lost(pings) {
            received = Err(ConnectionError {
                code: ErrorCode::EnhanceYourCalm,
                problem: "too_many_pings",
            });
        }
        if received.is_ok() && self.connection.idle_frames >= IDLE_FRAMES_MAX {
            self.connection.idle_frames = 0;
            let since = std::mem::replace(&mut self.idle_since, Instant::now());
            if since.elapsed().saturating_sub(self.pace.take_paused()) < IDLE_FRAMES_INTERVAL {
                let problem = "too many frames that cause no work";
                received = Err(ConnectionError { code: ErrorCode::EnhanceYourCalm, problem });
            }
        }
        if let Err(error) = received {
            self.break_off(error);
        }
        self.clear_gone();
    }

    fn break_off(&mut self, error: ConnectionError) {
        self.connection.break_off(error);
        self.end = End::Broken;
    }

    fn clear_gone(&mut self) {
        while let Some(place) = self.connection.gone.pop() {
            self.release(place);
        }
    }

    /// Drops the calls and streams. It yields in between, because there may be tens of thousands.
    async fn close(&mut self) {
        self.pace.end_run(false);
        while self.slots.len().max(self.connection.streams_open()) > CALLS_PER_TURN {
            self.slots.truncate(self.slots.len().saturating_sub(CALLS_PER_TURN));
            self.connection.close(CALLS_PER_TURN);
            tokio::task::yield_now().await;
        }
    }

    fn unsent(&self) -> usize {
        self.connection.out.len() - self.written
    }

    /// Whether the client must read some of its responses before more are produced.
    fn is_full(&self) -> bool {
        self.unsent() >= unsent_max(self.unsent_bytes_max, &self.send_buffer)
    }

    /// Starts calls while there is room for their responses (invariant 1) and the time slice lasts
    /// (invariant 4). Returns whether requests are left for the next iteration.
    fn begin_calls(&mut self, context: &mut Context<'_>) -> bool {
        self.is_behind = false;
        for _ in 0..CALLS_PER_TURN {
            if self.is_full() || self.held >= HELD_BYTES_MAX {
                return false;
            }
            let used = self.connection.used();
            let in_progress = self.slots.len() - self.free.len();
            if in_progress >= OWN_CALLS
                && !self.room.has(used)
                && self.room.poll(context, used).is_pending()
            {
                return false;
            }
            let place = self.free.last().copied().unwrap_or(self.slots.len());
            let Some(request) = self.connection.next_request(place) else { return false };
            let has_body = request.head.method != Method::HEAD;
            let mut work = self.spares.pop().unwrap_or_else(|| Box::pin(None));
            // With nothing to drop, the large future is built in place.
            assert!(work.is_none(), "a spare is empty");
            work.set(Some((self.service)(request.head, request.body)));
            let state = State::Working { work, has_body };
            if place == self.slots.len() {
                let bell = CallWaker::new(place, &self.notices);
                let waker = Waker::from(Arc::clone(&bell));
                self.slots.push(CallSlot { stream: request.stream, state, held: 0, bell, waker });
            } else {
                self.free.pop();
                let slot = &mut self.slots[place];
                (slot.stream, slot.state) = (request.stream, state);
            }
            self.drive(place);
            if self.pace.is_run_over() {
                break;
            }
        }
        self.is_behind = self.connection.has_requests();
        self.is_behind
    }

    /// Extends the windows of bodies whose readers need more, one after the other, once there is
    /// memory.
    fn lend(&mut self, context: &mut Context<'_>) {
        self.notices.take_asking(&mut self.connection.asking);
        while let Some((stream, missing)) = self.connection.next_asking() {
            let room = self.connection.used() + missing;
            if self.room.poll_large(context, room).is_pending() {
                return;
            }
            self.connection.lend(stream, missing);
        }
    }

    fn release(&mut self, place: usize) {
        self.held -= std::mem::take(&mut self.slots[place].held);
        let state = std::mem::replace(&mut self.slots[place].state, State::Free);
        if let State::Working { work, .. } = state {
            self.spare(work);
        }
        self.free.push(place);
    }

    /// Frees what many calls have left behind, after [`SPARES_TIMEOUT`].
    fn poll_spares(&mut self, context: &mut Context<'_>) {
        let has_idle_slots = self.slots.len() > SPARES_MAX && !self.connection.is_busy();
        if !has_idle_slots && self.spares.len() <= SPARES_MAX {
            return;
        }
        let timer = &mut self.spares_timer;
        let timer = timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(SPARES_TIMEOUT)));
        if timer.as_mut().poll(context).is_pending() {
            return;
        }
        self.spares_timer = None;
        self.spares.truncate(SPARES_MAX);
        self.spares.shrink_to_fit();
        if has_idle_slots {
            (self.slots, self.free, self.ready, self.crowded) = Default::default();
        }
    }

    fn spare(&mut self, mut work: Pin<Box<Option<F>>>) {
        work.set(None);
        if self.spares.len() < CROWD_SPARES_MAX {
            self.spares.push(work);
        }
    }

    fn note_read(&mut self) {
        let read_together = self.notices.take_read(&mut self.read);
        self.connection.was_read(read_together as usize);
        for (stream, bytes) in self.read.drain(..) {
            self.connection.was_read_of(stream, bytes);
        }
    }

    /// Continues the calls that were woken or may send again. Returns whether any calls were ready.
    fn go_on(&mut self) -> bool {
        self.note_read();
        let mut went_on = false;
        self.notices.take_woken(&mut self.woken);
        for place in self.woken.drain(..) {
            if let Some(slot) = self.slots.get(place) {
                slot.bell.heard();
            }
            self.ready.push_back(place);
        }
        self.ready.extend(self.connection.open.drain(..));
        while let Some(place) = self.ready.pop_front() {
            went_on = true;
            self.drive(place);
            if self.pace.is_run_over() {
                return true;
            }
        }
        while !self.is_full()
            && let Some(place) = self.connection.next_waiting()
        {
            went_on = true;
            self.drive(place);
        }
        for _ in 0..self.crowded.len() {
            if self.is_full() {
                break;
            }
            went_on = true;
            let place = self.crowded.pop_front().expect("it was counted");
            self.drive(place);
        }
        went_on
    }

    /// Polls a call and sends its response, until it has to wait or ends.
    fn drive(&mut self, place: usize) {
        self.enforcement.early = 0;
        let mut steps = 0_usize;
        while let Some(slot) = self.slots.get_mut(place) {
            steps += 1;
            // A body that is always ready must not outlast the time slice.
            if steps.is_multiple_of(UNTIMED_STEPS) && self.pace.is_run_over() {
                return slot.waker.wake_by_ref();
            }
            let mut context = Context::from_waker(&slot.waker);
            let (rest, follows) = match &mut slot.state {
                State::Free => return,
                State::Working { work, has_body } => {
                    let call = work.as_mut().as_pin_mut().expect("it is there while it works");
                    let Poll::Ready(answer) = call.poll(&mut context) else { return };
                    let has_body = *has_body;
                    self.begin_answer(place, answer, has_body);
                    continue;
                }
                State::Sending(rest, follows) => (rest, follows),
            };
            if !rest.is_empty() {
                let unsent = self.connection.out.len() - self.written;
                if unsent + rest.len() > OWN_UNSENT_BYTES && self.send_buffer.is_none() {
                    self.send_buffer = self.room.try_send_buffer();
                }
                let room =
                    unsent_max(self.unsent_bytes_max, &self.send_buffer).saturating_sub(unsent);
                let waits = self.connection.send_data(slot.stream, rest, room);
                let held = if waits { rest.len().min(HELD_BYTES_COUNTED) } else { 0 };
                self.held += held;
                self.held -= std::mem::replace(&mut slot.held, held);
                if rest.is_empty() {
                    // An empty slice keeps its allocation, which the next frame may wait for.
                    *rest = Bytes::new();
                    continue;
                }
                if !waits {
                    self.crowded.push_back(place);
                }
                return;
            }
            let ended = match follows {
                Rest::EndOfCall => {
                    self.connection.send_call_end(slot.stream);
                    true
                }
                Rest::Body(body) => match Pin::new(body).poll_frame(&mut context) {
                    Poll::Pending => return,
                    Poll::Ready(None) => {
                        self.connection.send_end(slot.stream);
                        true
                    }
                    Poll::Ready(Some(Ok(entry))) => match entry.into_data() {
                        Ok(data) => {
                            *rest = data;
                            false
                        }
                        Err(entry) => {
                            let trailers = entry.into_trailers().unwrap_or_default();
                            self.connection.send_trailers(slot.stream, &trailers);
                            true
                        }
                    },
                    Poll::Ready(Some(Err(_))) => {
                        self.connection.reset(slot.stream, ErrorCode::InternalError);
                        return self.clear_gone();
                    }
                },
            };
            if ended {
                return self.release(place);
            }
        }
    }

    fn begin_answer(&mut self, place: usize, answer: ServerResponse<B>, has_body: bool) {
        let slot = &mut self.slots[place];
        let stream = slot.stream;
        let (state, ended) = match answer {
            ServerResponse::Call(message) => {
                self.pace.call_succeeded();
                self.connection.send_call_head(stream);
                (State::Sending(message, Rest::EndOfCall), false)
            }
            ServerResponse::Http(response) => {
                let (mut head, body) = response.into_parts();
                if let Some(length) = body.size_hint().exact()
                    && length > 0
                {
                    let length = HeaderValue::from(length);
                    head.headers.entry(header::CONTENT_LENGTH).or_insert(length);
                }
                let ended = !has_body || body.is_end_stream();
                self.connection.send_head(stream, head.status, &head.headers, ended);
                (State::Sending(Bytes::new(), Rest::Body(body)), ended)
            }
        };
        if let State::Working { work, .. } = std::mem::replace(&mut slot.state, state) {
            self.spare(work);
        }
        if ended {
            self.release(place);
        }
    }

    /// Writes to the socket. Ready once the send buffer is empty.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let out = &mut self.connection.out;
        while self.written < out.len() {
            match Pin::new(&mut *self.socket).poll_write(context, &out[self.written..])? {
                Poll::Ready(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(count) => self.written += count,
                Poll::Pending => {
                    if out.len() < 2 * self.written {
                        out.drain(..self.written);
                        self.written = 0;
                    }
                    if self.send_buffer.is_none() {
                        // It may be the thread's buffer.
                        out.shrink_to(2 * OWN_UNSENT_BYTES);
                    }
                    return Poll::Pending;
                }
            }
        }
        (self.written, self.send_buffer) = (0, None);
        let mut memory = std::mem::take(out);
        memory.clear();
        let kept = KEPT.take();
        let fits = (kept.capacity()..=KEPT_BYTES).contains(&memory.capacity());
        KEPT.set(if fits { memory } else { kept });
        Pin::new(&mut *self.socket).poll_flush(context)
    }
}

fn unsent_max(limit: usize, send_buffer: &Option<SendBuffer>) -> usize {
    if send_buffer.is_some() { limit } else { limit.min(OWN_UNSENT_BYTES) }
}

impl<IO, S, F, B> Drop for Server<'_, IO, S, F, B> {
    fn drop(&mut self) {
        self.connection.close(usize::MAX);
    }
}
