//! The codec of messages between members (`docs/wire-format.md`).
//!
//! The header's checksum covers the header and the fixed part. Payloads have their own, so nothing
//! is checked twice or copied.
//!
//! Invariants:
//! 1. Every encoded message decodes to itself.
//! 2. Decoding never panics, and allocates only in proportion to the received bytes.
//! 3. An append's entries have exactly the log IDs of its range (§5.3). Both sides check this.

mod admin;
mod decode;
mod encode;
mod error;
mod leader_call;
mod snapshot;
mod versions;

use bytes::Bytes;
use jangada_entry::ENTRY_BYTES_MAX;

use crate::PeerMessage;

pub use admin::{MEMBERSHIP_BYTES_MAX, fits};
pub use decode::{Header, decode};
pub use encode::{Encoded, Size, encode, encode_head, measure};
pub use error::{DecodeError, EncodeError};
pub use leader_call::LEADER_CALL_BYTES_MAX;
#[cfg(any(test, feature = "next-wire"))]
pub use versions::NEXT_VERSION;
pub use versions::{NEWEST_VERSION, OLDEST_VERSION, decode_as, encode_as};
pub(crate) use versions::{put_in_version, take_from_version};

/// The size of a header.
pub const HEADER_BYTES: usize = 24;

/// The limit on one message's payloads. The largest entry fits.
pub const PAYLOAD_BYTES_MAX: usize = ENTRY_BYTES_MAX;

/// The limit on a fixed part.
pub const FIXED_BYTES_MAX: usize = 1 << 20;

/// The largest message, including its header.
pub const MESSAGE_BYTES_MAX: usize = HEADER_BYTES + FIXED_BYTES_MAX + PAYLOAD_BYTES_MAX;

/// The most entries in one append: twice what fits into the default of 1 MiB.
pub const ENTRIES_MAX: usize = 1 << 15;

/// The most proposals or sequence numbers in one message.
pub const PROPOSALS_MAX: usize = 1 << 14;

/// The limit on a snapshot's resume token.
pub const RESUME_BYTES_MAX: usize = 4 << 10;

/// The limit on the node's record in a snapshot: enough for about a hundred members.
pub const RECORD_BYTES_MAX: usize = 256 << 10;

/// The largest accepted index, term, round or number, which rules out overflow.
pub const NUMBER_MAX: u64 = i64::MAX as u64;

const APPEND_BYTES: usize = 56;

const RUN_BYTES: usize = 16;

const PROPOSAL_BYTES: usize = 32;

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
}

/// A message's payloads, in wire order.
pub fn payloads(message: &PeerMessage) -> impl Iterator<Item = &Bytes> {
    let entries = match message {
        PeerMessage::Append { entries, .. } | PeerMessage::EntriesResponse { entries, .. } => {
            entries.as_slice()
        }
        _ => &[],
    };
    let proposals = match message {
        PeerMessage::Forward(proposals) => proposals.as_slice(),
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
