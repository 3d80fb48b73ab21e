//! The state that the tasks of one transport share. It is borrowed only within a method, and never
//! while an event is delivered.
//!
//! # Guests
//!
//! A member that lags behind does not know the members that were added meanwhile, although one of
//! them may be the leader. It therefore accepts an unknown dialer as a *guest*. Any program can
//! claim a member ID, so a guest is dialled back only at an address from a trusted source: this
//! member's flags, its member list, or the member list of a peer.
//!
//! # Moved peers
//!
//! A peer that restarts at a new address cannot be reached at the listed one. It advertises the
//! new address in its hello, and the move is reported once a probe has found the peer there.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jangada_raft::{NodeId, Term};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::Instant;

use super::link::Link;
use super::pending::{Pending, site};
use super::refusals::{By, RefusalKey, Refusals};
use super::{
    DownReason, EventHandler, Peer, PeerStats, SendError, TransportConfig, TransportEvent,
    TransportLimits, dial, socket,
};
use crate::handshake::{
    Advertised, Boot, Hello, Identity, Known, KnownPeer, PeerIdentity, PeerKey, PublicKey, Refusal,
    RefusalCode,
};
use crate::session::{Outgoing, PushError};
use crate::wire::DecodeError;
use crate::{
    ConnectionClass, MemberInfo, MemberList, PeerMessage, Route, Security, host_port, is_secured,
};

/// The configuration and the mutable state of one transport.
pub(super) struct Shared {
    /// This member's identity, with the boot count that it had at the start. [`Shared::identity`]
    /// has the present count.
    identity: Identity,
    /// The boot count in new handshakes, which rises when this member recovers from an older image.
    boots: Cell<u32>,
    /// The root group.
    pub(super) group: u64,
    pub(super) limits: TransportLimits,
    pub(super) security: Option<Arc<dyn Security>>,
    /// This member's key pair, if members prove their identity.
    pub(super) key: Option<Arc<PeerKey>>,
    /// Whether a peer whose key is known must prove that key.
    is_proof_demanded: bool,
    /// The highest accepted term of the root group. A peer that sends a higher one is disconnected.
    pub(super) term_max: Cell<Term>,
    /// The earliest time at which the next hello from an unknown address is checked.
    next_unknown_hello: tokio::sync::Mutex<Option<Instant>>,
    /// The same for the addresses of peers, which must not wait behind unknown ones.
    next_peer_hello: tokio::sync::Mutex<Option<Instant>>,
    /// The event handler; `None` once the transport has stopped.
    handler: RefCell<Option<EventHandler>>,
    state: RefCell<State>,
}

/// Members of a new cluster do not start at the same moment. A peer that is absent for a shorter
/// time is not worth a warning.
const ABSENCE_REPORT_DELAY: Duration = Duration::from_secs(1);

/// The most guests, which are members that this one does not know yet. Each costs three
/// connections in each direction, and more members never join at once.
const GUESTS_MAX: usize = 16;

/// How long until a peer's new addresses are probed again. They rarely fail while the peer runs,
/// unless its flags are wrong, which needs a restart.
const MOVE_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// A hello takes some 0.2 ms of the event thread, for a signature and a verification. At this pace,
/// strangers get a twentieth of it.
const HELLO_INTERVAL: Duration = Duration::from_millis(4);

/// The most addresses probed at a time: one for each member of the largest cluster.
const PROBES_MAX: usize = 64;

/// The part of [`Shared`] that is borrowed as a whole.
struct State {
    /// This member's advertised addresses.
    own: Advertised,
    /// Addresses of members from this member's flags, without member IDs.
    seeds: Vec<String>,
    /// The seeds that this member already had when it last followed a known leader. A stranger may
    /// have taken over such an address since, so no unknown key is trusted there.
    spent_seeds: Vec<String>,
    peers: BTreeMap<NodeId, PeerState>,
    /// Members that were removed from the cluster, and are rejected.
    removed: BTreeSet<NodeId>,
    /// The incarnations in this member's own log, including those of future peers.
    expected: BTreeMap<NodeId, u64>,
    /// The newest starts that earlier processes of this member have met, until the peer is added.
    remembered: BTreeMap<NodeId, Boot>,
    /// The known keys, including those of future peers.
    keys: BTreeMap<NodeId, PublicKey>,
    /// Whether `keys` has changed since the owner last took it to store it.
    have_keys_changed: bool,
    /// Whether an unknown member has dialled since the peers were last asked for their member
    /// lists.
    has_unknown_dialers: bool,
    /// When the transport started, or last lost a peer of the member list.
    peer_lost_at: Instant,
    /// The response to member list requests, once the owner has set it.
    member_list: Option<MemberList>,
    /// Why this member is about to exit.
    ending: Option<Refusal>,
    /// Connections on which something was queued since the last flush.
    dirty: Vec<(NodeId, ConnectionClass)>,
    /// Incoming connections whose handshake is not complete.
    pending: Pending<Connection>,
    /// The tasks that belong to no peer.
    tasks: Vec<AbortHandle>,
    refusals: Refusals,
    /// The number of the last accepted connection.
    connections: u64,
}

/// What the transport knows about one peer, and its connections in both directions.
struct PeerState {
    /// The addresses in the member list or, for a guest, those at which it may be dialled.
    addresses: Rc<[String]>,
    /// The addresses that the peer advertises. They are tried after the others.
    advertised: Advertised,
    /// When the advertised addresses were last probed, if they replace those in the member list.
    move_probed: Option<Instant>,
    /// Whether the peer has responded at one of them.
    move_proven: bool,
    /// Where the peer last responded. This address is tried first.
    seen_at: Option<String>,
    /// Whether another member has responded at one of the peer's addresses.
    is_misdirected: bool,
    /// The [`site`] at which the peer was last dialled successfully.
    reached_at: Option<IpAddr>,
    /// The [`site`] from which the peer last dialled this member.
    dialled_from: Option<IpAddr>,
    origin: PeerOrigin,
    /// The peer's incarnation and its known starts.
    known_peer: KnownPeer,
    /// The key that was last proven at one of the peer's addresses.
    last_proven_key: Option<PublicKey>,
    /// The boot ID of the last process on the control connection.
    boot_id: Option<u64>,
    /// Whether the outgoing control and entries connections have ever been open at the same time.
    /// Before that, this member could not respond to the peer's messages.
    can_respond: bool,
    /// Whether the last event was [`TransportEvent::Up`] and not [`TransportEvent::Down`].
    up: bool,
    /// The time since which no connection attempt has completed a handshake.
    absent_since: Option<Instant>,
    /// When this was last reported.
    absence_reported_at: Option<Instant>,
    /// The outgoing connections, by class.
    open: [Option<OpenConnection>; ConnectionClass::ALL.len()],
    /// The incoming connections, by class.
    incoming: [Option<Connection>; ConnectionClass::ALL.len()],
    /// Ends a pause between two connection attempts, because the peer has given a sign of life.
    retry_now: Rc<Notify>,
    /// The tasks that dial the peer, one per class.
    tasks: Vec<AbortHandle>,
    stats: PeerStats,
}

