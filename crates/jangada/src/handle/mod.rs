//! Client handles: proposals and batches of reads as futures.
//!
//! Requests reach the event loop in batches, without a channel or an allocation each.
//!
//! Invariants:
//! 1. The sequence numbers of proposals rise by one and are never reused while the process runs.
//! 2. A read joins only the batch that the loop has not taken yet.

pub(crate) mod admin;
pub(crate) mod backup;
pub(crate) mod clock;
pub(crate) mod latency;
pub(crate) mod leader_calls;
pub(crate) mod leadership;
pub(crate) mod member_list;
pub(crate) mod members;
pub(crate) mod naming;
pub(crate) mod operation;
pub(crate) mod queries;
pub(crate) mod readers;
mod spans;
pub(crate) mod state;

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::task::{Context, Poll, Wake, Waker};

use bytes::{Bytes, BytesMut};
use jangada_entry::{ENTRY_BYTES_MAX, EntryBuilder, EntryType, HEADER_BYTES, ProposalId};
use jangada_net::LeaderCallRejection;
use jangada_raft::{Configuration, Index, NodeId, Term};
use serde::{Deserialize, Serialize};

use crate::handle::admin::PendingRequest;
use crate::handle::latency::{Latencies, LatencyMetrics};
use crate::handle::leader_calls::LeaderCallQueue;
use crate::handle::member_list::KnownKeys;
use crate::handle::queries::{MachineQuery, Query, ReadContext, ReadLevel};
use crate::handle::spans::RequestSpan;
use crate::machine::StateMachine;
use crate::machine::applied_state::Membership;
use crate::member::hosted::budgets::{Budgets, QUEUED_BYTES_MAX, Resource, Shares};
use crate::member::{
    ChangeError, Event, LeaderCall, LeaderCallError, Observer, ProposeError, ReadBatch, RequestId,
    StageObserver, Status, StopReason, TransferError,
};

/// Limits the proposals in flight: far more than a server has connections, yet the ring stays in
/// the tens of megabytes.
const PROPOSALS_MAX: usize = 1 << 20;

/// Why a read was not served.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReadError {
    /// No leader confirmed its leadership, or this member did not catch up, in time.
    #[error("no leader confirmed itself in time; try again")]
    NoLeader,
    /// This member did not reach the index of [`ReadLevel::AtLeast`] in time. Ask another member.
    #[error("this member did not apply the requested index in time; ask another member")]
    Lagging,
    /// Too many queries are in flight. Retry with backoff.
    #[error("too many queries are in flight; retry with backoff")]
    Busy,
    /// This member's state differs from the majority's, or has
    /// [diverged](crate::Status::is_diverged). Ask another member.
    #[error(
        "this member is quarantined because its state differs from that of other members; ask \
         another member"
    )]
    Quarantined,
    /// The member is stopping.
    #[error("the member is stopping")]
    Stopped,
}

impl ReadError {
    /// Whether it is safe to repeat the call, and that may succeed, later or on another member.
    /// That holds for all present errors, because a read changes nothing.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        true
    }
}

/// A handle to a running member. Cheap to clone, usable from any thread and any async runtime.
pub struct Handle<M: StateMachine> {
    shared: Arc<Shared<M>>,
}

impl<M: StateMachine> Clone for Handle<M> {
    fn clone(&self) -> Self {
        Handle { shared: self.shared.clone() }
    }
}

/// Lets a client run the members itself. In memory, waking the loop takes longer than a command.
pub(crate) trait CallerRuns: Send + Sync {
    /// Runs until a client has its response or the members are idle. Returns false if they are
    /// unavailable.
    fn run(&self) -> bool;
}

/// What the handles of a member share with its loop.
pub(crate) struct Shared<M: StateMachine> {
    boot_id: u64,
    group: u64,
    /// Set if clients may run the members themselves.
    caller_runs: OnceLock<Weak<dyn CallerRuns>>,
    /// Counts the queries in flight: each holds a reference.
    pub(crate) query_permits: Arc<()>,
    pub(crate) is_backing_up: AtomicBool,
    /// Whether the built-in transport dials the members' addresses.
    pub(crate) uses_tcp: AtomicBool,
    pub(crate) keys: KnownKeys,
    /// Set in the root group of a host with groups.
    pub(crate) removal_check: OnceLock<Box<members::RemovalCheck>>,
    /// The counters of the runtime that runs the root group, whose type lies above this module.
    pub(crate) node_metrics: OnceLock<Weak<dyn Any + Send + Sync>>,
    inner: Mutex<Inner<M>>,
}

