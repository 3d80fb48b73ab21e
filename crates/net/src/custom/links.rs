//! The state between this member and each peer, as a component without a clock.
//!
//! Each side names its end of a link by a random ID, which a restart changes. A member learns the
//! peer's ID only from a pong to a newer ping than any that was answered before. A delayed envelope
//! of an earlier process therefore never replaces the ID of the present one.

use std::collections::BTreeMap;

use jangada_raft::{NodeId, Term};

use super::envelope::{self, Body, Envelope, Hop, Progress};
use super::{Arrival, Own, PeerTransport};
use crate::ConnectionClass::{self, Control, Entries, Snapshots};
use crate::handshake::{Claim, RefusalCode};
use crate::wire::{Frame, NEWEST_VERSION, OLDEST_VERSION};
use crate::{DownReason, Peer, PeerMessage, PeerStats, Route, SendError, TransportEvent};

/// Limits the peers that this member's log does not list yet. A lagging member must accept them,
/// since one of them may lead (thesis §4.1). Few members are added while one lags.
const GUESTS_MAX: usize = 16;

/// The classes whose senders act on a loss. Control messages are repeated anyway.
const LOSS_TRACKED: [ConnectionClass; 2] = [Entries, Snapshots];

/// This member's links to all peers. The owner passes in arrivals and ticks, and takes the events.
pub(super) struct Links {
    own: Own,
    /// This member's advertised addresses, which every ping carries.
    addresses: Vec<String>,
    /// A peer is down after this many pings without a pong.
    unanswered_max: u64,
    transport: Box<dyn PeerTransport>,
    links: BTreeMap<NodeId, Link>,
    /// Members that were removed from the cluster, and whose pings are rejected.
    removed: Vec<NodeId>,
    /// The incarnation that each listed peer first reported.
    pub(super) incarnations: BTreeMap<NodeId, u64>,
    /// The highest accepted term of the root group. A message with a higher one is dropped.
    pub(super) term_max: Term,
    /// Events that the owner has not taken yet.
    events: Vec<TransportEvent>,
}

/// The state between this member and one peer.
struct Link {
    peer: Peer,
    /// Whether the peer is known only from its own pings. A guest is dropped when it falls silent.
    is_guest: bool,
    /// This end's random ID, which is never 0.
    id: u64,
    /// The peer's ID of the link; 0 before its first pong.
    peer_id: u64,
    /// The negotiated protocol version.
    version: u16,
    /// The number of the last ping sent.
    ping_last: u64,
    /// Pongs up to this number are outdated, and are ignored.
    pong_last: u64,
    /// Ticks since the last accepted pong.
    unanswered: u64,
    /// By class: the last sequence number sent, what the peer has reported, and what has arrived.
    sent: [u64; 3],
    reported: [Progress; 3],
    received: [Progress; 3],
    stats: PeerStats,
}

impl Link {
    fn new(peer: Peer, is_guest: bool) -> Link {
        Link {
            stats: PeerStats { peer: peer.id, ..PeerStats::default() },
            peer,
            is_guest,
            id: fastrand::u64(1..),
            peer_id: 0,
            version: OLDEST_VERSION,
            ping_last: 0,
            pong_last: 0,
            unanswered: 0,
            sent: [0; 3],
            reported: Default::default(),
            received: Default::default(),
        }
    }

    fn hop(&self, number: u64) -> Hop {
        let (version, to) = (self.version, self.peer.id);
        Hop { version, to, link_id: self.id, to_link_id: self.peer_id, number }
    }

    /// A full queue loses the ping, and the next tick sends another.
    fn ping(&mut self, own: &Own, addresses: &[String], transport: &mut dyn PeerTransport) {
        self.ping_last += 1;
        // The peer may have been restarted with a program that lacks the negotiated version.
        let hop = Hop { version: OLDEST_VERSION, ..self.hop(self.ping_last) };
        let ping = envelope::encode(own, hop, &Body::Ping(addresses.to_vec()));
        let _ = transport.send(&self.peer, Control, ping);
    }

    /// Whether an envelope was sent by the peer's present process, and for this one.
    fn is_current(&self, hop: Hop) -> bool {
        self.peer_id != 0 && (hop.link_id, hop.to_link_id) == (self.peer_id, self.id)
    }

    fn down(&mut self, reason: DownReason, events: &mut Vec<TransportEvent>) {
        if std::mem::take(&mut self.stats.up) {
            let peer = self.peer.id;
            self.stats.connections_lost += 1;
            events.extend(LOSS_TRACKED.map(|class| TransportEvent::ConnectionLost { peer, class }));
            events.push(TransportEvent::Down { peer, reason });
        }
    }
}

impl Links {
    pub(super) fn new(
        own: Own,
        addresses: Vec<String>,
        unanswered_max: u64,
        transport: Box<dyn PeerTransport>,
    ) -> Links {
        Links {
            own,
            addresses,
            unanswered_max,
            transport,
            links: BTreeMap::new(),
            removed: Vec::new(),
            incarnations: BTreeMap::new(),
            term_max: Term(u64::MAX),
            events: Vec::new(),
        }
    }

