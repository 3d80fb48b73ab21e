//! The sandbox's links, with one connection per peer and [`ConnectionClass`].
//!
//! A reader follows each message and may take it away, and a lesson needs the same few messages
//! each time. So messages travel as values here, and a connection opens in one step, without the
//! packets of a handshake. The caller queues the future events.
//!
//! 1. On a connection messages arrive in order.
//! 2. A lost message breaks its connection. The sender learns of the loss before any later message
//!    arrives.
//! 3. Messages of an ended process may arrive, but not once its next process has connected.

use std::collections::{BTreeMap, BTreeSet};

use jangada_net::{ConnectionClass, PeerMessage};
use jangada_raft::NodeId;

use crate::choices::Choices;

/// How long an attempt waits for a silent peer. The transport allows the first attempt 50 ms.
const SILENCE_US: (u64, u64) = (50_000, 60_000);

/// The delays of a network in microseconds, most of them as the lowest and the highest value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    pub(super) delay_us: (u64, u64),
    /// The least time between two arrivals on a connection.
    pub(super) gap_us: u64,
    /// The delay before the first attempt to reconnect.
    pub(super) reconnect_us: (u64, u64),
    /// The delay between later attempts.
    pub(super) retry_us: (u64, u64),
    /// How long TCP retransmits before the connection fails.
    pub(super) give_up_us: (u64, u64),
}

/// A message in flight.
#[derive(Clone, Debug)]
pub(super) struct Packet {
    /// The sender.
    pub(super) from: NodeId,
    /// The receiver.
    pub(super) to: NodeId,
    /// The class of its connection.
    pub(super) class: ConnectionClass,
    /// The message.
    pub(super) message: PeerMessage,
    epoch: u64,
}

/// A future event.
#[derive(Clone, Debug)]
pub(super) enum NetworkEvent {
    /// A message reaches the other end, if its connection still exists: [`SimNetwork::arrives`].
    Arrive(Packet),
    /// An end tries to connect again: [`SimNetwork::reconnect`].
    Reconnect {
        /// The member that connects.
        from: NodeId,
        /// The peer.
        to: NodeId,
        /// The class of the connection.
        class: ConnectionClass,
        /// Identifies the attempt. Only the newest one counts.
        epoch: u64,
    },
}

/// What an end learns about its connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Notice {
    /// Messages on this connection may be lost.
    ConnectionLost(ConnectionClass),
    /// The control connection broke, and the first attempt to reconnect failed.
    PeerDown,
    /// The control connection is established.
    PeerUp,
    /// A handshake on this connection has identified both ends.
    Connected(ConnectionClass),
}

/// How a process ends, as its peers see it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ending {
    /// The host still runs and refuses connections, so peers notice at once.
    Refused,
    /// The host is gone, so peers receive no response.
    Silent,
}

#[derive(Clone, Debug, Default)]
struct Connection {
    /// Incremented by each break. Messages of an earlier epoch are lost.
    epoch: u64,
    connected: bool,
    /// Whether a message was lost since the connection was last established.
    lost: bool,
    /// Whether an attempt to reconnect is scheduled.
    pending: bool,
    /// Failed attempts since the break.
    attempts: u32,
    /// The last notification to this end: up or down.
    told_up: Option<bool>,
    /// When the last message that keeps its order arrives.
    last_us: u64,
}

/// The time and the random decisions during an operation of the network.
pub(super) struct NetworkContext<'a> {
    pub(super) now_us: u64,
    pub(super) choices: &'a mut Choices,
}

/// The simulated network.
#[derive(Clone, Debug)]
pub(super) struct SimNetwork {
    connections: BTreeMap<(NodeId, NodeId, ConnectionClass), Connection>,
    /// The hosts whose process runs.
    alive: BTreeSet<NodeId>,
    /// The links that a partition blocks, from sender to receiver.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// The highest epoch with which a connection was added.
    epoch_last: u64,
    pub(super) timing: Timing,
    /// Future events with their times in microseconds. The caller takes them.
    pub(super) later: Vec<(u64, NetworkEvent)>,
}

const CLASSES: [ConnectionClass; 3] = ConnectionClass::ALL;

fn between(context: &mut NetworkContext<'_>, range: (u64, u64)) -> u64 {
    context.now_us + context.choices.between(range.0, range.1)
}

impl SimNetwork {
    /// A network without connections.
    pub(super) fn new(timing: Timing) -> SimNetwork {
        let (connections, alive, cut, epoch_last, later) = Default::default();
        SimNetwork { connections, alive, cut, epoch_last, timing, later }
    }

