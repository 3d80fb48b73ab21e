//! Tests the lifecycle of hosted members on one host with a real log. The tests play the other
//! host.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Mutex;
use std::task::{Context, Poll};

use jangada_entry::Entry;
use jangada_net::{HostState, Route, SendError};
use jangada_raft::{Configuration, Heartbeat, Index, Message, NodeId, ReadRound, Term};
use jangada_wal::{Identity, LastApplied, MemoryDisk, Recovered, Wal};

use super::operations::{GroupError, Groups, HostProblem};
use super::*;
use crate::driver::Job;
use crate::handle::lock;
use crate::log::requests::LogRequest;
use crate::log::shared::SharedLog;
use crate::machine::saved::jobs::StateJob;
use crate::machine::versions::Versions;
use crate::machine::{ApplyResult, Placement};
use crate::member::{MemberStart, Options, SnapshotWork, generation_of, member_id};

const OWN: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
const GROUP: GroupId = GroupId(7);
/// The group whose state machine panics when it is opened.
const BROKEN: GroupId = GroupId(8);
const CREATE: HostMessage = HostMessage::Create { term: Term(3), split: None };
const REMOVED: HostMessage = HostMessage::Removed { term: Term(3) };

struct Idle;

impl StateMachine for Idle {
    type Reply = ();

    fn placement(&self) -> Placement {
        Placement::Inline
    }

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<()>>) {
        results.extend(commands.iter().map(|_| ApplyResult { reply: (), digest: 0 }));
    }
}

/// The members whose state machines have stored something.
#[derive(Clone, Default)]
struct Stored(Arc<Mutex<BTreeSet<(GroupId, u32)>>>);

impl Machines for Stored {
    type Machine = Idle;

    fn open(&self, place: Place) -> Result<Idle, String> {
        assert!(place.group != BROKEN, "out of order");
        lock(&self.0).insert((place.group, generation_of(place.member)));
        Ok(Idle)
    }

    fn remove(&self, place: Place) -> std::io::Result<()> {
        lock(&self.0).remove(&(place.group, generation_of(place.member)));
        Ok(())
    }

    fn list(&self) -> std::io::Result<Vec<(GroupId, u32)>> {
        Ok(lock(&self.0).iter().copied().collect())
    }
}

/// Records the messages, log requests and jobs that the host emits.
#[derive(Default)]
struct Requests {
    /// The host's own messages about hosted groups.
    told: Vec<(Route, HostMessage)>,
    log: VecDeque<LogRequest>,
    jobs: Vec<Job>,
}

impl HostIo for Requests {
    fn send(&mut self, _: NodeId, route: Route, message: &PeerMessage) -> Result<(), SendError> {
        if let (PeerMessage::Host(message), 1..) = (message, route.group) {
            self.told.push((route, *message));
        }
        Ok(())
    }

    fn log(&mut self, request: LogRequest) {
        self.log.push_back(request);
    }

    fn run(&mut self, job: Job) {
        self.jobs.push(job);
    }

    fn abort(&mut self, _: u64) {
        panic!("the log has stalled")
    }

    fn flush(&mut self) {}
    fn work(&mut self, _: SnapshotWork) {}
    fn state_job(&mut self, _: StateJob) {}
    fn peers(&mut self, _: Peers) {}
    fn raise_boot_count(&mut self, _: u32) {}
    fn incarnation_mismatch(&mut self, _: NodeId, _: u64, _: u64) {}
}

/// A host with two event threads, so that every message for [`GROUP`] changes threads.
struct Bench {
    hosts: Vec<Host>,
    mailbox: Mailbox,
    shared: Arc<SharedHost>,
    disk: MemoryDisk,
    log: SharedLog<MemoryDisk>,
    stored: Stored,
    io: Requests,
    now: Now,
    /// Jobs with this name are held back instead of being run.
    held: &'static str,
}

fn root_configuration() -> Configuration {
    Configuration::of_voters([OWN, PEER])
}

impl Bench {
    fn new() -> Bench {
        let disk = MemoryDisk::new();
        let options = jangada_wal::Options::default();
        let identity = Identity { cluster: 1, member: OWN.0, incarnation: 1, group: 0 };
        let (wal, root) =
            Wal::create(disk.clone(), options, identity, root_configuration()).unwrap();
        Bench::start(disk, wal, root, Stored::default())
    }

