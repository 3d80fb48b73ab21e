//! The configuration, start and stop of a node or a host, joining, and membership changes.

use std::fs::File;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use jangada::MemberRole::{Joining, Learner, Voter};
use jangada::replica::Replica;
use jangada::{
    Config, ConfigBuilder, ConfigError, Context, GroupId, Groups, IntoReplica, MemberError,
    MemberRole, Node, NodeError, NodeErrorKind, NodeExit, NodeId, StateMachine, StorageError, raw,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

/// The command at which a counter panics.
const POISON: u64 = u64::MAX;

impl StateMachine for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64, _: &Context) -> u64 {
        assert!(amount != POISON, "cannot add {amount}");
        self.0 += amount;
        self.0
    }
}

/// A counter whose storage opens once it is told to, and fails if the sender is dropped.
struct Gated(mpsc::Receiver<()>);

impl IntoReplica for Gated {
    type Machine = Counter;

    fn into_replica(self) -> Result<Replica<Counter>, StorageError> {
        self.0.recv()?;
        Counter::default().into_replica()
    }
}

/// Addresses and directories for the members 1 to 5, of which the first `founders` found a cluster.
struct Cluster {
    founders: u64,
    addresses: [String; 5],
    folder: tempfile::TempDir,
}

impl Cluster {
    fn of(founders: u64) -> Cluster {
        let addresses = [(); 5].map(|()| crate::journals::free_address());
        Cluster { founders, addresses, folder: tempfile::tempdir().unwrap() }
    }

    fn address(&self, id: u64) -> &str {
        &self.addresses[id as usize - 1]
    }

    /// The same for every start. Members that join do not know the cluster ID.
    fn builder(&self, id: u64) -> ConfigBuilder {
        let builder = Config::builder(NodeId(id), self.folder.path().join(id.to_string()))
            .election_timeout(Duration::from_millis(500))
            .request_timeout(HANG)
            .snapshot_after_bytes(1000);
        if id > self.founders {
            return builder.address(self.address(id)).join(self.address(1));
        }
        builder.cluster_id(7).members((1..=self.founders).map(|id| (NodeId(id), self.address(id))))
    }

    fn config(&self, id: u64) -> Config {
        self.builder(id).build().unwrap()
    }

    fn start(&self, id: u64) -> Node<Counter> {
        Node::start(self.config(id), Counter::default()).wait().unwrap()
    }

    fn start_founders(&self) -> Vec<Node<Counter>> {
        (1..=self.founders).map(|id| self.start(id)).collect()
    }
}

