//! Decides whom a member dials and where, and whom it hears. The table reads no clock and opens no
//! socket, so the transport and the simulator run the same decisions.
//!
//! # Guests
//!
//! A member that lags behind does not know the members that were added meanwhile, although one of
//! them may be the leader. It therefore accepts an unknown dialer as a *guest*. Any program can
//! claim a member ID, so a guest is dialled back only at an address from a trusted source: this
//! member's flags, its member list, the member list of a peer, or a [visit](crate::visit).
//!
//! # Moved peers
//!
//! A peer that restarts at a new address cannot be reached at the listed one. It advertises the
//! new address in its hello, and the move is reported once a probe has found the peer there. A copy
//! of a stopped member looks just the same. So a member that has a [`visit::Handler`] follows a
//! peer only to an address that its operator has declared.
//!
//! A stranger could advertise an address too, so a member follows only a peer that it can
//! recognise: one that it has met, or whose key it has from a member list. For example, m4 joins
//! with a list that has the leader m1 at its old address. m4 has never met m1, and only m1 could
//! send it the corrected list. But the hello of m1 proves the key in that list, so m4 follows m1.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use jangada_raft::NodeId;

use crate::handshake::{
    Advertised, Boot, DialStart, Hello, Known, KnownPeer, PeerIdentity, PublicKey, Refusal, Reply,
};
use crate::visit;
use crate::{
    ConnectionClass, DownReason, MemberInfo, MemberList, Peer, PeerMessage, Route, TransportConfig,
    TransportEvent, host_port, is_secured,
};

/// The most guests, which are members that this one does not know yet. Each costs three
/// connections in each direction, and more members never join at once.
const GUESTS_MAX: usize = 16;

/// How long until a peer's new addresses are probed again. They rarely fail while the peer runs,
/// unless its flags are wrong, which needs a restart.
const MOVE_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The most addresses probed at a time: one for each member of the largest cluster.
const PROBES_MAX: usize = 64;

/// What the owner of a [`PeerTable`] must do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerAction {
    /// Close all connections with this peer, if there are any, and keep one of each class dialled.
    Connect(NodeId),
    /// Close all connections with this peer, and dial it no more.
    Disconnect(NodeId),
    /// End the pauses between attempts to dial this peer, and check its waiting dialers again.
    Wake(NodeId),
    /// Close the outgoing snapshots connection and dial it again, so that there is a new handshake.
    /// Consensus does not use this connection, and transfers on it can resume.
    Redial(NodeId),
    /// Close the connections, in both directions, with every process of this peer but the one with
    /// this boot ID.
    KeepOnly(NodeId, u64),
    /// Pass this event to the member.
    Report(TransportEvent),
}

/// How to dial a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dial {
    /// The addresses to try, in this order.
    pub addresses: Vec<String>,
    /// The incarnation to name in the hello.
    pub incarnation: Option<u64>,
    /// The key that the peer must prove, if any.
    pub key: Option<PublicKey>,
    /// What to pass to [`PeerTable::connected`].
    pub began: DialStart,
}

/// All that a member knows about its peers from its log, its flags and their handshakes. Times are
/// those since the table was made.
///
/// After any call that takes `&mut self`, the owner carries out [`PeerTable::take_actions`].
pub struct PeerTable {
    own: NodeId,
    cluster: u64,
    /// This member's key, if members prove their identity.
    key: Option<PublicKey>,
    /// Whether a peer whose key is known must prove that key.
    is_proof_demanded: bool,
    handshake_timeout: Duration,
    /// How long a silent guest stays.
    guest_timeout: Duration,
    visit_handler: Option<Arc<dyn visit::Handler>>,
    advertised: Advertised,
    /// Addresses of members from this member's flags, without member IDs.
    seeds: Vec<String>,
    /// The seeds that this member already had when it last followed a known leader. A stranger may
    /// have taken over such an address since, so no unknown key is trusted there.
    spent_seeds: Vec<String>,
    peers: BTreeMap<NodeId, PeerRow>,
    /// Members that were removed from the cluster, and are rejected.
    removed: BTreeSet<NodeId>,
    /// The incarnations in this member's own log, including those of future peers.
    expected: BTreeMap<NodeId, u64>,
    /// The newest starts that earlier processes of this member have heard, until the peer is added.
    remembered: BTreeMap<NodeId, Boot>,
    /// The known keys, including those of future peers.
    keys: BTreeMap<NodeId, PublicKey>,
    /// Whether `keys` has changed since the owner last took it to store it.
    have_keys_changed: bool,
    /// Whether an unknown member has dialled since the peers were last asked for their member
    /// lists.
    has_unknown_dialers: bool,
    /// When a peer of the member list was last lost.
    peer_lost_at: Duration,
    /// The response to member list requests, once the owner has set it.
    member_list: Option<MemberList>,
    actions: Vec<PeerAction>,
}

