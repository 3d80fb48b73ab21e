//! The writer's side of the state machine: apply, batches, recovery. It knows nothing of consensus.
//!
//! Invariants:
//! 1. Indexes never fall, and no entry at or below the recovered index is applied again. Only a
//!    state that is installed from another member starts at another index.
//! 2. The write lock is taken once for a run of commands.
//! 3. No command is applied while such a state is being installed.

pub(crate) mod defragment;
pub(crate) mod export;
mod hash_kv;
mod keys_examined;
pub(crate) mod read_handle;
pub(crate) mod restoring;
pub(crate) mod runtime;
pub(crate) mod scrub;
mod signal;
pub(crate) mod slices;
mod stage;
pub(crate) mod writer;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use redb::StorageBackend;

use crate::auth::Auth;
use crate::data::command::{CommittedCommand, DecodeError};
use crate::data::reply::ApplyResult;
use crate::engine::file::Replacement;
use crate::engine::guard::guarded;
use crate::engine::redb_engine::RedbEngine;
use crate::engine::{Engine, EngineError, Meta, Next, Table};
use crate::store::Store;
use crate::store::hash::hash_of_compaction;
use crate::store::history::History;
use crate::store::rebuild::Rebuild;
use crate::store::sweep::SLICE_NAMES;
use crate::store::value_cache::ValueCache;
use crate::watch::EVENT_LOG_BYTES_MAX;
use read_handle::ReadHandle;
use scrub::Scrub;
use signal::Signal;
use writer::{EngineWriter, StepResult};

/// How many keys a state machine without an engine visits for a compaction with every batch. Small,
/// so that no batch is delayed.
const FORGET_KEYS: usize = 1024;

/// The smallest budget for [`Options::within`], in bytes.
pub const MEMORY_BUDGET_MIN: u64 = 64 << 20;

/// The engine's pages: its cache, an open transaction, and the same for a defragmentation.
const ENGINE_BYTES: u64 = 12 << 20;

/// The batches that wait for the engine get this part of a budget.
const LAG_PART: u64 = 4;

/// When the engine commits and defragments, and how much memory the store uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// A commit is due once this many bytes of effects wait. 2 MiB: a commit takes a few
    /// milliseconds to sync, which are then shared by some five thousand small rows. Waiting
    /// effects take memory twice, here and in the engine's pages.
    pub commit_bytes: usize,
    /// A commit is due once an effect has waited this long. 2 s: limits how much a restart replays,
    /// and how far the purge of the log lags.
    pub commit_after_ms: u64,
    /// Above this many waiting bytes, proposals should be rejected as *busy*. 256 MiB: the memory
    /// that is granted to a disk that lags.
    pub engine_lag_bytes_max: u64,
    /// The file is defragmented without a request once compactions have removed half of its rows,
    /// and at least this many bytes. 8 MiB: less is not worth a copy.
    pub defragment_bytes_min: u64,
    /// How long that must have been so. 30 s: a busy store soon uses the space again.
    pub defragment_after_ms: u64,
    /// The memory for the keys' newest values, in bytes. The others are read from the engine.
    pub value_cache_bytes: u64,
    /// Shorter values always stay in memory and do not count. 128: evicting one would save less
    /// than its key takes in the index.
    pub evicted_value_bytes_min: usize,
}

impl Options {
    /// The defaults, as a constant.
    pub const DEFAULT: Options = Options {
        commit_bytes: 2 << 20,
        commit_after_ms: 2_000,
        engine_lag_bytes_max: 256 << 20,
        defragment_bytes_min: 8 << 20,
        defragment_after_ms: 30_000,
        value_cache_bytes: 512 << 20,
        evicted_value_bytes_min: 128,
    };

    /// The defaults, with `budget` bytes for values, waiting batches, recent events and the
    /// engine's pages together. The index of the keys is not part of it.
    ///
    /// # Panics
    /// If the budget is below [`MEMORY_BUDGET_MIN`].
    #[must_use]
    pub fn within(budget: u64) -> Options {
        assert!(MEMORY_BUDGET_MIN <= budget, "the memory budget is too small");
        let engine_lag_bytes_max = (budget / LAG_PART).min(Options::DEFAULT.engine_lag_bytes_max);
        let others = engine_lag_bytes_max + EVENT_LOG_BYTES_MAX as u64 + ENGINE_BYTES;
        Options { engine_lag_bytes_max, value_cache_bytes: budget - others, ..Options::DEFAULT }
    }
}

impl Default for Options {
    fn default() -> Options {
        Options::DEFAULT
    }
}

/// An entry that cannot be applied, because this build does not know its command. The member must
/// stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ApplyError {
    /// The entry.
    pub index: u64,
    /// What is wrong with it.
    pub error: DecodeError,
}

impl std::fmt::Display for ApplyError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the entry {} cannot be applied: {}", self.index, self.error)
    }
}

impl std::error::Error for ApplyError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.error)
    }
}