    /// Sets the peers of a member, as its transport does after a membership change. Messages to
    /// former peers are lost.
    pub(super) fn set_peers(
        &mut self,
        context: &mut NetworkContext<'_>,
        member: NodeId,
        peers: &BTreeSet<NodeId>,
    ) {
        let dialled = |key: &&(NodeId, NodeId, ConnectionClass)| key.0 == member;
        let known: Vec<_> = self.connections.keys().filter(dialled).copied().collect();
        for key in known.iter().filter(|key| !peers.contains(&key.1)) {
            self.connections.remove(key);
        }
        for peer in peers.iter().filter(|peer| **peer != member) {
            for class in CLASSES {
                let key = (member, *peer, class);
                if self.connections.contains_key(&key) {
                    continue;
                }
                // An epoch that no packet of an earlier connection between the two can have.
                self.epoch_last += 1 << 20;
                let epoch = self.epoch_last;
                self.connections.insert(key, Connection { epoch, ..Connection::default() });
                if self.alive.contains(&member) {
                    let at = between(context, self.timing.reconnect_us);
                    self.disconnect(key, at);
                    self.connections.get_mut(&key).expect("listed").lost = false;
                }
            }
        }
    }

    /// Whether this is the newest attempt to connect.
    pub(super) fn is_due(&self, way: (NodeId, NodeId, ConnectionClass), epoch: u64) -> bool {
        let waits = |connection: &Connection| connection.epoch == epoch && connection.pending;
        self.connections.get(&way).is_some_and(waits)
    }

    /// Closes a connection at the receiver. The sender notices and dials again at once.
    pub(super) fn hang_up(
        &mut self,
        context: &mut NetworkContext<'_>,
        way: (NodeId, NodeId, ConnectionClass),
    ) {
        if self.is_connected(way.0, way.1, way.2) {
            let at = between(context, self.timing.reconnect_us);
            self.disconnect(way, at);
        }
    }

    /// Lets the dialling end try again later.
    pub(super) fn postpone(
        &mut self,
        context: &mut NetworkContext<'_>,
        (from, to, class): (NodeId, NodeId, ConnectionClass),
        epoch: u64,
    ) {
        let at = between(context, self.timing.retry_us);
        if self.is_due((from, to, class), epoch) {
            self.later.push((at, NetworkEvent::Reconnect { from, to, class, epoch }));
        }
    }

    /// Schedules an early attempt for each broken connection that could be established now.
    pub(super) fn redial(&mut self, context: &mut NetworkContext<'_>) {
        for (&(from, to, class), &Connection { pending, epoch, .. }) in &self.connections {
            if pending && self.reaches(from, to) {
                let at = between(context, self.timing.reconnect_us);
                self.later.push((at, NetworkEvent::Reconnect { from, to, class, epoch }));
            }
        }
    }

    /// Whether the connection on which a message was sent has not broken since.
    pub(super) fn carries(&self, packet: &Packet) -> bool {
        let connection = self.connections.get(&(packet.from, packet.to, packet.class));
        connection.is_some_and(|connection| connection.epoch == packet.epoch)
    }

    /// Whether a partition blocks this direction.
    pub(super) fn blocks(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Whether a handshake between these two would succeed now.
    pub(super) fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        let cut = self.cut.contains(&(from, to)) || self.cut.contains(&(to, from));
        self.alive.contains(&from) && self.alive.contains(&to) && !cut
    }

    /// Whether a member has a connection of this class to another one.
    pub(super) fn is_connected(&self, from: NodeId, to: NodeId, class: ConnectionClass) -> bool {
        self.connections.get(&(from, to, class)).is_some_and(|connection| connection.connected)
    }

    /// Sends a message. Drops it if the member does not connect to the peer.
    pub(super) fn send(
        &mut self,
        context: &mut NetworkContext<'_>,
        packet: (NodeId, NodeId, ConnectionClass),
        message: PeerMessage,
    ) {
        let (from, to, class) = packet;
        let reachable = self.alive.contains(&to) && !self.cut.contains(&(from, to));
        let Some(connection) = self.connections.get_mut(&packet) else { return };
        if !connection.connected {
            connection.lost = true;
            return;
        }
        if !reachable {
            let at = between(context, self.timing.give_up_us);
            self.disconnect(packet, at);
            return;
        }
        let at =
            between(context, self.timing.delay_us).max(connection.last_us + self.timing.gap_us);
        connection.last_us = at;
        let packet = Packet { from, to, class, message, epoch: connection.epoch };
        self.later.push((at, NetworkEvent::Arrive(packet)));
    }

    /// Whether a message that is due reaches its receiver. If not, its connection breaks.
    pub(super) fn arrives(&mut self, context: &mut NetworkContext<'_>, packet: &Packet) -> bool {
        let key = (packet.from, packet.to, packet.class);
        let Some(connection) = self.connections.get(&key) else { return false };
        if connection.epoch != packet.epoch {
            return false;
        }
        if self.alive.contains(&packet.to) && !self.cut.contains(&(packet.from, packet.to)) {
            return true;
        }
        if connection.connected && self.alive.contains(&packet.from) {
            let at = between(context, self.timing.give_up_us);
            self.disconnect(key, at);
        }
        false
    }

