//! Connects the members to the simulated network, and tracks each message in flight.

use jangada::driver::{Event, PeerRejection, Peers};
use jangada_net::{ConnectionClass, PeerMessage};
use jangada_raft::NodeId;

use super::Sandbox;
use super::network::{NetworkContext, NetworkEvent, Notice, Packet, SimNetwork, Timing};
use crate::world::observer::{Observation, Payload};

/// A slow network, on which a reader can follow single messages.
pub(super) const TIMING: Timing = Timing {
    delay_us: (10_000, 14_000),
    // Two messages can be told apart on a screen.
    gap_us: 1_000,
    // The end of a connection is noticed after its last message, as with TCP.
    reconnect_us: (15_000, 15_000),
    retry_us: (100_000, 100_000),
    // As in a real network, an election timer fires long before TCP gives up.
    give_up_us: (1_000_000, 1_000_000),
};

/// A message in flight, and when it arrives.
#[derive(Debug)]
pub(super) struct Flight {
    due_us: u64,
    packet: Packet,
}

impl Flight {
    fn link(&self) -> (NodeId, NodeId) {
        (self.packet.from, self.packet.to)
    }
}

impl Sandbox {
    /// Starts members whose connections take no time, so that a script can use them at once.
    pub(super) fn start_together(&mut self, members: &[NodeId]) {
        self.network.timing = Timing { reconnect_us: (0, 0), ..TIMING };
        members.iter().for_each(|id| self.start(*id));
        self.network.timing = TIMING;
        self.advance(self.now_us());
    }

