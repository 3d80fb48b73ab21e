//! Returns unused space to the file system. Compactions free pages inside the engine's file, but
//! the file hardly shrinks, and a segment of the value log stays as long as one row in it is used.
//!
//! So a defragmentation copies the rows into a new file, which replaces the engine's. Of the value
//! log, it copies only the rows in sparse segments. Commands, commits and reads continue meanwhile.
//!
//! ```text
//!  file         ─ commit ─ commit ─ commit ─┐ serves its remaining readers, then is closed
//!                   │ rows    │ rows    │   │ last rows and metadata, commit, rename
//!  replacement  ────▼─────────▼─────────▼───▼─ commit ─ commit ─
//! ```
//!
//! Invariants:
//! 1. No row is removed and no snapshot is installed during a copy. Rows never change, so the copy
//!    only has to follow the end of the table.
//! 2. The replacement gets the file's name only once it durably holds the file's last commit. So a
//!    crash leaves the same state under that name, whether the rename survives or not.
//! 3. The replacement receives no commit of its own before its name is durable.

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use redb::StorageBackend;

use super::read_handle::ReadHandle;
use super::sparse_segments::SparseSegments;
use super::stage::Stage;
use super::writer::EngineWriter;
use crate::data::row::{ROW_KEY_BYTES, RowKey};
use crate::engine::file::Replacement;
use crate::engine::pointer::Stored;
use crate::engine::redb_engine::RedbEngine;
use crate::engine::table_stats::TableStats;
use crate::engine::value_log::{ReadAhead, StoredRow, ValueLog};
use crate::engine::written::FileKind;
use crate::engine::{Engine, EngineError, Meta, Next, Snapshot, Table, Transaction, io_error};
use crate::snapshot::stream::checked;
use crate::store::effects::Batch;

/// A slice of the copy has a commit's bytes divided by this number, so that batches do not wait
/// long.
const SLICES_PER_COMMIT: usize = 8;

/// The copy is committed once it has this many times the bytes of an ordinary commit. Nothing waits
/// for these commits, and each costs syncs.
const COMMITS_JOINED: usize = 4;

/// Bytes copied per byte that the table grows, so that a copy ends under any load.
const COPY_PACE: u64 = 2;

/// A busy member copies at least the bytes that it commits divided by this number. A small share is
/// enough, because new large values need no copy.
const COPY_PART: u64 = 8;

/// Replaces [`COPY_PART`] after large deletions, whose space an operator expects back soon.
const COPY_PART_AFTER_DELETIONS: u64 = 1;

/// While a compaction waits for a copy, its garbage counts towards the quota. So the copy speeds
/// up, at most to the pace of the writes. It aims to end before the store has grown by its size
/// divided by this number, or halfway to its quota.
const GROWTH_PART: u64 = 4;

/// A row takes up to this many times its size in the file, since page sizes are powers of two.
const PAGE_OVERHEAD: u64 = 2;

/// A file without garbage is at most this many times as long as its rows, since it also grows by
/// doubling.
const FILE_OVERHEAD: u64 = 2 * PAGE_OVERHEAD;

/// A segment is sparse, and so is rewritten, if its rows take less than this percentage of it.
const SPARSE_PERCENT: u64 = 50;

/// Replaces [`SPARSE_PERCENT`] in a defragmentation that an operator has requested.
const REQUESTED_SPARSE_PERCENT: u64 = 90;

/// Garbage in the value log may stay while it is below this many times the bytes written during the
/// delay before a copy, and below the quota. Under such writes, compactions free whole segments.
/// This does not hold after large deletions.
const REGROWTH_FACTOR: u64 = 4;

/// The progress of this member's defragmentations.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DefragmentStatus {
    /// Whether rows are being copied.
    pub is_running: bool,
    /// How many have ended, including failures.
    pub ended: u64,
    /// Why the last one failed, if it did.
    pub error: Option<EngineError>,
}

/// A requested defragmentation. Dropping it does not cancel the request.
#[derive(Debug)]
pub struct Defragmentation {
    reader: ReadHandle,
    number: u64,
}

