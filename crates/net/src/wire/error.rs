//! Why a message cannot be sent, and why bytes are not a message.

use jangada_entry::{ConfigurationError, EntryError};
use jangada_raft::{LogId, Term};

use super::{ENTRIES_MAX, MESSAGE_BYTES_MAX, PAYLOAD_BYTES_MAX, PROPOSALS_MAX};

/// Why a message cannot be sent. This is always the caller's error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum EncodeError {
    /// More entries than [`ENTRIES_MAX`].
    Entries(usize),
    /// More proposals or sequence numbers than [`PROPOSALS_MAX`].
    Proposals(usize),
    /// More bytes of payloads than [`PAYLOAD_BYTES_MAX`].
    Payload(usize),
    /// The entries do not have the log IDs of the range.
    LogIds,
    /// The membership exceeds a limit.
    Membership,
}

impl std::fmt::Display for EncodeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            EncodeError::Entries(count) => {
                write!(
                    f,
                    "{count} entries are too many for one message: send at most {ENTRIES_MAX}"
                )
            }
            EncodeError::Proposals(count) => {
                write!(
                    f,
                    "{count} items are too many for one message: send at most {PROPOSALS_MAX}"
                )
            }
            EncodeError::Payload(bytes) => write!(
                f,
                "{bytes} bytes are too many for one message: send at most {PAYLOAD_BYTES_MAX}"
            ),
            EncodeError::Membership => write!(
                f,
                "the membership names too many members or addresses, or not in order: see \
                 wire::fits"
            ),
            EncodeError::LogIds => {
                write!(
                    f,
                    "the entries do not have the log IDs of the append: attach the right ones"
                )
            }
        }
    }
}

impl std::error::Error for EncodeError {}

/// Why bytes are not a valid message of this version. The connection is then closed, because the
/// bytes that follow cannot be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum DecodeError {
    /// Fewer bytes than the header or the fixed part requires.
    Short,
    /// More bytes than the parts of the message need.
    Long,
    /// The message length is out of range.
    Length(u32),
    /// The length of the fixed part is out of range.
    FixedLength(u32),
    /// The checksum of header and fixed part does not match.
    Checksum,
    /// A type that this version does not know.
    Kind(u8),
    /// A flag or a reserved byte is set that this version does not use.
    Reserved,
    /// The message belongs to another group.
    Group {
        /// The group of this member.
        ours: u64,
        /// The group of the message.
        theirs: u64,
    },
    /// An index, term or number above [`super::NUMBER_MAX`].
    Number(u64),
    /// An enumeration byte has an unknown value.
    Choice(u8),
    /// More items than the limit for their type.
    Count(u64),
    /// The range of entries is inconsistent, or terms decrease along it.
    Range,
    /// The hint of a rejected append is not before the rejected entry.
    Hint,
    /// An entry is corrupt.
    Entry(EntryError),
    /// A configuration among the entries is invalid.
    Configuration(ConfigurationError),
    /// An entry does not have the log ID that the range requires.
    LogId {
        /// The log ID in the range.
        expected: LogId,
        /// The log ID in the entry.
        found: LogId,
    },
    /// A forwarded proposal is corrupt.
    ProposalChecksum,
    /// A snapshot chunk is corrupt.
    ChunkChecksum,
    /// The requested membership exceeds a limit.
    Membership,
    /// The message has another class than its connection.
    ConnectionClass,
    /// The term is so far above the receiver's that no number of elections explains it.
    Term(Term),
}

impl std::fmt::Display for DecodeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DecodeError::Short => write!(f, "the message is truncated"),
            DecodeError::Long => write!(f, "the message is longer than its contents"),
            DecodeError::Length(length) => write!(
                f,
                "the message's length {length} is impossible (the most is {MESSAGE_BYTES_MAX})"
            ),
            DecodeError::FixedLength(length) => {
                write!(f, "the length {length} of the message's fixed part is impossible")
            }
            DecodeError::Checksum => write!(f, "the message's checksum does not match"),
            DecodeError::Kind(kind) => {
                write!(f, "the message is of type {kind}, which this version does not know")
            }
            DecodeError::Reserved => {
                write!(f, "the message sets bits that this version does not know")
            }
            DecodeError::Group { ours, theirs } => {
                write!(f, "the message is for group {theirs}, and this member serves group {ours}")
            }
            DecodeError::Number(number) => write!(f, "the number {number} is impossible"),
            DecodeError::Choice(value) => write!(f, "the value {value} is not among the choices"),
            DecodeError::Count(count) => write!(f, "{count} items are too many for one message"),
            DecodeError::Range => write!(f, "the range of entries is inconsistent"),
            DecodeError::Hint => write!(f, "the hint does not lie before the refused entry"),
            DecodeError::Entry(error) => error.fmt(f),
            DecodeError::Configuration(error) => error.fmt(f),
            DecodeError::LogId { expected, found } => write!(
                f,
                "entry {} of term {} is in the place of entry {} of term {}",
                found.index, found.term, expected.index, expected.term
            ),
            DecodeError::ProposalChecksum => {
                write!(f, "the checksum of a forwarded proposal does not match")
            }
            DecodeError::ChunkChecksum => {
                write!(f, "the checksum of a snapshot chunk does not match")
            }
            DecodeError::Membership => {
                write!(f, "the requested membership exceeds a limit")
            }
            DecodeError::ConnectionClass => {
                write!(f, "the message has another class than its connection")
            }
            DecodeError::Term(term) => {
                write!(f, "no number of elections explains the message's term {term}")
            }
        }
    }
}

impl std::error::Error for DecodeError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            DecodeError::Entry(error) => Some(error),
            DecodeError::Configuration(error) => Some(error),
            _ => None,
        }
    }
}

impl From<EntryError> for DecodeError {
    fn from(error: EntryError) -> DecodeError {
        DecodeError::Entry(error)
    }
}

impl From<ConfigurationError> for DecodeError {
    fn from(error: ConfigurationError) -> DecodeError {
        DecodeError::Configuration(error)
    }
}