/// How this member learned of a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PeerOrigin {
    /// From the member list or this member's flags.
    Named,
    /// From the peer itself. It is dropped after a period of silence.
    Guest,
}

/// A dialled connection after its handshake.
struct OpenConnection {
    link: Rc<Link>,
    session: Outgoing,
    condition: Condition,
    /// Whether the connection is in [`State::dirty`].
    dirty: bool,
    /// Wakes the connection's task when `condition` is no longer idle.
    waker: Rc<Notify>,
}

impl OpenConnection {
    /// Makes the connection's task close and redial it.
    fn hang_up(&mut self) {
        self.condition = Condition::Failed;
        self.waker.notify_one();
    }
}

/// The state of an outgoing connection's socket after the last write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    /// The socket has accepted all bytes.
    Idle,
    /// The socket is full at the moment.
    Blocked,
    /// A write failed.
    Failed,
}

/// An incoming connection: its number, and the task that reads it.
struct Connection {
    number: u64,
    task: AbortHandle,
}

impl Shared {
    pub(super) fn new(
        identity: Identity,
        config: &TransportConfig,
        handler: EventHandler,
    ) -> Shared {
        let TransportConfig { group, limits, security, proof, .. } = config.clone();
        let refusals = Refusals::new(limits.refusal_interval);
        let state = State {
            own: config.advertised.clone(),
            seeds: config.seeds.clone(),
            spent_seeds: Vec::new(),
            peers: BTreeMap::new(),
            removed: BTreeSet::new(),
            expected: BTreeMap::new(),
            remembered: BTreeMap::new(),
            keys: proof.as_ref().map(|proof| proof.peers.clone()).unwrap_or_default(),
            have_keys_changed: false,
            has_unknown_dialers: false,
            peer_lost_at: Instant::now(),
            member_list: None,
            ending: None,
            dirty: Vec::new(),
            pending: Pending::new(limits.handshakes_max),
            tasks: Vec::new(),
            refusals,
            connections: 0,
        };
        let handler = RefCell::new(Some(handler));
        let state = RefCell::new(state);
        let term_max = Cell::new(Term(u64::MAX));
        Shared {
            identity,
            boots: Cell::new(identity.boots),
            group,
            limits,
            security,
            is_proof_demanded: proof.as_ref().is_some_and(|proof| proof.is_demanded),
            key: proof.map(|proof| proof.key),
            term_max,
            next_unknown_hello: Default::default(),
            next_peer_hello: Default::default(),
            handler,
            state,
        }
    }

    pub(super) fn identity(&self) -> Identity {
        Identity { boots: self.boots.get(), ..self.identity }
    }

    /// Raises the boot count, and makes every peer receive a hello with the new one.
    pub(super) fn raise_boot_count(&self, boots: u32) {
        self.boots.set(boots.max(self.boots.get()));
        for peer in self.state.borrow_mut().peers.values_mut() {
            peer.resend_hello();
            peer.retry_now.notify_waiters();
        }
    }

    /// Runs a task until the transport stops.
    pub(super) fn add_task(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) {
        let task = spawn_local(task).abort_handle();
        self.state.borrow_mut().tasks.push(task);
    }

    pub(super) fn add_peer(self: &Rc<Self>, peer: Peer) {
        if peer.id != self.identity.member {
            self.add(peer, PeerOrigin::Named);
        }
    }

    /// Replaces the listed peers, and closes the connections of those that leave. Guests stay
    /// unless they are in `removed`.
    pub(super) fn set_peers(self: &Rc<Self>, peers: Vec<Peer>, removed: Vec<NodeId>) {
        let mut added = Vec::new();
        {
            let mut state = self.state.borrow_mut();
            let State { peers: known, .. } = &mut *state;
            let named: Vec<NodeId> = peers.iter().map(|peer| peer.id).collect();
            let stays = |id: &NodeId, peer: &PeerState| {
                named.contains(id) || (peer.origin == PeerOrigin::Guest && !removed.contains(id))
            };
            let leaving: Vec<NodeId> =
                known.iter().filter(|(id, p)| !stays(id, p)).map(|(id, _)| *id).collect();
            for id in leaving {
                let mut peer = known.remove(&id).expect("the peer was just looked up");
                peer.close();
            }
            for peer in peers.into_iter().filter(|peer| peer.id != self.identity.member) {
                let Some(known) = known.get_mut(&peer.id) else {
                    added.push(peer);
                    continue;
                };
                known.origin = PeerOrigin::Named;
                if !peer.addresses.is_empty() && *known.addresses != *peer.addresses {
                    known.addresses = peer.addresses.into();
                    known.seen_at = None;
                    known.is_misdirected = false;
                    known.retry_now.notify_waiters();
                }
            }
            state.removed.clear();
            state.removed.extend(removed);
            let State { expected, keys, have_keys_changed, removed, .. } = &mut *state;
            expected.retain(|id, _| !removed.contains(id));
            let known = keys.len();
            keys.retain(|id, _| !removed.contains(id));
            *have_keys_changed |= keys.len() != known;
        }
        added.into_iter().for_each(|peer| self.add(peer, PeerOrigin::Named));
    }

    pub(super) fn set_member_list(&self, member_list: MemberList) {
        let member_list = MemberList { cluster: self.identity.cluster, ..member_list };
        self.state.borrow_mut().member_list = Some(member_list);
    }

    /// The response to a member list request from a server with these addresses.
    pub(super) fn member_list_for(&self, addresses: &[String]) -> Option<MemberList> {
        let mut member_list = self.state.borrow().member_list.as_ref()?.for_requester(addresses);
        let MemberList { members, keys, .. } = &mut member_list;
        *keys = self.keys();
        keys.retain(|id, _| members.iter().any(|member| member.id == *id));
        Some(member_list)
    }

