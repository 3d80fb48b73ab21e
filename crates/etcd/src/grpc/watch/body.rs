//! The response body of a watch stream.
//!
//! The connection polls the body only when it has room to send. So a client that does not read
//! costs one chunk and its watchers' positions, however many events it misses. A
//! large response counts towards the memory for responses (`memory.rs`), and may wait for it.
//! Whatever else the stream keeps between two polls counts towards the memory for streams.
//!
//! Commands are applied on another thread meanwhile. So the body looks for new revisions and new
//! permissions once more after it has asked to be woken.
//!
//! Invariants:
//! 1. At most [`CHUNK_BYTES`] and one response wait to be sent.
//! 2. A watcher's `created` response comes before its other responses.
//! 3. A watcher that loses its permission receives no events of later revisions, and is cancelled.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as Task, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame};
use jangada_kv::auth::Access;
use jangada_kv::{HistoryPart, KvError, WatchError, WatchOutput, WatchStep, WatchStream};
use jangada_listen::{Ended, Grant, Resource, SMALL_BYTES};
use jangada_store::{MemberApi, request_text};
use tonic::Status;

use super::leader::LeaderWatch;
use super::memory::StreamMemory;
use super::outgoing::{Outgoing, SHARED_BYTES};
use super::prompt_progress::PromptProgress;
use super::requests::{NO_WATCHER, answer};
use super::ticks::Ticks;
use crate::audit;
use crate::auth::{Credentials, OpenCall, ended};
use crate::context::Context;
use crate::errors::{ApiError, status_text};
use crate::grpc::body::BodyError;
use crate::grpc::header::header;
use crate::grpc::messages::Requests;
use crate::grpc::{Call, framing, wants_leader};
use crate::methods::Method;
use crate::proto::etcdserverpb as pb;
use crate::settings::MESSAGE_OVERHEAD_BYTES;

/// How much is collected for the connection at a time: some small responses. A stalled stream
/// keeps them.
const CHUNK_BYTES: usize = 8 << 10;

/// What a stream keeps between polls counts in whole steps of this size, so that a stream with a
/// few small events takes no lock.
const KEPT_STEP_BYTES: usize = 4 << 10;

/// How many steps through the history, or pieces of data, a stream takes before it yields to other
/// tasks on the thread.
const STEPS_MAX: usize = 8;

/// How many requests are handled in a row before their responses are sent.
const REQUESTS_MAX: usize = 64;

/// How many watchers are authorised in a row after a change of permissions. A stream may have
/// any number, and others share the thread.
const REAUTHORIZED_MAX: usize = 4096;

/// The progress interval is extended by up to one part in this many, so that streams created
/// together do not all send at once.
const JITTER_FRACTION: u32 = 10;

/// A read of the storage engine on another thread.
type Reading = Pin<Box<dyn Future<Output = Result<HistoryPart, WatchError>> + Send>>;

/// A wait for the memory of the next response.
type Reserving = Pin<Box<dyn Future<Output = ()> + Send>>;

/// One watch stream: it takes requests, and produces the responses of all its watchers.
pub(super) struct WatchBody<B: MemberApi, R> {
    context: Context<B>,
    user: OpenCall,
    /// While watchers are being authorised again: the auth version, and the watch ID to continue
    /// from.
    reauthorizing: Option<(u64, i64)>,
    requests: R,
    /// Whether the client may send more requests. Its watchers outlive its side of the stream.
    requests_open: bool,
    /// The watchers, and their positions in the history.
    stream: WatchStream,
    /// Charges the watchers' memory to the client.
    memory: Grant,
    /// Charges what the stream keeps between polls, apart from large events and shared lists.
    kept: Grant,
    /// Charges the events that have not been sent.
    event_memory: Arc<StreamMemory>,
    /// Set while the next events wait for memory.
    reserving: Option<Reserving>,
    /// Set while the next events are being read from the storage engine.
    reading: Option<Reading>,
    /// Encoded responses that the connection has not taken yet.
    outgoing: Outgoing,
    /// The timer for progress notifications, created with the first watcher that requests them.
    progress: Option<Ticks>,
    prompt_progress: PromptProgress,
    /// Set if the client requires a leader.
    leader: Option<LeaderWatch>,
    /// Ready when the member stops serving.
    serving: Ended,
    call: Call,
    /// The status that ends the stream once `outgoing` is empty.
    ended: Option<Status>,
    /// Whether the trailers were sent.
    done: bool,
    /// Pieces sent since the stream last waited or yielded.
    pieces: usize,
}

