//! The state that the tasks of one transport share: its connections, and the [`PeerTable`] that
//! decides about them. It is borrowed only within a method, and never while an event is delivered.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};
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
use super::stand_in::StandIn;
use super::{
    DownReason, EventHandler, PeerStats, SendError, TransportConfig, TransportEvent,
    TransportLimits, dial, socket,
};
use crate::handshake::{
    Advertised, DialStart, Identity, PeerIdentity, PeerKey, Refusal, RefusalCode,
};
use crate::session::{Outgoing, PushError};
use crate::visit::Visits;
use crate::wire::DecodeError;
use crate::{
    ConnectionClass, Dial, PeerAction, PeerMessage, PeerTable, Route, Security, host_port,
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
    pub(super) visits: Option<Visits>,
    /// The highest accepted term of the root group. A peer that sends a higher one is disconnected.
    pub(super) term_max: Cell<Term>,
    /// The earliest time at which the next hello from an unknown address is checked.
    next_unknown_hello: tokio::sync::Mutex<Option<Instant>>,
    /// The same for the addresses of peers, which must not wait behind unknown ones.
    next_peer_hello: tokio::sync::Mutex<Option<Instant>>,
    /// The event handler; `None` once the transport has stopped.
    handler: RefCell<Option<EventHandler>>,
    table: RefCell<PeerTable>,
    /// The moment from which the table's times count.
    began: Instant,
    state: RefCell<State>,
    stand_in: StandIn,
    /// This state, for the tasks that it starts.
    this: Weak<Shared>,
}

/// Members of a new cluster do not start at the same moment. A peer that is absent for a shorter
/// time is not worth a warning.
const ABSENCE_REPORT_DELAY: Duration = Duration::from_secs(1);

/// A hello takes some 0.2 ms of the event thread, for a signature and a verification. At this pace,
/// strangers get a twentieth of it.
const HELLO_INTERVAL: Duration = Duration::from_millis(4);

/// The connections of a transport.
struct State {
    peers: BTreeMap<NodeId, PeerState>,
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

/// The connections with one peer, in both directions.
struct PeerState {
    /// The [`site`] at which the peer was last dialled successfully.
    reached_at: Option<IpAddr>,
    /// The [`site`] from which the peer last dialled this member.
    dialled_from: Option<IpAddr>,
    /// When the peer's absence was last reported.
    absence_reported_at: Option<Instant>,
    /// The outgoing connections, by class.
    open: [Option<OpenConnection>; ConnectionClass::ALL.len()],
    /// The incoming connections, by class, each with the boot ID of its process.
    incoming: [Option<(u64, Connection)>; ConnectionClass::ALL.len()],
    /// Ends a pause between two connection attempts, because the peer has given a sign of life.
    retry_now: Rc<Notify>,
    /// The tasks that dial the peer, one per class.
    tasks: Vec<AbortHandle>,
    stats: PeerStats,
}

/// A dialled connection after its handshake.
struct OpenConnection {
    link: Arc<Link>,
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
    /// The caller must [carry out](Shared::carry_out) the table's first actions.
    pub(super) fn new(
        identity: Identity,
        config: &TransportConfig,
        handler: EventHandler,
    ) -> Rc<Shared> {
        let TransportConfig { group, limits, security, proof, visits, .. } = config.clone();
        let state = State {
            peers: BTreeMap::new(),
            ending: None,
            dirty: Vec::new(),
            pending: Pending::new(limits.handshakes_max),
            tasks: Vec::new(),
            refusals: Refusals::new(limits.refusal_interval),
            connections: 0,
        };
        Rc::new_cyclic(|this| Shared {
            identity,
            boots: Cell::new(identity.boots),
            group,
            limits,
            security,
            key: proof.map(|proof| proof.key),
            visits,
            term_max: Cell::new(Term(u64::MAX)),
            next_unknown_hello: Default::default(),
            next_peer_hello: Default::default(),
            handler: RefCell::new(Some(handler)),
            table: RefCell::new(PeerTable::new(config)),
            began: Instant::now(),
            state: RefCell::new(state),
            stand_in: StandIn::default(),
            this: this.clone(),
        })
    }

    pub(super) fn identity(&self) -> Identity {
        Identity { boots: self.boots.get(), ..self.identity }
    }

    /// The present time, for the table.
    pub(super) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub(super) fn table(&self) -> Ref<'_, PeerTable> {
        self.table.borrow()
    }

