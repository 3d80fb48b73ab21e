//! The in-process runtime: all members on one thread or task.
//!
//! Logs are purged up to what all members have applied, because no member restarts or joins later.

use std::any::Any;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Poll, Waker};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use jangada_entry::CONFIGURATION_MEMBERS_MAX;
use jangada_net::PeerMessage;
use jangada_raft::{Configuration, HardState, LogId, LogIdRange, NodeId, RoleKind};
use jangada_wal::MemoryDisk;

use crate::driver::Io;
use crate::driver::job::Job;
use crate::driver::serving::{ServingDriver, ServingIo};
use crate::handle::{CallerRuns, Handle, Inbox, Unpark, lock};
use crate::log::{Log, MemoryLog};
use crate::machine::StateMachine;
use crate::machine::saved::jobs::{StateJob, StateJobResult};
use crate::machine::snapshot::StepResult;
use crate::machine::versions::Versions;
use crate::member::{
    Event, LogBatch, LogPurge, LogRead, Member, MemberStart, Now, Options, PeerRejection, Peers,
    RepairCommand, SnapshotWork, StartError,
};
use crate::runtime::clock::Clock;
use crate::runtime::pool::{Pool, Workers};

/// A cluster within this process. Dropping it, or stopping one member ([`Handle::stop`]), stops all
/// members.
///
/// If all state machines run [inline](crate::raw::Placement::Inline), a lone client runs the
/// members itself, within [`Handle::propose`] or [`Handle::read`]. Hold no lock there that the
/// state machine, a query or a waker takes.
pub struct LocalCluster<M: StateMachine> {
    handles: Vec<Handle<M>>,
    /// The loop's thread and the workers. `None` once they have been joined.
    threads: Option<(JoinHandle<()>, Pool)>,
}

impl<M: StateMachine> LocalCluster<M> {
    /// Starts `members` members, numbered from 1, with logs in memory.
    ///
    /// # Errors
    /// If a state machine has recovered any state, `members` is not from 1 to 256, or the options
    /// are invalid.
    pub fn start(
        members: u64,
        options: Options,
        machine: impl FnMut(NodeId) -> M,
    ) -> Result<LocalCluster<M>, StartError> {
        let LocalMembers { cluster, handles, pool } =
            LocalMembers::open(members, options, machine)?;
        let lender = Lender::open(cluster, &handles);
        let thread = std::thread::Builder::new()
            .name("jangada-local".into())
            .spawn(move || run_on_this_thread(&lender.0))
            .expect("the host can start a thread");
        Ok(LocalCluster { handles, threads: Some((thread, pool)) })
    }

    /// The members' handles, ordered by ID.
    #[must_use]
    pub fn handles(&self) -> &[Handle<M>] {
        &self.handles
    }
}

impl<M: StateMachine> Drop for LocalCluster<M> {
    fn drop(&mut self) {
        self.handles.iter().for_each(Handle::stop);
        let Some((thread, pool)) = self.threads.take() else { return };
        let panicked = thread.join().and(pool.join()).is_err();
        assert!(!panicked || std::thread::panicking(), "the members' thread has panicked");
    }
}

/// A [`LocalCluster`] as a task of your own event loop. The same rule about locks applies.
///
/// ```
/// # use jangada::raw::{Entry, LocalMembers, Options, ApplyResult, StateMachine};
/// # #[derive(Default)]
/// # struct Counter(u64);
/// # impl StateMachine for Counter {
/// #     type Reply = u64;
/// #     fn apply(&mut self, commands: &[Entry], outcomes: &mut Vec<ApplyResult<u64>>) {
/// #         for _ in commands {
/// #             self.0 += 1;
/// #             outcomes.push(ApplyResult { reply: self.0, digest: self.0 });
/// #         }
/// #     }
/// # }
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
/// # runtime.block_on(async {
/// let members = LocalMembers::open(3, Options::default(), |_| Counter::default())?;
/// let handle = members.handles()[0].clone();
/// let members = tokio::spawn(members.run());
/// assert_eq!(handle.propose(b"increment").await?, 1);
/// handle.stop();
/// members.await?;
/// # Ok(())
/// # })
/// # }
/// ```
pub struct LocalMembers<M: StateMachine> {
    handles: Vec<Handle<M>>,
    cluster: Cluster<M>,
    pool: Pool,
}

