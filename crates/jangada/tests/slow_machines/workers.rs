//! A state machine on a worker may block in any method, and its member continues.

use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};

use jangada::ReadLevel::{Linearizable, Local};
use jangada::raw::{Handle, LocalCluster, Options, SpaceReport};
use jangada::{NodeExit, NodeId, ProposeError, ReadError, ReaderKind};

use super::support::{Cluster, Counter, options, until};

/// Waits until the follower has heard from member 1 fifty times, in the same term.
fn heartbeats_arrive(follower: &Handle<Counter>) {
    let term = follower.status().soft_state.term;
    for _ in 0..50 {
        let contact_us = follower.status().leader_contact_us;
        until("a heartbeat arrives", || contact_us < follower.status().leader_contact_us);
        let state = follower.status().soft_state;
        assert_eq!((state.term, state.leader), (term, Some(NodeId(1))), "the leader stays");
    }
}

fn is_pending(future: &mut (impl Future + Unpin)) -> bool {
    Pin::new(future).poll(&mut Context::from_waker(Waker::noop())).is_pending()
}

/// Blocks the member's state machine in a query, until its gate opens.
fn block_in_query(handle: &Handle<Counter>) -> jangada::raw::Read<Counter, ()> {
    let gate = handle.read(|counter| counter.gate.clone()).wait().expect("there is a leader");
    gate.close("query");
    let query = handle.read(|counter| counter.gate.pass("query"));
    gate.until_blocked(1);
    query
}

#[test]
fn a_leader_whose_state_machine_blocks_sends_heartbeats_and_commits_for_its_followers() {
    let cluster = Cluster::start(options());
    let (leader, follower, gate) = (cluster.handle(0), cluster.handle(1), &cluster.gates[0]);
    for place in ["query", "apply", "end_batch", "log_durable", "view"] {
        let _query = (place == "query").then(|| block_in_query(&leader));
        if place != "query" {
            gate.close(place);
            // Large enough to have the state saved.
            cluster.write(1, &[0; 200_000]);
            gate.until_blocked(1);
        }
        let mut own = leader.propose(b"own");
        heartbeats_arrive(&follower);
        let count = follower.propose(b"other").wait().expect("the leader commits");
        assert!(count <= follower.read(Counter::count).wait().expect("the leader confirms"));
        assert!(is_pending(&mut own), "its own clients wait for {place}");
        gate.open();
        assert!(own.wait().is_ok());
        assert!(count <= leader.read(Counter::count).wait().unwrap());
    }
}

#[test]
fn a_snapshot_transfer_blocks_neither_its_sender_nor_its_receiver() {
    let mut cluster = Cluster::start(options());
    cluster.leave_behind();
    // From here on, no save is due.
    (0..2).for_each(|at| cluster.stop(at));
    cluster.options.save_after_bytes = u64::MAX;
    (0..2).for_each(|at| cluster.start_member(at));
    let leader = cluster.handle(0);
    until("member 1 leads", || leader.transfer_leadership(Some(NodeId(1))).wait().is_ok());
    let expected = leader.read(Counter::count).wait().unwrap();

    // The leader sends the file that it has, and so needs no view.
    cluster.gates[0].close("view");
    cluster.gates[2].close("load");
    cluster.start_member(2);
    let receiver = cluster.handle(2);
    cluster.gates[2].until_blocked(1);
    heartbeats_arrive(&cluster.handle(1));
    let mut read = receiver.read(Counter::count);
    heartbeats_arrive(&receiver);
    assert!(is_pending(&mut read));
    cluster.gates[2].open();
    assert_eq!(read.wait(), Ok(expected));
    assert_eq!(receiver.status().snapshots_installed, 1);
}

#[test]
fn a_view_that_is_being_written_delays_neither_writes_nor_a_transfer() {
    let mut cluster = Cluster::start(options());
    cluster.leave_behind();
    let leader = cluster.handle(0);
    cluster.gates[0].close("write");
    cluster.write(0, &[0; 200_000]);
    cluster.gates[0].until_blocked(1);
    let count = leader.propose(b"meanwhile").wait().expect("the leader applies");
    cluster.start_member(2);
    let receiver = cluster.handle(2);
    assert_eq!(receiver.read(Counter::count).wait(), Ok(count));
    assert!(receiver.status().snapshots_installed > 0);
}