impl std::fmt::Debug for PeerTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerTable").field("peers", &self.peers).finish_non_exhaustive()
    }
}

/// What the table knows about one peer.
#[derive(Debug, Default)]
struct PeerRow {
    /// The addresses in the member list or, for a guest, those at which it may be dialled.
    addresses: Vec<String>,
    /// The addresses that the process which is heard advertises.
    advertised: Advertised,
    /// The addresses that a process advertises which waits to be heard. They are tried last.
    claimed: Vec<String>,
    /// When the advertised addresses were last probed, if they replace those in the member list.
    move_probed: Option<Duration>,
    /// Whether the peer has responded at one of them.
    move_proven: bool,
    /// Where the peer last responded.
    seen_at: Option<String>,
    /// Whether another member has responded at one of the peer's addresses.
    is_misdirected: bool,
    /// Whether this member has learned of the peer from the peer itself, and not from its member
    /// list or its flags. A guest is dropped after a period of silence.
    is_guest: bool,
    /// The peer's incarnation and its known starts.
    known: KnownPeer,
    /// The key that was last proven at one of the peer's addresses.
    last_proven_key: Option<PublicKey>,
    /// The boot ID of the last process on the control connection.
    boot_id: Option<u64>,
    /// Which outgoing connections are open, by class.
    is_open: [bool; ConnectionClass::ALL.len()],
    /// Whether the outgoing control and entries connections have ever been open at the same time.
    /// Before that, this member could not respond to the peer's messages.
    can_respond: bool,
    /// Whether the last event was [`TransportEvent::Up`] and not [`TransportEvent::Down`].
    up: bool,
    /// The time since which no connection attempt has completed a handshake.
    absent_since: Option<Duration>,
}

/// What the member tells the table.
impl PeerTable {
    /// A table with the peers of `config`.
    #[must_use]
    pub fn new(config: &TransportConfig) -> PeerTable {
        let proof = config.proof.as_ref();
        let mut table = PeerTable {
            own: config.member,
            cluster: config.cluster,
            key: proof.map(|proof| proof.key.public()),
            is_proof_demanded: proof.is_some_and(|proof| proof.is_demanded),
            handshake_timeout: config.limits.handshake_timeout,
            guest_timeout: config.limits.refusal_interval,
            visit_handler: config.visits.as_ref().map(|visits| Arc::clone(&visits.handler)),
            advertised: config.advertised.clone(),
            seeds: config.seeds.clone(),
            spent_seeds: Vec::new(),
            peers: BTreeMap::new(),
            removed: BTreeSet::new(),
            expected: BTreeMap::new(),
            remembered: BTreeMap::new(),
            keys: proof.map(|proof| proof.peers.clone()).unwrap_or_default(),
            have_keys_changed: false,
            has_unknown_dialers: false,
            peer_lost_at: Duration::ZERO,
            member_list: None,
            actions: Vec::new(),
        };
        table.set_peers(config.peers.clone(), Vec::new());
        table
    }

    /// Takes what the owner has to do, in order.
    pub fn take_actions(&mut self) -> Vec<PeerAction> {
        std::mem::take(&mut self.actions)
    }