impl<M: StateMachine> LocalMembers<M> {
    /// Creates the members, which do nothing until [`LocalMembers::run`].
    ///
    /// # Errors
    /// As [`LocalCluster::start`].
    pub fn open(
        members: u64,
        options: Options,
        mut machine: impl FnMut(NodeId) -> M,
    ) -> Result<LocalMembers<M>, StartError> {
        if !(1..=CONFIGURATION_MEMBERS_MAX as u64).contains(&members) {
            return Err(StartError::Options(format!(
                "a cluster cannot have {members} members; start 1 to {CONFIGURATION_MEMBERS_MAX}"
            )));
        }
        let clock = Clock::start();
        let ids: Vec<NodeId> = (1..=members).map(NodeId).collect();
        let mut nodes = Vec::new();
        let mut handles = Vec::new();
        let pool = Pool::new();
        let mut has_workers = false;
        for id in &ids {
            let start = MemberStart {
                id: *id,
                group: 0,
                boot_id: id.0,
                hard_state: HardState::default(),
                configuration: Configuration::of_voters(ids.iter().copied()),
                log: LogIdRange::empty(LogId::default()),
                time_ms: 0,
                metadata: bytes::Bytes::new(),
                level: Versions::of::<M>().encode(),
                options,
                seed: id.0,
                configurations: Vec::new(),
                faulty: Vec::new(),
                recovering: false,
                saved: None,
            };
            let member = Member::new(clock.now(), start, machine(*id))?.writing_at_once();
            let (mut driver, handle) = ServingDriver::new(id.0, 0, member);
            has_workers |= driver.use_worker();
            for peer in ids.iter().filter(|peer| *peer != id) {
                let (incarnation, level) = (peer.0, Versions::of::<M>().encode());
                driver.push(Event::HandshakeCompleted { peer: *peer, incarnation, level });
                driver.push(Event::PeerUp(*peer));
            }
            let (log, states, works, own) = Default::default();
            nodes.push(LocalNode { driver, log, states, works, own, next_us: 0 });
            handles.push(handle);
        }
        if has_workers {
            pool.start().expect("the host can start a thread");
        }
        let cluster = Cluster {
            nodes,
            workers: has_workers.then(|| pool.workers()),
            clock,
            sent: Vec::new(),
            collected: 0,
            loop_waker: Waker::noop().clone(),
            armed_us: 0,
            panic: None,
        };
        Ok(LocalMembers { handles, cluster, pool })
    }

    /// The members' handles, ordered by ID.
    #[must_use]
    pub fn handles(&self) -> &[Handle<M>] {
        &self.handles
    }

    /// Runs the members until [`Handle::stop`]. When the future ends or is dropped, requests in
    /// flight fail with [`ProposeError::Stopped`](crate::ProposeError).
    ///
    /// # Panics
    /// Without a tokio runtime that has timers.
    pub async fn run(self) {
        let hold = Lender::open(self.cluster, &self.handles);
        let lender = &hold.0;
        let mut alarm = pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            // Clients run first, so that their next requests form a batch. A lone client does not
            // wait.
            let mut yields = true;
            let mut pause = pin!(tokio::task::yield_now());
            let stops = poll_fn(|context| {
                let mut cluster = lender.take();
                match cluster.collect(context.waker()) {
                    Inbox::Stopping => return Poll::Ready(true),
                    Inbox::Filled if yields => {
                        yields = false;
                        return pause.as_mut().poll(context).map(|()| false);
                    }
                    Inbox::Filled => return Poll::Ready(false),
                    Inbox::Empty => yields &= cluster.collected > 1,
                }
                if let Some(at) = cluster.arm() {
                    alarm.as_mut().reset(at.into());
                }
                alarm.as_mut().poll(context).map(|()| false)
            });
            if stops.await {
                return;
            }
            lender.take().settle();
        }
    }
}