/// Only ends a step that hangs.
const HANG: Duration = Duration::from_secs(60);

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + HANG;
    while !holds() {
        assert!(Instant::now() < deadline, "it never happened that {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn add(node: &Node<Counter>, amount: u64) -> u64 {
    node.handle().session().wait().unwrap().propose(amount).wait().unwrap()
}

fn roles(node: &Node<Counter>) -> Vec<(u64, MemberRole)> {
    node.handle().members().iter().map(|member| (member.id.0, member.role)).collect()
}

/// The position of a node that believes that it leads.
fn leader(nodes: &[Node<Counter>]) -> usize {
    let mut at = None;
    until("a member leads", || {
        at = nodes.iter().position(|node| node.handle().status().is_leader);
        at.is_some()
    });
    at.unwrap()
}

#[test]
fn build_rejects_missing_and_contradictory_settings() {
    let new = || Config::builder(NodeId(1), "unused");
    let founder = |members: &[(u64, &str)]| {
        new().members(members.iter().map(|(id, address)| (NodeId(*id), *address)))
    };
    let alone = || founder(&[(1, "a:1")]);
    let millis = Duration::from_millis;
    for (builder, expected) in [
        (new(), "no cluster is given"),
        (new().address("a:1"), "no cluster is given"),
        (new().join("b:1"), "call `address`"),
        (new().address("a:1").join("a:1"), "cannot join itself"),
        (new().address("a:1").join("b"), "\"b\": write it as host:port"),
        (alone().join("b:1"), "both `members` and `join`"),
        (alone().address("b:1"), "at another address"),
        (founder(&[(2, "b:1")]), "member 1 is not among the members"),
        (founder(&[(1, "a:1"), (1, "b:1")]), "member 1 is listed twice"),
        (founder(&[(1, "a:1"), (2, "a:1")]), "a:1 is listed twice"),
        (founder(&[(1, "a:0")]), "a port from 1"),
        (founder(&[(1, "https://a:1")]), "call `tls`"),
        (alone().event_threads(0), "`event_threads` is 0; choose 1 to 64"),
        (alone().request_timeout(Duration::ZERO), "`request_timeout` is 0ns"),
        (alone().heartbeat_interval(millis(600)), "`election_timeout` of 1s"),
    ] {
        let error: ConfigError = builder.build().expect_err(expected);
        assert!(error.to_string().contains(expected), "{error}");
    }
    // The heartbeat interval follows the timeout.
    alone().election_timeout(millis(50)).build().unwrap();
}

#[tokio::test]
async fn start_leaves_the_executor_free_and_stop_releases_the_directory() {
    let cluster = Cluster::of(1);
    let (open, gate) = mpsc::channel();
    // This runtime has one thread, so a start that blocked it would never be told to go on.
    let starting = Node::start(cluster.config(1), Gated(gate));
    let (node, ()) = tokio::join!(biased; starting, async { open.send(()).unwrap() });
    let node = node.unwrap();
    assert_eq!(node.handle().propose(42).await, Ok(42));
    assert!(cluster.folder.path().join("1/log").is_dir());
    let second = Node::start(cluster.config(1), Counter::default()).await;
    assert!(matches!(&second, Err(error) if error.kind() == NodeErrorKind::InUse), "{second:?}");

    let waiting = [(); 2].map(|()| tokio::spawn(node.stopped()));
    node.stop().await.unwrap();
    for task in waiting {
        assert!(matches!(task.await, Ok(NodeExit::Requested)));
    }
    let node = Node::start(cluster.config(1), Counter::default()).await.unwrap();
    assert_eq!(node.handle().read(|counter| counter.0).await, Ok(42));
}

#[test]
fn dropping_a_node_stops_it() {
    let cluster = Cluster::of(1);
    let node = cluster.start(1);
    let (handle, stopped) = (node.handle().clone(), node.stopped());
    drop(node);
    assert!(handle.is_stopped());
    assert!(matches!(stopped.wait(), NodeExit::Requested));
    cluster.start(1).stop().wait().unwrap();
}

#[test]
fn stopped_and_stop_report_a_panic_with_its_message() {
    let cluster = Cluster::of(1);
    let node = cluster.start(1);
    node.handle().propose(POISON).wait().unwrap_err();
    for exit in [node.stopped().wait(), node.stop().wait().unwrap_err()] {
        let NodeExit::Panicked(message) = exit else { panic!("{exit:?}") };
        assert!(message.starts_with(&format!("cannot add {POISON} (while applying entry ")));
    }
    // The directory and the address are free again.
    drop(cluster.start(1));
}

#[test]
fn restore_starts_a_new_cluster_from_a_backup_and_only_in_an_empty_directory() {
    let (old, new) = (Cluster::of(1), Cluster::of(1));
    let (node, path) = (old.start(1), old.folder.path().join("backup"));
    add(&node, 40);
    node.handle().backup(File::create(&path).unwrap()).wait().unwrap();
    let restore = || {
        let config = new.builder(1).cluster_id(8).build().unwrap();
        Node::restore(config, File::open(&path).unwrap(), Counter::default()).wait()
    };
    assert_eq!(add(&restore().unwrap(), 2), 42);
    assert!(matches!(restore(), Err(error) if error.kind() == NodeErrorKind::NotEmpty));
}

/// Counts how often it has loaded a state.
struct Loads(u64);

impl StateMachine for Loads {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): (), _: &Context) {}
}

impl jangada::Snapshot for Loads {
    fn view(&self) -> jangada::SnapshotView {
        jangada::SnapshotView::new(|_| Ok(()))
    }

    fn load(&mut self, _: &mut dyn std::io::Read) -> std::io::Result<()> {
        self.0 += 1;
        Ok(())
    }
}

#[test]
fn a_restore_loads_the_state_only_once() {
    let (old, new) = (Cluster::of(1), Cluster::of(1));
    let node = Node::start(old.config(1), Loads(0)).wait().unwrap();
    node.handle().session().wait().unwrap().propose(()).wait().unwrap();
    let path = old.folder.path().join("backup");
    node.handle().backup(File::create(&path).unwrap()).wait().unwrap();
    let node = Node::restore(new.config(1), File::open(&path).unwrap(), Loads(0)).wait().unwrap();
    assert_eq!(node.handle().read(|loads| loads.0).wait(), Ok(1));
}

