//! A network with one connection per peer and [`ConnectionClass`], as in the real transport.
//!
//! 1. A connection keeps its order, unless a fault reorders it.
//! 2. A lost message breaks its connection. The sender learns of that before any later message
//!    arrives.
//! 3. An ended process's messages may arrive, but not once its successor has connected.
//! 4. Only messages whose receiver must tolerate repeats are duplicated.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use jangada_net::ConnectionClass;
use jangada_raft::NodeId;

use crate::choices::Choices;
use crate::faults::{Fault, FaultCounts};
use crate::world::fault_injector::FaultInjector;

const DELAY_LONG_US: (u64, u64) = (5_000, 400_000);

/// The transport allows the first attempt 50 ms.
const SILENCE_US: (u64, u64) = (50_000, 60_000);

/// Pairs are the lowest and highest delay.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub(crate) delay_us: (u64, u64),
    pub(crate) gap_us: u64,
    pub(crate) reconnect_us: (u64, u64),
    pub(crate) retry_us: (u64, u64),
    pub(crate) give_up_us: (u64, u64),
}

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
    /// The connection class.
    pub class: ConnectionClass,
    /// The message.
    pub message: M,
    epoch: u64,
}

/// A future event.
#[derive(Clone, Debug)]
pub enum NetworkEvent<M> {
    /// A message is due: [`SimNetwork::arrives`].
    Arrive(Packet<M>),
    /// A connection attempt is due: [`SimNetwork::reconnect`].
    Reconnect {
        /// The dialler.
        from: NodeId,
        /// The peer.
        to: NodeId,
        /// The connection class.
        class: ConnectionClass,
        /// Only the newest attempt counts.
        epoch: u64,
    },
}

/// What an end learns about its connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Notice {
    /// Messages on this connection may be lost.
    LaneLost(ConnectionClass),
    /// The control connection broke, and reconnecting failed.
    PeerDown,
    /// The control connection is established.
    PeerUp,
    /// The handshake succeeded.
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
    /// The host refuses connections, so peers notice at once.
    Refused,
    /// The host does not respond.
    Silent,
}

#[derive(Clone, Debug, Default)]
struct Connection {
    /// Each break increments it and loses earlier messages.
    epoch: u64,
    connected: bool,
    lost: bool,
    pending: bool,
    attempts: u32,
    /// The last notification: up or down.
    told_up: Option<bool>,
    last_us: u64,
}

#[derive(Clone, Copy, Debug)]
struct Slow {
    extra_us: u64,
    until_us: u64,
    counted: bool,
}

/// The context of a network operation.
pub struct Weather<'a> {
    /// The simulated time.
    pub now_us: u64,
    /// The source of random decisions.
    pub choices: &'a mut Choices,
    /// Injects faults.
    pub injector: &'a mut FaultInjector,
    /// Counts the faults that took effect.
    pub counts: &'a mut FaultCounts,
}

impl std::fmt::Debug for Weather<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Weather").field("now_us", &self.now_us).finish_non_exhaustive()
    }
}

impl Weather<'_> {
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
    alive: BTreeSet<NodeId>,
    cut: BTreeSet<(NodeId, NodeId)>,
    slow: BTreeMap<(NodeId, NodeId), Slow>,
    epoch_last: u64,
    pub(crate) timing: Timing,
    /// Future events and their times, for the caller to queue.
    pub later: Vec<(u64, NetworkEvent<M>)>,
}

const LATER_EPOCHS: u64 = 1 << 32;

const CLASSES: [ConnectionClass; 3] = ConnectionClass::ALL;

fn between(weather: &mut Weather<'_>, range: (u64, u64)) -> u64 {
    weather.now_us + weather.choices.between(range.0, range.1)
}

impl<M: Clone + Debug> SimNetwork<M> {
    /// No member runs yet.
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

