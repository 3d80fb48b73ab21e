//! Honest mistakes in a program's second build. None may change acknowledged data without a sign.
//! Two builds are two types that take turns on one directory.

use std::collections::HashMap;
use std::time::Duration;

use jangada::{Context, Node, NodeError, ProposeError, ReadError, StateMachine};
use serde::{Deserialize, Serialize};

use crate::applications::machines::{Cluster, until};

fn try_start<S: StateMachine + Default>(cluster: &Cluster, id: u64) -> Result<Node<S>, NodeError> {
    let config = cluster.builder(id).retained_log_bytes(1 << 30).build().unwrap();
    Node::start(config, S::default()).wait()
}

fn start<S: StateMachine + Default>(cluster: &Cluster, id: u64) -> Node<S> {
    try_start(cluster, id).unwrap()
}

/// A member that has no time to save its state when it stops, as in a crash.
fn start_hasty<S: StateMachine + Default>(cluster: &Cluster, id: u64) -> Node<S> {
    let config = cluster.builder(id).stop_timeout(Duration::ZERO).build().unwrap();
    Node::start(config, S::default()).wait().unwrap()
}

fn propose<S: StateMachine>(node: &Node<S>, command: S::Command) -> S::Reply {
    node.handle().session().wait().unwrap().propose(command).wait().unwrap()
}

fn read<S: StateMachine, T: Send + 'static>(node: &Node<S>, query: fn(&S) -> T) -> T {
    until("a read", || node.handle().read(query).wait().ok())
}

fn await_divergence<S: StateMachine>(nodes: &[Node<S>]) {
    for node in nodes {
        until("a divergence", || node.handle().status().is_diverged.then_some(()));
        assert_eq!(node.handle().read(|_| ()).wait(), Err(ReadError::Quarantined));
    }
}