    /// See [`Transport::set_peers`](crate::Transport::set_peers).
    pub fn set_peers(&mut self, peers: Vec<Peer>, removed: Vec<NodeId>) {
        self.removed = removed.into_iter().collect();
        let PeerTable { peers: rows, removed, actions, .. } = self;
        rows.retain(|id, row| {
            let is_listed = peers.iter().any(|peer| peer.id == *id);
            let stays = is_listed || row.is_guest && !removed.contains(id);
            actions.extend((!stays).then_some(PeerAction::Disconnect(*id)));
            stays
        });
        self.expected.retain(|id, _| !removed.contains(id));
        let keys = self.keys.len();
        self.keys.retain(|id, _| !removed.contains(id));
        self.have_keys_changed |= self.keys.len() != keys;

        let own = self.own;
        for peer in peers.into_iter().filter(|peer| peer.id != own) {
            let Some(row) = self.peers.get_mut(&peer.id) else {
                self.add(peer);
                continue;
            };
            row.is_guest = false;
            if !peer.addresses.is_empty() && row.addresses != peer.addresses {
                row.addresses = peer.addresses;
                row.seen_at = None;
                row.is_misdirected = false;
                self.actions.push(PeerAction::Wake(peer.id));
            }
        }
    }

    /// See [`Transport::set_member_list`](crate::Transport::set_member_list).
    pub fn set_member_list(&mut self, member_list: MemberList) {
        self.member_list = Some(MemberList { cluster: self.cluster, ..member_list });
    }

    /// See [`Transport::set_spent_seeds`](crate::Transport::set_spent_seeds).
    pub fn set_spent_seeds(&mut self, seeds: Vec<String>) {
        self.spent_seeds = seeds;
    }

    /// See [`Transport::set_replaced_addresses`](crate::Transport::set_replaced_addresses).
    pub fn set_replaced_addresses(&mut self, listed: u32) {
        let before = std::mem::replace(&mut self.advertised.replaces, listed);
        if before != listed && listed != 0 {
            self.actions.extend(self.peers.keys().copied().map(PeerAction::Redial));
        }
    }

    /// Makes every peer receive a new hello, because this member's boot count has risen.
    pub fn boot_count_raised(&mut self) {
        let again = |id: &NodeId| [PeerAction::Redial(*id), PeerAction::Wake(*id)];
        self.actions.extend(self.peers.keys().flat_map(again));
    }

    /// See [`Transport::expect_incarnation`](crate::Transport::expect_incarnation).
    pub fn expect_incarnation(&mut self, id: NodeId, incarnation: Option<u64>) {
        match incarnation {
            Some(incarnation) => self.expected.insert(id, incarnation),
            None => self.expected.remove(&id),
        };
        if let Some(row) = self.peers.get_mut(&id) {
            row.known.expect(incarnation);
        }
    }

    /// See [`Transport::remember_boot`](crate::Transport::remember_boot).
    pub fn remember_boot(&mut self, id: NodeId, boot: Boot) {
        match self.peers.get_mut(&id) {
            Some(row) => row.known.remember(boot),
            None => drop(self.remembered.insert(id, boot)),
        }
    }

    /// See [`Transport::keys`](crate::Transport::keys).
    #[must_use]
    pub fn keys(&self) -> BTreeMap<NodeId, PublicKey> {
        self.keys.clone().into_iter().chain(self.key.map(|key| (self.own, key))).collect()
    }

    /// See [`Transport::changed_keys`](crate::Transport::changed_keys).
    pub fn changed_keys(&mut self) -> Option<BTreeMap<NodeId, PublicKey>> {
        std::mem::take(&mut self.have_keys_changed).then(|| self.keys.clone())
    }

    /// The addresses that this member sends in its hellos.
    #[must_use]
    pub fn advertised(&self) -> &Advertised {
        &self.advertised
    }

    /// Whether the last event about the peer was [`TransportEvent::Up`].
    #[must_use]
    pub fn is_up(&self, id: NodeId) -> bool {
        self.peers.get(&id).is_some_and(|row| row.up)
    }

