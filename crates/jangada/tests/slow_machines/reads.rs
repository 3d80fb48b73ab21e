//! Read levels, readers and the leadership watch.

use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jangada::ReadLevel::{AtLeast, Linearizable, Local};
use jangada::raw::{Handle, LocalCluster, LocalMembers, MemberChange, Options};
use jangada::{Index, NodeId, ReadContext, ReadError, ReadLevel, ReaderKind};

use super::support::{Cluster, Counter, Gate, options, until};

fn count(handle: &Handle<Counter>, level: ReadLevel) -> Result<(u64, ReadContext), ReadError> {
    handle.read_at(level, |counter, context| (counter.count(), context)).wait()
}

fn alone() -> LocalCluster<Counter> {
    LocalCluster::start(1, options(), |_| Counter::default()).unwrap()
}

#[test]
fn only_linearizable_reads_need_a_quorum_and_the_context_shows_its_loss() {
    for survivor in [0, 1] {
        let mut cluster = Cluster::start(Options { leader_wait_us: 1_000_000, ..options() });
        let handle = cluster.handle(survivor);
        let age = || count(&handle, Local).ok()?.1.leader_contact_age;
        let contact_us = || handle.status().leader_contact_us;
        let before_us = contact_us();
        until("contact is renewed", || before_us < contact_us());
        let (held, applied) = (count(&handle, Local).unwrap().0, handle.applied_index());
        (0..3).filter(|at| *at != survivor).for_each(|at| cluster.stop(at));
        assert_eq!(count(&handle, Linearizable), Err(ReadError::NoLeader));
        for level in [Local, AtLeast(applied)] {
            let (seen, context) = count(&handle, level).unwrap();
            assert!(0 < held && held <= seen && applied <= context.applied);
        }
        until("the age grows", || Some(Duration::from_secs(1)) < age());
    }
}

#[test]
fn a_read_at_an_index_waits_for_it_or_expires() {
    let options = Options { leader_wait_us: 2_000_000, ..options() };
    let cluster = LocalCluster::start(3, options, |_| Counter::default()).unwrap();
    let [one, two, _] = cluster.handles() else { panic!("three members") };
    until("there is a leader", || one.read_barrier().wait().is_ok());
    let index = Index(one.applied_index().0 + 10);
    let waiting = two.read_at(AtLeast(index), |counter, context| (counter.count(), context));
    let never = two.read_at(AtLeast(Index(u64::MAX)), |_, _| ());
    (0..10).for_each(|_| drop(one.propose(b"a")));
    let (seen, context) = waiting.wait().expect("the entries come");
    assert!(seen >= 8 && index <= context.applied, "{seen} at {context:?}");
    assert_eq!(never.wait(), Err(ReadError::Lagging));
}

#[test]
fn a_restarted_member_serves_local_reads_only_after_it_has_caught_up() {
    let mut cluster = Cluster::start(options());
    let served = count(&cluster.handle(0), Local).unwrap().0;
    (0..3).for_each(|at| cluster.stop(at));
    cluster.options.leader_wait_us = 500_000;
    cluster.start_member(0);
    let handle = cluster.handle(0);
    assert_eq!(count(&handle, Local), Err(ReadError::NoLeader), "its state is empty again");
    let (seen, context) = count(&handle, AtLeast(Index(0))).expect("any state will do");
    assert_eq!((seen, context.leader_contact_age), (0, None));

    // It catches up although no client reads, and stays so without a quorum.
    cluster.start_member(1);
    until("it has applied its log", || Index(0) < handle.applied_index());
    for _ in 0..50 {
        let contact_us = handle.status().leader_contact_us;
        until("a heartbeat passes", || contact_us < handle.status().leader_contact_us);
    }
    cluster.stop(1);
    assert!(served <= count(&handle, Local).unwrap().0);
}

#[test]
fn the_leadership_watch_reports_a_higher_fencing_token_for_each_leader() {
    let cluster = LocalCluster::start(3, options(), |_| Counter::default()).unwrap();
    let handles = cluster.handles();
    let mut watches: Vec<_> = handles.iter().map(Handle::leadership).collect();
    let mut token_last = None;
    for at in [0, 1, 2, 0] {
        let id = NodeId(at as u64 + 1);
        let watch = &mut watches[at];
        let token = std::thread::scope(|scope| {
            let waiting = scope.spawn(|| {
                let mut changes = std::iter::from_fn(|| watch.changed().wait());
                changes.find_map(|leadership| leadership.fencing_token())
            });
            until("it leads", || handles[0].transfer_leadership(Some(id)).wait().is_ok());
            waiting.join().expect("no panic")
        });
        assert!(token_last < token);
        token_last = token;
        let other = &watches[(at + 1) % 3];
        until("the others follow", || {
            other.current().is_some_and(|leadership| leadership.leader == Some(id))
        });
        assert_eq!(other.current().and_then(|leadership| leadership.fencing_token()), None);
    }
    drop(cluster);
    assert_eq!((watches[0].current(), watches[0].changed().wait()), (None, None));
}

