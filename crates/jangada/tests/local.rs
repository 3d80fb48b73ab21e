//! The in-process runtime through the public API.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::task::{Context, Waker};

use bytes::Bytes;
use jangada::raw::{
    ApplyResult, Chunk, Entry, LocalCluster, LocalMembers, MemberChange, Options, Placement,
    SnapshotError, SnapshotReader, SnapshotStage, SnapshotSupport, StartError, StateMachine,
    StepResult, StopReason,
};
use jangada::{Index, NodeId, ProposeError, ReadError};

#[derive(Default)]
struct Sum(u64);

impl StateMachine for Sum {
    type Reply = u64;
    fn placement(&self) -> Placement {
        Placement::Inline
    }
    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        for command in commands {
            self.0 += command.payload().len() as u64;
            results.push(ApplyResult { reply: self.0, digest: self.0 });
        }
    }
}

fn cluster(members: u64) -> LocalCluster<Sum> {
    LocalCluster::start(members, Options::default(), |_| Sum::default()).unwrap()
}

#[test]
fn proposals_on_every_member_count_once_and_are_seen_everywhere() {
    let cluster = cluster(3);
    let handles = cluster.handles();
    // Many at once, so that they share batches; the futures wait together.
    let proposals: Vec<_> = (0..3000).map(|n| handles[n % 3].propose(&[0; 2])).collect();
    let mut replies: Vec<u64> =
        proposals.into_iter().map(|p| p.wait().expect("a healthy cluster")).collect();
    replies.sort_unstable();
    let expected: Vec<u64> = (1..=3000).map(|n| n * 2).collect();
    assert_eq!(replies, expected, "every command was applied once, in one order");
    for handle in handles {
        assert_eq!(handle.read(|sum| sum.0).wait(), Ok(6000));
    }
    let hashes: Vec<u64> = handles
        .iter()
        .map(|handle| {
            handle.read_barrier().wait().expect("a healthy cluster");
            handle.status().applied_state
        })
        .map(|applied_state| applied_state.hash)
        .collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "the members applied the same");
}

#[test]
fn options_that_cannot_work_are_refused_with_an_error() {
    let default = Options::default();
    let mut no_window = default;
    no_window.limits.inflight_messages_max = 0;
    let wrong = [
        Options { heartbeat_interval_us: 0, ..default },
        Options { election_timeout_us: default.heartbeat_interval_us, ..default },
        Options { heartbeat_interval_us: u64::MAX - 1, election_timeout_us: u64::MAX, ..default },
        Options { snapshot_chunk_bytes: 0, ..default },
        Options { stall_abort_us: 0, ..default },
        Options { leader_wait_us: 0, ..default },
        no_window,
    ];
    for options in wrong {
        let error = LocalCluster::start(1, options, |_| Sum::default()).map(drop);
        assert!(matches!(error, Err(StartError::Options(_))), "{options:?}: {error:?}");
    }
}

#[test]
fn a_cluster_of_no_or_too_many_members_is_refused() {
    for members in [0, 257, u64::MAX] {
        let error = LocalCluster::start(members, Options::default(), |_| Sum::default());
        assert!(matches!(error, Err(StartError::Options(_))), "{members}: {error:?}");
    }
}

#[test]
fn options_without_a_limit_work() {
    let options = Options {
        leader_wait_us: u64::MAX,
        stall_abort_us: u64::MAX,
        entry_cache_bytes_max: u64::MAX,
        held_bytes_max: u64::MAX,
        apply_bytes_max: u64::MAX,
        trailing_bytes_max: u64::MAX,
        snapshot_chunk_bytes: usize::MAX,
        ..Options::default()
    };
    let cluster = LocalCluster::start(3, options, |_| Sum::default()).unwrap();
    assert_eq!(cluster.handles()[1].propose(b"a").wait(), Ok(1));
    assert_eq!(cluster.handles()[2].read(|sum| sum.0).wait(), Ok(1));
}