    pub(super) fn take_events(&mut self) -> Vec<TransportEvent> {
        std::mem::take(&mut self.events)
    }

    pub(super) fn stats(&self) -> Vec<PeerStats> {
        self.links.values().map(|link| link.stats.clone()).collect()
    }

    /// Replaces the listed peers. Guests stay unless they are in `removed`.
    pub(super) fn set_peers(&mut self, peers: Vec<Peer>, removed: Vec<NodeId>) {
        self.links.retain(|id, link| {
            let is_listed = peers.iter().any(|peer| peer.id == *id);
            let stays = is_listed || link.is_guest && !removed.contains(id);
            if !stays {
                self.transport.disconnect(*id);
            }
            stays
        });
        for peer in peers.into_iter().filter(|peer| peer.id != self.own.member) {
            let link = self.links.entry(peer.id).or_insert_with(|| Link::new(peer.clone(), false));
            link.is_guest = false;
            if !peer.addresses.is_empty() {
                link.peer = peer;
            }
        }
        self.incarnations.retain(|id, _| !removed.contains(id));
        self.removed = removed;
    }

    /// Gives a message the next sequence number of its class, and passes it to the application's
    /// transport. A message that was not queued uses no number, so it leaves no gap.
    pub(super) fn send(
        &mut self,
        to: NodeId,
        route: Route,
        message: &PeerMessage,
    ) -> Result<(), SendError> {
        let link = self.links.get_mut(&to).ok_or(SendError::UnknownPeer)?;
        if !link.stats.up {
            link.stats.send_failures += 1;
            return Err(SendError::NotConnected);
        }
        let class = message.class();
        let hop = link.hop(link.sent[class as usize] + 1);
        let bytes =
            envelope::encode_message(&self.own, hop, route, message).map_err(SendError::Message)?;
        let length = bytes.len() as u64;
        if self.transport.send(&link.peer, class, bytes).is_err() {
            link.stats.send_failures += 1;
            return Err(SendError::Full);
        }
        link.sent[class as usize] = hop.number;
        link.stats.sent_messages += 1;
        link.stats.sent_bytes += length;
        Ok(())
    }

    /// One ping interval has passed.
    pub(super) fn tick(&mut self) {
        self.links.retain(|id, link| {
            if link.unanswered >= self.unanswered_max {
                link.down(DownReason::Silent, &mut self.events);
                if link.is_guest {
                    self.transport.disconnect(*id);
                    return false;
                }
            }
            for class in LOSS_TRACKED {
                let sent = link.sent[class as usize];
                if link.stats.up && link.reported[class as usize].last < sent {
                    let marker = Body::Marker(class as u8);
                    let marker = envelope::encode(&self.own, link.hop(sent), &marker);
                    let _ = self.transport.send(&link.peer, class, marker);
                }
            }
            link.unanswered += 1;
            link.ping(&self.own, &self.addresses, &mut *self.transport);
            true
        });
    }

    /// Handles one item from the inbox. A message is delivered only if it belongs to the current
    /// link and its sequence number is new.
    pub(super) fn receive(&mut self, arrival: Arrival) {
        let (envelope, bytes) = match arrival {
            Arrival::Envelope { envelope, bytes } => (envelope, bytes),
            Arrival::Unreachable(peer) => {
                let Some(link) = self.links.get_mut(&peer) else { return };
                // A pong that was on its way must not revoke this.
                link.pong_last = link.ping_last;
                let reason = DownReason::Unreachable(std::io::ErrorKind::NotConnected);
                return link.down(reason, &mut self.events);
            }
        };
        let Envelope { from, hop, .. } = envelope;
        if let Some(code) = self.refusal(&envelope) {
            return self.refuse(envelope, code);
        }
        if let Body::Ping(addresses) = envelope.body {
            return self.handle_ping(Peer { id: from, addresses }, hop);
        }
        let Some(link) = self.links.get_mut(&from) else { return };
        match envelope.body {
            Body::Pong(reported) => self.handle_pong(&envelope, reported),
            Body::Refusal(code) if hop.to_link_id == link.id && !link.is_guest => {
                link.stats.refusals += 1;
                self.events.push(TransportEvent::Rejected { by: from, code });
            }
            // This member does not know the guest, which has met it with another log.
            Body::Refusal(RefusalCode::Wiped) if hop.to_link_id == link.id => {
                let cluster = self.own.cluster;
                let claim = Claim { by: from, cluster, has_met: true, is_proven: false };
                self.events.push(TransportEvent::Claimed(claim));
            }
            Body::Message(class, Frame { route, message, .. }) if link.is_current(hop) => {
                let received = &mut link.received[class as usize];
                if hop.number <= received.last {
                    return; // Repeated or overtaken.
                }
                received.gaps += u64::from(received.last + 1 < hop.number);
                received.last = hop.number;
                let is_accepted = |message: &PeerMessage| {
                    route.group != self.own.group || message.term() <= self.term_max
                };
                let Some(message) = message.ok().filter(is_accepted) else {
                    link.stats.receive_failures += 1;
                    return;
                };
                link.stats.received_messages += 1;
                link.stats.received_bytes += bytes as u64;
                self.events.push(TransportEvent::Received { from, route, message });
            }
            Body::Marker(class) if link.is_current(hop) => {
                let received = &mut link.received[usize::from(class)];
                received.gaps += u64::from(received.last < hop.number);
                received.last = received.last.max(hop.number);
            }
            // From or for an earlier process.
            Body::Message(..) | Body::Marker(_) | Body::Refusal(_) | Body::Ping(_) => {}
        }
    }