    /// See [`super::Transport::keys`].
    pub(super) fn keys(&self) -> BTreeMap<NodeId, PublicKey> {
        let mut keys = self.state.borrow().keys.clone();
        keys.extend(self.key.iter().map(|key| (self.identity.member, key.public())));
        keys
    }

    /// Makes an unknown dialer a guest. It is dialled only at addresses from a trusted source.
    pub(super) fn add_guest(self: &Rc<Self>, id: NodeId, advertised: &Advertised) {
        let addresses = {
            let mut state = self.state.borrow_mut();
            let origin = state.peers.get(&id).map(|peer| peer.origin);
            // A peer may know the guest's true address.
            state.has_unknown_dialers |= origin != Some(PeerOrigin::Named);
            if origin.is_some() {
                return;
            }
            self.guest_addresses(&state, &advertised.addresses)
        };
        self.add(Peer { id, addresses }, PeerOrigin::Guest);
    }

    /// Records the addresses that an accepted member advertises.
    pub(super) fn set_advertised(&self, id: NodeId, advertised: Advertised) {
        if let Some(peer) = self.state.borrow_mut().peers.get_mut(&id) {
            // The peer may have been restarted, and listen there now.
            peer.move_probed = None;
            peer.move_proven &= peer.advertised == advertised;
            peer.advertised = advertised;
        }
    }

    /// If members prove their identities, waits until this member has dialled the dialer back and
    /// identified it.
    ///
    /// # Errors
    /// The identified member has another incarnation or key.
    pub(super) async fn wait_for_handshake(
        &self,
        peer_identity: &PeerIdentity,
    ) -> Result<(), Refusal> {
        let Some(retry_now) = self.retry_signal(peer_identity.member) else { return Ok(()) };
        // The dialer is running, so it is dialled back at once.
        retry_now.notify_waiters();
        while !self.is_deliverable(peer_identity)? {
            retry_now.notified().await;
        }
        Ok(())
    }

    /// Waits until the dialer may learn this member's incarnation from a welcome.
    ///
    /// A listed member that was never met must have the key that is found at its address. The proof
    /// of that key precedes the welcome, so two such members do not wait for each other.
    ///
    /// # Errors
    /// As for [`Shared::wait_for_handshake`].
    pub(super) async fn wait_for_key_proof(
        &self,
        peer_identity: &PeerIdentity,
    ) -> Result<(), Refusal> {
        let id = peer_identity.member;
        let Some(retry_now) = self.retry_signal(id) else { return Ok(()) };
        if self.is_guest(id) {
            return self.wait_for_handshake(peer_identity).await;
        }
        let is_found = || {
            let state = self.state.borrow();
            let Some(peer) = state.peers.get(&id) else { return true };
            let keys = [peer.last_proven_key, state.keys.get(&id).copied()];
            self.key.is_none()
                || peer.known_peer.incarnation().is_some()
                || peer_identity.key.is_some() && keys.contains(&peer_identity.key)
        };
        if !is_found() {
            retry_now.notify_waiters();
        }
        while !is_found() {
            retry_now.notified().await;
        }
        self.is_deliverable(peer_identity).map(drop)
    }

    /// The acceptor at one of the peer's addresses has proven this key.
    pub(super) fn record_proven_key(&self, id: NodeId, key: PublicKey) {
        if let Some(peer) = self.state.borrow_mut().peers.get_mut(&id)
            && peer.last_proven_key.replace(key) != Some(key)
            && peer.known_peer.incarnation().is_none()
        {
            peer.retry_now.notify_waiters();
        }
    }

    /// Whether the dialer is a known peer that lacks only this member's connection for entries.
    pub(super) fn awaits_outgoing_connections(&self, peer_identity: &PeerIdentity) -> bool {
        let is_known = |peer: &PeerState| peer.known_peer.incarnation().is_some();
        self.state.borrow().peers.get(&peer_identity.member).is_some_and(is_known)
            && matches!(self.is_deliverable(peer_identity), Ok(false))
    }

    /// Whether the messages of an accepted dialer may be delivered now. Fails if the dialer is not
    /// the process that this member has found by dialling.
    fn is_deliverable(&self, peer_identity: &PeerIdentity) -> Result<bool, Refusal> {
        let state = self.state.borrow();
        let peer = state.peers.get(&peer_identity.member);
        let incarnation = peer.map(|peer| peer.known_peer.incarnation());
        // The member learns a new peer's incarnation from the control connection, and drops
        // everything that it receives before. To respond, it needs the entries connection.
        let can_respond = state.expected.contains_key(&peer_identity.member)
            || peer.is_none_or(|peer| peer.can_respond);
        match incarnation {
            Some(None) if self.key.is_some() => Ok(false),
            Some(Some(incarnation)) if incarnation != peer_identity.incarnation => {
                Err(Refusal::incarnation(peer_identity.member, self.identity.member))
            }
            _ if self.is_proof_demanded
                && !state.is_proven(peer_identity.member, peer_identity.key) =>
            {
                Err(Refusal::unproven(peer_identity.member, self.identity.member))
            }
            Some(_) if self.key.is_some() => Ok(can_respond),
            _ => Ok(true),
        }
    }

    /// If unknown members have dialled, the addresses of the peers that may know them.
    pub(super) fn member_list_sources(&self) -> Vec<String> {
        let state = self.state.borrow();
        let up = state.peers.values().filter(|peer| peer.up && state.has_unknown_dialers);
        up.filter_map(|peer| peer.seen_at.clone()).take(PROBES_MAX).collect()
    }

    /// Unknown members in a peer's member list become guests, even if strangers have taken all
    /// places for guests that only claim an address.
    pub(super) fn add_guests_from(self: &Rc<Self>, member_list: MemberList) {
        if member_list.cluster != self.identity.cluster {
            return;
        }
        for member in member_list.members {
            let MemberInfo { id, addresses, .. } = member;
            {
                let mut state = self.state.borrow_mut();
                let is_new = match state.peers.get(&id) {
                    Some(known) => {
                        known.origin == PeerOrigin::Guest
                            && !known.up
                            && *known.addresses != *addresses
                    }
                    None => state.guests() < 2 * GUESTS_MAX,
                };
                if !is_new || id == self.identity.member || state.removed.contains(&id) {
                    continue;
                }
                if let Some(key) = member_list.keys.get(&id) {
                    state.keys.entry(id).or_insert(*key);
                }
            }
            self.add(Peer { id, addresses }, PeerOrigin::Guest);
        }
    }