    /// The peer's incarnation, if it is known.
    #[must_use]
    pub fn incarnation(&self, id: NodeId) -> Option<u64> {
        self.peers.get(&id)?.known.incarnation()
    }

    /// The addresses at which the peers are listed.
    pub fn listed_addresses(&self) -> impl Iterator<Item = &String> {
        self.peers.values().flat_map(|row| &row.addresses)
    }

    /// Adds a peer, or forgets all about it but its addresses.
    fn add(&mut self, Peer { id, addresses }: Peer) -> &mut PeerRow {
        let mut known = KnownPeer::expected(self.expected.get(&id).copied());
        if let Some(boot) = self.remembered.remove(&id) {
            known.remember(boot);
        }
        self.actions.push(PeerAction::Connect(id));
        let row = self.peers.entry(id).or_default();
        *row = PeerRow { addresses, known, ..PeerRow::default() };
        row
    }

    /// Whether `key` is the member's known key. Any key passes if none is known or demanded.
    fn is_proven(&self, id: NodeId, key: Option<PublicKey>) -> bool {
        !self.is_proof_demanded || self.keys.get(&id).is_none_or(|known| key == Some(*known))
    }
}

/// The dialling side.
impl PeerTable {
    /// How to dial a peer now; `None` if it is no peer.
    #[must_use]
    pub fn dial(&self, id: NodeId) -> Option<Dial> {
        let row = self.peers.get(&id)?;
        // Of two processes of the peer, the one at the listed address counts.
        let first = row.seen_at.iter().filter(|_| !row.known.is_contested());
        let known = first.chain(&row.addresses).chain(&row.seen_at);
        let others = row.advertised.addresses.iter().chain(&row.claimed);
        let mut addresses: Vec<String> = Vec::new();
        for address in known.chain(others.filter(|address| self.may_follow(row, address))) {
            // This member may have moved to the peer's old address.
            if !is_among(address, addresses.iter().chain(&self.advertised.addresses)) {
                addresses.push(address.clone());
            }
        }
        Some(Dial {
            addresses,
            incarnation: row.known.incarnation(),
            key: self.keys.get(&id).copied().filter(|_| self.is_proof_demanded),
            began: row.known.dial_start(),
        })
    }

    /// Records that the acceptor at one of the peer's addresses has proven this key.
    pub fn key_proven(&mut self, id: NodeId, key: PublicKey) {
        if let Some(row) = self.peers.get_mut(&id)
            && row.last_proven_key.replace(key) != Some(key)
            && row.known.incarnation().is_none()
        {
            self.actions.push(PeerAction::Wake(id));
        }
    }

    /// Records that an attempt at one address has failed. `is_misdirected` if another member has
    /// answered there.
    pub fn attempt_failed(&mut self, id: NodeId, address: &str, is_misdirected: bool) {
        if let Some(row) = self.peers.get_mut(&id) {
            row.is_misdirected |= is_misdirected;
            row.seen_at.take_if(|seen_at| seen_at == address);
        }
    }

    /// Records that none of the peer's addresses has completed a handshake. Drops a guest that has
    /// been silent for long, or is not at the address that it claims, unless it `is_heard`.
    pub fn dial_failed(&mut self, id: NodeId, is_heard: bool, now: Duration) {
        let Some(row) = self.peers.get_mut(&id) else { return };
        if !row.up {
            row.absent_since.get_or_insert(now);
        }
        let is_silent = now >= row.absent_since.unwrap_or(now) + self.guest_timeout;
        if row.is_guest && !is_heard && (row.is_misdirected || is_silent) {
            self.peers.remove(&id);
            self.actions.push(PeerAction::Disconnect(id));
        }
    }

    /// The time since which no attempt to dial the peer has succeeded.
    #[must_use]
    pub fn absent_since(&self, id: NodeId) -> Option<Duration> {
        self.peers.get(&id)?.absent_since
    }