/// A cluster that its loop lends to clients.
///
/// Waking the loop and being woken by it takes longer than members in memory need for a command. A
/// client that is alone therefore runs the members itself. With several clients the loop runs them,
/// since batches then cost less.
struct Lender<M: StateMachine> {
    cluster: Mutex<Cluster<M>>,
    /// Keeps clients from taking the cluster while the loop waits for it.
    is_wanted: AtomicBool,
}

/// The loop's ownership of the cluster. Dropping it ends the members, even if a client is running
/// them.
struct ClusterGuard<M: StateMachine>(Arc<Lender<M>>);

impl<M: StateMachine> Drop for ClusterGuard<M> {
    fn drop(&mut self) {
        self.0.is_wanted.store(true, Ordering::Relaxed);
        self.0.cluster.lock().unwrap_or_else(PoisonError::into_inner).nodes.clear();
    }
}

impl<M: StateMachine> Lender<M> {
    /// Wraps the cluster. It is lent only if there are no workers, because a client could otherwise
    /// not finish its request itself.
    fn open(cluster: Cluster<M>, handles: &[Handle<M>]) -> ClusterGuard<M> {
        let is_lent = cluster.workers.is_none();
        let (cluster, is_wanted) = (Mutex::new(cluster), AtomicBool::new(false));
        let lender = Arc::new(Lender { cluster, is_wanted });
        for handle in handles.iter().filter(|_| is_lent) {
            let lent: Weak<Lender<M>> = Arc::downgrade(&lender);
            handle.shared().lend(lent);
        }
        ClusterGuard(lender)
    }

    fn take(&self) -> MutexGuard<'_, Cluster<M>> {
        self.is_wanted.store(true, Ordering::Relaxed);
        let cluster = lock(&self.cluster);
        self.is_wanted.store(false, Ordering::Relaxed);
        cluster
    }
}

/// One member, with its log in memory.
struct LocalNode<M: StateMachine> {
    driver: ServingDriver<M>,
    log: MemoryLog,
    /// Holds a snapshot while it is sent or received.
    states: MemoryDisk,
    /// The snapshot work in progress, each piece with the time at which it continues
    /// (microseconds).
    works: VecDeque<(u64, SnapshotWork)>,
    /// The events from its own log.
    own: Vec<Event>,
    /// When the member must run next if no event comes before.
    next_us: u64,
}

impl<M: StateMachine> LocalNode<M> {
    fn id(&self) -> NodeId {
        self.driver.member().id()
    }

    fn leads(&self) -> bool {
        self.driver.member().raft().role() == RoleKind::Leader
    }

    fn is_due(&self, now: Now) -> bool {
        self.driver.has_events() || self.next_us <= now.monotonic_us
    }

    fn step(&mut self, now: Now, sent: &mut Vec<Envelope>, workers: Option<&Workers>) -> Round {
        if !self.is_due(now) {
            return Round::Idle;
        }
        self.work(now.monotonic_us);
        let id = self.id();
        let LocalNode { driver, log, states, works, own, .. } = self;
        let answered = driver.step(now, &mut Memory { id, log, states, works, own, sent, workers });
        own.drain(..).for_each(|event| driver.push(event));
        self.update_next_step();
        if answered { Round::Answered } else { Round::Progressed }
    }

