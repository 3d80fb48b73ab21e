//! A follower stops after it has applied entries that its own log has not written yet.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use jangada::raw::{ApplyResult, Entry, Node, Placement, StateMachine};
use jangada_raft::Index;

use super::{Cluster, eventually};
use crate::journals::propose;

/// Records up to where it may persist its state.
#[derive(Clone, Default)]
struct Durable(Arc<AtomicU64>);

impl StateMachine for Durable {
    type Reply = ();

    fn placement(&self) -> Placement {
        Placement::Inline
    }

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<()>>) {
        results.extend(commands.iter().map(|_| ApplyResult { reply: (), digest: 0 }));
    }

    fn log_durable(&mut self, index: Index) {
        self.0.store(index.0, Ordering::Relaxed);
    }
}

/// Returns how many applied entries the state machine may not persist after the stop.
fn stop_ahead_of_the_log(is_full: bool) -> u64 {
    let (cluster, durable) = (Cluster::of(3), Durable::default());
    let start = |id, machine| {
        let mut config = cluster.config(id);
        // An election would wait for the stalled log.
        config.options.election_timeout_us = 3_000_000;
        // The first two begin the cluster, so that the third follows.
        config.witnesses = None;
        Node::start(config, machine).wait().unwrap()
    };
    let others = [1, 2].map(|id| start(id, Durable::default()));
    propose(&others[0], b"elects a leader");
    let follower = start(3, durable.clone());
    let applied = || follower.metrics().applied_index.0;
    propose(&follower, b"catches up");
    eventually("a write", || (applied() <= durable.0.load(Ordering::Relaxed)).then_some(()));

    let mut stalled = cluster.stores[2].lock();
    propose(&follower, b"is being written");
    propose(&follower, b"waits for the next batch");
    follower.handle().stop();
    eventually("requests fail", || follower.handle().is_stopped().then_some(()));
    let applied = applied();
    stalled.is_full = is_full;
    drop(stalled);
    follower.stop().wait().expect("an orderly end");

    let durable = durable.0.load(Ordering::Relaxed);
    assert!(cluster.stores[2].lock().entries.contains_key(&durable));
    applied.saturating_sub(durable)
}

#[test]
fn a_stop_makes_all_applied_entries_durable() {
    assert_eq!(stop_ahead_of_the_log(false), 0);
}

#[test]
fn a_stop_does_not_wait_for_a_full_disk() {
    assert!(stop_ahead_of_the_log(true) >= 2);
}
