//! Networked members that remember every command.

#![allow(dead_code, reason = "each test uses a part of it")]

#[path = "../../../../tests/support/ports.rs"]
mod ports;

use std::path::Path;

use jangada::raw::{ApplyResult, Config, Entry, Node, NodeError, StateMachine};
use jangada::{NodeId, ProposeError};

#[derive(Default)]
pub(crate) struct Journal(Vec<Vec<u8>>);

impl StateMachine for Journal {
    type Reply = usize;
    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<usize>>) {
        for command in commands {
            self.0.push(command.payload().to_vec());
            results.push(ApplyResult { reply: self.0.len(), digest: self.0.len() as u64 });
        }
    }
}

/// An address that stays free while its member is down.
pub(crate) fn free_address() -> String {
    format!("127.0.0.1:{}", ports::free_port())
}

pub(crate) fn places(count: u64) -> Vec<(NodeId, String)> {
    (1..=count).map(|id| (NodeId(id), free_address())).collect()
}

pub(crate) fn config(id: NodeId, members: &[(NodeId, String)], directory: &Path) -> Config {
    let log = directory.join(format!("member-{id}"));
    Config::new(id, members.iter().cloned(), log)
}

pub(crate) fn start(
    id: NodeId,
    members: &[(NodeId, String)],
    directory: &Path,
) -> Result<Node<Journal>, NodeError> {
    Node::start(config(id, members, directory), Journal::default()).wait()
}

pub(crate) fn start_all(members: &[(NodeId, String)], directory: &Path) -> Vec<Node<Journal>> {
    let one = |(id, _): &(NodeId, String)| start(*id, members, directory);
    members.iter().map(one).collect::<Result<_, _>>().expect("all members start")
}

/// Proposes until the outcome is certain. A command in doubt may then occur twice.
pub(crate) fn propose<M: StateMachine>(node: &Node<M>, command: &[u8]) {
    while let Err(error) = node.handle().propose(command).wait() {
        assert_ne!(error, ProposeError::Stopped);
    }
}

pub(crate) fn journal(node: &Node<Journal>) -> Vec<Vec<u8>> {
    let mut journal: Vec<Vec<u8>> =
        node.handle().read(|machine| machine.0.clone()).wait().expect("a leader is found");
    journal.dedup();
    journal
}
