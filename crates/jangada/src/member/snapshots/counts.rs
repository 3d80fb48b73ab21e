//! Snapshot counts by peer, for metrics.

use std::sync::Arc;

use jangada_raft::NodeId;

use super::SnapshotTransfers;

/// The snapshots between this member and a peer, since this member started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PeerSnapshots {
    /// Whether a snapshot is being sent to the peer.
    pub sending: bool,
    /// Completed transfers to the peer.
    pub sent: u64,
    /// Failed transfers to the peer.
    pub send_failures: u64,
    /// Whether a snapshot is being received from the peer.
    pub receiving: bool,
    /// Installed snapshots from the peer.
    pub installed: u64,
    /// Failed transfers from the peer.
    pub receive_failures: u64,
}

impl SnapshotTransfers {
    fn of(&mut self, peer: NodeId) -> &mut PeerSnapshots {
        Arc::make_mut(&mut self.by_peer).entry(peer).or_default()
    }

    pub(super) fn send_begins(&mut self, peer: NodeId) {
        self.of(peer).sending = true;
    }

    pub(super) fn send_succeeded(&mut self, peer: NodeId) {
        let counts = self.of(peer);
        counts.sending = false;
        counts.sent += 1;
    }

    pub(super) fn send_failed(&mut self, peer: NodeId) {
        if self.by_peer.get(&peer).is_some_and(|counts| counts.sending) {
            let counts = self.of(peer);
            counts.sending = false;
            counts.send_failures += 1;
        }
    }

    pub(super) fn receive_begins(&mut self, peer: NodeId) {
        self.of(peer).receiving = true;
    }

    pub(super) fn receive_succeeded(&mut self, peer: NodeId) {
        let counts = self.of(peer);
        counts.receiving = false;
        counts.installed += 1;
    }

    pub(super) fn receive_skipped(&mut self, peer: NodeId) {
        if let Some(counts) = Arc::make_mut(&mut self.by_peer).get_mut(&peer) {
            counts.receiving = false;
        }
    }

    pub(super) fn receive_failed(&mut self, peer: NodeId) {
        if self.by_peer.get(&peer).is_some_and(|counts| counts.receiving) {
            let counts = self.of(peer);
            counts.receiving = false;
            counts.receive_failures += 1;
        }
    }

    pub(in crate::member) fn forget(&mut self, removed: &[NodeId]) {
        if removed.iter().any(|peer| self.by_peer.contains_key(peer)) {
            Arc::make_mut(&mut self.by_peer).retain(|peer, _| !removed.contains(peer));
        }
    }
}
