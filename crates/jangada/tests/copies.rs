//! Members on an older image or a clone of their data directory.

use std::path::Path;

use crate::journals::{Journal, config, journal, places, propose, start, start_all};
use jangada::raw::{Node, NodeError, StopReason};
use jangada::{NodeErrorKind, NodeExit, NodeId};

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        // A running member renames such a file at any moment, and never reads it.
        if !file.file_name().to_string_lossy().ends_with("-unfinished") {
            std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }
}

/// Peers recognise a stopped member's image by its boot count, and a running one's by its
/// acknowledgements.
#[test]
fn a_member_on_an_older_image_of_its_disk_recovers_and_counts_again() {
    for is_running in [false, true] {
        let directory = tempfile::tempdir().expect("a folder");
        let members = places(3);
        let mut nodes = start_all(&members, directory.path());
        propose(&nodes[2], b"before");
        nodes[0].handle().transfer_leadership(Some(NodeId(1))).wait().unwrap();
        let [disk, image] = ["member-3", "image"].map(|name| directory.path().join(name));
        let again = || start(NodeId(3), &members, directory.path());
        if is_running {
            copy(&disk, &image);
        } else {
            nodes.pop().expect("three").stop().wait().unwrap();
            copy(&disk, &image);
            nodes.push(again().unwrap());
        }
        // The leader has received the acknowledgement of some of them at least.
        (0..20).for_each(|_| propose(&nodes[2], b"forgotten"));
        nodes.pop().expect("three").stop().wait().unwrap();

        std::fs::remove_dir_all(&disk).unwrap();
        std::fs::rename(&image, &disk).unwrap();
        nodes.push(again().unwrap());
        propose(&nodes[2], b"after");
        // Only a member that has recovered can lead.
        while nodes[0].handle().transfer_leadership(Some(NodeId(3))).wait().is_err() {}
        nodes.remove(1).stop().wait().unwrap();
        propose(&nodes[1], b"with its acknowledgement");
        let all = ["before", "forgotten", "after", "with its acknowledgement"];
        assert_eq!(journal(&nodes[1]), all.map(str::as_bytes));
    }
}

#[test]
fn a_cloned_member_stops_and_the_original_continues() {
    let directory = tempfile::tempdir().expect("a folder");
    let members = places(3);
    let mut nodes = start_all(&members, directory.path());
    propose(&nodes[2], b"before");
    nodes.pop().expect("three").stop().wait().unwrap();
    let elsewhere = tempfile::tempdir().expect("a folder");
    copy(&directory.path().join("member-3"), &elsewhere.path().join("member-3"));
    nodes.push(start(NodeId(3), &members, directory.path()).unwrap());
    propose(&nodes[2], b"after");

    let mut clone = config(NodeId(3), &members, elsewhere.path());
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("loopback has ports");
    clone.listeners = vec![listener.into()];
    let ended = Node::start(clone, Journal::default()).wait().unwrap().stopped().wait();
    let NodeExit::Ended(error) = ended else { panic!("{ended:?}") };
    assert!(matches!(error.raw(), NodeError::Ended(StopReason::ClonedDirectory { .. })), "{error}");
    assert_eq!(error.kind(), NodeErrorKind::Data);
    propose(&nodes[2], b"still there");
}
