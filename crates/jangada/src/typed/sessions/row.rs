//! One open session with its stored replies, and its encoding as a row.
//!
//! All numbers are little-endian:
//!
//! | bytes | field |
//! |---|---|
//! | 2 | version |
//! | 8 | fingerprint of the limits |
//! | 8 | cluster time of the last use, in milliseconds |
//! | 8 | index of the last use |
//! | 8 | term of the last use |
//! | 8 | lease time of the last use, in milliseconds |
//! | 8 | the serial number up to which replies were dropped |
//! | 4 | number of replies, which belong to the following serial numbers |
//! | 4 + n | for each reply, its length and its bytes; the length is all ones if it was not kept |

use std::collections::VecDeque;

use bytes::BufMut;
use jangada_entry::Header;
use jangada_raft::{Index, Term};

use super::command::take_u64;
use super::error::SessionTableError;
use super::limits::{REPLY_BYTES, SESSION_BYTES, SessionLimits};

/// The version of the row's format above.
const VERSION: u16 = 2;

/// The encoded size of a row without replies.
const FIXED_BYTES: usize = 2 + 6 * 8 + 4;

/// The length that marks a reply that was not kept.
const NOT_KEPT: u32 = u32::MAX;

/// The spare capacity that a session's queue of replies may always keep, so that a client with a
/// few commands in flight causes no reallocation.
const SPARE_REPLIES: usize = 8;

/// The encoded reply to an applied command; `None` if it was too large to keep.
pub(super) type StoredReply = Option<Box<[u8]>>;

/// The last entry that used a session. Cluster time never decreases, so these values sort in the
/// order of the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct LastUse {
    time_ms: u64,
    index: Index,
    term: Term,
    lease_time_ms: u64,
}

impl LastUse {
    pub(super) fn by(header: &Header) -> LastUse {
        let Header { time_ms, log_id, lease_time_ms, .. } = *header;
        LastUse { time_ms, index: log_id.index, term: log_id.term, lease_time_ms }
    }

    /// Whether a forced recovery lies between this use and the entry `now`.
    pub(super) fn is_before_force(self, now: LastUse) -> bool {
        now.term.is_forced_since(self.term)
    }

    /// For how long a session has certainly been idle at the entry `now`. The lease time of a later
    /// term has started at 0, unless it `goes_on`. Even then it has, if it is the lower one.
    pub(super) fn idle_ms(self, now: LastUse, goes_on: bool) -> u64 {
        let is_same_count =
            self.term == now.term || goes_on && self.lease_time_ms <= now.lease_time_ms;
        let used_ms = if is_same_count { self.lease_time_ms } else { 0 };
        now.lease_time_ms.saturating_sub(used_ms)
    }
}

/// An open session.
///
/// The row needs no field for the next serial number. For example, if `dropped_up_to` is 4 and
/// `replies` has two elements, those are the replies to commands 5 and 6, and command 7 is next.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) last_use: LastUse,
    /// Whether the state machine's storage holds a version of this row.
    pub(super) is_stored: bool,
    /// The replies up to this serial number were dropped.
    dropped_up_to: u64,
    /// The replies to the applied commands after `dropped_up_to`, in order.
    replies: VecDeque<StoredReply>,
    /// The total length of the encoded replies, without any overhead.
    reply_bytes: usize,
}

impl Row {
    pub(super) fn new(last_use: LastUse) -> Row {
        let replies = VecDeque::new();
        Row { last_use, is_stored: false, dropped_up_to: 0, replies, reply_bytes: 0 }
    }

    /// The bytes that the session counts towards [`SessionLimits::table_bytes_max`].
    pub(super) fn bytes(&self) -> usize {
        SESSION_BYTES + self.replies.len() * REPLY_BYTES + self.reply_bytes
    }

    /// The serial number of the only command that may be applied now.
    pub(super) fn next_serial(&self) -> u64 {
        self.dropped_up_to + self.replies.len() as u64 + 1
    }

    /// The reply to the command `serial`. `None` if the command was not applied, or if its reply
    /// was dropped.
    pub(super) fn reply(&self, serial: u64) -> Option<&StoredReply> {
        self.replies.get(usize::try_from(serial.checked_sub(self.dropped_up_to + 1)?).ok()?)
    }