impl ReadHandle {
    /// Requests a defragmentation, which starts once `applied` is persisted and all compacted rows
    /// are removed.
    #[must_use]
    pub fn defragment(&self, applied: u64) -> Defragmentation {
        self.commit_soon(applied);
        let mut requests = self.defragment_requests().lock();
        requests.requested += u64::from(requests.is_supported);
        requests.applied = requests.applied.max(applied);
        let number = requests.requested;
        drop(requests);
        self.signal().wake_always();
        Defragmentation { reader: self.clone(), number }
    }

    /// Covers requested and automatic defragmentations.
    #[must_use]
    pub fn defragment_status(&self) -> DefragmentStatus {
        self.defragment_requests().lock().status.clone()
    }
}

impl Defragmentation {
    /// `None` until it has ended. A store without a [`Replacement`] succeeds at once.
    #[must_use]
    pub fn result(&self) -> Option<Result<(), EngineError>> {
        let requests = self.reader.defragment_requests().lock();
        (self.number <= requests.served).then(|| requests.status.error.clone().map_or(Ok(()), Err))
    }
}

/// What the engine's writer shares with those who request a defragmentation.
#[derive(Default)]
pub(crate) struct DefragmentRequests(Mutex<Requests>);

#[derive(Default)]
struct Requests {
    /// Whether the store has a [`Replacement`].
    is_supported: bool,
    /// The numbers of the last request made and the last one served.
    requested: u64,
    served: u64,
    /// The log index that the engine must persist before the copy starts.
    applied: u64,
    status: DefragmentStatus,
}

impl DefragmentRequests {
    fn lock(&self) -> MutexGuard<'_, Requests> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The writer's state for defragmentation.
#[derive(Default)]
pub(crate) struct Defragmenter {
    replacement: Option<Box<dyn Replacement>>,
    /// The most bytes of rows that the file has had room for.
    peak_bytes: u64,
    /// The file's length when it was last measured.
    file_bytes: u64,
    /// The bytes of rows and pointers in the file, as of the last commit.
    table_bytes: u64,
    /// The bytes committed since `fragmented_since_ms`.
    regrown_bytes: u64,
    /// Whether writes are so heavy that the automatic copy is put off. See [`REGROWTH_FACTOR`].
    is_regrowing: bool,
    /// What compactions have removed since the last copy began, or none was needed.
    removed: RemovedRows,
    /// Whether a copy would free at least as much as it writes.
    is_fragmented: bool,
    /// When the delay before an automatic copy began, by the caller's clock.
    fragmented_since_ms: Option<u64>,
    copy: Option<Copying>,
    /// Replaced engines that still have readers. Closing one would fail their reads.
    retired: Vec<Arc<dyn Engine>>,
}

#[derive(Default)]
struct RemovedRows {
    values: u64,
    deletions: u64,
    bytes: u64,
}

impl RemovedRows {
    /// Estimates the garbage that deletions have left, as opposed to overwrites.
    fn deleted_bytes(&self) -> u64 {
        self.bytes / self.values.max(1) * self.deletions
    }
}

/// A defragmentation in progress.
struct Copying {
    /// [`COPY_PART`] or [`COPY_PART_AFTER_DELETIONS`].
    part: u64,
    /// The last request that this copy serves. Later requests may follow a later compaction.
    serves: u64,
    transaction: Option<Box<dyn Transaction>>,
    /// The engine on the new file.
    engine: RedbEngine,
    file: Arc<dyn StorageBackend>,
    /// The segments whose rows are moved.
    sparse: SparseSegments,
    /// Replaces `sparse` if the member stalls while a compaction waits. A request has none.
    sparsest: Option<SparseSegments>,
    /// The last row that was copied.
    after: Option<RowKey>,
    /// Covers the copied rows, and must match the metadata at the end.
    stats: TableStats,
    uncommitted_bytes: usize,
    /// The bytes that must be copied before the writer takes the next batch.
    owed_bytes: usize,
    /// Whether the last slice reached the end of the committed rows.
    has_caught_up: bool,
}

/// Rows on their way to the new file: each one's key, and its place in `sealed`.
struct Slice {
    rows: Vec<(RowKey, Range<usize>)>,
    sealed: Vec<u8>,
}

/// What sets a copy's pace after a commit.
struct Pressure {
    /// What the commit has added to the store, and to its table.
    committed_bytes: u64,
    grown_bytes: u64,
    /// Whether applying has waited for the commit. Such a member falls behind its cluster.
    has_stalled: bool,
    compaction_waits: bool,
    /// What the store may grow by while a compaction waits.
    room_bytes: u64,
}

/// What a copy would write and free.
struct Estimate {
    used_bytes: u64,
    /// Rows and pointers in the engine's file.
    table_bytes: u64,
    sparse: SparseSegments,
}

impl Defragmenter {
    pub(crate) fn is_copying(&self) -> bool {
        self.copy.is_some()
    }

