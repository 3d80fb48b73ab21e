//! Carries the messages between members over an application's own connections.
//!
//! The application implements [`PeerTransport`], which only moves bytes. [`CustomTransport`] adds
//! what the handshake and TCP provide otherwise: identities, order, and the detection of loss and
//! of failed peers. `docs/internals/wire-format.md` describes the envelope that it puts around each
//! message.
//!
//! Invariants:
//! 1. A message is delivered at most once, and only to the process for which it was sent. A
//!    forwarded proposal would otherwise enter the log twice.
//! 2. Messages of one peer and class are delivered in order. The sender learns of each gap.
//! 3. Invariants 1 to 3 of [`crate::transport`] hold, too.

mod envelope;
mod links;
#[cfg(test)]
mod links_tests;

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use jangada_raft::{NodeId, Term};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::MissedTickBehavior;

use crate::transport::EventHandler;
use crate::wire::{self, DecodeError};
use crate::{ConnectionClass, Peer, PeerMessage, PeerStats, Route, SendError, TransportConfig};
use envelope::Envelope;
use links::Links;

/// The largest message that [`PeerTransport::send`] receives, in bytes: about 65 MiB. Only a
/// command or a snapshot chunk of that size makes a message so large. Most have less than 2 MiB.
pub const MESSAGE_BYTES_MAX: usize = envelope::HEADER_BYTES + wire::MESSAGE_BYTES_MAX;

/// The most bytes of messages in the inbox. The member empties it in each iteration, so this only
/// has to cover one burst: a window of entries from each of a few peers.
const INBOX_BYTES_MAX: usize = 32 << 20;

/// What a small message counts in the inbox, for its decoded form. The inbox thus holds 65,536 of
/// them, which is three for each of 20,000 groups.
const ARRIVAL_BYTES_MIN: usize = 512;

/// Moves opaque messages between members, over connections that the application owns.
///
/// # Contract
///
/// - Pass each message, whole and unchanged, to the receiver's [`Inbox`].
/// - Delivery is best effort. Messages may be lost, delayed, repeated or reordered without harm to
///   safety. Nothing has to be durable, acknowledged or retried.
/// - Keep the messages of one peer and class in order where possible. A message that another one
///   has overtaken counts as lost, and a lost proposal ends in doubt.
/// - Let no class wait for another, or a snapshot delays heartbeats and the leader is deposed. Use
///   a stream or a connection for each.
/// - Authenticate the sender. Every process that can reach an inbox can act as any member.
///
/// All methods run on the member's event thread and must not block. The member drops the transport
/// when it stops.
pub trait PeerTransport: Send + 'static {
    /// Receives the inbox for incoming messages. Called once, before any other method.
    ///
    /// # Errors
    /// If the transport cannot run. The member then stops with this error.
    fn start(&mut self, inbox: Inbox) -> io::Result<()>;

    /// Queues a message for a peer, and connects to it if necessary. The peer's addresses are those
    /// of the cluster's configuration, in any form that the application chooses. They may change
    /// between calls. Drop the message if the peer cannot be reached.
    ///
    /// # Errors
    /// If the queue is at its limit and the message was dropped. The member then slows down.
    fn send(&mut self, to: &Peer, class: ConnectionClass, message: Bytes) -> Result<(), QueueFull>;

    /// The member no longer needs its connections to this peer. Messages that are queued should
    /// still be sent. A later [`PeerTransport::send`] may name the peer again.
    fn disconnect(&mut self, _peer: NodeId) {}
}

/// A queue of messages is at its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the queue of messages is full; send again later")]
pub struct QueueFull;

/// Where a [`PeerTransport`] puts the messages that arrive. Cheap to clone, and usable from any
/// thread and any async runtime.
#[derive(Clone, Debug)]
pub struct Inbox {
    own: Own,
    arrivals: mpsc::UnboundedSender<(Arrival, OwnedSemaphorePermit)>,
    /// Bounds `arrivals`, with a permit for each byte. An arrival returns its permits when the
    /// member takes it, or stops.
    room: Arc<Semaphore>,
}