    /// Advances the snapshot work that is due. Work that must wait is queued again, since all
    /// members share this thread.
    fn work(&mut self, now_us: u64) {
        for _ in 0..self.works.len() {
            let (at, mut work) = self.works.pop_front().expect("the queue holds the counted items");
            if now_us < at {
                self.works.push_back((at, work));
                continue;
            }
            match work.step().unwrap_or_else(|description| panic!("{description}")) {
                StepResult::Done => self.driver.push(Event::SnapshotWorked(work)),
                StepResult::More => self.works.push_back((now_us, work)),
                StepResult::Wait(microseconds) => {
                    self.works.push_back((now_us + microseconds, work))
                }
            }
        }
    }

    /// Updates when the member must run next.
    fn update_next_step(&mut self) {
        let works = self.works.iter().map(|(at, _)| *at).min();
        self.next_us = works.unwrap_or(u64::MAX).min(self.driver.member().next_step_us());
    }
}

/// An event for another member.
type Envelope = (NodeId, Event);

/// Carries out the effects of one member in memory.
struct Memory<'a> {
    id: NodeId,
    log: &'a mut MemoryLog,
    states: &'a mut MemoryDisk,
    works: &'a mut VecDeque<(u64, SnapshotWork)>,
    own: &'a mut Vec<Event>,
    sent: &'a mut Vec<Envelope>,
    workers: Option<&'a Workers>,
}

impl ServingIo for Memory<'_> {
    /// Each member here belongs to a root group, so its job never waits for that of another.
    fn run(&mut self, job: Job) {
        self.workers.expect("a member that has jobs has workers").run(job);
    }
}

const NO_DISK: &str = "a log in memory does not fail";

impl Io for Memory<'_> {
    fn write(&mut self, batch: LogBatch) {
        self.log.put(batch);
    }

    fn read(&mut self, read: LogRead) {
        let entries = self.log.read(&read).expect(NO_DISK);
        self.own.push(Event::LogRead { reader: read.reader, entries });
    }

    fn purge(&mut self, purge: LogPurge) {
        let begins = self.log.purge(&purge).expect(NO_DISK);
        self.own.push(Event::LogPurged(begins));
    }

    fn repair(&mut self, command: RepairCommand) {
        let result = self.log.repair(&command).expect(NO_DISK);
        self.own.push(Event::Repaired(result));
    }

    fn work(&mut self, work: SnapshotWork) {
        self.works.push_back((0, work));
    }

    /// No member restarts here, so a state is written only to replace a wrong one on a peer. That
    /// file lasts until the next save is due.
    fn state_job(&mut self, job: StateJob) {
        let result = match job {
            StateJob::Save(state) if !state.is_awaited => StateJobResult::Skipped(state.applied),
            StateJob::Save(_) => job.run(&MemoryDisk::new()).expect(NO_DISK),
            StateJob::Install(_) => job.run(&std::mem::take(self.states)).expect(NO_DISK),
            StateJob::Stage | StateJob::Discard | StateJob::Digest(_) => {
                job.run(&*self.states).expect(NO_DISK)
            }
        };
        self.own.push(Event::StateJobDone(result));
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.sent.push((to, Event::Received { from: self.id, message }));
    }

    fn incarnation_mismatch(&mut self, _: NodeId, _: u64, _: u64) {
        unreachable!("members of one process keep their incarnation")
    }

    /// Tells removed members of their removal, because they may have missed its entry.
    fn peers(&mut self, peers: Peers) {
        let away = || Event::Rejected { by: self.id, reason: PeerRejection::Removed };
        self.sent.extend(peers.removed.into_iter().map(|removed| (removed, away())));
    }

    fn abort(&mut self, _: u64) {
        unreachable!("a log in memory does not stall")
    }

    fn raise_boot_count(&mut self, _: u32) {
        unreachable!("members of one process count no starts")
    }
}

/// Limits the rounds between two checks for client requests: several times what a command needs,
/// and a fraction of a millisecond.
const ROUNDS_MAX: usize = 32;

/// A follower that the majority does not need runs once this many messages wait. One iteration for
/// all of them costs little more than one for each message.
const WAITING_MAX: usize = 8;

