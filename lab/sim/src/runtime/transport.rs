//! Dials, accepts and probes as `jangada_net::Transport` does, on the simulated network.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::io::{ErrorKind, IoSlice};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::{join, join_all};
use jangada::driver::PeerRejection;
use jangada_net::handshake::{
    Advertised, Claim, DialStart, Identity, PeerIdentity, PeerKey, Refusal, RefusalCode,
};
use jangada_net::session::{HandshakeOutcome, Incoming, Outgoing, SendQueue};
use jangada_net::{
    ConnectionClass, DownReason, MemberList, PeerAction, PeerMessage, PeerTable, Route, SendError,
    TransportConfig, TransportEvent, TransportLimits,
};
use jangada_raft::NodeId;
use tokio::sync::Notify;

use super::executor::{Spawner, Task, between, now_us, sleep, timeout};
use super::network::{Listener, Network, Service, Socket};

/// What a transport reports.
#[derive(Debug)]
pub enum Notice {
    /// An event for the member.
    Event(TransportEvent),
    /// The messages of a dialer on this machine are delivered from now on.
    Heard(NodeId, PeerIdentity),
}

/// The connections of one member.
pub(super) struct Transport {
    identity: Cell<Identity>,
    key: Arc<PeerKey>,
    limits: TransportLimits,
    table: RefCell<PeerTable>,
    peers: RefCell<BTreeMap<NodeId, Connections>>,
    began_us: u64,
    spawner: Spawner,
    network: Rc<Network>,
    report: Box<dyn Fn(Notice)>,
}

/// The connections with one peer, by class.
#[derive(Default)]
struct Connections {
    dialers: Vec<Task>,
    outgoing: [Option<(Rc<Socket>, Outgoing)>; 3],
    /// Each with the boot ID of its dialer.
    incoming: [Option<(Rc<Socket>, u64)>; 3],
    retry_now: Rc<Notify>,
}

/// A dialled connection whose handshake has succeeded.
struct Connected {
    peer: PeerIdentity,
    socket: Socket,
    session: Outgoing,
    address: String,
    began: DialStart,
}

impl Connections {
    /// Closes the connections with the processes that `is_meant` selects by their boot IDs.
    fn hang_up(&self, is_meant: impl Fn(u64) -> bool) {
        let outgoing = self.outgoing.iter().flatten();
        let outgoing =
            outgoing.filter_map(|(socket, it)| Some((socket, it.peer_identity()?.boot_id)));
        let incoming = self.incoming.iter().flatten().map(|(socket, boot_id)| (socket, *boot_id));
        for (socket, _) in outgoing.chain(incoming).filter(|(_, boot_id)| is_meant(*boot_id)) {
            socket.hang_up();
        }
    }

    fn redial(&self) {
        if let Some((socket, _)) = &self.outgoing[ConnectionClass::Snapshots as usize] {
            socket.hang_up();
        }
    }

    fn close(self) {
        self.hang_up(|_| true);
        self.retry_now.notify_waiters();
        self.dialers.into_iter().for_each(Task::cancel);
    }
}

impl Transport {
    /// Starts a transport whose tasks belong to `spawner`.
    pub(super) fn start(
        config: &TransportConfig,
        identity: Identity,
        (network, spawner): (&Rc<Network>, Spawner),
        report: impl Fn(Notice) + 'static,
    ) -> Rc<Transport> {
        let transport = Rc::new(Transport {
            identity: Cell::new(identity),
            key: Arc::clone(&config.proof.as_ref().expect("members prove their keys").key),
            limits: config.limits.clone(),
            table: RefCell::new(PeerTable::new(config)),
            peers: RefCell::default(),
            began_us: now_us(),
            spawner,
            network: Rc::clone(network),
            report: Box::new(report),
        });
        spawner.spawn(Rc::clone(&transport).probe_addresses());
        transport
    }

    /// Accepts connections at `address` until the result is dropped.
    pub(super) fn listen(self: &Rc<Self>, address: &str) -> [Rc<Listener>; 2] {
        let (acceptor, source, spawner) = (Rc::clone(self), Rc::clone(self), self.spawner);
        let peers = self.network.listen(self.machine(), (address, Service::Peer), move |socket| {
            let acceptor = Rc::clone(&acceptor);
            spawner.spawn(async move {
                acceptor.serve(Rc::new(socket)).await;
            });
        });
        let port = (address, Service::MemberList);
        let lists = self.network.listen(self.machine(), port, move |socket| {
            let list = source.table.borrow().member_list_for(&[]);
            spawner.spawn(async move { list.into_iter().for_each(|it| socket.send(it.encode())) });
        });
        [peers, lists]
    }

    fn machine(&self) -> NodeId {
        NodeId(self.spawner.machine)
    }

