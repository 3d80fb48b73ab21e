//! The open sessions, and the stored replies.
//!
//! Invariants:
//! 1. The table follows from the log alone, regardless of batching and the member's clock.
//! 2. It never exceeds its limits.
//! 3. A reply is stored until its client has acknowledged it, or the session ends.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use jangada_raft::Index;

use super::command::{SessionId, word};
use crate::machine::applied_state::mix;

/// The limits of sessions. They must be the same on every member, for the whole life of the
/// cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionLimits {
    /// The most sessions. Beyond that, the least recently used one ends. By default 1,024.
    pub sessions_max: usize,
    /// The most unacknowledged replies of a session. Further commands are rejected, and may be
    /// retried. By default 64.
    pub replies_max: usize,
    /// The most bytes of a session's stored replies. If a reply did not fit, a retry of its command
    /// fails without being applied again. By default 64 KiB.
    pub session_bytes_max: usize,
    /// The most bytes of the table, which is stored with each durable batch and snapshot. Beyond
    /// that, the least recently used sessions end. By default 1 MiB.
    pub table_bytes_max: usize,
    /// How long an unused session lasts, in milliseconds of cluster time. By default an hour. A
    /// leader whose clock is that far ahead can end all sessions if it has seen no entry since its
    /// start.
    pub timeout_ms: u64,
}

impl Default for SessionLimits {
    fn default() -> SessionLimits {
        SessionLimits {
            // A session stands for one client process, and costs a few dozen bytes.
            sessions_max: 1024,
            // Twice what a `Session` has in flight.
            replies_max: 64,
            session_bytes_max: 64 << 10,
            // A durable state machine writes the table with each batch, so it must stay small.
            table_bytes_max: 1 << 20,
            // As in LogCabin. An hour is longer than any interruption that a client should outlive.
            timeout_ms: 3_600_000,
        }
    }
}

impl SessionLimits {
    /// Whether the table can hold one session of the largest size.
    pub(super) fn has_room_for_one_session(&self) -> bool {
        let replies =
            self.replies_max as u128 * REPLY_BYTES as u128 + self.session_bytes_max as u128;
        let largest = (TABLE_BYTES + SESSION_BYTES) as u128 + replies;
        self.sessions_max > 0 && self.replies_max > 0 && largest <= self.table_bytes_max as u128
    }

    /// A hash of the limits. It is stored with the table, so that a change of limits is detected.
    pub(super) fn fingerprint(&self) -> u64 {
        let words = [
            self.sessions_max as u64,
            self.replies_max as u64,
            self.session_bytes_max as u64,
            self.table_bytes_max as u64,
        ];
        words.into_iter().fold(self.timeout_ms, mix)
    }
}

const VERSION: u16 = 1;

/// The encoded size of an empty table: version, fingerprint of the limits, number of sessions.
const TABLE_BYTES: usize = 2 + 8 + 4;

/// The encoded size of a session without replies: ID, last use (index and time), acknowledged
/// serial number, number of replies.
const SESSION_BYTES: usize = 8 + 8 + 8 + 8 + 4;

/// The bytes of a stored reply in addition to its own: serial number and length.
const REPLY_BYTES: usize = 8 + 4;

/// The length that marks an unstored reply.
const NOT_KEPT: u32 = u32::MAX;

/// The reply to an applied command, unless it was too large to keep.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Stored {
    Kept(Bytes),
    NotKept,
}

impl Stored {
    fn bytes(&self) -> usize {
        match self {
            Stored::Kept(bytes) => bytes.len(),
            Stored::NotKept => 0,
        }
    }
}

/// An open session.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Open {
    /// The last entry that used the session.
    used_at: Index,
    /// The cluster time of that entry.
    used_ms: u64,
    /// The client has acknowledged all replies up to this serial number.
    answered_up_to: u64,
    /// The unacknowledged replies, by serial number.
    replies: BTreeMap<u64, Stored>,
    /// The bytes of the replies alone.
    reply_bytes: usize,
}

impl Open {
    fn bytes(&self) -> usize {
        SESSION_BYTES + self.replies.len() * REPLY_BYTES + self.reply_bytes
    }
}

/// What to do with a command of a session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// The command is new.
    Apply,
    /// The command was applied before, with this reply.
    Again(Stored),
    /// The client has acknowledged the reply.
    Answered,
    /// Too many replies are unacknowledged.
    TooMany,
    /// The session has ended, or never existed.
    Unknown,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Table {
    limits: SessionLimits,
    sessions: BTreeMap<SessionId, Open>,
    /// The sessions in the order of their last use, the least recently used one first.
    by_use: BTreeSet<(Index, SessionId)>,
    /// The encoded size of the table.
    bytes: usize,
}