#[test]
fn a_member_joins_by_snapshot_and_all_restart_with_their_first_configurations() {
    let cluster = Cluster::of(1);
    let first = cluster.start(1);
    let starting = Node::start(cluster.config(2), Counter::default());
    let mut count = 0;
    until("the log is purged", || {
        count = add(&first, 1);
        first.handle().status().purged.0 > 0
    });
    first.handle().add_member(NodeId(2), cluster.address(2)).wait().unwrap();
    assert_eq!(roles(&first), [(1, Voter), (2, Voter)]);
    let second = starting.wait().unwrap();
    assert_eq!(add(&second, 1), count + 1);
    assert!(second.handle().status().snapshots_installed > 0);
    assert_eq!(second.handle().add_member(NodeId(2), cluster.address(2)).wait(), Ok(()));

    drop((first, second));
    // Nobody answers at the address to join.
    let second = cluster.start(2);
    let first = cluster.start(1);
    assert_eq!(add(&first, 1), count + 2);
    assert_eq!(add(&second, 1), count + 3);
    assert_eq!(roles(&first), [(1, Voter), (2, Voter)]);
}

#[test]
fn a_first_start_that_ended_before_it_had_a_log_is_repeated_without_a_peer() {
    let cluster = Cluster::of(1);
    let first = cluster.start(1);
    first.handle().add_learner(NodeId(2), cluster.address(2)).wait().unwrap();
    let (_, closed) = mpsc::channel();
    let failed = Node::start(cluster.config(2), Gated(closed)).wait();
    let error = failed.unwrap_err();
    assert!(matches!(error.raw(), raw::NodeError::Storage(_)), "{error:?}");
    assert_eq!(error.kind(), NodeErrorKind::StateMachine);
    drop(first);

    let second = cluster.start(2);
    let _first = cluster.start(1);
    assert_eq!(add(&second, 1), 1);
    assert_eq!(roles(&second), [(1, Voter), (2, Learner)]);
    second.handle().add_member(NodeId(2), cluster.address(2)).wait().unwrap();
    assert_eq!(roles(&second), [(1, Voter), (2, Voter)]);
}

#[test]
fn dropping_a_start_that_waits_to_join_ends_it() {
    let cluster = Cluster::of(1);
    let (open, gate) = mpsc::channel();
    drop(Node::start(cluster.config(2), Gated(gate)));
    until("the start drops its state machine", || open.send(()).is_err());
    assert!(!cluster.folder.path().join("2").exists());
}

#[test]
fn joining_a_cluster_with_another_id_fails() {
    let cluster = Cluster::of(1);
    let _first = cluster.start(1);
    let config = cluster.builder(2).cluster_id(8).build().unwrap();
    let error = Node::start(config, Counter::default()).wait().unwrap_err();
    assert!(error.to_string().contains("belongs to cluster 7"), "{error}");
}

#[test]
fn a_member_that_never_starts_costs_no_quorum_and_can_be_removed() {
    let cluster = Cluster::of(1);
    let node = cluster.start(1);
    let (handle, two) = (node.handle(), NodeId(2));
    let added = handle.add_member(two, cluster.address(2));
    until("it is listed", || roles(&node) == [(1, Voter), (2, Joining)]);
    assert_eq!(add(&node, 1), 1);
    assert_eq!(handle.remove_member(two).wait(), Ok(()));
    assert_eq!(added.wait(), Err(MemberError::Removed(two)));
    assert_eq!(handle.remove_member(two).wait(), Ok(()));
    assert_eq!(roles(&node), [(1, Voter)]);
}

#[test]
fn membership_changes_reject_ids_and_addresses_that_do_not_fit() {
    let cluster = Cluster::of(1);
    let node = cluster.start(1);
    let (handle, [one, two]) = (node.handle(), [1, 2].map(NodeId));
    let (taken, free) = (cluster.address(1), cluster.address(2));
    let address_in_use = MemberError::AddressInUse { address: taken.to_owned(), by: one };
    for (outcome, expected) in [
        (handle.add_member(one, free), MemberError::IdInUse { id: one, address: taken.into() }),
        (handle.add_member(two, taken), address_in_use.clone()),
        (handle.add_member(two, ""), MemberError::Address(String::new())),
        (handle.add_member(two, "nonsense"), MemberError::Address("nonsense".into())),
        (handle.add_learner(two, "host:0"), MemberError::Address("host:0".into())),
        (handle.update_member(one, ":7000"), MemberError::Address(":7000".into())),
        (handle.add_learner(one, taken), MemberError::IsVoter(one)),
        (handle.update_member(two, free), MemberError::Unknown(two)),
        (handle.remove_member(two), MemberError::Unknown(two)),
        (handle.remove_member(one), MemberError::LastVoter(one)),
    ] {
        assert_eq!(outcome.wait(), Err(expected));
    }
    handle.add_learner(two, free).wait().unwrap();
    assert_eq!(handle.update_member(two, taken).wait(), Err(address_in_use));
    handle.update_member(two, cluster.address(3)).wait().unwrap();
    assert_eq!(handle.members()[1].address, cluster.address(3));
    handle.remove_member(two).wait().unwrap();
    assert_eq!(handle.add_member(two, free).wait(), Err(MemberError::Removed(two)));
}