    fn refusal(&self, envelope: &Envelope) -> Option<RefusalCode> {
        let from = envelope.from;
        if self.removed.contains(&from) {
            return Some(RefusalCode::Removed);
        }
        let is_wiped =
            self.incarnations.get(&from).is_some_and(|expected| *expected != envelope.incarnation);
        is_wiped.then_some(RefusalCode::Wiped)
    }

    /// Tells a removed or wiped peer that it is rejected. Only pings get this response, because
    /// they are few and have the sender's addresses.
    fn refuse(&mut self, envelope: Envelope, code: RefusalCode) {
        let Envelope { from, hop, body: Body::Ping(addresses), .. } = envelope else { return };
        let hop = Hop { to: from, link_id: 0, to_link_id: hop.link_id, ..hop };
        let refusal = envelope::encode(&self.own, hop, &Body::Refusal(code));
        if let Some(link) = self.links.get_mut(&from) {
            link.stats.refusals += 1;
            if link.stats.refusals == 1 && code == RefusalCode::Wiped {
                let description = "rejected a peer that has lost its log; remove it from the \
                                   cluster and add it as a new member";
                let (peer, description) = (Some(from), description.to_owned());
                self.events.push(TransportEvent::Refused {
                    peer,
                    is_outgoing: false,
                    may_pass: false,
                    description,
                });
            }
            let _ = self.transport.send(&link.peer, Control, refusal);
            return;
        }
        let _ = self.transport.send(&Peer { id: from, addresses }, Control, refusal);
        self.transport.disconnect(from);
    }

    /// Responds to a ping. An unknown sender becomes a guest, if there is room for one.
    fn handle_ping(&mut self, peer: Peer, ping: Hop) {
        let guests = self.links.values().filter(|link| link.is_guest).count();
        if !self.links.contains_key(&peer.id) && guests >= GUESTS_MAX {
            return;
        }
        let link = self.links.entry(peer.id).or_insert_with(|| Link::new(peer, true));
        let is_known = link.peer_id == ping.link_id;
        // Before the pong, so that the peer's pong arrives before its first message does.
        if !is_known {
            link.ping(&self.own, &self.addresses, &mut *self.transport);
        }
        let hop = Hop { to: link.peer.id, link_id: link.id, to_link_id: ping.link_id, ..ping };
        let received = if is_known { link.received } else { Default::default() };
        let pong = envelope::encode(&self.own, hop, &Body::Pong(received));
        let _ = self.transport.send(&link.peer, Control, pong);
    }

    /// Handles a pong: marks the peer as up, and reports its restart and any lost messages.
    fn handle_pong(&mut self, envelope: &Envelope, reported: [Progress; 3]) {
        let Envelope { from: peer, incarnation, level, newest, hop, .. } = *envelope;
        let link = self.links.get_mut(&peer).expect("the caller has found the link");
        let is_newest = link.pong_last < hop.number && hop.number <= link.ping_last;
        if hop.to_link_id != link.id || !is_newest {
            return;
        }
        (link.pong_last, link.unanswered) = (hop.number, 0);
        if link.peer_id != hop.link_id {
            link.down(DownReason::Restarted, &mut self.events);
            link.peer_id = hop.link_id;
            // Pings may overtake each other, so the earlier process may have answered a later one.
            link.pong_last = link.ping_last;
            link.version = newest.clamp(OLDEST_VERSION, NEWEST_VERSION);
            (link.sent, link.reported, link.received) = Default::default();
        }
        if !link.is_guest {
            self.incarnations.insert(peer, incarnation);
        }
        let was_up = std::mem::replace(&mut link.stats.up, true);
        if !was_up {
            self.events.push(TransportEvent::Up { peer, incarnation, level });
        }
        for class in LOSS_TRACKED {
            let has_lost = link.reported[class as usize].gaps < reported[class as usize].gaps;
            if was_up && has_lost {
                link.stats.connections_lost += 1;
                self.events.push(TransportEvent::ConnectionLost { peer, class });
            }
            if !was_up || has_lost {
                self.events.push(TransportEvent::ConnectionUp { peer, class });
            }
        }
        link.reported = reported;
    }
}
