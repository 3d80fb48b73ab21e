//! A part of the history: which keys some revisions have changed, without the values.
//!
//! Most watchers want few of the events, and the keys alone tell which. Keys are small, so a cache
//! holds those of a long history, and listing them reads nothing from the value log.
//!
//! Invariants:
//! 1. A part has all changes of its revisions, in their order. It stays true after a compaction.
//! 2. The engine's snapshot, its last revision and the compacted revision are taken under one lock.

use std::sync::{Arc, Mutex, OnceLock};

use super::event_log::Absent;
use super::watchable::WatchableStore;
use super::watched::Watched;
use crate::data::row::{Revision, RowKey, decode_message, unseal};
use crate::engine::pointer::Stored;
use crate::engine::value_log::DiskAccess;
use crate::engine::{EngineError, Next, Snapshot, Table};
use crate::index::key_index::{VersionId, pack_sub, unpack};
use crate::store::effects::Batch;
use crate::store::history::History;

/// A part ends with the revision that brings it to this many changes. Listing them from the engine
/// takes about a millisecond, for which other reads of the history wait.
const PART_ROWS: usize = 2048;

/// A part also ends once its keys have this length, so that the cache holds many parts.
const PART_KEY_BYTES: usize = 128 << 10;

/// The changes of consecutive revisions. Each is named by its position.
pub(super) struct Part {
    /// The number of snapshots that had been installed when the part was listed.
    generation: u64,
    first: i64,
    last: i64,
    entries: Vec<Entry>,
    /// The keys, one after the other.
    keys: Vec<u8>,
    /// The positions in the order of their keys, once a stream has needed them.
    by_key: OnceLock<Vec<usize>>,
    /// Held while values of this part are read from the disk, so that they are read only once.
    pub(super) reading: Mutex<()>,
}

struct Entry {
    main: i64,
    /// The sub-revision and the tombstone bit.
    sub: u32,
    row_bytes: u32,
    /// The offset in `keys` after this key.
    key_end: usize,
}

impl Part {
    /// Lists a part that begins at the revision `from`, and ends at `until` at the latest.
    pub(super) fn list(
        watchable: &WatchableStore,
        from: i64,
        until: i64,
        access: DiskAccess,
    ) -> Result<Part, Absent> {
        let store = watchable.lock.read();
        if store.last_closed() < from {
            return Err(Absent::Replaced);
        }
        let last = until.min(store.last_closed());
        let mut part = Part::empty(watchable.registry.generation(), from, last);
        let batches = store.closed_batches();
        let before_batches = batches.front().map_or(store.last_closed(), |batch| batch.since);
        // Batches are complete even after a compaction, so one that follows a write at once does
        // not end the watchers that have just been woken.
        if before_batches < from {
            let start = batches.partition_point(|batch| batch.revision < from);
            let is_large = |batch: &Batch| batch.len() - batch.position_after(from - 1) > PART_ROWS;
            if !is_large(&batches[start]) {
                for batch in batches.range(start..) {
                    if is_large(batch) {
                        part.end_at(batch.since);
                    }
                    if part.last <= batch.since {
                        break;
                    }
                    part.add_batch(batch);
                }
                return Ok(part.finish());
            }
            // It may hold a deletion of millions of keys, which takes as long as a disk.
            access.require()?;
            let batch = Arc::clone(&batches[start]);
            drop(store);
            part.end_at(batch.revision);
            part.add_batch(&batch);
            return Ok(part.finish());
        }
        let compacted = store.compact_revision();
        if from < compacted {
            return Err(Absent::Compacted(compacted));
        }
        part.end_at(before_batches);
        if let History::Memory(contents) = store.history() {
            // Rebuilding the rows visits all keys, so one part takes all that the stream lacks.
            for row in store.memory_rows(contents) {
                if (from..=part.last).contains(&row.version_id.revision.main) {
                    part.push(row.version_id, &row.key, row.key.len() + row.content.value.len());
                }
            }
            return Ok(part.finish());
        }
        access.require()?;
        // Invariant 2.
        let snapshot = store.history().snapshot();
        drop(store);
        let listed = snapshot.and_then(|snapshot| part.add_stored(snapshot.as_ref()));
        listed.map_err(|error| Absent::Error(watchable.lock.fail(error)))?;
        Ok(part.finish())
    }

    /// Joins this part with as many of the `following` ones as fit into one. `None` unless that
    /// doubles it, so that no change is copied more than a few times.
    pub(super) fn join<'a>(&'a self, following: impl Iterator<Item = &'a Part>) -> Option<Part> {
        let (mut rows, mut key_bytes, mut last) = (self.entries.len(), self.keys.len(), self.last);
        let mut parts = Vec::new();
        for next in following {
            let fits = rows + next.entries.len() <= PART_ROWS
                && key_bytes + next.keys.len() <= PART_KEY_BYTES;
            if !fits || next.first != last + 1 {
                break;
            }
            rows += next.entries.len();
            key_bytes += next.keys.len();
            last = next.last;
            parts.push(next);
        }
        if parts.is_empty() || rows < 2 * self.entries.len() {
            return None;
        }
        let mut joined = Part::empty(self.generation, self.first, last);
        for part in std::iter::once(self).chain(parts) {
            for at in 0..part.entries.len() {
                joined.push(part.version_id(at), part.key(at), part.row_bytes(at));
            }
        }
        Some(joined.finish())
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn first(&self) -> i64 {
        self.first
    }