/// The part of [`Shared`] behind the lock.
struct Inner<M: StateMachine> {
    /// The events that the loop has not taken yet.
    events: Vec<Event>,
    /// The bytes of the proposals in `events`.
    queued_bytes: usize,
    /// Counts these bytes towards the host's budget, if the member is a hosted one that runs.
    shares: Option<Shares>,
    /// Whether the member belongs to a hosted group. Unlike `shares`, this outlasts the member.
    is_hosted: bool,
    /// How many events the loop took when it last found any. Several suggest several clients.
    taken: usize,
    proposals: Ring<M::Reply>,
    latencies: Latencies,
    /// The batch that new linearizable reads join (invariant 2).
    open: Option<Arc<Batch<M>>>,
    /// The batches of reads that the member has not answered.
    in_flight: BTreeMap<ReadBatch, Arc<Batch<M>>>,
    batch_last: u64,
    startup: Startup,
    loop_waker: Option<Waker>,
    /// The admin requests and leader calls in flight.
    requests: BTreeMap<RequestId, PendingRequest>,
    request_id_last: u64,
    call_queue: LeaderCallQueue,
    /// The tasks that wait for a change of membership or leadership, by watch number.
    watches: BTreeMap<u64, Option<Waker>>,
    watch_last: u64,
    /// The member's status after its last step.
    status: Status,
    stop_reason: Option<StopReason>,
    /// Whether the loop stops once the member has tried to transfer leadership.
    stops_when_left: bool,
    /// Whether the loop was asked to stop, or has stopped.
    stopping: bool,
    stopped: bool,
}

/// Whether the member holds all that it may have served before it started ([`ReadLevel::Local`]).
/// The first linearizable read ensures that.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Startup {
    Unconfirmed,
    /// A linearizable read is repeated until one succeeds.
    Confirming,
    CaughtUp,
}

/// Reads that the member answers together.
struct Batch<M> {
    is_linearizable: bool,
    state: Mutex<BatchState<M>>,
}

type ReadOutcome = Result<(), ReadError>;

struct BatchState<M> {
    outcome: Option<ReadOutcome>,
    /// One waker for each barrier that was polled.
    wakers: Vec<Waker>,
    queries: Vec<Query<M>>,
}

/// The proposals in flight. The sequence number of a proposal locates its slot.
struct Ring<R> {
    /// The sequence number of the first slot.
    first: u64,
    slots: VecDeque<Slot<R>>,
}

enum Slot<R> {
    Waiting(Option<Waker>),
    Answered(Result<R, ProposeError>),
    /// The future has returned its result or was dropped.
    Left,
}

impl<R> Ring<R> {
    fn push(&mut self) -> u64 {
        self.slots.push_back(Slot::Waiting(None));
        self.first + self.slots.len() as u64 - 1
    }

    fn slot(&mut self, sequence: u64) -> Option<&mut Slot<R>> {
        let at = usize::try_from(sequence.checked_sub(self.first)?).ok()?;
        self.slots.get_mut(at)
    }

    /// Resolves a proposal, unless it is resolved already or its future was dropped.
    fn answer(&mut self, sequence: u64, answer: Result<R, ProposeError>, wake: &mut Vec<Waker>) {
        let Some(slot) = self.slot(sequence) else { return };
        if let Slot::Waiting(waker) = slot {
            wake.extend(waker.take());
            *slot = Slot::Answered(answer);
        }
    }

    /// Releases a slot. Slots are freed in order, so a released one may wait for earlier ones.
    fn release(&mut self, sequence: u64) {
        if let Some(slot) = self.slot(sequence) {
            *slot = Slot::Left;
        }
        while let Some(Slot::Left) = self.slots.front() {
            self.slots.pop_front();
            self.first += 1;
        }
    }
}

/// Locks a mutex. Panics if another thread has panicked under it, since the member's state is then
/// unknown.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread has panicked while it held the lock")
}

impl<M: StateMachine> Handle<M> {
    pub(crate) fn new(boot_id: u64, group: u64, status: Status) -> Handle<M> {
        let inner = Inner {
            events: Vec::new(),
            queued_bytes: 0,
            shares: None,
            is_hosted: false,
            taken: 0,
            proposals: Ring { first: 1, slots: VecDeque::new() },
            latencies: Latencies::default(),
            open: None,
            in_flight: BTreeMap::new(),
            batch_last: 0,
            startup: Startup::Unconfirmed,
            loop_waker: None,
            requests: BTreeMap::new(),
            request_id_last: 0,
            call_queue: LeaderCallQueue::default(),
            watches: BTreeMap::new(),
            watch_last: 0,
            status,
            stop_reason: None,
            stops_when_left: false,
            stopping: false,
            stopped: false,
        };
        let (caller_runs, inner) = (OnceLock::new(), Mutex::new(inner));
        let (query_permits, is_backing_up, uses_tcp, keys) = Default::default();
        let shared = Shared {
            boot_id,
            group,
            caller_runs,
            query_permits,
            is_backing_up,
            uses_tcp,
            removal_check: OnceLock::new(),
            node_metrics: OnceLock::new(),
            keys,
            inner,
        };
        Handle { shared: Arc::new(shared) }
    }