    /// Records that the peer has accepted a dial at `address`, which has led to the socket `at`.
    ///
    /// # Errors
    /// The peer is an older image, or another incarnation. Close the connection.
    pub fn connected(
        &mut self,
        peer: &PeerIdentity,
        (address, at): (&str, SocketAddr),
        began: DialStart,
    ) -> Result<(), Refusal> {
        let (id, class) = (peer.member, peer.class);
        let Some(row) = self.peers.get_mut(&id) else { return Ok(()) };
        row.seen_at = Some(address.to_owned());
        let was_found = row.known.is_found(peer.boot_id);
        let answered = row.known.answered(peer, self.own, at, began);
        if row.known.is_found(peer.boot_id) {
            self.actions.extend((!was_found).then_some(PeerAction::KeepOnly(id, peer.boot_id)));
        }
        if answered.is_ok() || !was_found {
            self.actions.push(PeerAction::Wake(id));
        }
        answered?;
        if let Some(key) = peer.key.filter(|_| self.is_proof_demanded) {
            self.have_keys_changed |= self.keys.insert(id, key) != Some(key);
        }
        row.is_open[class as usize] = true;
        row.can_respond |= row.is_open[ConnectionClass::Control as usize]
            && row.is_open[ConnectionClass::Entries as usize];
        self.actions.extend(row.known.is_contested().then_some(PeerAction::Redial(id)));
        let mut report = |event| self.actions.push(PeerAction::Report(event));
        if class == ConnectionClass::Control {
            let has_restarted = row.boot_id.replace(peer.boot_id) != Some(peer.boot_id);
            if row.up && has_restarted {
                report(TransportEvent::Down { peer: id, reason: DownReason::Restarted });
            }
            if !row.up || has_restarted {
                let (incarnation, level) = (peer.incarnation, peer.level);
                report(TransportEvent::Up { peer: id, incarnation, level });
            }
            row.up = true;
            row.absent_since = None;
        }
        report(TransportEvent::ConnectionUp { peer: id, class });
        Ok(())
    }

    /// Records that an outgoing connection has ended.
    pub fn closed(&mut self, peer: NodeId, class: ConnectionClass) {
        if let Some(row) = self.peers.get_mut(&peer) {
            row.is_open[class as usize] = false;
        }
        self.actions.push(PeerAction::Report(TransportEvent::ConnectionLost { peer, class }));
    }

    /// Records that the peer's control connection broke, and was not reopened at once.
    pub fn mark_down(&mut self, peer: NodeId, reason: DownReason, now: Duration) {
        let Some(row) = self.peers.get_mut(&peer).filter(|row| row.up) else { return };
        row.up = false;
        if !row.is_guest {
            self.peer_lost_at = now;
        }
        self.actions.push(PeerAction::Report(TransportEvent::Down { peer, reason }));
    }

    /// Whether the peer may be dialled at an address that it has named itself.
    fn may_follow(&self, row: &PeerRow, address: &str) -> bool {
        row.may_be_at(address)
            && self.visit_handler.as_ref().is_none_or(|handler| handler.declares(address))
    }
}

/// The accepting side. The owner calls these methods in the order in which they stand.
impl PeerTable {
    /// Records a hello from `here`, whose key is proven. Returns what is known about its sender,
    /// for [`check_hello`](crate::handshake::check_hello).
    pub fn known(&mut self, hello: &Hello, here: SocketAddr, now: Duration) -> Known {
        let id = hello.from;
        if self.removed.contains(&id) {
            return Known::Removed;
        }
        let is_proven = self.is_proven(id, hello.offer.map(|offer| offer.key));
        let Some(row) = self.peers.get_mut(&id) else {
            let is_named = !self.guest_addresses(id, &hello.addresses, now).is_empty();
            return match is_named && self.guests() < GUESTS_MAX {
                true => Known::Guest(self.expected.get(&id).copied()),
                false => Known::Stranger,
            };
        };
        // A peer that lost its data directory has a new key, too. The rejection mentions the lost
        // directory.
        let is_same = row.known.incarnation().is_none_or(|known| known == hello.incarnation);
        if is_same && !is_proven {
            return Known::Unproven;
        }
        let before = row.known.dial_start();
        let known = row.known.known(hello, here);
        if row.known.dial_start() != before {
            // Another process than the one that has answered last has dialled.
            self.actions.extend([PeerAction::Redial(id), PeerAction::Wake(id)]);
        }
        known
    }

