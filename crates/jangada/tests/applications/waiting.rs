//! Waiting for a condition, and timers. `docs/library/waiting.md` shows this state machine.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use jangada::{ChangedKeys, Context, Node, NodeId, ReadError, StateMachine};
use serde::{Deserialize, Serialize};

use crate::applications::machines::{Cluster, until};

/// For each lock that is held, the time at which it ends.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Locks {
    ends: BTreeMap<String, SystemTime>,
    /// For each release, its index and its time.
    releases: Vec<(u64, SystemTime)>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Take(String, Duration),
    Release(String),
}

impl StateMachine for Locks {
    type Command = Command;
    type Reply = Option<SystemTime>;

    fn apply(&mut self, command: Command, context: &Context) -> Option<SystemTime> {
        match command {
            Command::Take(name, time) => {
                Some(*self.ends.entry(name).or_insert(context.time + time))
            }
            Command::Release(name) => {
                self.releases.push((context.index.0, context.time));
                self.ends.remove(&name)
            }
        }
    }

    fn next_timer(&self, _: u16) -> Option<(SystemTime, Command)> {
        let (name, end) = self.ends.iter().min_by_key(|(_, end)| **end)?;
        Some((*end, Command::Release(name.clone())))
    }

    fn changed_keys(command: &Command, keys: &mut ChangedKeys) {
        let (Command::Take(name, _) | Command::Release(name)) = command;
        keys.add(name);
    }
}

const LONG: Duration = Duration::from_secs(3600);

fn start(cluster: &Cluster, id: u64) -> Node<Locks> {
    Node::start(cluster.config(id), Locks::default()).wait().unwrap()
}

fn propose(node: &Node<Locks>, command: Command) -> Option<SystemTime> {
    node.handle().session().wait().unwrap().propose(command).wait().unwrap()
}

/// Begins to wait until the lock is free. Also returns how often the condition has run.
fn wait_until_free(
    node: &Node<Locks>,
    name: &'static str,
) -> (jangada::NodeFuture<Result<(), ReadError>>, Arc<AtomicU64>) {
    let asked = Arc::new(AtomicU64::new(0));
    let counter = asked.clone();
    let waiting = node.handle().wait_for_key(name, move |locks: &Locks| {
        counter.fetch_add(1, Ordering::SeqCst);
        (!locks.ends.contains_key(name)).then_some(())
    });
    until("the first look", || (asked.load(Ordering::SeqCst) > 0).then_some(()));
    (waiting, asked)
}

#[test]
fn a_timer_fires_once_at_the_same_place_on_all_members_also_after_a_restart() {
    let cluster = Cluster::new();
    let nodes = [1, 2, 3].map(|id| start(&cluster, id));
    let end = propose(&nodes[0], Command::Take("a".into(), Duration::from_secs(2))).unwrap();
    drop(nodes);

    let nodes = [1, 2, 3].map(|id| start(&cluster, id));
    let released = |locks: &Locks| locks.ends.is_empty().then(|| locks.releases.clone());
    let seen = nodes
        .each_ref()
        .map(|node| until("a release", || node.handle().wait_for(released).wait().ok()));
    assert!(matches!(seen[0][..], [(_, time)] if time >= end), "{seen:?}");
    assert!(seen.iter().all(|releases| *releases == seen[0]), "{seen:?}");
}

#[test]
fn a_wait_looks_only_at_its_key_and_outlasts_a_change_of_leader() {
    let cluster = Cluster::new();
    let nodes = [1, 2, 3].map(|id| start(&cluster, id));
    propose(&nodes[0], Command::Take("a".into(), LONG));
    let (waiting, asked) = wait_until_free(&nodes[0], "a");
    let (dropped, asked_dropped) = wait_until_free(&nodes[0], "a");
    nodes[0].handle().read(|_| ()).wait().unwrap();
    drop(dropped);
    assert_eq!(Arc::strong_count(&asked_dropped), 1, "the member has dropped the condition");

    for id in [2, 3] {
        until("a transfer", || nodes[0].handle().transfer_leadership(Some(NodeId(id))).wait().ok());
        propose(&nodes[0], Command::Take(id.to_string(), LONG));
    }
    propose(&nodes[1], Command::Release("a".into()));
    assert_eq!(waiting.wait(), Ok(()));
    assert_eq!(asked.load(Ordering::SeqCst), 2);
}

#[test]
fn a_wait_ends_with_the_quorum_and_with_its_member() {
    let cluster = Cluster::new();
    let [own, others @ ..] = [1, 2, 3].map(|id| start(&cluster, id));
    propose(&own, Command::Take("a".into(), LONG));
    let (stopped, _) = wait_until_free(&others[0], "a");
    let (cut_off, _) = wait_until_free(&own, "a");
    drop(others);
    assert_eq!(stopped.wait(), Err(ReadError::Stopped));
    assert_eq!(cut_off.wait(), Err(ReadError::NoLeader));
}
