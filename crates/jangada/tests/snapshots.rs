//! Snapshots end to end (§7), despite crashes and broken connections.

use crate::cluster::machines::{Remembers, Streamed, Whole};
use crate::cluster::{Cluster, options};
use crate::transfers::{catches_up, crash_points, without_purged_entries};
use jangada::driver::SavedState;
use jangada::raw::Options;
use jangada_raft::Index;
use jangada_wal::{Disk, File};

#[test]
fn a_follower_that_needs_purged_entries_catches_up_by_snapshot() {
    catches_up::<Streamed>();
}

#[test]
fn a_follower_with_an_in_memory_state_machine_catches_up_by_snapshot() {
    catches_up::<Whole>();
}

#[test]
fn a_crash_at_any_point_of_an_installation_leaves_the_old_state_or_the_new_one() {
    crash_points::<Streamed>();
}

#[test]
fn a_crash_during_installation_is_safe_with_an_in_memory_state_machine() {
    crash_points::<Whole>();
}

#[test]
fn a_new_leader_resumes_the_snapshot_transfer_after_the_last_chunk() {
    let mut cluster = without_purged_entries::<Streamed>();
    cluster.start(3).expect("its disk is sound");
    cluster.until("a few chunks have come", |c| c.chunks.get(&3).is_some_and(|n| *n >= 20));
    let leader = cluster.leader().unwrap();
    cluster.kill(leader);
    cluster.until("the others have a leader", |cluster| cluster.leader().is_some());
    cluster
        .until("the rest has come", |cluster| cluster.member(3).status().snapshots_installed > 0);
    let came = cluster.chunks[&3];
    assert!(came < 63 + 15, "what was staged is not sent again: {came} chunks");
    cluster.start(leader).expect("its disk is sound");
    cluster.propose(2);
    cluster.settle();
}

#[test]
fn a_broken_snapshot_transfer_resumes_from_a_newer_view() {
    let mut cluster = without_purged_entries::<Streamed>();
    cluster.start(3).expect("its disk is sound");
    cluster.until("a few chunks have come", |c| c.chunks.get(&3).is_some_and(|n| *n >= 20));
    let leader = cluster.leader().unwrap();
    cluster.no_snapshots.insert((leader, 3));
    cluster.propose(10);
    cluster.pass(1_000_000);
    let before = cluster.chunks[&3];
    assert_eq!(cluster.member(3).status().snapshots_installed, 0);
    cluster.no_snapshots.clear();
    cluster.settle();
    let after = cluster.chunks[&3] - before;
    assert!(after < 73 - 20 + 15, "what was staged is not sent again: {after} chunks");
}

#[test]
fn repeated_chunks_do_not_end_a_transfer() {
    let mut cluster = without_purged_entries::<Streamed>();
    cluster.copies_of_chunk = |_| 2;
    cluster.start(3).expect("its disk is sound");
    cluster.settle();
    let status = cluster.member(3).status();
    assert_eq!(status.snapshots_installed, 1);
    assert!(status.snapshots_by_peer.values().all(|peer| peer.receive_failures == 0));
}

#[test]
fn a_snapshot_arrives_although_each_transfer_loses_a_chunk() {
    let mut cluster = without_purged_entries::<Streamed>();
    // The receiver has staged all earlier chunks when it notices the gap.
    cluster.read_us = 20_000;
    cluster.copies_of_chunk = |number| usize::from(!number.is_multiple_of(25));
    cluster.start(3).expect("its disk is sound");
    cluster.settle();
    assert_eq!(cluster.member(3).status().snapshots_installed, 1);
}

#[test]
fn a_lost_snapshot_response_is_repeated_before_the_leader_gives_up() {
    let mut cluster = without_purged_entries::<Streamed>();
    let leader = cluster.leader().expect("two of three run");
    cluster.no_snapshots.insert((3, leader));
    cluster.start(3).expect("its disk is sound");
    cluster.pass(1_000_000);
    assert_eq!(cluster.chunks.get(&3), None, "the leader does not know that it may send");
    cluster.no_snapshots.clear();
    cluster.pass(5_000_000);
    assert_eq!(cluster.member(3).status().snapshots_installed, 1);
}

#[test]
fn a_rejected_snapshot_is_resent_with_backoff() {
    const MANY: usize = 1_000;
    let mut cluster = without_purged_entries::<Streamed>();
    cluster.disks[&3].machine.lock().snapshots_to_reject = MANY;
    let turned_down =
        |cluster: &Cluster<Streamed>| MANY - cluster.disks[&3].machine.lock().snapshots_to_reject;
    cluster.start(3).expect("its disk is sound");
    cluster.until("two were turned down", |cluster| turned_down(cluster) == 2);
    assert!(cluster.chunks[&3] >= 2 * 63, "the second began at the first chunk");
    cluster.pass(60_000_000);
    assert!((5..9).contains(&turned_down(&cluster)), "{} in a minute", turned_down(&cluster));
    cluster.disks[&3].machine.lock().snapshots_to_reject = 0;
    cluster.pass(60_000_000);
    cluster.settle();
    assert_eq!(cluster.member(3).status().snapshots_installed, 1);
}

