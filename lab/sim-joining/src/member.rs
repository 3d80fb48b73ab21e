//! Opens and runs a member as `jangada::raw::open` does, on a simulated disk.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use jangada::NodeId;
use jangada::driver::{
    Event, Job, KnownKeys, LogRequest, Now, Peers, RecoveryReport, SnapshotWork, StateJob,
};
use jangada::host::{Host, HostEvent, HostIo, Mailbox, Readiness, StartedHost};
use jangada::identity::{Boots, Moves, StateRecord};
use jangada::raw::{
    Handle, InitialClusterState, NodeError, Options, StartError, StateMachine, StepResult,
    StopReason, Versions, Witnesses,
};
use jangada_net::visit::Visits;
use jangada_net::{PeerMessage, Route, SendError};
use jangada_raft::{Configuration, SoftState};
use jangada_sim::runtime::executor::{
    Machine, Scope, Spawner, first, inject, now_us, random, sleep, sleep_between, sleep_until,
};
use jangada_sim::runtime::network::Network;
use jangada_sim::runtime::{
    self, Endpoint, EndpointStart, ExitReason, LogThread, Notice, PeerSettings, Recovery,
};
use jangada_sim::world::clocks::Clocks;
use jangada_sim::{DiskHandle, Fault, SimDisk};
use jangada_wal::Identity;
use tokio::sync::Notify;

/// The duration of a write with its sync, and of any job.
const WORK_US: (u64, u64) = (100, 2_000);

/// The duration of a slow sync, which may exceed an election timeout.
const SYNC_SLOW_US: (u64, u64) = (10_000, 1_500_000);

/// The size of the log's segments. Small ones are cheap to copy.
const SEGMENT_BYTES: u64 = 32 << 10;

/// How often a member looks for members that have moved.
const MOVES_INTERVAL: Duration = Duration::from_millis(500);

/// No fault of this runtime makes a disk fail.
pub(crate) const DISK_WORKS: &str = "the disk works";

/// What a member is started with, like [`jangada::raw::Config`].
pub(crate) struct Settings {
    pub(crate) cluster: u64,
    pub(crate) id: NodeId,
    pub(crate) advertised: Vec<String>,
    pub(crate) options: Options,
    pub(crate) peers: PeerSettings,
    pub(crate) witnesses: Option<Witnesses>,
    /// `None` for a member that opens no port.
    pub(crate) visits: Option<Visits>,
}

/// A member that runs while [`Running::run`] is polled, and ends when it is dropped.
pub(crate) struct Running {
    host: Host,
    io: Io,
    boots: Option<Boots>,
    pub(crate) record: StateRecord<DiskHandle>,
    _scope: Scope,
}

/// Carries out the effects of a host.
struct Io {
    endpoint: Endpoint,
    mailbox: Mailbox,
    log: Rc<Queue<LogRequest>>,
    state_jobs: Rc<Queue<StateJob>>,
    spawner: Spawner,
    /// Called when a peer makes this member recover from an older image.
    rolled_back: Box<dyn Fn(NodeId)>,
}

/// The work for a thread.
struct Queue<T> {
    items: RefCell<VecDeque<T>>,
    pushed: Notify,
}

impl<T> Queue<T> {
    fn new() -> Rc<Queue<T>> {
        Rc::new(Queue { items: RefCell::default(), pushed: Notify::new() })
    }

    fn push(&self, item: T) {
        self.items.borrow_mut().push_back(item);
        self.pushed.notify_one();
    }

    async fn filled(&self) {
        while self.items.borrow().is_empty() {
            self.pushed.notified().await;
        }
    }
}

fn now() -> Now {
    Clocks::default().now(now_us())
}

