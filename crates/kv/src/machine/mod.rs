//! The writer's side of the state machine: it applies commands, and ends batches.
//!
//! Commands change only the store in memory. The [`EngineWriter`] persists their effects later,
//! many at a time, because the Raft log already makes them durable.
//!
//! Invariants:
//! 1. Indexes never fall, and no entry is applied twice. Only installing a snapshot starts at
//!    another index.
//! 2. The write lock is taken once for a run of commands.
//! 3. No command is applied while a snapshot is being installed.

mod checkpoint;
mod deferred;
pub(crate) mod defragment;
pub(crate) mod export;
mod hash_kv;
mod keys_examined;
pub(crate) mod list_part;
mod long_batches;
pub(crate) mod outline;
pub(crate) mod prefetch;
mod ranking;
pub(crate) mod read_handle;
mod recovery;
pub(crate) mod restoring;
pub(crate) mod runtime;
pub(crate) mod scrub;
mod signal;
pub(crate) mod slices;
mod sparse_segments;
mod stage;
pub(crate) mod writer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use redb::StorageBackend;

use crate::data::command::{CommittedCommand, DecodeError};
use crate::data::reply::ApplyResult;
use crate::engine::file::Replacement;
use crate::engine::value_log::{ValueLog, ValueLogOptions};
use crate::engine::{EngineError, Meta, Storage};
use crate::store::Store;
use crate::store::hash::hash_of_compaction;
use crate::store::history::History;
use crate::store::sweep::SLICE_VERSIONS;
use crate::watch::EVENT_LOG_BYTES_MAX;
use read_handle::ReadHandle;
use recovery::{Recovered, recover};
use signal::Signal;
use writer::{EngineWriter, StepResult};

/// The keys that a store without an engine visits for a compaction with each batch. Few, so that no
/// batch is delayed.
const FORGET_KEYS: usize = 1024;

/// The smallest budget for [`Options::within`], in bytes.
pub const MEMORY_BUDGET_MIN: u64 = 64 << 20;

/// The part of a memory budget for the engine's cache and open transaction, and for those of a
/// defragmentation.
const ENGINE_BYTES: u64 = 16 << 20;

/// The batches that wait for the engine get a memory budget divided by this number.
const LAG_PART: u64 = 4;

/// Applying pauses once the engine's lag exceeds its limit by the limit divided by this number. The
/// margin is for commands that were already in the log when the leader began to hold new ones back.
const IN_FLIGHT_PART: u64 = 8;

/// Commit, defragmentation and memory settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// A commit is due once this many bytes wait, so that many rows share its syncs. They take
    /// memory twice: in batches and in the engine's pages. Large rows count a quarter, if
    /// `engine_lag_bytes_max` leaves room.
    pub commit_bytes: usize,
    /// A commit is due once a change has waited this many milliseconds. The log has made the change
    /// durable already, so this only limits how far the purge of the log lags.
    pub commit_after_ms: u64,
    /// Above this many waiting bytes, a leader should hold new commands back. It is the memory that
    /// a slow disk may cost. More would only put off the moment at which writers have to wait.
    pub engine_lag_bytes_max: u64,
    /// Write a checkpoint of the index after at least this many changed rows. A start reads only
    /// the later ones. A store with fewer rows has no checkpoint.
    pub checkpoint_rows: u64,
    /// The least that an automatic defragmentation must free, in bytes; less is not worth a copy.
    /// It must also free at least as much as it copies.
    pub defragment_bytes_min: u64,
    /// The delay before an automatic defragmentation, in milliseconds. A busy store soon reuses the
    /// space.
    pub defragment_after_ms: u64,
    /// The store's quota, or `u64::MAX`. It only paces defragmentation, and refuses no write.
    pub quota_bytes: u64,
    /// The memory for the values that are read repeatedly, in bytes. The index displaces up to
    /// seven eighths of it.
    pub value_cache_bytes: u64,
    /// Values from this length on are left to the engine and the value cache. Shorter ones are part
    /// of the index, because they take little beside their keys.
    pub out_of_line_bytes_min: usize,
    /// The memory for values that are read ahead for a batch of commands. A command that
    /// compares or keeps more of them reads the rest one by one, mostly from the page cache.
    pub prefetch_bytes_max: usize,
    /// The most memory for the index, in bytes, or `u64::MAX`. A start or a snapshot that needs
    /// more fails with [`EngineError::OutOfMemory`]. Applying ignores it, so the caller must watch
    /// [`ReadHandle::index_bytes`].
    pub index_bytes_max: u64,
    /// Which values go to the value log.
    pub value_log: ValueLogOptions,
}

