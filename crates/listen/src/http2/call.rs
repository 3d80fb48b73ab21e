//! One call: its handler, the sending of its response, and the account of its memory.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use futures_util::task::AtomicWaker;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, header};
use http_body::{Body, Frame};

use super::PAYLOAD_MAX;
use super::incoming::{Incoming, Receiver};
use crate::{SMALL_BYTES, lock};

/// The memory of a call without its headers and messages: its state in `h2`, and its futures.
const CALL_BYTES: usize = 4 << 10;

/// What a header field or a queued frame takes besides its content.
const ITEM_BYTES: usize = 128;

/// How much of a response may wait in `h2` before its body is no longer polled. The same applies to
/// all responses of a connection together while it is short of memory.
const UNSENT_BYTES_MAX: usize = 64 << 10;

/// How many paused bodies go on in one round, so that they do not all overdraw the memory at once.
const RESUMED_MAX: usize = 64;

/// What the calls of a connection share. Only its task uses this, but a task must be `Send`.
pub(super) struct Calls {
    /// The memory of all calls, with their buffered requests and unsent responses.
    memory_bytes: AtomicUsize,
    /// The part of that memory in unsent responses.
    unsent_bytes: AtomicUsize,
    /// Whether the limiter has refused that much memory.
    is_short: AtomicBool,
    /// The calls whose bodies wait until the connection has memory again.
    paused: Mutex<VecDeque<Weak<CallState>>>,
    /// The calls that have not been polled yet.
    unstarted: AtomicUsize,
    /// Frames of responses that were handed to `h2` since the last look.
    frames_sent: AtomicU64,
    /// Whether `h2` has written any data since the last look. A large piece takes many rounds.
    has_written: AtomicBool,
    /// Whether a call has waited for a large message.
    has_uploaded: AtomicBool,
    opened: Instant,
    /// The end of the connection's turn, in nanoseconds since `opened`.
    turn_end_ns: AtomicU64,
}

impl Calls {
    pub(super) fn new() -> Calls {
        Calls {
            memory_bytes: AtomicUsize::new(0),
            unsent_bytes: AtomicUsize::new(0),
            is_short: AtomicBool::new(false),
            paused: Mutex::default(),
            unstarted: AtomicUsize::new(0),
            frames_sent: AtomicU64::new(0),
            has_written: AtomicBool::new(false),
            has_uploaded: AtomicBool::new(false),
            opened: Instant::now(),
            turn_end_ns: AtomicU64::new(0),
        }
    }

    pub(super) fn begin_turn(&self, length: Duration) {
        self.turn_end_ns.store((self.opened.elapsed() + length).as_nanos() as u64, Relaxed);
    }

    pub(super) fn is_turn_over(&self) -> bool {
        self.opened.elapsed().as_nanos() as u64 >= self.turn_end_ns.load(Relaxed)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes.load(Relaxed)
    }

    pub(super) fn unstarted(&self) -> usize {
        self.unstarted.load(Relaxed)
    }

    pub(super) fn has_uploaded(&self) -> bool {
        self.has_uploaded.load(Relaxed)
    }

    pub(super) fn take_frames_sent(&self) -> u64 {
        self.frames_sent.swap(0, Relaxed)
    }

    pub(super) fn take_has_written(&self) -> bool {
        self.has_written.swap(false, Relaxed)
    }

    /// Records whether the connection is short of memory, and lets paused bodies go on if they may.
    /// Returns whether more may go on in the next round. Those that were resumed may no longer
    /// wait, and then nothing else would cause that round.
    pub(super) fn set_short(&self, is_short: bool) -> bool {
        self.is_short.store(is_short, Relaxed);
        if self.must_pause() {
            return false;
        }
        let mut paused = lock(&self.paused);
        let open = std::iter::from_fn(|| paused.pop_front()).filter_map(|call| call.upgrade());
        for call in open.take(RESUMED_MAX) {
            call.is_paused.store(false, Relaxed);
            call.sender.wake();
        }
        !paused.is_empty()
    }

    fn must_pause(&self) -> bool {
        self.is_short.load(Relaxed) && self.unsent_bytes.load(Relaxed) >= UNSENT_BYTES_MAX
    }
}

/// The account of one call. It lasts until the last byte of the response has left `h2`.
pub(super) struct CallState {
    calls: Arc<Calls>,
    /// What the call adds to the connection's memory, without its unsent response.
    bytes: AtomicUsize,
    /// The bytes of the response that wait in `h2`.
    unsent_bytes: AtomicUsize,
    /// Whether the call is among [`Calls::paused`].
    is_paused: AtomicBool,
    /// Wakes the call when its body may be polled again.
    sender: AtomicWaker,
}

