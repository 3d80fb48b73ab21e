//! Handshakes, decided by the production [`check_hello`] and [`check_welcome`].
//!
//! 1. A member has one connection per peer, class and direction. A new one replaces another host's.
//! 2. A peer that has met a later start rejects a rolled-back member until that has begun to
//!    recover, unless it accepted this process just before that start.
//! 3. If two copies reach the same peer, one of them ends within [`COPIES_TIMEOUTS_MAX`] election
//!    timeouts.

use std::net::{Ipv6Addr, SocketAddr};

use jangada::driver::PeerRejection;
use jangada_net::ConnectionClass;
use jangada_net::handshake::{
    Advertised, Hello, Identity, Known, OLDEST_VERSION, PeerIdentity, Refusal, check_hello,
    check_welcome,
};
use jangada_raft::NodeId;

use crate::application::Application;
use crate::invariants::{Violation, require};
use crate::world::World;
use crate::world::node::CLUSTER;

/// The election timeouts within which one of two copies must end. Both have to dial the peer, and
/// the original again after the clone has replaced its connection.
const COPIES_TIMEOUTS_MAX: u64 = 10;

/// The last process of a peer that has dialled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerStart {
    at_us: u64,
    /// Whether the process has sent the number of its start.
    counted: bool,
    /// The start of the process that had dialled before it.
    former_us: Option<u64>,
}

/// How an attempt to connect ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HandshakeResult {
    Connected,
    /// One of the two has rejected the other.
    Refused,
    /// The member already has such a connection to another host of the peer.
    Busy,
}

fn socket_of(machine: NodeId) -> SocketAddr {
    SocketAddr::from((Ipv6Addr::from(u128::from(machine.0)), 2380))
}

impl<A: Application> World<A> {
    fn identity(&self, machine: NodeId) -> Option<Identity> {
        let node = &self.nodes[&machine];
        let running = node.running.as_ref()?;
        Some(Identity {
            cluster: CLUSTER,
            member: node.id,
            incarnation: node.incarnation,
            boot_id: running.boot_id,
            oldest: OLDEST_VERSION,
            newest: node.program.wire,
            level: node.program.level,
            boots: running.boot_count,
        })
    }

    /// Runs both sides of a handshake. Fails if a peer accepts a copy that it must reject.
    pub(crate) fn shake_hands(
        &mut self,
        (from, to, class): (NodeId, NodeId, ConnectionClass),
    ) -> Result<HandshakeResult, Violation> {
        if self.is_connected_to_other_host((from, to, class)) {
            return Ok(HandshakeResult::Busy);
        }
        let (Some(dialer), Some(acceptor)) = (self.identity(from), self.identity(to)) else {
            return Ok(HandshakeResult::Refused);
        };
        let hello = self.hello(from, &dialer, acceptor.member, class);
        let known = self.known(to, &hello, from);
        let peer_identity = match check_hello(&acceptor, &hello, |_| known) {
            Ok(peer_identity) => peer_identity,
            Err(refusal) => {
                self.refused(from, to, &refusal);
                return Ok(HandshakeResult::Refused);
            }
        };
        self.check_older_image(from, to)?;
        self.record_handshake((from, to, class), &peer_identity);
        let reply = acceptor.welcome(peer_identity.version);
        let is_connected = self.has_connection_from(from, acceptor.member);
        let answered = check_welcome(&dialer, &hello, &reply).and_then(|peer_identity| {
            let peers = &mut self.nodes.get_mut(&from).expect("the node exists").peers;
            let peer = peers.known.entry(peer_identity.member).or_default();
            peer.answered(&peer_identity, dialer.member, Some(socket_of(to)), is_connected)
        });
        match answered {
            Ok(()) => Ok(HandshakeResult::Connected),
            Err(refusal) => {
                self.note(format_args!("{from} does not take {to}'s welcome: {refusal}"));
                // The acceptor has seen the hello. It now knows the dialler's address and will
                // learn the reason there.
                self.advertise_address(from, to);
                Ok(HandshakeResult::Refused)
            }
        }
    }

    /// Whether a member already has such a connection to another host of the peer.
    fn is_connected_to_other_host(
        &self,
        (from, to, class): (NodeId, NodeId, ConnectionClass),
    ) -> bool {
        let mut others = self.hosts_of(self.member_of(to)).filter(|machine| *machine != to);
        others.any(|other| self.network.is_connected(from, other, class))
    }

    fn hello(&self, from: NodeId, dialer: &Identity, to: NodeId, class: ConnectionClass) -> Hello {
        let peers = &self.nodes[&from].peers;
        let incarnation = peers.known.get(&to).and_then(|peer| peer.incarnation());
        let Advertised { addresses, replaces } = self.advertised(from);
        Hello { addresses, replaces, ..dialer.hello(to, incarnation, class) }
    }

    /// Whether a process of `member` has a connection to this machine.
    fn has_connection_from(&self, machine: NodeId, member: NodeId) -> bool {
        self.hosts_of(member).any(|from| {
            let is_open = |class| self.network.is_connected(from, machine, class);
            ConnectionClass::ALL.into_iter().any(is_open)
        })
    }

    /// What the acceptor knows about the member that says hello.
    fn known(&mut self, acceptor: NodeId, hello: &Hello, from: NodeId) -> Known {
        let is_connected = self.has_connection_from(acceptor, hello.from);
        let peers = &mut self.nodes.get_mut(&acceptor).expect("the node exists").peers;
        if peers.removed.contains(&hello.from) {
            return Known::Removed;
        }
        let Some(peer) = peers.known.get_mut(&hello.from) else { return Known::Guest(None) };
        let known = peer.known(hello, socket_of(from), is_connected);
        if matches!(known, Known::OlderImage(_)) && is_connected && peer.record_rival(hello) {
            for machine in self.hosts_of(hello.from).collect::<Vec<_>>() {
                self.hang_up((machine, acceptor, ConnectionClass::Snapshots));
            }
        }
        known
    }