    /// Changes the table, and carries out what it asks for.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut PeerTable) -> T) -> T {
        let result = change(&mut self.table.borrow_mut());
        self.carry_out();
        result
    }

    /// See [`PeerTable::received`], which leaves no action to carry out.
    pub(super) fn received(
        &self,
        peer: &PeerIdentity,
        route: Route,
        message: PeerMessage,
    ) -> Option<TransportEvent> {
        self.table.borrow_mut().received(peer, route, message)
    }

    /// Carries out the table's actions. Events come last, because their handler may call the
    /// transport.
    pub(super) fn carry_out(&self) {
        let actions = self.table.borrow_mut().take_actions();
        if actions.is_empty() {
            return;
        }
        let mut events = Vec::new();
        {
            let peers = &mut self.state.borrow_mut().peers;
            for action in actions {
                match action {
                    PeerAction::Connect(id) => drop(peers.insert(id, self.connect(id))),
                    PeerAction::Disconnect(id) => drop(peers.remove(&id)),
                    PeerAction::Wake(id) => {
                        peers.entry(id).and_modify(|peer| peer.retry_now.notify_waiters());
                    }
                    PeerAction::Redial(id) => drop(peers.entry(id).and_modify(PeerState::redial)),
                    PeerAction::KeepOnly(id, boot_id) => {
                        peers.entry(id).and_modify(|peer| peer.keep_only(boot_id));
                    }
                    PeerAction::Report(event) => events.push(event),
                }
            }
        }
        events.into_iter().for_each(|event| self.emit(event));
    }

    /// Starts a task for each connection to a peer.
    fn connect(&self, id: NodeId) -> PeerState {
        let shared = self.this.upgrade().expect("the caller holds the state");
        let tasks = ConnectionClass::ALL
            .into_iter()
            .map(|class| dial::keep_connection(Rc::clone(&shared), id, class))
            .map(|task| spawn_local(task).abort_handle())
            .collect();
        PeerState {
            reached_at: None,
            dialled_from: None,
            absence_reported_at: None,
            open: [const { None }; ConnectionClass::ALL.len()],
            incoming: [const { None }; ConnectionClass::ALL.len()],
            retry_now: Rc::new(Notify::new()),
            tasks,
            stats: PeerStats { peer: id, ..PeerStats::default() },
        }
    }

    /// Raises the boot count, and makes every peer receive a hello with the new one.
    pub(super) fn raise_boot_count(&self, boots: u32) {
        self.boots.set(boots.max(self.boots.get()));
        self.update(PeerTable::boot_count_raised);
    }

    /// Runs a task until the transport stops.
    pub(super) fn add_task(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) {
        let task = spawn_local(task).abort_handle();
        self.state.borrow_mut().tasks.push(task);
    }

    /// Waits until the table lets an accepted dialer take its next step. Returns false if the
    /// dialer is no longer a peer.
    ///
    /// # Errors
    /// Those of `may_go_on`.
    pub(super) async fn wait_until(
        &self,
        peer: &PeerIdentity,
        may_go_on: fn(&PeerTable, &PeerIdentity) -> Result<bool, Refusal>,
    ) -> Result<bool, Refusal> {
        loop {
            let Some(retry_now) = self.retry_signal(peer.member) else { return Ok(false) };
            if may_go_on(&self.table(), peer)? {
                return Ok(true);
            }
            retry_now.notified().await;
        }
    }

    /// Aborts all tasks and drops the event handler.
    pub(super) fn stop(&self) {
        let handler = self.handler.borrow_mut().take();
        self.stand_in.stop();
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
                if let PeerMessage::Pulse { interval_us } = *message {
                    let interval = Duration::from_micros(interval_us.into());
                    let encode = || open.session.encode(route, message);
                    self.stand_in.pulse_sent(to, &open.link, interval, encode);
                }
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

    /// A session that starts with the hello to a peer.
    pub(super) fn session(&self, id: NodeId, class: ConnectionClass) -> Option<Outgoing> {
        let table = self.table();
        let Dial { incarnation, key: wanted, .. } = table.dial(id)?;
        let bytes_max = match class {
            ConnectionClass::Control => self.limits.control_bytes_max,
            ConnectionClass::Entries => self.limits.entries_bytes_max,
            ConnectionClass::Snapshots => self.limits.snapshots_bytes_max,
        };
        let (identity, own) = (self.identity(), table.advertised());
        let session = Outgoing::dial(identity, id, incarnation, class, self.group, bytes_max, own);
        Some(match &self.key {
            Some(key) => session.proving(Arc::clone(key), wanted),
            None => session,
        })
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

    /// A connection to `address` has completed its handshake. Returns the notification that wakes
    /// its task.
    ///
    /// # Errors
    /// Those of [`PeerTable::connected`].
    pub(super) fn register_outgoing(
        &self,
        peer_identity: PeerIdentity,
        (address, began): (&str, DialStart),
        link: Arc<Link>,
        session: Outgoing,
    ) -> Result<Rc<Notify>, Refusal> {
        let waker = Rc::new(Notify::new());
        // A socket that has broken meanwhile has no address.
        let at = link.peer_address().unwrap_or(([0, 0, 0, 0], 0).into());
        let connected = self.table.borrow_mut().connected(&peer_identity, (address, at), began);
        if connected.is_ok() {
            let State { peers, refusals, .. } = &mut *self.state.borrow_mut();
            refusals.forget(peer_identity.member);
            if let Some(peer) = peers.get_mut(&peer_identity.member) {
                // The hello may have been sent before the member list changed, and have arrived
                // after a newer one.
                let replaces = self.table().advertised().replaces;
                let is_outdated = replaces != 0 && session.replaces() != replaces;
                let (condition, waker) = (Condition::Idle, Rc::clone(&waker));
                let open = OpenConnection { link, session, condition, dirty: false, waker };
                peer.open[peer_identity.class as usize] = Some(open);
                peer.reached_at = Some(site(at.ip()));
                if peer_identity.class == ConnectionClass::Control {
                    peer.absence_reported_at = None;
                }
                if is_outdated {
                    peer.redial();
                }
            }
        }
        self.carry_out();
        connected.map(|()| waker)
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
        self.update(|table| table.closed(peer, class));
        if let Some(refusal) = close_reason {
            self.report_refusal(Some(peer), By::Them, refusal, || refusal.description.clone());
        }
    }

    /// The peer's control connection broke and was not reopened at once.
    pub(super) fn mark_down(&self, peer: NodeId, reason: DownReason) {
        self.update(|table| table.mark_down(peer, reason, self.now()));
    }

    /// None of the peer's addresses completed a handshake. Reported once this has lasted for a
    /// while, and then from time to time.
    pub(super) fn report_unreachable(&self, peer: NodeId, tried: &[(String, DownReason)]) {
        let now = Instant::now();
        let may_pass = {
            let mut state = self.state.borrow_mut();
            let Some(known) = state.peers.get_mut(&peer) else { return };
            let since = self.table().absent_since(peer).map_or(now, |since| self.began + since);
            let due = match known.absence_reported_at {
                Some(last) => last + self.limits.refusal_interval,
                None => since + ABSENCE_REPORT_DELAY,
            };
            if now < due {
                return;
            }
            known.absence_reported_at.replace(now).is_none()
        };
        let tried: Vec<String> =
            tried.iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
        let tried = if tried.is_empty() { vec!["no address is known".to_owned()] } else { tried };
        let description = format!(
            "cannot connect to member {peer} ({}); check that it runs and that the address leads to it",
            tried.join("; ")
        );
        let peer = Some(peer);
        self.emit(TransportEvent::Refused { peer, is_outgoing: true, may_pass, description });
    }

    /// Counts a failed attempt to connect. A guest may be dropped for it, which ends its tasks.
    pub(super) fn dial_failed(&self, peer: NodeId) {
        let is_heard = self.state.borrow_mut().peers.get_mut(&peer).is_some_and(|known| {
            known.stats.dial_failures += 1;
            known.incoming.iter().any(Option::is_some)
        });
        self.update(|table| table.dial_failed(peer, is_heard, self.now()));
    }

    /// Reports a rejection, unless the same one was reported recently.
    pub(super) fn report_refusal(
        &self,
        peer: Option<NodeId>,
        by: By,
        refusal: &Refusal,
        description: impl FnOnce() -> String,
    ) {
        let (may_pass, is_new) = {
            let mut state = self.state.borrow_mut();
            if let Some(known) = peer.and_then(|id| state.peers.get_mut(&id)) {
                known.stats.refusals += 1;
                if refusal.code == RefusalCode::ClonedDirectory && by == By::Us {
                    known.stats.copy_seen = Some(refusal.description.clone());
                }
            }
            let key = RefusalKey { peer, by, code: refusal.code };
            (state.refusals.may_pass(key), state.refusals.should_report(key, Instant::now()))
        };
        if is_new {
            let (is_outgoing, description) = (by == By::Them, description());
            self.emit(TransportEvent::Refused { peer, is_outgoing, may_pass, description });
        }
    }

    /// `task` receives the connection's number.
    pub(super) fn spawn_pending<F: Future<Output = ()> + 'static>(
        &self,
        address: IpAddr,
        task: impl FnOnce(u64) -> F,
    ) {
        let is_of_peer = self.is_of_peer(address);
        let State { connections: number, pending, .. } = &mut *self.state.borrow_mut();
        *number += 1;
        let task = spawn_local(task(*number)).abort_handle();
        let connection = Connection { number: *number, task };
        if let Some(evicted) = pending.add(site(address), is_of_peer, *number, connection) {
            evicted.task.abort();
        }
    }

    /// Waits until a hello from `address` may be checked. Peers do not wait behind other addresses.
    pub(super) async fn throttle_hello(&self, address: IpAddr) {
        let is_of_peer = self.is_of_peer(address);
        let next = if is_of_peer { &self.next_peer_hello } else { &self.next_unknown_hello };
        let mut next = next.lock().await;
        if let Some(next) = next.filter(|next| Instant::now() < *next) {
            tokio::time::sleep_until(next).await;
        }
        *next = Some(Instant::now() + HELLO_INTERVAL);
    }

    /// Whether a peer was met at the [`site`] of this address, or is listed there.
    fn is_of_peer(&self, address: IpAddr) -> bool {
        let (address, table) = (Some(site(address)), self.table());
        let listed = table.listed_addresses().filter_map(|listed| host_port(listed).parse().ok());
        let was_met = |peer: &PeerState| peer.reached_at == address || peer.dialled_from == address;
        self.state.borrow().peers.values().any(was_met)
            || listed.map(|listed: SocketAddr| site(listed.ip())).any(|at| Some(at) == address)
    }

    pub(super) fn is_peer(&self, id: NodeId) -> bool {
        self.state.borrow().peers.contains_key(&id)
    }

    /// An incoming connection is heard from now on, and replaces the peer's former one. Returns
    /// false if it was displaced, or the peer was removed.
    pub(super) fn register_incoming(
        &self,
        peer_identity: PeerIdentity,
        advertised: Advertised,
        (address, number): (SocketAddr, u64),
    ) -> bool {
        {
            let State { peers, pending, .. } = &mut *self.state.borrow_mut();
            let Some((connection, peer)) =
                pending.take(number).zip(peers.get_mut(&peer_identity.member))
            else {
                return false;
            };
            peer.dialled_from = Some(site(address.ip()));
            let place = &mut peer.incoming[peer_identity.class as usize];
            if let Some((_, former)) = place.replace((peer_identity.boot_id, connection)) {
                former.task.abort();
            }
        }
        self.update(|table| table.hear(&peer_identity, advertised));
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
                may_pass: false,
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
            place.take_if(|(_, connection)| connection.number == number);
            peer.stats.receive_failures += u64::from(refusal.is_some());
        }
        if let Some(refusal) = refusal {
            self.report_refusal(Some(peer_identity.member), By::Us, refusal, || {
                format!("refused what came from {address}: {refusal}")
            });
        }
    }

    pub(super) fn stats(&self) -> Vec<PeerStats> {
        self.state.borrow().peers.values().map(|peer| peer.stats(&self.table())).collect()
    }
}

