//! Membership changes, leadership transfers and the cluster version, on real files and sockets.

use std::path::Path;
use std::time::Duration;

use crate::journals::{Journal, config, journal, places, propose, start, start_all};
use jangada::raw::{ChangeError, Config, FEATURE_LEVEL, MemberChange, Node, StopReason};
use jangada::{NodeExit, NodeId, ProposeError, TransferError};
use jangada_net::{MemberList, fetch_member_list};

/// Only ends a step that hangs.
const HANG: Duration = Duration::from_secs(60);

fn join(member_list: &MemberList, directory: &Path) -> Node<Journal> {
    let id = member_list.member.expect("the new member was added");
    let log = config(id, &[], directory).log_directory;
    let config = Config::join(member_list, log).expect("the new member was added");
    Node::start(config, Journal::default()).wait().expect("the new member starts")
}

fn change(voters: &[(NodeId, String)]) -> MemberChange {
    MemberChange {
        voters: voters.iter().map(|(id, _)| *id).collect(),
        addresses: voters.iter().map(|(id, at)| (*id, vec![at.clone()])).collect(),
        ..MemberChange::default()
    }
}

fn until_voters(node: &Node<Journal>, voters: &[u64]) {
    let wanted: Vec<NodeId> = voters.iter().copied().map(NodeId).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime is to be had").block_on(async {
        let mut watch = node.handle().watch_membership();
        while watch.seen().configuration().voters != wanted
            || watch.seen().configuration().is_joint()
        {
            let changed = tokio::time::timeout(HANG, watch.changed()).await;
            changed.unwrap().expect("the member runs");
        }
    });
}

fn leader(node: &Node<Journal>) -> NodeId {
    node.handle().read_barrier().wait().expect("a leader is found");
    node.handle().status().soft_state.leader.expect("a read has just been confirmed")
}

#[test]
fn a_cluster_grows_by_one_member_and_loses_another() {
    let directory = tempfile::tempdir().expect("a folder");
    let places = places(4);
    let members = &places[..3];
    let nodes = start_all(members, directory.path());
    propose(&nodes[0], b"before");

    // The new voter joins as a learner, requests the member list, and is promoted when it holds the
    // log.
    let asked = nodes[1].handle().change_members(change(&places)).wait().unwrap();
    assert_eq!((asked.voters.len(), &asked.learners[..]), (3, &[NodeId(4)][..]));
    let new = places[3].1.clone();
    let member_list = fetch_member_list(&[places[0].1.clone()], &[new], None, HANG).unwrap();
    assert_eq!((member_list.member, member_list.members.len()), (Some(NodeId(4)), 4));
    let fourth = join(&member_list, directory.path());
    until_voters(&fourth, &[1, 2, 3, 4]);
    propose(&fourth, b"with four");
    assert_eq!(journal(&fourth), [&b"before"[..], b"with four"]);

    // A member that does not lead replaces the leader.
    let old = leader(&fourth);
    let others: Vec<_> = places.iter().filter(|(id, _)| *id != old).cloned().collect();
    let asked = fourth.handle().change_members(change(&others)).wait().unwrap();
    assert!(!asked.voters.contains(&old) && !asked.is_joint());
    propose(&fourth, b"with three");
    let mut nodes: Vec<_> = members.iter().map(|(id, _)| *id).zip(nodes).collect();
    let at = nodes.iter().position(|(id, _)| *id == old).unwrap();
    let (_, removed) = nodes.remove(at);
    let handle = removed.handle().clone();
    let ended = removed.stopped().wait();
    assert!(matches!(ended, NodeExit::Removed), "{ended:?}");
    assert_eq!(handle.stop_reason(), Some(StopReason::Removed(old)));
    assert_eq!(handle.propose(b"late").wait(), Err(ProposeError::Stopped));
    let back = fourth.handle().change_members(change(&places)).wait();
    assert_eq!(back, Err(ChangeError::RemovedBefore));

    // Its state machine starts empty, so its peers tell it again that it was removed.
    let again = start(old, members, directory.path()).unwrap().stopped().wait();
    assert!(matches!(again, NodeExit::Removed), "{again:?}");

    // The members find one another by their logs, even if each starts with its own address alone.
    nodes.into_iter().for_each(|(_, node)| node.stop().wait().unwrap());
    fourth.stop().wait().unwrap();
    let mut nodes: Vec<_> = Vec::new();
    for (id, _) in &others {
        let list: Vec<_> = places.iter().filter(|(other, _)| other == id).cloned().collect();
        nodes.push(start(*id, &list, directory.path()).unwrap());
    }
    propose(&nodes[0], b"after");
    assert_eq!(
        journal(&nodes[2]),
        [&b"before"[..], b"with four", b"with three", b"after"].map(<[u8]>::to_vec)
    );
}

/// The member was started as if the cluster were new, with members that the cluster did not have at
/// first.
#[test]
fn a_member_restarts_despite_a_wrong_initial_cluster_state() {
    let directory = tempfile::tempdir().expect("a folder");
    let places = places(4);
    let nodes = start_all(&places[..3], directory.path());
    nodes[1].handle().change_members(change(&places)).wait().unwrap();
    let fourth = start(NodeId(4), &places, directory.path()).unwrap();
    until_voters(&fourth, &[1, 2, 3, 4]);
    propose(&fourth, b"with four");
    fourth.stop().wait().unwrap();
    let fourth = start(NodeId(4), &places, directory.path()).unwrap();
    propose(&fourth, b"again");
    assert_eq!(journal(&fourth), [&b"with four"[..], b"again"]);
}

