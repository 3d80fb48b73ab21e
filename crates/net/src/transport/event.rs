//! Events, errors and metrics.

use jangada_raft::NodeId;

use crate::handshake::{Advertised, Boot, RefusalCode};
use crate::wire::EncodeError;
use crate::{ConnectionClass, PeerMessage};

/// An event of the transport.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TransportEvent {
    /// A message arrived, in order within its connection class.
    Received {
        /// The sender.
        from: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// The outgoing control connection is open.
    Up {
        /// The peer.
        peer: NodeId,
        /// Its incarnation.
        incarnation: u64,
        /// Its highest feature level; 0 if unknown.
        level: u16,
    },
    /// A peer has dialled with a new boot ID or a higher boot count. Pass it to the next start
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
    /// The control connection broke, and an immediate reconnect failed. A hint, never proof.
    Down {
        /// The peer.
        peer: NodeId,
        /// The cause.
        reason: DownReason,
    },
    /// An outgoing connection is open.
    ConnectionUp {
        /// The peer.
        peer: NodeId,
        /// The connection's class.
        class: ConnectionClass,
    },
    /// An outgoing connection broke, and may have lost messages.
    ConnectionLost {
        /// The peer.
        peer: NodeId,
        /// The connection's class.
        class: ConnectionClass,
    },
    /// The peer has responded at its advertised addresses, which replace the configured ones.
    /// Reported once per move.
    Moved {
        /// The peer.
        peer: NodeId,
        /// Its new addresses.
        advertised: Advertised,
    },
    /// Either side rejected a connection, or a peer stays unreachable. Rate-limited, for the log.
    Refused {
        /// The other side, if it is a peer.
        peer: Option<NodeId>,
        /// Whether this member dialled.
        is_outgoing: bool,
        /// The problem and its remedy.
        sentence: String,
    },
}

/// Why a peer counts as down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum DownReason {
    /// Connecting failed.
    Unreachable(std::io::ErrorKind),
    /// The host name has no address.
    Unresolved,
    /// The connection closed before the handshake.
    Closed,
    /// The handshake was rejected.
    Refused,
    /// The handshake timed out.
    Silent,
    /// The peer has restarted.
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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SendError {
    /// No peer has this member ID.
    UnknownPeer,
    /// The message's connection is not open.
    NotConnected,
    /// The send queue is full.
    Full,
    /// The message is invalid or too large.
    Message(EncodeError),
}

impl std::fmt::Display for SendError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            SendError::UnknownPeer => write!(f, "no peer has this member ID: add it first"),
            SendError::NotConnected => {
                write!(f, "the peer is not connected: send again once it is")
            }
            SendError::Full => write!(f, "the peer's send queue is full: send again later"),
            SendError::Message(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for SendError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            SendError::Message(error) => Some(error),
            _ => None,
        }
    }
}

/// The metrics of one peer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PeerStats {
    /// The peer.
    pub peer: NodeId,
    /// Whether the control connection is open, or has broken but the peer does not count as down
    /// yet.
    pub up: bool,
    /// Open outgoing connections.
    pub connections_open: usize,
    /// Open incoming connections.
    pub incoming_open: usize,
    /// Messages queued for sending.
    pub sent_messages: u64,
    /// Message bytes written.
    pub sent_bytes: u64,
    /// Messages delivered.
    pub received_messages: u64,
    /// Message bytes delivered.
    pub received_bytes: u64,
    /// Bytes in the send queues.
    pub queued_bytes: usize,
    /// Messages dropped for a closed connection or a full queue.
    pub send_failures: u64,
    /// Connections ended by an invalid message.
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