/// Waits until the cluster has this program's feature level, from which replays are checked.
fn await_level<S: StateMachine>(node: &Node<S>) {
    let level = || node.handle().raw().status().applied_state.versions().feature_level;
    until("the level", || (level() == jangada::raw::FEATURE_LEVEL).then_some(()));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Account<const LIMIT: u64>(u64);

impl<const LIMIT: u64> StateMachine for Account<LIMIT> {
    type Command = u64;
    type Reply = Option<u64>;

    fn apply(&mut self, deposit: u64, _: &Context) -> Option<u64> {
        assert!(deposit != u64::MAX, "too much");
        self.0 += (deposit <= LIMIT).then_some(deposit)?;
        Some(self.0)
    }
}

fn deposit(nodes: &[Node<Account<1000>>]) {
    nodes.iter().for_each(await_level);
    for _ in 0..10 {
        propose(&nodes[0], 800).unwrap();
    }
    assert!(nodes.iter().all(|node| read(node, |account| account.0) == 8000));
}

#[test]
fn after_an_orderly_stop_a_lower_limit_changes_nothing() {
    let cluster = Cluster::new();
    let old = [1, 2, 3].map(|id| start(&cluster, id));
    deposit(&old);
    drop(old);
    let new = [1, 2, 3].map(|id| start::<Account<500>>(&cluster, id));
    assert!(new.iter().all(|node| read(node, |account| account.0) == 8000));
    assert_eq!(propose(&new[0], 800), None);
}

#[test]
fn a_follower_whose_replay_differs_serves_only_once_the_majority_has_repaired_it() {
    let cluster = Cluster::new();
    let mut old = Vec::from([1, 2, 3].map(|id| start_hasty(&cluster, id)));
    deposit(&old);
    drop(old.pop());
    let new = start::<Account<500>>(&cluster, 3);
    assert_eq!(read(&new, |account| account.0), 8000);
    assert_eq!(new.handle().status().snapshots_installed, 1);
}

#[test]
fn members_whose_replays_all_differ_keep_their_data_until_the_change_is_accepted() {
    let cluster = Cluster::new();
    deposit(&[1, 2, 3].map(|id| start_hasty(&cluster, id)));
    await_divergence(&[1, 2, 3].map(|id| start::<Account<500>>(&cluster, id)));

    let old = [1, 2, 3].map(|id| start_hasty::<Account<1000>>(&cluster, id));
    assert!(old.iter().all(|node| read(node, |account| account.0) == 8000));
    drop(old);

    let new = [1, 2, 3].map(|id| start::<Account<500>>(&cluster, id));
    await_divergence(&new);
    assert_eq!(new[1].handle().trust_state().wait(), Ok(()));
    assert!(new.iter().all(|node| read(node, |account| account.0) == 0));
}

/// An account whose replies show nothing. Its balance is its length.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Quiet<const LIMIT: usize>(String);

impl<const LIMIT: usize> StateMachine for Quiet<LIMIT> {
    type Command = usize;
    type Reply = ();

    fn apply(&mut self, deposit: usize, _: &Context) {
        self.0 += &"x".repeat(if deposit <= LIMIT { deposit } else { 0 });
    }
}

/// Deposits 800, and waits until each member's replay mark has a digest of the result.
fn deposit_quietly(nodes: &[Node<Quiet<1000>>]) {
    nodes.iter().for_each(await_level);
    propose(&nodes[0], 800);
    for node in nodes {
        until("a digest", || (node.handle().metrics().state_bytes >= 800).then_some(()));
    }
    propose(&nodes[0], 0);
    assert!(nodes.iter().all(|node| read(node, |account| account.0.len()) == 800));
}

#[test]
fn a_follower_whose_replay_differs_in_no_reply_serves_no_wrong_read() {
    let cluster = Cluster::new();
    let mut old = Vec::from([1, 2, 3].map(|id| start_hasty(&cluster, id)));
    deposit_quietly(&old);
    drop(old.pop());
    let new = start::<Quiet<500>>(&cluster, 3);
    assert_eq!(read(&new, |account| account.0.len()), 800);
}

#[test]
fn a_majority_whose_replay_differs_in_no_reply_does_not_overwrite_the_right_member() {
    let cluster = Cluster::new();
    let mut old = Vec::from([1, 2, 3].map(|id| start_hasty(&cluster, id)));
    deposit_quietly(&old);
    old.truncate(1);
    let new = [2, 3].map(|id| start::<Quiet<500>>(&cluster, id));
    await_divergence(&new);
    await_divergence(&old);

    assert_eq!(old[0].handle().trust_state().wait(), Ok(()));
    assert!(new.iter().all(|node| read(node, |account| account.0.len()) == 800));
}

#[test]
fn a_single_member_whose_replay_differs_in_no_reply_keeps_its_data() {
    let cluster = Cluster::of(1);
    deposit_quietly(&[start_hasty(&cluster, 1)]);
    await_divergence(&[start::<Quiet<500>>(&cluster, 1)]);
    assert_eq!(read(&start::<Quiet<1000>>(&cluster, 1), |account| account.0.len()), 800);
}

#[test]
fn a_snapshot_on_demand_ends_the_replay_and_shows_in_the_status() {
    let cluster = Cluster::of(1);
    let old = [start_hasty(&cluster, 1)];
    deposit(&old);
    let applied = old[0].handle().applied_index();
    assert!(old[0].handle().status().saved < applied);
    assert!(old[0].handle().snapshot().wait().unwrap() >= applied);
    assert!(old[0].handle().status().saved >= applied);

    let metrics = old[0].handle().metrics();
    assert!(metrics.proposals.count >= 10 && metrics.state_bytes > 0, "{metrics:?}");
    assert!(metrics.to_prometheus().contains("jangada_raft_command_version 1\n"));
    drop(old);
    assert_eq!(read(&start::<Account<500>>(&cluster, 1), |account| account.0), 8000);
}

#[test]
fn a_panic_names_its_entry() {
    let cluster = Cluster::of(1);
    let node = start::<Account<1000>>(&cluster, 1);
    await_level(&node);
    assert_eq!(node.handle().propose(u64::MAX).wait(), Err(ProposeError::Stopped));
    let exit = node.stopped().wait().to_string();
    assert!(exit.contains("too much (while applying entry "), "{exit}");
}

#[test]
fn states_that_differ_in_no_reply_stop_all_members_until_one_is_named() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Cache(HashMap<u64, u64>);
    impl StateMachine for Cache {
        type Command = u64;
        type Reply = ();

        fn apply(&mut self, count: u64, _: &Context) {
            self.0.extend((0..count).map(|key| (key, key)));
            self.0 = self.0.drain().step_by(2).collect();
        }
    }
    let cluster = Cluster::new();
    let nodes = [1, 2, 3].map(|id| start::<Cache>(&cluster, id));
    nodes.iter().for_each(await_level);
    let _ = nodes[0].handle().propose(200).wait();
    await_divergence(&nodes);

    assert_eq!(nodes[2].handle().trust_state().wait(), Ok(()));
    let caches = nodes.each_ref().map(|node| read(node, |cache| cache.0.clone()));
    assert!(caches.iter().all(|cache| *cache == caches[2] && cache.len() == 100));
    assert_eq!(nodes[2].handle().status().snapshots_installed, 0);
}