/// The two members that were given up come back at once, and together have the old majority.
#[test]
fn a_forced_member_rejects_the_members_it_removed() {
    let directory = tempfile::tempdir().expect("a folder");
    let places = places(3);
    let nodes = start_all(&places, directory.path());
    propose(&nodes[0], b"before");
    nodes.into_iter().for_each(|node| node.stop().wait().unwrap());
    let forced =
        Config { force_new_cluster: true, ..config(places[0].0, &places, directory.path()) };
    let alone = Node::start(forced, Journal::default()).wait().unwrap();
    let others = places[1..].iter().map(|(id, _)| start(*id, &places, directory.path()));
    let others: Vec<_> = others.map(|node| node.unwrap()).collect();
    propose(&alone, b"alone");
    for other in others {
        let ended = other.stopped().wait();
        assert!(matches!(ended, NodeExit::Removed), "{ended:?}");
        let advice = ended.to_string();
        assert!(advice.contains("KEEP this data directory"), "{advice}");
    }
    propose(&alone, b"after");
    assert_eq!(journal(&alone), [&b"before"[..], b"alone", b"after"].map(<[u8]>::to_vec));
}

#[test]
fn any_member_can_request_a_leadership_transfer() {
    let directory = tempfile::tempdir().expect("a folder");
    let members = places(3);
    let nodes = start_all(&members, directory.path());
    propose(&nodes[0], b"before");
    for (at, to) in [(0, 1), (1, 2), (2, 2), (0, 3)] {
        let transferred = nodes[at].handle().transfer_leadership(Some(NodeId(to))).wait();
        assert_eq!(transferred, Ok(NodeId(to)));
        propose(&nodes[at], b"meanwhile");
        assert_eq!(leader(&nodes[at]), NodeId(to));
    }
    let stranger = nodes[1].handle().transfer_leadership(Some(NodeId(9))).wait();
    assert_eq!(stranger, Err(TransferError::BadTransferee));

    // A member that is about to stop leaves the others with a leader.
    let handle = nodes[2].handle().clone();
    assert_eq!(handle.status().soft_state.leader, Some(NodeId(3)));
    handle.transfer_leadership_and_stop();
    let mut nodes = nodes.into_iter();
    let (one, two, three) = (nodes.next(), nodes.next(), nodes.next());
    assert!(matches!(three.expect("three").stopped().wait(), NodeExit::Requested));
    let status = handle.status();
    assert_ne!(status.soft_state.leader, Some(NodeId(3)));
    propose(&one.expect("one"), b"after");
    drop(two);
}

/// Begins a cluster of three that has not heard of its third member.
fn start_first_two(members: &[(NodeId, String)], directory: &Path) -> [Node<Journal>; 2] {
    [1, 2].map(|id| {
        let mut config = config(NodeId(id), members, directory);
        config.witnesses = None;
        Node::start(config, Journal::default()).wait().expect("up")
    })
}

#[test]
fn the_cluster_version_rises_once_every_member_supports_it() {
    let directory = tempfile::tempdir().expect("a folder");
    let members = places(3);
    let start = |id: u64| start(NodeId(id), &members, directory.path()).expect("up");
    let nodes = start_first_two(&members, directory.path());
    propose(&nodes[0], b"a");
    assert!(!nodes[0].handle().supports_version(FEATURE_LEVEL), "the third has not connected yet");
    let third = start(3);
    while !third.handle().supports_version(FEATURE_LEVEL) {
        propose(&third, b"b");
    }
}

#[test]
fn one_follower_holds_the_cluster_version_until_it_starts_without_that_option() {
    let directory = tempfile::tempdir().expect("a folder");
    let members = places(3);
    let start = |id: u64| start(NodeId(id), &members, directory.path()).expect("up");
    let nodes = start_first_two(&members, directory.path());
    propose(&nodes[0], b"a");

    let mut holding = config(NodeId(3), &members, directory.path());
    holding.options.holds_version = true;
    let third = Node::start(holding, Journal::default()).wait().expect("up");
    // The leader has the third member's handshake before the first of these commands, and would
    // raise the version before the second.
    propose(&third, b"b");
    propose(&third, b"c");
    assert!(!third.handle().supports_version(FEATURE_LEVEL));

    third.stop().wait().unwrap();
    let third = start(3);
    while !third.handle().supports_version(FEATURE_LEVEL) {
        propose(&third, b"d");
    }
}

#[test]
fn a_member_that_lost_its_data_directory_stops_and_says_what_to_do() {
    let directory = tempfile::tempdir().expect("a folder");
    let members = places(3);
    let nodes = start_all(&members, directory.path());
    for node in &nodes {
        propose(node, b"before");
    }
    let mut nodes = nodes.into_iter();
    let (one, _two, three) = (nodes.next(), nodes.next(), nodes.next());
    three.expect("three").stop().wait().unwrap();
    std::fs::remove_dir_all(directory.path().join("member-3")).unwrap();
    let wiped = start(NodeId(3), &members, directory.path()).unwrap().stopped().wait();
    let NodeExit::Ended(error) = wiped else { panic!("it goes on") };
    let description = error.to_string();
    assert!(
        description.contains("remove member 3, add this host as a new member"),
        "{description}"
    );
    assert!(!description.contains("jangada member"), "an application has no such command");
    propose(&one.expect("one"), b"after");
}