    /// Starts the host again. The jobs that wait never run, as after a crash.
    fn restart(self) -> Bench {
        let disk = self.disk.clone();
        let stored = self.stored.clone();
        drop(self);
        let nothing =
            LastApplied { applied: Default::default(), configuration: root_configuration() };
        let (wal, root) =
            Wal::open_with_progress(disk.clone(), jangada_wal::Options::default(), &nothing)
                .unwrap();
        Bench::start(disk, wal, root, stored)
    }

    fn start(disk: MemoryDisk, wal: Wal<MemoryDisk>, root: Recovered, stored: Stored) -> Bench {
        let start = MemberStart {
            id: OWN,
            group: 0,
            boot_id: 1,
            hard_state: root.hard_state,
            configuration: root.base_configuration,
            configurations: root.configurations,
            log: root.range,
            time_ms: 0,
            metadata: root.metadata,
            level: Versions::of::<Idle>().encode(),
            faulty: Vec::new(),
            recovering: false,
            saved: None,
            options: Options::default(),
            seed: 1,
        };
        let now = Now::default();
        let log = SharedLog::new(wal);
        let groups = Some(GroupsStart {
            factory: Factory::new(stored.clone(), MemoryDisk::new()).unwrap(),
            found: log.groups(),
            event_threads: 2,
            balances_leaders: true,
            seed: 1,
        });
        let root = Member::new(now, start, Idle).unwrap();
        let StartedHost { first, others, mailbox, shared, .. } =
            Host::start(HostStart { root, root_group: 0, boot_id: 1, groups }).unwrap();
        let hosts = std::iter::once(first).chain(others).collect();
        let shared = shared.unwrap();
        let io = Requests::default();
        let mut bench = Bench { hosts, mailbox, shared, disk, log, stored, io, now, held: "" };
        bench.connect(2);
        bench
    }

    fn connect(&mut self, incarnation: u64) {
        let handshake = Event::HandshakeCompleted { peer: PEER, incarnation, level: 1 };
        self.mailbox.push_all([handshake, Event::PeerUp(PEER)].map(HostEvent::Root));
        self.settle();
    }

    /// Runs the host, its log and its jobs until nothing is left to do at this time.
    fn settle(&mut self) {
        for _ in 0..1000 {
            let mut is_idle = true;
            for host in &mut self.hosts {
                let is_ready = host.poll(Waker::noop()) == Readiness::Ready;
                if is_ready || host.next_step_us() <= self.now.monotonic_us {
                    host.step(self.now, &mut self.io);
                    is_idle = false;
                }
            }
            let mut responses = Vec::new();
            while !self.io.log.is_empty() {
                self.log.serve(&mut self.io.log, &mut responses).unwrap();
            }
            self.mailbox.push_all(responses.into_iter().map(HostEvent::Log));
            for job in std::mem::take(&mut self.io.jobs) {
                if job.name() == self.held {
                    self.io.jobs.push(job);
                } else {
                    job.run();
                    is_idle = false;
                }
            }
            if is_idle {
                return;
            }
        }
        panic!("the host does not come to rest");
    }

    /// Delivers a message from the peer's member of generation 1. Returns the host's own answers.
    fn send(
        &mut self,
        group: GroupId,
        to_generation: u32,
        message: PeerMessage,
    ) -> Vec<HostMessage> {
        let route = Route { group: group.0, from_generation: 1, to_generation };
        self.mailbox.push(HostEvent::Received { from: PEER, route, message });
        self.settle();
        self.io.told.drain(..).map(|(_, message)| message).collect()
    }

    fn tell(&mut self, generation: u32, message: HostMessage) -> Vec<HostMessage> {
        self.send(GROUP, generation, PeerMessage::Host(message))
    }

    fn heartbeat(&mut self, generation: u32) -> Vec<HostMessage> {
        let heartbeat =
            Heartbeat { term: Term(3), commit: Index(0), round: ReadRound(0), recover_to: None };
        self.send(GROUP, generation, PeerMessage::Raft(Message::Heartbeat(heartbeat)))
    }

    fn state(&self, group: GroupId) -> Option<(u32, MemberState)> {
        self.shared.row(group).map(|row| (generation_of(row.place.member), row.state))
    }

    fn raft(&self) -> &Raft {
        self.hosts.iter().find_map(|host| host.raft(GROUP)).unwrap()
    }

    fn stored(&self) -> Vec<(GroupId, u32)> {
        self.stored.list().unwrap()
    }
}