#[test]
fn any_member_can_lead_after_logs_are_purged() {
    let cluster = cluster(3);
    let handles = cluster.handles();
    let mut sum = 0;
    let begins = || handles.iter().map(|handle| handle.status().last_purged.index);
    for round in 0..3 {
        // Single commands, and many together.
        let before = begins().max();
        while begins().min() <= before {
            sum += 1 + 500;
            handles[0].propose(b"a").wait().expect("a healthy cluster");
            let proposals: Vec<_> = (0..500).map(|_| handles[1].propose(b"b")).collect();
            let answered = proposals.into_iter().all(|proposed| proposed.wait().is_ok());
            assert!(answered, "a healthy cluster");
        }
        let next = NodeId(1 + round % 3);
        assert_eq!(handles[2].transfer_leadership(Some(next)).wait(), Ok(next));
    }
    for handle in handles {
        assert_eq!(handle.read(|machine| machine.0).wait(), Ok(sum));
    }
}

#[test]
fn clients_of_a_member_outside_the_fastest_majority_get_responses() {
    let cluster = cluster(3);
    let handles = cluster.handles();
    // One client for each member, all at the same time.
    std::thread::scope(|scope| {
        for handle in handles {
            scope.spawn(move || {
                for _ in 0..2000 {
                    handle.propose(b"a").wait().expect("a healthy cluster");
                }
            });
        }
    });
    assert_eq!(handles[2].read(|sum| sum.0).wait(), Ok(6000));
}

#[test]
fn a_single_member_serves() {
    let cluster = cluster(1);
    assert_eq!(cluster.handles()[0].propose(b"abc").wait(), Ok(3));
    assert_eq!(cluster.handles()[0].read(|sum| sum.0).wait(), Ok(3));
}

#[test]
fn dropping_a_proposal_does_not_cancel_it() {
    let cluster = cluster(3);
    drop(cluster.handles()[0].propose(b"abc"));
    assert_eq!(cluster.handles()[0].propose(b"d").wait(), Ok(4));
}

#[test]
fn a_removed_member_stops_and_the_others_continue() {
    let cluster = cluster(3);
    let handles = cluster.handles();
    assert_eq!(handles[0].propose(b"a").wait(), Ok(1));
    assert_eq!(handles[1].transfer_leadership(Some(NodeId(3))).wait(), Ok(NodeId(3)));
    let voters = vec![NodeId(1), NodeId(2)];
    let change = MemberChange { voters: voters.clone(), ..MemberChange::default() };
    let configuration = handles[0].change_members(change).wait().unwrap();
    assert_eq!(configuration.voters, voters);
    assert_eq!(handles[1].propose(b"b").wait(), Ok(2));
    while !handles[2].is_stopped() {
        let _ = handles[2].propose(b"").wait();
    }
    assert_eq!(handles[2].stop_reason(), Some(StopReason::Removed(NodeId(3))));
}

/// The former leader has not sent member 3 its removal yet.
#[test]
fn a_removed_member_stops_despite_an_immediate_leadership_transfer() {
    let cluster = cluster(3);
    let handles = cluster.handles();
    assert_eq!(handles[0].transfer_leadership(Some(NodeId(1))).wait(), Ok(NodeId(1)));
    let voters = vec![NodeId(1), NodeId(2)];
    let change = MemberChange { voters, ..MemberChange::default() };
    assert!(handles[0].change_members(change).wait().is_ok());
    assert_eq!(handles[0].transfer_leadership(Some(NodeId(2))).wait(), Ok(NodeId(2)));
    while !handles[2].is_stopped() {
        let _ = handles[2].propose(b"").wait();
    }
    assert_eq!(handles[2].stop_reason(), Some(StopReason::Removed(NodeId(3))));
}

#[test]
fn large_entries_are_purged_early() {
    let cluster = cluster(3);
    let command = vec![b'a'; 1 << 20];
    let handle = &cluster.handles()[0];
    for _ in 0..40 {
        assert!(handle.propose(&command).wait().is_ok());
    }
    assert!(Index(0) < handle.status().last_purged.index);
}

