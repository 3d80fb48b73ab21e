//! The one adapter between an application's state machine and the lower layer.
//!
//! The payload of each entry is a [`SessionCommand`], an envelope that names the command's session,
//! if it has one. A [`Replica`] passes the envelope to the table of sessions, which filters out
//! repeated commands. The replica then decodes the command, applies it, and computes the digest of
//! the reply. A [`Storage`] hides whether the state is in memory or on disk.
//!
//! Invariants:
//! 1. The sessions are stored with the state, in the same snapshot or transaction.
//! 2. No committed command is skipped, nor any of its fields. One that this build cannot decode
//!    stops the member.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::SystemTime;

use bytes::{Bytes, BytesMut};
use jangada_entry::Entry;
use jangada_raft::Index;

use crate::machine::snapshot::{
    DigestView, SnapshotError, SnapshotReader, SnapshotStage, SnapshotSupport, SnapshotView,
};
use crate::machine::versions::QUICK_ELECTIONS_LEVEL;
use crate::machine::versions::Versions;
use crate::machine::{self as raw, ApplyResult, BatchEnd, NextTimer, Placement, is_timer};
use crate::member::ProposeError;
use crate::typed::digest::digest;
use crate::typed::durable::StorageError;
use crate::typed::encoding;
use crate::typed::machine::{Context, Replicated};
use crate::typed::sessions::{SessionCommand, SessionRefusal, SessionReply, SessionTable};
use crate::typed::waiters::{ChangedKeys, Waiters};

/// The results of the entries of a batch.
pub(crate) type Results<S> = Vec<ApplyResult<SessionReply<<S as Replicated>::Reply>>>;

/// A state machine in a form that a member can run: any [`StateMachine`](crate::StateMachine), or a
/// [`Durable`](crate::Durable). Only the library implements this trait.
#[diagnostic::on_unimplemented(
    message = "a member cannot run `{Self}`",
    note = "for a state in memory, implement `jangada::StateMachine`",
    note = "for a `DurableStateMachine`, pass `jangada::Durable::new(directory, open)`"
)]
pub trait IntoReplica: Send + 'static {
    /// The application's type, which queries receive.
    type Machine: Replicated;

    /// **Unstable.** Opens the state. The library calls this when it starts a member.
    ///
    /// # Errors
    /// If the storage fails, or the limits on sessions leave no room for a single session.
    fn into_replica(self) -> Result<Replica<Self::Machine>, StorageError>;
}

/// An application's state machine with its sessions, as a [`raw::StateMachine`].
pub struct Replica<S: Replicated> {
    storage: Box<dyn Storage<S>>,
    sessions: SessionTable,
    pub(super) waiters: Waiters<S>,
    /// If set, overrides the placement that the storage asks for. See [`Replica::with_placement`].
    placement: Option<Placement>,
}

/// Where a replica keeps its state: in memory, or in the application's own storage. Each method has
/// the meaning of its namesake in [`raw::StateMachine`], except that a storage saves and loads the
/// sessions together with the state (invariant 1).
pub(crate) trait Storage<S: Replicated>: Send {
    fn machine(&self) -> &S;

    fn apply(&mut self, commands: Commands<'_, S>, results: &mut Results<S>);

    /// Applies a batch, and calls `finish` exactly once, when all results are known. `finish`
    /// returns the applied state that a durable storage commits with the batch.
    fn apply_batch(
        &mut self,
        commands: Commands<'_, S>,
        results: &mut Results<S>,
        finish: &mut dyn FnMut(&mut Results<S>) -> BatchEnd,
    ) {
        self.apply(commands, results);
        finish(results);
    }

    fn checksum(&self, command_version: u16) -> Option<u64>;

    fn next_timer(&self, command_version: u16) -> Option<(SystemTime, S::Command)>;

    fn snapshots(&self) -> SnapshotSupport;

    fn placement(&self) -> Placement {
        Placement::Worker
    }

    fn state_digest(&self) -> Option<u64> {
        None
    }

    // Only the storage for a state in memory implements the next four methods.

    fn digest_view(&self) -> Option<DigestView> {
        None
    }

    fn versions_changed(&mut self, _versions: Versions) {}

    fn view(&self, _sessions: &SessionTable) -> SnapshotView {
        unreachable!("only a state in memory has whole snapshots")
    }

    /// Replaces the state, and returns the sessions that belong to the new state.
    fn load(&mut self, _input: &mut dyn io::Read) -> Result<SessionTable, SnapshotError> {
        unreachable!("only a state in memory has whole snapshots")
    }

    // Only the storage for a durable state implements the remaining methods.

    fn commits_each_batch(&self) -> bool {
        false
    }

    fn recovered(&self) -> Option<Bytes> {
        None
    }

    fn durable_index(&self) -> Index {
        Index(0)
    }

    fn persist(&mut self) {}

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
        Err(SnapshotError::Unavailable)
    }

    fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        Err(SnapshotError::Unavailable)
    }

    /// Switches to the state of the received snapshot, and returns that state's sessions.
    fn installed(&mut self) -> SessionTable {
        unreachable!("only a durable state has a stage")
    }
}

/// The commands of one batch, each still encoded in its [`SessionCommand`].
pub(crate) struct Commands<'a, S: Replicated> {
    entries: &'a [Entry],
    /// The replica's sessions. After [`Commands::apply`], a durable storage takes the changed rows
    /// from this table.
    pub(crate) sessions: &'a mut SessionTable,
    /// The command of the timer that fires at the first entry.
    timer: Option<S::Command>,
    /// `None` if nobody waits.
    changed: Option<&'a mut ChangedKeys>,
}

impl<'a, S: Replicated> Commands<'a, S> {
    pub(crate) fn entries(&self) -> &'a [Entry] {
        self.entries
    }

    /// Applies the batch, and pushes one result for each entry. `apply` receives each decoded
    /// command, except those that the table of sessions refuses or has applied before. The first
    /// error of `apply` ends the batch.
    pub(crate) fn apply<E>(
        &mut self,
        results: &mut Results<S>,
        mut apply: impl FnMut(S::Command, &Context) -> Result<S::Reply, E>,
    ) -> Result<(), E> {
        let Commands { entries, sessions, timer, changed } = self;
        let mut apply = |command: S::Command, context: &Context| {
            if let Some(changed) = changed {
                S::changed_keys(&command, changed);
            }
            let applied = catch_unwind(AssertUnwindSafe(|| apply(command, context)));
            applied.unwrap_or_else(|panic| resume_with_entry(panic, context.index))
        };
        results.reserve(entries.len());
        for entry in *entries {
            let result = if !is_timer(entry) {
                sessions.apply(entry, |command| {
                    let context = Context::of(&entry.header());
                    let command = encoding::decode_command(command, S::DROPPED_FIELDS);
                    let command =
                        command.unwrap_or_else(|error| undecodable::<S>(&context, &error));
                    apply(command, &context)
                })?
            } else if let Some(command) = timer.take() {
                let version = S::command_version(&command);
                let reply = apply(command, &Context { version, ..Context::of(&entry.header()) })?;
                ApplyResult { digest: digest(&Some(&reply)), reply: SessionReply::Applied(reply) }
            } else {
                ApplyResult { digest: 0, reply: SessionReply::Refused(SessionRefusal::Unknown) }
            };
            results.push(result);
        }
        Ok(())
    }
}

/// Goes on with a panic of `apply`, whose message then names the entry.
#[cold]
fn resume_with_entry(panic: Box<dyn std::any::Any + Send>, index: Index) -> ! {
    let Some(text) = raw::panic_text(&*panic) else { resume_unwind(panic) };
    resume_unwind(Box::new(format!("{text} (while applying entry {index})")))
}

/// Stops the member at a committed command that this build cannot decode. Skipping the command
/// would make the member's state differ from the others' (invariant 2).
#[cold]
fn undecodable<S: Replicated>(context: &Context, error: &dyn std::error::Error) -> ! {
    panic!(
        "cannot decode the command of entry {} as `{}`: {error}. A build with other commands has \
         proposed it, so start this member with a build that knows the command; no data is lost. \
         For a rolling upgrade, give new commands a higher `command_version` and raise \
         `COMMAND_VERSION`, so that they are refused until all members know them",
        context.index,
        std::any::type_name::<S::Command>(),
    )
}

impl<S: Replicated> Replica<S> {
    pub(crate) fn new(storage: impl Storage<S> + 'static, sessions: SessionTable) -> Replica<S> {
        Replica { storage: Box::new(storage), sessions, waiters: Waiters::new(), placement: None }
    }

    /// The command of the timer that fires at this entry. Such an entry begins its batch, so the
    /// present state is the one before it on every member.
    fn due_timer(&self, entry: &Entry) -> Option<S::Command> {
        let context = is_timer(entry).then(|| Context::of(&entry.header()))?;
        let (time, command) = self.storage.next_timer(context.version)?;
        (time <= context.time && S::command_version(&command) <= context.version).then_some(command)
    }

