//! The replicated side of sessions: each session's next serial number, and its stored replies.
//!
//! The table stores the reply to each command, in case the client repeats the command. With each
//! command, the client also says up to which serial number it has the replies (`answered_up_to`),
//! so that the table can drop those. For example, Alice opens a session with entry 7. Her first
//! attempt at command 2 is lost:
//!
//! ```text
//! entry  serial  answered_up_to  result                             stored replies
//! 8      1       0               applied                            1
//! 9      3       0               refused as Ahead: 2 is missing     1
//! 10     2       0               applied, but the reply is lost     1, 2
//! 11     2       1               answered with the stored reply     2
//! 12     3       2               applied                            3
//! 13     1       0               a late copy: refused as Answered   3
//! ```
//!
//! A client may vanish without closing its session, so idle sessions expire. All members must end a
//! session at the same entry, so the table uses no clock, but the lease time in the entries. That
//! leaves out pauses and outages, in which Alice could not have used her session. Suppose that the
//! timeout is 60 minutes, and that entry 13 has the lease time 5 minutes. The first command with 65
//! minutes or more ends her session, even if Bob has proposed that command. Alice's command 4 is
//! then refused as `Unknown`. A new leader goes on from the last command's lease time.
//!
//! A forced member applies its whole log, with entries that the lost members had overwritten. The
//! reply to such an entry must never answer the command that took its place. So a forced
//! recovery ends all sessions. A restore keeps them, because a backup has only committed entries.

use std::collections::{BTreeMap, BTreeSet};

use jangada_entry::Entry;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::command::{SessionCommand, SessionId};
use super::error::SessionTableError;
use super::limits::SessionLimits;
use super::row::{LastUse, Row, StoredReply};
use crate::machine::ApplyResult;
use crate::machine::applied_state::mix;
use crate::typed::digest::digest;
use crate::typed::encoding;

/// The result of a [`SessionCommand`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use = "a refused command was not applied"]
pub enum SessionReply<R> {
    /// The session with this ID is open.
    Opened(SessionId),
    /// The state machine's reply, or the stored reply if the command was applied before.
    Applied(R),
    /// The session remains open.
    KeptAlive,
    /// The session is closed.
    Closed,
    /// This entry applied nothing.
    Refused(SessionRefusal),
}

impl<R> SessionReply<R> {
    /// The ID in the reply to [`SessionCommand::Open`]. Panics for any other reply.
    pub(super) fn into_opened(self) -> SessionId {
        let SessionReply::Opened(session) = self else { unreachable!("no session is refused") };
        session
    }

    /// The state machine's reply to a command. Panics for any other reply.
    pub(super) fn into_applied(self) -> R {
        let SessionReply::Applied(reply) = self else { unreachable!("a command has its reply") };
        reply
    }
}

/// Why an entry applied nothing.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum SessionRefusal {
    /// The session has expired, was closed, or never existed.
    Unknown,
    /// The command was applied before, and the client has acknowledged its reply.
    Answered,
    /// An earlier command of the session has not been applied.
    Ahead,
    /// The command was applied before, but its reply exceeded [`SessionLimits::session_bytes_max`].
    NotKept,
    /// The bytes are not a [`SessionCommand`].
    Unreadable,
}

/// The open sessions of a state machine. The table never exceeds its [`SessionLimits`].
#[derive(Debug)]
pub struct SessionTable {
    limits: SessionLimits,
    rows: BTreeMap<SessionId, Row>,
    /// The sessions in the order of their last use, the least recently used one first.
    by_last_use: BTreeSet<(LastUse, SessionId)>,
    /// The sessions whose rows differ from those in storage. A state in memory never calls
    /// `take_changed`, but the set stays bounded, because a session that ends before it was ever
    /// stored leaves the set.
    changed: BTreeSet<SessionId>,
    /// The sum of [`Row::bytes`].
    bytes: usize,
    /// A digest of the sessions that have ended while the current entry is applied, or 0 if none
    /// has. `apply` mixes this value into the entry's digest, and resets it.
    ended_digest: u64,
    /// Whether the cluster's version lets the lease time go on from one term to the next.
    pub(crate) lease_time_goes_on: bool,
}

/// What to do with a command of a session.
enum Verdict {
    /// The command has the session's next serial number, and must be applied.
    Apply,
    /// The command was applied before, with this reply.
    Repeated(StoredReply),
    /// The command must not be applied, and has no stored reply.
    Refuse(SessionRefusal),
}

impl SessionTable {
    /// A table without sessions. Fails if the limits leave no room for a single session.
    pub(crate) fn new(limits: SessionLimits) -> Result<SessionTable, SessionTableError> {
        if !limits.has_room_for_one_session() {
            return Err(SessionTableError::InvalidLimits);
        }
        Ok(SessionTable {
            limits,
            rows: BTreeMap::new(),
            by_last_use: BTreeSet::new(),
            changed: BTreeSet::new(),
            bytes: 0,
            ended_digest: 0,
            lease_time_goes_on: false,
        })
    }