#[test]
fn concurrent_additions_outlast_the_loss_of_the_leader() {
    let cluster = Cluster::of(3);
    let mut nodes = cluster.start_founders();
    let old_leader = nodes.remove(leader(&nodes));
    let added = [(&nodes[0], 4), (&nodes[1], 5)]
        .map(|(node, id)| node.handle().add_member(NodeId(id), cluster.address(id)));
    drop(old_leader);
    // Member 1 may be the one that is gone.
    let _joined = [4, 5].map(|id| {
        let config = cluster.builder(id).join(cluster.address(2)).build().unwrap();
        Node::start(config, Counter::default()).wait().unwrap()
    });
    assert_eq!(added.map(|added| added.wait()), [Ok(()), Ok(())]);
    nodes[0].handle().read_barrier().wait().unwrap();
    assert_eq!(roles(&nodes[0]), [1, 2, 3, 4, 5].map(|id| (id, Voter)));
}

#[test]
fn a_leader_and_a_follower_remove_themselves_and_stop() {
    let cluster = Cluster::of(3);
    let mut nodes = cluster.start_founders();
    let mut ids = vec![1, 2, 3];
    for after_leader in [0, 1] {
        let at = (leader(&nodes) + after_leader) % nodes.len();
        let (node, id) = (nodes.remove(at), ids.remove(at));
        assert_eq!(node.handle().remove_member(NodeId(id)).wait(), Ok(()));
        assert!(matches!(node.stopped().wait(), NodeExit::Removed));
        node.stop().wait().unwrap();
    }
    // The last founder still lists all three.
    drop(nodes);
    let last = cluster.start(ids[0]);
    assert_eq!(add(&last, 1), 1);
    assert_eq!(roles(&last), [(ids[0], Voter)]);
}

#[test]
fn remove_member_refuses_to_leave_the_cluster_without_a_running_majority() {
    let cluster = Cluster::of(3);
    let [first, second, third] = [1, 2, 3].map(|id| cluster.start(id));
    assert_eq!(add(&first, 0), 0);
    third.stop().wait().unwrap();
    // Member 3 is down, and no longer counts as running once the others have restarted.
    drop((first, second));
    let nodes = [1, 2].map(|id| cluster.start(id));
    let handle = nodes[0].handle();
    assert_eq!(handle.remove_member(NodeId(2)).wait(), Err(MemberError::NoQuorum));
    assert_eq!(handle.remove_member(NodeId(3)).wait(), Ok(()));
    assert_eq!(add(&nodes[1], 1), 1);
}

type Host = (Node<Counter>, Groups<Counter>);

fn start_host(builder: ConfigBuilder) -> Result<Host, NodeError> {
    Node::start_with_groups(builder.build().unwrap(), Counter::default(), |_, _| Counter::default())
        .wait()
}

/// The counter of a group, once its member here has opened.
fn count_of(groups: &Groups<Counter>, id: GroupId) -> u64 {
    until("the group opens", || groups.get(id).is_ok());
    groups.get(id).unwrap().read(|counter| counter.0).wait().unwrap()
}

/// Leaves a stopped host 1 with one group, whose counter is 5 and was saved.
fn stopped_host(cluster: &Cluster) -> GroupId {
    let (node, groups) = start_host(cluster.builder(1).snapshot_after_bytes(1)).unwrap();
    let id = groups.create(&[NodeId(1)]).wait().unwrap();
    assert_eq!(groups.get(id).unwrap().propose(5).wait(), Ok(5));
    let files = || std::fs::read_dir(cluster.folder.path().join("1/groups")).unwrap().flatten();
    until("the state is saved", || {
        groups.get(id).unwrap().propose(0).wait().unwrap();
        files().any(|file| file.file_name().to_string_lossy().contains("state-0"))
    });
    node.stop().wait().unwrap();
    // A handle that outlives its node keeps no directory locked.
    start_host(cluster.builder(1)).unwrap().0.stop().wait().unwrap();
    assert!(groups.create(&[NodeId(1)]).wait().is_err());
    id
}