#[test]
fn calls_after_shutdown_fail() {
    let cluster = cluster(3);
    let handle = cluster.handles()[0].clone();
    assert_eq!(handle.propose(b"a").wait(), Ok(1));
    drop(cluster);
    assert!(handle.is_stopped());
    assert!(handle.propose(b"b").wait().is_err());
    assert!(handle.read_barrier().wait().is_err());
}

#[test]
fn a_read_may_use_a_handle() {
    let cluster = cluster(1);
    let handle = cluster.handles()[0].clone();
    let inner = handle.clone();
    let proposed = handle.read(move |_| inner.propose(b"abc")).wait().expect("a leader is found");
    assert_eq!(proposed.wait(), Ok(3));
}

/// Ends a cluster whose thread has panicked. The cluster reports the panic when it is dropped.
fn end_of_panicked(cluster: LocalCluster<impl StateMachine>) {
    let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| drop(cluster)));
    assert!(ended.is_err(), "the panic is reported");
}

#[test]
fn a_buffer_without_a_header_affects_only_its_caller() {
    let cluster = cluster(1);
    let handle = &cluster.handles()[0];
    let propose = || drop(handle.propose_buffer(bytes::BytesMut::from("short"), 1));
    assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(propose)).is_err());
    handle.read_barrier().wait().expect("the member runs");
}

#[test]
fn a_panicking_read_affects_only_its_caller() {
    let cluster = cluster(1);
    let handle = cluster.handles()[0].clone();
    handle.read_barrier().wait().expect("a leader is found");
    let question = handle.read(|_: &Sum| -> u64 { panic!("a query that panics") });
    let other = handle.read(|sum| sum.0);
    let asked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| question.wait()));
    assert!(asked.is_err(), "the panic is reported");
    assert_eq!(other.wait(), Ok(0));
    assert_eq!(handle.propose(b"a").wait(), Ok(1));
}

/// Counts, and stalls writes while the flag is set.
struct Behind(u64, Arc<AtomicBool>);

impl StateMachine for Behind {
    type Reply = u64;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        assert!(!self.1.load(Ordering::SeqCst), "nothing is applied meanwhile");
        for _ in commands {
            self.0 += 1;
            results.push(ApplyResult { reply: self.0, digest: self.0 });
        }
    }

    /// A worker could be about to apply a batch when the test sets the flag.
    fn placement(&self) -> Placement {
        Placement::Inline
    }

    fn is_write_stalled(&self) -> bool {
        self.1.load(Ordering::SeqCst)
    }
}

#[test]
fn no_entries_are_applied_during_a_write_stall() {
    let is_write_stalled = Arc::new(AtomicBool::new(false));
    let machine = |_| Behind(0, is_write_stalled.clone());
    let cluster = LocalCluster::start(3, Options::default(), machine).unwrap();
    let handle = cluster.handles()[0].clone();
    assert_eq!(handle.propose(b"a").wait(), Ok(1));
    // Another member could be about to apply that command.
    for handle in cluster.handles() {
        assert_eq!(handle.read(|behind| behind.0).wait(), Ok(1));
    }
    is_write_stalled.store(true, Ordering::SeqCst);
    let proposed = handle.propose(b"a");
    let read = handle.read(|behind| behind.0).wait();
    assert_eq!(read, Ok(1), "reads do not wait for what has yet to enter the log");
    is_write_stalled.store(false, Ordering::SeqCst);
    assert_eq!(proposed.wait(), Ok(2));
}

struct Broken(Placement);

impl StateMachine for Broken {
    type Reply = ();
    fn placement(&self) -> Placement {
        self.0
    }
    fn apply(&mut self, commands: &[Entry], _: &mut Vec<ApplyResult<()>>) {
        assert!(commands.is_empty(), "a broken invariant");
    }
}

