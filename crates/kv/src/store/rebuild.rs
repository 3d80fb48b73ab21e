//! Builds a store from verified rows, at a restart or from a snapshot. A checkpoint can stand in
//! for the older rows.

use bytes::Bytes;

use super::Store;
use super::history::History;
use super::value_cache::ValueCache;
use crate::data::row::{Revision, RowKey, RowView, decode_message, unseal};
use crate::engine::pointer::{Pointer, Stored};
use crate::engine::table_stats::TableStats;
use crate::engine::{EngineError, Meta};
use crate::index::block::Block;
use crate::index::bulk::Bulk;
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
}

impl Rebuild {
    pub(crate) fn new(history: History) -> Rebuild {
        Rebuild {
            store: Store::new(history),
            bulk: Bulk::default(),
            last: Revision::default(),
            stats: TableStats::default(),
            has_checkpoint: false,
        }
    }

    /// Limits the values that are loaded with their keys. Only for a store with an engine.
    pub(crate) fn with_cache(mut self, cache: ValueCache) -> Rebuild {
        self.store.cache = cache;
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
            let block = Block::split(&mut file, store.cache.value_bytes_min);
            blocks.push(block.map_err(|error| EngineError::Corrupted(error.to_string()))?);
        }
        store.keys = MvccIndex::of_blocks(blocks);
        (store.revision, store.bytes) = (revision, row_bytes);
        // Any block may have evicted values.
        store.cache.evictions += 1;
        self.has_checkpoint = true;
        Ok(())
    }

    fn replay(&mut self, version_id: VersionId, row: &RowView<'_>, value_bytes: usize) {
        let Store { keys, cache, revision, .. } = &mut self.store;
        *revision = version_id.revision.main;
        keys.replay(KeyIndex::uncached(version_id, row, value_bytes, cache.value_bytes_min));
    }

    pub(crate) fn rows(&self) -> u64 {
        self.stats.rows
    }

    /// Whether the value would stay in memory.
    pub(crate) fn caches(&self, pointer: &Pointer<'_>) -> bool {
        let cache = &self.store.cache;
        cache.has_room_for(cache.weight(pointer.value_bytes as usize))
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
        match &stored {
            Stored::Row(sealed) => {
                let row = unseal(row_key, sealed).and_then(decode_message);
                let row = row.map_err(|error| EngineError::corrupted(revision, error))?;
                match self.has_checkpoint {
                    true => self.replay(version_id, &row, row.value.len()),
                    false => self.store.restore_row(&mut self.bulk, version_id, &row),
                }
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
        let Rebuild { mut store, bulk, .. } = self;
        store.restore_rest(bulk, meta).map_err(|lease| {
            EngineError::Meta(format!("a key holds lease {lease:x}, which is not among them"))
        })?;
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
