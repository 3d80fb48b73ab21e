//! A process whose host has only the root group.
//!
//! A world may end a process between any two of its effects, and looks at all members while it
//! judges one. It can do neither during a step, which borrows the host. So a step only collects its
//! [`Output`]s, and the world carries them out afterwards, in order.
//!
//! The world submits its clients' requests as events, and intercepts their responses. Only joining,
//! and the queries of a state machine on a worker, go through the member's handle.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use jangada::driver::{
    Effect, Event, GroupId, Job, LogBatch, LogRequest, Member, Now, Peers, Place, ReadBatch,
    RecoveryReport, RequestId, Response, SnapshotWork, StateJob,
};
use jangada::host::{Host, HostEvent, HostIo, Mailbox, Readiness, StartedHost};
use jangada::raw::{
    Handle, LeaderCall, LeaderCaller, Placement, Quarantine, Read, StateMachine, StepResult,
};
use jangada::{ReadError, ReadLevel};
use jangada_net::{ConnectionClass, PeerMessage, Route, SendError};
use jangada_raft::{Configuration, Index, LogId, NodeId, RoleKind};

use super::{ExitReason, LogThread};
use crate::disk::DiskHandle;
use crate::panics::{Panic, caught};

/// Added to the numbers of the world's reads and requests, to tell them from those of the handle.
const WORLD_NUMBERS: u64 = 1 << 62;

const HOST_IS_OPEN: &str = "a simulated process ends without closing its host";

/// A running process. All of it is lost when it ends.
pub(crate) struct Process<M: StateMachine> {
    host: Host,
    mailbox: Mailbox,
    handle: Handle<M>,
    disk: DiskHandle,
    /// The events for the next step, oldest first.
    pub(crate) inbox: Vec<HostEvent>,
    pub(crate) log: LogThread,
    /// The work of the thread for snapshots, in order.
    pub(crate) tasks: VecDeque<Task>,
    /// Whether the state machine runs in jobs.
    pub(crate) has_worker: bool,
    /// The job that has the state machine.
    pub(crate) job: Option<Job>,
    /// The queries that have not run yet, each with the read that it stands for, if any.
    queries: Vec<(Option<ReadBatch>, Query<M>)>,
}

type Query<M> = Pin<Box<Read<M, ()>>>;

type CheckOpen<'a> = &'a dyn Fn(NodeId, ConnectionClass) -> Result<(), SendError>;

/// A piece of work for the thread for snapshots.
#[derive(Debug)]
pub(crate) enum Task {
    Snapshot(SnapshotWork),
    State(StateJob),
}

/// What a step asks of its runtime. Most variants are the methods of [`HostIo`].
pub(crate) enum Output<R> {
    /// Half a step has ended, and its effects follow. A leader shows its newest configuration.
    Stepped(Option<(LogId, Configuration)>),
    Send(NodeId, PeerMessage),
    Log(LogRequest),
    Job(Job),
    Task(Task),
    Peers(Peers),
    RaiseBootCount(u32),
    Abort {
        stalled_us: u64,
    },
    IncarnationMismatch {
        peer: NodeId,
        expected: u64,
        actual: u64,
    },
    Recovery(RecoveryReport),
    Quarantined(Quarantine),
    HashesDiffer(Index, BTreeMap<NodeId, u64>),
    Response(Response<R>),
}

impl<M: StateMachine> Process<M> {
    pub(crate) fn new(started: StartedHost<M>, log: LogThread, disk: DiskHandle) -> Process<M> {
        let StartedHost { first: mut host, mailbox, root: handle, .. } = started;
        host.inspect_members();
        let member = host.member::<M>(GroupId::ROOT).expect(HOST_IS_OPEN);
        let has_worker = member.machine().placement() != Placement::Inline;
        let (inbox, tasks, job, queries) = Default::default();
        Process { host, mailbox, handle, disk, inbox, log, tasks, has_worker, job, queries }
    }

    pub(crate) fn member(&self) -> &Member<M> {
        self.host.member(GroupId::ROOT).expect(HOST_IS_OPEN)
    }

    pub(crate) fn handle(&self) -> &Handle<M> {
        &self.handle
    }