/// The state machine for its single writer.
pub struct WriteHandle {
    pub(crate) reader: ReadHandle,
    pub(crate) signal: Arc<Signal>,
    pub(crate) recovered: Option<Bytes>,
    pub(crate) applied: u64,
    pub(crate) keeping: Keeping,
    lag_bytes_max: u64,
    writer: Option<EngineWriter>,
}

impl std::fmt::Debug for WriteHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriteHandle").field("applied", &self.applied).finish_non_exhaustive()
    }
}

/// Where superseded versions are kept, and so what removes them.
pub(crate) enum Keeping {
    /// In memory. The state machine removes them itself, and keeps the record of the last batch.
    Memory { forgetting: Forgetting, record: Bytes, ended: u64 },
    /// In the engine, whose writer removes them.
    Engine,
}

/// The progress of a compaction without an engine.
pub(crate) enum Forgetting {
    Nothing,
    From(i64, Option<Bytes>),
}

impl WriteHandle {
    /// Opens the state machine over a file or, without one, in memory.
    ///
    /// # Errors
    /// The file cannot be read, is corrupt, or has a format that this build does not know. After
    /// [corruption](EngineError::is_corruption), a member that has peers can [set the file
    /// aside](crate::rename_corrupt_file) and open a new one, to be filled by a
    /// [snapshot](WriteHandle::restore).
    pub fn open(
        backend: Option<Box<dyn StorageBackend>>,
        options: Options,
    ) -> Result<WriteHandle, EngineError> {
        let Some(backend) = backend else {
            let reader = ReadHandle::new(Store::new(History::Memory(BTreeMap::new())));
            return Ok(WriteHandle::new(reader, options, None, None));
        };
        let file: Arc<dyn StorageBackend> = Arc::from(backend);
        let engine: Arc<dyn Engine> = Arc::new(RedbEngine::open(Arc::clone(&file))?);
        let history = History::Engine { engine: Arc::clone(&engine), queue: VecDeque::new() };
        let cache = ValueCache::new(options.value_cache_bytes, options.evicted_value_bytes_min);
        let rebuild = Rebuild::new(history).with_cache(cache);
        // Corruption can also leave valid rows that contradict each other, which break the store's
        // own invariants.
        let (store, meta, durable) = guarded(|| restart(rebuild, engine.as_ref()))?;
        let reader = ReadHandle::new(store);
        reader.gauges().durable.store(durable.applied, Ordering::Release);
        let writer = EngineWriter::new(reader.clone(), engine, file, options, durable);
        Ok(WriteHandle::new(reader, options, meta, Some(writer)))
    }

