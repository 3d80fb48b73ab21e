//! A simulated network with one connection per peer and [`ConnectionClass`], as in the real
//! transport. The caller queues its future events.
//!
//! 1. On a connection messages arrive in order, unless a fault reorders them.
//! 2. A lost message breaks its connection. The sender learns of the loss before any later message
//!    arrives.
//! 3. Messages of an ended process may arrive, but not once its next process has connected.
//! 4. A stream never repeats a message. The duplication fault affects only messages whose receiver
//!    must tolerate that anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use jangada_net::ConnectionClass;
use jangada_raft::NodeId;

use crate::choices::Choices;
use crate::faults::{Fault, FaultCounts};
use crate::world::fault_injector::FaultInjector;

/// The delay of a late message.
const DELAY_LONG_US: (u64, u64) = (5_000, 400_000);

/// How long an attempt waits for a silent peer. The transport allows the first attempt 50 ms.
const SILENCE_US: (u64, u64) = (50_000, 60_000);

/// The delays of a network in microseconds, most of them as the lowest and the highest value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub(crate) delay_us: (u64, u64),
    /// The least time between two arrivals on a connection.
    pub(crate) gap_us: u64,
    /// The delay before the first attempt to reconnect.
    pub(crate) reconnect_us: (u64, u64),
    /// The delay between later attempts.
    pub(crate) retry_us: (u64, u64),
    /// How long TCP retransmits before the connection fails.
    pub(crate) give_up_us: (u64, u64),
}

/// The delays within one data centre.
const LOCAL_NETWORK: Timing = Timing {
    delay_us: (50, 400),
    gap_us: 1,
    reconnect_us: (100, 2_000),
    retry_us: (20_000, 150_000),
    give_up_us: (100_000, 1_500_000),
};

/// A message in flight.
#[derive(Clone, Debug)]
pub struct Packet<M> {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The class of its connection.
    pub class: ConnectionClass,
    /// The message.
    pub message: M,
    epoch: u64,
}

/// A future event.
#[derive(Clone, Debug)]
pub enum NetworkEvent<M> {
    /// A message reaches the other end, if its connection still exists: [`SimNetwork::arrives`].
    Arrive(Packet<M>),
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
pub enum Notice {
    /// Messages on this connection may be lost.
    ConnectionLost(ConnectionClass),
    /// The control connection broke, and the first attempt to reconnect failed.
    PeerDown,
    /// The control connection is established.
    PeerUp,
    /// A handshake on this connection has identified both ends.
    Connected(ConnectionClass),
}

/// Whether a message may arrive twice (rule 4).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Repeat {
    /// The receiver must tolerate it.
    Allowed,
    /// A copy would be a new request.
    Forbidden,
}

/// How a process ends, as its peers see it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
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

#[derive(Clone, Copy, Debug)]
struct Slow {
    /// A message is delayed by half to all of this.
    extra_us: u64,
    until_us: u64,
    counted: bool,
}

/// The time, the random decisions and the faults during an operation of the network.
pub struct NetworkContext<'a> {
    /// The simulated time in microseconds.
    pub now_us: u64,
    /// The source of random decisions.
    pub choices: &'a mut Choices,
    /// Injects faults.
    pub injector: &'a mut FaultInjector,
    /// Counts the faults that took effect.
    pub counts: &'a mut FaultCounts,
}

impl std::fmt::Debug for NetworkContext<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NetworkContext").field("now_us", &self.now_us).finish_non_exhaustive()
    }
}

impl NetworkContext<'_> {
    fn should_inject(&mut self, fault: Fault) -> bool {
        self.injector.should_inject(fault, self.choices)
    }

    fn should_inject_times(&mut self, fault: Fault, times: u32) -> bool {
        self.injector.should_inject_times(fault, times, self.choices)
    }
}

