//! The codec of messages between members (`docs/internals/wire-format.md`).
//!
//! A message has a header, a fixed part and payloads. The header's checksum covers header and fixed
//! part, and payloads have their own. Nothing is thus checked twice, and entries are never copied.
//!
//! Invariants:
//! 1. Every encoded message decodes to itself.
//! 2. Decoding untrusted bytes never panics. It uses no more memory than the bytes themselves and
//!    the list of their items.
//! 3. The entries of an append have exactly the log IDs of its range (§5.3). Both sender and
//!    receiver check this.

mod admin;
mod comparison;
mod decode;
mod encode;
mod error;
mod host;
mod leader_call;
mod snapshot;
mod versions;

use bytes::Bytes;
use jangada_entry::ENTRY_BYTES_MAX;

use crate::PeerMessage;

pub use admin::{MEMBERSHIP_BYTES_MAX, fits};
pub(crate) use decode::decode_frame;
pub use decode::{Frame, Header, decode};
pub use encode::{Encoded, Size, encode, encode_head, measure};
pub use error::{DecodeError, EncodeError};
pub use leader_call::LEADER_CALL_BYTES_MAX;
#[cfg(any(test, feature = "next-wire"))]
pub use versions::NEXT_VERSION;
pub use versions::{NEWEST_VERSION, OLDEST_VERSION, decode_as, encode_as};
pub(crate) use versions::{has_message, put_in_version, take_from_version};

/// The size of a message's header in bytes.
pub const HEADER_BYTES: usize = 32;

/// Where the checksum begins. It is the header's last field.
const CRC_OFFSET: usize = HEADER_BYTES - 4;

/// The most bytes of payloads in one message. One entry of the maximum size fits, and the appends
/// of the consensus module are far smaller.
pub const PAYLOAD_BYTES_MAX: usize = ENTRY_BYTES_MAX;

/// The most bytes of a fixed part. The largest belongs to an append with [`ENTRIES_MAX`] terms.
pub const FIXED_BYTES_MAX: usize = 1 << 20;

/// The largest message, including its header. A greater length means corruption.
pub const MESSAGE_BYTES_MAX: usize = HEADER_BYTES + FIXED_BYTES_MAX + PAYLOAD_BYTES_MAX;

/// The most entries in one append. With the consensus module's default of 1 MiB, an append has at
/// most half as many, because an entry is at least as large as its header.
pub const ENTRIES_MAX: usize = 1 << 15;

/// The most proposals in one message, and the most sequence numbers in one rejection: several times
/// the number of clients that a single member is expected to serve at once.
pub const PROPOSALS_MAX: usize = 1 << 14;

/// The most bytes of the token with which a snapshot transfer resumes: a few numbers and a key.
pub const RESUME_BYTES_MAX: usize = 4 << 10;

/// The most bytes of the member's applied state in a snapshot: the addresses of about a hundred
/// members, and as many removed ones.
pub const RECORD_BYTES_MAX: usize = 256 << 10;

/// The largest accepted index, term, round or number. Real ones count up from 1 and never get
/// close. Adding one to a larger one could overflow.
pub const NUMBER_MAX: u64 = i64::MAX as u64;

/// The bytes of an append's fixed part before its list of terms.
const APPEND_BYTES: usize = 56;

/// The bytes of one further term in an append.
const TERM_START_BYTES: usize = 16;

/// The bytes of one forwarded proposal in the fixed part.
const PROPOSAL_BYTES: usize = 32;

/// The zeros in a [`PeerMessage::Padding`]: more than fit into a packet on Ethernet.
const PADDING_BYTES: usize = 2 << 10;

/// The numbers of the message types in the header.
mod kind {
    pub(super) const PRE_VOTE_REQUEST: u8 = 1;
    pub(super) const PRE_VOTE_RESPONSE: u8 = 2;
    pub(super) const VOTE_REQUEST: u8 = 3;
    pub(super) const VOTE_RESPONSE: u8 = 4;
    pub(super) const APPEND: u8 = 5;
    pub(super) const APPEND_RESPONSE: u8 = 6;
    pub(super) const HEARTBEAT: u8 = 7;
    pub(super) const HEARTBEAT_RESPONSE: u8 = 8;
    pub(super) const FORWARD: u8 = 9;
    pub(super) const FORWARD_REFUSED: u8 = 10;
    pub(super) const READ_INDEX_REQUEST: u8 = 11;
    pub(super) const READ_INDEX_RESPONSE: u8 = 12;
    pub(super) const TIMEOUT_NOW: u8 = 14;
    pub(super) const HASH_REQUEST: u8 = 17;
    pub(super) const HASH_RESPONSE: u8 = 18;
    pub(super) const HASH_DIFFERS: u8 = 19;
    pub(super) const SNAPSHOT_WANTED: u8 = 20;
    pub(super) const SNAPSHOT_OFFER: u8 = 21;
    pub(super) const SNAPSHOT_ACCEPT: u8 = 22;
    pub(super) const SNAPSHOT_CHUNK: u8 = 23;
    pub(super) const SNAPSHOT_STAGED: u8 = 24;
    pub(super) const SNAPSHOT_INSTALLED: u8 = 25;
    pub(super) const SNAPSHOT_REFUSED: u8 = 26;
    pub(super) const ENTRIES_REQUEST: u8 = 27;
    pub(super) const ENTRIES_RESPONSE: u8 = 28;
    pub(super) const ADMIN_REQUEST: u8 = 15;
    pub(super) const ADMIN_RESPONSE: u8 = 16;
    pub(super) const LEADER_CALL: u8 = 29;
    pub(super) const LEADER_CALL_RESPONSE: u8 = 30;
    pub(super) const LEADERSHIP_CLAIM: u8 = 31;
    pub(super) const CLAIM_DECLINED: u8 = 32;
    pub(super) const HOST_STATE: u8 = 33;
    pub(super) const HOST_UNKNOWN: u8 = 34;
    pub(super) const HOST_CREATE: u8 = 35;
    pub(super) const HOST_PROBE: u8 = 36;
    pub(super) const HOST_PRESENT: u8 = 37;
    pub(super) const HOST_REMOVED: u8 = 38;
    pub(super) const HOST_DELETED: u8 = 39;
    pub(super) const HOST_TROUBLED: u8 = 40;
    pub(super) const PING: u8 = 41;
    pub(super) const PONG: u8 = 42;
    pub(super) const PADDING: u8 = 43;
    pub(super) const BOOT_COUNT: u8 = 44;
    pub(super) const COMPARISON: u8 = 45;
    pub(super) const FORWARD_IN_TERM: u8 = 46;
    pub(super) const FORWARD_IN_TERM_REFUSED: u8 = 47;
    pub(super) const PULSE: u8 = 48;
    pub(super) const SLOW_LEADER: u8 = 49;
}

/// The payloads of a message, in the order in which they follow the fixed part.
pub fn payloads(message: &PeerMessage) -> impl Iterator<Item = &Bytes> {
    let entries = match message {
        PeerMessage::Append { entries, .. } | PeerMessage::EntriesResponse { entries, .. } => {
            entries.as_slice()
        }
        _ => &[],
    };
    let proposals = match message {
        PeerMessage::Forward { proposals, .. } => proposals.as_slice(),
        _ => &[],
    };
    let chunk = match message {
        PeerMessage::Snapshot(message) => message.payload(),
        _ => None,
    };
    entries
        .iter()
        .map(jangada_entry::Entry::bytes)
        .chain(proposals.iter().map(|proposal| &proposal.payload))
        .chain(chunk)
}
