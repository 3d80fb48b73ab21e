//! Exactly-once semantics: sessions for any state machine (thesis §6.3).
//!
//! A retried proposal could be applied twice. Each command therefore names its session and a serial
//! number, and a repeated one gets the stored reply. [`Sessions`] wraps the state machine, and
//! `Session` is the client. Concurrent commands are not ordered.
//!
//! Invariants:
//! 1. A command of a session is applied at most once, and never after the session has ended.
//! 2. The table is stored in the same transaction and snapshot as the state. Otherwise, a command
//!    could be applied again, or get the reply to a command that never happened.
//! 3. Sessions expire only by the time stamped on the entries.

mod command;
mod reply;
mod snapshot;
mod table;

use bytes::{BufMut, Bytes, BytesMut};
use jangada_entry::{Entry, EntryBuilder, EntryType};
use jangada_raft::Index;

pub use command::{SessionCommand, SessionId};
pub use reply::StoredReply;
pub use table::{SessionLimits, SessionsError};

use crate::machine::applied_state::mix;
use crate::machine::snapshot::{
    SnapshotError, SnapshotReader, SnapshotStage, SnapshotSupport, StateView,
};
use crate::machine::{ApplyResult, Placement, StateMachine};
use snapshot::{Reader, Stage, Staged};
use table::{Stored, Table, Verdict};

/// Marks a record with sessions. A plain record begins with its version, which is far lower.
const MARK: u32 = u32::from_le_bytes(*b"JSES");

/// The reply to a session command. Check it: a [rejected](SessionReply::Refused) command was not
/// applied.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use = "a refused command was not applied"]
pub enum SessionReply<R> {
    /// The session with this ID is open.
    Opened(SessionId),
    /// The state machine's reply, which may be a stored one.
    Applied(R),
    /// The session remains open.
    KeptAlive,
    /// The session is closed.
    Closed,
    /// Nothing was applied.
    Refused(SessionRefusal),
}

/// Why a command was not applied.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum SessionRefusal {
    /// The session has expired, was closed, or never existed.
    Unknown,
    /// The client has acknowledged the reply.
    Answered,
    /// Too many replies are unacknowledged: see [`SessionLimits::replies_max`].
    TooMany,
    /// The command was applied before, but its reply exceeded [`SessionLimits::session_bytes_max`].
    NotKept,
    /// The bytes are not a [`SessionCommand`].
    Unreadable,
}

/// A state machine that applies each command of a session once. It accepts only
/// [`SessionCommand`]s.
#[derive(Debug)]
pub struct Sessions<M> {
    machine: M,
    table: Table,
    /// The table of a snapshot that is being received.
    staged: Staged,
    /// A buffer for the entry that the inner state machine receives.
    inner: Vec<Entry>,
}

impl<M: StateMachine<Reply: StoredReply>> Sessions<M> {
    /// Adds sessions to a state machine, with the default limits.
    ///
    /// **Use them from a cluster's first start on, or never.** Commands that were proposed without
    /// sessions are not applied.
    ///
    /// # Errors
    /// If the recovered record has no readable sessions.
    pub fn new(machine: M) -> Result<Sessions<M>, SessionsError> {
        Sessions::with_limits(machine, SessionLimits::default())
    }

    /// Adds sessions to a state machine.
    ///
    /// # Errors
    /// If the recovered record has no readable sessions, or the limits leave no room for a session.
    pub fn with_limits(machine: M, limits: SessionLimits) -> Result<Sessions<M>, SessionsError> {
        if !limits.has_room_for_one_session() {
            return Err(SessionsError::InvalidLimits);
        }
        let table = match machine.recovered() {
            None => Table::new(limits),
            Some(record) => Table::decode(limits, &split(&record)?.1)?,
        };
        Ok(Sessions { machine, table, staged: Staged::default(), inner: Vec::new() })
    }

    /// The inner state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// How many sessions are open.
    #[must_use]
    pub fn open_sessions(&self) -> usize {
        self.table.len()
    }

    /// The size of the stored table.
    #[must_use]
    pub fn table_bytes(&self) -> usize {
        self.table.bytes()
    }

    /// Whether the session is open.
    #[must_use]
    pub fn is_open(&self, session: SessionId) -> bool {
        self.table.holds(session)
    }

