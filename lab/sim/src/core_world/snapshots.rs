//! Snapshots, purged logs and corrupted logs in the core world.
//!
//! A snapshot is created at once and installed later. Either process may end before it learns of
//! that. A transfer fails where a message would be lost.

use jangada_raft::{Input, NodeId, Raft, Term};

use super::node::Snapshot;
use super::{CoreEvent, CoreWorld, FAST_ELECTION_US};
use crate::faults::Fault;
use crate::invariants::Violation;

/// The duration of a snapshot transfer: up to several elections.
const SNAPSHOT_US: (u64, u64) = (1_000, 3_000_000);

/// How often a process ends after an installation and before its module learns of it.
const ENDS_INSTALLED_ONE_IN: u64 = 8;

#[derive(Clone, Debug)]
pub(super) struct Transfer {
    from: NodeId,
    to: NodeId,
    /// The sender's process run. A later run does not learn the result.
    boot: u32,
    term: Term,
    snapshot: Snapshot,
}

impl CoreWorld {
    pub(super) fn send_snapshot(&mut self, from: NodeId, to: NodeId) {
        let term = self.raft(from).expect("the member runs").term();
        let node = self.node(from);
        let (boot, snapshot) = (node.boot, node.snapshot());
        let transfer = Transfer { from, to, boot, term, snapshot };
        let at_us = self.queue.now_us() + self.choices.between(SNAPSHOT_US.0, SNAPSHOT_US.1);
        self.queue.push(at_us, CoreEvent::Snapshot(transfer));
    }

    /// Installs a snapshot if it reaches its receiver, and schedules the report to its sender.
    pub(super) fn deliver_snapshot(&mut self, transfer: Transfer) -> Result<(), Violation> {
        let Transfer { from, to, term, .. } = transfer;
        let now_us = self.queue.now_us();
        let paused_until_us = self.node(to).paused_until_us;
        if now_us < paused_until_us {
            self.queue.push(paused_until_us, CoreEvent::Snapshot(transfer));
            return Ok(());
        }
        // A receiver installs nothing while its disk does not hold the sender's term.
        let takes = |raft: &Raft| term <= raft.term() && raft.is_hard_state_durable();
        let reached = !self.network.is_cut(from, to) && !self.network.is_cut(to, from);
        let is_installed = reached && self.raft(to).is_some_and(takes);
        let at_us = now_us + self.choices.between(FAST_ELECTION_US.0, FAST_ELECTION_US.1);
        let last = transfer.snapshot.last();
        let told = is_installed.then_some(last.index);
        self.queue.push(
            at_us,
            CoreEvent::SnapshotEnds { member: from, peer: to, boot: transfer.boot, last: told },
        );
        if !is_installed {
            return Ok(());
        }
        let (configuration, _) =
            self.configurations_of(from, transfer.snapshot.names(), last.index);
        self.node(to).install(transfer.snapshot);
        if !self.is_calm && self.choices.below(ENDS_INSTALLED_ONE_IN) == 0 {
            let loses_power = self.choices.below(2) == 0;
            self.end_process(to, loses_power);
            return Ok(());
        }
        self.handle_input(to, Input::SnapshotInstalled { last, configuration })
    }

    /// Draws whether a starting member's log loses its last entries. That happens only if the other
    /// members can continue until this one has recovered.
    pub(super) fn inject_corruption(&mut self, member: NodeId) {
        // Another configuration may depend on this very member.
        if self.options.changes_per_minute != 0 {
            return;
        }
        let sound = |node: &&super::CoreNode| node.id != member && !node.disk.is_recovering();
        let others = self.nodes.iter().filter(sound).count();
        if others * 2 <= self.nodes.len() {
            return;
        }
        let written = self.node(member).disk.written();
        if written == 0 || !self.should_inject(Fault::BitFlipped) {
            return;
        }
        let kept = self.choices.below(written);
        self.node(member).disk.corrupt(kept);
    }
}
