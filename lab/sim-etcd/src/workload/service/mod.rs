//! The server side of every simulated process: the API and the lessor on top of the production
//! handle, with manually polled futures.
//!
//! 1. A process that is paused, or whose disk has failed, does not respond.
//! 2. If a client cancels a request, its future is dropped, but its proposal stays valid.

mod lessors;
mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use jangada::ReadError;
use jangada::driver::Response;
use jangada::driver::{Event, PendingRequests};
use jangada::raw::NodeMetrics;
use jangada_entry::ProposalId;
use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::settings::{AuthSettings, TokenSettings};
use jangada_etcd::{ApiService, Metrics, Settings, WatchResponseLimits};
use jangada_kv::auth::RequestHeader;
use jangada_kv::{AlarmAction, AlarmKind, COMMAND_VERSION, Command};
use jangada_listen::Limits;
use jangada_ops::{Cluster, LocalMemberOptions, Runtime, Startup};
use jangada_raft::{Index, NodeId};
use jangada_sim::choices::{Choices, mix};
use jangada_sim::world::{Happened, World};
use jangada_store::{
    KvMachine, KvMember, LocalStore, LocalStoreOptions, Space, SpaceObservation, Store,
};
use prost::Message;

use super::credentials::Credential;
use super::model::LEASE_TTL_MIN;
use super::request::Request;
use super::users::Caller;
use crate::store::StoreApplication;
pub use lessors::LessorProposal;
use lessors::ProcessLessor;
use streams::Stream;
pub use streams::{Ending, StreamUpdate};

/// The cluster ID in responses.
pub const CLUSTER_ID: u64 = 0x6a61_6e67_6164_6121;

/// The time limit of a request: 5 s plus two election timeouts, as in etcd.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a disk may still be reported as full after it has space again. Reports last five
/// seconds, members check every second, and clocks differ.
pub(super) const REPORTED_US: u64 = 8_000_000;

/// A removed member, which an alarm may still name.
pub(super) const GONE: u64 = 0x60_6e65;

/// The member that raises this alarm while its disk is full.
const FIRST: NodeId = NodeId(1);

/// How long a disk must have space before the alarm ends. The default of a minute is too long for a
/// run.
const SPACE_CALM: Duration = Duration::from_secs(2);

/// The interval of a watcher's progress notifications. No run reaches the default of ten minutes.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(400);

/// The sizes of watch responses. They are far below the default of a megabyte, so that runs contain
/// many responses and fragments.
const WATCH_RESPONSE_LIMITS: WatchResponseLimits =
    WatchResponseLimits { response_bytes: 600, fragment_bytes: Some(300) };

/// Limits that no simulated client reaches. The defaults would make a run depend on the machine.
pub(crate) fn ample_limits() -> Limits {
    Limits { memory_bytes: 1 << 30, threads: 1 << 20, write_bytes: 1 << 30, ..Limits::least() }
}

/// How many password hashes a member computes concurrently.
const HASHES_AT_ONCE: usize = 2;
/// The longest simulated duration of work on another thread. A password hash thus costs as much as
/// in production, and other events happen meanwhile.
const HASH_US_MAX: u64 = 80_000;

/// One in this many iterations delays a ready request, so that events can happen between its
/// wake-up and its next step.
const LATE_TURNS: u64 = 8;

/// Identifies a client's call.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CallId(pub u64);

/// An error's code and text as the client receives them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    /// The gRPC code.
    pub code: i32,
    /// The text.
    pub text: String,
}

/// An event of a call.
#[derive(Debug)]
pub enum CallEvent {
    /// It made a proposal.
    Proposed(ProposalId),
    /// It received a response.
    Answered(Answered),
    /// Its process ended.
    Lost,
}

