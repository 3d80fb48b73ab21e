//! The messages of a snapshot transfer (§7), on a connection of its own.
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
//! The leader sends only a window of chunks ahead of their acknowledgements. Either side may end a
//! transfer: the leader with another [`SnapshotMessage::Offer`], the follower with
//! [`SnapshotMessage::Refused`]. A broken connection ends it as well.

use bytes::Bytes;
use jangada_raft::{Index, LogId, Term};

/// A message about snapshots.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum SnapshotMessage {
    /// A member requests a snapshot from the leader, because its state machine lacks entries that
    /// every log has purged.
    Wanted {
        /// The snapshot must cover at least this index.
        at_least: Index,
    },
    /// The leader of `term` has a snapshot for the receiver. Repeated as a sign of life while the
    /// next chunk takes long.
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
        /// The token of the last chunk that was staged in an earlier transfer, if any.
        resume: Option<Bytes>,
    },
    /// A part of the snapshot.
    Chunk(SnapshotChunk),
    /// A chunk was staged. Repeated as a sign of life during a long step.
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
        /// The last entry that the snapshot covers.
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
    /// Numbers the chunks of a transfer, from 1.
    pub number: u64,
    /// Describes the snapshot; only in the first chunk.
    pub meta: Option<SnapshotMeta>,
    /// Whether this is the last chunk.
    pub is_last: bool,
    /// A token of the state machine, with which a later transfer can resume after this chunk.
    pub resume: Bytes,
    /// The state machine's bytes.
    pub bytes: Bytes,
}

/// Describes a snapshot.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot covers.
    pub last: LogId,
    /// The member's applied state at that entry, including the configuration in force.
    pub record: Bytes,
    /// Whether the chunks continue what the receiver has staged. If not, it discards that.
    pub resumes: bool,
}

/// Why a snapshot transfer was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum SnapshotRefusal {
    /// The receiver knows a later term, receives another leader's snapshot, or has missed a chunk.
    Stale = 0,
    /// The receiver cannot accept a snapshot now: it has no space, or another task in progress.
    Busy = 1,
    /// The receiver's state machine accepts no snapshots, or not this one.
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