#[test]
fn a_heartbeat_is_answered_with_unknown_and_only_create_makes_the_member() {
    let mut bench = Bench::new();
    assert_eq!(bench.heartbeat(2), [HostMessage::Unknown]);
    assert_eq!(bench.state(GROUP), None);
    assert_eq!(bench.tell(2, CREATE), [HostMessage::Present { applied: Index(0) }]);
    assert_eq!(
        (bench.state(GROUP), bench.raft().term()),
        (Some((2, MemberState::Running)), Term(3))
    );
    assert_eq!(bench.heartbeat(2), []);
    assert_eq!(bench.raft().leader(), Some(member_id(1, PEER)));
    assert_eq!(bench.restart().state(GROUP), Some((2, MemberState::Running)));
}

#[test]
fn a_host_with_another_incarnation_creates_no_member() {
    let mut bench = Bench::new();
    bench.connect(99);
    assert_eq!(bench.tell(2, CREATE), []);
    assert_eq!(bench.state(GROUP), None);
}

#[test]
fn a_full_host_creates_no_member() {
    let mut bench = Bench::new();
    for (is_full, state) in [(true, None), (false, Some((2, MemberState::Running)))] {
        bench.mailbox.push(HostEvent::Log(LogResponse::Space { is_full }));
        bench.tell(2, CREATE);
        assert_eq!(bench.state(GROUP), state);
    }
}

/// A forced member may have the last copy of its group, and peers from before the forced recovery
/// may still answer its probes.
#[test]
fn a_removal_by_an_earlier_history_removes_no_member() {
    let forced = Term(3).next_history();
    let mut bench = Bench::new();
    bench.tell(2, HostMessage::Create { term: forced, split: None });
    for _ in 0..2 {
        bench.tell(2, REMOVED);
        bench.tell(3, CREATE);
        assert_eq!(bench.state(GROUP), Some((2, MemberState::Running)));
        bench = bench.restart();
    }

    bench.tell(2, HostMessage::Removed { term: forced });
    assert_eq!(bench.state(GROUP), Some((2, MemberState::Removed)));
}

#[test]
fn a_removed_member_is_never_created_again_but_a_later_generation_is() {
    let mut bench = Bench::new();
    bench.tell(2, CREATE);
    bench.tell(1, REMOVED);
    assert_eq!(bench.state(GROUP), Some((2, MemberState::Running)), "it names another member");
    let handle = bench.shared.handle::<Idle>(GROUP).ok().unwrap();
    bench.tell(2, REMOVED);
    assert_eq!(handle.propose(b"late").wait(), Err(crate::member::ProposeError::Stopped));
    let mut bench = bench.restart();
    assert_eq!(bench.heartbeat(2), []);
    bench.tell(2, CREATE);
    assert_eq!((bench.state(GROUP), bench.stored()), (Some((2, MemberState::Removed)), vec![]));
    bench.tell(3, CREATE);
    assert_eq!(bench.state(GROUP), Some((3, MemberState::Running)));
}

#[test]
fn a_later_generation_replaces_a_member_only_after_its_jobs_have_ended() {
    let mut bench = Bench::new();
    bench.held = "start";
    bench.tell(2, CREATE);
    for _ in 0..2 {
        bench.tell(3, CREATE);
    }
    assert_eq!(
        (bench.state(GROUP), bench.stored()),
        (Some((2, MemberState::Closing)), vec![(GROUP, 2)])
    );
    bench.held = "";
    bench.settle();
    bench.tell(3, CREATE);
    assert_eq!(
        (bench.state(GROUP), bench.stored()),
        (Some((3, MemberState::Running)), vec![(GROUP, 3)])
    );
}

#[test]
fn a_deleted_group_answers_every_generation_and_stays_deleted() {
    let mut bench = Bench::new();
    bench.tell(2, CREATE);
    bench.tell(2, HostMessage::Deleted);
    let mut bench = bench.restart();
    assert_eq!(bench.heartbeat(5), [HostMessage::Deleted]);
    assert_eq!(bench.tell(5, CREATE), [HostMessage::Deleted]);
    assert_eq!(bench.tell(5, HostMessage::Deleted), []);
    assert_eq!(bench.state(GROUP), Some((2, MemberState::Deleted)));
}

#[test]
fn a_start_removes_the_files_that_a_crash_has_left_after_the_tombstone() {
    let mut bench = Bench::new();
    bench.held = "remove";
    bench.tell(2, CREATE);
    bench.tell(2, REMOVED);
    assert_eq!(bench.stored(), [(GROUP, 2)]);
    assert_eq!(bench.restart().stored(), []);
}