    /// Afterwards, reports the messages that a broken connection has lost (sandbox rule 1).
    pub(super) fn with_network<T>(
        &mut self,
        act: impl FnOnce(&mut SimNetwork, &mut NetworkContext<'_>) -> T,
    ) -> T {
        let mut context = NetworkContext { now_us: self.now_us(), choices: &mut self.choices };
        let result = act(&mut self.network, &mut context);
        for (at_us, event) in self.network.later.drain(..) {
            match event {
                NetworkEvent::Arrive(packet) => self.flights.push(Flight { due_us: at_us, packet }),
                dial @ NetworkEvent::Reconnect { .. } => self.dials.push(at_us, dial),
            }
        }
        while let Some(at) =
            self.flights.iter().position(|flight| !self.network.carries(&flight.packet))
        {
            self.land(at, true);
        }
        result
    }

    pub(super) fn send(&mut self, from: NodeId, to: NodeId, message: PeerMessage) {
        // The sandbox shows the paper's election timers, which a suspicion would always forestall.
        if let PeerMessage::Pulse { .. } | PeerMessage::SlowLeader { .. } = message {
            return;
        }
        if let PeerMessage::Ping { .. } | PeerMessage::Pong(_) | PeerMessage::Padding = message {
            return self.send_unseen(from, to, message);
        }
        let (way, payload) = ((from, to, message.class()), Payload::from(&message));
        let due_us = self.with_network(|network, context| {
            network.send(context, way, message);
            let sent =
                network.later.last().filter(|(_, event)| matches!(event, NetworkEvent::Arrive(_)));
            sent.map(|(due_us, _)| *due_us)
        });
        let is_blocked = due_us.is_none();
        let due_us = due_us.or(Some(self.now_us() + TIMING.delay_us.1));
        self.observe(Observation::Sent { from, to, message: payload, due_us, is_blocked });
    }

    /// Delivers a message at once. Pings are no part of Raft, and would only distract a reader.
    fn send_unseen(&mut self, from: NodeId, to: NodeId, message: PeerMessage) {
        let is_open = self.network.is_connected(from, to, message.class());
        if is_open && !self.network.blocks(from, to) && self.is_responsive(to) {
            self.push_event(to, Event::Received { from, message });
        }
    }

    /// The time and the place of the next flight to arrive. Messages wait for a paused member.
    pub(super) fn next_arrival(&self) -> Option<(u64, usize)> {
        let flights = self.flights.iter().enumerate();
        let awaited = flights.filter(|(_, flight)| !self.hosts[&flight.packet.to].is_paused);
        awaited.map(|(at, flight)| (flight.due_us, at)).min()
    }

    /// Passes the messages that are due to their receivers.
    pub(super) fn deliver(&mut self) {
        while let Some((_, at)) = self.next_arrival().filter(|next| next.0 <= self.now_us()) {
            let is_lost = self.raft(self.flights[at].packet.to).is_none();
            let packet = self.land(at, is_lost);
            if self.with_network(|network, context| network.arrives(context, &packet)) {
                let Packet { from, to, message, .. } = packet;
                self.push_event(to, Event::Received { from, message });
            }
        }
    }

    fn land(&mut self, at: usize, is_lost: bool) -> Packet {
        let (from, to) = self.flights[at].link();
        let position =
            self.flights[..at].iter().filter(|flight| flight.link() == (from, to)).count();
        self.observe(Observation::Landed { from, to, position, is_lost });
        self.flights.remove(at).packet
    }

    pub(super) fn lose(&mut self, from: NodeId, to: NodeId, position: usize) {
        let named = self.flights.iter().filter(|flight| flight.link() == (from, to)).nth(position);
        let Some(Flight { packet, .. }) = named else { return };
        let (class, message) = (packet.class, Payload::from(&packet.message));
        let is_on_connection =
            |flight: &Flight| flight.link() == (from, to) && flight.packet.class == class;
        let others = match self.flights.iter().filter(|flight| is_on_connection(flight)).count() - 1
        {
            0 => String::new(),
            1 => ", which loses one more message".to_owned(),
            others => format!(", which loses {others} more messages"),
        };
        let text = format!("A message from {from} to {to} is lost: {message}.");
        self.note(from, format!("{text} That breaks its connection{others}."));
        // If the sender has ended, there is no connection to break.
        while let Some(at) = self.flights.iter().position(is_on_connection) {
            self.land(at, true);
        }
        self.with_network(|network, context| network.hang_up(context, (from, to, class)));
    }

    pub(super) fn cut(&mut self, from: NodeId, to: NodeId) {
        if from != to {
            self.network.cut(from, to);
        }
        while let Some(at) = self.flights.iter().position(|flight| flight.link() == (from, to)) {
            let packet = self.land(at, true);
            self.with_network(|network, context| network.arrives(context, &packet));
        }
    }

    /// Changes the network for the better. The members reconnect without waiting for a backoff, so
    /// that a reader sees the effect of an action soon.
    pub(super) fn repair(&mut self, change: impl FnOnce(&mut SimNetwork)) {
        change(&mut self.network);
        self.with_network(SimNetwork::redial);
    }

    pub(super) fn dial(&mut self, dial: NetworkEvent) {
        let NetworkEvent::Reconnect { from, to, class, epoch } = dial else { return };
        let way = (from, to, class);
        if !self.network.is_due(way, epoch) {
            return;
        }
        if self.hosts[&from].is_paused {
            return self.with_network(|network, context| network.postpone(context, way, epoch));
        }
        let is_removed = self.hosts[&to].peers.removed.contains(&from);
        if is_removed && self.network.reaches(from, to) {
            self.push_event(from, Event::Rejected { by: to, reason: PeerRejection::Removed });
        }
        let notices = self
            .with_network(|network, context| network.reconnect(context, way, epoch, !is_removed));
        notices.into_iter().for_each(|notice| self.notice(from, to, notice));
    }

    /// As the production runtime translates the events of its transport.
    fn notice(&mut self, id: NodeId, peer: NodeId, notice: Notice) {
        match notice {
            Notice::ConnectionLost(ConnectionClass::Entries) => {
                self.push_event(id, Event::ConnectionLost(peer))
            }
            Notice::ConnectionLost(ConnectionClass::Snapshots) => {
                self.push_event(id, Event::SnapshotsLost(peer))
            }
            Notice::ConnectionLost(ConnectionClass::Control) => {}
            Notice::PeerDown => self.push_event(id, Event::PeerDown(peer)),
            Notice::PeerUp => self.push_event(id, Event::PeerUp(peer)),
            Notice::Connected(class) => {
                for (one, peer) in [(id, peer), (peer, id)] {
                    let node = &self.hosts[&peer].node;
                    let (incarnation, level) = (node.incarnation, node.program.level);
                    self.push_event(one, Event::HandshakeCompleted { peer, incarnation, level });
                }
                if class == ConnectionClass::Entries {
                    self.push_event(id, Event::ConnectionUp(peer));
                }
                if self.host(peer).callers.insert(id) {
                    self.dial_peers(peer);
                }
            }
        }
    }

    /// Applies a member's new list of peers.
    pub(super) fn update_peers(&mut self, id: NodeId, peers: Peers) {
        // A removed peer dials again, and learns why it is rejected.
        for removed in &peers.removed {
            for class in ConnectionClass::ALL {
                self.with_network(|network, context| {
                    network.hang_up(context, (*removed, id, class))
                });
            }
        }
        self.host(id).peers = peers;
        self.dial_peers(id);
    }

    fn dial_peers(&mut self, id: NodeId) {
        let host = &self.hosts[&id];
        let callers = host.callers.iter().filter(|caller| !host.peers.removed.contains(caller));
        let peers = host.peers.addresses.keys().chain(callers).copied().collect();
        self.with_network(|network, context| network.set_peers(context, id, &peers));
    }

    fn push_event(&mut self, id: NodeId, event: Event) {
        if let Some(running) = &mut self.host(id).node.running {
            running.process.push(event);
        }
    }
}
