//! Why a message cannot be sent, and why bytes are not a message.

use jangada_entry::{ConfigurationError, EntryError};
use jangada_raft::{LogId, Term};

use super::{ENTRIES_MAX, MESSAGE_BYTES_MAX, PAYLOAD_BYTES_MAX, PROPOSALS_MAX};

/// Why a message cannot be sent. This is always the caller's error.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// More entries than [`ENTRIES_MAX`].
    #[error("{0} entries are too many for one message: send at most {ENTRIES_MAX}")]
    Entries(usize),
    /// More proposals or sequence numbers than [`PROPOSALS_MAX`].
    #[error("{0} items are too many for one message: send at most {PROPOSALS_MAX}")]
    Proposals(usize),
    /// More bytes of payloads than [`PAYLOAD_BYTES_MAX`].
    #[error("{0} bytes are too many for one message: send at most {PAYLOAD_BYTES_MAX}")]
    Payload(usize),
    /// The entries do not have the log IDs of the range.
    #[error("the entries do not have the log IDs of the append: attach the right ones")]
    LogIds,
    /// The membership exceeds a limit.
    #[error(
        "the membership names too many members or addresses, or not in order: see \
         wire::fits"
    )]
    Membership,
}

/// Why bytes are not a valid message of this version. The connection is then closed, because the
/// bytes that follow cannot be trusted, unless the message is a [`Frame`](super::Frame) of a group
/// other than the root group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// Fewer bytes than the header or the fixed part requires.
    #[error("the message is truncated")]
    Short,
    /// More bytes than the parts of the message need.
    #[error("the message is longer than its contents")]
    Long,
    /// The message length is out of range.
    #[error("the message's length {0} is impossible (the most is {MESSAGE_BYTES_MAX})")]
    Length(u32),
    /// The length of the fixed part is out of range.
    #[error("the length {0} of the message's fixed part is impossible")]
    FixedLength(u32),
    /// The checksum of header and fixed part does not match.
    #[error("the message's checksum does not match")]
    Checksum,
    /// A type that this version does not know.
    #[error("the message is of type {0}, which this version does not know")]
    Kind(u8),
    /// A flag or a reserved byte is set that this version does not use.
    #[error("the message sets bits that this version does not know")]
    Reserved,
    /// The message belongs to another root group, or has entries of another group than its own.
    #[error("the message is for group {theirs}, and this member serves group {ours}")]
    Group {
        /// The expected group.
        ours: u64,
        /// The group that was found.
        theirs: u64,
    },
    /// An index, term or number above [`super::NUMBER_MAX`].
    #[error("the number {0} is impossible")]
    Number(u64),
    /// An enumeration byte has an unknown value.
    #[error("the value {0} is not among the choices")]
    Choice(u8),
    /// More items than the limit for their type.
    #[error("{0} items are too many for one message")]
    Count(u64),
    /// The range of entries is inconsistent, or terms decrease along it.
    #[error("the range of entries is inconsistent")]
    Range,
    /// The hint of a rejected append is not before the rejected entry.
    #[error("the hint does not lie before the refused entry")]
    Hint,
    /// An entry is corrupt.
    #[error("{0}")]
    Entry(#[from] EntryError),
    /// A configuration among the entries is invalid.
    #[error("{0}")]
    Configuration(#[from] ConfigurationError),
    /// An entry does not have the log ID that the range requires.
    #[error(
        "entry {} of term {} is in the place of entry {} of term {}",
        .found.index,
        .found.term,
        .expected.index,
        .expected.term
    )]
    LogId {
        /// The log ID in the range.
        expected: LogId,
        /// The log ID in the entry.
        found: LogId,
    },
    /// A forwarded proposal is corrupt.
    #[error("the checksum of a forwarded proposal does not match")]
    ProposalChecksum,
    /// A snapshot chunk is corrupt.
    #[error("the checksum of a snapshot chunk does not match")]
    ChunkChecksum,
    /// The requested membership exceeds a limit.
    #[error("the requested membership exceeds a limit")]
    Membership,
    /// The message has another class than its connection.
    #[error("the message has another class than its connection")]
    ConnectionClass,
    /// The term is so far above the receiver's that no number of elections explains it.
    #[error("no number of elections explains the message's term {0}")]
    Term(Term),
}