    /// All peers were asked. If an unknown member dials again, they are asked again.
    pub(super) fn clear_unknown_dialers(&self) {
        self.state.borrow_mut().has_unknown_dialers = false;
    }

    pub(super) fn set_spent_seeds(&self, seeds: Vec<String>) {
        self.state.borrow_mut().spent_seeds = seeds;
    }

    pub(super) fn changed_keys(&self) -> Option<BTreeMap<NodeId, PublicKey>> {
        let mut state = self.state.borrow_mut();
        std::mem::take(&mut state.have_keys_changed).then(|| state.keys.clone())
    }

    /// See [`super::Transport::set_replaced_addresses`].
    pub(super) fn set_replaced_addresses(&self, listed: u32) {
        let mut state = self.state.borrow_mut();
        let before = std::mem::replace(&mut state.own.replaces, listed);
        if before != listed && listed != 0 {
            state.peers.values_mut().for_each(PeerState::resend_hello);
        }
    }

    /// The addresses to which peers have moved and, while a peer is down, the seeds at which no
    /// other member is known to respond.
    pub(super) fn addresses_to_probe(&self) -> Vec<String> {
        let mut state = self.state.borrow_mut();
        let State { peers, seeds, own, .. } = &mut *state;
        let now = Instant::now();
        let mut found: Vec<String> = Vec::new();
        let mut is_down = false;
        for peer in peers.values_mut().filter(|peer| peer.origin == PeerOrigin::Named) {
            is_down |= !peer.up;
            let is_due = peer.move_probed.is_none_or(|last| now >= last + MOVE_PROBE_INTERVAL);
            if is_due && !peer.move_proven && peer.has_moved() {
                peer.move_probed = Some(now);
                found.extend(peer.advertised_addresses().cloned());
            }
        }
        let is_open = |seed: &&String| {
            let is_one_of = |all: &[String]| all.iter().any(|address| is_same(address, seed));
            // The peer's own connections dial these, unless another member responds there.
            let is_dialled = |peer: &PeerState| {
                !peer.is_misdirected && is_one_of(&peer.addresses)
                    || peer.up && peer.seen_at.as_ref().is_some_and(|at| is_same(at, seed))
            };
            !is_one_of(&own.addresses) && !peers.values().any(is_dialled)
        };
        if is_down {
            found.extend(seeds.iter().filter(is_open).cloned());
        }
        found.truncate(PROBES_MAX);
        found
    }

    /// A member of this cluster has responded to a probe, and has proven `key`. It is now dialled
    /// there, and proves its identity in the handshake.
    pub(super) fn record_probe_response(
        &self,
        address: &str,
        id: NodeId,
        incarnation: u64,
        key: Option<PublicKey>,
    ) {
        let mut state = self.state.borrow_mut();
        let is_proven = !self.is_proof_demanded || state.is_proven(id, key);
        let is_spent = state.spent_seeds.iter().any(|seed| is_same(seed, address));
        let is_vouched = !self.is_proof_demanded || !is_spent || state.keys.contains_key(&id);
        let Some(peer) = state.peers.get_mut(&id) else { return };
        if peer.origin != PeerOrigin::Named || !peer.may_be_at(address) {
            return;
        }
        // Any program at an outdated address could claim to be a member that was never met.
        if !peer.up && (is_vouched || peer.known_peer.incarnation() == Some(incarnation)) {
            peer.seen_at = Some(address.to_owned());
            peer.retry_now.notify_waiters();
        }
        let is_advertised = peer.advertised_addresses().any(|advertised| advertised == address);
        let is_expected_peer = is_proven && peer.known_peer.incarnation() == Some(incarnation);
        if !is_expected_peer || !is_advertised || !peer.has_moved() {
            return;
        }
        if !std::mem::replace(&mut peer.move_proven, true) {
            let advertised = peer.advertised.clone();
            drop(state);
            self.emit(TransportEvent::Moved { peer: id, advertised });
        }
    }

    /// A connection attempt to a peer at `address` has ended.
    pub(super) fn record_dial_result(
        &self,
        id: NodeId,
        address: &str,
        outcome: Result<(), Misdirected>,
    ) {
        let mut state = self.state.borrow_mut();
        let Some(peer) = state.peers.get_mut(&id) else { return };
        match outcome {
            Ok(()) => peer.seen_at = Some(address.to_owned()),
            Err(misdirected) => {
                peer.is_misdirected |= misdirected == Misdirected::Yes;
                peer.seen_at.take_if(|seen_at| seen_at == address);
            }
        }
    }

    /// Drops a guest that is silent, or is not at the address that it claims. Returns whether it
    /// was dropped.
    pub(super) fn release_guest(&self, id: NodeId) -> bool {
        let mut state = self.state.borrow_mut();
        let now = Instant::now();
        let silent = state.peers.get(&id).is_some_and(|peer| {
            let since = peer.absent_since.unwrap_or(now);
            peer.origin == PeerOrigin::Guest
                && peer.incoming.iter().all(Option::is_none)
                && (peer.is_misdirected || now - since >= self.limits.refusal_interval)
        });
        if silent && let Some(mut peer) = state.peers.remove(&id) {
            peer.close();
        }
        silent
    }

    /// Adds a peer, or replaces its state, and starts a task for each of its connections.
    fn add(self: &Rc<Self>, peer: Peer, origin: PeerOrigin) {
        let tasks = ConnectionClass::ALL
            .into_iter()
            .map(|class| dial::keep_connection(Rc::clone(self), peer.id, class))
            .map(|task| spawn_local(task).abort_handle())
            .collect();
        let mut known_peer =
            KnownPeer::expected(self.state.borrow().expected.get(&peer.id).copied());
        if let Some(boot) = self.state.borrow_mut().remembered.remove(&peer.id) {
            known_peer.remember(boot);
        }
        let known = PeerState {
            addresses: peer.addresses.into(),
            advertised: Advertised::default(),
            move_probed: None,
            move_proven: false,
            seen_at: None,
            is_misdirected: false,
            reached_at: None,
            dialled_from: None,
            origin,
            known_peer,
            last_proven_key: None,
            boot_id: None,
            can_respond: false,
            up: false,
            absent_since: None,
            absence_reported_at: None,
            open: [const { None }; ConnectionClass::ALL.len()],
            incoming: [const { None }; ConnectionClass::ALL.len()],
            retry_now: Rc::new(Notify::new()),
            tasks,
            stats: PeerStats { peer: peer.id, ..PeerStats::default() },
        };
        let replaced = self.state.borrow_mut().peers.insert(peer.id, known);
        if let Some(mut replaced) = replaced {
            replaced.close();
        }
    }