#[test]
fn after_a_loss_unknown_files_stay_and_new_members_recover() {
    let mut bench = Bench::new();
    lock(&bench.stored.0).insert((GroupId(9), 1));
    bench.io.log.push_back(LogRequest::MarkLoss);
    bench.settle();
    let mut bench = bench.restart();
    assert_eq!(bench.stored(), [(GroupId(9), 1)]);
    bench.tell(2, CREATE);
    assert!(bench.raft().recovering().is_some());
}

#[test]
fn a_member_that_fails_harms_no_other_and_probes_until_it_is_removed() {
    let mut bench = Bench::new();
    bench.send(BROKEN, 2, PeerMessage::Host(CREATE));
    bench.tell(2, CREATE);
    let failure = MemberState::Failed("it has panicked: out of order".into());
    assert_eq!(bench.state(BROKEN), Some((2, failure)));
    assert_eq!(bench.state(GROUP), Some((2, MemberState::Running)));

    bench.now.monotonic_us += Options::default().election_timeout_us;
    bench.settle();
    let route = Route { group: BROKEN.0, from_generation: 2, to_generation: 1 };
    assert!(bench.io.told.contains(&(route, HostMessage::Probe)));
    bench.send(BROKEN, 2, PeerMessage::Host(REMOVED));
    assert_eq!(bench.state(BROKEN), Some((2, MemberState::Removed)));
}

/// The operations of an application.
impl Bench {
    /// Delivers the peer's report about its disk.
    fn report_peer(&mut self, is_full: bool) {
        let level = Versions::of::<Idle>().encode();
        let state = HostMessage::State(HostState { level, is_full, ..HostState::default() });
        let route = Route::root(GroupId::ROOT.0);
        let message = PeerMessage::Host(state);
        self.mailbox.push(HostEvent::Received { from: PEER, route, message });
        self.settle();
    }

    /// Advances the host's clock until `find` returns a value.
    fn run_until<T>(&mut self, mut find: impl FnMut() -> Option<T>) -> T {
        for _ in 0..500 {
            self.settle();
            if let Some(found) = find() {
                return found;
            }
            self.now.monotonic_us += 10_000;
        }
        panic!("it has not happened in five seconds of the host's clock");
    }

    fn finish<T>(&mut self, operation: impl Future<Output = T>) -> T {
        let mut operation = std::pin::pin!(operation);
        self.run_until(|| match operation.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        })
    }

    /// Creates a group whose only member is on this host.
    fn create_alone(&mut self) -> (Groups<Idle>, GroupId) {
        let groups = Groups::<Idle>::new(self.shared.clone());
        let group = self.finish(groups.create(&[OWN])).unwrap();
        (groups, group)
    }

    fn await_joining(&mut self, groups: &Groups<Idle>, group: GroupId) {
        self.run_until(|| (groups.status(group).unwrap().joining == [PEER]).then_some(()));
    }
}

#[test]
fn a_move_to_a_full_host_is_refused_and_one_to_a_host_that_fills_up_is_withdrawn() {
    let mut bench = Bench::new();
    let (groups, group) = bench.create_alone();
    let host = PEER;
    let problem = HostProblem::Full;
    let assert_unchanged = || {
        let status = groups.status(group).unwrap();
        assert_eq!((status.hosts, status.joining), (vec![OWN], vec![]));
    };

    bench.report_peer(true);
    let refused = bench.finish(groups.set_hosts(group, &[OWN, PEER]));
    assert_eq!(refused, Err(GroupError::Host { host, problem }));
    assert_unchanged();

    bench.report_peer(false);
    let moving = groups.set_hosts(group, &[OWN, PEER]);
    bench.await_joining(&groups, group);
    bench.report_peer(true);
    assert_eq!(bench.finish(moving), Err(GroupError::Withdrawn { group, host, problem }));
    assert_unchanged();
}

#[test]
fn a_removal_before_the_joint_configuration_has_arrived_completes_only_a_move_that_leaves() {
    for is_leaving in [true, false] {
        let mut bench = Bench::new();
        let (groups, group) = bench.create_alone();
        bench.report_peer(false);
        let hosts = if is_leaving { vec![PEER] } else { vec![OWN, PEER] };
        let moving = groups.set_hosts(group, &hosts);
        bench.await_joining(&groups, group);
        bench.send(group, 1, PeerMessage::Host(REMOVED));
        let in_doubt = GroupError::InDoubt(group);
        assert_eq!(bench.finish(moving), if is_leaving { Ok(()) } else { Err(in_doubt) });
    }
}