impl<B: MemberApi, R: Requests> WatchBody<B, R> {
    pub(super) fn new(
        context: &Context<B>,
        credentials: Credentials<'_>,
        requests: R,
        call: Call,
    ) -> WatchBody<B, R> {
        let election_timeout = context.settings.election_timeout;
        let leader = wants_leader(credentials.headers)
            .then(|| LeaderWatch::new(&context.api, election_timeout));
        let event_memory = Arc::new(StreamMemory::new(context.share.clone(), call.event_buffers));
        WatchBody {
            stream: WatchStream::new(context.api.store()).counted_in(event_memory.clone()),
            event_memory,
            reserving: None,
            kept: context.share.nothing_of(Resource::Streams),
            memory: context.share.nothing_of(Resource::Streams),
            context: context.clone(),
            user: OpenCall::new(context.api.store(), credentials),
            reauthorizing: None,
            requests,
            requests_open: true,
            reading: None,
            outgoing: Outgoing::default(),
            progress: None,
            prompt_progress: PromptProgress::default(),
            leader,
            serving: context.shutdown.watch(),
            call,
            ended: None,
            done: false,
            pieces: 0,
        }
    }

    /// Handles the requests that have arrived. With JWTs it handles only one at a time, because
    /// each may need a signature check.
    fn poll_requests(&mut self, task: &mut Task<'_>) -> Result<(), Status> {
        let most = if self.context.guard.verifies_signatures() { 1 } else { REQUESTS_MAX };
        for _ in 0..most {
            if !self.requests_open {
                return Ok(());
            }
            match self.requests.poll_next(task) {
                Poll::Pending => return Ok(()),
                Poll::Ready(None) => self.requests_open = false,
                Poll::Ready(Some(message)) => {
                    let message = message?;
                    self.call.received();
                    self.context.metrics.received_bytes.add(message.len() as u64);
                    self.handle_request(framing::decode_stream_request(message)?)?;
                }
            }
        }
        task.waker().wake_by_ref();
        Ok(())
    }

    fn handle_request(&mut self, request: pb::WatchRequest) -> Result<(), Status> {
        use pb::watch_request::RequestUnion;
        if let Some(RequestUnion::CreateRequest(request)) = &request.request_union
            && request.progress_notify
            && self.progress.is_none()
        {
            let period = progress_period(&self.context);
            self.progress = Some(Ticks::new(&self.context.api, period));
        }
        if self.progress.is_some()
            && matches!(request.request_union, Some(RequestUnion::ProgressRequest(_)))
        {
            self.prompt_progress.requested();
        }
        let response =
            answer(&self.context, &mut self.user, &mut self.stream, &mut self.memory, request);
        self.memory.resize(self.stream.memory_bytes());
        match response {
            Some(response) => self.send(&response, Vec::new(), 0),
            None => Ok(()),
        }
    }

    /// Cancels the watchers that have lost their permission. Returns whether all watchers were
    /// checked. Fails if the user was deleted or changed.
    fn check_permissions(&mut self) -> Result<bool, Status> {
        let (guard, api) = (&self.context.guard, &self.context.api);
        let store = api.store();
        if self.user.is_current(store) {
            return Ok(true);
        }
        let version = store.auth_version();
        if self.stream.is_empty() {
            self.user.mark_checked(version);
            return Ok(true);
        }
        let mut revoked = Vec::new();
        let mut next = None;
        let identified = self.user.identify(guard, api);
        let (context, credentials) = (&self.context, self.user.credentials());
        let record_refusal = |error: ApiError, keys: &dyn Fn() -> String| {
            audit::record_refusal(context, Method::Watch, credentials, error.text(), keys);
        };
        let identified = identified.inspect_err(|error| record_refusal(*error, &String::new));
        if let Some(auth_info) = identified.map_err(ended)? {
            let begun = self.reauthorizing.filter(|(by, _)| *by == version);
            let from = begun.map_or(i64::MIN, |(_, from)| from);
            (revoked, next) = self.stream.revoke(from, REAUTHORIZED_MAX, |key, range_end| {
                let permission = store.read().permit(&auth_info, Access::Read(key, range_end));
                let is_denied = permission == Err(KvError::PermissionDenied);
                if is_denied {
                    let keys = || request_text::of_keys(key, range_end);
                    record_refusal(ApiError::PermissionDenied, &keys);
                }
                !is_denied
            });
        }
        self.reauthorizing = next.map(|from| (version, from));
        if next.is_none() {
            self.user.mark_checked(version);
        }
        self.memory.resize(self.stream.memory_bytes());
        let revision = self.stream.revision();
        for id in revoked {
            let cancel_reason = status_text(ApiError::PermissionDenied);
            let head = self.head(id, revision);
            self.send(&pb::WatchResponse { canceled: true, cancel_reason, ..head }, Vec::new(), 0)?;
        }
        Ok(self.user.is_current(self.context.api.store()))
    }