/// The fewest entries that are purged at once: enough to make the check for them cheap, and few
/// enough to fit into the CPU cache.
const PURGE_ENTRIES: u64 = 1024;

/// A log of this size is purged even if it holds fewer entries.
const PURGE_BYTES: u64 = 16 << 20;

/// The most that happened when members were run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Round {
    Idle,
    /// At least one member had work.
    Progressed,
    /// In addition, a client received a response.
    Answered,
}

/// All members, and the messages between them.
struct Cluster<M: StateMachine> {
    nodes: Vec<LocalNode<M>>,
    /// `None` if all state machines run inline.
    workers: Option<Workers>,
    clock: Clock,
    sent: Vec<Envelope>,
    /// The most events that one member had when the loop last found any.
    collected: usize,
    /// Wakes the loop, which otherwise sleeps until `armed_us`.
    loop_waker: Waker,
    armed_us: u64,
    /// A panic on a client's thread, which the loop resumes.
    panic: Option<Box<dyn Any + Send>>,
}

impl<M: StateMachine> CallerRuns for Lender<M> {
    fn run(&self) -> bool {
        if self.is_wanted.load(Ordering::Relaxed) {
            return false;
        }
        let Ok(mut cluster) = self.cluster.try_lock() else { return false };
        let cluster = &mut *cluster;
        if cluster.panic.is_some() {
            return false;
        }
        let loop_waker = cluster.loop_waker.clone();
        let run = catch_unwind(AssertUnwindSafe(|| {
            let found = cluster.collect(&loop_waker);
            if found != Inbox::Stopping {
                cluster.serve();
            }
            found
        }));
        let is_left = match run {
            Ok(found) => found == Inbox::Stopping || cluster.is_awaited(),
            Err(panic) => {
                cluster.panic = Some(panic);
                true
            }
        };
        if is_left {
            loop_waker.wake();
        }
        true
    }
}

impl<M: StateMachine> Cluster<M> {
    /// Takes the requests of all members' clients, and registers the waker for later ones.
    fn collect(&mut self, waker: &Waker) -> Inbox {
        if let Some(panic) = self.panic.take() {
            resume_unwind(panic);
        }
        self.loop_waker.clone_from(waker);
        let mut most = 0;
        for node in &mut self.nodes {
            match node.driver.collect(waker) {
                Inbox::Stopping => return Inbox::Stopping,
                Inbox::Filled | Inbox::Empty => {}
            }
            most = most.max(node.driver.events());
        }
        if most > 0 {
            self.collected = most;
        }
        let found = if most > 0 { Inbox::Filled } else { Inbox::Empty };
        // All members have stopped by themselves.
        if self.nodes.is_empty() { Inbox::Stopping } else { found }
    }

    /// Runs the members until they are idle or a client has a result. That client runs first, so
    /// that its next request reaches the followers together with the commit index.
    fn settle(&mut self) {
        let now = self.clock.now();
        for _ in 0..ROUNDS_MAX {
            if self.round(now) != Round::Progressed {
                return;
            }
        }
    }

    /// Runs the members for a lone client: the leader, a follower, and the leader again. A follower
    /// that the majority does not need processes its messages in batches.
    fn serve(&mut self) {
        let now = self.clock.now();
        for _ in 0..ROUNDS_MAX {
            let leader = self.leader();
            let mut round = leader.map_or(Round::Idle, |at| self.step(at, now));
            if round != Round::Answered {
                let due = |at: &usize| Some(*at) != leader && self.nodes[*at].is_due(now);
                let full = |at: &usize| self.nodes[*at].driver.events() >= WAITING_MAX;
                let others = (0..self.nodes.len()).filter(due);
                if let Some(at) = others.clone().find(full).or_else(|| others.clone().next()) {
                    round = round.max(self.step(at, now));
                }
            }
            self.remove_stopped_and_purge();
            if round != Round::Progressed {
                return;
            }
        }
    }