    /// Records that an unknown member was rejected. The peers are asked whether they know it.
    pub fn rejected_unknown(&mut self) {
        self.has_unknown_dialers = true;
    }

    /// Records that a hello was accepted. An unknown dialer becomes a guest.
    pub fn accepted(&mut self, peer: &PeerIdentity, advertised: &Advertised, now: Duration) {
        let id = peer.member;
        // A peer may know the guest's true address.
        self.has_unknown_dialers |= self.peers.get(&id).is_none_or(|row| row.is_guest);
        let is_waiting = self.may_hear(peer) == Ok(false);
        let has_known_key = peer.key.is_some_and(|key| self.keys.get(&id) == Some(&key));
        match self.peers.get_mut(&id) {
            // If the peer has moved, only the addresses in its hello lead to it.
            Some(row) if is_waiting && (has_known_key || row.known.incarnation().is_some()) => {
                row.claimed.clone_from(&advertised.addresses);
            }
            // Another peer may know the key of one that has moved before this member has met it.
            Some(row) if is_waiting => {
                let is_listed = |address: &String| is_among(address, &row.addresses);
                self.has_unknown_dialers |= !advertised.addresses.iter().all(is_listed);
            }
            Some(_) => {}
            None => {
                let addresses = self.guest_addresses(id, &advertised.addresses, now);
                self.add(Peer { id, addresses }).is_guest = true;
            }
        }
        // The dialer is running, so it is dialled back at once.
        self.actions.push(PeerAction::Wake(id));
    }

    /// Whether an accepted dialer may learn this member's incarnation from a welcome. If not, ask
    /// again after each [`PeerAction::Wake`].
    ///
    /// A listed member that was never met must have the key that is found at its address. The proof
    /// of that key precedes the welcome, so two such members do not wait for each other.
    ///
    /// # Errors
    /// As for [`PeerTable::may_hear`].
    pub fn may_welcome(&self, peer: &PeerIdentity) -> Result<bool, Refusal> {
        let Some(row) = self.peers.get(&peer.member) else { return Ok(true) };
        if row.is_guest && row.known.incarnation().is_none() {
            return self.may_hear(peer);
        }
        let keys = [row.last_proven_key, self.keys.get(&peer.member).copied()];
        let is_found = self.key.is_none()
            || row.known.incarnation().is_some()
            || peer.key.is_some() && keys.contains(&peer.key);
        if is_found { self.may_hear(peer).map(|_| true) } else { Ok(false) }
    }

    /// Whether the messages of a welcomed dialer may be delivered. If not, ask again after each
    /// [`PeerAction::Wake`].
    ///
    /// # Errors
    /// The dialer is not the process that this member has found by dialling. Close the connection.
    pub fn may_hear(&self, peer: &PeerIdentity) -> Result<bool, Refusal> {
        let Some(row) = self.peers.get(&peer.member) else { return Ok(true) };
        if self.key.is_some() && row.known.incarnation().is_none() {
            return Ok(false);
        }
        let is_found = row.known.may_hear(peer, self.own)?;
        if !self.is_proven(peer.member, peer.key) {
            return Err(Refusal::unproven(peer.member, self.own));
        }
        // The member learns a new peer's incarnation from the control connection, and drops
        // everything that it receives before. To respond, it needs the entries connection.
        let can_respond = row.can_respond || self.expected.contains_key(&peer.member);
        Ok(is_found && (can_respond || self.key.is_none()))
    }

    /// Records that a dialer's messages are delivered from now on.
    pub fn hear(&mut self, peer: &PeerIdentity, advertised: Advertised) {
        let Some(row) = self.peers.get_mut(&peer.member) else { return };
        // The peer may have been restarted, and listen there now.
        row.move_probed = None;
        row.move_proven &= row.advertised == advertised;
        row.advertised = advertised;
        row.claimed.clear();
        self.actions.push(PeerAction::Wake(peer.member));
        if let Some(boot) = row.known.hear(peer) {
            let started = TransportEvent::Started { peer: peer.member, boot };
            self.actions.push(PeerAction::Report(started));
        }
    }