    /// Expires idle sessions, and applies one session command. Every change of the table goes into
    /// the digest, so that members with different tables are detected.
    fn apply_one(&mut self, entry: &Entry) -> ApplyResult<SessionReply<M::Reply>> {
        let header = entry.header();
        let (index, now_ms) = (header.log_id.index, header.time_ms);
        let expired = self.table.expire(now_ms);
        let Some(command) = SessionCommand::decode(entry.payload()) else {
            return refused(SessionRefusal::Unreadable, expired);
        };
        match command {
            SessionCommand::Plain(command) => {
                let ApplyResult { reply, digest } = self.apply_inner(entry, command);
                let digest = if expired == 0 { digest } else { mix(digest, expired) };
                ApplyResult { reply: SessionReply::Applied(reply), digest }
            }
            SessionCommand::Open => {
                let session = SessionId(index.0);
                let ended = self.table.open(session, now_ms);
                let limits = self.table.limits().fingerprint();
                let digest = mix(mix(limits, ended), expired);
                ApplyResult { reply: SessionReply::Opened(session), digest }
            }
            SessionCommand::KeepAlive(session) => {
                if !self.table.touch(session, index, now_ms) {
                    return refused(SessionRefusal::Unknown, expired);
                }
                ApplyResult { reply: SessionReply::KeptAlive, digest: mix(session.0, expired) }
            }
            SessionCommand::Close(session) => {
                if !self.table.close(session) {
                    return refused(SessionRefusal::Unknown, expired);
                }
                ApplyResult { reply: SessionReply::Closed, digest: mix(!session.0, expired) }
            }
            SessionCommand::Propose { session, serial, answered_up_to, command } => {
                self.table.touch(session, index, now_ms);
                let verdict = self.table.check(session, serial, answered_up_to);
                self.carry_out(entry, (session, serial), verdict, command, expired)
            }
        }
    }

    /// Carries out the table's verdict on a session's command (invariant 1).
    fn carry_out(
        &mut self,
        entry: &Entry,
        (session, serial): (SessionId, u64),
        verdict: Verdict,
        command: &[u8],
        expired: u64,
    ) -> ApplyResult<SessionReply<M::Reply>> {
        match verdict {
            Verdict::Apply => {
                let ApplyResult { reply, digest } = self.apply_inner(entry, command);
                let mut stored = BytesMut::new();
                reply.store(&mut stored);
                let ended = self.table.store(session, serial, stored.freeze());
                let digest = mix(mix(digest, mix(session.0, serial)), mix(ended, expired));
                ApplyResult { reply: SessionReply::Applied(reply), digest }
            }
            Verdict::Again(Stored::Kept(bytes)) => {
                let digest = mix(crc32c::crc32c(&bytes).into(), expired);
                // Another version may have stored a reply that this one cannot decode.
                let reply = match M::Reply::restore(&bytes) {
                    Some(reply) => SessionReply::Applied(reply),
                    None => SessionReply::Refused(SessionRefusal::NotKept),
                };
                ApplyResult { reply, digest }
            }
            Verdict::Again(Stored::NotKept) => refused(SessionRefusal::NotKept, expired),
            Verdict::Answered => refused(SessionRefusal::Answered, expired),
            Verdict::TooMany => refused(SessionRefusal::TooMany, expired),
            Verdict::Unknown => refused(SessionRefusal::Unknown, expired),
        }
    }

    /// Applies one command to the inner state machine. Commands go one at a time, because whether
    /// the next is applied may depend on this reply, and must not depend on batching.
    fn apply_inner(&mut self, entry: &Entry, command: &[u8]) -> ApplyResult<M::Reply> {
        let header = entry.header();
        let mut buffer = EntryBuilder::buffer(command.len());
        buffer.extend_from_slice(command);
        let (version, group, proposal_id) = (header.version, header.group, header.proposal_id);
        let builder = EntryBuilder::new(buffer, EntryType::Command, version, group, proposal_id);
        self.inner.push(builder.stamp(header.log_id, header.time_ms));
        let mut results = Vec::with_capacity(1);
        self.machine.apply(&self.inner, &mut results);
        self.inner.clear();
        assert!(results.len() == 1, "one outcome for each command");
        results.pop().expect("the command has a result")
    }
}

fn refused<R>(refusal: SessionRefusal, expired: u64) -> ApplyResult<SessionReply<R>> {
    ApplyResult { reply: SessionReply::Refused(refusal), digest: mix(refusal as u64, expired) }
}

/// Appends the table to the applied state, so that the state machine stores both (invariant 2).
fn extend(metadata: &[u8], table: &Table) -> Bytes {
    let mut bytes = BytesMut::with_capacity(8 + metadata.len() + table.bytes());
    bytes.put_u32_le(MARK);
    bytes.put_u32_le(metadata.len() as u32);
    bytes.extend_from_slice(metadata);
    table.encode(&mut bytes);
    bytes.freeze()
}

