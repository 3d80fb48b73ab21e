//! The messages of a snapshot transfer (§7), on its own connection.
//!
//! ```text
//! leader                                   follower
//!   Offer     ------------------------->     does it need one?
//!             <-------------------------   Accept, with the token of its last staged chunk
//!   Chunk 1   ------------------------->
//!   Chunk 2   ------------------------->     staged, in order
//!             <-------------------------   Staged 1, Staged 2, ...
//!   Chunk n, the last  ---------------->     complete: durable in the state machine
//!             <-------------------------   Installed
//! ```
//!
//! Either side may end a transfer: the leader with another `Offer`, the follower with `Refused`.

use bytes::Bytes;
use jangada_raft::{Index, LogId, Term};

/// A message about snapshots.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum SnapshotMessage {
    /// Requests a snapshot, because the state machine lacks entries that every log has purged.
    Wanted {
        /// The index to cover.
        at_least: Index,
    },
    /// The leader has a snapshot. Repeated as a keepalive while a chunk takes long.
    Offer {
        /// Numbers the transfers of one leader in one term.
        transfer: u64,
        /// The leader's term.
        term: Term,
    },
    /// The receiver accepts the snapshot.
    Accept {
        /// The transfer.
        transfer: u64,
        /// The token of the last chunk staged in an earlier transfer.
        resume: Option<Bytes>,
    },
    /// A part of the snapshot.
    Chunk(SnapshotChunk),
    /// A chunk was staged. Repeated as a keepalive.
    Staged {
        /// The transfer.
        transfer: u64,
        /// The last staged chunk; 0 before the first.
        number: u64,
    },
    /// The receiver has the snapshot, or later entries.
    Installed {
        /// The transfer.
        transfer: u64,
        /// The last included index.
        last: Index,
    },
    /// The receiver rejects or aborts the transfer.
    Refused {
        /// The transfer.
        transfer: u64,
        /// The reason.
        reason: SnapshotRefusal,
    },
}

/// A part of a snapshot.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct SnapshotChunk {
    /// The transfer.
    pub transfer: u64,
    /// The leader's term.
    pub term: Term,
    /// Counts from 1 in each transfer.
    pub number: u64,
    /// Only in the first chunk.
    pub meta: Option<SnapshotMeta>,
    /// Whether this is the last chunk.
    pub is_last: bool,
    /// The state machine's token for resuming after this chunk.
    pub resume: Bytes,
    /// The state machine's bytes.
    pub bytes: Bytes,
}

/// Describes a snapshot.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct SnapshotMeta {
    /// The last included entry.
    pub last: LogId,
    /// The node's record at that entry, including the configuration.
    pub record: Bytes,
    /// Whether the receiver keeps what it has staged.
    pub resumes: bool,
}

/// Why a snapshot transfer was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum SnapshotRefusal {
    /// The receiver knows a later term, or receives another leader's snapshot.
    Stale = 0,
    /// The receiver has no space, or another task in progress.
    Busy = 1,
    /// The state machine does not accept the snapshot.
    Invalid = 2,
}

impl SnapshotMessage {
    pub(crate) fn payload(&self) -> Option<&Bytes> {
        match self {
            SnapshotMessage::Chunk(chunk) => Some(&chunk.bytes),
            _ => None,
        }
    }
}