#[test]
fn two_snapshots_in_quick_succession_are_installed() {
    let mut cluster = without_purged_entries::<Streamed>();
    cluster.start(3).expect("its disk is sound");
    cluster.until("the first is there", |c| c.member(3).status().snapshots_installed > 0);
    cluster.kill(3);
    cluster.propose(60);
    cluster.pass(12_000_000);
    cluster.propose(60);
    cluster.pass(12_000_000);
    cluster.start(3).expect("its disk is sound");
    cluster.settle();
    assert_eq!(cluster.member(3).status().snapshots_installed, 1);
}

#[test]
fn the_log_keeps_the_entries_after_a_snapshot_in_transfer() {
    let mut cluster = without_purged_entries::<Streamed>();
    cluster.start(3).expect("its disk is sound");
    cluster.until("a few chunks have come", |c| c.chunks.get(&3).is_some_and(|n| *n >= 5));
    cluster.propose(80);
    cluster.pass(2_000_000);
    cluster.settle();
    assert_eq!(cluster.member(3).status().snapshots_installed, 1, "one was enough");
}

#[test]
fn the_log_is_bounded_although_a_follower_lags() {
    let mut cluster = Cluster::<Streamed>::new(3);
    cluster.propose(1);
    cluster.kill(3);
    cluster.propose(300);
    cluster.pass(2_000_000);
    for id in [1, 2] {
        let bytes = cluster.log_bytes(id);
        assert!(bytes < 16 << 10, "the log of {id} takes {bytes} bytes");
    }
}

#[test]
fn a_member_whose_machine_is_lost_is_sent_a_snapshot_and_does_not_lead_before() {
    let mut cluster = Cluster::<Streamed>::new(3);
    cluster.propose(80);
    cluster.settle();
    cluster.pass(3_000_000);
    cluster.kill(1);
    cluster.disks[&1].machine.wipe();
    cluster.start(1).expect("the log is whole");
    assert!(cluster.member(1).status().needs_snapshot);
    cluster.until("it has been sent one", |cluster| {
        assert_ne!(cluster.leader(), Some(1), "it cannot serve");
        !cluster.member(1).status().needs_snapshot
    });
    cluster.propose(2);
    cluster.settle();
    assert_eq!(cluster.member(1).status().snapshots_installed, 1);
}

#[test]
fn an_in_memory_state_machine_restarts_from_its_saved_state() {
    let mut cluster = Cluster::<Whole>::new(3);
    cluster.propose(60);
    cluster.settle();
    cluster.pass(3_000_000);
    let begins = cluster.member(1).status().last_purged.index;
    assert!(Index(4) < begins, "the log is purged up to the file");
    for id in 1..=3 {
        cluster.kill(id);
    }
    for id in 1..=3 {
        cluster.start(id).expect("the file and the log go together");
        assert!(begins <= cluster.member(id).status().applied_state.applied.index);
    }
    cluster.propose(3);
    cluster.settle();
}

#[test]
fn a_snapshot_that_takes_longer_than_the_silence_timeout_arrives_at_the_first_attempt() {
    let mut cluster = without_purged_entries::<Whole>();
    cluster.read_us = 25_000_000;
    cluster.start(3).expect("its disk is sound");
    cluster.pass(60_000_000);
    assert_eq!(cluster.member(3).status().snapshots_installed, 1);
    assert_eq!(cluster.chunks[&3], 1, "there was one transfer");
}

#[test]
fn the_window_bounds_the_chunks_sent_to_a_slow_receiver() {
    let options = Options { snapshot_bytes_per_second: 2_000, ..options() };
    let mut cluster = Cluster::<Streamed>::with(3, options);
    cluster.propose(3);
    cluster.kill(3);
    cluster.propose(60);
    cluster.pass(3_000_000);
    cluster.start(3).expect("its disk is sound");
    cluster.until("it begins", |cluster| cluster.chunks.contains_key(&3));
    let before = cluster.chunks[&3];
    cluster.pass(500_000);
    let sent = cluster.chunks[&3] - before;
    assert!(0 < sent && sent < 40, "{sent} chunks of some 50 bytes in half a second");
    cluster.settle();
}