impl PeerState {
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

    /// See [`PeerAction::KeepOnly`].
    fn keep_only(&mut self, boot_id: u64) {
        for place in &mut self.incoming {
            if let Some((_, other)) = place.take_if(|(process, _)| *process != boot_id) {
                other.task.abort();
            }
        }
        for open in self.open.iter_mut().flatten() {
            if open.session.peer_identity().is_some_and(|peer| peer.boot_id != boot_id) {
                open.hang_up();
            }
        }
    }

    /// See [`PeerAction::Redial`].
    fn redial(&mut self) {
        if let Some(open) = &mut self.open[ConnectionClass::Snapshots as usize] {
            open.hang_up();
        }
    }

    /// Closes all connections for good.
    fn close(&mut self) {
        self.tasks.drain(..).for_each(|task| task.abort());
        let incoming = self.incoming.iter_mut().filter_map(Option::take);
        incoming.for_each(|(_, former)| former.task.abort());
        self.open = [const { None }; ConnectionClass::ALL.len()];
    }

    fn stats(&self, table: &PeerTable) -> PeerStats {
        PeerStats {
            up: table.is_up(self.stats.peer) && !self.tasks.is_empty(),
            incarnation: table.incarnation(self.stats.peer),
            connections_open: self.open.iter().flatten().count(),
            incoming_open: self.incoming.iter().flatten().count(),
            queued_bytes: self.open.iter().flatten().map(|open| open.session.queue().len()).sum(),
            ..self.stats.clone()
        }
    }
}

impl Drop for PeerState {
    fn drop(&mut self) {
        self.close();
        // Its dialers that wait to be heard look the peer up again.
        self.retry_now.notify_waiters();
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
