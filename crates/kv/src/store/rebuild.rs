//! Builds a store from verified rows, at a restart or from a snapshot. A checkpoint can stand in
//! for the older rows.
//!
//! An index that does not fit into memory would get the process killed without a word. So at its
//! limit the rebuild stops loading rows. It only measures the rest, and then fails with the total.

use bytes::Bytes;

use super::Store;
use super::history::History;
use super::value_cache::ValueCache;
use crate::data::row::{Revision, RowKey, RowView, decode_message, unseal};
use crate::engine::pointer::Stored;
use crate::engine::table_stats::TableStats;
use crate::engine::{EngineError, Meta};
use crate::index::block::Block;
use crate::index::bulk::Bulk;
use crate::index::footprint::VERSION_BYTES;
use crate::index::key_index::{KeyIndex, VersionId};
use crate::index::mvcc_index::MvccIndex;

/// A store that is being filled with rows.
pub(crate) struct Rebuild {
    store: Store,
    bulk: Bulk,
    /// The revision of the last row, which the next one must follow.
    last: Revision,
    /// Covers the rows added so far.
    stats: TableStats,
    has_checkpoint: bool,
    memory: IndexMemory,
}

/// The memory for the index that is being built, in bytes.
#[derive(Clone, Copy)]
struct IndexMemory {
    bytes_max: u64,
    /// The part of it that something else holds meanwhile: an older index, or a checkpoint's file.
    reserved_bytes: u64,
    /// What the rows would take that were only measured.
    unloaded_bytes: u64,
    /// Up to this revision, a compaction has left at most one row of each key.
    compacted: i64,
}

impl IndexMemory {
    const UNLIMITED: IndexMemory =
        IndexMemory { bytes_max: u64::MAX, reserved_bytes: 0, unloaded_bytes: 0, compacted: 0 };

    /// Fails unless an index of `index_bytes` fits, and has all rows so far.
    fn check(self, index_bytes: u64) -> Result<(), EngineError> {
        let needed_bytes = index_bytes + self.reserved_bytes + self.unloaded_bytes;
        if needed_bytes > self.bytes_max || self.unloaded_bytes > 0 {
            return Err(EngineError::OutOfMemory { needed_bytes, available_bytes: self.bytes_max });
        }
        Ok(())
    }
}

impl Rebuild {
    pub(crate) fn new(history: History) -> Rebuild {
        Rebuild {
            store: Store::new(history),
            bulk: Bulk::default(),
            last: Revision::default(),
            stats: TableStats::default(),
            has_checkpoint: false,
            memory: IndexMemory::UNLIMITED,
        }
    }

    /// Limits the index of the state that `meta` describes to `bytes_max`, less `reserved_bytes`.
    pub(crate) fn limit_index(&mut self, meta: &Meta, bytes_max: u64, reserved_bytes: u64) {
        let compacted = meta.compact_finished.unwrap_or(0);
        self.memory = IndexMemory { bytes_max, reserved_bytes, unloaded_bytes: 0, compacted };
        self.bulk.bytes_max = Some(bytes_max.saturating_sub(reserved_bytes));
    }

    /// Fails if the index has exceeded its limit.
    pub(crate) fn check_memory(&self) -> Result<(), EngineError> {
        self.memory.check(self.store.index_bytes())
    }

    /// Leaves values from `out_of_line_bytes_min` bytes on to the engine, and gives the store a
    /// cache for them. Only for a store with an engine.
    pub(crate) fn with_cache(mut self, out_of_line_bytes_min: usize, bytes_max: u64) -> Rebuild {
        // A tombstone and an empty value have nothing to leave out.
        self.store.out_of_line_bytes_min = out_of_line_bytes_min.max(1);
        self.store.cache = ValueCache::new(bytes_max).into();
        self
    }

    /// Loads the index from a checkpoint at `revision`, so that only later rows need to follow.
    /// `row_bytes` is the size of all rows, including those.
    pub(crate) fn load_checkpoint(
        &mut self,
        mut file: Bytes,
        revision: i64,
        row_bytes: u64,
    ) -> Result<(), EngineError> {
        let (store, mut blocks) = (&mut self.store, Vec::new());
        while !file.is_empty() {
            let block = Block::split(&mut file, store.out_of_line_bytes_min);
            blocks.push(block.map_err(|error| EngineError::Corrupted(error.to_string()))?);
        }
        self.memory.check(blocks.iter().map(|block| block.summary.footprint).sum())?;
        store.keys = MvccIndex::of_blocks(blocks);
        (store.revision, store.bytes) = (revision, row_bytes);
        // The blocks are not decoded yet.
        store.has_out_of_line = true;
        self.has_checkpoint = true;
        Ok(())
    }