#[test]
fn a_panic_of_the_state_machine_fails_all_waiting_calls() {
    for placement in [Placement::Worker, Placement::Inline] {
        let cluster = LocalCluster::start(3, Options::default(), |_| Broken(placement)).unwrap();
        let handle = cluster.handles()[0].clone();
        let waiting: Vec<_> = (0..10).map(|_| handle.propose(b"a")).collect();
        for proposed in waiting {
            assert_eq!(proposed.wait(), Err(ProposeError::Stopped));
        }
        assert_eq!(handle.read_barrier().wait(), Err(ReadError::Stopped));
        end_of_panicked(cluster);
    }
}

/// Whether a proposal has its result when it is first polled. Waits for it if not, so that the
/// client stays alone.
fn is_answered_at_once<M: StateMachine>(handle: &jangada::raw::Handle<M>) -> bool {
    let mut proposed = handle.propose(b"a");
    let mut context = Context::from_waker(Waker::noop());
    let is_answered = Pin::new(&mut proposed).poll(&mut context).is_ready();
    if !is_answered {
        proposed.wait().expect("a healthy cluster");
    }
    is_answered
}

#[test]
fn a_lone_client_need_not_wait_for_the_loop() {
    let cluster = cluster(3);
    let handle = &cluster.handles()[0];
    handle.read_barrier().wait().expect("a leader is found");
    // The loop sometimes runs the members itself, and a client waits for it.
    let limit = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while !is_answered_at_once(handle) {
        assert!(std::time::Instant::now() < limit, "no client ever runs the members");
    }
}

#[test]
fn a_panic_on_a_client_thread_resumes_in_the_loop() {
    let cluster =
        LocalCluster::start(1, Options::default(), |_| Broken(Placement::Inline)).unwrap();
    let handle = cluster.handles()[0].clone();
    handle.read_barrier().wait().expect("a leader is found");
    assert_eq!(handle.propose(b"a").wait(), Err(ProposeError::Stopped));
    end_of_panicked(cluster);
}

/// The progress of a stage: not started, waiting for the test, released by the test.
const NOT_STARTED: u8 = 0;
const WAITING: u8 = 1;
const LET_GO: u8 = 2;

/// Counts. One member miscounts once, and stages its snapshot only when the test allows it.
struct Slow {
    sum: u64,
    applied: Index,
    record: Bytes,
    lies_at: u64,
    staging: Arc<AtomicU8>,
    staged: Arc<std::sync::Mutex<Option<(Index, u64, Bytes)>>>,
}

impl StateMachine for Slow {
    type Reply = u64;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        for _ in commands {
            self.sum += 1;
            let digest = self.sum + u64::from(self.sum == self.lies_at);
            results.push(ApplyResult { reply: self.sum, digest });
        }
    }

    fn end_batch(&mut self, applied: Index, record: Bytes) {
        (self.applied, self.record) = (applied, record);
    }

    fn durable_index(&self) -> Index {
        self.applied
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Streamed
    }

    fn snapshot(&mut self, _: Option<&[u8]>) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
        Ok(Box::new(View { sum: self.sum, record: self.record.clone() }))
    }

    fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        let (staging, staged) = (self.staging.clone(), self.staged.clone());
        Ok(Box::new(Stage { sum: 0, finish: None, staging, staged }))
    }

    fn installed(&mut self) {
        let staged = self.staged.lock().expect("nothing panics under the lock").take();
        (self.applied, self.sum, self.record) = staged.unwrap();
    }
}

struct View {
    sum: u64,
    record: Bytes,
}

impl SnapshotReader for View {
    fn applied_state(&self) -> Bytes {
        self.record.clone()
    }

    fn resumes(&self) -> bool {
        false
    }

    fn next(&mut self, _: usize) -> Result<Chunk, SnapshotError> {
        let bytes = Bytes::copy_from_slice(&self.sum.to_le_bytes());
        Ok(Chunk { bytes, resume: Bytes::new(), is_last: true })
    }
}

