//! A custom log and transport, TLS, metrics and spans.

mod doubles;
mod groups;
mod shutdown;
mod spans;

use std::collections::BTreeSet;
use std::error::Error;
use std::io::Read;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jangada::raw::{
    ApplyResult, Config, Entry, InitialClusterState, MemberChange, Node, NodeError, Options,
    SnapshotError, SnapshotSupport, SnapshotView, StartError, StateMachine, StopReason,
};
use jangada::{NodeExit, NodeId, ProposeError, RaftRole};
use jangada_tls::{Authorities, PeerSecurity};

use crate::journals::{self, Journal, propose};
use doubles::{Network, Store};

/// The numbers of all applied commands, with snapshots.
#[derive(Default)]
struct Numbers(Vec<u64>);

impl StateMachine for Numbers {
    type Reply = ();

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<()>>) {
        for command in commands {
            let number = u64::from_le_bytes(*command.payload().first_chunk().expect("a number"));
            self.0.push(number);
            results.push(ApplyResult { reply: (), digest: number });
        }
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn view(&self) -> SnapshotView {
        let numbers = self.0.clone();
        SnapshotView::new(move |out| {
            numbers.iter().try_for_each(|number| out.write_all(&number.to_le_bytes()))
        })
    }

    fn load(&mut self, input: &mut dyn Read) -> Result<(), SnapshotError> {
        let mut state = Vec::new();
        input.read_to_end(&mut state)?;
        self.0 = state.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes)).collect();
        Ok(())
    }
}

struct Cluster {
    folder: tempfile::TempDir,
    network: Network,
    stores: [Store; 4],
    founders: u64,
}

fn address(id: u64) -> (NodeId, String) {
    (NodeId(id), format!("host {id}"))
}

impl Cluster {
    fn of(founders: u64) -> Cluster {
        let folder = tempfile::tempdir().expect("a folder");
        Cluster { folder, network: Network::default(), stores: Default::default(), founders }
    }

    fn config(&self, id: u64) -> Config {
        let members = (1..=self.founders.max(id)).map(address);
        let mut config = Config::new(NodeId(id), members, self.folder.path().join(id.to_string()));
        config.log_store = Some(Box::new(self.stores[id as usize - 1].clone()));
        config.transport = Some(self.network.transport(address(id).1));
        config.options = Options {
            heartbeat_interval_us: 20_000,
            election_timeout_us: 300_000,
            leader_wait_us: 2_000_000,
            entry_cache_bytes_max: 1 << 10,
            trailing_bytes_max: 1 << 10,
            save_after_bytes: 4 << 10,
            snapshot_chunk_bytes: 1 << 10,
            ..Options::default()
        };
        if self.founders < id {
            config.initial_cluster_state = InitialClusterState::Join;
        }
        config
    }

    fn start(&self, id: u64) -> Node<Numbers> {
        Node::start(self.config(id), Numbers::default()).wait().unwrap()
    }

    /// Starts a member that may begin the cluster before all others run.
    fn start_early(&self, id: u64) -> Node<Numbers> {
        let mut config = self.config(id);
        config.witnesses = None;
        Node::start(config, Numbers::default()).wait().unwrap()
    }

    fn start_all(&self) -> Vec<Node<Numbers>> {
        (1..=self.founders).map(|id| self.start(id)).collect()
    }
}

fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        if let Some(found) = attempt() {
            return found;
        }
        assert!(Instant::now() < deadline, "not within two minutes: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn numbers(node: &Node<Numbers>) -> Vec<u64> {
    eventually("a read", || node.handle().read(|numbers| numbers.0.clone()).wait().ok())
}

/// Proposes each number once, and remembers the acknowledged ones.
#[derive(Default)]
struct Load {
    last: u64,
    acknowledged: BTreeSet<u64>,
}

impl Load {
    fn round(&mut self, nodes: &[Node<Numbers>]) {
        let proposals = nodes.iter().cycle().take(12).map(|node| {
            self.last += 1;
            (self.last, node.handle().propose(&self.last.to_le_bytes()))
        });
        let proposals: Vec<_> = proposals.collect();
        let succeeded = proposals.into_iter().filter_map(|(n, done)| done.wait().ok().map(|()| n));
        self.acknowledged.extend(succeeded);
    }

    fn until(&mut self, what: &str, nodes: &[Node<Numbers>], done: impl Fn(&Load) -> bool) {
        eventually(what, || {
            self.round(nodes);
            done(self).then_some(())
        });
    }

