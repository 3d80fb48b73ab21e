//! Writes batches to the engine, without a thread or a clock.
//!
//! Each [`EngineWriter::step`] does one slice of work, so that a compaction, a checkpoint or a
//! defragmentation never keeps batches waiting for long. The transaction is committed once enough
//! bytes have accumulated, or after some time.
//!
//! Invariants:
//! 1. The engine receives a batch only once the log holds its last entry durably.
//! 2. A commit contains a prefix of the log: all effects up to one index, and none after it.
//! 3. A row is removed only by the transaction that records the compaction, or by a later one.
//! 4. One transaction installs a snapshot, after it was staged durably and its table read back.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use redb::StorageBackend;

use super::Options;
use super::checkpoint::Checkpointer;
use super::defragment::Defragmenter;
use super::read_handle::ReadHandle;
use super::stage::Stage;
use crate::auth::Auth;
use crate::data::row::{ROW_CRC_BYTES, RowKey};
use crate::engine::redb_engine::RedbEngine;
use crate::engine::value_log::ValueLog;
use crate::engine::{Engine, EngineError, Meta, Table, Transaction, Unavailable, pointer_cache};
use crate::store::Store;
use crate::store::effects::{Batch, MetadataChange, Row};
use crate::store::hash::CompactionHash;
use crate::store::history::History;
use crate::store::sweep::Sweep;

/// The most rows written in one step, so that other tasks on this processor do not wait long.
const SLICE_ROWS: usize = 512;

/// Rows are written to the transaction once this many bytes wait, rather than one by one.
const SLICE_BYTES: usize = 64 << 10;

/// The longest pause between two steps while rows wait, in milliseconds. They are then written in
/// small slices, and not all just before the commit.
const SLICE_WAIT_MS: u64 = 100;

/// For each slice of rows that is committed, a compaction gets at least this many slices before the
/// next batch, so it ends under any load.
const SWEEP_PACE_MIN: usize = 4;

/// A compaction hashes all rows and visits all keys, however few it removes. If compactions come
/// faster than they end, the history would grow until the quota stops the writes. So the pace
/// doubles whenever one overtakes another, up to this number, and halves whenever one ends.
const SWEEP_PACE_MAX: usize = 64;

/// Rows count as large from this mean size on. They put little into the engine's pages, so a commit
/// takes more of them.
pub(super) const LARGE_ROW_BYTES: usize = 1 << 10;
/// Large rows count their bytes divided by this number towards a commit.
const LARGE_ROW_FACTOR: usize = 4;

/// How long a compaction waits for deferred responses before it removes the versions that they
/// need, in milliseconds. Only a client that leaves earlier responses unread takes that long, and
/// it must not keep the store from freeing space.
pub const PIN_MS_MAX: u64 = 30_000;

/// The result of [`EngineWriter::step`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StepResult {
    /// There is more to do at once.
    More,
    /// Nothing to do for this many milliseconds.
    Wait(u64),
    /// Nothing to do until a batch ends or becomes durable in the log.
    Idle,
}

/// Writes batches to the engine.
pub struct EngineWriter {
    pub(crate) reader: ReadHandle,
    pub(crate) engine: Arc<dyn Engine>,
    /// The engine's file, kept so that it can be read after the engine has failed.
    pub(crate) file: Arc<dyn StorageBackend>,
    pub(crate) log: Arc<ValueLog>,
    /// Whether the engine has failed, and is not open again yet.
    pub(crate) is_closed: bool,
    pub(crate) options: Options,
    /// The metadata of the last commit.
    pub(crate) durable: Meta,
    /// The metadata that the open transaction will commit.
    pub(crate) next: Meta,
    transaction: Option<OpenTransaction>,
    /// When the oldest uncommitted work was first seen, by the caller's clock.
    since_ms: Option<u64>,
    /// The compaction in progress.
    pub(crate) sweep: Option<Sweep>,
    /// The slices of compaction that come before the next batch.
    sweep_slices_owed: usize,
    /// From [`SWEEP_PACE_MIN`] to [`SWEEP_PACE_MAX`].
    sweep_pace: usize,
    /// Since when a compaction has waited for deferred responses.
    pinned_since_ms: Option<u64>,
    /// The hash that is being computed before a compaction removes rows.
    hashing: Option<CompactionHash>,
    pub(crate) stage: Stage,
    pub(crate) defragmenter: Defragmenter,
    pub(crate) checkpointer: Checkpointer,
}