    /// Takes a message of a dialer that is heard. Returns the event for the member, unless the
    /// message is for this table.
    pub fn received(
        &mut self,
        peer: &PeerIdentity,
        route: Route,
        message: PeerMessage,
    ) -> Option<TransportEvent> {
        let from = peer.member;
        let PeerMessage::BootCount(count) = message else {
            return Some(TransportEvent::Received { from, route, message });
        };
        let boot = Boot { count, boot_id: peer.boot_id };
        let boot = self.peers.get_mut(&from)?.known.raise_count(boot)?;
        Some(TransportEvent::Started { peer: from, boot })
    }

    /// The response to a member list request from a server with these addresses.
    #[must_use]
    pub fn member_list_for(&self, addresses: &[String]) -> Option<MemberList> {
        let mut member_list = self.member_list.as_ref()?.for_requester(addresses);
        let MemberList { members, keys, .. } = &mut member_list;
        *keys = self.keys();
        keys.retain(|id, _| members.iter().any(|member| member.id == *id));
        Some(member_list)
    }

    /// Those of an unknown member's addresses at which this member would dial it.
    ///
    /// An unknown member has no key to prove, and any program may listen at an outdated address. So
    /// where proofs are demanded, this is the last resort of a member that reaches too few peers to
    /// learn of new ones from them (`docs/adr/008-peer-keys.md`).
    fn guest_addresses(&self, id: NodeId, addresses: &[String], now: Duration) -> Vec<String> {
        let is_trusted = |address: &str| {
            let keyed = self.peers.iter().filter(|(id, _)| self.keys.contains_key(id));
            let taken = keyed.flat_map(|(_, row)| row.addresses.iter().chain(&row.seen_at));
            self.is_cut_off(now) && !is_among(address, taken.chain(&self.spent_seeds))
        };
        let is_dialled = |address: &&String| {
            is_among(address, self.listed_addresses().chain(&self.seeds))
                && (!self.is_proof_demanded || is_trusted(address))
                || self.visit_handler.as_ref().is_some_and(|it| it.vouches_for(id, address))
        };
        addresses.iter().filter(is_dialled).cloned().collect()
    }

    /// Whether the member knows no voter, or has reached no majority of them for a while.
    fn is_cut_off(&self, now: Duration) -> bool {
        let members = self.member_list.iter().flat_map(|list| &list.members);
        let voters = members.filter(|member| member.is_voter).map(|member| member.id);
        let is_up = |id: &NodeId| *id == self.own || self.is_up(*id);
        let (up, all) = (voters.clone().filter(is_up).count(), voters.count());
        all == 0 || up <= all / 2 && now >= self.peer_lost_at + self.handshake_timeout
    }

    fn guests(&self) -> usize {
        self.peers.values().filter(|row| row.is_guest).count()
    }
}

/// Probes, which the owner makes from time to time.
impl PeerTable {
    /// The addresses to which peers have moved and, while a peer is down, the seeds at which no
    /// other member is known to respond.
    pub fn addresses_to_probe(&mut self, now: Duration) -> Vec<String> {
        let listed = || self.peers.iter().filter(|(_, row)| !row.is_guest);
        let is_due = |row: &PeerRow| {
            let is_rested = row.move_probed.is_none_or(|last| now >= last + MOVE_PROBE_INTERVAL);
            is_rested && !row.move_proven && row.has_moved()
        };
        let (mut found, mut moved) = (Vec::new(), Vec::new());
        for (id, row) in listed().filter(|(_, row)| is_due(row)) {
            let advertised = row.advertised.addresses.iter();
            found.extend(advertised.filter(|address| self.may_follow(row, address)).cloned());
            moved.push(*id);
        }
        let is_open = |seed: &&String| {
            // The peer's own connections dial these, unless another member responds there.
            let is_dialled = |row: &PeerRow| {
                !row.is_misdirected && is_among(seed, &row.addresses)
                    || row.up && is_among(seed, &row.seen_at)
            };
            !is_among(seed, &self.advertised.addresses) && !self.peers.values().any(is_dialled)
        };
        if listed().any(|(_, row)| !row.up) {
            found.extend(self.seeds.iter().filter(is_open).cloned());
        }
        for id in moved {
            self.peers.entry(id).and_modify(|row| row.move_probed = Some(now));
        }
        found.truncate(PROBES_MAX);
        found
    }