/// A response, with the state of the member at that time.
#[derive(Debug)]
pub struct Answered {
    /// The encoded response.
    pub result: Result<Bytes, Refusal>,
    /// The process that responded.
    pub boot_id: u64,
    /// The member's term when it began the response.
    pub term: u64,
    /// The last applied entry when the member began the response, and when it finished it.
    pub applied: (Index, Index),
    /// If the call has waited for another thread: the last applied entry and the term when it
    /// arrived. A read of keys may take its state before that wait, or after it.
    pub offloaded_since: Option<(Index, u64)>,
    /// Whether the call went to another thread more than once. A range does so for each further
    /// slice that needs the disk, and commands may be applied between its slices.
    pub slices: bool,
    /// Whether the disk of the responding member is corrupted.
    pub corrupted: bool,
    /// Whether the responding member is quarantined or has diverged.
    pub quarantined: bool,
    /// Whether the responding member has applied its own removal.
    pub removed: bool,
    /// The members whose disk is full, or was a moment ago.
    pub full: Vec<NodeId>,
    /// The cluster time of the last applied entry, in milliseconds.
    pub time_ms: u64,
}

type Answering = Pin<Box<dyn Future<Output = Result<Bytes, Refusal>> + Send>>;

/// A unary call in progress.
struct Call {
    member: NodeId,
    boot_id: u64,
    future: Answering,
    waker: Waker,
    /// The applied index and the term when the call last continued after waiting.
    begun: Option<(Index, u64)>,
    /// The same when it was first polled.
    arrived: Option<(Index, u64)>,
    /// How many of its polls have handed work to another thread.
    offloads: u32,
}

/// The server side of one running process of a member.
struct Process {
    /// The boot ID.
    number: u64,
    pending: PendingRequests<KvMachine>,
    service: ApiService<KvMember<SimTimer>>,
    api: KvMember<SimTimer>,
    /// Whether there are results that the waiting requests have not received yet.
    has_new_results: bool,
    space: Space,
    lessor: ProcessLessor,
}

impl Process {
    /// Whether it may record a clean shutdown.
    fn has_persisted_all(&self) -> bool {
        let store = self.api.store();
        let has_served_more = self.api.status().startup == Startup::Crashed;
        !has_served_more && store.engine_lag_bytes() == 0 && store.durable_index() > 0
    }
}

/// The calls and the lessors (by boot ID) that have been woken since the last turn.
#[derive(Debug, Default)]
struct Ready {
    calls: Mutex<Vec<CallId>>,
    lessors: Mutex<Vec<u64>>,
}

struct CallWaker {
    call: CallId,
    ready: Arc<Ready>,
}

impl Wake for CallWaker {
    fn wake(self: Arc<Self>) {
        lock(&self.ready.calls).push(self.call);
    }
}

fn earlier(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    [one, other].into_iter().flatten().min()
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The pending timers, and the number of all timers so far.
#[derive(Debug, Default)]
struct Sleepers {
    queue: BTreeMap<(u64, u64), Waker>,
    count: u64,
}

/// The member's `Runtime`: its clock and worker threads, in simulated time.
#[derive(Clone, Debug, Default)]
pub(crate) struct SimTimer {
    now_us: Arc<AtomicU64>,
    /// The wakers in the order of time, then of creation.
    sleepers: Arc<Mutex<Sleepers>>,
    drawn: Arc<AtomicU64>,
    /// Whether work was offloaded since this was last cleared.
    has_offloaded: Arc<AtomicBool>,
    /// Whether a stream is being polled.
    polls_stream: Arc<AtomicBool>,
}

impl SimTimer {
    /// A new unique number. No behaviour depends on its value, so it does not use the seed.
    fn draw(&self) -> u64 {
        mix(self.drawn.fetch_add(1, Ordering::Relaxed))
    }

    /// Wakes the expired timers. Returns the time of the next one.
    pub(crate) fn advance(&self, now_us: u64) -> Option<u64> {
        self.now_us.store(now_us, Ordering::Relaxed);
        let mut sleepers = lock(&self.sleepers);
        while let Some(first) = sleepers.queue.first_entry() {
            let (at_us, _) = *first.key();
            if now_us < at_us {
                return Some(at_us);
            }
            first.remove().wake();
        }
        None
    }
}

impl Runtime for SimTimer {
    async fn compute<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> R {
        self.has_offloaded.store(true, Ordering::Relaxed);
        // A stream that waits counts as idle, so its own work must take no time.
        if !self.polls_stream.load(Ordering::Relaxed) {
            let lasts = Duration::from_micros(self.draw() % HASH_US_MAX);
            self.within(lasts, std::future::pending::<()>()).await;
        }
        work()
    }

    fn draw_secret(&self, secret: &mut [u8]) -> std::io::Result<()> {
        for bytes in secret.chunks_mut(8) {
            bytes.copy_from_slice(&self.draw().to_le_bytes()[..bytes.len()]);
        }
        Ok(())
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.now_us.load(Ordering::Relaxed))
    }

    async fn within<F>(&self, after: Duration, future: F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send,
    {
        let after_us = u64::try_from(after.as_micros()).expect("a request takes seconds");
        let until_us = self.now_us.load(Ordering::Relaxed) + after_us;
        let mut future = pin!(future);
        let mut sleeps = false;
        poll_fn(move |context: &mut Context<'_>| {
            if let Poll::Ready(output) = future.as_mut().poll(context) {
                return Poll::Ready(Some(output));
            }
            if until_us <= self.now_us.load(Ordering::Relaxed) {
                return Poll::Ready(None);
            }
            if !sleeps {
                sleeps = true;
                let mut sleepers = lock(&self.sleepers);
                sleepers.count += 1;
                let place = (until_us, sleepers.count);
                sleepers.queue.insert(place, context.waker().clone());
            }
            Poll::Pending
        })
        .await
    }
}