    fn check(&self, nodes: &[Node<Numbers>]) {
        for node in nodes {
            let applied = numbers(node);
            let distinct = BTreeSet::from_iter(applied.iter().copied());
            assert_eq!(distinct.len(), applied.len(), "a command was applied twice");
            assert!(self.acknowledged.is_subset(&distinct), "an acknowledged command is lost");
            assert!(!node.metrics().quarantined);
        }
    }
}

#[test]
fn no_command_is_lost_or_applied_twice_over_a_transport_that_loses_repeats_and_reorders() {
    let (cluster, mut load) = (Cluster::of(3), Load::default());
    cluster.network.set_faulty(true);
    let mut nodes = cluster.start_all();
    load.until("three members commit", &nodes, |load| load.acknowledged.len() >= 200);

    nodes.pop().expect("member 3").stop().wait().expect("an orderly end");
    let missed = nodes[0].metrics().last_index.max(nodes[1].metrics().last_index).0 + 24;
    let is_purged = |node: &Node<Numbers>| missed < node.metrics().purged_index.0;
    load.until("two members purge their logs", &nodes, |_| nodes.iter().all(is_purged));
    assert!(!cluster.stores[0].lock().entries.contains_key(&missed));
    nodes.push(cluster.start(3));
    load.until("a snapshot arrives", &nodes[..2], |_| nodes[2].metrics().snapshots_installed > 0);
    load.check(&nodes);

    // The network still holds messages for the earlier processes.
    drop(nodes);
    let (nodes, before) = (cluster.start_all(), load.acknowledged.len());
    load.until("restarted members commit", &nodes, |load| before < load.acknowledged.len());
    load.check(&nodes);
    assert!(cluster.network.faults().iter().all(|count| *count > 0), "each fault has happened");
}

#[test]
fn members_join_and_leave_over_a_custom_transport() {
    let (cluster, mut load) = (Cluster::of(3), Load::default());
    let mut nodes = cluster.start_all();
    load.until("three members commit", &nodes, |load| !load.acknowledged.is_empty());
    // The first member misses its own removal.
    nodes.remove(0).stop().wait().expect("an orderly end");
    nodes.push(cluster.start(4));
    let change = || MemberChange {
        voters: [2, 3, 4].map(NodeId).into(),
        addresses: [2, 3, 4].map(address).map(|(id, address)| (id, vec![address])).into(),
        ..MemberChange::default()
    };
    eventually("the change", || nodes[0].handle().change_members(change()).wait().ok());
    load.round(&nodes);
    load.check(&nodes);
    let removed = cluster.start(1);
    eventually("the removed member stops", || removed.handle().is_stopped().then_some(()));
    assert!(matches!(removed.stopped().wait(), NodeExit::Removed));
}

#[test]
fn a_member_whose_store_has_lost_everything_is_rejected() {
    let cluster = Cluster::of(3);
    let mut nodes = cluster.start_all();
    propose(&nodes[2], &[0; 8]);
    let knows_third = |node: &Node<Numbers>| node.metrics().peers.iter().all(|peer| peer.up);
    eventually("all have met", || {
        propose(&nodes[0], &[0; 8]);
        nodes.iter().all(|node| !node.metrics().peers.is_empty() && knows_third(node)).then_some(())
    });
    nodes.pop().expect("member 3").stop().wait().expect("an orderly end");
    *cluster.stores[2].lock() = Default::default();
    std::fs::remove_dir_all(cluster.folder.path().join("3")).unwrap();
    let wiped = cluster.start(3);
    eventually("the wiped member stops", || wiped.handle().is_stopped().then_some(()));
    let NodeExit::Ended(error) = wiped.stopped().wait() else { panic!("it goes on") };
    assert!(matches!(error.raw(), NodeError::Ended(StopReason::Wiped { .. })), "{error}");
}

#[test]
fn nothing_is_acknowledged_while_the_store_is_full() {
    let cluster = Cluster::of(1);
    let node = cluster.start(1);
    propose(&node, &1u64.to_le_bytes());
    cluster.stores[0].lock().is_full = true;
    let refused = node.handle().propose(&2u64.to_le_bytes()).wait();
    assert!(matches!(refused, Err(ProposeError::InDoubt | ProposeError::NoSpace)), "{refused:?}");
    eventually("the log is full", || node.metrics().log_full.then_some(()));
    cluster.stores[0].lock().is_full = false;
    eventually("the log has space", || (!node.metrics().log_full).then_some(()));
    propose(&node, &3u64.to_le_bytes());
    assert!(numbers(&node).ends_with(&[3]));
}