/// A lock with these fields besides its count. A command sets them all.
macro_rules! lock {
    ($name:ident, $version:literal, $dropped:expr $(, $field:ident = $default:literal)*) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct $name {
            count: u64,
            $(#[serde(default = $default)] $field: Option<u64>,)*
        }

        impl StateMachine for $name {
            type Command = $name;
            type Reply = ();

            const COMMAND_VERSION: u16 = $version;
            const DROPPED_FIELDS: &[&str] = $dropped;

            fn apply(&mut self, command: $name, _: &Context) {
                self.count += command.count;
                $(self.$field = command.$field.or(self.$field);)*
            }
        }
    };
}

fn seven() -> Option<u64> {
    Some(7)
}

lock!(Plain, 1, &[]);
lock!(Owned, 1, &[], owner = "Option::default");
lock!(Renamed, 1, &[], holder = "Option::default");
lock!(Dropping, 2, &["owner"]);
lock!(Later, 2, &[], limit = "seven");

#[test]
fn a_renamed_field_stops_the_load_and_one_that_is_dropped_on_purpose_does_not() {
    let cluster = Cluster::of(1);
    propose(&start::<Owned>(&cluster, 1), Owned { count: 1, owner: Some(5) });
    let error = try_start::<Renamed>(&cluster, 1).map(drop).unwrap_err().to_string();
    assert!(error.contains("the field `owner` has a value"), "{error}");
    assert_eq!(read(&start::<Dropping>(&cluster, 1), |lock| lock.count), 1);
}

#[test]
fn a_build_that_still_has_a_field_refuses_a_state_from_which_it_was_dropped() {
    let cluster = Cluster::new();
    let mut old = Vec::from([1, 2, 3].map(|id| start::<Owned>(&cluster, id)));
    old.iter().for_each(await_level);
    propose(&old[2], Owned { count: 1, owner: Some(5) });
    drop(old.pop());
    propose(&start::<Dropping>(&cluster, 3), Dropping { count: 1 });
    let error = try_start::<Owned>(&cluster, 3).map(drop).unwrap_err().to_string();
    assert!(error.contains("has dropped the field \"owner\""), "{error}");
}

#[test]
fn an_added_field_quarantines_nobody_and_stops_an_old_member_only_with_a_value() {
    let cluster = Cluster::new();
    let old = [1, 2].map(|id| start::<Plain>(&cluster, id));
    let new = start::<Owned>(&cluster, 3);
    await_level(&new);
    propose(&new, Owned { count: 1, owner: None });
    until("a comparison", || (new.handle().metrics().state_bytes > 0).then_some(()));
    assert_eq!(read(&new, |lock| lock.count), 1);
    assert_eq!(new.handle().status().snapshots_installed, 0);

    let _ = old[0].handle().transfer_leadership(Some(jangada::NodeId(3))).wait();
    let _ = new.handle().propose(Owned { count: 1, owner: Some(5) }).wait();
    let exit = until("a stop", || old.iter().find(|node| node.handle().is_stopped()));
    let exit = exit.stopped().wait().to_string();
    assert!(exit.contains("the field `owner` has a value"), "{exit}");
}

#[test]
fn a_build_with_a_higher_version_and_a_filled_default_can_be_rolled_back() {
    let cluster = Cluster::new();
    let mut old = Vec::from([1, 2, 3].map(|id| start::<Plain>(&cluster, id)));
    old.iter().for_each(await_level);
    propose(&old[2], Plain { count: 1 });
    drop(old.pop());

    let new = start::<Later>(&cluster, 3);
    propose(&old[0], Plain { count: 1 });
    assert_eq!(read(&new, |lock| (lock.count, lock.limit)), (2, Some(7)));
    assert_eq!(new.handle().status().snapshots_installed, 0);
    drop(new);
    assert_eq!(read(&start::<Plain>(&cluster, 3), |lock| lock.count), 2);
}

#[test]
fn a_large_state_that_reads_back_as_another_is_not_saved_unless_the_program_opts_out() {
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Job {
        Waiting { input: String },
        Done { input: String, result: u64 },
    }
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Jobs<const LIMIT: u64>(Vec<Job>);
    impl<const LIMIT: u64> StateMachine for Jobs<LIMIT> {
        type Command = usize;
        type Reply = ();

        const READ_BACK_BYTES_MAX: u64 = LIMIT;

        fn apply(&mut self, count: usize, _: &Context) {
            self.0 = vec![Job::Done { input: "x".repeat(1 << 20), result: 1 }; count];
        }
    }
    fn save<const LIMIT: u64>() -> Result<(), String> {
        let cluster = Cluster::of(1);
        let node = start::<Jobs<LIMIT>>(&cluster, 1);
        propose(&node, 40);
        node.handle().snapshot().wait().map(drop).map_err(|_| node.stopped().wait().to_string())
    }
    let error = save::<{ u64::MAX }>().unwrap_err();
    assert!(error.contains("reads back as another value"), "{error}");
    assert_eq!(save::<0>(), Ok(()));
}