#[test]
fn a_live_reader_serves_reads_that_do_not_need_the_batch_in_progress() {
    let cluster = Cluster::start(options());
    let (leader, gate) = (cluster.handle(0), &cluster.gates[0]);
    let readers =
        leader.readers(ReaderKind::Live, NonZeroUsize::MIN, |counter| counter.count.clone());
    let readers = readers.expect("a thread");
    let read = |level| readers.read_at(level, |count, _| count.load(Ordering::SeqCst));
    let before = read(Linearizable).wait().unwrap();
    gate.close("apply");
    cluster.write(1, b"slow");
    gate.until_blocked(1);
    let mut linearizable = read(Linearizable);
    assert_eq!(read(Local).wait(), Ok(before));
    heartbeats_arrive(&cluster.handle(1));
    assert!(is_pending(&mut linearizable), "the write was acknowledged");
    gate.open();
    assert_eq!(linearizable.wait(), Ok(before + 1));
}

#[test]
fn commands_wait_while_too_many_entries_are_not_applied() {
    let cluster = Cluster::start(Options { unapplied_entries_max: 5, ..options() });
    let (leader, follower) = (cluster.handle(0), cluster.handle(1));
    let _query = block_in_query(&leader);
    (0..5).for_each(|_| cluster.write(1, b"fits"));
    let last = follower.status().last;
    let mut held = follower.propose(b"waits");
    heartbeats_arrive(&follower);
    assert!(is_pending(&mut held) && leader.status().last == last);
    cluster.gates[0].open();
    assert!(held.wait().is_ok());
}

#[test]
fn while_space_is_short_commands_wait_for_the_state_machine_to_judge_them() {
    let cluster = Cluster::start(options());
    let leader = cluster.handle(0);
    let _query = block_in_query(&leader);
    leader.report_space(SpaceReport { quorum_is_full: true, ..SpaceReport::default() });
    let mut held = leader.propose(b"not essential");
    heartbeats_arrive(&cluster.handle(1));
    assert!(is_pending(&mut held));
    cluster.gates[0].open();
    assert_eq!(held.wait(), Err(ProposeError::NoSpace));
}

#[test]
fn a_panic_on_the_worker_stops_the_member_and_stopped_has_its_message() {
    let mut cluster = Cluster::start(options());
    let node = cluster.take(0);
    let handle = node.handle().clone();
    assert_eq!(handle.propose(b"panic").wait(), Err(ProposeError::Stopped));
    assert_eq!(handle.read(Counter::count).wait(), Err(ReadError::Stopped));
    let exit = node.stopped().wait();
    assert!(
        matches!(&exit, NodeExit::Panicked(message) if message == "the counter is broken"),
        "{exit:?}"
    );
    // The others stop too, or by the same panic.
    for at in 1..3 {
        let stopped = cluster.take(at).stop().wait();
        assert!(matches!(stopped, Ok(()) | Err(NodeExit::Panicked(_))), "{stopped:?}");
    }
}

#[test]
fn a_stop_fails_waiting_queries_and_returns_once_the_state_machine_is_dropped() {
    let mut cluster = Cluster::start(options());
    let node = cluster.take(0);
    let handle = node.handle().clone();
    let count = handle.read(|counter| Arc::downgrade(&counter.count)).wait().unwrap();
    let running = block_in_query(&handle);
    let waiting = handle.read(Counter::count);
    let stopping = std::thread::spawn(move || (node.stop().wait().is_ok(), count.strong_count()));
    assert_eq!(waiting.wait(), Err(ReadError::Stopped));
    cluster.gates[0].open();
    assert_eq!(stopping.join().ok(), Some((true, 0)));
    assert_eq!(running.wait(), Ok(()));
}

#[test]
fn in_one_process_a_long_query_delays_no_other_member_and_a_dropped_query_never_runs() {
    let cluster = LocalCluster::start(3, options(), |_| Counter::default()).unwrap();
    let [one, two, _] = cluster.handles() else { panic!("three members") };
    let gate = one.read(|counter| counter.gate.clone()).wait().expect("a leader is found");
    let running = block_in_query(one);
    let has_run = Arc::new(AtomicBool::new(false));
    let runs = has_run.clone();
    drop(one.read(move |_| runs.store(true, Ordering::SeqCst)));
    assert_eq!(two.propose(b"a").wait(), Ok(1));
    gate.open();
    assert_eq!((running.wait(), one.read(Counter::count).wait()), (Ok(()), Ok(1)));
    assert!(!has_run.load(Ordering::SeqCst));
}