/// The simulated network.
#[derive(Clone, Debug)]
pub struct SimNetwork<M> {
    connections: BTreeMap<(NodeId, NodeId, ConnectionClass), Connection>,
    /// The hosts whose process runs.
    alive: BTreeSet<NodeId>,
    /// The links that a partition blocks, from sender to receiver.
    cut: BTreeSet<(NodeId, NodeId)>,
    slow: BTreeMap<(NodeId, NodeId), Slow>,
    /// The highest epoch of a connection that was added after the start.
    epoch_last: u64,
    pub(crate) timing: Timing,
    /// Future events with their times in microseconds. The caller takes them.
    pub later: Vec<(u64, NetworkEvent<M>)>,
}

/// Connections that are added later start far above the epochs of the initial ones.
const LATER_EPOCHS: u64 = 1 << 32;

const CLASSES: [ConnectionClass; 3] = ConnectionClass::ALL;

fn between(context: &mut NetworkContext<'_>, range: (u64, u64)) -> u64 {
    context.now_us + context.choices.between(range.0, range.1)
}

impl<M: Clone + Debug> SimNetwork<M> {
    /// A network between these members, none of which runs yet.
    #[must_use]
    pub fn new(members: &[NodeId]) -> SimNetwork<M> {
        let mut connections = BTreeMap::new();
        for from in members {
            for to in members.iter().filter(|to| *to != from) {
                for class in CLASSES {
                    connections.insert((*from, *to, class), Connection::default());
                }
            }
        }
        SimNetwork {
            connections,
            alive: BTreeSet::new(),
            cut: BTreeSet::new(),
            slow: BTreeMap::new(),
            epoch_last: LATER_EPOCHS,
            timing: LOCAL_NETWORK,
            later: Vec::new(),
        }
    }

    /// Gives each delay its lowest value, so that the time of a message does not depend on how many
    /// were sent before it.
    pub fn remove_jitter(&mut self) {
        let Timing { delay_us, gap_us, reconnect_us, retry_us, give_up_us } = &mut self.timing;
        *gap_us = 0;
        for (low, high) in [delay_us, reconnect_us, retry_us, give_up_us] {
            *high = *low;
        }
    }