    /// Records that a member of this cluster has responded to a probe, and has proven `key`. It is
    /// now dialled there, and proves its identity in the handshake.
    pub fn probed(&mut self, address: &str, reply: &Reply, key: Option<PublicKey>) {
        let id = reply.member;
        let is_proven = self.is_proven(id, key);
        let is_vouched = !self.is_proof_demanded
            || !is_among(address, &self.spent_seeds)
            || self.keys.contains_key(&id);
        let Some(row) = self.peers.get_mut(&id) else { return };
        if row.is_guest || !row.may_be_at(address) {
            return;
        }
        let is_expected = row.known.incarnation() == Some(reply.incarnation);
        // Any program at an outdated address could claim to be a member that was never met.
        if !row.up && (is_vouched || is_expected) {
            row.seen_at = Some(address.to_owned());
            self.actions.push(PeerAction::Wake(id));
        }
        let has_moved_here = row.has_moved() && is_among(address, &row.advertised.addresses);
        if has_moved_here && is_proven && is_expected && !row.move_proven {
            row.move_proven = true;
            let advertised = row.advertised.clone();
            self.actions.push(PeerAction::Report(TransportEvent::Moved { peer: id, advertised }));
        }
    }

    /// If unknown members have dialled since the last call, the addresses of the peers that may
    /// know them. Pass their member lists to [`PeerTable::add_guests_from`].
    pub fn member_list_sources(&mut self) -> Vec<String> {
        let has_unknown_dialers = std::mem::take(&mut self.has_unknown_dialers);
        let up = self.peers.values().filter(|row| row.up && has_unknown_dialers);
        up.filter_map(|row| row.seen_at.clone()).take(PROBES_MAX).collect()
    }

    /// Makes the unknown members in a peer's member list guests, even if strangers have taken all
    /// places for guests that only claim an address. Also takes the keys of listed peers that this
    /// member has never met.
    pub fn add_guests_from(&mut self, member_list: MemberList) {
        if member_list.cluster != self.cluster {
            return;
        }
        for MemberInfo { id, addresses, .. } in member_list.members {
            let is_new = match self.peers.get(&id) {
                Some(row) => row.is_guest && !row.up && row.addresses != addresses,
                None => self.guests() < 2 * GUESTS_MAX,
            };
            if id == self.own || self.removed.contains(&id) {
                continue;
            }
            let is_unmet = self.peers.get(&id).is_some_and(|row| row.known.incarnation().is_none());
            if let Some(key) = member_list.keys.get(&id).filter(|_| is_new || is_unmet) {
                self.keys.entry(id).or_insert(*key);
            }
            if is_new {
                self.add(Peer { id, addresses }).is_guest = true;
            }
        }
    }
}

impl PeerRow {
    /// Whether the peer may be dialled at `address`. A peer that is listed with TLS is never
    /// dialled without it.
    fn may_be_at(&self, address: &str) -> bool {
        is_secured(address) || !self.addresses.iter().any(|address| is_secured(address))
    }

    /// Whether the peer's advertised addresses replace those in the member list.
    fn has_moved(&self) -> bool {
        self.advertised.supersedes(&self.addresses)
    }
}

/// Whether one of `others` leads to the same port as `address`, and agrees about TLS.
fn is_among<'a>(address: &str, others: impl IntoIterator<Item = &'a String>) -> bool {
    let port = (host_port(address), is_secured(address));
    others.into_iter().any(|other| (host_port(other), is_secured(other)) == port)
}

#[cfg(test)]
#[path = "peer_table_tests.rs"]
mod tests;