impl Options {
    /// The defaults.
    pub const DEFAULT: Options = Options {
        commit_bytes: 2 << 20,
        commit_after_ms: 5_000,
        engine_lag_bytes_max: 32 << 20,
        checkpoint_rows: 200_000,
        defragment_bytes_min: 8 << 20,
        defragment_after_ms: 30_000,
        quota_bytes: u64::MAX,
        value_cache_bytes: 512 << 20,
        out_of_line_bytes_min: 128,
        // Two values of the largest size.
        prefetch_bytes_max: 4 << 20,
        index_bytes_max: u64::MAX,
        value_log: ValueLogOptions::DEFAULT,
    };

    /// The defaults, scaled to `budget` bytes of memory. The index may grow beyond it. The budget
    /// is raised to [`MEMORY_BUDGET_MIN`].
    #[must_use]
    pub fn within(budget: u64) -> Options {
        let budget = budget.max(MEMORY_BUDGET_MIN);
        let engine_lag_bytes_max = (budget / LAG_PART).min(Options::DEFAULT.engine_lag_bytes_max);
        let options = Options { engine_lag_bytes_max, ..Options::DEFAULT };
        let fixed = (EVENT_LOG_BYTES_MAX + prefetch::BATCH_BYTES) as u64 + ENGINE_BYTES;
        let others = options.write_stall_bytes() + fixed;
        Options { value_cache_bytes: budget - others, ..options }
    }

    /// Above this many pending bytes, applying should pause.
    #[must_use]
    pub fn write_stall_bytes(&self) -> u64 {
        self.engine_lag_bytes_max.saturating_add(self.engine_lag_bytes_max / IN_FLIGHT_PART)
    }
}

impl Default for Options {
    fn default() -> Options {
        Options::DEFAULT
    }
}

/// This build cannot decode an entry. The member must stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the entry {index} cannot be applied: {error}")]
pub struct ApplyError {
    /// The entry's index.
    pub index: u64,
    /// The cause.
    #[source]
    pub error: DecodeError,
}

/// The state machine for its single writer.
pub struct WriteHandle {
    pub(crate) reader: ReadHandle,
    /// Wakes the engine's thread.
    pub(crate) signal: Arc<Signal>,
    /// The member's applied state as of the start, or of the last installed snapshot.
    pub(crate) recovered: Option<Bytes>,
    /// The last log index that was applied.
    pub(crate) applied: u64,
    pub(crate) history_storage: HistoryStorage,
    options: Options,
    /// The engine's writer; `None` without an engine, or once it is taken.
    writer: Option<EngineWriter>,
    prefetch_rounds: prefetch::Rounds,
    rows_read: u64,
    lost_checkpoint: Option<String>,
}

impl std::fmt::Debug for WriteHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriteHandle").field("applied", &self.applied).finish_non_exhaustive()
    }
}

/// Where superseded versions are kept, and so who removes them.
pub(crate) enum HistoryStorage {
    /// In memory. The [`WriteHandle`] removes them itself, and keeps the record and the index of
    /// the last batch for snapshots.
    Memory { compaction: CompactionProgress, record: Bytes, ended: u64 },
    /// In the engine, whose writer removes them.
    Engine,
}

/// The progress of a compaction in a store without an engine.
pub(crate) enum CompactionProgress {
    Nothing,
    /// The compacted revision, and the key to continue from.
    From(i64, Option<Bytes>),
}

impl WriteHandle {
    /// Opens the state machine on a disk, or in memory. It reads the value log only if an earlier
    /// read of it has failed.
    ///
    /// # Errors
    /// The file is unreadable, corrupt or of an unknown format. After
    /// [corruption](EngineError::is_corruption), a member with peers can [set the file
    /// aside](crate::rename_corrupt_file) and restore a [snapshot](WriteHandle::restore).
    pub fn open(storage: Option<Storage>, options: Options) -> Result<WriteHandle, EngineError> {
        let Some(Storage { file, values }) = storage else {
            let reader = ReadHandle::new(Store::new(History::Memory(BTreeMap::new())));
            return Ok(WriteHandle::new(reader, options, None, None));
        };
        let file: Arc<dyn StorageBackend> = Arc::from(file);
        let log = ValueLog::open(values, options.value_log)?;
        let (engine, Recovered { store, meta, checkpointer, lost_checkpoint }) =
            recover(&file, &log, options)?;
        let (reader, rows_read) = (ReadHandle::new(store), checkpointer.changed_rows);
        reader.gauges().durable.store(meta.applied, Ordering::Release);
        let mut writer = EngineWriter::new(reader.clone(), engine, file, log, options);
        writer.begin_from(&meta, checkpointer);
        writer.remove_unused_checkpoints();
        writer.limit_pointer_cache();
        let meta = (meta.applied > 0).then_some(meta);
        let handle = WriteHandle::new(reader, options, meta, Some(writer));
        Ok(WriteHandle { rows_read, lost_checkpoint, ..handle })
    }