    /// A change of the member takes effect when the next event arrives.
    pub(crate) fn member_mut(&mut self) -> &mut Member<M> {
        self.host.root_driver().expect(HOST_IS_OPEN).member_mut()
    }

    /// The state machine, wherever it is.
    pub(crate) fn machine(&self) -> &M {
        self.job.as_ref().and_then(Job::machine).unwrap_or_else(|| self.member().machine())
    }

    /// Drops the read by which a new handle catches up with a leader.
    pub(crate) fn skip_first_read(&mut self) {
        self.host.poll(Waker::noop());
        self.host.root_driver::<M>().expect(HOST_IS_OPEN).clear_events();
    }

    /// Adds an event of the network or of a client to the inbox.
    pub(crate) fn push(&mut self, mut event: Event) {
        if let Event::Read(ReadBatch(number))
        | Event::ReadAtLeast { batch: ReadBatch(number), .. }
        | Event::CallLeader { request_id: RequestId(number), .. }
        | Event::RespondToCall { to: LeaderCaller::Own(RequestId(number)), .. }
        | Event::ChangeMembers { request_id: RequestId(number), .. } = &mut event
        {
            *number += WORLD_NUMBERS;
        }
        self.inbox.push(match event {
            Event::Received { from, message } => {
                HostEvent::Received { from, route: Route::root(GroupId::ROOT.0), message }
            }
            event => HostEvent::Root(event),
        });
    }

    /// Whether the host has events, also from its handle or its state machine.
    pub(crate) fn is_ready(&mut self) -> bool {
        self.host.poll(Waker::noop()) == Readiness::Ready || !self.inbox.is_empty()
    }

    /// When the host must be stepped without an event, by its monotonic clock.
    pub(crate) fn next_step_us(&self) -> u64 {
        self.host.next_step_us()
    }

    /// Whether an event or any work on the disk waits.
    pub(crate) fn is_busy(&self) -> bool {
        !self.inbox.is_empty() || !self.log.requests.is_empty() || !self.tasks.is_empty()
    }

    /// The batch that the log writes in its next turn.
    pub(crate) fn next_write(&self) -> Option<&LogBatch> {
        let LogRequest::Write(batches) = self.log.requests.front()? else { return None };
        batches.first().map(|(_, batch)| batch)
    }

    /// Steps the host, and calls `trace` with each effect of the member. `check_open` tells the
    /// host which of its messages have no connection. Returns the outputs up to the end of the
    /// step, or up to its panic.
    pub(crate) fn step(
        &mut self,
        now: Now,
        check_open: CheckOpen<'_>,
        trace: &mut dyn FnMut(&Effect<M::Reply>),
    ) -> (Vec<Output<M::Reply>>, Option<Panic>) {
        self.mailbox.push_all(self.inbox.drain(..));
        self.host.poll(Waker::noop());
        let mut io =
            Collector::<M> { outputs: Vec::new(), check_open, trace, machine: PhantomData };
        let panic = caught(|| self.host.step(now, &mut io)).err();
        (io.outputs, panic)
    }

    /// Runs the worker's job. The state machine is out of sight until the next step, which must
    /// therefore follow at once. A panic of the job resumes in that step.
    pub(crate) fn finish_job(&mut self) {
        let job = self.job.take().expect("the worker has a job");
        caught(|| job.run()).expect("a job passes its panic to the member");
    }

    /// Gives the worker a query that stands for a read which is ready, or for no client's read.
    pub(crate) fn query(&mut self, batch: Option<ReadBatch>) {
        let query = self.handle.read_at(ReadLevel::AtLeast(Index(0)), |_, _| ());
        self.queries.push((batch, Box::pin(query)));
    }

    pub(crate) fn has_queries(&self) -> bool {
        !self.queries.is_empty()
    }

    /// Takes the reads whose queries have just run, or have failed.
    pub(crate) fn take_reads(&mut self) -> Vec<(ReadBatch, Result<(), ReadError>)> {
        let (mut reads, mut context) = (Vec::new(), Context::from_waker(Waker::noop()));
        self.queries.retain_mut(|(batch, query)| {
            let Poll::Ready(outcome) = query.as_mut().poll(&mut context) else { return true };
            reads.extend(batch.map(|batch| (batch, outcome)));
            false
        });
        reads
    }