impl std::fmt::Debug for EngineWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EngineWriter").finish_non_exhaustive()
    }
}

/// The open transaction, with what is needed to repeat it after a failure.
pub(crate) struct OpenTransaction {
    /// The engine's transaction; `None` once it has failed.
    transaction: Option<Box<dyn Transaction>>,
    /// The batches in it, which are a prefix of the queue. The last may be partly written.
    batches: Vec<Arc<Batch>>,
    /// What is written next of the last batch.
    part: Part,
    /// What it counts towards [`Options::commit_bytes`].
    pub(crate) bytes: usize,
    /// The rows that it removes, in case it must be repeated.
    removed: Vec<RowKey>,
    removed_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    /// The rows from this position on.
    Rows(usize),
    /// The changes of metadata.
    Metadata,
    Done,
}

/// The waiting batches that the log allows to write (invariant 1).
struct Ready {
    first: Option<Arc<Batch>>,
    bytes: usize,
    /// What they count towards [`Options::commit_bytes`].
    weight: usize,
    has_compaction: bool,
}

impl EngineWriter {
    pub(crate) fn new(
        reader: ReadHandle,
        engine: Arc<dyn Engine>,
        file: Arc<dyn StorageBackend>,
        log: Arc<ValueLog>,
        options: Options,
    ) -> EngineWriter {
        EngineWriter {
            reader,
            engine,
            file,
            log,
            is_closed: false,
            options,
            next: Meta::default(),
            sweep: None,
            sweep_slices_owed: 0,
            sweep_pace: SWEEP_PACE_MIN,
            pinned_since_ms: None,
            hashing: None,
            durable: Meta::default(),
            transaction: None,
            since_ms: None,
            stage: Stage::Nothing,
            defragmenter: Defragmenter::default(),
            checkpointer: Checkpointer::default(),
        }
    }

    /// Does one slice of work. `now_ms` must be monotonic.
    ///
    /// # Errors
    /// After [`EngineError::NoSpace`], call [`EngineWriter::reopen`]. After any other error, the
    /// member must stop.
    pub fn step(&mut self, now_ms: u64) -> Result<StepResult, EngineError> {
        self.work(now_ms).inspect_err(|error| self.log.checkpoints.remove_if_suspect(error))
    }