    fn new(
        reader: ReadHandle,
        options: Options,
        meta: Option<Meta>,
        writer: Option<EngineWriter>,
    ) -> WriteHandle {
        let history_storage = match writer {
            None => HistoryStorage::Memory {
                compaction: CompactionProgress::Nothing,
                record: Bytes::new(),
                ended: 0,
            },
            Some(_) => HistoryStorage::Engine,
        };
        WriteHandle {
            signal: Arc::clone(reader.signal()),
            reader,
            applied: meta.as_ref().map_or(0, |meta| meta.applied),
            recovered: meta.map(|meta| meta.record),
            history_storage,
            options,
            writer,
            prefetch_rounds: prefetch::Rounds::default(),
            rows_read: 0,
            lost_checkpoint: None,
        }
    }

    /// Enables defragmentation. Without it, the engine's file reuses its space but hardly shrinks.
    ///
    /// # Panics
    /// If there is no engine, or its [writer](WriteHandle::take_writer) is taken.
    pub fn set_replacement(&mut self, replacement: Box<dyn Replacement>) {
        let writer = self.writer.as_mut().expect("a replacement is set before the writer is taken");
        writer.set_replacement(replacement);
    }

    /// Whether a leader should hold new commands back, so that applying need not pause.
    #[must_use]
    pub fn is_write_delayed(&self) -> bool {
        self.reader.engine_lag_bytes() > self.options.engine_lag_bytes_max
    }

    /// Whether applying should pause until the engine catches up.
    #[must_use]
    pub fn is_write_stalled(&self) -> bool {
        self.reader.engine_lag_bytes() > self.options.write_stall_bytes()
    }

    /// A handle for readers.
    #[must_use]
    pub fn reader(&self) -> ReadHandle {
        self.reader.clone()
    }

    /// Whether the state machine persists anything.
    #[must_use]
    pub fn has_engine(&self) -> bool {
        matches!(self.history_storage, HistoryStorage::Engine)
    }

    /// The rows that [`WriteHandle::open`] read: those after the index's checkpoint, or else all.
    #[must_use]
    pub fn rows_read_at_start(&self) -> u64 {
        self.rows_read
    }

    /// The file name of the index's checkpoint, if [`WriteHandle::open`] could not use it.
    #[must_use]
    pub fn lost_checkpoint(&self) -> Option<&str> {
        self.lost_checkpoint.as_deref()
    }

    /// The member's applied state, as recovered from the engine.
    #[must_use]
    pub fn recovered(&self) -> Option<Bytes> {
        self.recovered.clone()
    }