    /// Tries to connect. `finds` is whether one of the dialled addresses leads to the other end.
    /// Returns what the dialling end learns.
    pub(super) fn reconnect(
        &mut self,
        context: &mut NetworkContext<'_>,
        (from, to, class): (NodeId, NodeId, ConnectionClass),
        epoch: u64,
        finds: bool,
    ) -> Vec<Notice> {
        let key = (from, to, class);
        // A handshake needs both directions.
        let cut = self.cut.contains(&(from, to)) || self.cut.contains(&(to, from));
        let reachable = finds && self.alive.contains(&to) && !cut;
        let Some(connection) = self.connections.get_mut(&key) else { return Vec::new() };
        if connection.epoch != epoch || !connection.pending || !self.alive.contains(&from) {
            return Vec::new();
        }
        let mut notices = Vec::new();
        if connection.lost {
            connection.lost = false;
            notices.push(Notice::ConnectionLost(class));
        }
        connection.attempts += 1;
        if reachable {
            connection.pending = false;
            connection.connected = true;
            connection.attempts = 0;
            connection.last_us = context.now_us;
            notices.push(Notice::Connected(class));
            if class == ConnectionClass::Control && connection.told_up != Some(true) {
                connection.told_up = Some(true);
                notices.push(Notice::PeerUp);
            }
            return notices;
        }
        // A refused connection counts at once, a silent peer only after the second attempt.
        let refused = !self.cut.contains(&(from, to)) && !self.cut.contains(&(to, from));
        let certain = refused || connection.attempts > 1;
        if class == ConnectionClass::Control && certain && connection.told_up == Some(true) {
            connection.told_up = Some(false);
            notices.push(Notice::PeerDown);
        }
        let wait = if certain { self.timing.retry_us } else { SILENCE_US };
        let at = between(context, wait);
        self.later.push((at, NetworkEvent::Reconnect { from, to, class, epoch }));
        notices
    }

    /// Starts a member's process, which connects to all its peers.
    pub(super) fn started(&mut self, context: &mut NetworkContext<'_>, member: NodeId) {
        self.alive.insert(member);
        for key in self.keys_of(member) {
            let connection = self.connections.get_mut(&key).expect("listed");
            if key.0 == member {
                let epoch = connection.epoch;
                *connection = Connection { epoch, ..Connection::default() };
                let at = between(context, self.timing.reconnect_us);
                self.disconnect(key, at);
                self.connections.get_mut(&key).expect("listed").lost = false;
            } else if connection.connected {
                // The peer has not noticed the end of the previous process, whose stream the new
                // one does not know.
                let at = between(context, self.timing.reconnect_us);
                self.disconnect(key, at);
            }
        }
    }

    /// Ends a member's process.
    pub(super) fn ended(
        &mut self,
        context: &mut NetworkContext<'_>,
        member: NodeId,
        ending: Ending,
    ) {
        self.alive.remove(&member);
        for key in self.keys_of(member) {
            let connection = self.connections.get_mut(&key).expect("listed");
            if key.0 == member {
                connection.connected = false;
                connection.pending = false;
                continue;
            }
            let heard = !self.cut.contains(&(key.1, key.0)) && self.alive.contains(&key.0);
            if ending == Ending::Refused && heard && self.connections[&key].connected {
                let at = between(context, self.timing.reconnect_us);
                self.disconnect(key, at);
            }
        }
    }

    /// Cuts the link from one member to another.
    pub(super) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to));
    }

    /// Restores the link from one member to another.
    pub(super) fn restore(&mut self, from: NodeId, to: NodeId) {
        self.cut.remove(&(from, to));
    }

    /// Restores all links.
    pub(super) fn heal(&mut self) {
        self.cut.clear();
    }

    fn keys_of(&self, member: NodeId) -> Vec<(NodeId, NodeId, ConnectionClass)> {
        let of_member =
            |key: &&(NodeId, NodeId, ConnectionClass)| key.0 == member || key.1 == member;
        self.connections.keys().filter(of_member).copied().collect()
    }

    /// Breaks a connection, which loses its messages in flight. The next attempt is due at `at_us`.
    fn disconnect(&mut self, key: (NodeId, NodeId, ConnectionClass), at_us: u64) {
        let connection = self.connections.get_mut(&key).expect("both are members");
        connection.epoch += 1;
        connection.connected = false;
        connection.lost = true;
        connection.pending = true;
        connection.attempts = 0;
        let (from, to, class) = key;
        let event = NetworkEvent::Reconnect { from, to, class, epoch: connection.epoch };
        self.later.push((at_us, event));
    }
}
