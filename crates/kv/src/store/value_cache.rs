//! Limits the newest values in memory (`docs/adr/017-values-on-disk.md`).
//!
//! Without a limit, the store could be no larger than the memory. An evicted value is found like a
//! superseded one: by its revision, in a batch or in the engine.
//!
//! Eviction visits the keys in a circle, so reads record nothing. Even a hot value is evicted once
//! per round.
//!
//! Invariants:
//! 1. No result and no digest depends on which values are in memory.
//! 2. `bytes` is the sum of the values in the index that have at least `value_bytes_min` bytes.
//! 3. A store without an engine evicts nothing.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::Store;
use super::history::Lookup;
use super::range::fetch;
use crate::data::api::{Compare, CompareTarget, KeyValue, ResponseOp, TxnResponse};
use crate::data::interval::Interval;
use crate::data::reply::{CommandResponse, Reply};
use crate::data::row::RowView;
use crate::engine::{EngineError, Snapshot};
use crate::index::key_index::KeyIndex;
use crate::index::mvcc_index::Cursor;

/// How far readers may exceed the limit while values are pinned, because they cannot evict then.
/// The end of the batch evicts the excess.
const PINNED_EXCESS_BYTES: u64 = 256 << 10;

/// The limit and the accounts of the memory for values. The values themselves are in the index.
#[derive(Debug)]
pub(crate) struct ValueCache {
    pub(crate) bytes_max: u64,
    /// Shorter values stay in memory and do not count.
    pub(crate) value_bytes_min: usize,
    /// The size of the values in memory that count (invariant 2).
    pub(crate) bytes: u64,
    /// How often a value was evicted, or not loaded with its key.
    pub(crate) evictions: u64,
    /// Where the next eviction starts.
    hand: Cursor,
    /// Whether readers must not evict, because a planned batch relies on the values that are in
    /// memory.
    is_pinned: AtomicBool,
    /// Counts installed snapshots, which may have other values at the same revision.
    pub(crate) generation: u64,
}

impl ValueCache {
    pub(crate) fn new(bytes_max: u64, value_bytes_min: usize) -> ValueCache {
        ValueCache {
            bytes_max,
            value_bytes_min: value_bytes_min.max(1),
            bytes: 0,
            evictions: 0,
            hand: Cursor::default(),
            is_pinned: false.into(),
            generation: 0,
        }
    }

    /// The cache of a store without an engine, which evicts nothing (invariant 3).
    pub(crate) fn unlimited() -> ValueCache {
        ValueCache::new(u64::MAX, usize::MAX)
    }

    /// An empty cache for a second store, within the room that this one leaves.
    pub(crate) fn remainder(&self) -> ValueCache {
        ValueCache::new(self.bytes_max.saturating_sub(self.bytes), self.value_bytes_min)
    }

    /// Takes over the limit from the cache of a replaced store.
    pub(crate) fn succeed(&mut self, replaced: &ValueCache) {
        self.bytes_max = replaced.bytes_max;
        self.evictions += replaced.evictions;
        self.generation = replaced.generation + 1;
    }

    pub(crate) fn set_pinned(&self, is_pinned: bool) {
        self.is_pinned.store(is_pinned, Ordering::Relaxed);
    }

    /// The bytes that a value of this length counts towards the limit.
    pub(crate) fn weight(&self, value_bytes: usize) -> u64 {
        if value_bytes < self.value_bytes_min { 0 } else { value_bytes as u64 }
    }

    fn weight_of_response(&self, response: &CommandResponse) -> u64 {
        match response {
            CommandResponse::Put(put) => self.weight_of_keys(put.prev_kv.as_slice()),
            CommandResponse::DeleteRange(delete) => self.weight_of_keys(&delete.prev_kvs),
            CommandResponse::Txn(txn) => self.weight_of_txn(txn),
            CommandResponse::Deferred(deferred) => self.weight_of_response(deferred.outline()),
            _ => 0,
        }
    }

    fn weight_of_txn(&self, txn: &TxnResponse) -> u64 {
        let weights = txn.responses.iter().map(|response| match response {
            ResponseOp::Range(range) => self.weight_of_keys(&range.kvs),
            ResponseOp::Put(put) => self.weight_of_keys(put.prev_kv.as_slice()),
            ResponseOp::DeleteRange(delete) => self.weight_of_keys(&delete.prev_kvs),
            ResponseOp::Txn(nested) => self.weight_of_txn(nested),
        });
        weights.sum()
    }