    /// Moves the watchers' events to the output, up to a chunk. Returns whether there may be more.
    fn pump(&mut self) -> Result<bool, Status> {
        for _ in 0..STEPS_MAX {
            if self.outgoing.bytes() >= CHUNK_BYTES {
                return Ok(true);
            }
            match self.stream.step().map_err(status_of)? {
                WatchStep::Idle => {
                    self.event_memory.release();
                    return Ok(false);
                }
                // Even a step without matches may take a millisecond.
                WatchStep::More => return Ok(true),
                WatchStep::Read(read) => {
                    let context = self.context.clone();
                    let reading = async move { context.read_history(read).await };
                    self.reading = Some(Box::pin(reading));
                    self.stream.report();
                    return Ok(true);
                }
                WatchStep::NoRoom(bytes) => {
                    // It joins the queue only once `outgoing` is empty, so it holds no events.
                    self.reserving = Some(Box::pin(Arc::clone(&self.event_memory).reserve(bytes)));
                    self.stream.report();
                    return Ok(true);
                }
                // Commands are applied meanwhile, so these events may follow a change of
                // permissions. The version is published before them, so it is read after them.
                WatchStep::Send(WatchOutput::Events(events))
                    if !self.user.is_current(self.context.api.store()) =>
                {
                    self.stream.put_back(events);
                    return Ok(true);
                }
                WatchStep::Send(output) => self.send_output(output)?,
            }
        }
        Ok(true)
    }

    /// Queues the responses for events, a compaction or progress. Many events are split into
    /// several responses.
    fn send_output(&mut self, output: WatchOutput) -> Result<(), Status> {
        match output {
            WatchOutput::Events(mut delivery) => {
                self.event_memory.release();
                let settings = &self.context.settings;
                let largest = settings.max_request_bytes + MESSAGE_OVERHEAD_BYTES;
                let limit = settings.watch_response_limits.fragment_bytes.unwrap_or(largest);
                let enough = settings.watch_response_limits.response_bytes;
                let watch_id = delivery.watcher();
                let mut head = self.head(watch_id, 0);
                while let Some(response) = delivery.next_response(enough, limit) {
                    if let Some(header) = &mut head.header {
                        header.revision = response.revision;
                    }
                    head.fragment = response.fragment;
                    self.context.metrics.store.watch_events.add(response.events as u64);
                    self.send(&head, response.slices, response.bytes)?;
                }
                Ok(())
            }
            WatchOutput::Compacted { id, compact_revision } => {
                self.memory.resize(self.stream.memory_bytes());
                let head = self.head(id, self.stream.revision());
                let response = pb::WatchResponse { canceled: true, compact_revision, ..head };
                self.send(&response, Vec::new(), 0)
            }
            WatchOutput::Progress { id, revision } => {
                let response = self.head(id.unwrap_or(NO_WATCHER), revision);
                self.send(&response, Vec::new(), 0)
            }
        }
    }

    fn head(&self, watch_id: i64, revision: i64) -> pb::WatchResponse {
        let header = Some(header(&self.context.api, revision));
        pb::WatchResponse { header, watch_id, ..pb::WatchResponse::default() }
    }

    fn send(
        &mut self,
        head: &pb::WatchResponse,
        slices: Vec<Bytes>,
        bytes: usize,
    ) -> Result<(), Status> {
        let sent = self.outgoing.add(head, slices, bytes)?;
        self.call.sent(sent);
        Ok(())
    }