    /// Drops the replies up to and including `serial`.
    pub(super) fn drop_replies(&mut self, serial: u64) {
        while self.dropped_up_to < serial
            && let Some(reply) = self.replies.pop_front()
        {
            self.dropped_up_to += 1;
            self.reply_bytes -= reply.map_or(0, |bytes| bytes.len());
        }
        // The limits count only the stored replies and not the queue's capacity, so free the
        // capacity that an earlier burst has left.
        if self.replies.capacity() > 4 * self.replies.len() + SPARE_REPLIES {
            self.replies.shrink_to(2 * self.replies.len());
        }
    }

    /// Records that the next command was applied, and keeps its reply if there is room.
    pub(super) fn push(&mut self, reply: StoredReply, limits: &SessionLimits) {
        // A client has at most `in_flight_max` commands in flight. If that limit is 4, a client
        // that sends command 5 must have the reply to command 1, so that reply can go.
        self.drop_replies(self.next_serial().saturating_sub(limits.in_flight_max as u64));
        let room = limits.session_bytes_max - self.reply_bytes;
        let reply = reply.filter(|bytes| bytes.len() <= room);
        self.reply_bytes += reply.as_ref().map_or(0, |bytes| bytes.len());
        self.replies.push_back(reply);
    }

    pub(super) fn encode(&self, limits: &SessionLimits) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(FIXED_BYTES + 4 * self.replies.len() + self.reply_bytes);
        bytes.put_u16_le(VERSION);
        bytes.put_u64_le(limits.fingerprint());
        bytes.put_u64_le(self.last_use.time_ms);
        bytes.put_u64_le(self.last_use.index.0);
        bytes.put_u64_le(self.last_use.term.0);
        bytes.put_u64_le(self.last_use.lease_time_ms);
        bytes.put_u64_le(self.dropped_up_to);
        bytes.put_u32_le(self.replies.len() as u32);
        for reply in &self.replies {
            bytes.put_u32_le(reply.as_ref().map_or(NOT_KEPT, |reply| reply.len() as u32));
            bytes.extend_from_slice(reply.as_deref().unwrap_or_default());
        }
        bytes
    }

    /// Decodes a stored row. Fails if the row has another version, was written under other limits,
    /// or is damaged.
    pub(super) fn decode(bytes: &[u8], limits: &SessionLimits) -> Result<Row, SessionTableError> {
        let corrupted = SessionTableError::Corrupted;
        let (version, mut rest) = bytes.split_first_chunk::<2>().ok_or(corrupted)?;
        let version = u16::from_le_bytes(*version);
        if version != VERSION {
            return Err(SessionTableError::Version(version));
        }
        if take_u64(&mut rest).ok_or(corrupted)? != limits.fingerprint() {
            return Err(SessionTableError::ChangedLimits);
        }
        let is_within_limits = |row: &Row| {
            row.replies.len() <= limits.in_flight_max && row.reply_bytes <= limits.session_bytes_max
        };
        Row::decode_fields(rest).filter(is_within_limits).ok_or(corrupted)
    }

    /// Decodes the fields after the version and the fingerprint. Returns `None` if they are
    /// invalid, or if bytes are left over.
    fn decode_fields(mut rest: &[u8]) -> Option<Row> {
        let last_use = LastUse {
            time_ms: take_u64(&mut rest)?,
            index: Index(take_u64(&mut rest)?),
            term: Term(take_u64(&mut rest)?),
            lease_time_ms: take_u64(&mut rest)?,
        };
        // No real session reaches 2^63 commands, and counting on from such a number could overflow.
        let dropped_up_to = take_u64(&mut rest).filter(|serial| *serial < u64::MAX / 2)?;
        let mut row = Row { is_stored: true, dropped_up_to, ..Row::new(last_use) };
        for _ in 0..take_u32(&mut rest)? {
            let reply = match take_u32(&mut rest)? {
                NOT_KEPT => None,
                length => Some(rest.split_off(..length as usize)?),
            };
            row.reply_bytes += reply.map_or(0, <[u8]>::len);
            row.replies.push_back(reply.map(Box::from));
        }
        rest.is_empty().then_some(row)
    }
}

/// Takes a little-endian `u32` from the front of `rest`.
fn take_u32(rest: &mut &[u8]) -> Option<u32> {
    let (bytes, after) = rest.split_first_chunk::<4>()?;
    *rest = after;
    Some(u32::from_le_bytes(*bytes))
}