    /// Whether the writer must be called again, even if no batch arrives.
    pub(crate) fn is_waiting(&self) -> bool {
        self.is_fragmented || !self.retired.is_empty()
    }

    pub(crate) fn note_removed(&mut self, rows: &[RowKey], bytes: u64) {
        let deletions = rows.iter().filter(|row| row.as_bytes().len() > ROW_KEY_BYTES).count();
        self.removed.deletions += deletions as u64;
        self.removed.values += (rows.len() - deletions) as u64;
        self.removed.bytes += bytes;
    }

    fn is_overdue(&self, now_ms: u64, delay_ms: u64) -> bool {
        self.fragmented_since_ms.is_some_and(|since_ms| now_ms.saturating_sub(since_ms) >= delay_ms)
    }

    /// Starts the delay before an automatic copy, and repeats it while heavy writes go on.
    fn tick(&mut self, now_ms: u64, delay_ms: u64) {
        let repeats = self.is_regrowing && self.is_overdue(now_ms, delay_ms);
        if !self.is_fragmented || self.fragmented_since_ms.is_none() || repeats {
            self.fragmented_since_ms = self.is_fragmented.then_some(now_ms);
            (self.regrown_bytes, self.is_regrowing) = (0, false);
        }
    }
}

impl EngineWriter {
    pub(crate) fn set_replacement(&mut self, mut replacement: Box<dyn Replacement>) {
        // A crash may have interrupted a copy.
        replacement.remove();
        self.defragmenter.replacement = Some(replacement);
        self.reader.defragment_requests().lock().is_supported = true;
        self.measure_fragmentation(0);
    }

    /// Does the work that comes before the next transaction: begins a due copy, or copies what is
    /// owed. Returns whether it did any.
    pub(crate) fn defragment_before_batch(&mut self, now_ms: u64) -> Result<bool, EngineError> {
        self.defragmenter.tick(now_ms, self.options.defragment_after_ms);
        // Freeing a large file takes long, so this thread drops the last reference.
        self.defragmenter
            .retired
            .extract_if(.., |engine| Arc::strong_count(engine) == 1 && !engine.has_snapshots())
            .for_each(|engine| engine.discard());
        self.log.close_retired();
        if self.is_open() {
            return Ok(false);
        }
        match &self.defragmenter.copy {
            Some(copy) if copy.owed_bytes > 0 => self.defragment_slice(),
            None if self.is_defragmentation_due(now_ms) => self.begin_copy().map(|()| true),
            Some(_) | None => Ok(false),
        }
    }

    /// Whether a copy can begin or end once the open transaction is committed.
    pub(crate) fn defragment_awaits_commit(&self, now_ms: u64) -> bool {
        match &self.defragmenter.copy {
            Some(copy) => copy.has_caught_up,
            None => self.is_defragmentation_due(now_ms),
        }
    }

    /// Copies some rows, and replaces the file after the last. Returns whether it did any work.
    pub(crate) fn defragment_slice(&mut self) -> Result<bool, EngineError> {
        let is_open = self.is_open();
        let Some(copy) = &mut self.defragmenter.copy else { return Ok(false) };
        let snapshot = self.engine.snapshot()?;
        let slice_bytes = self.options.commit_bytes.div_ceil(SLICES_PER_COMMIT).max(1);
        let slice = copy.read(snapshot.as_ref(), &self.log, slice_bytes)?;
        copy.has_caught_up = slice.sealed.len() < slice_bytes;
        let is_last = copy.has_caught_up && !is_open;
        let mut written = copy.append(&slice);
        if written.is_ok() && is_last {
            let commits = snapshot.commits()?;
            let meta = snapshot.meta()?.unwrap_or_else(|| Meta { commits, ..Meta::default() });
            assert!(meta.commits == self.durable.commits, "defragment invariant 2");
            copy.stats.check(meta.stats)?;
            written = copy.complete(&meta).and_then(|()| self.replace_file());
        } else if copy.uncommitted_bytes >= COMMITS_JOINED * self.options.commit_bytes {
            written = written.and_then(|()| copy.commit());
        }
        match written {
            Err(error @ EngineError::NoSpace(_)) => self.fail_defragmentation(error),
            other => other?,
        }
        Ok(true)
    }