    /// Aborts all tasks and drops the event handler.
    pub(super) fn stop(&self) {
        let handler = self.handler.borrow_mut().take();
        {
            let mut state = self.state.borrow_mut();
            state.dirty.clear();
            state.tasks.drain(..).for_each(|task| task.abort());
            state.pending.drain().for_each(|connection| connection.task.abort());
            state.peers.values_mut().for_each(PeerState::close);
        }
        // Dropped last, and without a borrow, because the handler may own anything.
        drop(handler);
    }

    pub(super) fn end(&self, refusal: Refusal) {
        let mut state = self.state.borrow_mut();
        state.ending = Some(refusal);
        state.peers.values_mut().for_each(PeerState::close);
    }

    /// The reply to every hello while this member is about to exit.
    pub(super) fn ending(&self) -> Option<Bytes> {
        let state = self.state.borrow();
        state.ending.as_ref().map(|refusal| self.identity().refuse(refusal).encode())
    }

    pub(super) fn emit(&self, event: TransportEvent) {
        let handler = self.handler.borrow().clone();
        if let Some(handler) = handler {
            handler(event);
        }
    }

    /// Queues a message on the connection of its class, and marks that connection for the next
    /// flush.
    pub(super) fn send(
        &self,
        to: NodeId,
        route: Route,
        message: &PeerMessage,
    ) -> Result<(), SendError> {
        let class = message.class();
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        let peer = state.peers.get_mut(&to).ok_or(SendError::UnknownPeer)?;
        let pushed = match &mut peer.open[class as usize] {
            None => Err(SendError::NotConnected),
            Some(open) => {
                open.session.push_routed(route, message).map_err(SendError::from).map(|()| {
                    if !std::mem::replace(&mut open.dirty, true) {
                        state.dirty.push((to, class));
                    }
                })
            }
        };
        match pushed {
            Ok(()) => peer.stats.sent_messages += 1,
            Err(_) => peer.stats.send_failures += 1,
        }
        pushed
    }

    pub(super) fn flush(&self) {
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        for (id, class) in state.dirty.drain(..) {
            if let Some(peer) = state.peers.get_mut(&id) {
                peer.write(class);
            }
        }
    }

    /// Writes the queue of a connection whose socket accepts bytes again.
    pub(super) fn resume(&self, id: NodeId, class: ConnectionClass) {
        let mut state = self.state.borrow_mut();
        let Some(peer) = state.peers.get_mut(&id) else {
            return;
        };
        if let Some(open) = &mut peer.open[class as usize]
            && open.condition == Condition::Blocked
        {
            open.condition = Condition::Idle;
        }
        peer.write(class);
    }

    /// A missing connection counts as failed.
    pub(super) fn condition(&self, id: NodeId, class: ConnectionClass) -> Condition {
        let state = self.state.borrow();
        let open = state.peers.get(&id).and_then(|peer| peer.open[class as usize].as_ref());
        open.map_or(Condition::Failed, |open| open.condition)
    }

    /// Fails if the acceptor closes the connection.
    pub(super) fn received_on(
        &self,
        id: NodeId,
        class: ConnectionClass,
        bytes: &[u8],
    ) -> Result<(), Refusal> {
        let mut state = self.state.borrow_mut();
        let peer = state.peers.get_mut(&id);
        match peer.and_then(|peer| peer.open[class as usize].as_mut()) {
            Some(open) => open.session.receive(bytes).map(|_| ()),
            None => Ok(()),
        }
    }

    /// What is needed to dial a peer: its addresses, and a session that starts with the hello.
    pub(super) fn prepare_dial(
        &self,
        id: NodeId,
        class: ConnectionClass,
    ) -> Option<(Vec<String>, Outgoing)> {
        let state = self.state.borrow();
        let peer = state.peers.get(&id)?;
        let bytes_max = match class {
            ConnectionClass::Control => self.limits.control_bytes_max,
            ConnectionClass::Entries => self.limits.entries_bytes_max,
            ConnectionClass::Snapshots => self.limits.snapshots_bytes_max,
        };
        let incarnation = peer.known_peer.incarnation();
        let (identity, group) = (self.identity(), self.group);
        let own = &state.own;
        let mut session = Outgoing::dial(identity, id, incarnation, class, group, bytes_max, own);
        if let Some(key) = &self.key {
            let wanted = state.keys.get(&id).copied().filter(|_| self.is_proof_demanded);
            session = session.proving(Arc::clone(key), wanted);
        }
        let mut addresses: Vec<String> = Vec::new();
        let candidates = peer.seen_at.iter().chain(peer.addresses.iter());
        for address in candidates.chain(peer.advertised_addresses()) {
            // This member may have moved to the peer's old address.
            let mut others = addresses.iter().chain(&own.addresses);
            if !others.any(|other| is_same(other, address)) {
                addresses.push(address.clone());
            }
        }
        Some((addresses, session))
    }

    /// A session that asks an address for its member.
    pub(super) fn probe_session(&self) -> Outgoing {
        let (identity, own) = (self.identity(), Advertised::default());
        let member = identity.member;
        let session =
            Outgoing::dial(identity, member, None, ConnectionClass::Control, self.group, 0, &own);
        match &self.key {
            Some(key) => session.proving(Arc::clone(key), None),
            None => session,
        }
    }

    pub(super) fn retry_signal(&self, id: NodeId) -> Option<Rc<Notify>> {
        self.state.borrow().peers.get(&id).map(|peer| Rc::clone(&peer.retry_now))
    }

    pub(super) fn is_up(&self, id: NodeId) -> bool {
        self.state.borrow().peers.get(&id).is_some_and(|peer| peer.up)
    }

