//! Tracks the connections to peers: since when they are up, and what follows when they break.
//!
//! A hung process keeps its connections open, so a leader counts a peer only while it answers
//! heartbeats.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use jangada_net::PeerMessage;
use jangada_raft::{Input, NodeId};

use crate::machine::StateMachine;
use crate::member::Member;
use crate::member::hosted::group::is_replaced;

/// The precision with which the status shows when a peer was last heard. Each update costs an
/// allocation, which would be too much for every message.
const HEARD_PRECISION_US: u64 = 20_000;

/// Limits the responses that wait for a connection. A peer that has just started has a handful of
/// requests in flight. Beyond the limit the oldest is dropped, and its request times out.
const UNSENT_MAX: usize = 64;

/// An open control connection. Times are monotonic microseconds.
#[derive(Clone, Copy, Debug)]
struct Connection {
    since_us: u64,
    /// When the peer's last message arrived.
    heard_us: u64,
    /// Whether the peer has responded within the last election timeout. Always true on a member
    /// that does not lead, because followers send one another nothing.
    answers: bool,
}

/// The peers to which the control connection is open.
#[derive(Debug, Default)]
pub(in crate::member) struct Connections {
    open: BTreeMap<NodeId, Connection>,
    /// Since when each answering peer is connected. Each status shares this map.
    connected: Arc<BTreeMap<NodeId, u64>>,
    /// See [`Status::heard_us`](crate::member::Status::heard_us).
    pub(in crate::member) heard_us: Arc<BTreeMap<NodeId, u64>>,
    /// Whether `heard_us` stays empty. With many groups, nearly every message would update it.
    pub(in crate::member) skips_heard_us: bool,
    /// How often `connected` was rebuilt.
    version: u64,
    leads: bool,
    /// See [`Status::leader_contact_us`](crate::member::Status::leader_contact_us).
    pub(in crate::member) leader_contact_us: Option<u64>,
    /// See [`Connections::keep`].
    unsent: VecDeque<(NodeId, PeerMessage)>,
}

impl Connections {
    pub(in crate::member) fn connected(&self) -> Arc<BTreeMap<NodeId, u64>> {
        Arc::clone(&self.connected)
    }

    /// The peers to which the control connection is open, whether or not they answer.
    pub(in crate::member) fn peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.open.keys().copied()
    }

    /// A number that changes whenever the connected peers do.
    pub(in crate::member) fn version(&self) -> u64 {
        self.version
    }

    pub(in crate::member) fn is_answering(&self, peer: NodeId) -> bool {
        self.connected.contains_key(&peer)
    }

    /// Whether the peer is connected, and has sent anything since this time.
    pub(in crate::member) fn has_heard(&self, peer: NodeId, since_us: u64) -> bool {
        self.open.get(&peer).is_some_and(|open| open.answers && since_us <= open.heard_us)
    }

    pub(in crate::member) fn up(&mut self, peer: NodeId, now_us: u64) {
        let opened = Connection { since_us: now_us, heard_us: now_us, answers: !self.leads };
        self.open.insert(peer, opened);
        self.publish();
    }

    pub(super) fn down(&mut self, peer: NodeId) {
        if self.open.remove(&peer).is_some() {
            Arc::make_mut(&mut self.heard_us).remove(&peer);
            self.publish();
        }
    }

    /// Keeps a response until the entries connection to its peer is open.
    ///
    /// Each side dials its own connections, so the request of a peer that has just started can
    /// arrive before the way back exists. None of that peer's connections breaks, so it would wait
    /// for a dropped response until its timeout.
    pub(in crate::member) fn keep(&mut self, peer: NodeId, response: PeerMessage) {
        if self.unsent.len() == UNSENT_MAX {
            self.unsent.pop_front();
        }
        self.unsent.push_back((peer, response));
    }

    pub(in crate::member) fn heard(&mut self, peer: NodeId, now_us: u64) {
        let Some(connection) = self.open.get_mut(&peer) else { return };
        let is_news = connection.heard_us / HEARD_PRECISION_US != now_us / HEARD_PRECISION_US;
        if is_news && self.leads && !self.skips_heard_us {
            Arc::make_mut(&mut self.heard_us).insert(peer, now_us);
        }
        connection.heard_us = now_us;
        if !std::mem::replace(&mut connection.answers, true) {
            self.publish();
        }
    }

    /// Updates which peers count as answering. A new leader knows nothing about its peers until
    /// they answer a heartbeat.
    pub(in crate::member) fn tick(&mut self, now_us: u64, leads: bool, election_timeout_us: u64) {
        let is_new = leads && !self.leads;
        self.leads = leads;
        let mut changed = false;
        for connection in self.open.values_mut() {
            let is_silent = connection.heard_us + election_timeout_us <= now_us;
            let answers = !leads || connection.answers && !is_new && !is_silent;
            changed |= std::mem::replace(&mut connection.answers, answers) != answers;
        }
        if changed {
            self.publish();
        }
    }

    /// Rebuilds the map of connected peers for the status.
    fn publish(&mut self) {
        let answering = self.open.iter().filter(|(_, connection)| connection.answers);
        let mut connected = BTreeMap::new();
        connected.extend(answering.map(|(peer, connection)| (*peer, connection.since_us)));
        self.connected = Arc::new(connected);
        self.version += 1;
    }
}