    fn replay(&mut self, version_id: VersionId, row: &RowView<'_>, value_bytes: usize) {
        let Store { keys, out_of_line_bytes_min, revision, .. } = &mut self.store;
        *revision = version_id.revision.main;
        keys.replay(KeyIndex::sized(version_id, row, value_bytes, *out_of_line_bytes_min));
    }

    /// Counts what a row would add to the index, without adding it.
    fn measure(&mut self, version_id: VersionId, row: &RowView<'_>, value_bytes: usize) {
        let is_new_key = row.version == 1 || version_id.revision.main <= self.memory.compacted;
        self.memory.unloaded_bytes += if is_new_key && !version_id.tombstone {
            let out_of_line_bytes_min = self.store.out_of_line_bytes_min;
            KeyIndex::sized(version_id, row, value_bytes, out_of_line_bytes_min).footprint()
        } else {
            VERSION_BYTES
        };
    }

    pub(crate) fn rows(&self) -> u64 {
        self.stats.rows
    }

    pub(crate) fn row(&mut self, row_key: &[u8], sealed: &[u8]) -> Result<(), EngineError> {
        self.stored(row_key, Stored::Row(sealed))
    }

    /// Verifies the next row or pointer, and adds it.
    pub(crate) fn stored(&mut self, row_key: &[u8], stored: Stored<'_>) -> Result<(), EngineError> {
        let (revision, tombstone) =
            RowKey::decode(row_key).map_err(|error| EngineError::corrupted(self.last, error))?;
        if revision <= self.last {
            let reason = "it is out of order".to_owned();
            return Err(EngineError::CorruptedRow { revision, reason });
        }
        let version_id = VersionId { revision, tombstone };
        let has_room = self.check_memory().is_ok();
        match &stored {
            Stored::Row(sealed) => {
                let row = unseal(row_key, sealed).and_then(decode_message);
                let row = row.map_err(|error| EngineError::corrupted(revision, error))?;
                match self.has_checkpoint {
                    _ if !has_room => self.measure(version_id, &row, row.value.len()),
                    true => self.replay(version_id, &row, row.value.len()),
                    false => self.store.restore_row(&mut self.bulk, version_id, &row),
                }
            }
            Stored::Pointer(pointer) if !has_room => {
                self.measure(version_id, &pointer.row, pointer.value_bytes as usize);
            }
            Stored::Pointer(pointer) if self.has_checkpoint => {
                self.replay(version_id, &pointer.row, pointer.value_bytes as usize);
            }
            Stored::Pointer(pointer) => {
                self.store.restore_pointer(&mut self.bulk, revision, pointer)
            }
        }
        self.stats.add_checksum(stored.checksum());
        self.last = revision;
        Ok(())
    }

    /// Fails if a row is missing or extra, compared with what the metadata say.
    pub(crate) fn check_stats(&self, expected: TableStats) -> Result<(), EngineError> {
        self.stats.check(expected)
    }

    /// Completes the store, and checks that its rows fit the metadata.
    pub(crate) fn finish(self, meta: &Meta) -> Result<Store, EngineError> {
        self.check_memory()?;
        let Rebuild { mut store, bulk, memory, .. } = self;
        store.restore_rest(bulk, meta).map_err(|lease| {
            EngineError::Meta(format!("a key holds lease {lease:x}, which is not among them"))
        })?;
        memory.check(store.index_bytes())?;
        if store.revision() != meta.revision {
            return Err(EngineError::Meta(format!(
                "they name revision {}, the rows end at {}",
                meta.revision,
                store.revision()
            )));
        }
        Ok(store)
    }

    /// The store of an engine that has no metadata yet, and so must have no rows.
    pub(crate) fn finish_empty(self) -> Result<Store, EngineError> {
        if self.stats != TableStats::default() {
            return Err(EngineError::Meta("there are rows and no metadata".to_owned()));
        }
        Ok(self.store)
    }
}