#[test]
fn a_start_without_groups_refuses_a_log_that_holds_some() {
    let cluster = Cluster::of(1);
    let id = stopped_host(&cluster);
    let error = Node::start(cluster.config(1), Counter::default()).wait().unwrap_err();
    assert!(matches!(error.raw(), raw::NodeError::HasGroups { members: 1, .. }), "{error}");
    assert_eq!(error.kind(), NodeErrorKind::Config);
    assert!(error.to_string().contains("start_with_groups"), "{error}");

    // Forcing the root group leaves the others as they are.
    let (_node, groups) = start_host(cluster.builder(1).force_new_cluster()).unwrap();
    assert_eq!(count_of(&groups, id), 5);
}

#[test]
fn a_new_log_leaves_the_groups_of_another_log_alone() {
    let cluster = Cluster::of(1);
    let id = stopped_host(&cluster);
    let [log, away] = ["1/log", "1/away"].map(|name| cluster.folder.path().join(name));
    std::fs::rename(&log, &away).unwrap();
    let error = start_host(cluster.builder(1)).map(drop).unwrap_err();
    assert!(matches!(error.raw(), raw::NodeError::ForeignGroups { .. }), "{error}");
    assert_eq!(error.kind(), NodeErrorKind::Data);

    std::fs::remove_dir_all(&log).unwrap();
    std::fs::rename(&away, &log).unwrap();
    let (_node, groups) = start_host(cluster.builder(1)).unwrap();
    assert_eq!(count_of(&groups, id), 5);
}

#[test]
fn a_host_with_groups_rejects_unsuitable_settings_before_it_creates_anything() {
    let cluster = Cluster::of(1);
    let data = cluster.folder.path().join("1");
    let named = |id| Config::builder(NodeId(id), &data).members([(NodeId(id), "a:1")]);
    for (builder, expected) in [
        (named(0), "the ID 0 cannot name a host"),
        (named(1 << 32), "use IDs from 1 to 4294967295"),
        (Config::builder(NodeId(0), &data).address("a:1").join("b:1"), "the ID 0"),
        (named(1).advanced(|raw| raw.group = 3), "`group` is 3"),
        (named(1).groups_directory(&data), "overlap"),
        (named(1).groups_directory(data.join("log")), "overlap"),
        (named(1).groups_directory(data.join("log/groups")), "overlap"),
    ] {
        let error = start_host(builder).map(drop).expect_err(expected);
        assert!(
            matches!(error.raw(), raw::NodeError::Config(text) if text.contains(expected)),
            "{error}"
        );
        assert_eq!(error.kind(), NodeErrorKind::Config);
        assert!(!data.exists());
    }
}

#[test]
fn a_host_joins_and_its_metrics_sum_up_the_groups_of_all_event_threads() {
    let cluster = Cluster::of(1);
    let builder = |id| cluster.builder(id).event_threads(3).balance_leaders(false);
    let (first, groups) = start_host(builder(1)).unwrap();
    let added = first.handle().add_member(NodeId(2), cluster.address(2));
    let (second, _) = start_host(builder(2)).unwrap();
    added.wait().unwrap();
    until("host 2 is up", || groups.hosts().iter().any(|host| host.id.0 == 2 && host.is_up));
    let created: Vec<_> = (0..6).map(|_| groups.create(&[NodeId(1), NodeId(2)])).collect();
    for group in created {
        assert_eq!(groups.get(group.wait().unwrap()).unwrap().propose(1).wait(), Ok(1));
    }
    until("the metrics show every member, and one leader for each group", || {
        let [one, two] = [&first, &second].map(Node::metrics);
        (one.hosted_members, two.hosted_members, one.hosted_leaders + two.hosted_leaders)
            == (6, 6, 6)
    });
    let metrics = second.metrics();
    assert!(metrics.hosted_failed == 0 && metrics.workers > 0, "{metrics:?}");
    assert!(metrics.to_prometheus().contains("\njangada_raft_hosted_members 6\n"));
    second.stop().wait().unwrap();
    first.stop().wait().unwrap();
}