impl<M: StateMachine> Member<M> {
    pub(in crate::member) fn peer_up(&mut self, peer: NodeId) {
        if self.is_hosted() {
            // A snapshot may have hidden the removal of an earlier member on that host.
            self.connections.open.retain(|known, _| !is_replaced(*known, peer));
        }
        // The peer may have restarted, and rebuilt its state.
        self.hashes.ask_again(peer);
        self.connections.up(peer, self.now.monotonic_us);
        self.send_ping(peer, true);
        self.send_running_count(peer);
        self.input(Input::PeerUp(peer));
        if self.leader() == Some(peer) {
            self.reads.ask_again();
        }
    }

    pub(in crate::member) fn peer_down(&mut self, peer: NodeId) {
        self.connections.down(peer);
        self.suspicion.forget(peer);
        self.claimant_down(peer);
        self.mark_in_doubt_if_leader(peer);
        self.input(Input::PeerDown(peer));
    }

    /// Handles a broken entries connection: appends and forwarded commands may be lost.
    pub(in crate::member) fn entries_lost(&mut self, peer: NodeId) {
        self.mark_in_doubt_if_leader(peer);
        self.replication.forget(peer);
        self.input(Input::Unreachable(peer));
    }

    /// Handles a new entries connection. Earlier appends were lost, so a leader probes the peer at
    /// once. A follower learns nothing about who leads from it.
    pub(in crate::member) fn entries_connection_up(&mut self, peer: NodeId) {
        self.send_padding(peer);
        self.proposals.connection_up(peer);
        for (to, response) in std::mem::take(&mut self.connections.unsent) {
            match to == peer {
                true => self.send(to, response),
                false => self.connections.keep(to, response),
            }
        }
        if self.leads() {
            self.input(Input::PeerUp(peer));
        }
    }

    /// On a leader: records the latest time since which a quorum has responded.
    pub(in crate::member) fn note_quorum_contact(&mut self) {
        if !self.leads() {
            return;
        }
        let open = &self.connections.open;
        let has_quorum = |since_us: &u64| {
            let has_responded = |id| open.get(&id).is_some_and(|peer| *since_us <= peer.heard_us);
            self.raft.configuration().is_quorum(|id| id == self.id || has_responded(id))
        };
        let times = open.values().map(|peer| peer.heard_us).chain([self.now.monotonic_us]);
        let contact_us = times.filter(has_quorum).max();
        self.connections.leader_contact_us = self.connections.leader_contact_us.max(contact_us);
    }

    pub(in crate::member) fn tick_connections(&mut self) {
        let (leads, timeout_us) = (self.leads(), self.options.election_timeout_us);
        self.connections.tick(self.now.monotonic_us, leads, timeout_us);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: u64 = 1000;
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn reported(connections: &Connections) -> Vec<(u64, u64)> {
        connections.connected().iter().map(|(peer, since)| (peer.0, *since)).collect()
    }

    #[test]
    fn to_a_follower_a_peer_is_connected_while_its_connection_is_open() {
        let mut connections = Connections::default();
        connections.up(A, 5);
        connections.up(B, 7);
        connections.tick(90_000, false, TIMEOUT);
        assert_eq!(reported(&connections), [(1, 5), (2, 7)], "followers send one another nothing");
        connections.down(A);
        assert_eq!(reported(&connections), [(2, 7)]);
        connections.up(A, 95_000);
        assert_eq!(reported(&connections), [(1, 95_000), (2, 7)]);
    }

    #[test]
    fn to_a_leader_a_peer_is_connected_while_it_answers() {
        let mut connections = Connections::default();
        connections.up(A, 5);
        connections.up(B, 7);
        connections.heard(A, 9000);
        connections.tick(9000, true, TIMEOUT);
        assert_eq!(reported(&connections), [], "no heartbeat of the new leader is answered yet");
        connections.heard(A, 9010);
        connections.heard(B, 9500);
        connections.tick(9990, true, TIMEOUT);
        assert_eq!(reported(&connections), [(1, 5), (2, 7)], "an election breaks no connection");
        connections.tick(10_010, true, TIMEOUT);
        assert_eq!(reported(&connections), [(2, 7)], "A hangs");
        connections.up(A, 10_100);
        assert_eq!(reported(&connections), [(2, 7)], "it has to answer first");
        connections.heard(A, 10_200);
        assert_eq!(reported(&connections), [(1, 10_100), (2, 7)]);
    }
}