    /// Does the most urgent slice of work. A batch that is partly written and a snapshot come
    /// first, then what is owed to a defragmentation or a compaction, then new batches and the
    /// commit. Background work takes the time that is left.
    fn work(&mut self, now_ms: u64) -> Result<StepResult, EngineError> {
        if self.append_slice()? || self.stage_slice()? || self.defragment_before_batch(now_ms)? {
            return Ok(StepResult::More);
        }
        self.expire_pins(now_ms);
        let Ready { first, bytes: ready_bytes, weight, has_compaction } = self.ready();
        let is_busy = self.is_open() || self.is_sweeping() || self.has_checkpoint_work();
        if first.is_none() && !is_busy {
            self.since_ms = None;
            return Ok(match self.defragment_slice()? {
                true => StepResult::More,
                false if self.defragmenter.is_waiting() => StepResult::Wait(SLICE_WAIT_MS),
                false => StepResult::Idle,
            });
        }
        let waited_ms = now_ms.saturating_sub(*self.since_ms.get_or_insert(now_ms));
        let open_bytes = self.transaction.as_ref().map_or(0, |open| open.bytes);
        let full = open_bytes >= self.options.commit_bytes;
        if !full && self.sweep_slices_owed > 0 {
            self.sweep_slices_owed -= 1;
            if self.sweep_slice()? {
                return Ok(StepResult::More);
            }
            self.sweep_slices_owed = 0;
        }
        // A finished compaction is committed at once: only then does its space count as free for
        // the quota.
        let due = full
            || self.next.compact_finished != self.durable.compact_finished
            || open_bytes + weight >= self.options.commit_bytes
            || waited_ms >= self.options.commit_after_ms
            || self.durable.applied < self.reader.gauges().wanted.load(Ordering::Acquire)
            || self.checkpointer.awaits_commit()
            || self.defragment_awaits_commit(now_ms);
        if let Some(batch) = first
            && !full
            && (due || has_compaction || ready_bytes >= SLICE_BYTES)
        {
            self.add_batch(batch)?;
            return Ok(StepResult::More);
        }
        if due && self.transaction.is_some() {
            self.commit()?;
            return Ok(StepResult::More);
        }
        if self.sweep_slice()? || self.defragment_slice()? {
            return Ok(StepResult::More);
        }
        // Without a commit to wait for, only pins can keep the writer from its work.
        let left_ms = match self.options.commit_after_ms.saturating_sub(waited_ms) {
            0 if self.pinned_since_ms.is_some() => SLICE_WAIT_MS,
            left_ms => left_ms,
        };
        Ok(StepResult::Wait(left_ms.clamp(1, SLICE_WAIT_MS)))
    }

    /// Ends a compaction's wait for deferred responses after [`PIN_MS_MAX`].
    fn expire_pins(&mut self, now_ms: u64) {
        if !self.is_sweeping() || !self.reader.read().store().pins.delay_compaction() {
            self.pinned_since_ms = None;
        } else if now_ms - *self.pinned_since_ms.get_or_insert(now_ms) >= PIN_MS_MAX {
            self.pinned_since_ms = None;
            self.reader.write().pins.release_overtaken();
        }
    }

    /// Commits all that the log allows, and completes any compaction that waits for no deferred
    /// response.
    ///
    /// # Errors
    /// As [`EngineWriter::step`].
    pub fn flush(&mut self) -> Result<(), EngineError> {
        loop {
            self.finish()?;
            while self.sweep_slice()? {}
            if self.transaction.is_none() {
                return Ok(());
            }
        }
    }

    /// Like [`EngineWriter::flush`], but leaves a compaction to the next start. Both abandon a
    /// defragmentation.
    ///
    /// # Errors
    /// As [`EngineWriter::step`].
    pub fn finish(&mut self) -> Result<(), EngineError> {
        self.abandon_copy();
        loop {
            while self.append_slice()? {}
            match self.ready().first {
                Some(batch) => self.add_batch(batch)?,
                None if self.transaction.is_some() => self.commit()?,
                None => return Ok(()),
            }
        }
    }

    /// Closes a failed engine. Its file serves reads until it is reopened.
    pub fn close(&mut self) {
        // If only the value log is full, redb would commit as it closes, and hide a failed sync.
        self.engine.discard();
        if let Some(open) = &mut self.transaction {
            open.transaction = None;
        }
        // It holds a reference to the engine.
        self.hashing = None;
        self.is_closed = true;
        self.abandon_checkpoint();
        self.fail_defragmentation(EngineError::NoSpace("the store cannot commit".to_owned()));
        let reader = self.reader.clone();
        reader.gauges().no_space.store(true, Ordering::Relaxed);
        let mut store = reader.write();
        // Drop the engine before opening the file for reading.
        self.set_engine(&mut store, Arc::new(Unavailable));
        self.reopen_read_only(&mut store);
    }