#[test]
fn a_store_that_breaks_its_contract_or_is_not_this_members_is_refused() {
    let cluster = Cluster::of(1);
    let node = cluster.start(1);
    let is_saved = |_: &Load| node.metrics().persisted_index.0 > 0;
    Load::default().until("a state is saved", std::slice::from_ref(&node), is_saved);
    propose(&node, &[0; 8]);
    drop(node);
    let refusal =
        |config| jangada::raw::open(config, Numbers::default()).expect_err("it is refused");

    let foreign = refusal(Config { cluster: 7, ..cluster.config(1) });
    assert!(matches!(foreign, NodeError::Foreign { .. }), "{foreign}");
    let forced = refusal(Config { force_new_cluster: true, ..cluster.config(1) });
    assert!(matches!(forced, NodeError::Config(_)), "{forced}");

    let (last, bytes) = cluster.stores[0].lock().entries.pop_last().expect("an entry");
    let torn = refusal(cluster.config(1));
    assert!(torn.to_string().contains(&format!("entry {last} is missing")), "{torn}");
    assert!(torn.source().is_some_and(|source| source.is::<std::io::Error>()));
    cluster.stores[0].lock().entries.insert(last, bytes.slice(1..));
    assert!(matches!(refusal(cluster.config(1)), NodeError::LogStore(_)));

    *cluster.stores[0].lock() = Default::default();
    assert!(matches!(refusal(cluster.config(1)), NodeError::Start(StartError::NoLog { .. })));

    let other = Cluster::of(1);
    jangada::raw::open(Config { log_store: None, ..other.config(1) }, Numbers::default())
        .expect("a WAL");
    assert!(refusal(other.config(1)).to_string().contains("holds a built-in log"));
}

#[test]
fn metrics_follow_the_member_and_have_the_prometheus_text_format() {
    let cluster = Cluster::of(2);
    let nodes = cluster.start_all();
    let metrics = eventually("a leader with a peer", || {
        propose(&nodes[0], &[0; 1000]);
        let mut all = nodes.iter().map(Node::metrics);
        all.find(|metrics| metrics.role == RaftRole::Leader && !metrics.peers.is_empty())
    });
    assert!(metrics.log_writes.bytes > 1000 && metrics.applied_index.0 > 1, "{metrics:?}");
    let text = metrics.to_prometheus();
    let peer = &metrics.peers[0];
    for line in [
        "jangada_raft_is_leader 1".to_owned(),
        "jangada_raft_voters 2".to_owned(),
        "# TYPE jangada_raft_leader_changes_total counter".to_owned(),
        format!("jangada_raft_commit_index {}", metrics.commit_index.0),
        format!("jangada_raft_log_write_seconds_count {}", metrics.log_writes.count),
        format!("jangada_raft_peer_sent_bytes_total{{peer=\"{}\"}} {}", peer.peer, peer.sent_bytes),
    ] {
        assert!(text.lines().any(|found| found == line), "no line {line:?} in\n{text}");
    }
    let mut family = "";
    for line in text.lines().filter(|line| !line.starts_with("# HELP ")) {
        let (name, value) = line.rsplit_once(' ').expect("a name and a value");
        match name.strip_prefix("# TYPE ") {
            Some(name) => family = name,
            None => assert!(name.starts_with(family) && value.parse::<f64>().is_ok(), "{line}"),
        }
    }
    assert!(metrics.log_writes.buckets.is_sorted() && metrics.log_writes.buckets[7] > 0);
}

#[test]
fn members_with_certificates_of_one_authority_replicate_and_reject_another() {
    let folder = tempfile::tempdir().expect("a folder");
    let secured = |(id, address)| (id, format!("https://{address}"));
    let members: Vec<_> = journals::places(3).into_iter().map(secured).collect();
    let authority = |name: &str| {
        let authorities =
            Authorities { directory: folder.path().join(name), days: 1, renew: false };
        (authorities.create().expect("two authorities").remove(1), authorities)
    };
    let (ours, theirs) = (authority("ours"), authority("theirs"));
    let nodes = [(1, &ours), (2, &ours), (3, &theirs)].map(|(id, (_, authorities))| {
        let issued = authorities.member(&format!("m{id}"), &["127.0.0.1".to_owned()]);
        let own = issued.expect("two certificates").remove(1).files;
        let security = PeerSecurity::mutual(own, &ours.0.files.certificate).expect("valid files");
        let mut config = journals::config(NodeId(id), &members, folder.path());
        config.security = Some(Arc::new(security));
        // The first two begin the cluster although they cannot hear the third.
        config.witnesses = None;
        Node::start(config, Journal::default()).wait().unwrap()
    });
    propose(&nodes[0], b"secret");
    assert_eq!(journals::journal(&nodes[1]), [b"secret"]);
    assert_eq!(nodes[2].handle().read(|_| ()).wait(), Err(jangada::ReadError::NoLeader));
    assert_eq!(nodes[2].metrics().last_index.0, 0);
}