/// The server side of all processes.
pub struct Service {
    /// The ID that new processes report.
    pub(crate) cluster_id: u64,
    processes: BTreeMap<NodeId, Process>,
    /// How the present or next process of each member starts. Absent for a new member.
    startups: BTreeMap<NodeId, Startup>,
    /// Whether a process whose store has persisted everything counts as stopped cleanly.
    stops_cleanly: bool,
    calls: BTreeMap<CallId, Call>,
    streams: BTreeMap<CallId, Stream>,
    ready: Arc<Ready>,
    /// Woken calls that wait for the next iteration.
    late: Vec<CallId>,
    timer: SimTimer,
    /// The boot IDs of the woken lessors that wait for the next iteration.
    late_lessors: Vec<u64>,
    lessor_choices: Choices,
    /// Proposals of lessors that the oracle has not received yet.
    ordered: Vec<LessorProposal>,
    /// Users in proposals that the oracle has not received yet.
    enclosed: Vec<(ProposalId, Caller)>,
    /// The leases whose renewals have reached a lessor, until the checker takes them.
    renewals: BTreeSet<i64>,
    metrics: Arc<Metrics>,
    settings: Settings,
    with_leader: HeaderMap,
    events: Vec<Event>,
}

impl std::fmt::Debug for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Service").field("startups", &self.startups).finish_non_exhaustive()
    }
}

impl Default for Service {
    fn default() -> Service {
        Service::new()
    }
}

impl Service {
    /// A service without processes.
    #[must_use]
    pub fn new() -> Service {
        let mut with_leader = HeaderMap::new();
        with_leader.insert("hasleader", HeaderValue::from_static("true"));
        Service {
            cluster_id: CLUSTER_ID,
            processes: BTreeMap::new(),
            startups: BTreeMap::new(),
            stops_cleanly: false,
            calls: BTreeMap::new(),
            streams: BTreeMap::new(),
            ready: Arc::default(),
            late: Vec::new(),
            timer: SimTimer::default(),
            late_lessors: Vec::new(),
            lessor_choices: Choices::of_seed(0),
            ordered: Vec::new(),
            enclosed: Vec::new(),
            renewals: BTreeSet::new(),
            metrics: Arc::default(),
            settings: Settings {
                watch_progress_interval: PROGRESS_INTERVAL,
                watch_response_limits: WATCH_RESPONSE_LIMITS,
                limits: ample_limits(),
                auth: AuthSettings {
                    bcrypt_cost: 4,
                    hashes_at_once: HASHES_AT_ONCE,
                    certificates: true,
                    ..AuthSettings::default()
                },
                ..Settings::default()
            },
            with_leader,
            events: Vec::new(),
        }
    }