    /// Applies committed commands in order.
    ///
    /// # Errors
    /// A command is unknown. Applying ends there, and the member must stop.
    pub fn apply<'a>(
        &mut self,
        entries: impl IntoIterator<Item = CommittedCommand<'a>>,
    ) -> Result<Vec<ApplyResult>, ApplyError> {
        self.assert_not_installing();
        let entries = entries.into_iter();
        let mut outcomes = Vec::with_capacity(entries.size_hint().0);
        let mut store = self.reader.write();
        store.set_interest(self.reader.watch_registry().interest());
        for entry in entries {
            assert!(self.applied < entry.index, "machine invariant 1");
            let outcome = store.apply(&entry);
            outcomes.push(outcome.map_err(|error| ApplyError { index: entry.index, error })?);
            self.applied = entry.index;
        }
        let taken = store.taken_value_bytes(outcomes.iter().map(|outcome| &outcome.reply));
        if taken > 0 {
            self.reader.gauges().apply_bytes_peak.fetch_max(taken, Ordering::Relaxed);
        }
        let has_auth_changed = self.reader.publish_auth_version(&store);
        drop(store);
        if has_auth_changed {
            self.reader.watch_registry().wake();
        }
        Ok(outcomes)
    }

    /// Applies one command.
    ///
    /// # Errors
    /// As [`WriteHandle::apply`].
    pub fn apply_one(&mut self, entry: CommittedCommand<'_>) -> Result<ApplyResult, ApplyError> {
        let mut outcomes = self.apply([entry])?;
        Ok(outcomes.pop().expect("machine: one entry has one outcome"))
    }

    /// Raises the revision by `amount`, and compacts the history up to the result. That belongs to
    /// the open batch. A standby keeps its revision, which is that of its source.
    pub fn bump_revision(&mut self, amount: u64) {
        self.assert_not_installing();
        self.reader.write().bump_revision(amount, 0);
    }

    /// Ends a batch at `applied`. It is persisted atomically with `record`, the member's applied
    /// state, once [`WriteHandle::log_durable`] reaches that index.
    pub fn end_batch(&mut self, applied: u64, record: Bytes) {
        assert!(self.applied <= applied, "machine invariant 1");
        self.assert_not_installing();
        self.applied = applied;
        let mut store = self.reader.write();
        match &mut self.history_storage {
            HistoryStorage::Memory { compaction, record: last, ended } => {
                (*last, *ended) = (record, applied);
                store.set_interest(self.reader.watch_registry().interest());
                compaction.advance(&mut store);
                let last_closed = store.last_closed();
                drop(store);
                self.reader.watch_registry().batch_closed(self.reader.store_lock(), last_closed);
            }
            HistoryStorage::Engine => {
                // Once the lock is released, the engine's thread may commit the batch and subtract
                // its bytes. So they are added before.
                let added = store.close_batch(applied, record);
                self.reader.gauges().lag_bytes.fetch_add(added, Ordering::Relaxed);
                self.prefetch_rounds = prefetch::Rounds::default();
                let last_closed = store.last_closed();
                drop(store);
                self.reader.watch_registry().batch_closed(self.reader.store_lock(), last_closed);
                self.signal.wake();
            }
        }
    }

    /// Reports that this member's log is durable up to `index`. The engine persists nothing beyond
    /// it, because after a crash it would be ahead of the log.
    pub fn log_durable(&mut self, index: u64) {
        let before = self.reader.gauges().log_durable.fetch_max(index, Ordering::AcqRel);
        if before < index {
            self.signal.wake();
        }
    }

    /// The last persisted index, or 0 without an engine. The log may be purged only up to it.
    #[must_use]
    pub fn durable_index(&self) -> u64 {
        self.reader.durable_index()
    }

    /// Does one slice of the engine's work, unless the [writer](WriteHandle::take_writer) is taken.
    ///
    /// # Errors
    /// See [`EngineWriter::step`].
    pub fn engine_step(&mut self, now_ms: u64) -> Result<StepResult, EngineError> {
        self.writer.as_mut().map_or(Ok(StepResult::Idle), |writer| writer.step(now_ms))
    }

    /// Takes the engine's writer, if any, to run it elsewhere.
    pub fn take_writer(&mut self) -> Option<EngineWriter> {
        self.writer.take()
    }

    pub(crate) fn signal(&self) -> Arc<Signal> {
        Arc::clone(&self.signal)
    }

    fn assert_not_installing(&self) {
        assert!(!self.reader.staging().is_finishing(), "machine invariant 3");
    }
}

impl CompactionProgress {
    /// The unfinished compaction of an installed state.
    pub(crate) fn due(meta: &Meta) -> CompactionProgress {
        match meta.compact_scheduled {
            Some(revision) if meta.compact_finished != Some(revision) => {
                CompactionProgress::From(revision, None)
            }
            _ => CompactionProgress::Nothing,
        }
    }

    /// Closes the open batch, and removes some of the versions that the last compaction does not
    /// keep.
    fn advance(&mut self, store: &mut Store) {
        // Hash invariant 1. Not sliced, since a store without an engine is small.
        while let Some(hash) = hash_of_compaction(store) {
            store.hashes_mut().remember(hash);
        }
        if let Some(revision) = store.open().compacted() {
            *self = CompactionProgress::From(revision, None);
        }
        store.close();
        if let CompactionProgress::From(revision, start) = self
            && !store.pins.delay_compaction()
        {
            let next = store.forget(
                *revision,
                start.as_ref(),
                FORGET_KEYS,
                SLICE_VERSIONS,
                &mut Vec::new(),
            );
            *self = match next {
                Some(key) => CompactionProgress::From(*revision, Some(key)),
                None => CompactionProgress::Nothing,
            };
        }
    }
}