/// This member, as its envelopes name it.
#[derive(Clone, Copy, Debug)]
struct Own {
    cluster: u64,
    /// The root group.
    group: u64,
    member: NodeId,
    incarnation: u64,
    level: u16,
}

/// An item in the inbox: a decoded envelope with its size in bytes, or the application's hint that
/// a peer is unreachable.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are envelopes")]
enum Arrival {
    Envelope { envelope: Envelope, bytes: usize },
    Unreachable(NodeId),
}

impl Arrival {
    /// The bytes of the inbox that it takes. The largest messages take all of an empty inbox.
    fn room(&self) -> u32 {
        let bytes = match self {
            Arrival::Envelope { bytes, .. } => *bytes,
            Arrival::Unreachable(_) => 0,
        };
        u32::try_from(bytes.clamp(ARRIVAL_BYTES_MIN, INBOX_BYTES_MAX)).expect("the inbox is small")
    }
}

impl Inbox {
    fn new(own: Own) -> (Inbox, mpsc::UnboundedReceiver<(Arrival, OwnedSemaphorePermit)>) {
        let (arrivals, arrived) = mpsc::unbounded_channel();
        (Inbox { own, arrivals, room: Arc::new(Semaphore::new(INBOX_BYTES_MAX)) }, arrived)
    }

    /// Verifies a message and passes it to the member. Waits while the inbox is full. If the future
    /// is dropped before it resolves, the message is lost.
    ///
    /// # Errors
    /// If the message is invalid or for another member, or the member has stopped.
    pub async fn deliver(&self, message: Bytes) -> Result<(), DeliverError> {
        let arrival = self.decode(message)?;
        let room = Arc::clone(&self.room).acquire_many_owned(arrival.room()).await;
        self.push(arrival, room.expect("the semaphore is never closed"))
    }

    /// As [`Inbox::deliver`], for callers that cannot wait.
    ///
    /// # Errors
    /// As [`Inbox::deliver`], and [`DeliverError::Full`] instead of waiting.
    pub fn try_deliver(&self, message: Bytes) -> Result<(), DeliverError> {
        self.try_push(self.decode(message)?)
    }

    /// Reports that the connection to a peer broke. If that peer leads, an election begins at once
    /// instead of after the election timeout. This is an optional hint, and a wrong one is safe.
    pub fn report_unreachable(&self, peer: NodeId) {
        // If the inbox is full, the hint is lost, and unanswered pings reveal the same later.
        let _ = self.try_push(Arrival::Unreachable(peer));
    }

    fn try_push(&self, arrival: Arrival) -> Result<(), DeliverError> {
        let room = Arc::clone(&self.room).try_acquire_many_owned(arrival.room());
        self.push(arrival, room.map_err(|_| DeliverError::Full)?)
    }

    fn push(&self, arrival: Arrival, room: OwnedSemaphorePermit) -> Result<(), DeliverError> {
        self.arrivals.send((arrival, room)).map_err(|_| DeliverError::Stopped)
    }

    fn decode(&self, message: Bytes) -> Result<Arrival, DeliverError> {
        let bytes = message.len();
        Ok(Arrival::Envelope { envelope: Envelope::decode(&self.own, message)?, bytes })
    }
}

/// Why a message was not passed to the member.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeliverError {
    /// The bytes are corrupted, or are no message of a member.
    #[error("invalid peer message; deliver each message whole and unchanged")]
    Invalid(#[from] DecodeError),
    /// The message has a protocol version that this program does not support.
    #[error("unsupported peer protocol version {0}; upgrade the older member")]
    Version(u16),
    /// The message is for another member or cluster.
    #[error(
        "the message is for member {member} of cluster {cluster:x}, which is not this one; \
         check the members' addresses and cluster IDs"
    )]
    Misdirected {
        /// The cluster ID that the message names.
        cluster: u64,
        /// The receiver that the message names.
        member: NodeId,
    },
    /// The inbox is full.
    #[error("the member's inbox is full; deliver again later")]
    Full,
    /// The member has stopped.
    #[error("the member has stopped")]
    Stopped,
}

