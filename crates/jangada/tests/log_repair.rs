//! Logs that were corrupted while their member was stopped, and their repair.

use crate::cluster::machines::Whole;
use crate::cluster::{Cluster, options};
use crate::single_member::{Harness, Journal, SELF, THREE, TWO, at, builder};
use jangada::driver::{Event, Log, LogBatch, MemoryLog};
use jangada::raw::Options;
use jangada_net::{PeerMessage, SnapshotMessage, SnapshotRefusal};
use jangada_raft::{Configuration, HardState, Index, LogIdRange, NodeId, Term, WriteNumber};
use jangada_wal::{Disk, File, MemoryDisk};

/// Three members whose state machines persist nothing, so that all is in their logs.
fn cluster() -> Cluster<Whole> {
    let options = Options { save_after_bytes: 1 << 30, ..options() };
    let mut cluster = Cluster::with(3, options);
    cluster.propose(20);
    cluster.settle();
    cluster
}

fn places(disk: &MemoryDisk, wanted: &[u8]) -> Vec<(String, u64)> {
    let mut found = Vec::new();
    for name in disk.list().expect("in memory") {
        let file = disk.open(&name).expect("in memory");
        let mut bytes = vec![0; file.length().expect("in memory") as usize];
        file.read_at(0, &mut bytes).expect("in memory");
        let at = bytes.windows(wanted.len()).enumerate().filter(|(_, window)| *window == wanted);
        found.extend(at.map(|(at, _)| (name.clone(), at as u64)));
    }
    found
}

fn flip(disk: &MemoryDisk, (name, at): &(String, u64)) {
    let file = disk.open(name).expect("in memory");
    let mut byte = [0];
    file.read_at(*at, &mut byte).expect("in memory");
    file.write_at(*at, &[&[byte[0] ^ 1]]).expect("in memory");
}

fn command(number: u64) -> Vec<u8> {
    format!("command {number:040}").into_bytes()
}

fn corrupt(cluster: &Cluster<Whole>, member: u64, numbers: impl IntoIterator<Item = u64>) {
    let disk = &cluster.disks[&member].log;
    for number in numbers {
        let places = places(disk, &command(number));
        assert!(!places.is_empty(), "command {number} is in the log of {member}");
        places.iter().for_each(|place| flip(disk, place));
    }
}

#[test]
fn corrupted_entries_are_repaired_from_peers_by_log_id() {
    let mut cluster = cluster();
    cluster.kill(3);
    corrupt(&cluster, 3, [4, 5, 6, 9]);
    cluster.propose(3);
    cluster.start(3).expect("the log IDs of its entries are known");
    cluster.settle();
    cluster.kill(3);
    cluster.start(3).unwrap();
    cluster.settle();
    assert_eq!(cluster.member(3).raft().recovering(), None, "nothing was given up");
}

#[test]
fn a_member_under_repair_ignores_consensus_but_serves_its_intact_entries() {
    let mut cluster = cluster();
    for id in 1..=3 {
        cluster.kill(id);
    }
    corrupt(&cluster, 1, [4]);
    corrupt(&cluster, 2, [7]);
    cluster.start(1).expect("the log IDs of its entries are known");
    cluster.pass(5_000_000);
    assert_eq!(cluster.leader(), None, "it does not campaign");
    assert_eq!(cluster.member(1).status().soft_state.term, cluster.member(1).raft().term());
    // Each of the two has what the other lacks.
    cluster.start(2).expect("the log IDs of its entries are known");
    cluster.propose(1);
    cluster.settle();
}

#[test]
fn entries_that_no_peer_holds_are_given_up_and_the_member_recovers() {
    let mut cluster = cluster();
    let leader = cluster.leader().unwrap();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    // The leader alone gets one more entry.
    others.iter().for_each(|id| cluster.kill(*id));
    cluster.propose_isolated(leader);
    cluster.kill(leader);
    corrupt(&cluster, leader, [21]);
    others.iter().for_each(|id| cluster.start(*id).expect("its disk is sound"));
    cluster.until("the others have a leader", |cluster| cluster.leader().is_some());
    cluster.start(leader).expect("the log IDs of its entries are known");
    cluster.settle();
    cluster.until("it has recovered", |c| c.member(leader).raft().recovering().is_none());
    cluster.kill(leader);
    cluster.start(leader).unwrap();
    assert_eq!(cluster.member(leader).raft().recovering(), None, "durably so");
    cluster.settle();
}

