//! Connects the members to the simulated network.

use jangada::Event;
use jangada_net::{ConnectionClass, PeerMessage};
use jangada_raft::NodeId;

use crate::application::Application;
use crate::invariants::Violation;
use crate::world::handshakes::Shaken;
use crate::world::net::{NetworkEvent, Notice, SimNetwork, Weather};
use crate::world::timeline::Who;
use crate::world::topology::Topology;
use crate::world::{ScheduledEvent, World};

impl<A: Application> World<A> {
    /// Partitions the network in this way, until it [heals](World::heal). Replaces any other
    /// partition.
    pub fn shape(&mut self, topology: &Topology) {
        self.note(format_args!("the network: {topology}"));
        self.tell(Who::World, format_args!("the network is cut: {topology}"));
        self.network.heal();
        for (from, to) in topology.cut(&self.members()) {
            self.network.cut(from, to);
        }
    }

    /// Restores all links.
    pub fn heal(&mut self) {
        self.note(format_args!("the network heals"));
        self.tell(Who::World, format_args!("the network heals"));
        self.network.heal();
        self.cut_off_left_out();
    }

    pub(crate) fn with_network<T>(
        &mut self,
        act: impl FnOnce(&mut SimNetwork<PeerMessage>, &mut Weather<'_>) -> T,
    ) -> T {
        let mut weather = Weather {
            now_us: self.queue.now_us(),
            choices: &mut self.choices,
            injector: &mut self.injector,
            counts: &mut self.counts,
        };
        let result = act(&mut self.network, &mut weather);
        for (at_us, event) in self.network.later.drain(..) {
            self.queue.push(at_us, ScheduledEvent::Network(event));
        }
        result
    }

    pub(super) fn network_event(
        &mut self,
        event: NetworkEvent<PeerMessage>,
    ) -> Result<(), Violation> {
        match event {
            NetworkEvent::Arrive(packet) => {
                if self.with_network(|network, weather| network.arrives(weather, &packet)) {
                    let from = self.plays(packet.from);
                    let event = Event::Received { from, message: packet.message };
                    self.deliver(packet.to, event);
                }
            }
            NetworkEvent::Reconnect { from, to, class, epoch } => {
                let way = (from, to, class);
                let mut finds = self.finds(from, to);
                if finds && self.network.reaches(from, to) && self.network.is_due(way, epoch) {
                    match self.shake_hands(way)? {
                        Shaken::Connected => {}
                        Shaken::Refused => finds = false,
                        Shaken::Busy => {
                            self.with_network(|network, weather| {
                                network.postpone(weather, way, epoch);
                            });
                            return Ok(());
                        }
                    }
                }
                let notices = self
                    .with_network(|network, weather| network.reconnect(weather, way, epoch, finds));
                for notice in notices {
                    self.notice(from, to, notice);
                }
            }
        }
        Ok(())
    }

    fn notice(&mut self, member: NodeId, peer: NodeId, notice: Notice) {
        let id = self.plays(peer);
        match notice {
            Notice::LaneLost(ConnectionClass::Snapshots) => {
                self.deliver(member, Event::SnapshotsLost(id))
            }
            Notice::LaneLost(_) => self.deliver(member, Event::ConnectionLost(id)),
            Notice::PeerDown => self.deliver(member, Event::PeerDown(id)),
            Notice::PeerUp => self.deliver(member, Event::PeerUp(id)),
            Notice::Connected(_) => {
                self.shows_address(member, peer);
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