/// The counterpart of [`crate::Transport`] on top of a [`PeerTransport`]. It stops when dropped.
pub struct CustomTransport {
    root: Route,
    links: Rc<RefCell<Links>>,
    task: AbortHandle,
}

impl CustomTransport {
    /// Starts the application's transport, and pings every peer once per `ping_interval`. A peer is
    /// down once it has answered no ping for `silence`. Only the identity, the advertised addresses
    /// and the peers of `config` are used.
    ///
    /// # Errors
    /// The interval is zero, or [`PeerTransport::start`] fails.
    ///
    /// # Panics
    /// If called outside a tokio `LocalSet` with time enabled.
    pub fn start(
        config: TransportConfig,
        mut transport: Box<dyn PeerTransport>,
        ping_interval: Duration,
        silence: Duration,
        sink: EventHandler,
    ) -> io::Result<CustomTransport> {
        if ping_interval.is_zero() {
            let description = "the ping interval is zero; choose a longer time";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, description));
        }
        let TransportConfig { cluster, group, member, incarnation, level, .. } = config;
        let own = Own { cluster, group, member, incarnation, level };
        let (inbox, mut arrived) = Inbox::new(own);
        transport.start(inbox)?;
        let mut ticks = tokio::time::interval(ping_interval);
        // A stalled event thread must not take its own pause for the silence of its peers.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let unanswered_max = silence.as_nanos().div_ceil(ping_interval.as_nanos());
        let unanswered_max = u64::try_from(unanswered_max).unwrap_or(u64::MAX);
        let mut links = Links::new(own, config.advertised.addresses, unanswered_max, transport);
        links.set_peers(config.peers, Vec::new());
        let links = Rc::new(RefCell::new(links));
        let shared = Rc::clone(&links);
        let run = poll_fn(move |context| {
            let mut links = shared.borrow_mut();
            // tokio's budget ends this loop, so that the member runs in between.
            while let Poll::Ready(Some((arrival, _room))) = arrived.poll_recv(context) {
                links.receive(arrival);
            }
            while ticks.poll_tick(context).is_ready() {
                links.tick();
            }
            let events = links.take_events();
            drop(links);
            events.into_iter().for_each(&*sink);
            Poll::<()>::Pending
        });
        let task = tokio::task::spawn_local(run).abort_handle();
        Ok(CustomTransport { root: Route::root(group), links, task })
    }

    /// Passes a message of the root group to the application's transport.
    ///
    /// # Errors
    /// The message was not queued. A queued message may still be lost.
    pub fn send(&self, to: NodeId, message: &PeerMessage) -> Result<(), SendError> {
        self.send_routed(to, self.root, message)
    }

    /// Passes a message of any group to the application's transport.
    ///
    /// # Errors
    /// The message was not queued. A queued message may still be lost.
    pub fn send_routed(
        &self,
        to: NodeId,
        route: Route,
        message: &PeerMessage,
    ) -> Result<(), SendError> {
        self.links.borrow_mut().send(to, route, message)
    }

    /// See [`crate::Transport::expect_incarnation`].
    pub fn expect_incarnation(&self, peer: NodeId, incarnation: u64) {
        self.links.borrow_mut().incarnations.insert(peer, incarnation);
    }

    /// See [`crate::Transport::set_peers`].
    pub fn set_peers(&self, peers: Vec<Peer>, removed: Vec<NodeId>) {
        self.links.borrow_mut().set_peers(peers, removed);
    }

    /// Sets the highest accepted term of the root group. A message with a higher one is dropped.
    pub fn set_accepted_term_max(&self, term: Term) {
        self.links.borrow_mut().term_max = term;
    }

    /// The metrics of every peer, ordered by member ID. Those about connections stay zero.
    #[must_use]
    pub fn stats(&self) -> Vec<PeerStats> {
        self.links.borrow().stats()
    }
}

impl Drop for CustomTransport {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl std::fmt::Debug for CustomTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CustomTransport").finish_non_exhaustive()
    }
}