    /// Resumes after [`close`](EngineWriter::close), and rewrites what was not committed.
    ///
    /// # Errors
    /// The file cannot be opened or is not this writer's. [`EngineError::NoSpace`] can be retried.
    pub fn reopen(&mut self, backend: Box<dyn StorageBackend>) -> Result<(), EngineError> {
        let reader = self.reader.clone();
        let mut store = reader.write();
        // export invariant 3
        let is_exported = Arc::strong_count(&reader.gauges().read_only_exports) > 1;
        reader.gauges().awaits_exports.store(is_exported, Ordering::Relaxed);
        if is_exported {
            return Err(EngineError::NoSpace("a backup still reads the file".to_owned()));
        }
        self.file = Arc::from(backend);
        // Drop the read-only engine before the file is written again.
        self.set_engine(&mut store, Arc::new(Unavailable));
        match RedbEngine::open_unchecked(Arc::clone(&self.file), Arc::clone(&self.log)) {
            Ok(engine) => self.set_engine(&mut store, Arc::new(engine)),
            Err(error) => {
                self.reopen_read_only(&mut store);
                return Err(error);
            }
        }
        drop(store);
        self.is_closed = false;
        let found = self.engine.snapshot()?.commits()?;
        let was_committed = self.transaction.is_some() && found == self.durable.commits + 1;
        if !was_committed && found != self.durable.commits {
            return Err(EngineError::Meta(format!(
                "they count {found} commits where {} are expected",
                self.durable.commits
            )));
        }
        // The lost transaction has ended with the old engine.
        self.engine.remove_unused_segments();
        if self.stage_reopened(was_committed) {
            return Ok(());
        }
        match self.transaction.take() {
            Some(open) if was_committed => self.committed(open.batches, open.removed_bytes),
            Some(open) => self.redo_transaction(open.removed),
            None => {}
        }
        Ok(())
    }

    /// Gives the readers a read-only engine, if the file can be opened that way.
    fn reopen_read_only(&mut self, store: &mut Store) {
        let opened = RedbEngine::open_read_only(Arc::clone(&self.file), Arc::clone(&self.log));
        if let Ok(read_only) = opened.map_err(|error| self.reader.fail(error)) {
            self.set_engine(store, Arc::new(read_only));
        }
    }

    /// Replaces the engine of both the writer and the readers.
    pub(crate) fn set_engine(&mut self, store: &mut Store, engine: Arc<dyn Engine>) {
        if let History::Engine { engine: of_readers, .. } = store.history_mut() {
            *of_readers = Arc::clone(&engine);
        }
        self.engine = engine;
    }

    /// Prepares to redo a lost transaction. Its batches are still queued. The rows that it removed
    /// are back in the engine but not in the index, so the compaction must be given them again.
    fn redo_transaction(&mut self, removed: Vec<RowKey>) {
        let scheduled = self.next.compact_scheduled;
        let finished = self.next.compact_finished != self.durable.compact_finished;
        self.next = self.durable.clone();
        if let Some(revision) = scheduled
            && (finished || !removed.is_empty())
        {
            match &mut self.sweep {
                Some(sweep) => sweep.put_back(removed),
                None => self.sweep = Some(Sweep::redo(revision, removed)),
            }
        }
    }

    fn ready(&self) -> Ready {
        let log_durable = self.reader.gauges().log_durable.load(Ordering::Acquire);
        let taken = self.transaction.as_ref().map_or(0, |open| open.batches.len());
        let guard = self.reader.read();
        let waiting = guard.waiting_batches().skip(taken);
        let mut ready = Ready { first: None, bytes: 0, weight: 0, has_compaction: false };
        for batch in waiting.take_while(|batch| batch.applied <= log_durable) {
            ready.bytes += batch.bytes();
            ready.weight += self.weight(batch);
            ready.has_compaction |= batch
                .metadata_changes
                .iter()
                .any(|change| matches!(change, MetadataChange::Compacted(_)));
            ready.first.get_or_insert_with(|| Arc::clone(batch));
        }
        ready
    }

    /// What a batch counts towards `commit_bytes`. Large rows count less, but only if a commit is
    /// then still due well below the lag's limit.
    fn weight(&self, batch: &Batch) -> usize {
        let Options { commit_bytes, engine_lag_bytes_max, .. } = self.options;
        let has_room = commit_bytes as u64 <= engine_lag_bytes_max / (2 * LARGE_ROW_FACTOR as u64);
        let is_large = batch.row_bytes() as usize > LARGE_ROW_BYTES * batch.len();
        let is_light = has_room && is_large;
        batch.bytes() / if is_light { LARGE_ROW_FACTOR } else { 1 }
    }