    /// Sets the peers of a member, as its transport does after a membership change. Messages to
    /// former peers are lost.
    pub fn set_peers(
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
    #[must_use]
    pub fn is_due(&self, way: (NodeId, NodeId, ConnectionClass), epoch: u64) -> bool {
        let waits = |connection: &Connection| connection.epoch == epoch && connection.pending;
        self.connections.get(&way).is_some_and(waits)
    }

    /// Closes a connection at the receiver. The sender notices and dials again at once.
    pub fn hang_up(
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
    pub fn postpone(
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
    pub(crate) fn redial(&mut self, context: &mut NetworkContext<'_>) {
        for (&(from, to, class), &Connection { pending, epoch, .. }) in &self.connections {
            if pending && self.reaches(from, to) {
                let at = between(context, self.timing.reconnect_us);
                self.later.push((at, NetworkEvent::Reconnect { from, to, class, epoch }));
            }
        }
    }

    /// Whether the connection on which a message was sent has not broken since.
    pub(crate) fn carries(&self, packet: &Packet<M>) -> bool {
        let connection = self.connections.get(&(packet.from, packet.to, packet.class));
        connection.is_some_and(|connection| connection.epoch == packet.epoch)
    }

    /// Whether a partition blocks this direction.
    pub(crate) fn blocks(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Whether a handshake between these two would succeed now.
    #[must_use]
    pub fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        let cut = self.cut.contains(&(from, to)) || self.cut.contains(&(to, from));
        self.alive.contains(&from) && self.alive.contains(&to) && !cut
    }

    /// Whether nothing delays messages between these two, in either direction.
    #[must_use]
    pub fn is_sound(&self, one: NodeId, other: NodeId, now_us: u64) -> bool {
        let slow = |way| self.slow.get(&way).is_some_and(|slow| now_us < slow.until_us);
        let ways = [(one, other), (other, one)];
        !ways.into_iter().any(|way| self.cut.contains(&way) || slow(way))
    }

    /// Whether a member has a connection of this class to another one.
    #[must_use]
    pub fn is_connected(&self, from: NodeId, to: NodeId, class: ConnectionClass) -> bool {
        self.connections.get(&(from, to, class)).is_some_and(|connection| connection.connected)
    }

    /// Whether a member connects to a peer.
    #[must_use]
    pub fn dials(&self, member: NodeId, peer: NodeId) -> bool {
        self.connections.contains_key(&(member, peer, ConnectionClass::Control))
    }

    /// Sends a message. Drops it if the member does not connect to the peer.
    pub fn send(
        &mut self,
        context: &mut NetworkContext<'_>,
        packet: (NodeId, NodeId, ConnectionClass),
        message: M,
        repeat: Repeat,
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
        for fault in [Fault::MessageLost, Fault::ConnectionReset] {
            if context.should_inject(fault) {
                context.counts.count(fault);
                let at = between(context, self.timing.reconnect_us);
                self.disconnect(packet, at);
                return;
            }
        }
        let mut at = between(context, self.timing.delay_us);
        if context.should_inject(Fault::MessageDelayed) {
            context.counts.count(Fault::MessageDelayed);
            at = between(context, DELAY_LONG_US);
        }
        at += self.extra_delay_us(context, (from, to));
        let connection = self.connections.get_mut(&packet).expect("both are members");
        let mut overtakes = false;
        if repeat == Repeat::Allowed
            && at < connection.last_us
            && context.should_inject_times(Fault::MessageReordered, 4)
        {
            context.counts.count(Fault::MessageReordered);
            overtakes = true;
        }
        if !overtakes {
            at = at.max(connection.last_us + self.timing.gap_us);
            connection.last_us = at;
        }
        let packet = Packet { from, to, class, message, epoch: connection.epoch };
        if repeat == Repeat::Allowed && context.should_inject(Fault::MessageDuplicated) {
            context.counts.count(Fault::MessageDuplicated);
            let again = at + context.choices.between(0, DELAY_LONG_US.1);
            self.later.push((again, NetworkEvent::Arrive(packet.clone())));
        }
        self.later.push((at, NetworkEvent::Arrive(packet)));
    }

    /// Whether a message that is due reaches its receiver. If not, its connection breaks.
    pub fn arrives(&mut self, context: &mut NetworkContext<'_>, packet: &Packet<M>) -> bool {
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
    pub fn reconnect(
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
    pub fn started(&mut self, context: &mut NetworkContext<'_>, member: NodeId) {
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
    pub fn ended(&mut self, context: &mut NetworkContext<'_>, member: NodeId, ending: Ending) {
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
    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to));
    }

    /// Restores the link from one member to another.
    pub(crate) fn restore(&mut self, from: NodeId, to: NodeId) {
        self.cut.remove(&(from, to));
    }

    /// Makes the link from one member to another slow. Each message takes up to `extra_us` longer.
    pub fn slow(&mut self, from: NodeId, to: NodeId, extra_us: u64, until_us: u64) {
        self.slow.insert((from, to), Slow { extra_us, until_us, counted: false });
    }

    /// Restores all links.
    pub fn heal(&mut self) {
        self.cut.clear();
    }

    /// Ends the slowness of all links.
    pub fn clear_delays(&mut self) {
        self.slow.clear();
    }

    fn extra_delay_us(&mut self, context: &mut NetworkContext<'_>, way: (NodeId, NodeId)) -> u64 {
        let Some(slow) = self.slow.get_mut(&way) else { return 0 };
        if slow.until_us <= context.now_us {
            self.slow.remove(&way);
            return 0;
        }
        if !slow.counted {
            slow.counted = true;
            context.counts.count(Fault::LinkSlow);
        }
        context.choices.between(slow.extra_us / 2, slow.extra_us)
    }

    /// Whether any link is cut.
    #[must_use]
    pub fn is_cut(&self) -> bool {
        !self.cut.is_empty()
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

#[cfg(test)]
#[path = "net_tests.rs"]
mod tests;
