//! Members whose flags name other addresses than the log.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use crate::journals::{Journal, journal, places, propose, start, start_all};
use jangada::NodeId;
use jangada::raw::{CatchUp, Configuration, MemberChange, Node};
use jangada_net::ConfigurationTag;

type Places = Vec<(NodeId, String)>;

fn configuration(node: &Node<Journal>) -> Configuration {
    node.handle().membership().configuration().clone()
}

fn listed(nodes: &[Node<Journal>], members: &Places) {
    let wanted: BTreeMap<NodeId, Vec<String>> =
        members.iter().map(|(id, address)| (*id, vec![address.clone()])).collect();
    while nodes.iter().any(|node| configuration(node).addresses != wanted) {
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn stop(nodes: impl IntoIterator<Item = Node<Journal>>) {
    nodes.into_iter().for_each(|node| node.stop().wait().expect("an orderly end"));
}

#[test]
fn members_with_new_addresses_find_one_another_and_are_listed_there() {
    let directory = tempfile::tempdir().expect("a folder");
    let nodes = start_all(&places(3), directory.path());
    propose(&nodes[0], b"before");
    stop(nodes);

    let moved = places(3);
    let nodes = start_all(&moved, directory.path());
    propose(&nodes[1], b"after");
    listed(&nodes, &moved);
    assert_eq!(journal(&nodes[2]), [b"before".to_vec(), b"after".to_vec()]);
    stop(nodes);

    // Two members exchange their addresses, and only their own flags say so.
    let mut swapped = moved.clone();
    (swapped[0].1, swapped[1].1) = (moved[1].1.clone(), moved[0].1.clone());
    let flags = [&swapped, &swapped, &moved];
    let one = |(n, flags): (usize, &Places)| start(moved[n].0, flags, directory.path());
    let nodes: Vec<_> =
        flags.into_iter().enumerate().map(one).collect::<Result<_, _>>().expect("ok");
    listed(&nodes, &swapped);
    propose(&nodes[0], b"swapped");
}

#[test]
fn a_restart_does_not_undo_an_update_of_the_member_list() {
    let directory = tempfile::tempdir().expect("a folder");
    let members = places(3);
    let mut nodes = start_all(&members, directory.path());
    propose(&nodes[0], b"first");
    let mut listing = members.clone();
    listing[0].1 = "127.0.0.1:1".to_owned();
    update(&nodes[1], &listing[0]);
    listed(&nodes, &listing);

    // The first member keeps its flags, the second one moves.
    let moved = places(1).remove(0).1;
    restart(&mut nodes, 0, &members, directory.path());
    let mut flags = members.clone();
    flags[1].1.clone_from(&moved);
    restart(&mut nodes, 1, &flags, directory.path());
    listing[1].1 = moved;
    listed(&nodes, &listing);
    propose(&nodes[0], b"last");
}

fn restart(nodes: &mut Vec<Node<Journal>>, at: usize, members: &Places, directory: &Path) {
    stop([nodes.remove(at)]);
    nodes.insert(at, start(members[at].0, members, directory).unwrap());
}

fn update(node: &Node<Journal>, (id, address): &(NodeId, String)) {
    loop {
        let configuration = configuration(node);
        let change = MemberChange {
            voters: configuration.voters.clone(),
            learners: configuration.learners.clone(),
            addresses: [(*id, vec![address.clone()])].into(),
            catch_up: CatchUp::First,
        };
        let tag = ConfigurationTag::of(&configuration);
        if node.handle().change_members_if_match(tag, change).wait().is_ok() {
            return;
        }
    }
}

#[test]
fn a_single_member_is_listed_at_its_new_address_once_it_serves() {
    let directory = tempfile::tempdir().expect("a folder");
    let [before, after] = [places(1), places(1)];
    let nodes = start_all(&before, directory.path());
    propose(&nodes[0], b"before");
    stop(nodes);
    let nodes = start_all(&after, directory.path());
    propose(&nodes[0], b"after");
    assert_eq!(configuration(&nodes[0]).addresses[&after[0].0], [after[0].1.clone()]);
}