    /// A dialled connection has completed its handshake. Returns the notification that wakes its
    /// task.
    ///
    /// # Errors
    /// Another incarnation of the peer was met in the meantime.
    pub(super) fn register_outgoing(
        &self,
        peer_identity: PeerIdentity,
        link: Rc<Link>,
        session: Outgoing,
    ) -> Result<Rc<Notify>, Refusal> {
        let waker = Rc::new(Notify::new());
        let peer = peer_identity.member;
        let mut events = Vec::new();
        {
            let mut state = self.state.borrow_mut();
            let state = &mut *state;
            let Some(known) = state.peers.get_mut(&peer) else {
                return Ok(waker);
            };
            let (own, is_connected) = (self.identity.member, known.is_connected());
            known.known_peer.answered(&peer_identity, own, link.peer_address(), is_connected)?;
            known.reached_at = link.peer_address().map(|address| site(address.ip()));
            if let Some(key) = peer_identity.key.filter(|_| self.is_proof_demanded) {
                state.have_keys_changed |= state.keys.insert(peer, key) != Some(key);
            }
            if peer_identity.class == ConnectionClass::Control {
                let boot_id = known.boot_id.replace(peer_identity.boot_id);
                let restarted = boot_id.is_some_and(|boot_id| boot_id != peer_identity.boot_id);
                if known.up && restarted {
                    events.push(TransportEvent::Down { peer, reason: DownReason::Restarted });
                }
                if !known.up || restarted {
                    let (incarnation, level) = (peer_identity.incarnation, peer_identity.level);
                    events.push(TransportEvent::Up { peer, incarnation, level });
                }
                known.up = true;
                known.absent_since = None;
                known.absence_reported_at = None;
            }
            // The hello may have been sent before the member list changed, and have arrived after a
            // newer one.
            let is_outdated = state.own.replaces != 0 && session.replaces() != state.own.replaces;
            known.open[peer_identity.class as usize] = Some(OpenConnection {
                link,
                session,
                condition: Condition::Idle,
                dirty: false,
                waker: Rc::clone(&waker),
            });
            let is_open = |class: ConnectionClass| known.open[class as usize].is_some();
            known.can_respond |=
                is_open(ConnectionClass::Control) && is_open(ConnectionClass::Entries);
            if is_outdated {
                known.resend_hello();
            }
            known.retry_now.notify_waiters();
            state.refusals.forget(peer);
        }
        events.push(TransportEvent::ConnectionUp { peer, class: peer_identity.class });
        events.into_iter().for_each(|event| self.emit(event));
        Ok(waker)
    }

    /// Records that an outgoing connection has ended, with the acceptor's reason if it gave one.
    pub(super) fn outgoing_closed(
        &self,
        peer: NodeId,
        class: ConnectionClass,
        close_reason: Option<&Refusal>,
    ) {
        if let Some(known) = self.state.borrow_mut().peers.get_mut(&peer) {
            known.open[class as usize] = None;
            known.stats.connections_lost += 1;
        }
        self.emit(TransportEvent::ConnectionLost { peer, class });
        if let Some(refusal) = close_reason {
            self.report_refusal(Some(peer), By::Them, refusal, || refusal.description.clone());
        }
    }

    /// The peer's control connection broke and was not reopened at once.
    pub(super) fn mark_down(&self, peer: NodeId, reason: DownReason) {
        let was_up = {
            let mut state = self.state.borrow_mut();
            if state
                .peers
                .get(&peer)
                .is_some_and(|known| known.up && known.origin == PeerOrigin::Named)
            {
                state.peer_lost_at = Instant::now();
            }
            state.peers.get_mut(&peer).is_some_and(|known| std::mem::replace(&mut known.up, false))
        };
        if was_up {
            self.emit(TransportEvent::Down { peer, reason });
        }
    }

    /// None of the peer's addresses completed a handshake. Reported once this has lasted for a
    /// while, and then from time to time.
    pub(super) fn report_unreachable(&self, peer: NodeId, tried: &[(String, DownReason)]) {
        let now = Instant::now();
        {
            let mut state = self.state.borrow_mut();
            let Some(known) = state.peers.get_mut(&peer) else { return };
            let since = *known.absent_since.get_or_insert(now);
            let due = match known.absence_reported_at {
                Some(last) => last + self.limits.refusal_interval,
                None => since + ABSENCE_REPORT_DELAY,
            };
            if now < due {
                return;
            }
            known.absence_reported_at = Some(now);
        }
        let tried: Vec<String> =
            tried.iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
        let tried = if tried.is_empty() { vec!["no address is known".to_owned()] } else { tried };
        let description = format!(
            "cannot connect to member {peer} ({}); check that it runs and that the address leads to it",
            tried.join("; ")
        );
        self.emit(TransportEvent::Refused { peer: Some(peer), is_outgoing: true, description });
    }

    pub(super) fn dial_failed(&self, peer: NodeId) {
        if let Some(known) = self.state.borrow_mut().peers.get_mut(&peer) {
            if !known.up {
                known.absent_since.get_or_insert_with(Instant::now);
            }
            known.stats.dial_failures += 1;
        }
    }

    /// Reports a rejection, unless the same one was reported recently.
    pub(super) fn report_refusal(
        &self,
        peer: Option<NodeId>,
        by: By,
        refusal: &Refusal,
        description: impl FnOnce() -> String,
    ) {
        let is_new = {
            let mut state = self.state.borrow_mut();
            if let Some(known) = peer.and_then(|id| state.peers.get_mut(&id)) {
                known.stats.refusals += 1;
                if refusal.code == RefusalCode::ClonedDirectory && by == By::Us {
                    known.stats.copy_seen = Some(refusal.description.clone());
                }
            }
            state
                .refusals
                .should_report(RefusalKey { peer, by, code: refusal.code }, Instant::now())
        };
        if is_new {
            let (is_outgoing, description) = (by == By::Them, description());
            self.emit(TransportEvent::Refused { peer, is_outgoing, description });
        }
    }