    /// As [`Service::new`], with this lifetime of unused tokens, and with clean shutdowns.
    #[must_use]
    pub fn of_operator(ttl: Duration) -> Service {
        let mut service = Service { stops_cleanly: true, ..Service::new() };
        service.settings.auth.tokens = TokenSettings::Simple { ttl };
        service
    }

    /// What the member's process may have lacked when it started.
    #[must_use]
    pub fn startup_of(&self, member: NodeId) -> Option<Startup> {
        self.startups.get(&member).copied()
    }

    /// Whether no call is in progress.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.calls.is_empty()
    }

    /// Sends a request to a member. Returns false if its process does not run.
    pub fn call(
        &mut self,
        world: &World<StoreApplication>,
        id: CallId,
        member: NodeId,
        request: &Request,
        demands_leader: bool,
        credential: &Credential,
    ) -> bool {
        let message = (request.method(), request.encode());
        self.call_method(world, id, member, message, demands_leader, credential)
    }

    /// Lets a member propose a command internally. The result arrives like that of a client's call.
    /// Returns false if its process does not run.
    pub fn propose(
        &mut self,
        world: &World<StoreApplication>,
        id: CallId,
        member: NodeId,
        command: Command,
    ) -> bool {
        let Some(process) = self.process(world, member) else { return false };
        let (number, api) = (process.number, process.api.clone());
        let future: Answering = Box::pin(async move {
            let refuse = |error: ApiError| Refusal {
                code: error.code() as i32,
                text: error.text().to_owned(),
            };
            let reply = api.propose(command).await.map_err(|error| refuse(error.into()))?;
            let response = reply.result.map_err(|error| refuse(error.into()))?;
            let header = Some(pb::ResponseHeader {
                cluster_id: CLUSTER_ID,
                member_id: member.0,
                revision: reply.revision,
                raft_term: api.status().term,
            });
            let bytes = match response {
                jangada_kv::CommandResponse::Alarm(alarms) => {
                    let alarms = alarms.into_iter().map(|alarm| pb::AlarmMember {
                        member_id: alarm.member,
                        alarm: match alarm.kind {
                            AlarmKind::NoSpace => i32::from(pb::AlarmType::Nospace),
                            AlarmKind::Corrupt => i32::from(pb::AlarmType::Corrupt),
                            AlarmKind::Standby => unreachable!("a standby's mark is not listed"),
                        },
                    });
                    let alarms = alarms.collect();
                    pb::AlarmResponse { header, alarms }.encode_to_vec()
                }
                jangada_kv::CommandResponse::Member => Vec::new(),
                other => panic!("{other:?} is asked for over the API"),
            };
            Ok(bytes.into())
        });
        self.begin(id, member, number, future);
        true
    }

    /// The boot ID of a member's running process, and what a front needs of it.
    pub(crate) fn api_of(
        &mut self,
        world: &World<StoreApplication>,
        member: NodeId,
    ) -> Option<(u64, KvMember<SimTimer>)> {
        self.process(world, member).map(|process| (process.number, process.api.clone()))
    }

    /// Puts the woken calls into a fixed order. A `watch` channel wakes its receivers in a random
    /// one, which would make a run differ from its replay.
    pub(crate) fn sort_woken(&mut self) {
        lock(&self.ready.calls).sort_unstable();
    }

    /// Polls `future` as a call to this process, from the next turn on.
    pub(crate) fn begin(&mut self, id: CallId, member: NodeId, boot_id: u64, future: Answering) {
        let waker = Waker::from(Arc::new(CallWaker { call: id, ready: Arc::clone(&self.ready) }));
        let call = Call { member, boot_id, future, waker, begun: None, arrived: None, offloads: 0 };
        self.calls.insert(id, call);
        lock(&self.ready.calls).push(id);
    }

    /// Calls a method of a member with an encoded message. Returns false if its process does not
    /// run.
    pub fn call_method(
        &mut self,
        world: &World<StoreApplication>,
        id: CallId,
        member: NodeId,
        (method, message): (Method, Bytes),
        demands_leader: bool,
        credential: &Credential,
    ) -> bool {
        let Some(process) = self.process(world, member) else { return false };
        let (number, service) = (process.number, process.service.clone());
        let mut metadata = if demands_leader { self.with_leader.clone() } else { HeaderMap::new() };
        credential.show(&mut metadata);
        let common_name = credential.common_name();
        let future = async move {
            let answer = match common_name {
                Some(name) => service.answer_message_of(name, method, &metadata, message).await,
                None => service.answer_message(method, &metadata, message).await,
            };
            answer.map_err(|status| Refusal {
                code: status.code() as i32,
                text: status.message().to_owned(),
            })
        };
        self.begin(id, member, number, Box::pin(future));
        true
    }

    /// The change of the NOSPACE alarm that a member requests, if its process runs. Simulated
    /// stores have no quota, so one member raises the alarm while its disk is full, as a client
    /// may.
    pub fn alarm_for_space(
        &mut self,
        world: &World<StoreApplication>,
        member: NodeId,
    ) -> Option<(Request, Command)> {
        if world.is_paused(member) {
            return None;
        }
        let process = self.process(world, member)?;
        let status = world.status(member)?;
        let alarms = world.machine(member)?.reader().read().alarms();
        let raised = alarms.into_iter().filter(|alarm| alarm.kind == AlarmKind::NoSpace);
        let raised: Vec<u64> = raised.map(|alarm| alarm.member).collect();
        // Only members count: a removed server that does not know of its removal may still connect.
        let others = status.configuration.members();
        let connected = others.filter(|other| world.are_connected(member, *other));
        let observed = SpaceObservation {
            own: member.0,
            leads: status.soft_state.leader == Some(member),
            in_use: 0,
            quota: None,
            raised,
            connected: connected.map(|member| member.0).collect(),
        };
        let now = Duration::from_micros(world.now_us());
        let raise = Command::Alarm {
            action: AlarmAction::Activate,
            member: GONE,
            kind: AlarmKind::NoSpace,
        };
        let is_due = member == FIRST && status.log_full && observed.raised.is_empty();
        let command = if is_due { raise } else { process.space.step(now, &observed)? };
        let Command::Alarm { action, member, .. } = command else {
            panic!("the space on a disk is a reason for alarms alone");
        };
        let action = match action {
            AlarmAction::Activate => pb::alarm_request::AlarmAction::Activate,
            AlarmAction::Deactivate => pb::alarm_request::AlarmAction::Deactivate,
        };
        let (action, alarm) = (i32::from(action), i32::from(pb::AlarmType::Nospace));
        let request = Request::Alarm(pb::AlarmRequest { action, member_id: member, alarm });
        Some((request, command))
    }

    /// The users in proposals since the last call.
    pub fn take_callers(&mut self) -> Vec<(ProposalId, Caller)> {
        std::mem::take(&mut self.enclosed)
    }

    /// Cancels a client's call.
    pub fn leave(&mut self, id: CallId) {
        self.calls.remove(&id);
    }

    /// The server side of a member's running process, which is created at its first use.
    fn process(&mut self, world: &World<StoreApplication>, member: NodeId) -> Option<&mut Process> {
        let number = world.process(member)?;
        let known = self.processes.get(&member).is_some_and(|process| process.number == number);
        if !known {
            let status = world.status(member)?;
            let store = world.machine_itself(member)?.reader().clone();
            let (pending, handle) = PendingRequests::new(number, 0, status);
            let served = LocalMemberOptions {
                handle,
                startup: *self.startups.entry(member).or_insert(Startup::Joining),
                node_metrics: Arc::new(NodeMetrics::default()),
                metrics: Arc::default(),
                cluster_id: self.cluster_id,
                member_id: member.0,
                election_timeout: ELECTION_TIMEOUT,
                request_timeout: REQUEST_TIMEOUT,
                // A call must make at most one proposal, because the history relies on it.
                retry_bytes_max: 0,
            };
            let store = LocalStore::new(LocalStoreOptions {
                store,
                metrics: Arc::default(),
                quota_bytes: 0,
                index_limits: None,
                lease_ttl_min: LEASE_TTL_MIN,
            });
            let api = KvMember::new(served, store, self.timer.clone());
            let lessor = ProcessLessor::new(&api, number, &self.ready);
            let service =
                ApiService::new(api.clone(), self.settings.clone(), Arc::clone(&self.metrics));
            self.processes.insert(
                member,
                Process {
                    number,
                    pending,
                    service,
                    api,
                    has_new_results: false,
                    space: Space::new(SPACE_CALM),
                    lessor,
                },
            );
        }
        self.processes.get_mut(&member)
    }

    /// Processes an event of the world. Collects the calls that ended with their process, and
    /// returns the caller's timer if the event is one.
    pub fn happened(
        &mut self,
        happened: Happened<jangada_kv::Reply>,
        ended: &mut Vec<CallId>,
    ) -> Option<u64> {
        let (number, response) = match happened {
            Happened::Replied { proposal_id: ProposalId { boot_id, sequence }, reply } => {
                (boot_id, Response::Proposal { sequence, outcome: Ok(reply) })
            }
            Happened::Refused { proposal_id: ProposalId { boot_id, sequence }, reason } => {
                (boot_id, Response::Proposal { sequence, outcome: Err(reason) })
            }
            Happened::Doubtful { boot_id, sequence_max } => {
                (boot_id, Response::InDoubt { sequence_max })
            }
            Happened::ReadReady { member, batch } => {
                (self.number(member), Response::Read { batch, outcome: Ok(()) })
            }
            Happened::ReadExpired { member, batch } => {
                (self.number(member), Response::Read { batch, outcome: Err(ReadError::NoLeader) })
            }
            Happened::Ended { member, boot_id } => {
                let lost = self.calls.iter().filter(|(_, call)| call.boot_id == boot_id);
                ended.extend(lost.map(|(id, _)| *id));
                ended.iter().for_each(|id| drop(self.calls.remove(id)));
                let lost = self.streams.iter().filter(|(_, stream)| stream.boot_id == boot_id);
                let lost: Vec<CallId> = lost.map(|(id, _)| *id).collect();
                lost.iter().for_each(|id| drop(self.streams.remove(id)));
                ended.extend(lost);
                if let Some(process) = self.processes.remove(&member) {
                    let is_clean = self.stops_cleanly && process.has_persisted_all();
                    let startup = if is_clean { Startup::Complete } else { Startup::Crashed };
                    self.startups.insert(member, startup);
                }
                return None;
            }
            Happened::LeaderCalled { boot_id, call } => {
                self.note_renewals(&call.bytes);
                (boot_id, Response::LeaderCalled(call))
            }
            Happened::LeaderResponded { boot_id, request_id, outcome } => {
                (boot_id, Response::LeaderResponded { request_id, outcome })
            }
            Happened::Started { .. } => return None,
            Happened::Timer(token) => return Some(token),
        };
        let process = self.processes.values_mut().find(|process| process.number == number);
        if let Some(process) = process {
            process.pending.keep(response);
            process.has_new_results = true;
        }
        None
    }

    fn number(&self, member: NodeId) -> u64 {
        self.processes.get(&member).map_or(0, |process| process.number)
    }

    /// Polls every call that is ready, and stores their events in `call_events`. Returns when to
    /// poll again at the latest; `None` if no call waits for a timer.
    pub fn turn(
        &mut self,
        world: &mut World<StoreApplication>,
        choices: &mut Choices,
        call_events: &mut Vec<(CallId, CallEvent)>,
        updates: &mut Vec<(CallId, StreamUpdate)>,
    ) -> Option<u64> {
        self.end_diverged(world, updates);
        let next_us = self.timer.advance(world.now_us());
        self.advance_lessor_clocks(world);
        for (member, process) in &mut self.processes {
            if process.has_new_results {
                Service::deliver_results(world, *member, process);
            }
        }
        let mut calls = std::mem::take(&mut self.late);
        calls.append(&mut lock(&self.ready.calls));
        let lessors = self.ready_lessors();
        if calls.is_empty() && lessors.is_empty() {
            return earlier(next_us, self.lessors_next_us());
        }
        for (member, process) in &mut self.processes {
            Service::deliver_results(world, *member, process);
        }
        for id in calls {
            let call = self.calls.get(&id).map(|call| call.member);
            let stream = self.streams.get(&id).map(Stream::member);
            let Some(member) = call.or(stream) else { continue };
            if world.is_paused(member) || choices.below(LATE_TURNS) == 0 {
                self.late.push(id); // invariant 1
                continue;
            }
            match call {
                Some(_) => self.poll(world, id, call_events),
                None => self.poll_stream(world, id, updates),
            }
        }
        self.poll_lessors(world, lessors);
        for (member, process) in &mut self.processes {
            process.pending.take(&mut self.events);
            for event in self.events.drain(..) {
                match &event {
                    Event::ProposeInTerm { builder, term } => {
                        self.ordered.push(LessorProposal::of(builder, *term));
                    }
                    // Most proposals name no user.
                    Event::Propose(builder) if RequestHeader::is_first_of(builder.payload()) => {
                        let bytes = Bytes::copy_from_slice(builder.payload());
                        if let Ok(Command::Authenticated(caller, _)) =
                            Command::decode(&bytes, COMMAND_VERSION)
                        {
                            let caller = Caller { name: caller.user, revision: caller.revision };
                            self.enclosed.push((builder.proposal_id(), caller));
                        }
                    }
                    _ => {}
                }
                world.submit(*member, event);
            }
        }
        earlier(next_us, self.lessors_next_us())
    }

    /// Passes the member's results and status to the requests that wait for them.
    fn deliver_results(world: &World<StoreApplication>, member: NodeId, process: &mut Process) {
        process.has_new_results = false;
        if let (Some(machine), Some(status)) = (world.machine_itself(member), world.status(member))
        {
            process.pending.answer(machine, status);
        }
    }

    /// Polls one call. Reports its proposal, and its response together with the state of the
    /// member, which the oracle needs to know what the response may show.
    fn poll(
        &mut self,
        world: &World<StoreApplication>,
        id: CallId,
        call_events: &mut Vec<(CallId, CallEvent)>,
    ) {
        let call = self.calls.get_mut(&id).expect("the call is in progress");
        let process = self.processes.get_mut(&call.member).expect("calls end with their process");
        let status = world.status(call.member).expect("calls end with their process");
        // Readers can see a new snapshot before the member has reported it.
        let applied = status.applied_state.applied.index.max(status.machine_durable);
        let proposed_before = process.pending.proposed_last();
        self.timer.has_offloaded.store(false, Ordering::Relaxed);
        let polled = call.future.as_mut().poll(&mut Context::from_waker(&call.waker));
        call.offloads += u32::from(self.timer.has_offloaded.load(Ordering::Relaxed));
        let sequence = process.pending.proposed_last();
        if proposed_before < sequence {
            let proposal_id = ProposalId { boot_id: process.number, sequence };
            call_events.push((id, CallEvent::Proposed(proposal_id)));
        }
        let begun = *call.begun.get_or_insert((applied, status.soft_state.term.0));
        let arrived = *call.arrived.get_or_insert(begun);
        let offloaded_since = (call.offloads > 0).then_some(arrived);
        let Poll::Ready(result) = polled else {
            // A call that wakes itself is still building its response.
            let goes_on = lock(&self.ready.calls).last() == Some(&id);
            call.begun = goes_on.then_some(begun);
            return;
        };
        let (member, number, slices) = (call.member, process.number, call.offloads > 1);
        self.calls.remove(&id);
        let disk = world.disk(member);
        // Responses of a diverged state machine do not count either.
        if disk.is_dead() || disk.failure().is_some() || world.has_diverged(member) {
            call_events.push((id, CallEvent::Lost)); // invariant 1
            return;
        }
        let (begun, term) = begun;
        let applied = (begun, applied);
        let corrupted = world.ledger().is_marked(member);
        let quarantined = status.refuses_requests();
        let (boot_id, time_ms) = (number, status.applied_state.time_ms);
        let full = world.full_disks(REPORTED_US);
        let answered = Answered {
            result,
            boot_id,
            term,
            applied,
            offloaded_since,
            slices,
            corrupted,
            quarantined,
            removed: status.applied_state.membership.removed().contains(&member),
            full,
            time_ms,
        };
        call_events.push((id, CallEvent::Answered(answered)));
    }
}
