//! State machines that are durable by themselves.

use std::sync::{Arc, Mutex};

use jangada::NodeId;
use jangada::raw::{Durable, Node, SessionCommand};

use crate::machines::{Cluster, OnDisk, Running, session, sum, until};

/// Proposes until the logs of `nodes` no longer hold their present entries.
fn purge(nodes: &[Running<OnDisk>]) {
    let session = session(&nodes[0]);
    let last = nodes[0].handle().status().last;
    until("a purge", || {
        session.propose(&[1; 20_000]).wait().expect("the session lasts");
        nodes.iter().all(|node| last < node.handle().status().last_purged.index).then_some(())
    });
}

#[test]
fn a_restart_applies_the_commands_after_the_last_synced_mark_once() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all::<OnDisk>();
    purge(&nodes);
    let expected = session(&nodes[1]).propose(b"after the last sync").wait();
    drop(nodes);
    for node in &cluster.start_all::<OnDisk>() {
        assert_eq!(Ok(sum(node)), expected);
    }
}

#[test]
fn a_member_that_lags_or_has_lost_its_state_receives_a_checkpoint() {
    let cluster = Cluster::new();
    let mut nodes = cluster.start_all::<OnDisk>();
    for loses_state in [false, true] {
        drop(nodes.pop());
        purge(&nodes);
        if loses_state {
            std::fs::remove_dir_all(cluster.state_directory(3)).expect("a sound disk");
        }
        nodes.push(cluster.start(3));
        assert_eq!(sum(&nodes[2]), sum(&nodes[0]));
        assert!(nodes[2].handle().status().snapshots_installed > 0);
    }
    let expected = session(&nodes[2]).propose(b"after the snapshot").wait();
    drop(nodes);
    for id in 1..=3 {
        let entries = std::fs::read_dir(cluster.state_directory(id)).expect("a sound disk");
        let directories = entries.flatten().filter(|entry| entry.path().is_dir());
        assert_eq!(directories.count(), 1, "checkpoints and old states are removed");
    }
    for node in &cluster.start_all::<OnDisk>() {
        assert_eq!(Ok(sum(node)), expected);
    }
}

#[test]
fn a_committed_entry_is_not_applied_before_the_own_log_holds_it() {
    let cluster = Cluster::new();
    let gate = Arc::new(Mutex::new(()));
    let (mut config, observed) = (cluster.config(1), gate.clone());
    config.sync_observer = Some(Box::new(move |_, _| drop(observed.lock())));
    let slow = Node::start(config, cluster.machine::<OnDisk>(1)).expect("the member starts");
    let others = [2, 3].map(|id| cluster.start::<OnDisk>(id));
    until("leadership", || slow.handle().transfer_leadership(Some(NodeId(1))).wait().ok());
    let _session = session(&slow);

    // The first command may meet a sync that has been observed already.
    let closed = gate.lock().expect("no thread panics");
    let plain = || SessionCommand::Plain(b"1").encode();
    until("two commands", || {
        let _ = others[0].handle().propose_buffer(plain(), 1).wait();
        (sum(&others[0]) >= 2).then_some(())
    });
    let committed = others[0].handle().status().applied_state.applied.index;
    let status = slow.handle().status();
    assert!(status.applied_state.applied.index < committed, "{status:?}");
    drop(closed);
    assert_eq!(sum(&slow), sum(&others[0]));
}

#[test]
fn two_processes_cannot_use_one_directory() {
    let cluster = Cluster::new();
    let _first = cluster.machine::<OnDisk>(1);
    let second: Result<OnDisk, _> =
        Durable::open(cluster.state_directory(1), |_| panic!("the lock comes first"));
    assert!(second.is_err());
}