    /// Rebuilds a table from its [rows](SessionTable::rows), in any order. No row counts as
    /// changed. Fails if a row is damaged or repeated, or if the rows do not fit `limits`.
    pub(crate) fn from_rows(
        limits: SessionLimits,
        rows: impl IntoIterator<Item = (u64, impl AsRef<[u8]>)>,
    ) -> Result<SessionTable, SessionTableError> {
        let mut table = SessionTable::new(limits)?;
        for (key, bytes) in rows {
            let session = SessionId(key);
            let row = Row::decode(bytes.as_ref(), &limits)?;
            if key == 0 || table.is_open(session) {
                return Err(SessionTableError::Corrupted);
            }
            table.insert(session, row);
            if table.is_over_limits() {
                return Err(SessionTableError::Corrupted);
            }
        }
        Ok(table)
    }

    /// How many sessions are open.
    #[must_use]
    pub fn open_sessions(&self) -> usize {
        self.rows.len()
    }

    /// The bytes that the sessions count towards [`SessionLimits::table_bytes_max`].
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the session is open.
    #[must_use]
    pub fn is_open(&self, session: SessionId) -> bool {
        self.rows.contains_key(&session)
    }

    /// Every session's ID, which is never 0, and its encoded row, in the order of the IDs.
    pub(crate) fn rows(&self) -> Vec<(u64, Vec<u8>)> {
        self.rows.iter().map(|(session, row)| (session.0, row.encode(&self.limits))).collect()
    }

    /// The rows that have changed since the last call, with `None` for a session that has ended.
    pub(crate) fn take_changed(&mut self) -> Vec<(u64, Option<Vec<u8>>)> {
        let changed = std::mem::take(&mut self.changed).into_iter().map(|session| {
            let encoded = self.rows.get_mut(&session).map(|row| {
                row.is_stored = true;
                row.encode(&self.limits)
            });
            (session.0, encoded)
        });
        changed.collect()
    }

    /// Applies one entry: ends the sessions that have expired by the entry's time, and then carries
    /// out the entry's [`SessionCommand`]. If the application's command must be applied, `apply`
    /// receives its encoded bytes.
    ///
    /// The result's digest covers the reply and every change of the table, so members whose tables
    /// differ are detected. After an error of `apply`, the member must stop.
    #[inline]
    pub(crate) fn apply<R: Serialize + DeserializeOwned, E>(
        &mut self,
        entry: &Entry,
        apply: impl FnOnce(&[u8]) -> Result<R, E>,
    ) -> Result<ApplyResult<SessionReply<R>>, E> {
        let header = entry.header();
        let now = LastUse::by(&header);
        if !self.rows.is_empty() {
            self.expire(now);
        }
        let mut result = match SessionCommand::decode(entry.payload()) {
            Some(SessionCommand::Plain(command)) => applied(apply(command)?),
            Some(SessionCommand::Propose { session, serial, answered_up_to, command }) => {
                let result = match self.check_serial(session, serial, answered_up_to, now) {
                    Verdict::Apply => {
                        let reply = apply(command)?;
                        self.store(session, encode_reply(&reply));
                        applied(reply)
                    }
                    Verdict::Repeated(stored) => repeated(stored),
                    Verdict::Refuse(refusal) => refused(refusal),
                };
                ApplyResult { digest: mix(result.digest, mix(session.0, serial)), ..result }
            }
            Some(SessionCommand::Open) => {
                let session = SessionId::opened_by(header.group, header.log_id, header.time_ms);
                let reply = SessionReply::Opened(self.open(session, now));
                ApplyResult { reply, digest: self.limits.fingerprint() }
            }
            Some(SessionCommand::KeepAlive(session)) => match self.touch(session, now) {
                Some(_) => ApplyResult { reply: SessionReply::KeptAlive, digest: session.0 },
                None => refused(SessionRefusal::Unknown),
            },
            Some(SessionCommand::Close(session)) if self.is_open(session) => {
                self.end(session);
                ApplyResult { reply: SessionReply::Closed, digest: session.0 }
            }
            Some(SessionCommand::Close(_)) => refused(SessionRefusal::Unknown),
            None => refused(SessionRefusal::Unreadable),
        };
        if self.ended_digest != 0 {
            result.digest = mix(result.digest, std::mem::take(&mut self.ended_digest));
        }
        Ok(result)
    }

    /// Decides whether the command `serial` is applied, answered from a stored reply, or refused
    /// (invariant 1). Also records the use of the session, and drops the acknowledged replies.
    fn check_serial(
        &mut self,
        session: SessionId,
        serial: u64,
        answered_up_to: u64,
        now: LastUse,
    ) -> Verdict {
        let Some(row) = self.touch(session, now) else {
            return Verdict::Refuse(SessionRefusal::Unknown);
        };
        // Refuse before dropping any reply. A client that is ahead may have the wrong numbers, and
        // may still need the replies that this command acknowledges.
        if serial > row.next_serial() {
            return Verdict::Refuse(SessionRefusal::Ahead);
        }
        let bytes_before = row.bytes();
        row.drop_replies(answered_up_to);
        let verdict = match row.reply(serial) {
            Some(stored) => Verdict::Repeated(stored.clone()),
            None if serial < row.next_serial() => Verdict::Refuse(SessionRefusal::Answered),
            None => Verdict::Apply,
        };
        let freed = bytes_before - row.bytes();
        self.bytes -= freed;
        verdict
    }

