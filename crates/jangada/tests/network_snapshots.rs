//! Snapshots between networked members, on real files and loopback sockets.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use jangada::NodeId;
use jangada::raw::{
    ApplyResult, Entry, Node, Options, SnapshotError, SnapshotSupport, SnapshotView, StateMachine,
};

use crate::journals::{config, places, propose};

/// A number and some ballast, which the member keeps in files.
#[derive(Default)]
struct Sum {
    sum: u64,
    ballast: Arc<Vec<u8>>,
}

impl StateMachine for Sum {
    type Reply = u64;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        for command in commands {
            self.sum += command.payload().len() as u64;
            // More than a window of chunks.
            Arc::make_mut(&mut self.ballast).resize(3 << 20, 7);
            results.push(ApplyResult { reply: self.sum, digest: self.sum });
        }
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn view(&self) -> SnapshotView {
        let (sum, ballast) = (self.sum, self.ballast.clone());
        SnapshotView::new(move |out| {
            let thread = std::thread::current();
            assert_eq!(thread.name(), Some("jangada-save"), "the member does not wait for it");
            out.write_all(&sum.to_le_bytes())?;
            out.write_all(&ballast)
        })
    }

    fn load(&mut self, input: &mut dyn Read) -> Result<(), SnapshotError> {
        let (mut sum, mut ballast) = ([0; 8], Vec::new());
        input.read_exact(&mut sum)?;
        input.read_to_end(&mut ballast)?;
        *self = Sum { sum: u64::from_le_bytes(sum), ballast: Arc::new(ballast) };
        Ok(())
    }
}

fn start(id: NodeId, members: &[(NodeId, String)], directory: &Path) -> Node<Sum> {
    let mut config = config(id, members, directory);
    config.options =
        Options { trailing_bytes_max: 64 << 10, save_after_bytes: 256 << 10, ..Options::default() };
    (config.log_options.segment_bytes_min, config.log_options.segment_bytes_max) =
        (64 << 10, 64 << 10);
    Node::start(config, Sum::default()).wait().expect("a sound disk")
}

fn sum(node: &Node<Sum>) -> u64 {
    node.handle().read(|machine| machine.sum).wait().expect("a leader is found")
}

#[test]
fn a_member_that_needs_purged_entries_gets_a_snapshot_and_all_restart_from_disk() {
    let directory = tempfile::tempdir().expect("a folder");
    let members = places(3);
    let all = || members.iter().map(|(id, _)| start(*id, &members, directory.path()));
    let mut nodes: Vec<Node<Sum>> = all().collect();
    propose(&nodes[0], b"three");
    nodes.remove(2).stop().wait().expect("an orderly end");
    // Until the logs are purged up to a saved state.
    let is_purged = |nodes: &[Node<Sum>]| {
        nodes.iter().all(|node| node.handle().status().last_purged.index.0 > 3)
    };
    while !is_purged(&nodes) {
        propose(&nodes[0], &[1; 30_000]);
    }
    nodes.push(start(NodeId(3), &members, directory.path()));
    let expected = sum(&nodes[0]);
    assert_eq!(sum(&nodes[2]), expected);
    assert_eq!(nodes[2].handle().status().snapshots_installed, 1);
    propose(&nodes[2], b"and on");
    for node in nodes {
        node.stop().wait().expect("an orderly end");
    }
    let nodes: Vec<Node<Sum>> = all().collect();
    for node in &nodes {
        assert!(sum(node) >= expected + 6, "nothing is forgotten");
        assert_eq!(node.handle().status().snapshots_installed, 0, "each has its own file");
    }
}