    /// The open transaction, which is begun if necessary.
    pub(crate) fn open(&mut self) -> Result<&mut OpenTransaction, EngineError> {
        if self.transaction.is_none() {
            self.transaction = Some(OpenTransaction {
                transaction: Some(self.engine.begin()?),
                batches: Vec::new(),
                part: Part::Done,
                bytes: 0,
                removed: Vec::new(),
                removed_bytes: 0,
            });
        }
        Ok(self.transaction.as_mut().expect("writer: the transaction was just begun"))
    }

    /// Adds the next batch to the transaction. Later steps write it.
    fn add_batch(&mut self, batch: Arc<Batch>) -> Result<(), EngineError> {
        assert!(self.next.applied <= batch.applied, "writer invariant 2");
        let weight = self.weight(&batch);
        let open = self.open()?;
        assert!(open.part == Part::Done, "writer invariant 2");
        open.part = Part::Rows(0);
        open.bytes += weight;
        open.batches.push(batch);
        Ok(())
    }

    /// Writes the next part of the last batch. Returns whether there was one.
    fn append_slice(&mut self) -> Result<bool, EngineError> {
        let Some(open) = &mut self.transaction else {
            return Ok(false);
        };
        let Some(batch) = open.batches.last().map(Arc::clone) else {
            return Ok(false);
        };
        match open.part {
            Part::Rows(start) => {
                let rows = read_slice(&self.reader, &batch, start)?;
                let end = start + rows.len();
                if start < end {
                    let sealed = &mut rows.iter().map(|(row_key, sealed)| (*row_key, &**sealed));
                    open.live()?.append(Table::Rows, sealed)?;
                    for (row_key, sealed) in &rows {
                        self.next.stats.add(sealed);
                        let bytes = row_key.as_bytes().len() + sealed.len() - ROW_CRC_BYTES;
                        self.next.row_bytes += bytes as u64;
                    }
                    self.checkpointer.changed_rows += (end - start) as u64;
                }
                open.part = if end == batch.len() { Part::Metadata } else { Part::Rows(end) };
            }
            Part::Metadata => {
                self.write_metadata(&batch)?;
                self.open()?.part = Part::Done;
            }
            Part::Done => return Ok(false),
        }
        Ok(true)
    }

    /// Writes what a batch changes apart from its rows, once these are written.
    fn write_metadata(&mut self, batch: &Batch) -> Result<(), EngineError> {
        for change in &batch.metadata_changes {
            match change {
                MetadataChange::Member(member) => self.open()?.live()?.set_member(member)?,
                MetadataChange::MemberRemoved(id) => self.open()?.live()?.remove_member(*id)?,
                MetadataChange::Raised(alarm) => self.open()?.live()?.set_alarm(*alarm, true)?,
                MetadataChange::Cleared(alarm) => self.open()?.live()?.set_alarm(*alarm, false)?,
                MetadataChange::Lineage(lineage) => self.next.lineage = lineage.clone(),
                // Together, below.
                MetadataChange::Lease(_) | MetadataChange::LeaseGone(_) => {}
                MetadataChange::Auth(row) => self.open()?.live()?.set_auth(row)?,
                MetadataChange::Compacted(revision) => {
                    if self.is_sweeping() {
                        self.sweep_pace = SWEEP_PACE_MAX.min(2 * self.sweep_pace);
                    }
                    self.next.compact_scheduled = Some(*revision);
                    self.sweep.get_or_insert_with(|| Sweep::new(*revision)).raise(*revision);
                }
            }
        }
        batch.quota_changes.iter().for_each(|change| self.next.quotas.apply(change));
        let leases = batch.leases();
        if !leases.is_empty() {
            self.open()?.live()?.set_leases(&leases)?;
        }
        self.next.applied = batch.applied;
        self.next.record = batch.record.clone();
        self.next.revision = batch.revision;
        self.next.key_hash = batch.key_hash;
        self.next.deletions = batch.deletions.clone();
        Ok(())
    }