    fn now(&self) -> Duration {
        Duration::from_micros(now_us() - self.began_us)
    }

    pub(super) fn table(&self) -> Ref<'_, PeerTable> {
        self.table.borrow()
    }

    /// Changes the table, and carries out what it asks for.
    pub(super) fn update<T>(self: &Rc<Self>, change: impl FnOnce(&mut PeerTable) -> T) -> T {
        let result = change(&mut self.table.borrow_mut());
        let actions = self.table.borrow_mut().take_actions();
        for action in actions {
            match action {
                PeerAction::Connect(id) => {
                    let dial =
                        |class| self.spawner.spawn(Rc::clone(self).keep_connection(id, class));
                    let dialers = ConnectionClass::ALL.map(dial).into();
                    let new = Connections { dialers, ..Connections::default() };
                    let former = self.peers.borrow_mut().insert(id, new);
                    former.into_iter().for_each(Connections::close);
                }
                PeerAction::Disconnect(id) => {
                    let former = self.peers.borrow_mut().remove(&id);
                    former.into_iter().for_each(Connections::close);
                }
                PeerAction::Wake(id) => drop(self.with(id, |peer| peer.retry_now.notify_waiters())),
                PeerAction::Redial(id) => drop(self.with(id, |peer| peer.redial())),
                PeerAction::KeepOnly(id, kept) => {
                    self.with(id, |peer| peer.hang_up(|boot_id| boot_id != kept));
                }
                PeerAction::Report(event) => (self.report)(Notice::Event(event)),
            }
        }
        result
    }

    fn with<T>(&self, id: NodeId, act: impl FnOnce(&mut Connections) -> T) -> Option<T> {
        self.peers.borrow_mut().get_mut(&id).map(act)
    }

    pub(super) fn raise_boot_count(self: &Rc<Self>, boots: u32) {
        let identity = self.identity.get();
        self.identity.set(Identity { boots: boots.max(identity.boots), ..identity });
        self.update(PeerTable::boot_count_raised);
    }

    /// Succeeds if a message of this class would be sent now.
    pub(super) fn check_open(&self, to: NodeId, class: ConnectionClass) -> Result<(), SendError> {
        let is_open = self.with(to, |peer| peer.outgoing[class as usize].is_some());
        is_open.ok_or(SendError::UnknownPeer)?.then_some(()).ok_or(SendError::NotConnected)
    }

    /// Encodes a message, and gives it to `send` with the socket of its class.
    pub(super) fn send(
        &self,
        to: NodeId,
        (route, message): (Route, &PeerMessage),
        send: impl FnOnce(&Socket, Bytes),
    ) -> Result<(), SendError> {
        let send = |peer: &mut Connections| {
            let open = peer.outgoing[message.class() as usize].as_mut();
            let (socket, session) = open.ok_or(SendError::NotConnected)?;
            session.push_routed(route, message)?;
            send(socket, drain(session.queue_mut()));
            Ok(())
        };
        self.with(to, send).unwrap_or(Err(SendError::UnknownPeer))
    }

    /// Keeps one connection to a peer open, and redials it with backoff.
    async fn keep_connection(self: Rc<Self>, id: NodeId, class: ConnectionClass) {
        let mut backoff = Duration::ZERO;
        while let Some(retry_now) = self.with(id, |peer| Rc::clone(&peer.retry_now)) {
            let pause = backoff * between((50, 100)) as u32 / 100;
            backoff = (2 * backoff).clamp(self.limits.backoff_min, self.limits.backoff_max);
            let mut attempt = pin!(async {
                timeout(pause, retry_now.notified()).await;
                self.connect(id, class).await
            });
            let mut connected = None;
            if class == ConnectionClass::Control && self.table.borrow().is_up(id) {
                connected = timeout(self.limits.silence, &mut attempt).await;
                let reason = match &connected {
                    Some(Ok(_)) => None,
                    Some(Err(reason)) => Some(*reason),
                    None => Some(DownReason::Silent),
                };
                reason.inspect(|reason| self.update(|it| it.mark_down(id, *reason, self.now())));
            }
            let connected = match connected {
                Some(connected) => connected,
                None => attempt.await,
            };
            let opened = self.now();
            match connected {
                Ok(connected) => self.keep_open(connected).await,
                Err(_) => {
                    let is_heard = self.with(id, |peer| peer.incoming.iter().any(Option::is_some));
                    self.update(|table| table.dial_failed(id, is_heard == Some(true), self.now()));
                }
            }
            if self.now() >= opened + self.limits.stable_after {
                backoff = Duration::ZERO;
            }
        }
    }

    /// Tries each of the peer's addresses in turn, until one completes a handshake.
    async fn connect(
        self: &Rc<Self>,
        id: NodeId,
        class: ConnectionClass,
    ) -> Result<Connected, DownReason> {
        let (mut reason, mut rejection) = (DownReason::Unresolved, None);
        let dial = self.table.borrow().dial(id).ok_or(reason)?;
        for address in dial.addresses {
            let handshake = self.shake_hands(id, class, &address);
            let mut code = None;
            reason = match timeout(self.limits.handshake_timeout, handshake).await {
                Some(Some(Ok((peer, socket, session)))) => {
                    return Ok(Connected { peer, socket, session, address, began: dial.began });
                }
                Some(Some(Err(refusal))) => {
                    tracing::debug!(%id, address, %refusal, "refused");
                    code = Some(refusal.code);
                    DownReason::Refused
                }
                Some(None) => DownReason::Unreachable(ErrorKind::ConnectionRefused),
                None => DownReason::Silent,
            };
            let is_misdirected = code == Some(RefusalCode::WrongMember);
            self.update(|table| table.attempt_failed(id, &address, is_misdirected));
            rejection = rejection.or(code.filter(|code| PeerRejection::of(*code).is_some()));
        }
        if let Some(code) = rejection {
            (self.report)(Notice::Event(TransportEvent::Rejected { by: id, code }));
        }
        Err(reason)
    }

    /// Sends the hello, and waits for the welcome. `None` if the connection ends first.
    async fn shake_hands(
        self: &Rc<Self>,
        id: NodeId,
        class: ConnectionClass,
        address: &str,
    ) -> Option<Result<(PeerIdentity, Socket, Outgoing), Refusal>> {
        let socket = self.network.connect(self.machine(), address, Service::Peer).await?;
        socket.set_class(class);
        let (dial, own) = self.update(|table| (table.dial(id), table.advertised().clone()));
        let (dial, identity) = (dial?, self.identity.get());
        let bytes_max = self.limits.entries_bytes_max;
        let mut session = Outgoing::dial(identity, id, dial.incarnation, class, 0, bytes_max, &own)
            .proving(Arc::clone(&self.key), dial.key);
        write(&socket, session.queue_mut());
        loop {
            let received = session.receive(&socket.receive().await?);
            write(&socket, session.queue_mut());
            session.proven_key().inspect(|key| self.update(|table| table.key_proven(id, *key)));
            if let Some(welcomed) = received.transpose() {
                return Some(welcomed.map(|peer| (peer, socket, session)));
            }
        }
    }

    /// Makes the connection available for sending, until it ends.
    async fn keep_open(self: &Rc<Self>, connected: Connected) {
        let Connected { peer, socket, session, address, began } = connected;
        let (id, class, socket) = (peer.member, peer.class, Rc::new(socket));
        let is_accepted = self.update(|table| {
            table.connected(&peer, (&address, socket.remote()), began).ok()?;
            let replaces = table.advertised().replaces;
            let is_outdated = replaces != 0 && session.replaces() != replaces;
            self.with(id, |peer| {
                peer.outgoing[class as usize] = Some((Rc::clone(&socket), session));
                is_outdated.then(|| peer.redial());
            })
        });
        if is_accepted.is_some() {
            socket.receive().await;
            self.with(id, |peer| peer.outgoing[class as usize] = None);
            self.update(|table| table.closed(id, class));
        } else if class == ConnectionClass::Control {
            self.update(|table| table.mark_down(id, DownReason::Refused, self.now()));
        }
    }

    /// Serves an incoming connection, from its hello to its end.
    async fn serve(self: Rc<Self>, socket: Rc<Socket>) -> Option<()> {
        let mut session = Incoming::accept(self.identity.get(), 0).proving(Arc::clone(&self.key));
        let welcome = self.welcome(&socket, &mut session);
        let (peer, advertised) = timeout(self.limits.handshake_timeout, welcome).await??;
        self.wait_until(&peer, PeerTable::may_hear).await?;
        if socket.is_closed_by_peer() {
            return None;
        }
        let (from, class) = (peer.member, peer.class as usize);
        let new = (Rc::clone(&socket), peer.boot_id);
        self.with(from, |peer| peer.incoming[class].replace(new))?.inspect(|(it, _)| it.hang_up());
        (self.report)(Notice::Heard(socket.peer(), peer));
        self.update(|table| table.hear(&peer, advertised));
        while let Some(bytes) = socket.receive().await {
            session.buffer().extend_from_slice(&bytes);
            while let Some(frame) = session.next_message().expect("every message can be decoded") {
                let message = frame.message.expect("every message is valid");
                let event = self.table.borrow_mut().received(&peer, frame.route, message);
                event.into_iter().for_each(|event| (self.report)(Notice::Event(event)));
            }
        }
        self.with(from, |peer| peer.incoming[class].take_if(|(it, _)| Rc::ptr_eq(it, &socket)));
        None
    }

    /// Reads the hello and responds to it. Returns the dialer if it is welcome.
    async fn welcome(
        self: &Rc<Self>,
        socket: &Socket,
        session: &mut Incoming,
    ) -> Option<(PeerIdentity, Advertised)> {
        loop {
            session.buffer().extend_from_slice(&socket.receive().await?);
            let known = |hello: &_| self.update(|it| it.known(hello, socket.remote(), self.now()));
            match session.check_hello(known).ok()? {
                None => {}
                Some(HandshakeOutcome::Challenge { challenge }) => socket.send(challenge),
                Some(HandshakeOutcome::Welcome { peer_identity: peer, advertised, reply }) => {
                    if socket.is_closed_by_peer() {
                        return None;
                    }
                    self.update(|table| table.accepted(&peer, &advertised, self.now()));
                    self.wait_until(&peer, PeerTable::may_welcome).await?;
                    socket.send(reply);
                    return Some((peer, advertised));
                }
                Some(HandshakeOutcome::Refused { refusal, reply, claim, .. }) => {
                    // Every simulated machine has a certificate for its host.
                    if let Some(claim) = claim.map(|claim| Claim { is_proven: true, ..claim }) {
                        (self.report)(Notice::Event(TransportEvent::Claimed(claim)));
                    }
                    if refusal.code == RefusalCode::UnknownMember {
                        self.update(PeerTable::rejected_unknown);
                    }
                    socket.send(reply);
                    return None;
                }
                Some(HandshakeOutcome::Probe { reply }) => {
                    socket.send(reply);
                    return None;
                }
                Some(other) => unreachable!("{other:?} has a service of its own"),
            }
        }
    }

    /// Waits until the table lets a dialer go on; `None` if it never will.
    async fn wait_until(
        &self,
        peer: &PeerIdentity,
        may_go_on: fn(&PeerTable, &PeerIdentity) -> Result<bool, Refusal>,
    ) -> Option<()> {
        loop {
            let retry_now = self.with(peer.member, |peer| Rc::clone(&peer.retry_now))?;
            if may_go_on(&self.table.borrow(), peer).ok()? {
                return Some(());
            }
            retry_now.notified().await;
        }
    }

    async fn probe_addresses(self: Rc<Self>) {
        let limit = self.limits.handshake_timeout;
        loop {
            sleep(self.limits.backoff_max).await;
            let addresses = self.update(|table| table.addresses_to_probe(self.now()));
            let sources = self.update(PeerTable::member_list_sources);
            let probes = addresses.iter().map(|address| timeout(limit, self.probe(address)));
            let requests = sources.iter().map(|address| timeout(limit, self.fetch_list(address)));
            join(join_all(probes), join_all(requests)).await;
        }
    }

    async fn probe(self: &Rc<Self>, address: &str) -> Option<()> {
        let socket = self.network.connect(self.machine(), address, Service::Peer).await?;
        let (own, class) = (self.identity.get(), ConnectionClass::Control);
        let mut session =
            Outgoing::dial(own, own.member, None, class, 0, 0, &Advertised::default())
                .proving(Arc::clone(&self.key), None);
        write(&socket, session.queue_mut());
        while session.receive(&socket.receive().await?).is_ok() {
            write(&socket, session.queue_mut());
        }
        let key = session.proven_key();
        let reply = session.into_reply().filter(|reply| reply.cluster == own.cluster)?;
        self.update(|table| table.probed(address, &reply, key));
        Some(())
    }

    async fn fetch_list(self: &Rc<Self>, address: &str) -> Option<()> {
        let list = fetch_member_list(&self.network, self.machine(), address).await?;
        self.update(|table| table.add_guests_from(list));
        Some(())
    }
}

/// Asks the member at `address` for its member list.
pub(super) async fn fetch_member_list(
    network: &Rc<Network>,
    machine: NodeId,
    address: &str,
) -> Option<MemberList> {
    let socket = network.connect(machine, address, Service::MemberList).await?;
    MemberList::decode(&socket.receive().await?)
}

/// Sends all that is queued as one packet.
fn write(socket: &Socket, queue: &mut SendQueue) {
    if !queue.is_empty() {
        socket.send(drain(queue));
    }
}

fn drain(queue: &mut SendQueue) -> Bytes {
    let mut packet = BytesMut::with_capacity(queue.len());
    while !queue.is_empty() {
        let mut slices = [IoSlice::new(&[])];
        queue.fill(&mut slices);
        packet.extend_from_slice(&slices[0]);
        let written = slices[0].len();
        queue.advance(written);
    }
    packet.freeze()
}