    /// Sets a member's peers. Messages to former peers are lost.
    pub fn follows(&mut self, weather: &mut Weather<'_>, member: NodeId, peers: &BTreeSet<NodeId>) {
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
                // No packet of an earlier connection has this epoch.
                self.epoch_last += 1 << 20;
                let epoch = self.epoch_last;
                self.connections.insert(key, Connection { epoch, ..Connection::default() });
                if self.alive.contains(&member) {
                    let at = between(weather, self.timing.reconnect_us);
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

    /// Closes a connection at the receiver. The sender redials.
    pub fn hang_up(&mut self, weather: &mut Weather<'_>, way: (NodeId, NodeId, ConnectionClass)) {
        if self.is_connected(way.0, way.1, way.2) {
            let at = between(weather, self.timing.reconnect_us);
            self.disconnect(way, at);
        }
    }

    /// Retries an attempt later.
    pub fn postpone(
        &mut self,
        weather: &mut Weather<'_>,
        (from, to, class): (NodeId, NodeId, ConnectionClass),
        epoch: u64,
    ) {
        let at = between(weather, self.timing.retry_us);
        if self.is_due((from, to, class), epoch) {
            self.later.push((at, NetworkEvent::Reconnect { from, to, class, epoch }));
        }
    }

    pub(crate) fn redial(&mut self, weather: &mut Weather<'_>) {
        for (&(from, to, class), &Connection { pending, epoch, .. }) in &self.connections {
            if pending && self.reaches(from, to) {
                let at = between(weather, self.timing.reconnect_us);
                self.later.push((at, NetworkEvent::Reconnect { from, to, class, epoch }));
            }
        }
    }

    pub(crate) fn carries(&self, packet: &Packet<M>) -> bool {
        let connection = self.connections.get(&(packet.from, packet.to, packet.class));
        connection.is_some_and(|connection| connection.epoch == packet.epoch)
    }

    pub(crate) fn blocks(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Whether a handshake would succeed.
    #[must_use]
    pub fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        let cut = self.cut.contains(&(from, to)) || self.cut.contains(&(to, from));
        self.alive.contains(&from) && self.alive.contains(&to) && !cut
    }

    /// Whether nothing delays messages in either direction.
    #[must_use]
    pub fn is_sound(&self, one: NodeId, other: NodeId, now_us: u64) -> bool {
        let slow = |way| self.slow.get(&way).is_some_and(|slow| now_us < slow.until_us);
        let ways = [(one, other), (other, one)];
        !ways.into_iter().any(|way| self.cut.contains(&way) || slow(way))
    }

    /// Whether this connection is established.
    #[must_use]
    pub fn is_connected(&self, from: NodeId, to: NodeId, class: ConnectionClass) -> bool {
        self.connections.get(&(from, to, class)).is_some_and(|connection| connection.connected)
    }

    /// Whether a member connects to a peer.
    #[must_use]
    pub fn dials(&self, member: NodeId, peer: NodeId) -> bool {
        self.connections.contains_key(&(member, peer, ConnectionClass::Control))
    }

    /// Sends a message, if the member dials the peer.
    pub fn send(
        &mut self,
        weather: &mut Weather<'_>,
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
            let at = between(weather, self.timing.give_up_us);
            self.disconnect(packet, at);
            return;
        }
        for fault in [Fault::MessageLost, Fault::ConnectionReset] {
            if weather.should_inject(fault) {
                weather.counts.count(fault);
                let at = between(weather, self.timing.reconnect_us);
                self.disconnect(packet, at);
                return;
            }
        }
        let mut at = between(weather, self.timing.delay_us);
        if weather.should_inject(Fault::MessageDelayed) {
            weather.counts.count(Fault::MessageDelayed);
            at = between(weather, DELAY_LONG_US);
        }
        at += self.slowness(weather, (from, to));
        let connection = self.connections.get_mut(&packet).expect("both are members");
        let mut overtakes = false;
        if repeat == Repeat::Allowed
            && at < connection.last_us
            && weather.should_inject_times(Fault::MessageReordered, 4)
        {
            weather.counts.count(Fault::MessageReordered);
            overtakes = true;
        }
        if !overtakes {
            at = at.max(connection.last_us + self.timing.gap_us);
            connection.last_us = at;
        }
        let packet = Packet { from, to, class, message, epoch: connection.epoch };
        if repeat == Repeat::Allowed && weather.should_inject(Fault::MessageDuplicated) {
            weather.counts.count(Fault::MessageDuplicated);
            let again = at + weather.choices.between(0, DELAY_LONG_US.1);
            self.later.push((again, NetworkEvent::Arrive(packet.clone())));
        }
        self.later.push((at, NetworkEvent::Arrive(packet)));
    }

    /// Whether a due message arrives. If not, its connection breaks.
    pub fn arrives(&mut self, weather: &mut Weather<'_>, packet: &Packet<M>) -> bool {
        let key = (packet.from, packet.to, packet.class);
        let Some(connection) = self.connections.get(&key) else { return false };
        if connection.epoch != packet.epoch {
            return false;
        }
        if self.alive.contains(&packet.to) && !self.cut.contains(&(packet.from, packet.to)) {
            return true;
        }
        if connection.connected && self.alive.contains(&packet.from) {
            let at = between(weather, self.timing.give_up_us);
            self.disconnect(key, at);
        }
        false
    }

    /// Tries to connect. `finds` is whether a dialled address leads to the peer.
    pub fn reconnect(
        &mut self,
        weather: &mut Weather<'_>,
        (from, to, class): (NodeId, NodeId, ConnectionClass),
        epoch: u64,
        finds: bool,
    ) -> Vec<Notice> {
        let key = (from, to, class);
        let cut = self.cut.contains(&(from, to)) || self.cut.contains(&(to, from));
        let reachable = finds && self.alive.contains(&to) && !cut;
        let Some(connection) = self.connections.get_mut(&key) else { return Vec::new() };
        if connection.epoch != epoch || !connection.pending || !self.alive.contains(&from) {
            return Vec::new();
        }
        let mut notices = Vec::new();
        if connection.lost {
            connection.lost = false;
            notices.push(Notice::LaneLost(class));
        }
        connection.attempts += 1;
        if reachable {
            connection.pending = false;
            connection.connected = true;
            connection.attempts = 0;
            connection.last_us = weather.now_us;
            notices.push(Notice::Connected(class));
            if class == ConnectionClass::Control && connection.told_up != Some(true) {
                connection.told_up = Some(true);
                notices.push(Notice::PeerUp);
            }
            return notices;
        }
        // A silent peer counts as down only after the second attempt.
        let refused = !self.cut.contains(&(from, to)) && !self.cut.contains(&(to, from));
        let certain = refused || connection.attempts > 1;
        if class == ConnectionClass::Control && certain && connection.told_up == Some(true) {
            connection.told_up = Some(false);
            notices.push(Notice::PeerDown);
        }
        let wait = if certain { self.timing.retry_us } else { SILENCE_US };
        let at = between(weather, wait);
        self.later.push((at, NetworkEvent::Reconnect { from, to, class, epoch }));
        notices
    }

    /// Starts a process, which dials its peers.
    pub fn started(&mut self, weather: &mut Weather<'_>, member: NodeId) {
        self.alive.insert(member);
        for key in self.keys_of(member) {
            let connection = self.connections.get_mut(&key).expect("listed");
            if key.0 == member {
                let epoch = connection.epoch;
                *connection = Connection { epoch, ..Connection::default() };
                let at = between(weather, self.timing.reconnect_us);
                self.disconnect(key, at);
                self.connections.get_mut(&key).expect("listed").lost = false;
            } else if connection.connected {
                let at = between(weather, self.timing.reconnect_us);
                self.disconnect(key, at);
            }
        }
    }

    /// Ends a member's process.
    pub fn ended(&mut self, weather: &mut Weather<'_>, member: NodeId, ending: Ending) {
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
                let at = between(weather, self.timing.reconnect_us);
                self.disconnect(key, at);
            }
        }
    }

    /// Cuts a link in one direction.
    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to));
    }

    pub(crate) fn restore(&mut self, from: NodeId, to: NodeId) {
        self.cut.remove(&(from, to));
    }

    /// Delays a link's messages by up to `extra_us`.
    pub fn slow(&mut self, from: NodeId, to: NodeId, extra_us: u64, until_us: u64) {
        self.slow.insert((from, to), Slow { extra_us, until_us, counted: false });
    }

    /// Restores all links.
    pub fn heal(&mut self) {
        self.cut.clear();
    }

    /// Ends the slowness of all links.
    pub fn hasten(&mut self) {
        self.slow.clear();
    }

    fn slowness(&mut self, weather: &mut Weather<'_>, way: (NodeId, NodeId)) -> u64 {
        let Some(slow) = self.slow.get_mut(&way) else { return 0 };
        if slow.until_us <= weather.now_us {
            self.slow.remove(&way);
            return 0;
        }
        if !slow.counted {
            slow.counted = true;
            weather.counts.count(Fault::LinkSlow);
        }
        weather.choices.between(slow.extra_us / 2, slow.extra_us)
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