    fn new(
        reader: ReadHandle,
        options: Options,
        meta: Option<Meta>,
        writer: Option<EngineWriter>,
    ) -> WriteHandle {
        let keeping = match writer {
            None => {
                Keeping::Memory { forgetting: Forgetting::Nothing, record: Bytes::new(), ended: 0 }
            }
            Some(_) => Keeping::Engine,
        };
        WriteHandle {
            signal: Arc::clone(reader.signal()),
            reader,
            applied: meta.as_ref().map_or(0, |meta| meta.applied),
            recovered: meta.map(|meta| meta.record),
            keeping,
            lag_bytes_max: options.engine_lag_bytes_max,
            writer,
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

    /// Whether the engine lags so far that nothing more should be applied until it has caught up.
    #[must_use]
    pub fn is_write_stalled(&self) -> bool {
        self.lag_bytes_max < self.reader.engine_lag_bytes()
    }

    /// A handle for readers.
    #[must_use]
    pub fn reader(&self) -> ReadHandle {
        self.reader.clone()
    }

    /// Whether the state machine persists anything.
    #[must_use]
    pub fn has_engine(&self) -> bool {
        matches!(self.keeping, Keeping::Engine)
    }

    /// The record of the last batch that was durable when the state machine was opened.
    #[must_use]
    pub fn recovered(&self) -> Option<Bytes> {
        self.recovered.clone()
    }

    /// Applies committed commands in order.
    ///
    /// # Errors
    /// An entry is not a command that this build knows. Neither this entry nor any later one is
    /// applied, and the member must stop.
    pub fn apply<'a>(
        &mut self,
        entries: impl IntoIterator<Item = CommittedCommand<'a>>,
    ) -> Result<Vec<ApplyResult>, ApplyError> {
        self.refuse_while_finishing();
        let entries = entries.into_iter();
        let mut outcomes = Vec::with_capacity(entries.size_hint().0);
        let mut store = self.reader.write();
        for entry in entries {
            assert!(self.applied < entry.index, "machine invariant 1");
            let outcome = store.apply(&entry);
            outcomes.push(outcome.map_err(|error| ApplyError { index: entry.index, error })?);
            self.applied = entry.index;
        }
        let has_auth_changed = self.reader.gauge_auth(&store);
        drop(store);
        if has_auth_changed {
            self.reader.watch_registry().wake();
        }
        Ok(outcomes)
    }

    /// Applies one command. For several, [`WriteHandle::apply`] takes the lock only once.
    ///
    /// # Errors
    /// As [`WriteHandle::apply`].
    pub fn apply_one(&mut self, entry: CommittedCommand<'_>) -> Result<ApplyResult, ApplyError> {
        let mut outcomes = self.apply([entry])?;
        Ok(outcomes.pop().expect("machine: one entry has one outcome"))
    }

    /// Ends a batch: `applied` is its last index, and `record` the node's record at that index.
    /// With an engine, both are stored in one transaction with the batch's effects, once
    /// [`WriteHandle::log_durable`] has reached `applied`.
    pub fn end_batch(&mut self, applied: u64, record: Bytes) {
        assert!(self.applied <= applied, "machine invariant 1");
        self.refuse_while_finishing();
        self.applied = applied;
        let mut store = self.reader.write();
        match &mut self.keeping {
            Keeping::Memory { forgetting, record: last, ended } => {
                (*last, *ended) = (record, applied);
                forgetting.advance(&mut store);
                let last_closed = store.last_closed();
                drop(store);
                self.reader.watch_registry().moved(self.reader.store_lock(), last_closed);
            }
            Keeping::Engine => {
                let added = store.close_batch(applied, record);
                store.evict();
                let last_closed = store.last_closed();
                drop(store);
                self.reader.watch_registry().moved(self.reader.store_lock(), last_closed);
                self.reader.gauges().lag_bytes.fetch_add(added, Ordering::Relaxed);
                self.signal.wake();
            }
        }
    }

    /// Reports that this member's own log is durable up to `index`.
    pub fn log_durable(&mut self, index: u64) {
        let before = self.reader.gauges().log_durable.fetch_max(index, Ordering::AcqRel);
        if before < index {
            self.signal.wake();
        }
    }

    /// The last index whose batch the engine has persisted; 0 without an engine. The log may be
    /// purged only up to this index.
    #[must_use]
    pub fn durable_index(&self) -> u64 {
        self.reader.durable_index()
    }

    /// Does one slice of the engine's work, for a caller that drives the engine itself and has not
    /// taken the [writer](WriteHandle::take_writer). Without an engine there is nothing to do.
    ///
    /// # Errors
    /// See [`EngineWriter::step`].
    pub fn engine_step(&mut self, now_ms: u64) -> Result<StepResult, EngineError> {
        self.writer.as_mut().map_or(Ok(StepResult::Idle), |writer| writer.step(now_ms))
    }

    /// A walk over the engine's rows that looks for corruption, while commands are applied.
    #[must_use]
    pub fn scrub(&self) -> Scrub {
        Scrub::new(self.reader())
    }

    /// Returns the engine's writer, to be run elsewhere, such as by
    /// [`EngineThread`](crate::EngineThread). `None` without an engine, and from the second call
    /// on.
    pub fn take_writer(&mut self) -> Option<EngineWriter> {
        self.writer.take()
    }

    pub(crate) fn signal(&self) -> Arc<Signal> {
        Arc::clone(&self.signal)
    }

    fn refuse_while_finishing(&self) {
        assert!(!self.reader.staging().is_finishing(), "machine invariant 3");
    }
}

impl Forgetting {
    /// The unfinished compaction of an installed state.
    pub(crate) fn due(meta: &Meta) -> Forgetting {
        match meta.compact_scheduled {
            Some(revision) if meta.compact_finished != Some(revision) => {
                Forgetting::From(revision, None)
            }
            _ => Forgetting::Nothing,
        }
    }

    /// Removes some of the versions that the last compaction does not keep.
    fn advance(&mut self, store: &mut Store) {
        // hash invariant 1. All at once, because a store without an engine is small.
        while let Some(hash) = hash_of_compaction(store) {
            store.hashes_mut().remember(hash);
        }
        if let Some(revision) = store.open().compacted() {
            *self = Forgetting::From(revision, None);
        }
        store.close();
        if let Forgetting::From(revision, start) = self {
            let next =
                store.forget(*revision, start.as_ref(), FORGET_KEYS, SLICE_NAMES, &mut Vec::new());
            *self = match next {
                Some(key) => Forgetting::From(*revision, Some(key)),
                None => Forgetting::Nothing,
            };
        }
    }
}

/// Rebuilds the store from the engine and checks each row. Returns the store, the stored metadata,
/// and the metadata to continue from, which exist even in a new engine.
fn restart(
    mut rebuild: Rebuild,
    engine: &dyn Engine,
) -> Result<(Store, Option<Meta>, Meta), EngineError> {
    let snapshot = engine.snapshot()?;
    let meta = snapshot.meta()?;
    snapshot.rows_after(Table::Rows, None, &mut |row_key, sealed| {
        rebuild.row(row_key, sealed)?;
        Ok(Next::Go)
    })?;
    let Some(meta) = meta else {
        let durable = Meta { commits: snapshot.commits()?, ..Meta::default() };
        return Ok((rebuild.finish_empty()?, None, durable));
    };
    rebuild.check_stats(meta.stats)?;
    let store = rebuild.finish(&meta)?;
    let durable = Meta { leases: Vec::new(), auth: Auth::default(), ..meta };
    Ok((store, Some(durable.clone()), durable))
}
