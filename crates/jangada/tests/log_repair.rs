//! Logs that were corrupted while their member was stopped, and their repair.

use crate::cluster::machines::Whole;
use crate::cluster::{Cluster, options};
use jangada::raw::Options;
use jangada::wal::{Disk, File, MemoryDisk};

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