    /// Stores the reply to the command that was just applied, which advances the session's serial
    /// number. Evicts other sessions if the table is then too large.
    fn store(&mut self, session: SessionId, reply: StoredReply) {
        let row = self.rows.get_mut(&session).expect("the session of an applied command is open");
        self.bytes -= row.bytes();
        row.push(reply, &self.limits);
        self.bytes += row.bytes();
        self.evict_to_fit();
    }

    /// Opens a session with this ID, or with the next free one. Evicts other sessions if the table
    /// is then too large.
    fn open(&mut self, mut session: SessionId, now: LastUse) -> SessionId {
        while self.is_open(session) {
            session = session.next();
        }
        self.insert(session, Row::new(now));
        self.changed.insert(session);
        self.evict_to_fit();
        session
    }

    fn insert(&mut self, session: SessionId, row: Row) {
        self.bytes += row.bytes();
        self.by_last_use.insert((row.last_use, session));
        let before = self.rows.insert(session, row);
        assert!(before.is_none(), "an entry opens one session");
    }

    /// Records a use of a session, which postpones its expiry and eviction. Returns the session's
    /// row, or `None` if the session is not open.
    fn touch(&mut self, session: SessionId, now: LastUse) -> Option<&mut Row> {
        let row = self.rows.get_mut(&session)?;
        self.by_last_use.remove(&(row.last_use, session));
        self.by_last_use.insert((now, session));
        self.changed.insert(session);
        row.last_use = now;
        Some(row)
    }

    /// Ends the sessions that have been idle for too long at the entry `now`, and those from
    /// before a forced recovery.
    fn expire(&mut self, now: LastUse) {
        while let Some(&(last_use, session)) = self.by_last_use.first()
            && (last_use.idle_ms(now, self.lease_time_goes_on) >= self.limits.timeout_ms()
                || last_use.is_before_force(now))
        {
            self.end(session);
        }
    }

    fn is_over_limits(&self) -> bool {
        self.rows.len() > self.limits.sessions_max || self.bytes > self.limits.table_bytes_max
    }

    /// Ends the least recently used sessions until the table is within its limits. The most
    /// recently used session always remains, because the limits have room for one session of any
    /// size.
    fn evict_to_fit(&mut self) {
        while self.is_over_limits() {
            let (_, session) = *self.by_last_use.first().expect("a full table has a session");
            self.end(session);
        }
    }

    /// Removes an open session that was closed, has expired or is evicted. If the storage holds the
    /// session's row, the session counts as changed, so that the row is deleted.
    fn end(&mut self, session: SessionId) {
        let row = self.rows.remove(&session).expect("only an open session ends");
        let was_listed = self.by_last_use.remove(&(row.last_use, session));
        assert!(was_listed, "every session is listed by its last use");
        self.bytes -= row.bytes();
        self.ended_digest = mix(self.ended_digest, session.0);
        if row.is_stored {
            self.changed.insert(session);
        } else {
            self.changed.remove(&session);
        }
    }
}

/// Encodes a reply for storing. A reply that cannot be encoded is not kept, like a reply that is
/// too large.
fn encode_reply(reply: &impl Serialize) -> StoredReply {
    let mut bytes = Vec::new();
    encoding::write(reply, &mut bytes).ok()?;
    Some(bytes.into())
}

/// The result of a command that was just applied. The digest is computed from the reply and not
/// from its encoding, because members encode a hash map in different orders.
#[inline]
fn applied<R: Serialize>(reply: R) -> ApplyResult<SessionReply<R>> {
    ApplyResult { digest: digest(&reply), reply: SessionReply::Applied(reply) }
}

/// The result of a command that was applied before: its stored reply, if that was kept.
///
/// The digest is a constant, because a member with another build may decode the stored reply
/// differently or not at all, or may have found the reply too large to keep. The reply's own digest
/// went into the running hash when the command was first applied.
fn repeated<R: DeserializeOwned>(stored: StoredReply) -> ApplyResult<SessionReply<R>> {
    let reply = match stored.and_then(|bytes| encoding::decode(&bytes).ok()) {
        Some(reply) => SessionReply::Applied(reply),
        None => SessionReply::Refused(SessionRefusal::NotKept),
    };
    ApplyResult { reply, digest: u64::MAX }
}

fn refused<R>(refusal: SessionRefusal) -> ApplyResult<SessionReply<R>> {
    ApplyResult { reply: SessionReply::Refused(refusal), digest: refusal as u64 }
}

#[cfg(test)]
#[path = "table_tests.rs"]
mod tests;
