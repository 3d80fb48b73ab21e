//! Connects the hosts to their transports.

use jangada::driver::Peers;
use jangada::host::HostEvent;
use jangada::raw::{InitialClusterState, MemberAddress};
use jangada::{GroupId, NodeId};
use jangada_net::handshake::NEWEST_VERSION;
use jangada_net::{HostMessage, PeerMessage, Route, SendError, TransportEvent};
use jangada_raft::Message;
use jangada_sim::runtime::network::MessageFaults;
use jangada_sim::runtime::{News, Notice, PeerSettings, Transports};
use jangada_sim::world::topology::Topology;

use crate::journal::Subject;
use crate::world::World;

impl World {
    /// What a host is told about its peers: the founders, or the list with which it has joined.
    pub(crate) fn peer_settings(&self, host: NodeId) -> PeerSettings {
        let member = |id| MemberAddress { id, addresses: vec![address_of(id)] };
        let founder = PeerSettings {
            listens_at: Some(address_of(host)),
            members: self.founders().map(member).collect(),
            initial_cluster_state: InitialClusterState::Bootstrap,
            seeds: Vec::new(),
            key: self.servers[host].key.clone(),
            peer_keys: std::collections::BTreeMap::new(),
            wire: NEWEST_VERSION,
            limits: Transports::limits(),
        };
        let Some(list) = &self.servers[host].member_list else { return founder };
        PeerSettings {
            members: list.members.iter().map(|listed| member(listed.id)).collect(),
            initial_cluster_state: InitialClusterState::Join,
            peer_keys: list.keys.clone(),
            ..founder
        }
    }

    /// Applies the root member's list of peers.
    pub(crate) fn update_peers(&mut self, host: NodeId, peers: &Peers) {
        let saved = self.transports.at(self.now_us(), host, |endpoint| endpoint.follow(peers));
        if !self.servers[host].is_full() && !self.servers[host].has_dead_disk() {
            saved.expect("only a fault keeps a host from saving its addresses");
        }
    }

    pub(crate) fn partition(&mut self, topology: &Topology) {
        self.journal.note(Subject::default(), format_args!("the network is cut: {topology}"));
        for (from, to) in topology.cut(&self.servers.ids()) {
            self.network.cut(from, to);
        }
    }

    pub(crate) fn heal(&mut self) {
        if self.network.is_cut() {
            self.journal.note(Subject::default(), format_args!("the network heals"));
            self.network.heal();
            // A moment between two partitions is enough to make contact.
            self.cut_off_since.clear();
        }
    }

    pub(crate) fn send(
        &mut self,
        from: NodeId,
        to: NodeId,
        route: Route,
        message: &PeerMessage,
    ) -> Result<(), SendError> {
        self.checker.sent((from, to), route, message);
        let World { transports, queue, network_choices: choices, injector, faults: counts, .. } =
            self;
        let faults = MessageFaults { choices, injector, counts };
        let sent = transports.send(queue.now_us(), (from, to), (route, message), faults);
        let invariant = match sent {
            // A host whose root member lags does not know the new host yet.
            Err(SendError::UnknownPeer) if to != from && self.is_new(to) => return sent,
            // A member may still list a host that the root group has removed.
            Err(SendError::UnknownPeer) if self.is_to_be_removed(to) => return sent,
            Err(SendError::UnknownPeer) => "messages go to other hosts",
            Err(SendError::Message(_)) => "every message can be encoded",
            _ => return sent,
        };
        let seen = format!("host {from} sends {message:?} to {to}: {sent:?}");
        self.checker.fail(Some(GroupId(route.group)), invariant, seen);
        sent
    }

    /// Runs the transports, and passes on what they report.
    pub(crate) fn run_transports(&mut self) {
        self.transports.run(self.now_us());
        while let Some((host, news)) = self.transports.take_news() {
            if let News::Listed(list) = news {
                self.take_member_list(host, list);
                continue;
            }
            let News::Notice(Notice::Event(event)) = news else { continue };
            self.journal.chain(host.0);
            match &event {
                TransportEvent::Received { message, .. } if is_periodic(message) => {}
                TransportEvent::Received { from, route, message } => {
                    let Route { group, from_generation, to_generation } = *route;
                    self.journal.detail(
                        (host, GroupId(group)),
                        format_args!(
                            "({to_generation}) <- host {from} ({from_generation}): {message:?}"
                        ),
                    );
                }
                other => self.journal.detail(host, format_args!("learns: {other:?}")),
            }
            let mailbox = &self.servers[host].running().mailbox;
            HostEvent::of_transport(event, |event| mailbox.push(event));
        }
    }
}

pub(crate) fn address_of(host: NodeId) -> String {
    format!("http://host-{host}:2380")
}

/// Whether idle hosts send such a message too. Those would fill the trace.
fn is_periodic(message: &PeerMessage) -> bool {
    matches!(
        message,
        PeerMessage::Raft(Message::Heartbeat(_) | Message::HeartbeatResponse(_))
            | PeerMessage::Host(HostMessage::State(_))
            | PeerMessage::Ping { .. }
            | PeerMessage::Pong(_)
            | PeerMessage::Padding
            | PeerMessage::Pulse { .. }
    )
}