/// Starts a slow transfer to member 3, in a cluster whose logs have only the allowance that grows
/// with the snapshot.
fn with_slow_transfer(size_hint: u64) -> Cluster<Streamed> {
    let options =
        Options { snapshot_bytes_per_second: 2_000, transfer_log_bytes_max: 0, ..options() };
    let mut cluster = Cluster::<Streamed>::with(3, options);
    cluster.disks.values().for_each(|disks| disks.machine.lock().size_hint = size_hint);
    cluster.propose(3);
    cluster.kill(3);
    cluster.propose(400);
    cluster.pass(3_000_000);
    cluster.start(3).expect("its disk is sound");
    cluster.until("half has come", |cluster| cluster.chunks.get(&3).is_some_and(|n| *n >= 200));
    cluster
}

#[test]
fn the_log_grows_with_a_snapshot_so_that_its_receiver_needs_no_second_one() {
    let mut cluster = with_slow_transfer(0);
    cluster.propose(7);
    cluster.settle();
    assert_eq!(cluster.member(3).status().snapshots_installed, 1);

    cluster.pass(3_000_000);
    let leader = cluster.leader().expect("all run");
    assert!(Index(405) < cluster.member(leader).status().last_purged.index, "it shrinks again");
}

#[test]
fn the_log_is_purged_if_it_outgrows_the_snapshot_that_it_is_kept_for() {
    let mut cluster = with_slow_transfer(0);
    cluster.propose(120);
    cluster.settle();
    assert_eq!(cluster.member(3).status().snapshots_installed, 2);
}

#[test]
fn a_snapshot_that_tells_its_size_is_kept_for_through_an_early_burst_of_writes() {
    let mut cluster = with_slow_transfer(1 << 20);
    cluster.propose(120);
    cluster.settle();
    assert_eq!(cluster.member(3).status().snapshots_installed, 1);
}

#[test]
fn a_member_with_a_slower_disk_than_the_quorum_saves_its_state_under_load() {
    let mut cluster = Cluster::<Whole>::new(3);
    cluster.propose(1);
    let follower = cluster.leader().unwrap() % 3 + 1;
    cluster.slow_disk = Some(follower);
    cluster.propose(1000);
    let saved = SavedState::load(&cluster.disks[&follower].states).expect("in memory");
    assert!(saved.is_some(), "its log can be purged");
}

#[test]
fn a_state_that_load_rejects_leaves_the_old_state_and_the_old_file() {
    let mut cluster = without_purged_entries::<Whole>();
    cluster.start(3).expect("its disk is sound");
    let disks = cluster.disks[&3].clone();
    disks.machine.lock().snapshots_to_reject = 1;
    cluster.until("it is rejected", |_| disks.machine.lock().snapshots_to_reject == 0);
    cluster.pass(100_000);
    assert!(cluster.member(3).machine().rows().len() <= 3);
    let applied = cluster.member(3).status().applied_state.applied.index;
    let saved = SavedState::load(&disks.states).expect("in memory");
    assert!(saved.as_ref().is_none_or(|saved| saved.applied <= applied));
    let files = disks.states.list().expect("in memory");
    assert_eq!(files.len(), usize::from(saved.is_some()), "the rejected file is gone: {files:?}");
    cluster.settle();
    assert_eq!(cluster.member(3).status().snapshots_installed, 1);
}

#[test]
fn a_sender_replaces_its_corrupted_file_and_slow_jobs_time_no_transfer_out() {
    let mut cluster = without_purged_entries::<Whole>();
    let leader = cluster.leader().expect("two of three run");
    let states = cluster.disks[&leader].states.clone();
    let file = states.open(&states.list().expect("in memory")[0]).expect("in memory");
    file.write_at(file.length().expect("in memory") - 1, &[b"?"]).expect("in memory");
    cluster.state_job_us = 25_000_000;
    cluster.start(3).expect("its disk is sound");
    cluster.pass(150_000_000);
    assert_eq!(cluster.member(3).status().snapshots_installed, 1);
    assert_eq!((cluster.chunks[&3], cluster.leader()), (1, Some(leader)), "one transfer");
    assert!(SavedState::load(&states).is_ok());
    cluster.settle();
}

#[test]
fn a_save_that_finds_the_disk_full_is_retried_without_further_commands() {
    let mut cluster = Cluster::<Whole>::new(3);
    cluster.is_full = true;
    cluster.propose(20);
    cluster.pass(3_000_000);
    assert_eq!(cluster.member(1).status().machine_durable, Index(0));
    cluster.is_full = false;
    cluster.pass(3_000_000);
    assert!(cluster.member(1).status().machine_durable > Index(20));
}

#[test]
fn a_large_state_is_saved_only_after_as_many_bytes_of_entries() {
    let mut cluster = Cluster::<Whole>::new(1);
    cluster.state_job_us = 0;
    let mut saves = std::collections::BTreeSet::new();
    for _ in 0..300 {
        cluster.propose(1);
        saves.insert(cluster.member(1).status().machine_durable);
    }
    // `save_after_bytes` alone would allow one for every few commands.
    assert!((3..30).contains(&saves.len()), "saved at {saves:?}");
}
