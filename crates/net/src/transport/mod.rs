//! Sockets, tasks and reconnection, around the sans-I/O [`crate::session`] and
//! [`crate::PeerTable`].
//!
//! Each connection has a task in one `LocalSet`. [`Transport::flush`] writes within the caller's
//! iteration, and leaves to that task only the bytes that the socket does not accept.
//!
//! Invariants:
//! 1. Events reach the handler in the order in which they happened. They are never delivered from
//!    within a call of the transport, so the handler may call the transport.
//! 2. For each peer, [`TransportEvent::Up`] and [`TransportEvent::Down`] alternate, starting with
//!    `Up`, until the peer is removed.
//! 3. No message is delivered from a peer whose handshake failed, or after [`Transport::stop`].
//! 4. A peer's connection is read only until the peer opens a newer one of the same class.
//! 5. With a [`Proof`], a peer is identified only by dialling it at an address from the member list
//!    or this member's flags. Nothing that a peer sends is delivered before that, and no other
//!    address is dialled.
//! 6. Of a peer that has a key or counts its starts, only the process that has answered the last
//!    dial is heard.

mod accept;
mod backoff;
mod dial;
mod event;
mod limits;
mod link;
mod peer_table;
mod pending;
mod probe;
mod refusals;
mod socket;
mod stand_in;
mod state;

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use jangada_raft::{NodeId, Term};

use crate::handshake::{
    Advertised, Boot, Identity, NEWEST_VERSION, OLDEST_VERSION, PeerKey, PublicKey, Refusal,
    RefusalCode,
};
use crate::visit::Visits;
use crate::{MemberList, PeerListener, PeerMessage, Route, Security};

pub use event::{DownReason, PeerStats, SendError, TransportEvent};
pub use limits::TransportLimits;
pub use peer_table::{Dial, PeerAction, PeerTable};
pub use pending::site;
use state::Shared;

/// Receives the transport's events. It is called within the transport's iterations, one event at a
/// time. It should only record the event and wake the component that handles it.
pub type EventHandler = Rc<dyn Fn(TransportEvent)>;

/// Another member and its addresses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The peer's member ID.
    pub id: NodeId,
    /// Its addresses, each `host:port`, resolved again at each dial and tried in order. An address
    /// that begins with `https://` is dialled over TLS.
    pub addresses: Vec<String>,
}

/// The identity of this member, its peers and its limits.
#[derive(Clone)]
pub struct TransportConfig {
    /// The cluster ID. Members of other clusters are rejected.
    pub cluster: u64,
    /// The root group, of which all peers are members. Further groups share its connections.
    pub group: u64,
    /// This member's ID.
    pub member: NodeId,
    /// Identifies the life of this member's data directory.
    pub incarnation: u64,
    /// This member's addresses, which it sends to every peer that it dials.
    pub advertised: Advertised,
    /// Addresses of some members, in any order. They are probed while a peer is down.
    pub seeds: Vec<String>,
    /// The highest feature level that this program supports.
    pub level: u16,
    /// The number of starts on this member's data directory, this one included, counted durably. 0
    /// if they are not counted. It lets peers detect a clone or an older image of the directory.
    pub boots: u32,
    /// The other members. An entry for this member itself is ignored.
    pub peers: Vec<Peer>,
    /// The limits.
    pub limits: TransportLimits,
    /// Secures connections. Without it, only plain text is possible.
    pub security: Option<Arc<dyn Security>>,
    /// How members prove their identity. Without it, a member ID is enough to impersonate a member,
    /// and transports that have a proof reject this one.
    pub proof: Option<Proof>,
    /// Answers [visits](crate::visit), and names the addresses to which peers may move. Without it,
    /// visits are refused, and peers may move anywhere.
    pub visits: Option<Visits>,
}

impl std::fmt::Debug for TransportConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TransportConfig")
            .field("cluster", &self.cluster)
            .field("group", &self.group)
            .field("member", &self.member)
            .field("peers", &self.peers)
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

/// How members prove their identity.
#[derive(Clone, Debug)]
pub struct Proof {
    /// This member's key.
    pub key: Arc<PeerKey>,
    /// The known keys of peers.
    pub peers: BTreeMap<NodeId, PublicKey>,
    /// Whether peers must prove the keys that this member remembers. Operators turn this off to
    /// readmit a member that has lost its key, or to let one catch up that knows none of its peers.
    pub is_demanded: bool,
}

/// A shared handle to one member's transport, which stops with the last handle or with
/// [`Transport::stop`]. An event handler that owns a handle keeps the transport alive until it is
/// stopped.
#[derive(Clone)]
pub struct Transport {
    handle: Rc<Handle>,
}

/// Stops the transport when dropped. Tasks hold only the shared state.
struct Handle {
    shared: Rc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

impl Transport {
    /// Starts accepting connections from `listeners`, and dialling every peer.
    ///
    /// # Errors
    /// A listener cannot be used by the runtime, or the limits fail [`TransportLimits::check`].
    ///
    /// # Panics
    /// If called outside a `LocalSet` on a tokio runtime with I/O and time enabled.
    pub fn start(
        config: TransportConfig,
        listeners: impl IntoIterator<Item = impl Into<PeerListener>>,
        handler: EventHandler,
    ) -> std::io::Result<Transport> {
        let invalid =
            |description| std::io::Error::new(std::io::ErrorKind::InvalidInput, description);
        config.limits.check().map_err(invalid)?;
        let identity = Identity {
            cluster: config.cluster,
            member: config.member,
            incarnation: config.incarnation,
            // Zero is reserved for "none", for later versions.
            boot_id: fastrand::u64(1..),
            oldest: OLDEST_VERSION,
            newest: NEWEST_VERSION,
            level: config.level,
            boots: config.boots,
        };
        let listeners = listeners
            .into_iter()
            .map(|listener| listener.into().into_async())
            .collect::<std::io::Result<Vec<_>>>()?;
        let shared = Shared::new(identity, &config, handler);
        shared.add_task(probe::probe_addresses(Rc::clone(&shared)));
        for (listener, secured) in listeners {
            shared.add_task(accept::listen(Rc::clone(&shared), listener, secured));
        }
        shared.carry_out();
        Ok(Transport { handle: Rc::new(Handle { shared }) })
    }

