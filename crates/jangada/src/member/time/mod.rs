//! Connects the member to its pings, which read the voters' clocks, and to the cluster time, which
//! follows those clocks.

pub(super) mod clocks;
pub(super) mod cluster_time;
pub(super) mod lease_stamps;
pub(super) mod pings;

use std::collections::BTreeSet;
use std::sync::Arc;

use jangada_net::{PeerMessage, Pong};
use jangada_raft::NodeId;

use crate::machine::StateMachine;
use crate::member::Member;
use cluster_time::ClusterTime;
use pings::{PingResults, VoterClocks};

impl<M: StateMachine> Member<M> {
    /// The results that this member shares with the other members of its host.
    #[must_use]
    pub fn ping_results(&self) -> &Arc<PingResults> {
        self.pings.results()
    }

    /// Sends a round of pings if one is due.
    pub(super) fn tick_pings(&mut self) {
        if !self.pings.is_round_due(self.now) {
            return;
        }

        // A new member has no configuration yet, and knows its peers only by their connections.
        let members = self.raft.configuration().members();
        let mut peers: BTreeSet<NodeId> = members.chain(self.connections.peers()).collect();
        peers.remove(&self.id);

        self.pings.begin_round(&peers, self.now);
        for peer in peers {
            self.send_padding(peer);
            self.send_ping(peer, false);
        }
        self.with_clocks(ClusterTime::review_own_clock);
    }

    /// Sends a ping. With `wants_ping` the peer pings in return, because a connection has just
    /// opened, and neither side should wait for its next round.
    pub(super) fn send_ping(&mut self, peer: NodeId, wants_ping: bool) {
        if !self.is_hosted() {
            self.send(peer, PeerMessage::Ping { sent_us: self.now.monotonic_us, wants_ping });
        }
    }

    pub(super) fn send_padding(&mut self, peer: NodeId) {
        if !self.is_hosted() {
            self.send(peer, PeerMessage::Padding);
        }
    }

    pub(super) fn padding_received(&mut self, from: NodeId) {
        let ends_gap = self.pings.padding_received(from, self.now.monotonic_us);
        if ends_gap {
            self.send_ping(from, true);
        }
    }

    pub(super) fn ping_received(&mut self, from: NodeId, sent_us: u64, wants_ping: bool) {
        let pong = self.pings.pong(from, sent_us, self.applier.applied(), self.now);
        self.send(from, PeerMessage::Pong(pong));
        if wants_ping {
            self.send_ping(from, false);
        }
    }

    pub(super) fn pong_received(&mut self, from: NodeId, pong: Pong) {
        self.pings.pong_received(from, pong, self.now.monotonic_us);
        if self.leader() == Some(from) {
            self.availability.leader_has_applied(pong.applied);
        }
    }

    pub(super) fn tick_time(&mut self) {
        self.with_clocks(ClusterTime::tick);
    }

    /// Decides whether this step's commands must wait for the voters' clocks.
    pub(super) fn prepare_time(&mut self) {
        let has_commands = self.proposals.holds_any() || !self.proposals.submissions.is_empty();
        if has_commands && self.leads() {
            self.with_clocks(ClusterTime::commands_arrived);
        } else {
            self.time.commands_gone();
        }
    }

    /// The time to stamp on a new entry, in milliseconds.
    pub(super) fn cluster_time(&mut self) -> u64 {
        self.with_clocks(ClusterTime::next_entry_ms)
    }

    fn with_clocks<T>(&mut self, act: impl FnOnce(&mut ClusterTime, &VoterClocks<'_>) -> T) -> T {
        let configuration = self.raft.configuration();
        act(&mut self.time, &VoterClocks { pings: &self.pings, configuration, now: self.now })
    }
}