    pub(crate) fn of(shared: Arc<Shared<M>>) -> Handle<M> {
        Handle { shared }
    }

    /// Proposes a command. The future resolves once *this* member has applied it, so a read here
    /// then sees the write.
    ///
    /// The command is in flight even if the future is never polled or is dropped. A
    /// [`LocalCluster`](crate::raw::LocalCluster) may apply it within the call.
    pub fn propose(&self, command: &[u8]) -> Proposed<M> {
        let mut buffer = EntryBuilder::buffer(command.len());
        buffer.extend_from_slice(command);
        self.propose_buffer(buffer, 1)
    }

    /// Proposes a command in an [`EntryBuilder::buffer`], without copying it. `version` is its
    /// encoding. It fails with [`ProposeError::UnsupportedVersion`] until the cluster has reached
    /// that [`Handle::command_version`].
    ///
    /// # Panics
    /// If the buffer has no room for the entry's header.
    pub fn propose_buffer(&self, buffer: BytesMut, version: u16) -> Proposed<M> {
        self.propose_traced(buffer, version, Event::Propose)
    }

    /// As [`Handle::propose_buffer`], and tells `observer` of each [`Stage`](crate::raw::Stage)
    /// that the command reaches, for as long as the caller keeps the observer.
    pub fn propose_observed(
        &self,
        buffer: BytesMut,
        version: u16,
        observer: &Arc<impl StageObserver + 'static>,
    ) -> Proposed<M> {
        let observer = Observer::of(observer);
        self.propose_traced(buffer, version, |builder| Event::ProposeObserved { builder, observer })
    }

    /// As [`Handle::propose_buffer`], but never forwarded or delayed: it fails with
    /// [`ProposeError::TermEnded`] once this member no longer leads in `term`.
    pub fn propose_in_term(&self, buffer: BytesMut, version: u16, term: Term) -> Proposed<M> {
        self.propose_traced(buffer, version, |builder| Event::ProposeInTerm { builder, term })
    }

    /// Proposes within a tracing span. The span begins outside the lock, since a subscriber is user
    /// code.
    fn propose_traced(
        &self,
        buffer: BytesMut,
        version: u16,
        event: impl FnOnce(EntryBuilder) -> Event,
    ) -> Proposed<M> {
        let span = RequestSpan::propose(buffer.len().saturating_sub(HEADER_BYTES), version);
        let mut proposed = self.propose_event(buffer, version, event);
        proposed.span = span;
        proposed
    }

    /// Checks a command against the limits and versions, gives it a slot, and queues it for the
    /// loop.
    fn propose_event(
        &self,
        buffer: BytesMut,
        version: u16,
        event: impl FnOnce(EntryBuilder) -> Event,
    ) -> Proposed<M> {
        // Outside the lock, so that the panic concerns only the caller.
        assert!(buffer.len() >= HEADER_BYTES, "write the command into an `EntryBuilder::buffer`");
        if buffer.len() > ENTRY_BYTES_MAX {
            return Proposed::refused(self.shared.clone(), ProposeError::TooLarge);
        }
        // The payload's checksum is computed outside the lock, too.
        let (group, unnamed) = (self.shared.group, ProposalId::default());
        let builder = EntryBuilder::new(buffer, EntryType::Command, version, group, unnamed);
        let mut inner = lock(&self.shared.inner);
        if inner.stopped {
            return Proposed::refused(self.shared.clone(), ProposeError::Stopped);
        }
        if inner.status.applied_state.versions().commands < version {
            return Proposed::refused(self.shared.clone(), ProposeError::UnsupportedVersion);
        }
        let queued_bytes = inner.queued_bytes + builder.entry_bytes();
        if inner.proposals.slots.len() >= PROPOSALS_MAX || queued_bytes > QUEUED_BYTES_MAX {
            return Proposed::refused(self.shared.clone(), ProposeError::Busy);
        }
        let is_first = inner.queued_bytes == 0;
        if let Some(shares) = &mut inner.shares {
            if !is_first && queued_bytes as u64 > shares.allowance(Resource::Queued) {
                return Proposed::refused(self.shared.clone(), ProposeError::Busy);
            }
            shares.set(Resource::Queued, queued_bytes as u64);
        }
        inner.queued_bytes = queued_bytes;
        let sequence = inner.proposals.push();
        let proposal_id = ProposalId { boot_id: self.shared.boot_id, sequence };
        inner.events.push(event(builder.with_proposal_id(proposal_id)));
        let is_alone = inner.proposals.slots.len() == 1;
        self.shared.dispatch(inner, is_alone);
        let (shared, span) = (self.shared.clone(), RequestSpan::default());
        Proposed { shared, sequence, refused: None, is_released: false, span }
    }