    /// Queues a message of the root group for the next [`Transport::flush`].
    ///
    /// # Errors
    /// The message was not queued. A queued message may still be lost with its connection.
    pub fn send(&self, to: NodeId, message: impl Borrow<PeerMessage>) -> Result<(), SendError> {
        self.send_routed(to, Route::root(self.handle.shared.group), message.borrow())
    }

    /// Queues a message of any group for the next [`Transport::flush`].
    ///
    /// # Errors
    /// The message was not queued, which does not affect the connection or other messages. A queued
    /// message may still be lost with its connection.
    pub fn send_routed(
        &self,
        to: NodeId,
        route: Route,
        message: &PeerMessage,
    ) -> Result<(), SendError> {
        self.handle.shared.send(to, route, message)
    }

    /// Writes the queued messages, as far as the sockets accept them. Call it at the end of each
    /// iteration that sent something. It costs nothing if the queues are empty.
    pub fn flush(&self) {
        self.handle.shared.flush();
    }

    /// Sets the expected incarnation of `peer`, from the member's own log; another one is rejected.
    /// `None` forgets it. Without this call, the transport expects the first incarnation since its
    /// start. Open connections are not affected.
    pub fn expect_incarnation(&self, peer: NodeId, incarnation: Option<u64>) {
        self.handle.shared.update(|table| table.expect_incarnation(peer, incarnation));
    }

    /// Rejects processes of `peer` that lack this start, which [`TransportEvent::Started`] reported
    /// to an earlier process of this member. Call it after [`Transport::expect_incarnation`],
    /// before the transport's tasks first run.
    pub fn remember_boot(&self, peer: NodeId, boot: Boot) {
        self.handle.shared.update(|table| table.remember_boot(peer, boot));
    }

    /// Shows at least this boot count from now on, and dials the peers that rejected the old one.
    /// The next start must have a higher count.
    pub fn raise_boot_count(&self, boots: u32) {
        self.handle.shared.raise_boot_count(boots);
    }

    /// The keys of this member, and of the peers that it has met.
    #[must_use]
    pub fn keys(&self) -> BTreeMap<NodeId, PublicKey> {
        self.handle.shared.table().keys()
    }

    /// All known keys of peers, if they have changed since the last call. Pass them to the next
    /// start ([`Proof::peers`]).
    #[must_use]
    pub fn changed_keys(&self) -> Option<BTreeMap<NodeId, PublicKey>> {
        self.handle.shared.update(|table| table.changed_keys())
    }

    /// Sets the seeds that this member already had when it last followed a leader that it knew.
    /// While proofs are demanded, the transport accepts no unknown member at them. The member list
    /// already names the members of that time, and their addresses may be free by now.
    pub fn set_spent_seeds(&self, seeds: Vec<String>) {
        self.handle.shared.update(|table| table.set_spent_seeds(seeds));
    }

    /// Replaces the list of peers, and rejects the members in `removed` from now on. New addresses
    /// apply from the next dial on, and a peer without addresses keeps its old ones. An entry for
    /// this member itself is ignored.
    pub fn set_peers(&self, peers: Vec<Peer>, removed: Vec<NodeId>) {
        self.handle.shared.update(|table| table.set_peers(peers, removed));
    }

    /// Sets the checksum ([`checksum_of`](crate::handshake::checksum_of)) of the listed addresses
    /// that this member's advertised ones replace; 0 for none. Connected peers learn a new checksum
    /// through a new snapshots connection. They learn of a 0 only with their next connection,
    /// because the replaced addresses are no longer listed.
    pub fn set_replaced_addresses(&self, listed: u32) {
        self.handle.shared.update(|table| table.set_replaced_addresses(listed));
    }

    /// Disconnects peers that send a higher term in the root group. By default there is no limit.
    /// The owner checks the terms of other groups.
    pub fn set_accepted_term_max(&self, term: Term) {
        self.handle.shared.term_max.set(term);
    }

    /// Sets the response to member list requests of new servers (see [`crate::fetch_member_list`]).
    /// Before this call, such requests get no response.
    pub fn set_member_list(&self, member_list: MemberList) {
        self.handle.shared.update(|table| table.set_member_list(member_list));
    }

    /// The metrics of every peer, ordered by member ID.
    #[must_use]
    pub fn stats(&self) -> Vec<PeerStats> {
        self.handle.shared.stats()
    }

    /// Closes all connections, and rejects new ones with this reason. Peers redial at once, and
    /// thus learn why this member ends.
    pub fn end(&self, description: String) {
        self.handle.shared.end(Refusal { code: RefusalCode::Ending, description });
    }

    /// Closes all connections and listeners. No more events are delivered. The sockets are released
    /// when the runtime next runs.
    pub fn stop(&self) {
        self.handle.shared.stop();
    }
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transport").field("member", &self.handle.shared.identity().member).finish()
    }
}
