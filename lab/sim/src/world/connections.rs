//! Connects the members to the simulated network.

use jangada::driver::Event;
use jangada_net::{ConnectionClass, PeerMessage};
use jangada_raft::NodeId;

use crate::application::Application;
use crate::invariants::Violation;
use crate::world::handshakes::HandshakeResult;
use crate::world::net::{NetworkContext, NetworkEvent, Notice, SimNetwork};
use crate::world::timeline::Who;
use crate::world::topology::Topology;
use crate::world::{ScheduledEvent, World};

impl<A: Application> World<A> {
    /// Partitions the network in this way, until it [heals](World::heal). Replaces any other
    /// partition.
    pub fn shape(&mut self, topology: &Topology) {
        self.note(format_args!("the network: {topology}"));
        self.record(Who::World, format_args!("the network is cut: {topology}"));
        self.network.heal();
        for (from, to) in topology.cut(&self.members()) {
            self.network.cut(from, to);
        }
    }

    /// Restores all links.
    pub fn heal(&mut self) {
        self.note(format_args!("the network heals"));
        self.record(Who::World, format_args!("the network heals"));
        self.network.heal();
        self.cut_off_left_out();
    }

    /// Runs an operation of the network, and queues the future events that it produces.
    pub(crate) fn with_network<T>(
        &mut self,
        act: impl FnOnce(&mut SimNetwork<PeerMessage>, &mut NetworkContext<'_>) -> T,
    ) -> T {
        let mut context = NetworkContext {
            now_us: self.queue.now_us(),
            choices: &mut self.choices,
            injector: &mut self.injector,
            counts: &mut self.counts,
        };
        let result = act(&mut self.network, &mut context);
        for (at_us, event) in self.network.later.drain(..) {
            self.queue.push(at_us, ScheduledEvent::Network(event));
        }
        result
    }

    /// Delivers a message, or carries out an attempt to connect with its handshake.
    pub(super) fn network_event(
        &mut self,
        event: NetworkEvent<PeerMessage>,
    ) -> Result<(), Violation> {
        match event {
            NetworkEvent::Arrive(packet) => {
                if self.with_network(|network, context| network.arrives(context, &packet)) {
                    let from = self.member_of(packet.from);
                    let event = Event::Received { from, message: packet.message };
                    self.deliver(packet.to, event);
                }
            }
            NetworkEvent::Reconnect { from, to, class, epoch } => {
                let way = (from, to, class);
                let mut finds = self.knows_address(from, to);
                if finds && self.network.reaches(from, to) && self.network.is_due(way, epoch) {
                    match self.shake_hands(way)? {
                        HandshakeResult::Connected => {}
                        HandshakeResult::Refused => finds = false,
                        HandshakeResult::Busy => {
                            self.with_network(|network, context| {
                                network.postpone(context, way, epoch);
                            });
                            return Ok(());
                        }
                    }
                }
                let notices = self
                    .with_network(|network, context| network.reconnect(context, way, epoch, finds));
                for notice in notices {
                    self.notice(from, to, notice);
                }
            }
        }
        Ok(())
    }

    /// Translates what a connection reports into events for the member, as the runtime does.
    fn notice(&mut self, member: NodeId, peer: NodeId, notice: Notice) {
        let id = self.member_of(peer);
        match notice {
            Notice::ConnectionLost(ConnectionClass::Snapshots) => {
                self.deliver(member, Event::SnapshotsLost(id))
            }
            Notice::ConnectionLost(_) => self.deliver(member, Event::ConnectionLost(id)),
            Notice::PeerDown => self.deliver(member, Event::PeerDown(id)),
            Notice::PeerUp => self.deliver(member, Event::PeerUp(id)),
            Notice::Connected(_) => {
                self.advertise_address(member, peer);
                for (one, other) in [(member, peer), (peer, member)] {
                    let node = &self.nodes[&other];
                    let (peer, incarnation, level) =
                        (node.id, node.incarnation, node.program.level);
                    self.deliver(one, Event::HandshakeCompleted { peer, incarnation, level });
                }
            }
        }
    }
}