/// Recovers the log on `disk`, or creates it, and joins it with the state machine.
pub(crate) fn open<M: StateMachine>(
    settings: Settings,
    (network, machine, disk): (&Rc<Network>, Machine, &SimDisk),
    state_machine: M,
    rolled_back: impl Fn(NodeId) + 'static,
) -> Result<(Running, Handle<M>), NodeError> {
    let (id, disk) = (settings.id, disk.handle());
    let ended = |reason| match reason {
        ExitReason::Copy(reporter) => {
            NodeError::Ended(StopReason::ClonedDirectory { id, reporter })
        }
        ExitReason::Removed(id) => NodeError::Start(StartError::Removed(id)),
        reason => panic!("m{machine} cannot start: {reason}"),
    };
    let start = process_settings(&settings, Versions::of::<M>().encode());
    let mut recovery = runtime::recover(&disk, &start, None, &mut |_| {}).map_err(ended)?;
    let StartedHost { first: host, mailbox, root: handle, .. } =
        recovery.start_host(state_machine, None).map_err(ended)?;
    let listens_at = settings.peers.listens_at.filter(|_| settings.visits.is_some());
    let endpoint =
        EndpointStart::new(&recovery, &start, PeerSettings { listens_at, ..settings.peers });
    let endpoint = endpoint.with_visits(settings.visits, KnownKeys::shared_with(&handle));
    let inbox = mailbox.clone();
    let endpoint = Endpoint::start(endpoint, (network, NodeId(machine)), move |notice| {
        if let Notice::Event(event) = notice {
            HostEvent::of_transport(event, |event| inbox.push(event));
        }
    });
    let (Recovery { log: log_thread, record, boots, .. }, scope) = (recovery, Scope::on(machine));
    let (log, state_jobs) = (Queue::new(), Queue::new());
    scope.spawn(write_log(log_thread, Rc::clone(&log), mailbox.clone()));
    scope.spawn(save_states(disk.clone(), Rc::clone(&state_jobs), mailbox.clone()));
    scope.spawn(correct_list(handle.clone(), Rc::clone(endpoint.moves())));
    let (spawner, rolled_back) = (scope.spawner(), Box::new(rolled_back));
    let mut io = Io { endpoint, mailbox, log, state_jobs, spawner, rolled_back };
    io.peers(host.root_peers().expect("the host has just started"));
    Ok((Running { host, io, boots, record, _scope: scope }, handle))
}

fn process_settings(settings: &Settings, level: u16) -> runtime::Settings {
    let members = settings.peers.members.iter();
    let first = match settings.peers.initial_cluster_state {
        InitialClusterState::Bootstrap => Configuration {
            addresses: members
                .clone()
                .map(|member| (member.id, member.addresses.clone()))
                .collect(),
            ..Configuration::of_voters(members.map(|member| member.id))
        },
        _ => Configuration::default(),
    };
    let (cluster, member) = (settings.cluster, settings.id.0);
    runtime::Settings {
        identity: Identity { cluster, member, incarnation: random(), group: 0 },
        first,
        witnesses: settings.witnesses,
        raises_boot_count: true,
        addresses: settings.advertised.clone(),
        forces_new_cluster: false,
        log: jangada_wal::Options {
            segment_bytes_min: SEGMENT_BYTES,
            segment_bytes_max: SEGMENT_BYTES,
            seed: Some(random()),
            ..jangada_wal::Options::default()
        },
        member: settings.options,
        level,
        boot_id: random(),
        boots_min: 0,
        seed: random(),
        now: now(),
    }
}

impl Running {
    /// Steps the host until its member stops by itself.
    pub(crate) async fn run(&mut self) -> StopReason {
        let Running { host, io, .. } = self;
        loop {
            let due_us = host.next_step_us();
            let woken = poll_fn(|context| match host.poll(context.waker()) {
                Readiness::Idle => Poll::Pending,
                Readiness::Ready | Readiness::Stopping => Poll::Ready(()),
            });
            first(woken, sleep_until(due_us)).await;
            // Inputs that arrive meanwhile share the step.
            sleep_between((1, 60)).await;
            poll_fn(|context| Poll::Ready(host.poll(context.waker()))).await;
            host.step(now(), io);
            let knows_members = || host.root_status().is_some_and(|it| it.knows_members());
            io.endpoint.save(knows_members).expect(DISK_WORKS);
            let Some(reason) = host.stop_reason() else { continue };
            if let (StopReason::ClonedDirectory { reporter, .. }, Some(boots)) =
                (reason, self.boots)
            {
                boots.mark_copy(&self.record, reporter).expect(DISK_WORKS);
            }
            return reason;
        }
    }
}