impl CallState {
    /// Replaces `before` bytes of the call's memory with `after`.
    pub(super) fn recount(&self, before: usize, after: usize) {
        for bytes in [&self.bytes, &self.calls.memory_bytes] {
            bytes.fetch_add(after.wrapping_sub(before), Relaxed);
        }
    }

    pub(super) fn note_upload(&self) {
        self.calls.has_uploaded.store(true, Relaxed);
    }

    /// Ready when the response's body may produce more.
    fn poll_room(self: &Arc<Self>, context: &Context<'_>) -> Poll<()> {
        let must_pause = self.calls.must_pause();
        if !must_pause && self.unsent_bytes.load(Relaxed) < UNSENT_BYTES_MAX {
            return Poll::Ready(());
        }
        self.sender.register(context.waker());
        if must_pause && !self.is_paused.swap(true, Relaxed) {
            let mut paused = lock(&self.calls.paused);
            if paused.len() == paused.capacity() {
                // Cancelled calls would otherwise pile up for as long as the pause lasts.
                paused.retain(|call| call.strong_count() > 0);
                let open = paused.len();
                paused.reserve(open);
            }
            paused.push_back(Arc::downgrade(self));
        }
        Poll::Pending
    }
}

impl Drop for CallState {
    fn drop(&mut self) {
        self.calls.memory_bytes.fetch_sub(*self.bytes.get_mut(), Relaxed);
    }
}

/// A piece of a response. It counts until `h2` drops it, which happens once it is written.
pub(super) struct Chunk {
    data: Bytes,
    /// The length of `data` at first, with the frame's own memory.
    bytes: usize,
    call: Arc<CallState>,
}

impl Chunk {
    fn new(data: Bytes, call: &Arc<CallState>) -> Chunk {
        let chunk = Chunk { bytes: data.len() + ITEM_BYTES, data, call: Arc::clone(call) };
        call.unsent_bytes.fetch_add(chunk.bytes, Relaxed);
        call.calls.unsent_bytes.fetch_add(chunk.counted_bytes(), Relaxed);
        call.calls.memory_bytes.fetch_add(chunk.counted_bytes(), Relaxed);
        call.calls.frames_sent.fetch_add(chunk.bytes.div_ceil(PAYLOAD_MAX) as u64, Relaxed);
        chunk
    }

    /// What it adds to the connection's memory. The maker of a large piece accounts for that.
    fn counted_bytes(&self) -> usize {
        self.bytes.min(SMALL_BYTES)
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let CallState { calls, unsent_bytes, sender, .. } = &*self.call;
        calls.unsent_bytes.fetch_sub(self.counted_bytes(), Relaxed);
        calls.memory_bytes.fetch_sub(self.counted_bytes(), Relaxed);
        if unsent_bytes.fetch_sub(self.bytes, Relaxed) >= UNSENT_BYTES_MAX {
            sender.wake();
        }
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.data.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.data
    }

    fn advance(&mut self, count: usize) {
        self.data.advance(count);
        self.call.calls.has_written.store(true, Relaxed);
    }
}

/// Counts a new call, and returns the future that runs it.
pub(super) fn start<S, F, B>(
    calls: &Arc<Calls>,
    request: Request<RecvStream>,
    respond: SendResponse<Chunk>,
    service: &S,
) -> impl Future<Output = ()> + use<S, F, B>
where
    S: Fn(Parts, Incoming) -> F,
    F: Future<Output = Response<B>>,
    B: Body<Data = Bytes> + Unpin,
{
    let (head, body) = request.into_parts();
    let (bytes, unsent_bytes, is_paused, sender) = Default::default();
    let state = CallState { calls: Arc::clone(calls), bytes, unsent_bytes, is_paused, sender };
    let state = Arc::new(state);
    state.recount(0, CALL_BYTES + memory_of(&head));
    calls.unstarted.fetch_add(1, Relaxed);
    let (body, receiver) = Incoming::new(body, &state);
    let has_body = head.method != Method::HEAD;
    // Boxed, so that a stream that stays open does not keep the memory of its handler.
    let handler = Box::pin(service(head, body));
    let mut call = Call { state, receiver, is_started: false };
    async move {
        if let Some((stream, body)) = call.respond(handler, respond, has_body).await {
            call.send_body(stream, body).await;
        }
    }
}

/// The memory of a request's head. Compression lets a few bytes on the wire stand for much more.
fn memory_of(head: &Parts) -> usize {
    let fields = head.headers.iter();
    let fields = fields.map(|(name, value)| name.as_str().len() + value.len() + ITEM_BYTES);
    let target = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
    let authority = head.uri.authority().map_or(0, |authority| authority.as_str().len());
    fields.sum::<usize>() + target + authority
}