    /// Decides whether the store is worth an automatic copy, and paces a running one. It is called
    /// after each commit, which has added `committed_bytes`.
    pub(crate) fn measure_fragmentation(&mut self, committed_bytes: usize) {
        if self.defragmenter.replacement.is_none() {
            return;
        }
        let Estimate { used_bytes, table_bytes, sparse } = self.estimate(SPARSE_PERCENT);
        let (moved_bytes, freed_bytes) = (sparse.row_bytes(), sparse.garbage_bytes());
        let quota_left_bytes = self.options.quota_bytes.saturating_sub(used_bytes);
        let committed_bytes = committed_bytes as u64;
        let lag_bytes = self.reader.engine_lag_bytes() + committed_bytes;
        let pressure = Pressure {
            committed_bytes,
            grown_bytes: table_bytes.saturating_sub(self.defragmenter.table_bytes),
            has_stalled: lag_bytes > self.options.write_stall_bytes(),
            compaction_waits: self.is_sweeping(),
            room_bytes: (used_bytes / GROWTH_PART).min(quota_left_bytes / 2),
        };
        let follows_deletions = self.follows_deletions();
        let this = &mut self.defragmenter;
        this.table_bytes = table_bytes;
        if let Some(copy) = &mut this.copy {
            copy.pace(&pressure, table_bytes);
        }
        let file_bytes = self.engine.file_bytes();
        // The peak is unknown after a restart. The file also grows while a snapshot keeps pages.
        if std::mem::replace(&mut this.file_bytes, file_bytes) < file_bytes {
            this.peak_bytes = this.peak_bytes.max(file_bytes / FILE_OVERHEAD);
        }
        this.peak_bytes = this.peak_bytes.max(table_bytes);
        this.regrown_bytes += committed_bytes;
        // So an automatic copy writes at most as many rows as compactions have removed.
        let cost_bytes = (table_bytes + moved_bytes).max(self.options.defragment_bytes_min);
        let shrunk_bytes = this.peak_bytes - table_bytes;
        this.is_fragmented = freed_bytes + shrunk_bytes >= cost_bytes;
        if !this.is_fragmented && !pressure.compaction_waits {
            this.removed = RemovedRows::default();
        }
        let garbage_bytes_max = self.options.quota_bytes.min(REGROWTH_FACTOR * this.regrown_bytes);
        this.is_regrowing =
            !follows_deletions && shrunk_bytes < cost_bytes && freed_bytes < garbage_bytes_max;
    }

    /// Whether deletions, as opposed to overwrites, have left enough garbage for a copy.
    fn follows_deletions(&self) -> bool {
        self.defragmenter.removed.deleted_bytes() > self.options.defragment_bytes_min
    }

    fn estimate(&self, sparse_percent: u64) -> Estimate {
        let (segments, mut sparse) = (self.log.segments(), SparseSegments::default());
        let used_bytes = self.committed_bytes();
        let mut table_bytes = used_bytes;
        for (number, usage) in self.engine.usage().0 {
            table_bytes = (table_bytes + usage.pointer_bytes).saturating_sub(usage.row_bytes);
            let bytes = segments.get(&number).map_or(0, |segment| segment.bytes());
            if usage.row_bytes * 100 < bytes * sparse_percent {
                sparse.insert(number, usage.row_bytes, bytes);
            }
        }
        Estimate { used_bytes, table_bytes, sparse }
    }