/// The log's thread.
async fn write_log(mut log: LogThread, requests: Rc<Queue<LogRequest>>, mailbox: Mailbox) {
    let (mut responses, mut has_more) = (Vec::new(), false);
    loop {
        if log.begin_preallocation() {
            log.finish_preallocation(&mut responses).expect(DISK_WORKS);
        }
        if !has_more {
            requests.filled().await;
        }
        sleep_between(if inject(Fault::SyncSlow) { SYNC_SLOW_US } else { WORK_US }).await;
        log.requests.append(&mut requests.items.borrow_mut());
        has_more = log.turn(&mut responses).expect(DISK_WORKS).has_more || !log.requests.is_empty();
        responses.drain(..).for_each(|response| mailbox.push(HostEvent::Log(response)));
    }
}

/// The thread that saves states.
async fn save_states(disk: DiskHandle, jobs: Rc<Queue<StateJob>>, mailbox: Mailbox) {
    loop {
        jobs.filled().await;
        sleep_between(WORK_US).await;
        let job = jobs.items.borrow_mut().pop_front().expect("the queue is filled");
        mailbox.push(HostEvent::Root(Event::StateJobDone(job.run(&disk).expect(DISK_WORKS))));
    }
}

/// Asks the leader to list the members that have moved.
async fn correct_list<M: StateMachine>(handle: Handle<M>, moves: Rc<Moves>) {
    loop {
        sleep(MOVES_INTERVAL).await;
        if let Some((tag, change)) = handle.with_status(|status| moves.correction(status)) {
            let _ = handle.change_members_if_match(tag, change).await;
        }
    }
}

impl HostIo for Io {
    fn send(&mut self, to: NodeId, route: Route, message: &PeerMessage) -> Result<(), SendError> {
        self.endpoint.send(to, route, message)
    }

    fn flush(&mut self) {}

    fn log(&mut self, request: LogRequest) {
        self.log.push(request);
    }

    fn run(&mut self, job: Job) {
        self.spawner.spawn(async {
            sleep_between(WORK_US).await;
            job.run();
        });
    }

    fn abort(&mut self, stalled_us: u64) {
        panic!("no fault stalls a log for {stalled_us} us");
    }

    fn work(&mut self, mut work: SnapshotWork) {
        let mailbox = self.mailbox.clone();
        self.spawner.spawn(async move {
            loop {
                sleep_between(WORK_US).await;
                if matches!(work.step().expect(DISK_WORKS), StepResult::Done) {
                    return mailbox.push(HostEvent::Root(Event::SnapshotWorked(work)));
                }
            }
        });
    }

    fn state_job(&mut self, job: StateJob) {
        self.state_jobs.push(job);
    }

    fn peers(&mut self, peers: Peers) {
        self.endpoint.follow(&peers).expect(DISK_WORKS);
    }

    fn raise_boot_count(&mut self, boots: u32) {
        self.endpoint.raise_boot_count(boots);
    }

    fn incarnation_mismatch(&mut self, peer: NodeId, _: u64, _: u64) {
        tracing::warn!(%peer, "the peer has another log");
    }

    fn changed(&mut self, SoftState { term, role, leader }: SoftState) {
        tracing::debug!(term = term.0, ?role, ?leader, "raft state changed");
    }

    fn recovery(&mut self, report: RecoveryReport) {
        tracing::warn!("{report}");
        if let RecoveryReport::RolledBack { reporter } = report {
            (self.rolled_back)(reporter);
        }
    }
}