    /// `task` receives the connection's number.
    pub(super) fn spawn_pending<F: Future<Output = ()> + 'static>(
        &self,
        address: IpAddr,
        task: impl FnOnce(u64) -> F,
    ) {
        let mut state = self.state.borrow_mut();
        state.connections += 1;
        let State { connections: number, peers, pending, .. } = &mut *state;
        let task = spawn_local(task(*number)).abort_handle();
        let address = site(address);
        let is_of_peer = peers.values().any(|peer| peer.is_at(address));
        let connection = Connection { number: *number, task };
        if let Some(evicted) = pending.add(address, is_of_peer, *number, connection) {
            evicted.task.abort();
        }
    }

    /// Waits until a hello from `address` may be checked. Peers do not wait behind other addresses.
    pub(super) async fn throttle_hello(&self, address: IpAddr) {
        let address = site(address);
        let is_of_peer = self.state.borrow().peers.values().any(|peer| peer.is_at(address));
        let next = if is_of_peer { &self.next_peer_hello } else { &self.next_unknown_hello };
        let mut next = next.lock().await;
        if let Some(next) = next.filter(|next| Instant::now() < *next) {
            tokio::time::sleep_until(next).await;
        }
        *next = Some(Instant::now() + HELLO_INTERVAL);
    }

    fn is_guest(&self, id: NodeId) -> bool {
        self.state.borrow().peers.get(&id).is_some_and(|peer| peer.origin == PeerOrigin::Guest)
    }

    pub(super) fn is_peer(&self, id: NodeId) -> bool {
        self.state.borrow().peers.contains_key(&id)
    }

    /// Looks up the dialer at the address `here`, for the decision about its hello.
    pub(super) fn known(&self, hello: &Hello, here: SocketAddr) -> Known {
        let id = hello.from;
        let mut state = self.state.borrow_mut();
        if state.removed.contains(&id) {
            return Known::Removed;
        }
        if let Some(peer) = state.peers.get(&id) {
            // A peer that lost its data directory has a new key, too. The rejection mentions the
            // lost directory.
            let is_same =
                peer.known_peer.incarnation().is_none_or(|expected| expected == hello.incarnation);
            let key = hello.offer.map(|offer| offer.key);
            if is_same && self.is_proof_demanded && !state.is_proven(id, key) {
                return Known::Unproven;
            }
            return state
                .peers
                .get_mut(&id)
                .expect("the peer was just looked up")
                .known(hello, here);
        }
        let is_named = !self.guest_addresses(&state, &hello.addresses).is_empty();
        match is_named && state.guests() < GUESTS_MAX {
            true => Known::Guest(state.expected.get(&id).copied()),
            false => Known::Stranger,
        }
    }

    /// Those of an unknown member's addresses at which this member would dial it.
    ///
    /// An unknown member has no key to prove, and any program may listen at an outdated address. So
    /// where proofs are demanded, this is the last resort of a member that reaches too few peers to
    /// learn of new ones from them (`docs/adr/008-peer-keys.md`).
    fn guest_addresses(&self, state: &State, addresses: &[String]) -> Vec<String> {
        let mut named = state.known_addresses(addresses);
        if self.is_proof_demanded {
            let is_cut_off = state.is_cut_off(self.identity.member, self.limits.handshake_timeout);
            let keyed = state.peers.iter().filter(|(id, _)| state.keys.contains_key(id));
            let taken = keyed.flat_map(|(_, peer)| peer.addresses.iter().chain(&peer.seen_at));
            let taken = taken.chain(&state.spent_seeds);
            named.retain(|address| {
                is_cut_off && !taken.clone().any(|other| is_same(other, address))
            });
        }
        named
    }

    /// An unknown member was rejected. The peers are asked whether they know it.
    pub(super) fn record_unknown_dialer(&self) {
        self.state.borrow_mut().has_unknown_dialers = true;
    }

    /// An incoming connection has completed its handshake, and replaces the peer's former one.
    /// Returns false if the peer was removed, or another incarnation was met in the meantime.
    pub(super) fn register_incoming(
        &self,
        peer_identity: PeerIdentity,
        address: SocketAddr,
        number: u64,
    ) -> bool {
        let mut state = self.state.borrow_mut();
        let connection = state.pending.take(number);
        let (Some(connection), Some(peer)) =
            (connection, state.peers.get_mut(&peer_identity.member))
        else {
            return false;
        };
        let (is_connected, boot_before) = (peer.is_connected(), peer.known_peer.boot());
        let own = self.identity.member;
        let Ok(clone) = peer.known_peer.dialled(&peer_identity, own, address, is_connected) else {
            return false;
        };
        peer.dialled_from = Some(site(address.ip()));
        if let Some(former) = peer.incoming[peer_identity.class as usize].replace(connection) {
            former.task.abort();
        }
        if let Some(clone) = clone {
            peer.disconnect(clone, number);
        }
        peer.retry_now.notify_waiters();
        let started = peer.known_peer.boot().filter(|boot| Some(*boot) != boot_before);
        drop(state);
        if let Some(boot) = started {
            self.emit(TransportEvent::Started { peer: peer_identity.member, boot });
        }
        true
    }

    /// An incoming connection ended without a handshake.
    pub(super) fn remove_pending(&self, number: u64) {
        self.state.borrow_mut().pending.take(number);
    }

    pub(super) fn count_received(&self, from: NodeId, messages: u64, bytes: u64) {
        if let Some(peer) = self.state.borrow_mut().peers.get_mut(&from) {
            peer.stats.received_messages += messages;
            peer.stats.received_bytes += bytes;
        }
    }

    /// Counts an invalid message outside the root group, and reports it unless another one was
    /// reported recently.
    pub(super) fn count_dropped(&self, from: NodeId, group: u64, error: DecodeError) {
        let is_new = {
            let mut state = self.state.borrow_mut();
            if let Some(peer) = state.peers.get_mut(&from) {
                peer.stats.receive_failures += 1;
            }
            let key = RefusalKey { peer: Some(from), by: By::Us, code: RefusalCode::Malformed };
            state.refusals.should_report(key, Instant::now())
        };
        if is_new {
            let description = format!(
                "dropped an invalid message of member {from} for group {group:016x}: {error}; \
                 check that both run compatible versions, and the peer's memory and network"
            );
            self.emit(TransportEvent::Refused {
                peer: Some(from),
                is_outgoing: false,
                description,
            });
        }
    }

    /// Records that an incoming connection has ended, with the reason if this member closed it.
    pub(super) fn incoming_closed(
        &self,
        peer_identity: PeerIdentity,
        address: SocketAddr,
        number: u64,
        refusal: Option<&Refusal>,
    ) {
        if let Some(peer) = self.state.borrow_mut().peers.get_mut(&peer_identity.member) {
            let place = &mut peer.incoming[peer_identity.class as usize];
            if place.as_ref().is_some_and(|connection| connection.number == number) {
                *place = None;
            }
            peer.stats.receive_failures += u64::from(refusal.is_some());
        }
        if let Some(refusal) = refusal {
            self.report_refusal(Some(peer_identity.member), By::Us, refusal, || {
                format!("refused what came from {address}: {refusal}")
            });
        }
    }

    pub(super) fn expect_incarnation(&self, id: NodeId, incarnation: Option<u64>) {
        let mut state = self.state.borrow_mut();
        match incarnation {
            Some(incarnation) => state.expected.insert(id, incarnation),
            None => state.expected.remove(&id),
        };
        if let Some(peer) = state.peers.get_mut(&id) {
            peer.known_peer.expect(incarnation);
        }
    }

    pub(super) fn remember_boot(&self, id: NodeId, boot: Boot) {
        let State { peers, remembered, .. } = &mut *self.state.borrow_mut();
        match peers.get_mut(&id) {
            Some(peer) => peer.known_peer.remember(boot),
            None => drop(remembered.insert(id, boot)),
        }
    }

    pub(super) fn stats(&self) -> Vec<PeerStats> {
        self.state.borrow().peers.values().map(PeerState::stats).collect()
    }
}