    /// Does a piece of the first task, and returns its event if that completes it. The rest of a
    /// task follows after the others.
    pub(crate) fn work_on_task(&mut self) -> Result<Option<Event>, ExitReason> {
        match self.tasks.pop_front().expect("a task has begun") {
            Task::State(job) => Ok(Some(Event::StateJobDone(job.run(&self.disk)?))),
            Task::Snapshot(mut work) => match work.step().map_err(ExitReason::Start)? {
                StepResult::Done => Ok(Some(Event::SnapshotWorked(work))),
                StepResult::More | StepResult::Wait(_) => {
                    self.tasks.push_back(Task::Snapshot(work));
                    Ok(None)
                }
            },
        }
    }
}

/// Collects the outputs of one step.
struct Collector<'a, M: StateMachine> {
    outputs: Vec<Output<M::Reply>>,
    check_open: CheckOpen<'a>,
    trace: &'a mut dyn FnMut(&Effect<M::Reply>),
    machine: PhantomData<M>,
}

const ONLY_THE_ROOT: &str = "the host has only the root member";

impl<M: StateMachine> HostIo for Collector<'_, M> {
    fn send(&mut self, to: NodeId, _: Route, message: &PeerMessage) -> Result<(), SendError> {
        self.outputs.push(Output::Send(to, message.clone()));
        (self.check_open)(to, message.class())
    }

    fn flush(&mut self) {}

    fn log(&mut self, request: LogRequest) {
        self.outputs.push(Output::Log(request));
    }

    fn run(&mut self, job: Job) {
        self.outputs.push(Output::Job(job));
    }

    fn abort(&mut self, stalled_us: u64) {
        self.outputs.push(Output::Abort { stalled_us });
    }

    fn work(&mut self, work: SnapshotWork) {
        self.outputs.push(Output::Task(Task::Snapshot(work)));
    }

    fn state_job(&mut self, job: StateJob) {
        self.outputs.push(Output::Task(Task::State(job)));
    }

    fn peers(&mut self, peers: Peers) {
        self.outputs.push(Output::Peers(peers));
    }

    fn raise_boot_count(&mut self, boots: u32) {
        self.outputs.push(Output::RaiseBootCount(boots));
    }

    fn incarnation_mismatch(&mut self, peer: NodeId, expected: u64, actual: u64) {
        self.outputs.push(Output::IncarnationMismatch { peer, expected, actual });
    }

    fn recovery(&mut self, report: RecoveryReport) {
        self.outputs.push(Output::Recovery(report));
    }

    fn quarantined(&mut self, quarantine: Quarantine) {
        self.outputs.push(Output::Quarantined(quarantine));
    }

    fn hashes_differ(&mut self, index: Index, hashes: BTreeMap<NodeId, u64>) {
        self.outputs.push(Output::HashesDiffer(index, hashes));
    }

    fn inspect_member(&mut self, _: Place, member: &dyn Any) {
        let raft = member.downcast_ref::<Member<M>>().expect(ONLY_THE_ROOT).raft();
        let index = raft.configuration_index().filter(|_| raft.role() == RoleKind::Leader);
        let log_id = index.and_then(|index| Some(LogId { index, term: raft.term_at(index)? }));
        self.outputs.push(Output::Stepped(log_id.map(|at| (at, raft.configuration().clone()))));
    }

    fn inspect_effect(&mut self, _: Place, effect: &dyn Any) {
        (self.trace)(effect.downcast_ref().expect(ONLY_THE_ROOT));
    }

    fn intercept_response(&mut self, response: &mut dyn Any) {
        let response: &mut Option<Response<M::Reply>> =
            response.downcast_mut().expect(ONLY_THE_ROOT);
        if let Some(
            Response::Read { batch: ReadBatch(number), .. }
            | Response::LeaderCalled(LeaderCall {
                from: LeaderCaller::Own(RequestId(number)), ..
            })
            | Response::LeaderResponded { request_id: RequestId(number), .. }
            | Response::Change { request_id: RequestId(number), .. },
        ) = response
        {
            let Some(own) = number.checked_sub(WORLD_NUMBERS) else { return };
            *number = own;
        }
        self.outputs.extend(response.take().map(Output::Response));
    }
}