    fn weight_of_keys(&self, kvs: &[KeyValue]) -> u64 {
        kvs.iter().map(|kv| self.weight(kv.value.len())).sum()
    }

    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        self.bytes + bytes <= self.bytes_max
    }

    /// False if all values are certain to be in memory.
    pub(crate) fn has_evicted(&self) -> bool {
        self.evictions != 0
    }
}

/// Reads evicted values, and reuses one snapshot of the engine for all of them.
pub(crate) struct ValueReader<'a> {
    store: &'a Store,
    snapshot: Option<Box<dyn Snapshot>>,
}

impl ValueReader<'_> {
    pub(crate) fn new(store: &Store) -> ValueReader<'_> {
        ValueReader { store, snapshot: None }
    }

    /// The newest value of a key whose value is evicted. It may wait for the disk.
    #[cold]
    pub(crate) fn evicted(&mut self, record: &KeyIndex) -> Result<Bytes, EngineError> {
        let revision = record.newest().revision;
        if let Lookup::Here(content) = self.store.lookup(revision) {
            return Ok(content.value);
        }
        let snapshot = match self.snapshot.take() {
            Some(snapshot) => snapshot,
            None => self.store.history().snapshot()?,
        };
        Ok(fetch(&**self.snapshot.insert(snapshot), revision)?.value)
    }
}

impl Store {
    /// Evicts values until the others fit.
    pub(crate) fn evict(&mut self) {
        let Store { keys, cache, .. } = self;
        let bytes_max = cache.bytes_max;
        if cache.bytes <= bytes_max {
            return;
        }
        let mut hand = cache.hand;
        keys.evict(&mut hand, |record| {
            let weight = record.value().map_or(0, |value| cache.weight(value.len()));
            if weight > 0 {
                record.evict();
                cache.bytes -= weight;
                cache.evictions += 1;
            }
            cache.bytes <= bytes_max
        });
        cache.hand = hand;
        assert!(cache.bytes <= bytes_max, "value cache invariant 2");
    }

    /// Keeps values that a read has fetched, unless their keys have changed or a snapshot has
    /// replaced the store since.
    pub(crate) fn cache_values<'a>(
        &mut self,
        generation: u64,
        rows: impl Iterator<Item = RowView<'a>>,
    ) {
        if generation != self.cache.generation {
            return;
        }
        let is_pinned = *self.cache.is_pinned.get_mut();
        for row in rows {
            if is_pinned && self.cache.bytes > self.cache.bytes_max + PINNED_EXCESS_BYTES {
                break;
            }
            let is_current = |record: &KeyIndex| record.newest().revision.main == row.main;
            if self.keys.get(row.key).is_some_and(|it| it.is_evicted() && is_current(it)) {
                self.keys.load(row.key, row.value);
                self.cache.bytes += self.cache.weight(row.value.len());
            }
        }
        if !is_pinned {
            self.evict();
        }
    }

    /// The newest value of a live key. An evicted value is read, but not cached.
    #[cold]
    pub(super) fn newest_value(&mut self, key: &[u8]) -> Bytes {
        self.read_for_command(|store| match store.keys.get(key) {
            Some(record) if record.is_evicted() => ValueReader::new(store).evicted(record),
            record => Ok(record.map(|record| record.content().value).unwrap_or_default()),
        })
    }

    /// The stored values that the cache, the prefetch and these replies hold, in bytes.
    pub(crate) fn held_value_bytes<'a>(&self, replies: impl Iterator<Item = &'a Reply>) -> u64 {
        let prefetched = self.prefetched.values().map(|content| content.value.len() as u64);
        let responses = replies.filter_map(|reply| reply.result.as_ref().ok());
        let returned = responses.map(|response| self.cache.weight_of_response(response));
        self.cache.bytes + prefetched.sum::<u64>() + returned.sum::<u64>()
    }

    /// Establishes invariant 2 after rows were merged into the index.
    pub(super) fn count_values(&mut self) {
        let values = self.keys.decoded().filter_map(KeyIndex::value);
        self.cache.bytes = values.map(|value| self.cache.weight(value.len())).sum();
    }

    /// Whether a condition compares a value that is evicted.
    pub(crate) fn compares_evicted(&self, compare: &Compare) -> bool {
        let Compare { key, range_end, target: CompareTarget::Value(_), .. } = compare else {
            return false;
        };
        let bounds = Interval::new(key, range_end).bounds();
        bounds.is_some_and(|bounds| self.keys.range(bounds).any(KeyIndex::is_evicted))
    }
}