    /// Does one round of work: permissions, requests, timers, then events. Returns whether there
    /// may be more work without waiting.
    fn advance(&mut self, task: &mut Task<'_>) -> Result<bool, Status> {
        if let Poll::Ready(reason) = self.serving.poll(task) {
            return Err(ApiError::from(reason).into());
        }
        if !self.check_permissions()? {
            return Ok(true);
        }
        self.poll_requests(task)?;
        if let Some(leader) = &mut self.leader
            && leader.poll_lost(&self.context.api, task).is_ready()
        {
            return Err(ApiError::NoLeader.into());
        }
        if let Some(progress) = &mut self.progress {
            while progress.poll_tick(&self.context.api, task).is_ready() {
                self.stream.interval_passed();
            }
            while self.prompt_progress.poll_due(&self.context.api, self.stream.len(), task) {
                self.stream.notify_of_progress();
            }
        }
        if self.reserving.as_mut().is_some_and(|future| future.as_mut().poll(task).is_pending()) {
            return Ok(false);
        }
        self.reserving = None;
        if let Some(reading) = &mut self.reading {
            let Poll::Ready(part) = reading.as_mut().poll(task) else { return Ok(false) };
            self.reading = None;
            self.stream.resume(part.map_err(status_of)?);
        }
        if self.pump()? {
            return Ok(true);
        }
        self.stream.arm(task.waker());
        Ok(self.stream.has_news() || !self.user.is_current(self.context.api.store()))
    }

    /// Counts what the stream keeps, because the client may stall after any poll.
    ///
    /// Lists can be large, so a stream without room for them ends. Small responses only overdraw
    /// the total, because an honest client's burst may fill it, and the connection then pauses.
    fn count_kept(&mut self) {
        let in_steps = |bytes: usize| bytes - bytes % KEPT_STEP_BYTES;
        if !self.kept.claim(in_steps(self.stream.list_bytes())) {
            self.fail(status_of(WatchError::NoMemory));
        }
        // Events beyond these sizes count towards the memory for responses.
        let unsent = self.outgoing.bytes().min(CHUNK_BYTES + SMALL_BYTES);
        let held = if self.reading.is_some() { SMALL_BYTES } else { self.stream.held_bytes() };
        self.kept.resize(in_steps(self.stream.list_bytes() + unsent + held.min(SMALL_BYTES)));
    }

    /// Ends the stream after the queued responses. The client may never read them, so everything
    /// else is freed now.
    fn fail(&mut self, status: Status) {
        self.ended = Some(status);
        (self.reading, self.reserving) = (None, None);
        self.stream = WatchStream::new(self.context.api.store());
        self.event_memory.release();
        self.memory.resize(0);
    }

    fn end(&mut self, status: &Status) -> HeaderMap {
        self.done = true;
        self.call.end(status.code());
        framing::trailers(status)
    }
}

/// No field is structurally pinned.
impl<B: MemberApi, R> Unpin for WatchBody<B, R> {}

impl<B: MemberApi, R: Requests> Body for WatchBody<B, R> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        task: &mut Task<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let body = self.get_mut();
        if body.done {
            return Poll::Ready(None);
        }
        // After a number of pieces, the stream yields to other tasks on the thread.
        let must_yield = body.pieces >= STEPS_MAX;
        if body.outgoing.bytes() == 0 && body.ended.is_none() && !must_yield {
            let advanced = body.advance(task);
            if body.outgoing.bytes() == 0 {
                body.count_kept();
            }
            match advanced {
                Ok(_) if body.ended.is_some() => {}
                Ok(false) if body.outgoing.bytes() == 0 => {
                    body.outgoing.release_buffers();
                    body.pieces = 0;
                    return Poll::Pending;
                }
                Ok(true) if body.outgoing.bytes() == 0 => {
                    task.waker().wake_by_ref();
                    return Poll::Pending;
                }
                Ok(_) => {}
                Err(status) => body.fail(status),
            }
        }
        if must_yield {
            body.pieces = 0;
            task.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(piece) = body.outgoing.take() {
            // Small messages that were encoded together count as one piece.
            if body.outgoing.bytes() == 0 || piece.len() >= SHARED_BYTES {
                body.pieces += 1;
                body.stream.report();
            }
            body.count_kept();
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        let status = body.ended.take().unwrap_or_else(|| ApiError::WatchCanceled.into());
        Poll::Ready(Some(Ok(Frame::trailers(body.end(&status)))))
    }
}

/// The progress interval, with a different extension for each stream.
fn progress_period<B: MemberApi>(context: &Context<B>) -> Duration {
    let interval = context.settings.watch_progress_interval;
    // Multiples of the golden ratio are spread evenly.
    let place = context.metrics.calls.of(Method::Watch).started.get();
    let part = u64::from(u16::MAX) & (place.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48);
    let part = u32::try_from(part).expect("the jitter has sixteen bits");
    interval + interval / JITTER_FRACTION * part / u32::from(u16::MAX)
}

/// The status that ends a stream. It makes the client reconnect, unless the store is corrupted.
fn status_of(error: WatchError) -> Status {
    match error {
        WatchError::Store(KvError::Corrupt) => ApiError::Corrupt.into(),
        _ => ApiError::Unhealthy.into(),
    }
}