    /// Waits until this member has applied every entry committed before this call. Later reads here
    /// are then linearizable (thesis section 6.4).
    ///
    /// The read is in flight from this call on. Concurrent reads share one round to the quorum.
    pub fn read_barrier(&self) -> ReadBarrier<M> {
        let span = RequestSpan::read(ReadLevel::Linearizable);
        ReadBarrier { span, ..self.join_batch(ReadLevel::Linearizable, None) }
    }

    /// Adds a read, with its query if it has one, to a batch for this level.
    pub(crate) fn join_batch(&self, level: ReadLevel, query: Option<Query<M>>) -> ReadBarrier<M> {
        let mut inner = lock(&self.shared.inner);
        let batch = inner.batch_for(level);
        if inner.stopped {
            drop(inner); // before the query, which may own a future of this member
            return ReadBarrier { batch, place: None, span: RequestSpan::default() };
        }
        if let Some(query) = query {
            lock(&batch.state).queries.push(query);
        }
        let is_alone = inner.in_flight.len() == 1;
        self.shared.dispatch(inner, is_alone);
        ReadBarrier { batch, place: None, span: RequestSpan::default() }
    }

    /// The member's status after its last step.
    #[must_use]
    pub fn status(&self) -> Status {
        self.with_status(Status::clone)
    }

    /// Reads the status without copying it. The member waits until `read` returns, and stops if it
    /// panics.
    pub fn with_status<T>(&self, read: impl FnOnce(&Status) -> T) -> T {
        read(&lock(&self.shared.inner).status)
    }

    /// How long this member's successful proposals have taken.
    #[must_use]
    pub fn proposal_latencies(&self) -> LatencyMetrics {
        lock(&self.shared.inner).latencies.metrics()
    }

    /// Queues an admin request or a leader call under a new request ID.
    pub(crate) fn submit_request(
        &self,
        request: PendingRequest,
        event: impl FnOnce(RequestId) -> Event,
    ) {
        let mut inner = lock(&self.shared.inner);
        if inner.stopped {
            drop(inner);
            request.stopped();
            return;
        }
        inner.request_id_last += 1;
        let request_id = RequestId(inner.request_id_last);
        inner.requests.insert(request_id, request);
        inner.events.push(event(request_id));
        wake_loop(inner);
    }

    pub(crate) fn with_call_queue<T>(&self, act: impl FnOnce(&mut LeaderCallQueue) -> T) -> T {
        act(&mut lock(&self.shared.inner).call_queue)
    }

    pub(crate) fn begin_leaving(&self, event: Event) {
        let mut inner = lock(&self.shared.inner);
        if std::mem::replace(&mut inner.stops_when_left, true) {
            return;
        }
        inner.events.push(event);
        wake_loop(inner);
    }

    pub(crate) fn own_stop_reason(&self) -> Option<StopReason> {
        lock(&self.shared.inner).stop_reason
    }

    pub(crate) fn begin_watch(&self) -> (u64, Arc<Membership>) {
        let mut inner = lock(&self.shared.inner);
        inner.watch_last += 1;
        let place = inner.watch_last;
        inner.watches.insert(place, None);
        (place, inner.status.applied_state.membership.clone())
    }

    pub(crate) fn end_watch(&self, place: u64) {
        if let Ok(mut inner) = self.shared.inner.lock() {
            inner.watches.remove(&place);
        }
    }

    pub(crate) fn poll_watch(
        &self,
        place: u64,
        seen: &Arc<Membership>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Arc<Membership>>> {
        self.poll_status(place, context, |status| {
            let membership = &status.applied_state.membership;
            (membership != seen).then(|| membership.clone())
        })
    }

    /// Ready with what `find` finds in the status, or with `None` once the member has stopped. Only
    /// some changes wake the task: of membership, role, term or leader, of the saved state, of the
    /// member's contact or standing, and a step of a split.
    pub(crate) fn poll_status<T>(
        &self,
        place: u64,
        context: &mut Context<'_>,
        find: impl FnOnce(&Status) -> Option<T>,
    ) -> Poll<Option<T>> {
        let mut inner = lock(&self.shared.inner);
        if let Some(found) = find(&inner.status) {
            return Poll::Ready(Some(found));
        }
        if inner.stopped {
            return Poll::Ready(None);
        }
        inner.watches.insert(place, Some(context.waker().clone()));
        Poll::Pending
    }

    /// Asks the member's loop to stop. Requests in flight fail with [`ProposeError::Stopped`] and
    /// may or may not take effect.
    pub fn stop(&self) {
        let mut inner = lock(&self.shared.inner);
        inner.stopping = true;
        wake_loop(inner);
    }

    /// Whether the member's loop has stopped.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        lock(&self.shared.inner).stopped
    }

    pub(crate) fn shared(&self) -> &Arc<Shared<M>> {
        &self.shared
    }
}

