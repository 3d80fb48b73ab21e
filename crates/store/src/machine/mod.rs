//! The key-value store as the member's state machine.
//!
//! The caller that opens the store provides the storage engine's files and thread.

mod prefetcher;
mod reports;
mod snapshots;

use std::task::{Poll, Waker, ready};

use bytes::Bytes;
use jangada::Index;
use jangada::raw::{
    ApplyResult, Entry, Placement, SnapshotError, SnapshotReader, SnapshotStage, SnapshotSupport,
    SnapshotView, StateMachine,
};
use jangada_entry::EntryType;
use jangada_kv::auth::AuthCommand;
use jangada_kv::{
    Command, CommittedCommand, LeaseCommand, PrefetchPlan, ReadHandle, Reply, RequestOp,
    StandbyCommand, TxnRequest, WriteHandle,
};
use jangada_ops::revisions::RevisionScale;

use prefetcher::Prefetcher;
pub use reports::Reporting;
use reports::Timing;

/// The store's file in its directory.
pub const STORE_FILE: &str = "db";

/// The replicated key-value store.
pub struct KvMachine {
    machine: WriteHandle,
    reader: ReadHandle,
    prefetcher: Prefetcher,
    /// Called once, before the first change of the state.
    before_change: Option<BeforeChange>,
    /// Enables the log lines about slow commands and auth changes. `None` in a simulation.
    reporting: Option<Reporting>,
}

impl std::fmt::Debug for KvMachine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KvMachine").finish_non_exhaustive()
    }
}

/// See [`KvMachine::before_change`].
pub type BeforeChange = Box<dyn FnOnce() + Send>;

impl KvMachine {
    /// Wraps the store. If the store has a background writer, the caller must take that out first.
    #[must_use]
    pub fn new(machine: WriteHandle) -> KvMachine {
        let reader = machine.reader();
        let prefetcher = Prefetcher::default();
        KvMachine { machine, reader, prefetcher, before_change: None, reporting: None }
    }

    /// Reads the stored values that commands need on a thread of its own.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn with_prefetch_thread(self) -> std::io::Result<KvMachine> {
        Ok(KvMachine { prefetcher: Prefetcher::with_thread()?, ..self })
    }

    /// Runs a callback once, before the first entry or snapshot changes the state.
    #[must_use]
    pub fn before_change(self, before_change: BeforeChange) -> KvMachine {
        KvMachine { before_change: Some(before_change), ..self }
    }

    /// Runs the callback of [`KvMachine::before_change`], if it has not run yet.
    fn notify_before_change(&mut self) {
        if let Some(before_change) = self.before_change.take() {
            before_change();
        }
    }

    /// Logs slow commands and auth changes.
    #[must_use]
    pub fn reporting(self, reporting: Reporting) -> KvMachine {
        KvMachine { reporting: Some(reporting), ..self }
    }

    /// A handle for reads.
    #[must_use]
    pub fn reader(&self) -> &ReadHandle {
        &self.reader
    }
}

fn committed(entry: &Entry) -> CommittedCommand<'_> {
    let (header, payload) = (entry.header(), entry.payload());
    CommittedCommand {
        index: header.log_id.index.0,
        term: header.log_id.term.0,
        time_ms: header.time_ms,
        version: header.version,
        payload,
    }
}

/// Whether either branch of the transaction contains a put, at any depth.
fn contains_put(transaction: &TxnRequest) -> bool {
    transaction.success.iter().chain(&transaction.failure).any(|operation| match operation {
        RequestOp::Put(_) => true,
        RequestOp::Txn(nested) => contains_put(nested),
        RequestOp::Range(_) | RequestOp::DeleteRange(_) => false,
    })
}

impl StateMachine for KvMachine {
    type Reply = Reply;

    const COMMAND_VERSION: u16 = jangada_kv::COMMAND_VERSION;

    /// Runs on the event thread, because commands take microseconds and reads have their own
    /// handle.
    fn placement(&self) -> Placement {
        Placement::Inline
    }