    /// Lets `apply` pass a batch to the storage, and then asks the waiters.
    fn run(&mut self, entries: &[Entry], apply: impl FnOnce(&mut dyn Storage<S>, Commands<'_, S>)) {
        let timer = entries.first().and_then(|first| self.due_timer(first));
        let mut changed = (!self.waiters.is_empty()).then(ChangedKeys::default);
        let commands =
            Commands { entries, sessions: &mut self.sessions, timer, changed: changed.as_mut() };
        apply(&mut *self.storage, commands);

        if let Some((changed, last)) = changed.zip(entries.last()) {
            let Context { index, time, .. } = Context::of(&last.header());
            self.waiters.ask(self.machine(), changed, Some((index, time)));
        }
    }

    /// Overrides the placement of a state machine in memory. The simulator can thus test both
    /// placements with one type, so that the generic member is compiled only once.
    #[doc(hidden)]
    #[must_use]
    pub fn with_placement(self, placement: Placement) -> Replica<S> {
        Replica { placement: Some(placement), ..self }
    }

    /// The application's state machine.
    #[must_use]
    pub fn machine(&self) -> &S {
        self.storage.machine()
    }

    /// The sessions, as of the last applied entry.
    #[must_use]
    pub fn sessions(&self) -> &SessionTable {
        &self.sessions
    }

    /// The [`digest`](crate::digest) of the whole state, if the state is in memory and is
    /// `Serialize`.
    #[must_use]
    pub fn state_digest(&self) -> Option<u64> {
        self.storage.state_digest()
    }

    /// Encodes a command as a handle does, for a [`SessionCommand`].
    ///
    /// # Errors
    /// [`ProposeError::Unencodable`] if the command cannot be encoded and decoded again.
    pub fn encode_command(command: &S::Command) -> Result<Bytes, ProposeError> {
        let mut buffer = BytesMut::new();
        encoding::encode_command(command, &mut buffer)?;
        Ok(buffer.freeze())
    }

    /// Decodes what [`Replica::encode_command`] has written; `None` for other bytes.
    #[must_use]
    pub fn decode_command(bytes: &[u8]) -> Option<S::Command> {
        encoding::decode(bytes).ok()
    }
}

impl<S: Replicated> raw::StateMachine for Replica<S> {
    type Reply = SessionReply<S::Reply>;

    const COMMAND_VERSION: u16 = S::COMMAND_VERSION;
    const CHECKSUM_INTERVAL: u64 = S::CHECKSUM_INTERVAL;
    const GUARDS_REPLAY: bool = true;

    fn placement(&self) -> Placement {
        self.placement.unwrap_or_else(|| self.storage.placement())
    }

    fn apply(&mut self, commands: &[Entry], results: &mut Results<S>) {
        self.run(commands, |storage, commands| storage.apply(commands, results));
    }

    fn apply_batch(
        &mut self,
        commands: &[Entry],
        results: &mut Results<S>,
        finish: impl FnOnce(&mut Results<S>) -> BatchEnd,
    ) {
        let mut finish = Some(finish);
        let mut finish_once =
            |results: &mut Results<S>| finish.take().expect("a batch ends once")(results);
        self.run(commands, |storage, commands| {
            storage.apply_batch(commands, results, &mut finish_once);
        });
    }

    fn commits_each_batch(&self) -> bool {
        self.storage.commits_each_batch()
    }

    /// Returns the application's checksum. The sessions are left out, because the digests of the
    /// entries already cover them.
    fn checksum(&self, command_version: u16) -> Option<u64> {
        self.storage.checksum(command_version)
    }

    fn compares_states(&self) -> bool {
        self.digest_view().is_some()
    }

    fn digest_view(&self) -> Option<DigestView> {
        self.storage.digest_view()
    }

    fn next_timer(&self, command_version: u16) -> Option<NextTimer> {
        let (time, command) = self.storage.next_timer(command_version)?;
        // The cluster time has whole milliseconds, and a timer is never early.
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let time_ms = u64::try_from(since_epoch.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        Some(NextTimer { time_ms, version: S::command_version(&command), id: digest(&command) })
    }

    fn open_sessions(&self) -> u64 {
        self.sessions.open_sessions() as u64
    }

    fn versions_changed(&mut self, versions: Versions) {
        self.sessions.lease_time_goes_on = versions.feature_level >= QUICK_ELECTIONS_LEVEL;
        self.storage.versions_changed(versions);
    }

    fn recovered(&self) -> Option<Bytes> {
        self.storage.recovered()
    }

    fn is_essential(&self, _version: u16, command: &[u8]) -> bool {
        let is_essential = |command: &[u8]| {
            encoding::decode(command).is_ok_and(|decoded| S::is_essential(&decoded))
        };
        SessionCommand::decode(command).is_some_and(|command| command.is_essential(is_essential))
    }

    fn durable_index(&self) -> Index {
        self.storage.durable_index()
    }

    fn persist(&mut self) {
        self.storage.persist();
    }

    fn snapshots(&self) -> SnapshotSupport {
        self.storage.snapshots()
    }

    fn view(&self) -> SnapshotView {
        self.storage.view(&self.sessions)
    }

    fn load(&mut self, input: &mut dyn io::Read) -> Result<(), SnapshotError> {
        self.sessions = self.storage.load(input)?;
        self.waiters.ask_all(self.machine());
        Ok(())
    }

    /// Starts a snapshot from the beginning. An interrupted transfer is never resumed, because two
    /// views of an application's storage may have no bytes in common.
    fn snapshot(&mut self, _: Option<&[u8]>) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
        self.storage.snapshot()
    }

    fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        self.storage.stage()
    }

    fn installed(&mut self) {
        self.sessions = self.storage.installed();
        self.waiters.ask_all(self.machine());
    }
}