impl<M: StateMachine> Inner<M> {
    fn watch(&mut self, waker: &Waker) {
        match &mut self.loop_waker {
            Some(known) => known.clone_from(waker),
            none => *none = Some(waker.clone()),
        }
    }

    /// Moves the queued events, of which there is at least one, to the loop.
    fn take_events(&mut self, events: &mut Vec<Event>) -> Inbox {
        self.open = None; // handle invariant 2
        self.taken = self.events.len();
        self.latencies.taken(self.proposals.first + self.proposals.slots.len() as u64 - 1);
        self.queued_bytes = 0;
        if let Some(shares) = &mut self.shares {
            shares.set(Resource::Queued, 0);
        }
        if events.is_empty() {
            std::mem::swap(events, &mut self.events);
        } else {
            events.append(&mut self.events);
        }
        Inbox::Filled
    }

    /// The batch for a read at this level. Only linearizable reads share one.
    fn batch_for(&mut self, level: ReadLevel) -> Arc<Batch<M>> {
        let at_least = match level {
            ReadLevel::AtLeast(index) => Some(index),
            ReadLevel::Local if self.startup == Startup::CaughtUp => Some(Index(0)),
            ReadLevel::Local | ReadLevel::Linearizable => None,
        };
        if let (None, Some(batch)) = (at_least, &self.open) {
            return batch.clone();
        }
        let outcome = self.stopped.then_some(Err(ReadError::Stopped));
        let state = Mutex::new(BatchState { outcome, wakers: Vec::new(), queries: Vec::new() });
        let batch = Arc::new(Batch { is_linearizable: at_least.is_none(), state });
        if self.stopped {
            return batch;
        }
        self.batch_last += 1;
        let number = ReadBatch(self.batch_last);
        self.in_flight.insert(number, batch.clone());
        match at_least {
            Some(index) => self.events.push(Event::ReadAtLeast { batch: number, index }),
            None => {
                self.open = Some(batch.clone());
                self.events.push(Event::Read(number));
            }
        }
        batch
    }

    /// Takes a batch that the member has answered, with the outcome for its reads.
    fn end_batch(
        &mut self,
        number: ReadBatch,
        outcome: ReadOutcome,
    ) -> Option<(Arc<Batch<M>>, ReadOutcome)> {
        let batch = self.in_flight.remove(&number)?;
        match (outcome, batch.is_linearizable) {
            (Ok(()), true) => self.startup = Startup::CaughtUp,
            (Err(ReadError::NoLeader), false) => return Some((batch, Err(ReadError::Lagging))),
            (Err(ReadError::NoLeader), true) if self.startup == Startup::Confirming => {
                self.batch_for(ReadLevel::Linearizable);
            }
            _ => {}
        }
        Some((batch, outcome))
    }
}

/// Releases the lock and then wakes the loop, which needs the lock at once.
fn wake_loop<M: StateMachine>(mut inner: MutexGuard<'_, Inner<M>>) {
    let waker = inner.loop_waker.take();
    drop(inner);
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// What the loop finds when it looks for events.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Inbox {
    Empty,
    Filled,
    Stopping,
}

impl<M: StateMachine> Shared<M> {
    pub(crate) fn has_removed(&self, member: NodeId) -> bool {
        lock(&self.inner).status.applied_state.membership.removed().contains(&member)
    }

    /// Catches up with a leader as soon as there is one. The first local read may come much later,
    /// when there is no quorum.
    pub(crate) fn confirm_startup(&self) {
        let mut inner = lock(&self.inner);
        inner.startup = Startup::Confirming;
        inner.batch_for(ReadLevel::Linearizable);
    }

    /// Whether the member belongs to a hosted group.
    pub(crate) fn is_hosted(&self) -> bool {
        lock(&self.inner).is_hosted
    }

    /// Counts the queued proposals towards the budgets of a hosted member's host.
    pub(crate) fn share_budgets(&self, budgets: Arc<Budgets>) {
        let mut inner = lock(&self.inner);
        inner.shares = Some(Shares::new(budgets));
        inner.is_hosted = true;
    }

    /// Lets clients run the members from now on.
    pub(crate) fn lend(&self, members: Weak<dyn CallerRuns>) {
        assert!(self.caller_runs.set(members).is_ok(), "members have one loop");
    }

    /// Has a new request processed: on this thread if clients may run the members and no other is
    /// active, and otherwise by the loop.
    fn dispatch(&self, inner: MutexGuard<'_, Inner<M>>, is_alone: bool) {
        let is_alone = is_alone && inner.taken <= 1;
        let caller_runs = self.caller_runs.get().filter(|_| is_alone).and_then(Weak::upgrade);
        let Some(members) = caller_runs else { return wake_loop(inner) };
        drop(inner);
        if !members.run() {
            wake_loop(lock(&self.inner));
        }
    }