/// Splits a stored record into the applied state and the table.
fn split(record: &Bytes) -> Result<(Bytes, Bytes), SessionsError> {
    let (metadata, table) = split_marked(record)?;
    Ok((record.slice_ref(metadata), record.slice_ref(table)))
}

/// Splits marked bytes into the part whose length they state, and the rest.
fn split_marked(marked: &[u8]) -> Result<(&[u8], &[u8]), SessionsError> {
    let (mark, rest) = marked.split_first_chunk::<4>().ok_or(SessionsError::Without)?;
    if u32::from_le_bytes(*mark) != MARK {
        return Err(SessionsError::Without);
    }
    let (length, rest) = rest.split_first_chunk::<4>().ok_or(SessionsError::Corrupted)?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or(SessionsError::Corrupted)
}

impl<M: StateMachine> Sessions<M> {
    fn save_table(&self, out: &mut Vec<u8>) {
        let mut table = BytesMut::new();
        self.table.encode(&mut table);
        out.put_u32_le(MARK);
        out.put_u32_le(table.len() as u32);
        out.extend_from_slice(&table);
    }
}

impl<M: StateMachine<Reply: StoredReply>> StateMachine for Sessions<M> {
    type Reply = SessionReply<M::Reply>;

    const COMMAND_VERSION: u16 = M::COMMAND_VERSION;
    const CHECKSUM_INTERVAL: u64 = M::CHECKSUM_INTERVAL;
    const COMMITS_EACH_BATCH: bool = M::COMMITS_EACH_BATCH;

    fn required_cluster_version(version: u16) -> u16 {
        M::required_cluster_version(version)
    }

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<Self::Reply>>) {
        for command in commands {
            let result = self.apply_one(command);
            results.push(result);
        }
    }

    fn placement(&self) -> Placement {
        self.machine.placement()
    }

    /// The commands' digests already cover the table.
    fn checksum(&self, command_version: u16) -> Option<u64> {
        self.machine.checksum(command_version)
    }

    fn recovered(&self) -> Option<Bytes> {
        let record = self.machine.recovered()?;
        Some(split(&record).expect("the record was checked at the start").0)
    }

    fn is_essential(&self, version: u16, command: &[u8]) -> bool {
        match SessionCommand::decode(command) {
            Some(SessionCommand::Plain(command) | SessionCommand::Propose { command, .. }) => {
                self.machine.is_essential(version, command)
            }
            Some(SessionCommand::Close(_)) => true,
            Some(SessionCommand::Open | SessionCommand::KeepAlive(_)) | None => false,
        }
    }

    fn end_batch(&mut self, applied: Index, record: Bytes) {
        // A whole state gets its table when it is saved.
        let is_saved = self.machine.snapshots() == SnapshotSupport::Whole;
        let record = if is_saved { record } else { extend(&record, &self.table) };
        self.machine.end_batch(applied, record);
    }

    fn log_durable(&mut self, index: Index) {
        self.machine.log_durable(index);
    }

    fn is_write_delayed(&self) -> bool {
        self.machine.is_write_delayed()
    }

    fn is_write_stalled(&self) -> bool {
        self.machine.is_write_stalled()
    }

    fn durable_index(&self) -> Index {
        self.machine.durable_index()
    }

    fn snapshots(&self) -> SnapshotSupport {
        self.machine.snapshots()
    }

    fn save(&self, out: &mut Vec<u8>) {
        self.save_table(out);
        self.machine.save(out);
    }

    fn view(&self) -> Option<StateView> {
        let machine = self.machine.view()?;
        let mut table = Vec::new();
        self.save_table(&mut table);
        Some(Box::new(move |out| {
            out.extend_from_slice(&table);
            machine(out);
        }))
    }

    fn load(&mut self, state: &[u8]) -> Result<(), SnapshotError> {
        let invalid = |error: SessionsError| SnapshotError::Invalid(error.to_string());
        let (table, machine) = split_marked(state).map_err(invalid)?;
        let table = Table::decode(*self.table.limits(), table).map_err(invalid)?;
        self.machine.load(machine)?;
        self.table = table;
        Ok(())
    }

    fn snapshot(
        &mut self,
        resume: Option<&[u8]>,
    ) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
        let machine = self.machine.snapshot(snapshot::inner_token(resume))?;
        Ok(Box::new(Reader::new(machine, resume)?))
    }

    fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        let machine = self.machine.stage()?;
        Ok(Box::new(Stage::new(machine, *self.table.limits(), self.staged.clone())))
    }

    fn installed(&mut self) {
        self.machine.installed();
        let staged = snapshot::lock(&self.staged).take();
        self.table = staged.expect("a snapshot without sessions is not finished");
    }
}