    /// The size in use, without the rows that wait for the engine.
    fn committed_bytes(&self) -> u64 {
        let guard = self.reader.read();
        let waiting = guard.waiting_batches().map(AsRef::as_ref).chain([guard.store().open()]);
        guard.size_in_use().saturating_sub(waiting.map(Batch::row_bytes).sum())
    }

    /// Drops the copy. Its requests stay pending.
    pub(crate) fn abandon_copy(&mut self) {
        let Some(copy) = self.defragmenter.copy.take() else { return };
        copy.engine.discard();
        drop(copy);
        self.replacement().remove();
        self.remove_unused_segments();
        self.reader.defragment_requests().lock().status.is_running = false;
    }

    /// Drops the copy, and fails all pending requests.
    pub(crate) fn fail_defragmentation(&mut self, error: EngineError) {
        let Requests { requested, served, .. } = *self.reader.defragment_requests().lock();
        if self.defragmenter.is_copying() || served < requested {
            self.abandon_copy();
            self.end_defragmentation(requested, Some(error));
        }
    }

    fn is_defragmentation_due(&self, now_ms: u64) -> bool {
        // Invariant 1. A failed engine is opened again first.
        let is_busy = self.is_sweeping() || !matches!(self.stage, Stage::Nothing);
        if self.defragmenter.replacement.is_none() || is_busy || self.is_closed {
            return false;
        }
        let Requests { requested, served, applied, .. } = *self.reader.defragment_requests().lock();
        (served < requested && applied <= self.durable.applied)
            || self.defragmenter.is_overdue(now_ms, self.options.defragment_after_ms)
    }

    /// Creates the new file. If there is no room for it, the defragmentation fails and the store
    /// goes on.
    fn begin_copy(&mut self) -> Result<(), EngineError> {
        let Requests { requested, served, applied, .. } = *self.reader.defragment_requests().lock();
        let serves = if applied <= self.durable.applied { requested } else { served };
        let is_requested = served < serves;
        let Estimate { table_bytes, sparse, .. } =
            self.estimate(if is_requested { REQUESTED_SPARSE_PERCENT } else { SPARSE_PERCENT });
        let bytes = PAGE_OVERHEAD * table_bytes + sparse.row_bytes();
        let file: Arc<dyn StorageBackend> = match self.replacement().create(bytes) {
            Ok(file) => Arc::from(file),
            Err(error) => {
                self.end_defragmentation(serves, Some(io_error(error)));
                return Ok(());
            }
        };
        let engine = match RedbEngine::open_unchecked(Arc::clone(&file), Arc::clone(&self.log)) {
            Err(error @ EngineError::NoSpace(_)) => {
                self.replacement().remove();
                self.end_defragmentation(serves, Some(error));
                return Ok(());
            }
            opened => opened?,
        };
        let part = if self.follows_deletions() { COPY_PART_AFTER_DELETIONS } else { COPY_PART };
        self.defragmenter.removed = RemovedRows::default();
        self.defragmenter.copy = Some(Copying {
            part,
            serves,
            transaction: None,
            engine,
            file,
            sparsest: (!is_requested).then(|| sparse.sparsest()),
            sparse,
            after: None,
            stats: TableStats::default(),
            uncommitted_bytes: 0,
            owed_bytes: 0,
            has_caught_up: false,
        });
        self.reader.defragment_requests().lock().status.is_running = true;
        Ok(())
    }

    /// Gives the complete copy the engine's name, and moves the writer and new readers to it.
    fn replace_file(&mut self) -> Result<(), EngineError> {
        // Invariant 3.
        self.replacement().install().map_err(io_error)?;
        let copy = self.defragmenter.copy.take().expect("defragment: a copy was completed");
        self.defragmenter.retired.push(Arc::clone(&self.engine));
        self.file = copy.file;
        let reader = self.reader.clone();
        self.set_engine(&mut reader.write(), Arc::new(copy.engine));
        (self.defragmenter.peak_bytes, self.defragmenter.file_bytes) =
            (0, self.engine.file_bytes());
        self.remove_unused_segments();
        self.measure_fragmentation(0);
        self.end_defragmentation(copy.serves, None);
        Ok(())
    }

