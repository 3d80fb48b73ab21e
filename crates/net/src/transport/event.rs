//! The events that the transport reports to its owner.

use jangada_raft::NodeId;

use crate::handshake::{Advertised, Boot, Claim, RefusalCode};
use crate::wire::EncodeError;
use crate::{ConnectionClass, PeerMessage, Route};

/// An event that the transport reports to its owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TransportEvent {
    /// A message arrived. Messages of one connection class keep their order.
    Received {
        /// The host that sent it.
        from: NodeId,
        /// Its group and members. Outside the root group, its term has not been checked.
        route: Route,
        /// The message.
        message: PeerMessage,
    },
    /// This member's own control connection to the peer is open. Revokes [`TransportEvent::Down`].
    Up {
        /// The peer.
        peer: NodeId,
        /// The incarnation of the peer's data directory.
        incarnation: u64,
        /// The highest feature level that the peer's program supports; 0 if unknown.
        level: u16,
    },
    /// A member that is no peer expects one at this member's address.
    Claimed(Claim),
    /// A peer has shown a new boot ID or a higher boot count. Pass it to the next start
    /// ([`Transport::remember_boot`](crate::Transport::remember_boot)).
    Started {
        /// The peer.
        peer: NodeId,
        /// Its newest start.
        boot: Boot,
    },
    /// A peer rejects this member with [`RefusalCode::Removed`], [`RefusalCode::Wiped`],
    /// [`RefusalCode::ClonedDirectory`] or [`RefusalCode::OlderImage`].
    Rejected {
        /// The peer.
        by: NodeId,
        /// The reason.
        code: RefusalCode,
    },
    /// The peer is probably gone: the control connection to it broke, and an immediate reconnect
    /// completed no handshake. A hint, never proof.
    Down {
        /// The peer.
        peer: NodeId,
        /// The result of the reconnect.
        reason: DownReason,
    },
    /// A connection to the peer is open, so messages of its class can be sent.
    ConnectionUp {
        /// The peer.
        peer: NodeId,
        /// The class of the connection.
        class: ConnectionClass,
    },
    /// A connection to the peer broke. Messages sent on it may be lost.
    ConnectionLost {
        /// The peer.
        peer: NodeId,
        /// The class of the connection.
        class: ConnectionClass,
    },
    /// The peer's advertised addresses replace the configured ones ([`Peer`](super::Peer)), and it
    /// has responded there with the expected incarnation. Reported once, until it advertises
    /// others.
    Moved {
        /// The peer.
        peer: NodeId,
        /// The peer's new addresses.
        advertised: Advertised,
    },
    /// This member or the other side rejected a connection, or a peer has been unreachable for a
    /// while. Meant for the log; repetitions are reported only after a while.
    Refused {
        /// The other side, if it is a peer.
        peer: Option<NodeId>,
        /// Whether this member dialled, and the peer rejected the connection or did not respond.
        is_outgoing: bool,
        /// Whether this is the first report of something that a restart, an addition or a
        /// replacement of a member causes too. It is reported again if it lasts.
        may_pass: bool,
        /// The problem and its remedy.
        description: String,
    },
}

/// Why a peer counts as down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum DownReason {
    /// The reconnect failed, because no process listens there.
    Unreachable(std::io::ErrorKind),
    /// The host name has no address.
    Unresolved,
    /// The connection was closed before the handshake.
    Closed,
    /// The handshake was rejected.
    Refused,
    /// No handshake was completed in time.
    Silent,
    /// The handshake was completed by a restarted process of the peer.
    Restarted,
}

impl std::fmt::Display for DownReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DownReason::Unreachable(kind) => write!(f, "it cannot be reached ({kind})"),
            DownReason::Unresolved => write!(f, "DNS lookup of the host name failed"),
            DownReason::Closed => write!(f, "it closes connections before the handshake"),
            DownReason::Refused => write!(f, "it refuses the handshake"),
            DownReason::Silent => write!(f, "it does not answer the handshake"),
            DownReason::Restarted => write!(f, "it has been restarted"),
        }
    }
}

/// Why a message was not queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SendError {
    /// No peer has this member ID.
    #[error("no peer has this member ID: add it first")]
    UnknownPeer,
    /// The connection of the message's class is not open.
    #[error("the peer is not connected: send again once it is")]
    NotConnected,
    /// The send queue of the message's class is full.
    #[error("the peer's send queue is full: send again later")]
    Full,
    /// The message is invalid or too large.
    #[error("{0}")]
    Message(#[source] EncodeError),
}

/// The metrics of one peer since the start of the transport.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct PeerStats {
    /// The peer.
    pub peer: NodeId,
    /// Whether the control connection to the peer is open, or is being reopened before the peer
    /// counts as down.
    pub up: bool,
    /// The incarnation of its data directory, if this member has met it over TCP.
    pub incarnation: Option<u64>,
    /// The number of open connections to the peer.
    pub connections_open: usize,
    /// The number of open connections from the peer.
    pub incoming_open: usize,
    /// Messages queued for sending.
    pub sent_messages: u64,
    /// Bytes written to sockets, messages only.
    pub sent_bytes: u64,
    /// Messages delivered.
    pub received_messages: u64,
    /// Bytes of the delivered messages.
    pub received_bytes: u64,
    /// Bytes in the send queues.
    pub queued_bytes: usize,
    /// Messages not queued, because the connection was not open or its queue was full.
    pub send_failures: u64,
    /// Invalid messages. One of the root group ends its connection, and those of other groups are
    /// dropped.
    pub receive_failures: u64,
    /// Connections that broke.
    pub connections_lost: u64,
    /// Failed connection attempts.
    pub dial_failures: u64,
    /// Rejected handshakes, on either side.
    pub refusals: u64,
    /// The report about the last clone of the peer.
    pub copy_seen: Option<String>,
}