struct Stage {
    sum: u64,
    finish: Option<(Index, Bytes)>,
    staging: Arc<AtomicU8>,
    staged: Arc<std::sync::Mutex<Option<(Index, u64, Bytes)>>>,
}

impl SnapshotStage for Stage {
    fn push(&mut self, chunk: Bytes) {
        self.sum = u64::from_le_bytes(chunk[..].try_into().expect("a sum"));
    }

    fn finish(&mut self, applied: Index, record: Bytes) {
        self.finish = Some((applied, record));
    }

    fn step(&mut self) -> Result<StepResult, SnapshotError> {
        // One atomic operation, or a release between a load and a store would be overwritten.
        if self.staging.fetch_max(WAITING, Ordering::SeqCst) != LET_GO {
            return Ok(StepResult::Wait(1000));
        }
        if let Some((applied, record)) = self.finish.take() {
            let mut staged = self.staged.lock().expect("nothing panics under the lock");
            *staged = Some((applied, self.sum, record));
        }
        Ok(StepResult::Done)
    }
}

#[test]
fn a_waiting_snapshot_stage_blocks_no_other_member() {
    let staging = Arc::new(AtomicU8::new(NOT_STARTED));
    let liar = 3;
    let machine = |id: NodeId| Slow {
        sum: 0,
        applied: Index(0),
        record: Bytes::new(),
        lies_at: if id.0 == liar { 5 } else { 0 },
        staging: staging.clone(),
        staged: Arc::default(),
    };
    let cluster = LocalCluster::start(3, Options::default(), machine).unwrap();
    let [one, two, odd] = cluster.handles() else { panic!("three members") };
    while staging.load(Ordering::SeqCst) == NOT_STARTED {
        let _ = one.propose(b"a").wait();
    }
    assert!(odd.status().quarantine.is_some());
    // All members share one thread. It serves those that do not wait.
    for handle in [one, two].into_iter().cycle().take(50) {
        handle.propose(b"b").wait().expect("a majority is whole");
    }
    assert!(odd.status().quarantine.is_some(), "it still waits");
    staging.store(LET_GO, Ordering::SeqCst);
    let counted = one.propose(b"c").wait().expect("a majority is whole");
    let read = loop {
        if let Ok(sum) = odd.read(|machine| machine.sum).wait() {
            break sum;
        }
    };
    assert_eq!(read, counted);
}

#[test]
fn members_and_clients_can_share_a_single_threaded_runtime() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("the host has timers").block_on(async {
        let members =
            LocalMembers::open(3, Options::default(), |_| Sum::default()).expect("empty members");
        let handles = members.handles().to_vec();
        let members = tokio::spawn(members.run());
        assert_eq!(handles[0].propose(&[1]).await, Ok(1));
        let clients: Vec<_> = (0..100)
            .map(|client| {
                let handle = handles[client % 3].clone();
                tokio::spawn(async move { handle.propose(&[1]).await })
            })
            .collect();
        for client in clients {
            assert!(client.await.expect("a client does not panic").is_ok());
        }
        assert_eq!(handles[2].read(|sum| sum.0).await, Ok(101));
        handles[1].stop();
        members.await.expect("the members end in order");
        assert_eq!(handles[0].propose(&[1]).await, Err(ProposeError::Stopped));
    });
}

/// A client that gives up leaves its command in the inbox, and no loop takes it.
#[test]
fn the_inbox_of_a_stalled_event_loop_is_bounded() {
    let members =
        LocalMembers::open(1, Options::default(), |_| Sum::default()).expect("empty members");
    let command = vec![0; 40 << 20];
    let mut context = Context::from_waker(Waker::noop());
    let mut is_busy = || {
        let mut proposed = members.handles()[0].propose(&command);
        match Pin::new(&mut proposed).poll(&mut context) {
            std::task::Poll::Ready(Err(error)) => error == ProposeError::Busy,
            _ => false,
        }
    };
    assert!(!is_busy(), "there is room for one");
    assert!((0..10).any(|_| is_busy()), "and not for any number");
}
