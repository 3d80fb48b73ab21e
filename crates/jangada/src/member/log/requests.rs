//! What a member asks of its log, and what the log answers.

use bytes::Bytes;
use jangada_entry::Entry;
use jangada_raft::{Configuration, HardState, Index, LogId, NodeId, WriteNumber};

/// A batch for the log. It counts as durable only as a whole.
#[derive(Clone, Debug)]
pub struct LogBatch {
    /// The newest write of the consensus module that the batch contains.
    pub number: WriteNumber,
    /// The log's last entry after the batch.
    pub last: LogId,
    /// The term and vote in force.
    pub hard_state: HardState,
    /// New metadata of this member, if it has changed.
    pub metadata: Option<Bytes>,
    /// Set if the log is first reset to a snapshot: its last entry, at `after`, and the
    /// configuration there.
    pub reset: Option<Box<(LogId, Configuration)>>,
    /// The log is truncated after this index before the entries are appended.
    pub after: Index,
    /// The entries to append.
    pub entries: Vec<Entry>,
}

/// A batch is durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogWritten {
    /// The batch's number.
    pub number: WriteNumber,
    /// The log's last entry after the batch.
    pub last: LogId,
}

/// Who needs entries from the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LogReader {
    /// A peer that needs older entries than the member has in memory.
    Peer(NodeId),
    /// This member's own state machine.
    Apply,
    /// A peer whose log is corrupted.
    Repair(NodeId),
}

/// Entries to read back from the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogRead {
    /// Who needs them.
    pub reader: LogReader,
    /// The first entry.
    pub from: Index,
    /// The last entry.
    pub last: Index,
    /// The most bytes to read, but at least one entry.
    pub bytes_max: u64,
}

/// Purges entries that this member no longer needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogPurge {
    /// The last entry that may be purged.
    pub up_to: LogId,
    /// The configuration in force at `up_to`.
    pub configuration: Configuration,
    /// The most bytes of entries that are retained nevertheless, for lagging followers.
    pub trailing_bytes: u64,
    /// Entries after this index are retained, too, unless the log then exceeds this many bytes, or
    /// the free space of its disk: a peer needs them after its snapshot.
    pub needed: Option<(Index, u64)>,
}