#[test]
fn writes_continue_while_a_query_runs_on_a_point_in_time_reader() {
    let (cluster, gate) = (alone(), Gate::default());
    let handle = &cluster.handles()[0];
    let readers = handle.readers(ReaderKind::PointInTime, NonZeroUsize::MIN, Counter::count);
    let readers = readers.expect("a thread");
    assert_eq!(handle.propose(b"a").wait(), Ok(1));
    gate.close("query");
    let blocks = gate.clone();
    let long = readers.read_at(Linearizable, move |count, _| {
        blocks.pass("query");
        *count
    });
    gate.until_blocked(1);
    assert_eq!(handle.propose(b"b").wait(), Ok(2));
    let has_run = Arc::new(AtomicBool::new(false));
    let runs = has_run.clone();
    drop(readers.read_at(Local, move |_, _| runs.store(true, Ordering::SeqCst)));
    // It waits in the queue, so the thread still holds the old reader when it takes this query.
    let next = readers.read_at(Local, |count, context| (*count, context.applied));
    handle.read_barrier().wait().unwrap();
    gate.open();
    assert_eq!(long.wait(), Ok(1));
    assert_eq!(next.wait(), Ok((2, handle.applied_index())));
    assert!(!has_run.load(Ordering::SeqCst), "a dropped future cancels its query");
}

#[test]
fn a_panic_on_a_reader_affects_only_its_caller_and_a_stop_fails_queries() {
    let cluster = alone();
    let readers = cluster.handles()[0].readers(ReaderKind::Live, NonZeroUsize::MIN, |_| 7);
    let readers = readers.expect("a thread");
    let broken = readers.read_at(Local, |number, _| {
        *number = 0;
        panic!("a query that panics")
    });
    assert!(catch_unwind(AssertUnwindSafe(|| broken.wait())).is_err());
    assert_eq!(readers.read_at(Local, |number, _| *number).wait(), Ok(7), "a new reader");
    let waiting = readers.read_at(AtLeast(Index(u64::MAX)), |_, _| ());
    drop(cluster);
    assert_eq!(waiting.wait(), Err(ReadError::Stopped));
    assert_eq!(readers.read_at(Local, |_, _| ()).wait(), Err(ReadError::Stopped));
}

#[test]
fn a_live_reader_is_replaced_when_a_snapshot_replaces_the_state() {
    let mut cluster = Cluster::start(options());
    cluster.leave_behind();
    (0..2).for_each(|at| cluster.stop(at));
    cluster.start_member(2);
    let open = |counter: &Counter| counter.count.clone();
    let readers = cluster.handle(2).readers(ReaderKind::Live, NonZeroUsize::MIN, open);
    let readers = readers.expect("a thread");
    let read = |level| readers.read_at(level, |count, _| count.load(Ordering::SeqCst)).wait();
    assert_eq!(read(AtLeast(Index(0))), Ok(0));
    (0..2).for_each(|at| cluster.start_member(at));
    let expected = count(&cluster.handle(0), Linearizable).expect("a leader is found").0;
    assert_eq!(read(Linearizable), Ok(expected));
    assert_eq!(cluster.handle(2).status().snapshots_installed, 1);
}

#[test]
fn the_queries_of_a_member_are_limited() {
    let members = LocalMembers::open(1, options(), |_| Counter::default()).unwrap();
    let handle = members.handles()[0].clone();
    let mut admitted: Vec<_> = (0..1 << 16).map(|_| handle.read(Counter::count)).collect();
    assert_eq!(handle.read(Counter::count).wait(), Err(ReadError::Busy));
    drop(members);
    assert_eq!(admitted.pop().expect("there are many").wait(), Err(ReadError::Stopped));
}

/// The state machine and the reader are not `Sync`.
#[test]
fn all_futures_can_move_to_another_thread() {
    struct Unshared(std::cell::Cell<u64>);
    impl jangada::raw::StateMachine for Unshared {
        type Reply = ();
        fn apply(&mut self, _: &[jangada::raw::Entry], _: &mut Vec<jangada::raw::ApplyResult<()>>) {
        }
    }
    fn is_send(_: impl Future + Send) {}

    let members = LocalMembers::open(1, options(), |_| Unshared(0.into())).unwrap();
    let handle = members.handles()[0].clone();
    let readers =
        handle.readers(ReaderKind::PointInTime, NonZeroUsize::MIN, |machine| machine.0.clone());
    let readers = readers.expect("a thread");
    is_send(async { readers.read_at(Local, |cell, _| cell.get()).await });
    is_send(handle.propose(b"a"));
    is_send(handle.read(|machine| machine.0.get()));
    is_send(handle.read_barrier());
    is_send(handle.change_members(MemberChange::default()));
    is_send(handle.transfer_leadership(None));
    is_send(handle.leadership().changed());
    is_send(handle.watch_membership().changed());
    is_send(handle.leader_calls().next());
    is_send(members.run());
}