    /// Whether an event, a proposal, a read or a request of this member's clients is in flight.
    pub(crate) fn is_awaited(&self) -> bool {
        let Inner { events, proposals, in_flight, requests, .. } = &*lock(&self.inner);
        let waits_for_nothing = events.is_empty() && in_flight.is_empty() && requests.is_empty();
        !waits_for_nothing || !proposals.slots.is_empty()
    }

    pub(crate) fn push(&self, event: Event) {
        let mut inner = lock(&self.inner);
        inner.events.push(event);
        wake_loop(inner);
    }

    pub(crate) fn push_unless_stopped(&self, event: Event) {
        let mut inner = lock(&self.inner);
        if !inner.stopped {
            inner.events.push(event);
            wake_loop(inner);
        }
    }

    /// The sequence number of the last proposal; 0 before the first.
    pub(crate) fn proposed_last(&self) -> u64 {
        let inner = lock(&self.inner);
        inner.proposals.first + inner.proposals.slots.len() as u64 - 1
    }

    /// Takes all queued events. If there are none, registers the waker.
    pub(crate) fn take(&self, events: &mut Vec<Event>, waker: &Waker) -> Inbox {
        let mut inner = lock(&self.inner);
        if inner.stopping && !inner.stopped {
            return Inbox::Stopping;
        }
        if inner.events.is_empty() {
            inner.watch(waker);
            return Inbox::Empty;
        }
        inner.take_events(events)
    }

    /// As [`Shared::take`], but registers the waker in any case. A host does not look at a hosted
    /// member's handles again until they wake it.
    pub(crate) fn take_and_watch(&self, events: &mut Vec<Event>, waker: &Waker) -> Inbox {
        let mut inner = lock(&self.inner);
        if inner.stopping && !inner.stopped {
            return Inbox::Stopping;
        }
        inner.watch(waker);
        if inner.events.is_empty() { Inbox::Empty } else { inner.take_events(events) }
    }

    /// Frees the buffers that a burst of requests has enlarged.
    pub(crate) fn shrink_buffers(&self) {
        if let Ok(mut inner) = self.inner.lock() {
            inner.events.shrink_to_fit();
            inner.proposals.slots.shrink_to_fit();
        }
    }

    pub(crate) fn group(&self) -> u64 {
        self.group
    }

    /// Responds to clients, and publishes the member's status. `run` receives the queries that may
    /// now run on the state machine.
    pub(crate) fn answer(
        &self,
        answers: &mut Answers<M::Reply>,
        status: Status,
        mut run: impl FnMut(MachineQuery<M>, ReadContext),
    ) {
        let mut wake = std::mem::take(&mut answers.wakers);
        let mut inner = lock(&self.inner);
        if status.applied_state.membership != inner.status.applied_state.membership
            || status.applied_state.group != inner.status.applied_state.group
            || status.soft_state != inner.status.soft_state
            || status.machine_durable != inner.status.machine_durable
            || status.has_lost_contact != inner.status.has_lost_contact
            || status.quarantine != inner.status.quarantine
            || status.divergence != inner.status.divergence
        {
            wake.extend(inner.watches.values_mut().filter_map(Option::take));
        }
        let (first, now_us) = (inner.proposals.first, status.now_us);
        inner.latencies.stepped(first, now_us);
        inner.status = status;
        if answers.is_empty() && wake.is_empty() {
            answers.wakers = wake;
            return;
        }
        inner.stop_reason = inner.stop_reason.or(answers.stop_reason.take());
        inner.stopping |= std::mem::take(&mut answers.left_leadership) && inner.stops_when_left;
        let requests: Vec<_> = answers
            .requests
            .drain(..)
            .filter_map(|(request_id, answer)| Some((inner.requests.remove(&request_id)?, answer)))
            .collect();
        for call in answers.leader_calls.drain(..) {
            match inner.call_queue.put(call) {
                Ok(waker) => wake.extend(waker),
                Err(LeaderCall { from, .. }) => {
                    let outcome = Err(LeaderCallRejection::Busy);
                    inner.events.push(Event::RespondToCall { to: from, outcome });
                }
            }
        }
        let applied = answers.proposals.iter().filter(|(_, answer)| answer.is_ok());
        inner.latencies.answered(applied.map(|(sequence, _)| *sequence), now_us);
        for (sequence, answer) in answers.proposals.drain(..) {
            inner.proposals.answer(sequence, answer, &mut wake);
        }
        if let Some(sequence_max) = answers.in_doubt_max.take() {
            for sequence in inner.proposals.first..=sequence_max {
                inner.proposals.answer(sequence, Err(ProposeError::InDoubt), &mut wake);
            }
        }
        let ended = |(number, outcome)| {
            Some((inner.end_batch(number, outcome)?, ReadContext::of(&inner.status)))
        };
        let batches: Vec<_> = answers.reads.drain(..).filter_map(ended).collect();
        // The responses above may have queued events for the member.
        if !inner.events.is_empty() {
            wake.extend(inner.loop_waker.take());
        }
        // Queries run without the lock, so that they may use a handle.
        drop(inner);
        requests.into_iter().for_each(|(request, answer)| answer.deliver(request));
        wake.drain(..).for_each(Waker::wake);
        for ((batch, outcome), context) in batches {
            for query in settle(&batch, outcome, &mut wake) {
                match (query, outcome) {
                    (Query::Machine(query), Ok(())) => run(query, context),
                    (Query::Machine(query), Err(error)) => query(Err(error)),
                    (Query::Reader(query), _) => query(outcome.map(|()| context)),
                }
            }
        }
        wake.drain(..).for_each(Waker::wake);
        answers.wakers = wake;
    }