    /// Reports the result to the requests up to `served`. An automatic copy then waits its whole
    /// delay again.
    fn end_defragmentation(&mut self, served: u64, error: Option<EngineError>) {
        self.defragmenter.fragmented_since_ms = None;
        let mut requests = self.reader.defragment_requests().lock();
        requests.served = served;
        let ended = requests.status.ended + 1;
        requests.status = DefragmentStatus { is_running: false, ended, error };
    }

    fn replacement(&mut self) -> &mut dyn Replacement {
        self.defragmenter.replacement.as_deref_mut().expect("defragment: a copy has a replacement")
    }
}

impl Copying {
    /// Reads the next slice. A pointer into a sparse segment is replaced by its row, so that
    /// appending it moves the row.
    fn read(
        &mut self,
        snapshot: &dyn Snapshot,
        log: &Arc<ValueLog>,
        slice_bytes: usize,
    ) -> Result<Slice, EngineError> {
        let (mut rows, mut sealed, mut moved) = (Vec::new(), Vec::new(), Vec::new());
        let segments = log.segments();
        snapshot.stored_after(Table::Rows, self.after.as_ref(), &mut |key, row| {
            let (row_key, stored) = (checked(key, row)?, Stored::decode(key, row)?);
            let start = sealed.len();
            self.stats.add_checksum(stored.checksum());
            match stored {
                Stored::Pointer(pointer) if self.sparse.contains(pointer.location.segment) => {
                    sealed.resize(start + stored.sealed_bytes(), 0);
                    let segment = segments.get(&pointer.location.segment).cloned();
                    let row =
                        StoredRow::new(log, segment, row_key, (pointer.location, pointer.checksum));
                    // The disk reads scattered rows side by side.
                    if !moved.last().is_some_and(|(earlier, _)| row.follows(earlier)) {
                        row.read_ahead();
                    }
                    moved.push((row, start..sealed.len()));
                }
                Stored::Pointer(_) | Stored::Row(_) => sealed.extend_from_slice(row),
            }
            rows.push((row_key, start..sealed.len()));
            Ok(if sealed.len() < slice_bytes { Next::Go } else { Next::Stop })
        })?;
        let ahead = &mut ReadAhead::default();
        for (row, place) in moved {
            row.read(ahead, &mut sealed[place])?;
        }
        Ok(Slice { rows, sealed })
    }

    /// Adds to what must be copied before the next batch, so that the copy ends under any load but
    /// slows the writes no more than necessary.
    fn pace(&mut self, pressure: &Pressure, table_bytes: u64) {
        let Pressure { committed_bytes, grown_bytes, has_stalled, .. } = *pressure;
        let mut share = if has_stalled { 0 } else { committed_bytes / self.part };
        if pressure.compaction_waits {
            if let Some(sparsest) = self.sparsest.take_if(|_| has_stalled) {
                self.sparse = sparsest;
            }
            let part = pressure.room_bytes / (table_bytes + self.sparse.row_bytes()).max(1);
            share = share.max(committed_bytes / part.max(1));
        }
        self.owed_bytes += (COPY_PACE * grown_bytes).max(share) as usize + 1;
    }

    fn append(&mut self, Slice { rows, sealed }: &Slice) -> Result<(), EngineError> {
        self.after = rows.last().map(|(row_key, _)| *row_key).or(self.after);
        let mut rows = rows.iter().map(|(row_key, place)| (*row_key, &sealed[place.clone()]));
        self.uncommitted_bytes += sealed.len();
        self.owed_bytes = self.owed_bytes.saturating_sub(sealed.len());
        self.transaction()?.append(Table::Rows, &mut rows)
    }

    fn complete(&mut self, meta: &Meta) -> Result<(), EngineError> {
        self.transaction()?.set_all(meta)?;
        self.commit()
    }

    fn commit(&mut self) -> Result<(), EngineError> {
        self.uncommitted_bytes = 0;
        self.transaction.take().map_or(Ok(()), Transaction::commit)
    }

    fn transaction(&mut self) -> Result<&mut dyn Transaction, EngineError> {
        let transaction = match self.transaction.take() {
            Some(transaction) => transaction,
            None => self.engine.begin_as(FileKind::ValueLogCopy)?,
        };
        Ok(self.transaction.insert(transaction).as_mut())
    }
}