    /// Does one slice of a checkpoint, or else of a compaction: first its hash, then the walk over
    /// the keys and the removal of rows. Returns whether it did any work.
    fn sweep_slice(&mut self) -> Result<bool, EngineError> {
        if self.checkpoint_slice()? {
            return Ok(true);
        }
        // checkpoint invariant 1, defragment invariant 1
        if self.checkpointer.is_busy() || self.defragmenter.is_copying() {
            return Ok(false);
        }
        // Invariant 3: after a failure, the compaction's batch must be rewritten first.
        let scheduled = self.next.compact_scheduled;
        let is_scheduled = |sweep: &Sweep| scheduled.is_some_and(|at| at >= sweep.revision());
        if !self.sweep.as_ref().is_some_and(is_scheduled) {
            return Ok(false);
        }
        if self.hash_slice()? {
            return Ok(true);
        }
        self.drop_overtaken_checkpoint();
        let mut sweep = self.sweep.take().expect("writer: there is a compaction");
        if sweep.is_done() {
            let revision = sweep.revision();
            self.sweep = Some(sweep);
            self.open()?;
            self.sweep = None;
            self.next.compact_finished = Some(revision);
            self.sweep_pace = SWEEP_PACE_MIN.max(self.sweep_pace / 2);
            return Ok(true);
        }
        let rows = sweep.rows();
        let done = if rows.is_empty() {
            let mut store = self.reader.write();
            let is_free = !store.pins.delay_compaction();
            if is_free {
                sweep.visit_keys(&mut store);
            }
            Ok(is_free)
        } else {
            self.remove(&rows).map(|()| sweep.removed(rows.len())).map(|()| true)
        };
        self.sweep = Some(sweep);
        done
    }

    /// Does one slice of a compaction's hash. Returns whether one was due.
    fn hash_slice(&mut self) -> Result<bool, EngineError> {
        if self.hashing.is_none() {
            self.hashing = CompactionHash::begin(self.reader.read().store());
        }
        let Some(hashing) = &mut self.hashing else { return Ok(false) };
        if let Some(hash) = hashing.step(self.reader.store_lock())? {
            self.hashing = None;
            self.reader.write().hashes_mut().remember(hash);
        }
        Ok(true)
    }

    /// Removes compacted rows in the open transaction.
    fn remove(&mut self, rows: &[RowKey]) -> Result<(), EngineError> {
        let compacted = self.checkpointer.compacted;
        let open = self.open()?;
        let removed = open.live()?.remove(Table::Rows, rows, compacted)?;
        open.bytes += removed.table_bytes;
        open.removed_bytes += removed.bytes;
        open.removed.extend_from_slice(rows);
        self.next.stats.remove(removed.stats);
        self.next.row_bytes -= removed.bytes;
        // Not for rows that were removed before the start.
        if removed.stats.rows == rows.len() as u64 {
            self.defragmenter.note_removed(rows, removed.bytes);
        }
        self.checkpointer.changed_rows += rows.len() as u64;
        Ok(())
    }

    pub(crate) fn is_open(&self) -> bool {
        self.transaction.is_some()
    }

    pub(crate) fn is_sweeping(&self) -> bool {
        self.sweep.is_some()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.transaction.as_ref().is_some_and(|open| open.bytes >= self.options.commit_bytes)
    }

    /// Continues from a recovered or installed state, and discards all work on the previous one.
    pub(crate) fn begin_from(&mut self, meta: &Meta, checkpointer: Checkpointer) {
        self.transaction = None;
        self.since_ms = None;
        self.sweep = checkpointer.compacted.map(Sweep::new).or_else(|| Sweep::due(meta));
        self.checkpointer = checkpointer;
        self.hashing = None;
        self.durable = Meta { leases: Vec::new(), auth: Auth::default(), ..meta.clone() };
        self.next = self.durable.clone();
    }