    /// As [`Handle::stop`], for a destructor. A panic under the lock ends the loop anyway.
    pub(crate) fn stop_unless_poisoned(&self) {
        if let Ok(mut inner) = self.inner.lock() {
            inner.stopping = true;
            wake_loop(inner);
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        lock(&self.inner).stopping
    }

    /// As [`Shared::close`]. The handles show `reason`, unless the member has given one itself.
    pub(crate) fn close_because(&self, reason: Option<StopReason>) {
        if let Ok(mut inner) = self.inner.lock() {
            inner.stop_reason = inner.stop_reason.or(reason);
        }
        self.close();
    }

    /// Fails all requests that still wait, because the loop has stopped.
    pub(crate) fn close(&self) {
        let mut wake = Vec::new();
        // This also runs during unwinding, where a second panic would abort.
        let mut inner = self.inner.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        inner.stopped = true;
        inner.shares = None;
        inner.stopping = true;
        inner.open = None;
        // A member that saves its state before it stops still needs its state machine back.
        inner.events.retain(|event| matches!(event, Event::MachineReturned));
        let end = inner.proposals.first + inner.proposals.slots.len() as u64;
        for sequence in inner.proposals.first..end {
            inner.proposals.answer(sequence, Err(ProposeError::Stopped), &mut wake);
        }
        let batches = std::mem::take(&mut inner.in_flight);
        let requests = std::mem::take(&mut inner.requests);
        wake.extend(inner.watches.values_mut().filter_map(Option::take));
        wake.extend(inner.call_queue.close());
        drop(inner);
        for batch in batches.into_values() {
            // A dropped query reports the stop to its client.
            drop(settle(&batch, Err(ReadError::Stopped), &mut wake));
        }
        requests.into_values().for_each(PendingRequest::stopped);
        wake.into_iter().for_each(Waker::wake);
    }
}

/// Resolves the batch's barriers, and returns its queries.
fn settle<M>(
    batch: &Batch<M>,
    outcome: Result<(), ReadError>,
    wake: &mut Vec<Waker>,
) -> Vec<Query<M>> {
    let mut state = lock(&batch.state);
    state.outcome = Some(outcome);
    wake.append(&mut state.wakers);
    std::mem::take(&mut state.queries)
}

/// The responses of one iteration of the loop. They are delivered together, under one lock.
pub(crate) struct Answers<R> {
    /// The results of proposals, by sequence number.
    pub(crate) proposals: Vec<(u64, Result<R, ProposeError>)>,
    /// Unanswered proposals up to this sequence number are in doubt.
    pub(crate) in_doubt_max: Option<u64>,
    pub(crate) reads: Vec<(ReadBatch, Result<(), ReadError>)>,
    pub(crate) requests: Vec<(RequestId, Answered)>,
    pub(crate) leader_calls: Vec<LeaderCall>,
    pub(crate) left_leadership: bool,
    pub(crate) stop_reason: Option<StopReason>,
    /// A buffer that is kept to save allocations.
    wakers: Vec<Waker>,
}

pub(crate) enum Answered {
    Change(Result<Configuration, ChangeError>),
    Transfer(Result<NodeId, TransferError>),
    LeaderCall(Result<Bytes, LeaderCallError>),
}

impl Answered {
    fn deliver(self, request: PendingRequest) {
        match (self, request) {
            (Answered::Change(answer), PendingRequest::Change(responder)) => {
                responder.answer(answer)
            }
            (Answered::Transfer(answer), PendingRequest::Transfer(responder, naming)) => {
                responder.answer(answer.map(|leader| naming.show(leader)))
            }
            (Answered::LeaderCall(answer), PendingRequest::LeaderCall(responder)) => {
                responder.answer(answer)
            }
            _ => unreachable!("a request ID belongs to one request"),
        }
    }
}

impl<R> Answers<R> {
    fn is_empty(&self) -> bool {
        self.proposals.is_empty()
            && self.in_doubt_max.is_none()
            && self.reads.is_empty()
            && self.requests.is_empty()
            && self.leader_calls.is_empty()
            && !self.left_leadership
            && self.stop_reason.is_none()
    }
}

impl<R> Default for Answers<R> {
    fn default() -> Self {
        Answers {
            proposals: Vec::new(),
            in_doubt_max: None,
            reads: Vec::new(),
            requests: Vec::new(),
            leader_calls: Vec::new(),
            left_leadership: false,
            stop_reason: None,
            wakers: Vec::new(),
        }
    }
}

/// A proposal in flight. Await it or drop it: slots are freed in order, so a future that is kept
/// without being polled holds the slots of all later proposals. After a million of them, the member
/// rejects proposals as [busy](ProposeError::Busy).
///
/// # Cancel safety
/// Dropping this leaves the command [in doubt](ProposeError::InDoubt). To wait again after a
/// timeout, await `&mut proposed`.
pub struct Proposed<M: StateMachine> {
    shared: Arc<Shared<M>>,
    sequence: u64,
    /// Set if the proposal was rejected before it got a slot.
    refused: Option<ProposeError>,
    /// Whether the future holds no slot any more.
    is_released: bool,
    span: RequestSpan,
}

impl<M: StateMachine> Proposed<M> {
    fn refused(shared: Arc<Shared<M>>, reason: ProposeError) -> Proposed<M> {
        Proposed {
            shared,
            sequence: 0,
            refused: Some(reason),
            is_released: true,
            span: RequestSpan::default(),
        }
    }

