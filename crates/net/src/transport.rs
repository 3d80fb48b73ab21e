//! Sockets, tasks and reconnection, around the sans-I/O [`crate::session`].
//!
//! Each connection has a task in one `LocalSet`. [`Transport::flush`] writes directly, and leaves
//! that task only what the socket does not accept.
//!
//! Invariants:
//! 1. Events reach the handler in order, and never from within a call of the transport, so the
//!    handler may call it.
//! 2. For each peer, [`TransportEvent::Up`] and [`TransportEvent::Down`] alternate, starting with
//!    `Up`, until the peer is removed.
//! 3. No message is delivered from a peer whose handshake failed, or after [`Transport::stop`].
//! 4. A peer's connection is read only until the peer opens a newer one of the same class.
//! 5. With a [`Proof`], a peer is identified only by dialling an address from the member list or
//!    the flags. Nothing that it sends is delivered before that, and no other address is dialled.

mod accept;
mod backoff;
mod dial;
mod event;
mod limits;
mod link;
mod pending;
mod probe;
mod refusals;
mod socket;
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
use crate::{MemberList, PeerListener, PeerMessage, Security};

pub use event::{DownReason, PeerStats, SendError, TransportEvent};
pub use limits::TransportLimits;
pub use pending::site;
use state::Shared;

/// Receives events one at a time. It should only record each and wake its consumer.
pub type EventHandler = Rc<dyn Fn(TransportEvent)>;

/// Another member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// Its member ID.
    pub id: NodeId,
    /// Each is `host:port`, resolved at each dial and tried in order. `https://` selects TLS.
    pub addresses: Vec<String>,
}

/// The transport's configuration.
#[derive(Clone)]
pub struct TransportConfig {
    /// Members of other clusters are rejected.
    pub cluster: u64,
    /// The Raft group.
    pub group: u64,
    /// This member's ID.
    pub member: NodeId,
    /// Identifies the life of this member's data directory.
    pub incarnation: u64,
    /// This member's addresses.
    pub advertised: Advertised,
    /// Addresses to probe while a peer is down.
    pub seeds: Vec<String>,
    /// The highest supported feature level.
    pub level: u16,
    /// The durable count of starts on this data directory, including this one, or 0. It exposes
    /// clones and older images.
    pub boots: u32,
    /// The other members. An entry for this member is ignored.
    pub peers: Vec<Peer>,
    /// The limits.
    pub limits: TransportLimits,
    /// `None` allows only plain text.
    pub security: Option<Arc<dyn Security>>,
    /// Without it, a member ID is enough to impersonate a member.
    pub proof: Option<Proof>,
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
    /// Whether peers must prove their known keys. Turn it off while members run a version without
    /// keys.
    pub is_demanded: bool,
}

/// A shared handle. The transport stops with the last handle, so an event handler that owns one
/// keeps it alive until [`Transport::stop`].
#[derive(Clone)]
pub struct Transport {
    handle: Rc<Handle>,
}

struct Handle {
    shared: Rc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

impl Transport {
    /// Starts accepting connections and dialling every peer.
    ///
    /// # Errors
    /// A listener is unusable, or [`TransportLimits::check`] fails.
    ///
    /// # Panics
    /// Outside a `LocalSet` with I/O and time enabled.
    pub fn start(
        config: TransportConfig,
        listeners: impl IntoIterator<Item = impl Into<PeerListener>>,
        sink: EventHandler,
    ) -> std::io::Result<Transport> {
        let invalid = |sentence| std::io::Error::new(std::io::ErrorKind::InvalidInput, sentence);
        config.limits.check().map_err(invalid)?;
        let identity = Identity {
            cluster: config.cluster,
            member: config.member,
            incarnation: config.incarnation,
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
        let shared = Rc::new(Shared::new(identity, &config, sink));
        shared.add_task(probe::probe_addresses(Rc::clone(&shared)));
        for (listener, secured) in listeners {
            shared.add_task(accept::listen(Rc::clone(&shared), listener, secured));
        }
        for peer in config.peers {
            shared.add_peer(peer);
        }
        Ok(Transport { handle: Rc::new(Handle { shared }) })
    }

    /// Queues a message for the next [`Transport::flush`].
    ///
    /// # Errors
    /// The message was not queued. Even a queued message may be lost.
    pub fn send(&self, to: NodeId, message: impl Borrow<PeerMessage>) -> Result<(), SendError> {
        self.handle.shared.send(to, message.borrow())
    }

    /// Writes as much as the sockets accept. Call it at the end of each iteration.
    pub fn flush(&self) {
        self.handle.shared.flush();
    }

    /// Rejects other incarnations of `peer` on new connections. `None` forgets it. By default, the
    /// first one seen is expected.
    pub fn expect_incarnation(&self, peer: NodeId, incarnation: Option<u64>) {
        self.handle.shared.expect_incarnation(peer, incarnation);
    }

    /// Rejects processes of `peer` that lack this start, which [`TransportEvent::Started`] reported
    /// to an earlier process of this member. Call it after [`Transport::expect_incarnation`],
    /// before the transport's tasks first run.
    pub fn remember_boot(&self, peer: NodeId, boot: Boot) {
        self.handle.shared.remember_boot(peer, boot);
    }

    /// Shows at least this boot count from now on, and dials the peers that rejected the old one.
    /// The next start must have a higher count.
    pub fn raise_boot_count(&self, boots: u32) {
        self.handle.shared.raise_boot_count(boots);
    }

    /// All peers' keys, if changed since the last call. Pass them to the next start
    /// ([`Proof::peers`]).
    #[must_use]
    pub fn changed_keys(&self) -> Option<BTreeMap<NodeId, PublicKey>> {
        self.handle.shared.changed_keys()
    }

    /// Sets the seeds from when this member last followed a known leader. Their addresses may be
    /// free by now, so no unknown member is accepted there while proofs are demanded.
    pub fn set_spent_seeds(&self, seeds: Vec<String>) {
        self.handle.shared.set_spent_seeds(seeds);
    }

    /// Replaces the peers, and rejects `removed` from now on. New addresses apply to the next dial.
    /// A peer without addresses keeps its old ones.
    pub fn set_peers(&self, peers: Vec<Peer>, removed: Vec<NodeId>) {
        self.handle.shared.set_peers(peers, removed);
    }

    /// Sets the checksum of the listed addresses that the advertised ones replace; 0 for none.
    /// Peers learn it through a new snapshots connection, but a 0 only with their next connection.
    pub fn replace(&self, listed: u32) {
        self.handle.shared.replace(listed);
    }

    /// Disconnects peers that send a higher term. By default there is no limit.
    pub fn set_accepted_term_max(&self, term: Term) {
        self.handle.shared.term_max.set(term);
    }

    /// Sets the response to member list requests, which get none until then.
    pub fn set_member_list(&self, member_list: MemberList) {
        self.handle.shared.set_member_list(member_list);
    }

    /// The metrics of every peer, ordered by member ID.
    #[must_use]
    pub fn stats(&self) -> Vec<PeerStats> {
        self.handle.shared.stats()
    }

    /// Closes all connections and rejects new ones with this reason, which peers learn when they
    /// redial.
    pub fn end(&self, sentence: String) {
        self.handle.shared.end(Refusal { code: RefusalCode::Ending, sentence });
    }

    /// Closes all connections and ends all events. The sockets are released when the runtime next
    /// runs.
    pub fn stop(&self) {
        self.handle.shared.stop();
    }
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transport").field("member", &self.handle.shared.identity().member).finish()
    }
}