    /// Lets the limit of the pointer cache follow the size of the index.
    pub(crate) fn limit_pointer_cache(&self) {
        let bytes_max = pointer_cache::limit_beside(self.reader.read().store().index_bytes());
        self.log.pointer_cache_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    pub(crate) fn commit(&mut self) -> Result<(), EngineError> {
        self.limit_pointer_cache();
        self.next.commits = self.durable.commits + 1;
        let open = self.transaction.as_mut().expect("writer: there is a transaction to commit");
        assert!(open.part == Part::Done, "writer invariant 2");
        open.live()?.set_meta(&self.next)?;
        self.commit_open()?;
        let open = self.transaction.take().expect("writer: there is a transaction to commit");
        self.committed(open.batches, open.removed_bytes);
        Ok(())
    }

    /// Commits the engine's transaction. After a failure, the commit count of the reopened file
    /// tells whether it took effect.
    pub(crate) fn commit_open(&mut self) -> Result<(), EngineError> {
        let transaction = self.open()?.transaction.take().ok_or(EngineError::Unavailable)?;
        transaction.commit()
    }

    /// Releases the committed batches, publishes the durable index, and removes unused files.
    fn committed(&mut self, batches: Vec<Arc<Batch>>, removed_bytes: u64) {
        self.durable = self.next.clone();
        self.since_ms = None;
        let rows: usize = batches.iter().map(|batch| batch.len()).sum();
        self.sweep_slices_owed =
            self.sweep_slices_owed.max(self.sweep_pace * rows.div_ceil(SLICE_ROWS));
        let gone = self.reader.write().release(batches.len(), removed_bytes);
        let bytes: usize = gone.iter().map(|batch| batch.bytes()).sum();
        let gauges = self.reader.gauges();
        gauges.lag_bytes.fetch_sub(bytes as u64, Ordering::Relaxed);
        gauges.durable.store(self.durable.applied, Ordering::Release);
        gauges.no_space.store(false, Ordering::Relaxed);
        if !self.is_sweeping() {
            self.checkpointer.compacted = None;
        }
        self.checkpointer.is_paused = false;
        self.remove_unused_checkpoints();
        self.remove_unused_segments();
        self.measure_fragmentation(bytes);
    }

    /// Removes unused segments of the value log, except while uncommitted rows may point into them.
    pub(crate) fn remove_unused_segments(&self) {
        if !self.is_open() && !self.is_closed && !self.defragmenter.is_copying() {
            self.engine.remove_unused_segments();
        }
    }
}

type SealedRow<'a> = (RowKey, Cow<'a, [u8]>);

/// The sealed rows of the slice that begins at position `start`. The slice ends early once it has
/// read [`SLICE_BYTES`] for copies.
fn read_slice<'a>(
    reader: &ReadHandle,
    batch: &'a Batch,
    start: usize,
) -> Result<Vec<SealedRow<'a>>, EngineError> {
    let snapshot = batch.has_copies().then(|| reader.read().store().history().snapshot());
    let snapshot = snapshot.transpose()?;
    let positions = start..batch.len().min(start + SLICE_ROWS);
    let (mut rows, mut read_bytes) = (Vec::with_capacity(positions.len()), 0);
    for (row_key, row) in positions.map(|at| batch.row(at)) {
        if read_bytes >= SLICE_BYTES {
            break;
        }
        if let Row::Copy(copy) = row {
            read_bytes += copy.sealed_bytes;
        }
        rows.push((row_key, row.read(snapshot.as_deref())?));
    }
    Ok(rows)
}

impl OpenTransaction {
    /// The engine's transaction, unless it has failed.
    pub(crate) fn live(&mut self) -> Result<&mut dyn Transaction, EngineError> {
        match &mut self.transaction {
            Some(transaction) => Ok(transaction.as_mut()),
            None => Err(EngineError::Unavailable),
        }
    }
}