struct Call {
    state: Arc<CallState>,
    /// `None` if the whole request arrived with its headers.
    receiver: Option<Receiver>,
    is_started: bool,
}

impl Call {
    /// Runs the handler, and sends the head of its response. Returns the body, unless the call has
    /// ended.
    async fn respond<B: Body>(
        &mut self,
        handler: impl Future<Output = Response<B>>,
        mut respond: SendResponse<Chunk>,
        has_body: bool,
    ) -> Option<(SendStream<Chunk>, B)> {
        let mut handler = pin!(handler);
        let handled =
            poll_fn(|context| match self.step(context, |context| handler.as_mut().poll(context)) {
                Poll::Pending => respond.poll_reset(context).map(|_| Err(Reason::CANCEL)),
                ready => ready,
            });
        let response = handled.await.map_err(|reason| respond.send_reset(reason)).ok()?;
        let (mut head, body) = response.into_parts();
        if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
            head.headers.entry(header::CONTENT_LENGTH).or_insert(HeaderValue::from(length));
        }
        let is_ended = !has_body || body.is_end_stream();
        let stream = respond.send_response(Response::from_parts(head, ()), is_ended).ok()?;
        self.state.calls.frames_sent.fetch_add(1, Relaxed);
        (!is_ended).then_some((stream, body))
    }

    /// Sends a body as fast as the client reads it.
    async fn send_body<B>(&mut self, mut stream: SendStream<Chunk>, mut body: B)
    where
        B: Body<Data = Bytes> + Unpin,
    {
        let state = Arc::clone(&self.state);
        let mut is_first = true;
        let sent = poll_fn(|context| {
            let send = |context: &mut Context<'_>| loop {
                // The first frame mostly exists already, so pausing would save no memory.
                if !std::mem::take(&mut is_first) {
                    ready!(state.poll_room(context));
                }
                let frame = ready!(Pin::new(&mut body).poll_frame(context));
                match send_frame(&mut stream, frame, body.is_end_stream(), &state) {
                    Ok(Sent::All) => return Poll::Ready(Ok(())),
                    Ok(Sent::Part) => {}
                    Err(reason) => return Poll::Ready(Err(reason)),
                }
            };
            match self.step(context, send) {
                Poll::Pending => stream.poll_reset(context).map(|_| Err(Reason::CANCEL)),
                ready => ready.map(Result::flatten),
            }
        });
        if let Err(reason) = sent.await {
            stream.send_reset(reason);
        }
    }

    /// Polls `work` within the connection's turn, after taking what has arrived of the request.
    /// Fails if the request is more than the connection has memory for.
    fn step<T>(
        &mut self,
        context: &mut Context<'_>,
        work: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<Result<T, Reason>> {
        let calls = &self.state.calls;
        if calls.is_turn_over() {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if !std::mem::replace(&mut self.is_started, true) {
            calls.unstarted.fetch_sub(1, Relaxed);
        }
        let before = self.state.bytes.load(Relaxed);
        self.receiver.take_if(|receiver| receiver.poll(context).is_ready());
        let polled = work(context);
        // The usual request, of a few hundred bytes, fits into the estimate for its call.
        let has_grown = self.state.bytes.load(Relaxed) > before.max(2 * CALL_BYTES);
        if polled.is_pending() && has_grown && calls.is_short.load(Relaxed) {
            // gRPC clients report this as `RESOURCE_EXHAUSTED`.
            return Poll::Ready(Err(Reason::ENHANCE_YOUR_CALM));
        }
        polled.map(Ok)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.is_started {
            self.state.calls.unstarted.fetch_sub(1, Relaxed);
        }
    }
}

/// How much of a response has been handed to `h2`.
enum Sent {
    Part,
    All,
}

fn send_frame<E>(
    stream: &mut SendStream<Chunk>,
    frame: Option<Result<Frame<Bytes>, E>>,
    is_last: bool,
    state: &Arc<CallState>,
) -> Result<Sent, Reason> {
    let frame = frame.transpose().map_err(|_| Reason::INTERNAL_ERROR)?;
    let sent = match frame.map(Frame::into_data) {
        Some(Ok(data)) if data.is_empty() && !is_last => Ok(Sent::Part),
        Some(Ok(data)) => {
            let sent = if is_last { Sent::All } else { Sent::Part };
            stream.send_data(Chunk::new(data, state), is_last).map(|()| sent)
        }
        Some(Err(trailers)) => {
            stream.send_trailers(trailers.into_trailers().unwrap_or_default()).map(|()| Sent::All)
        }
        None => stream.send_data(Chunk::new(Bytes::new(), state), true).map(|()| Sent::All),
    };
    sent.map_err(|_| Reason::CANCEL)
}