impl State {
    /// Those of an unknown member's addresses at which this member already expects other members.
    fn known_addresses(&self, addresses: &[String]) -> Vec<String> {
        let listed = self.peers.values().flat_map(|peer| peer.addresses.iter());
        let known: Vec<&String> = listed.chain(&self.seeds).collect();
        let is_known = |address: &&String| known.iter().any(|known| is_same(known, address));
        addresses.iter().filter(is_known).cloned().collect()
    }

    /// Whether the member knows no voter, or has reached no majority of them for this long.
    fn is_cut_off(&self, own: NodeId, timeout: Duration) -> bool {
        let members = self.member_list.iter().flat_map(|list| &list.members);
        let voters = members.filter(|member| member.is_voter).map(|member| member.id);
        let is_up = |id: &NodeId| *id == own || self.peers.get(id).is_some_and(|peer| peer.up);
        let (up, all) = (voters.clone().filter(is_up).count(), voters.count());
        all == 0 || up <= all / 2 && self.peer_lost_at.elapsed() >= timeout
    }

    fn guests(&self) -> usize {
        self.peers.values().filter(|peer| peer.origin == PeerOrigin::Guest).count()
    }

    /// Whether `key` is the member's known key. Any key passes if none is known.
    fn is_proven(&self, id: NodeId, key: Option<PublicKey>) -> bool {
        self.keys.get(&id).is_none_or(|known| key == Some(*known))
    }
}

/// Whether an address led to another member than the expected one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Misdirected {
    Yes,
    No,
}

/// Whether two addresses lead to the same port, with or without TLS.
fn is_same(one: &str, other: &str) -> bool {
    (host_port(one), is_secured(one)) == (host_port(other), is_secured(other))
}

impl PeerState {
    fn is_connected(&self) -> bool {
        self.incoming.iter().any(Option::is_some)
    }

    /// Looks up a dialer that claims to be this peer.
    ///
    /// If a copy dials while another process is connected, that process has to show that it still
    /// runs. It loses its snapshots connection, which consensus does not need, and must reopen it.
    fn known(&mut self, hello: &Hello, here: SocketAddr) -> Known {
        let known = self.known_peer.known(hello, here, self.is_connected());
        if matches!(known, Known::OlderImage(_))
            && self.is_connected()
            && self.known_peer.record_rival(hello)
            && let Some(connection) = self.incoming[ConnectionClass::Snapshots as usize].take()
        {
            connection.task.abort();
        }
        known
    }

    /// Whether the peer was met at this address, or is listed there.
    fn is_at(&self, address: IpAddr) -> bool {
        let listed = || self.addresses.iter().filter_map(|listed| host_port(listed).parse().ok());
        self.reached_at == Some(address)
            || self.dialled_from == Some(address)
            || listed().any(|listed: SocketAddr| site(listed.ip()) == address)
    }

    /// Whether the peer may be dialled at `address`. A peer that is listed with TLS is never
    /// dialled without it.
    fn may_be_at(&self, address: &str) -> bool {
        is_secured(address) || !self.addresses.iter().any(|address| is_secured(address))
    }

    /// The addresses that the peer advertises.
    fn advertised_addresses(&self) -> impl Iterator<Item = &String> {
        self.advertised.addresses.iter().filter(|address| self.may_be_at(address))
    }

    /// Whether the peer's advertised addresses replace those in the member list.
    fn has_moved(&self) -> bool {
        self.advertised.supersedes(&self.addresses)
    }

    /// Wakes the connection's task if the socket does not accept everything.
    fn write(&mut self, class: ConnectionClass) {
        let Some(open) = &mut self.open[class as usize] else {
            return;
        };
        open.dirty = false;
        if open.condition != Condition::Idle {
            return;
        }
        let before = open.session.queue().len();
        open.condition = match socket::write(&open.link, open.session.queue_mut()) {
            Ok(()) if open.session.queue().is_empty() && !open.link.is_pending() => Condition::Idle,
            Ok(()) => Condition::Blocked,
            Err(_) => Condition::Failed,
        };
        self.stats.sent_bytes += (before - open.session.queue().len()) as u64;
        if open.condition != Condition::Idle {
            open.waker.notify_one();
        }
    }

    /// Closes the connections with the process of a clone. Connections from the peer are reopened,
    /// except for the one with this number, which has just revealed the clone.
    fn disconnect(&mut self, clone: u64, number: u64) {
        for place in &mut self.incoming {
            if let Some(other) = place.take_if(|connection| connection.number != number) {
                other.task.abort();
            }
        }
        for open in self.open.iter_mut().flatten() {
            if open
                .session
                .peer_identity()
                .is_some_and(|peer_identity| peer_identity.boot_id == clone)
            {
                open.hang_up();
            }
        }
    }

    /// Reopens the snapshots connection, so that the peer receives a new hello. Consensus does not
    /// use this connection, and transfers on it can resume.
    fn resend_hello(&mut self) {
        if let Some(open) = &mut self.open[ConnectionClass::Snapshots as usize] {
            open.hang_up();
        }
    }

    /// Closes all connections for good.
    fn close(&mut self) {
        self.tasks.drain(..).for_each(|task| task.abort());
        self.incoming.iter_mut().filter_map(Option::take).for_each(|former| former.task.abort());
        self.open = [const { None }; ConnectionClass::ALL.len()];
        self.up = false;
    }

    fn stats(&self) -> PeerStats {
        PeerStats {
            up: self.up,
            incarnation: self.known_peer.incarnation(),
            connections_open: self.open.iter().flatten().count(),
            incoming_open: self.incoming.iter().flatten().count(),
            queued_bytes: self.open.iter().flatten().map(|open| open.session.queue().len()).sum(),
            ..self.stats.clone()
        }
    }
}

impl From<PushError> for SendError {
    fn from(error: PushError) -> SendError {
        match error {
            PushError::NotOpen => SendError::NotConnected,
            PushError::Full => SendError::Full,
            PushError::Message(error) => SendError::Message(error),
        }
    }
}

#[cfg(test)]
#[path = "state_tests.rs"]
mod tests;