    /// Blocks until the proposal has its result.
    ///
    /// # Errors
    /// As the future.
    pub fn wait(self) -> Result<M::Reply, ProposeError> {
        block_on(self)
    }
}

impl<M: StateMachine> Future for Proposed<M> {
    type Output = Result<M::Reply, ProposeError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let poll = self.poll_slot(context);
        self.span.observe(&poll);
        poll
    }
}

impl<M: StateMachine> Proposed<M> {
    fn poll_slot(&mut self, context: &mut Context<'_>) -> Poll<Result<M::Reply, ProposeError>> {
        let Proposed { shared, sequence, refused, is_released, .. } = self;
        if let Some(reason) = refused {
            return Poll::Ready(Err(*reason));
        }
        assert!(!*is_released, "a proposal is not polled after its answer was given");
        let mut inner = lock(&shared.inner);
        let slot = inner.proposals.slot(*sequence).expect("the slot stays while it is waited for");
        match slot {
            Slot::Waiting(Some(waker)) => waker.clone_from(context.waker()),
            Slot::Waiting(none) => *none = Some(context.waker().clone()),
            Slot::Answered(_) => {
                let Slot::Answered(answer) = std::mem::replace(slot, Slot::Left) else {
                    unreachable!("the slot was just seen to hold an answer")
                };
                inner.proposals.release(*sequence);
                *is_released = true;
                return Poll::Ready(answer);
            }
            Slot::Left => unreachable!("only a dropped or resolved future abandons its slot"),
        }
        Poll::Pending
    }
}

impl<M: StateMachine> Drop for Proposed<M> {
    fn drop(&mut self) {
        if !self.is_released
            && let Ok(mut inner) = self.shared.inner.lock()
        {
            inner.proposals.release(self.sequence);
        }
    }
}

/// A linearizable read in flight.
///
/// # Cancel safety
/// Dropping this affects nothing else.
pub struct ReadBarrier<M: StateMachine> {
    batch: Arc<Batch<M>>,
    /// The index of this barrier's waker in the batch.
    place: Option<usize>,
    span: RequestSpan,
}

impl<M: StateMachine> ReadBarrier<M> {
    /// Blocks until the read may run.
    ///
    /// # Errors
    /// As the future.
    pub fn wait(self) -> Result<(), ReadError> {
        block_on(self)
    }
}

impl<M: StateMachine> Future for ReadBarrier<M> {
    type Output = Result<(), ReadError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let ReadBarrier { batch, place, span } = self.get_mut();
        let mut state = lock(&batch.state);
        if let Some(outcome) = state.outcome {
            drop(state);
            span.observe(&Poll::Ready(outcome));
            return Poll::Ready(outcome);
        }
        match place {
            Some(place) => state.wakers[*place].clone_from(context.waker()),
            None => {
                *place = Some(state.wakers.len());
                state.wakers.push(context.waker().clone());
            }
        }
        Poll::Pending
    }
}

pub(crate) struct Unpark(pub(crate) std::thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Waits for a future on the calling thread, without an async runtime.
pub(crate) fn block_on<F: Future + Unpin>(mut future: F) -> F::Output {
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut context = Context::from_waker(&waker);
    loop {
        match Pin::new(&mut future).poll(&mut context) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park(),
        }
    }
}