    pub(super) fn last(&self) -> i64 {
        self.last
    }

    /// The position of the first change at or after a revision.
    pub(super) fn position_of(&self, revision: i64) -> usize {
        self.entries.partition_point(|entry| entry.main < revision)
    }

    pub(super) fn version_id(&self, at: usize) -> VersionId {
        unpack(self.entries[at].main, self.entries[at].sub)
    }

    pub(super) fn revision(&self, at: usize) -> i64 {
        self.entries[at].main
    }

    pub(super) fn key(&self, at: usize) -> &[u8] {
        let start = at.checked_sub(1).map_or(0, |before| self.entries[before].key_end);
        &self.keys[start..self.entries[at].key_end]
    }

    /// About the length of a change's event, without the previous value.
    pub(super) fn row_bytes(&self, at: usize) -> usize {
        self.entries[at].row_bytes as usize
    }

    /// Whether [`Part::within`] is cheap already.
    pub(super) fn is_sorted(&self) -> bool {
        self.by_key.get().is_some()
    }

    /// The positions in the order of their keys. The first call sorts them for all streams.
    pub(super) fn by_key(&self) -> &[usize] {
        self.by_key.get_or_init(|| {
            let mut positions: Vec<usize> = (0..self.entries.len()).collect();
            positions.sort_by_key(|at| self.key(*at));
            positions
        })
    }

    /// The positions of the changes of these keys, in the order of the keys.
    pub(super) fn within(&self, watched: &Watched) -> &[usize] {
        let sorted = self.by_key();
        let sorted = &sorted[sorted.partition_point(|at| self.key(*at) < watched.start())..];
        &sorted[..sorted.partition_point(|at| watched.reaches(self.key(*at)))]
    }

    /// The memory that the part takes once it is sorted.
    pub(super) fn memory_bytes(&self) -> usize {
        let entry_bytes = size_of::<Entry>() + size_of::<usize>();
        size_of::<Part>() + self.entries.len() * entry_bytes + self.keys.len()
    }

    fn empty(generation: u64, first: i64, last: i64) -> Part {
        let (entries, keys, by_key, reading) = Default::default();
        Part { generation, first, last, entries, keys, by_key, reading }
    }

    fn add_batch(&mut self, batch: &Batch) {
        for at in batch.position_after(self.first - 1)..batch.len() {
            let (version_id, row) = (batch.version_id(at), batch.row(at).1);
            if !self.takes(version_id.revision.main) {
                return;
            }
            self.push(version_id, row.key(), row.sealed_bytes());
        }
    }

    /// Adds rows of the engine. A pointer into the value log has its row's key.
    fn add_stored(&mut self, snapshot: &dyn Snapshot) -> Result<(), EngineError> {
        let before = RowKey::new(Revision::end_of(self.first - 1), true);
        snapshot.stored_after(Table::Rows, Some(&before), &mut |row_key, stored| {
            let corrupted = |error| EngineError::corrupted_at(row_key, error);
            let (revision, tombstone) = RowKey::decode(row_key).map_err(corrupted)?;
            if !self.takes(revision.main) {
                return Ok(Next::Stop);
            }
            let stored = Stored::decode(row_key, stored)?;
            let row = match &stored {
                Stored::Row(sealed) => {
                    unseal(row_key, sealed).and_then(decode_message).map_err(corrupted)?
                }
                Stored::Pointer(pointer) => pointer.row,
            };
            self.push(VersionId { revision, tombstone }, row.key, stored.sealed_bytes());
            Ok(Next::Go)
        })
    }

    /// Whether a change of this revision belongs to the part. A full part ends before it.
    fn takes(&mut self, revision: i64) -> bool {
        let is_full = self.entries.len() >= PART_ROWS || self.keys.len() >= PART_KEY_BYTES;
        if is_full && self.entries.last().is_some_and(|last| last.main < revision) {
            self.end_at(revision - 1);
        }
        revision <= self.last
    }

    fn end_at(&mut self, revision: i64) {
        self.last = self.last.min(revision);
    }

    fn push(&mut self, version_id: VersionId, key: &[u8], row_bytes: usize) {
        let main = version_id.revision.main;
        assert!(self.entries.last().is_none_or(|last| last.main <= main), "part invariant 1");
        self.keys.extend_from_slice(key);
        self.entries.push(Entry {
            main,
            sub: pack_sub(version_id),
            row_bytes: u32::try_from(row_bytes).expect("a row is shorter than 4 GiB"),
            key_end: self.keys.len(),
        });
    }

    fn finish(mut self) -> Part {
        assert!(self.first <= self.last, "part invariant 1");
        self.entries.shrink_to_fit();
        self.keys.shrink_to_fit();
        self
    }
}