    fn refused(&mut self, from: NodeId, to: NodeId, refusal: &Refusal) {
        self.note(format_args!("{to} refuses {from}: {refusal}"));
        if let Some(reason) = PeerRejection::of(refusal.code) {
            let by = self.member_of(to);
            self.deliver(from, jangada::driver::Event::Rejected { by, reason });
        }
    }

    /// Records an accepted connection (handshakes invariant 1).
    fn record_handshake(
        &mut self,
        (from, to, class): (NodeId, NodeId, ConnectionClass),
        peer_identity: &PeerIdentity,
    ) {
        let own = self.member_of(to);
        let machines: Vec<NodeId> = self.hosts_of(peer_identity.member).collect();
        let is_connected = self.has_connection_from(to, peer_identity.member);
        let at_us = self.started_us(from);
        let peers = &mut self.nodes.get_mut(&to).expect("the node exists").peers;
        let last = peers.starts.get(&peer_identity.member);
        let former_us = last
            .and_then(|last| if last.at_us == at_us { last.former_us } else { Some(last.at_us) });
        let start = PeerStart { at_us, counted: peer_identity.boots != 0, former_us };
        peers.starts.insert(peer_identity.member, start);
        let peer = peers.known.entry(peer_identity.member).or_default();
        let boot_before = peer.boot();
        let clone = peer.dialled(peer_identity, own, socket_of(from), is_connected).ok().flatten();
        if let Some(boot) = peer.boot().filter(|boot| Some(*boot) != boot_before) {
            self.deliver(
                to,
                jangada::driver::Event::PeerStarted { peer: peer_identity.member, boot },
            );
        }
        for machine in machines {
            let is_clone = self.process(machine).is_some_and(|boot_id| Some(boot_id) == clone);
            for other in ConnectionClass::ALL {
                let is_this = (machine, other) == (from, class);
                if !is_this && (clone.is_some() || (other == class && machine != from)) {
                    self.hang_up((machine, to, other));
                }
                if is_clone {
                    self.hang_up((to, machine, other));
                }
            }
        }
    }

    /// Raises a process's boot count. It closes the snapshots connections, so that the peers learn
    /// the new count from the next handshake.
    pub(crate) fn raise_boot_count(&mut self, machine: NodeId, boots: u32) {
        let node = self.nodes.get_mut(&machine).expect("there is such a machine");
        let running = node.running.as_mut().expect("a member that was just stepped runs");
        running.boot_count = running.boot_count.max(boots);
        node.forgotten = None;
        for peer in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.hang_up((machine, peer, ConnectionClass::Snapshots));
        }
    }

    pub(crate) fn hang_up(&mut self, way: (NodeId, NodeId, ConnectionClass)) {
        self.with_network(|network, context| network.hang_up(context, way));
    }

    fn started_us(&self, machine: NodeId) -> u64 {
        self.nodes[&machine].running.as_ref().map_or(0, |running| running.since_us)
    }

    /// Checks that `by` may accept a member that runs on an older image (handshakes invariant 2).
    fn check_older_image(&self, member: NodeId, by: NodeId) -> Result<(), Violation> {
        let node = &self.nodes[&member];
        let Some(forgotten) = &node.forgotten else { return Ok(()) };
        let is_counted = node.running.as_ref().is_some_and(|running| running.boots.is_some());
        let start = self.nodes[&by].peers.starts.get(&node.id);
        let start = start.filter(|start| start.former_us != Some(self.started_us(member)));
        let is_later = start.is_some_and(|start| start.counted && forgotten.contains(&start.at_us));
        require(!is_counted || !is_later, "an older image is refused", || {
            format!("{by} welcomes {member}, of which it has met a later start: {start:?}")
        })
    }

    /// Checks that a clone and its original do not both go on for long (handshakes invariant 3).
    pub(crate) fn check_clones(&mut self) -> Result<(), Violation> {
        let now_us = self.now_us();
        let clones: Vec<NodeId> =
            self.nodes.iter().filter(|(_, node)| node.is_clone()).map(|(id, _)| *id).collect();
        for clone in clones {
            let original = self.member_of(clone);
            let meets = self.members().into_iter().any(|peer| {
                let pairs = [(peer, original), (peer, clone)];
                peer != original
                    && pairs.into_iter().all(|(one, other)| self.can_communicate(one, other))
            });
            let node = self.nodes.get_mut(&clone).expect("listed");
            if !meets {
                node.meets_since_us = None;
                continue;
            }
            let lasts_us = now_us - *node.meets_since_us.get_or_insert(now_us);
            let limit_us = COPIES_TIMEOUTS_MAX * self.options.member.election_timeout_us;
            require(lasts_us <= limit_us, "one of two copies ends", || {
                format!(
                    "member {original} and its clone {clone} both run for {lasts_us} us:\n{}",
                    self.describe()
                )
            })?;
        }
        Ok(())
    }

    /// Whether two hosts run without a pause and nothing delays their messages.
    pub(crate) fn can_communicate(&self, one: NodeId, other: NodeId) -> bool {
        let now_us = self.now_us();
        let works = |machine: NodeId| {
            let node = &self.nodes[&machine];
            node.running.is_some() && node.paused_until_us <= now_us && !node.is_stopping
        };
        works(one) && works(other) && self.network.is_sound(one, other, now_us)
    }
}