impl Table {
    pub(super) fn new(limits: SessionLimits) -> Table {
        let (sessions, by_use) = (BTreeMap::new(), BTreeSet::new());
        Table { limits, sessions, by_use, bytes: TABLE_BYTES }
    }

    pub(super) fn limits(&self) -> &SessionLimits {
        &self.limits
    }

    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    pub(super) fn holds(&self, session: SessionId) -> bool {
        self.sessions.contains_key(&session)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Ends the sessions that are idle for too long at the cluster time `now_ms`. Returns a digest
    /// of their IDs; 0 if there are none.
    pub(super) fn expire(&mut self, now_ms: u64) -> u64 {
        let mut digest = 0;
        while let Some((_, session)) = self.by_use.first() {
            let session = *session;
            let used_ms = self.sessions[&session].used_ms;
            if now_ms.saturating_sub(used_ms) < self.limits.timeout_ms {
                return digest;
            }
            self.close(session);
            digest = mix(digest, session.0);
        }
        digest
    }

    /// Opens a session. Returns a digest of the sessions that were evicted to make room.
    pub(super) fn open(&mut self, session: SessionId, now_ms: u64) -> u64 {
        let mut digest = 0;
        if self.sessions.len() == self.limits.sessions_max {
            digest = self.evict_oldest();
        }
        let used_at = Index(session.0);
        let open = Open {
            used_at,
            used_ms: now_ms,
            answered_up_to: 0,
            replies: BTreeMap::new(),
            reply_bytes: 0,
        };
        self.bytes += open.bytes();
        self.by_use.insert((used_at, session));
        let before = self.sessions.insert(session, open);
        assert!(before.is_none(), "an entry opens one session");
        self.evict_to_fit(digest)
    }

    /// Ends a session. Returns false if it does not exist.
    pub(super) fn close(&mut self, session: SessionId) -> bool {
        let Some(open) = self.sessions.remove(&session) else { return false };
        self.bytes -= open.bytes();
        let listed = self.by_use.remove(&(open.used_at, session));
        assert!(listed, "every session is listed by its last use");
        true
    }

    /// Records a use of a session. Returns false if it does not exist.
    pub(super) fn touch(&mut self, session: SessionId, index: Index, now_ms: u64) -> bool {
        let Some(open) = self.sessions.get_mut(&session) else { return false };
        self.by_use.remove(&(open.used_at, session));
        self.by_use.insert((index, session));
        (open.used_at, open.used_ms) = (index, now_ms);
        true
    }

    /// Drops the replies that the client has acknowledged, and judges the command `serial`.
    pub(super) fn check(
        &mut self,
        session: SessionId,
        serial: u64,
        answered_up_to: u64,
    ) -> Verdict {
        let Some(open) = self.sessions.get_mut(&session) else { return Verdict::Unknown };
        if open.answered_up_to < answered_up_to {
            open.answered_up_to = answered_up_to;
            let before = open.bytes();
            open.replies = open.replies.split_off(&(answered_up_to + 1));
            open.reply_bytes = open.replies.values().map(Stored::bytes).sum();
            self.bytes -= before - open.bytes();
        }
        if serial <= open.answered_up_to {
            return Verdict::Answered;
        }
        if let Some(stored) = open.replies.get(&serial) {
            return Verdict::Again(stored.clone());
        }
        // The serial number decides, so that the oldest unacknowledged command always passes.
        if serial > open.answered_up_to.saturating_add(self.limits.replies_max as u64) {
            return Verdict::TooMany;
        }
        Verdict::Apply
    }

    /// Stores a reply. Returns a digest of the sessions that were evicted to make room.
    pub(super) fn store(&mut self, session: SessionId, serial: u64, reply: Bytes) -> u64 {
        let open =
            self.sessions.get_mut(&session).expect("the session of an applied command is open");
        let fits = open.reply_bytes + reply.len() <= self.limits.session_bytes_max;
        let stored = if fits { Stored::Kept(reply) } else { Stored::NotKept };
        open.reply_bytes += stored.bytes();
        self.bytes += REPLY_BYTES + stored.bytes();
        let before = open.replies.insert(serial, stored);
        assert!(before.is_none(), "a command is applied once");
        self.evict_to_fit(0)
    }

    /// Evicts sessions until the table is within its limit. The most recently used one always
    /// remains, since it fits alone.
    fn evict_to_fit(&mut self, mut digest: u64) -> u64 {
        while self.bytes > self.limits.table_bytes_max {
            digest = mix(digest, self.evict_oldest());
        }
        digest
    }

    fn evict_oldest(&mut self) -> u64 {
        let (_, session) = *self.by_use.first().expect("a full table has a session");
        self.close(session);
        session.0
    }

    pub(super) fn encode(&self, bytes: &mut BytesMut) {
        let start = bytes.len();
        bytes.put_u16_le(VERSION);
        bytes.put_u64_le(self.limits.fingerprint());
        bytes.put_u32_le(self.sessions.len() as u32);
        for (session, open) in &self.sessions {
            bytes.put_u64_le(session.0);
            bytes.put_u64_le(open.used_at.0);
            bytes.put_u64_le(open.used_ms);
            bytes.put_u64_le(open.answered_up_to);
            bytes.put_u32_le(open.replies.len() as u32);
            for (serial, stored) in &open.replies {
                bytes.put_u64_le(*serial);
                match stored {
                    Stored::Kept(reply) => {
                        bytes.put_u32_le(reply.len() as u32);
                        bytes.extend_from_slice(reply);
                    }
                    Stored::NotKept => bytes.put_u32_le(NOT_KEPT),
                }
            }
        }
        assert!(bytes.len() - start == self.bytes, "table invariant 2: its size is known");
    }

    pub(super) fn decode(limits: SessionLimits, bytes: &[u8]) -> Result<Table, SessionsError> {
        let corrupted = SessionsError::Corrupted;
        let (version, mut rest) = bytes.split_first_chunk::<2>().ok_or(corrupted)?;
        match u16::from_le_bytes(*version) {
            VERSION => {}
            other => return Err(SessionsError::Version(other)),
        }
        if word(&mut rest).ok_or(corrupted)? != limits.fingerprint() {
            return Err(SessionsError::Limits);
        }
        let mut table = Table::new(limits);
        for _ in 0..take_u32(&mut rest).ok_or(corrupted)? {
            let (session, open) = decode_session(&mut rest).ok_or(corrupted)?;
            table.bytes += open.bytes();
            let listed = table.by_use.insert((open.used_at, session));
            if table.sessions.insert(session, open).is_some() || !listed {
                return Err(corrupted);
            }
        }
        let within = table.sessions.len() <= limits.sessions_max
            && table.bytes <= limits.table_bytes_max
            && table.sessions.values().all(|open| open.replies.len() <= limits.replies_max);
        if !rest.is_empty() || !within {
            return Err(corrupted);
        }
        Ok(table)
    }
}

fn take_u32(rest: &mut &[u8]) -> Option<u32> {
    let (half, after) = rest.split_first_chunk::<4>()?;
    *rest = after;
    Some(u32::from_le_bytes(*half))
}

fn decode_session(rest: &mut &[u8]) -> Option<(SessionId, Open)> {
    let session = SessionId(word(rest)?);
    let (used_at, used_ms, answered_up_to) = (Index(word(rest)?), word(rest)?, word(rest)?);
    let mut replies = BTreeMap::new();
    let mut reply_bytes = 0;
    for _ in 0..take_u32(rest)? {
        let serial = word(rest)?;
        let stored = match take_u32(rest)? {
            NOT_KEPT => Stored::NotKept,
            length => {
                let (reply, after) = rest.split_at_checked(length as usize)?;
                *rest = after;
                reply_bytes += reply.len();
                Stored::Kept(Bytes::copy_from_slice(reply))
            }
        };
        if serial <= answered_up_to || replies.insert(serial, stored).is_some() {
            return None;
        }
    }
    let open = Open { used_at, used_ms, answered_up_to, replies, reply_bytes };
    Some((session, open))
}

/// Why sessions cannot be set up or decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SessionsError {
    /// Their version is not supported.
    #[error(
        "the stored sessions have version {0}, which this program does not support; start a \
         program that is at least as new as the program that wrote them"
    )]
    Version(u16),
    /// They were stored with other limits.
    #[error(
        "the stored sessions have other limits; the limits cannot change during the life of a \
         cluster, so start with those that it was created with"
    )]
    Limits,
    /// The limits leave no room for a single session.
    #[error(
        "the limits leave no room for a session; make sessions_max and replies_max at least 1, \
         and table_bytes_max at least session_bytes_max + {REPLY_BYTES} * replies_max + {}",
        TABLE_BYTES + SESSION_BYTES
    )]
    InvalidLimits,
    /// The state machine ran without sessions before.
    #[error(
        "this state machine ran without sessions before, so its log holds commands that would be \
         misread; run it without them, or start an empty cluster"
    )]
    Without,
    /// They are truncated, too long or inconsistent.
    #[error(
        "the stored sessions are truncated or inconsistent; restore the member from a backup, or \
         remove it and add it again"
    )]
    Corrupted,
}