    /// Panics on an unknown command: skipping it would make this member diverge.
    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<Reply>>) {
        self.notify_before_change();
        let mut timing = self.reporting.as_ref().map(Timing::begin);
        let entries = commands.iter().map(|entry| {
            if let Some(timing) = &mut timing {
                timing.next();
            }
            committed(entry)
        });
        let had_auth = self.reader.is_auth_enabled();
        let applied = self.machine.apply(entries).unwrap_or_else(|error| panic!("{error}"));
        if let Some(timing) = timing {
            timing.report(commands, &applied);
            reports::report_auth_changes(commands, &applied, had_auth);
        }
        let result = |o: jangada_kv::ApplyResult| ApplyResult { reply: o.reply, digest: o.digest };
        results.extend(applied.into_iter().map(result));
    }

    /// Skips the revisions that the lost entries may have used. The history is compacted, so caches
    /// and watches read again.
    fn begin_history(&mut self, date_ms: u64) {
        self.notify_before_change();
        let known = self.reader.read().revision().unsigned_abs();
        self.machine.bump_revision(RevisionScale::STORE.first_revision(known, date_ms) - known);

        let revision = self.reader.read().revision();
        tracing::info!(before = known, revision, "a new history has begun");
        if RevisionScale::STORE.is_behind(known, date_ms) {
            tracing::warn!(
                "the revision was ahead of the clock when the new history began; if a clock was \
                 wrong, revisions that no backup shows may be used twice"
            );
        }
    }

    /// Returns how many entries can be applied without waiting for the disk. If the first of them
    /// need values from the engine, it starts reading those.
    fn poll_prefetch(&mut self, entries: &[Entry], waker: &Waker) -> Poll<usize> {
        if let Some(prefetched) = ready!(self.prefetcher.poll()) {
            self.machine.set_prefetched(prefetched);
        }
        let commands = entries.iter().filter(|entry| entry.kind() == EntryType::Command);
        match self.machine.plan_prefetch(commands.map(committed)) {
            PrefetchPlan::Ready => Poll::Ready(entries.len()),
            PrefetchPlan::ReadyBefore(index) => {
                Poll::Ready(entries.partition_point(|entry| entry.log_id().index.0 < index))
            }
            PrefetchPlan::Read(prefetch) => {
                self.prefetcher.start(prefetch, waker);
                Poll::Pending
            }
        }
    }

    fn is_long(&self, entries: &[Entry]) -> bool {
        let commands = entries.iter().filter(|entry| entry.kind() == EntryType::Command);
        let payloads = commands.map(|entry| (entry.bytes(), committed(entry)));
        self.reader.is_long(payloads)
    }

    /// Whether the command is accepted while disk space or memory is low. All are, except those
    /// that add data: puts, lease grants, a standby's replays, and new users, roles and grants.
    fn is_essential(&self, version: u16, command: &[u8]) -> bool {
        let command = match Command::decode(&Bytes::copy_from_slice(command), version) {
            Ok(Command::Authenticated(_, command)) => *command,
            Ok(command) => command,
            Err(_) => return false,
        };
        match command {
            Command::Put(_) | Command::Lease(LeaseCommand::Grant { .. }) => false,
            Command::Standby(StandbyCommand::Replay { .. }) => false,
            Command::Auth(
                AuthCommand::UserAdd { .. }
                | AuthCommand::UserGrantRole { .. }
                | AuthCommand::RoleAdd { .. }
                | AuthCommand::RoleGrantPermission { .. },
            ) => false,
            // The reserve is part of the quota, and not of the disk or the memory.
            Command::Reserved(command) => jangada_kv::cost(&command) == 0,
            Command::Txn(transaction) => !contains_put(&transaction),
            _ => true,
        }
    }

    fn recovered(&self) -> Option<Bytes> {
        self.machine.recovered()
    }

    fn end_batch(&mut self, applied: Index, record: Bytes) {
        self.machine.end_batch(applied.0, record);
    }

    fn log_durable(&mut self, index: Index) {
        self.machine.log_durable(index.0);
    }

    fn is_write_delayed(&self) -> bool {
        self.machine.is_write_delayed()
    }

    fn is_write_stalled(&self) -> bool {
        self.machine.is_write_stalled()
    }

    fn durable_index(&self) -> Index {
        Index(self.machine.durable_index())
    }

    fn snapshots(&self) -> SnapshotSupport {
        if self.machine.has_engine() { SnapshotSupport::Streamed } else { SnapshotSupport::Whole }
    }

    fn view(&self) -> SnapshotView {
        snapshots::view(&self.machine)
    }

    fn load(&mut self, input: &mut dyn std::io::Read) -> Result<(), SnapshotError> {
        self.notify_before_change();
        snapshots::load(&mut self.machine, input)
    }

    fn snapshot(
        &mut self,
        resume: Option<&[u8]>,
    ) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
        snapshots::read(&self.machine, resume)
    }

    fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        self.notify_before_change();
        Ok(Box::new(snapshots::Stage::new(self.machine.restore())))
    }

    fn installed(&mut self) {
        self.machine.installed();
    }
}