    /// Runs each member that has work. The leader goes first, so that a follower receives all its
    /// messages in one iteration.
    fn round(&mut self, now: Now) -> Round {
        let leader = self.leader();
        let others = (0..self.nodes.len()).filter(|at| Some(*at) != leader);
        let mut round = Round::Idle;
        for at in leader.into_iter().chain(others) {
            round = round.max(self.step(at, now));
        }
        self.remove_stopped_and_purge();
        round
    }

    /// The first member that leads. It may be a deposed leader that does not know of the new one
    /// yet.
    fn leader(&self) -> Option<usize> {
        self.nodes.iter().position(LocalNode::leads)
    }

    /// Runs a member if it has work, and delivers its messages.
    fn step(&mut self, at: usize, now: Now) -> Round {
        let round = self.nodes[at].step(now, &mut self.sent, self.workers.as_ref());
        for (to, event) in self.sent.drain(..) {
            if let Some(node) = self.nodes.iter_mut().find(|node| node.id() == to) {
                node.driver.push(event);
            }
        }
        round
    }

    /// Drops members that have stopped, and purges long logs up to what all members have applied.
    fn remove_stopped_and_purge(&mut self) {
        self.nodes.retain(|node| node.driver.ended().is_none());
        let is_heavy = |node: &LocalNode<M>| node.log.bytes() >= PURGE_BYTES;
        let is_long = |node: &LocalNode<M>| node.log.entries() as u64 >= PURGE_ENTRIES;
        if !self.nodes.iter().any(|node| is_long(node) || is_heavy(node)) {
            return;
        }
        let Some(leader) = self.nodes.iter().find(|node| node.leads()) else { return };
        // The leader may not know yet what a follower has applied, and would send those entries
        // again.
        let raft = leader.driver.member().raft();
        let known = self.nodes.iter().filter_map(|node| raft.match_index(node.id()));
        let applied = self.nodes.iter().map(|node| node.driver.member().settled());
        let Some(purgeable) = known.chain(applied).min() else { return };
        for node in &mut self.nodes {
            let entries = purgeable.0.saturating_sub(node.log.begins().index.0);
            if entries >= PURGE_ENTRIES || entries > 0 && is_heavy(node) {
                let begins = node.log.purge_through(purgeable);
                node.driver.push(Event::LogPurged(begins));
            }
        }
    }

    /// Whether the loop must continue after a client has run the members, or must wake earlier than
    /// planned. A follower's events can wait, unless a client waits for that follower.
    fn is_awaited(&self) -> bool {
        self.nodes.iter().any(|node| {
            let is_needed = node.leads() || node.driver.is_awaited();
            node.next_us < self.armed_us || node.driver.has_events() && is_needed
        })
    }

    fn next_us(&self) -> u64 {
        let next = |node: &LocalNode<M>| if node.driver.has_events() { 0 } else { node.next_us };
        self.nodes.iter().map(next).min().unwrap_or(u64::MAX)
    }

    /// Returns the timer's new deadline, if any. A pending one is never postponed, since waking
    /// early is harmless.
    fn arm(&mut self) -> Option<Instant> {
        let next_us = self.next_us();
        let has_passed = self.armed_us <= self.clock.monotonic_us();
        (next_us < self.armed_us || has_passed).then(|| {
            self.armed_us = next_us;
            self.clock.instant(next_us)
        })
    }
}

/// The loop of a [`LocalCluster`].
fn run_on_this_thread<M: StateMachine>(lender: &Lender<M>) {
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    loop {
        let mut cluster = lender.take();
        if cluster.collect(&waker) == Inbox::Stopping {
            return;
        }
        let now = cluster.clock.now();
        if cluster.round(now) != Round::Idle {
            continue;
        }
        cluster.armed_us = cluster.next_us();
        let wait = cluster.armed_us.saturating_sub(cluster.clock.monotonic_us());
        drop(cluster);
        std::thread::park_timeout(Duration::from_micros(wait));
    }
}