#[test]
fn entries_purged_by_reachable_peers_are_given_up() {
    let mut cluster = Cluster::<Whole>::with(5, Options { save_after_bytes: 1 << 30, ..options() });
    cluster.propose(20);
    cluster.settle();
    (1..=5).for_each(|id| cluster.kill(id));
    corrupt(&cluster, 4, [9]);
    cluster.options = options();
    (1..=3).for_each(|id| cluster.start(id).expect("its disk is sound"));
    cluster.propose(40);
    let is_purged =
        |c: &Cluster<Whole>| (1..=3).all(|id| c.member(id).status().last_purged.index.0 > 30);
    cluster.until("the log is purged", is_purged);
    cluster.start(4).expect("the log IDs of its entries are known");
    cluster.pass(10_000_000);
    assert_eq!(cluster.member(4).status().snapshots_installed, 1);
    cluster.start(5).expect("its disk is sound");
    cluster.settle();
}

#[test]
fn a_single_member_refuses_to_start_with_corrupted_entries() {
    let mut cluster = Cluster::<Whole>::with(1, Options { save_after_bytes: 1 << 30, ..options() });
    cluster.propose(5);
    cluster.kill(1);
    corrupt(&cluster, 1, [3]);
    let opened = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| cluster.start(1)));
    assert!(opened.is_err() || opened.is_ok_and(|started| started.is_err()), "the start fails");
}

const FOUR: NodeId = NodeId(4);

/// A log of `last` entries of term 1.
fn log_of(last: u64) -> MemoryLog {
    let batch = LogBatch {
        reset: None,
        number: WriteNumber(1),
        last: at(last, 1),
        hard_state: HardState { term: Term(1), vote: None },
        metadata: None,
        after: Index(0),
        entries: (1..=last).map(|index| builder(index, b"old").stamp(at(index, 1), 0)).collect(),
    };
    let mut log = MemoryLog::default();
    log.append(&batch).expect("in memory");
    log
}

/// A member of three with four entries, of which the third is corrupted. It is connected to the two
/// others, and to `FOUR`.
fn under_repair(configurations: Vec<(Index, Configuration)>) -> Harness {
    let range = LogIdRange::of_term(at(0, 0), Term(1), Index(4));
    let machine = Journal { has_snapshots: true, ..Journal::default() };
    let mut harness = Harness::start_changed(log_of(4), range, machine, |start| {
        start.faulty = vec![at(3, 1)];
        start.configurations = configurations;
    });
    harness.connect();
    harness.connect_to(FOUR);
    harness
}

/// All members that the log lists may have been replaced.
#[test]
fn a_member_under_repair_asks_a_leader_that_its_log_does_not_list() {
    let mut harness = under_repair(Vec::new());
    harness.sleep_until(1_000_000, FOUR, 2);
    let request = PeerMessage::EntriesRequest { first: at(3, 1), last: Index(3) };
    assert!(harness.sent_to(FOUR).any(|message| *message == request), "{:?}", harness.sent);
}

#[test]
fn a_configuration_that_is_given_up_with_corrupted_entries_is_no_longer_reported() {
    let three = Configuration::of_voters([SELF, TWO, THREE]);
    let with_learner = Configuration { learners: vec![FOUR], ..three.clone() };
    let mut harness = under_repair(vec![(Index(4), with_learner.clone())]);
    assert_eq!(*harness.member().status().configuration, with_learner);
    // A log in memory gives up nothing by itself, and only reports where it ends.
    harness.log = log_of(2);
    for from in [TWO, THREE, FOUR] {
        let (first, begins, entries) = (at(3, 1), Index(0), Vec::new());
        let message = PeerMessage::EntriesResponse { first, begins, entries };
        harness.step([Event::Received { from, message }]);
    }
    let status = harness.member().status();
    assert_eq!((status.is_recovering, status.last), (true, Index(2)));
    assert_eq!(*status.configuration, three);
}

/// Its consensus module receives nothing, and so could not learn of the snapshot.
#[test]
fn a_member_under_repair_refuses_a_snapshot() {
    let mut harness = under_repair(Vec::new());
    harness.sent.clear();
    let message = PeerMessage::Snapshot(SnapshotMessage::Offer { transfer: 1, term: Term(1) });
    harness.step([Event::Received { from: TWO, message }]);
    let refused = SnapshotMessage::Refused { transfer: 1, reason: SnapshotRefusal::Busy };
    assert!(harness.sent.contains(&(TWO, PeerMessage::Snapshot(refused))), "{:?}", harness.sent);
}
