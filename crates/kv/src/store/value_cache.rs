//! Keeps the values that clients read again and again (`docs/adr/017-values-on-disk.md`).
//!
//! The index holds only short values. The others are *out of line*: like a superseded value, each
//! is found by its revision, in a batch or in the engine. The engine's files are mostly in the
//! system's page cache, so a copy in the member's own memory only saves a system call or, if the
//! read cannot be inline, a change of threads. That is worth its memory only for a value in use:
//!
//! - A write adds nothing, and removes the version that it replaces.
//! - A value enters when it is read from the engine for the second time. So a backup or a single
//!   list leaves nothing behind. Of the inline reads, only a sample counts.
//! - A value leaves when nobody has read it between two calls of [`ValueCache::expire`].
//! - At the limit, the crate `quick_cache` chooses what to evict. Its policy is a relative of
//!   S3-FIFO (Yang et al., SOSP '23), under which repeated scans displace few values in use.
//!
//! Invariants:
//! 1. No result and no digest depends on which values are in the cache.
//! 2. A cache serves one store. A row never changes, so no entry becomes wrong, and readers need no
//!    lock of the store to add one. A store from a snapshot has a cache of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use foldhash::fast::FixedState;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, UnitWeighter, Weighter};

use super::Store;
use super::history::Lookup;
use super::range::fetch;
use crate::data::api::{Compare, CompareTarget, KeyValue, ResponseOp, TxnResponse};
use crate::data::reply::{CommandResponse, Reply};
use crate::data::row::{Revision, RowView};
use crate::engine::value_log::DiskAccess;
use crate::engine::{EngineError, Snapshot};
use crate::index::key_index::{Content, KeyIndex};

/// About what an entry takes beside its value: the library's tables, and three allocations.
const ENTRY_BYTES: u64 = 192;

/// How many first reads are remembered. They take up to 4 MB. If more values are in use, they enter
/// the cache over several rounds.
const FIRST_READS_MAX: usize = 1 << 16;

/// One inline read in this many counts towards a value's entry, since that many cost about as much
/// as one read on another thread.
const INLINE_READS_PER_SAMPLE: u64 = 16;

/// The least bytes for each of the cache's locks, so that each has room for the largest values.
const SHARD_BYTES_MIN: u64 = 8 << 20;

/// The most locks. An expiry holds one while it visits its entries, and a command may wait for it.
const SHARDS_MAX: u64 = 64;

/// The library uses fewer locks if it expects few entries.
const TYPICAL_VALUE_BYTES: u64 = 4 << 10;

/// However large the index grows, the cache may use its limit divided by this number. Otherwise
/// every read of a large store would change threads.
const GUARANTEED_PART: u64 = 8;

/// The limit follows the index in steps of this size, because changing it takes every lock.
const DISPLACEMENT_STEP_BYTES: u64 = 1 << 20;

/// The hasher has no random seed, so that a simulation evicts the same values each time.
type Table<V, W> = Cache<Revision, V, W, FixedState>;

/// Out-of-line values by revision. All methods may be called from any thread.
pub(crate) struct ValueCache {
    entries: Table<Arc<Entry>, EntryWeight>,
    /// The values that were read from the engine once, and not cached.
    first_reads: Table<(), UnitWeighter>,
    /// The memory that the cache shares with the index.
    budget_bytes: u64,
    /// What the index has taken from that memory.
    displaced_bytes: AtomicU64,
    /// See [`ValueCacheMetrics::misses`].
    misses: AtomicU64,
    /// See [`ValueCacheMetrics::inline_reads`].
    inline_reads: AtomicU64,
}

/// A cached version of a key.
pub(crate) struct Entry {
    pub(crate) content: Content,
    /// Whether it was read since the last expiry.
    is_used: AtomicBool,
}

/// Metrics of the value cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueCacheMetrics {
    /// The memory of the cached values, in bytes.
    pub bytes: u64,
    /// The present limit: [`Options::value_cache_bytes`](crate::Options), less what the index has
    /// displaced.
    pub bytes_max: u64,
    /// How many newest values were read from the engine on a thread that may wait for the disk,
    /// since the start or the last installed snapshot.
    pub misses: u64,
    /// How many were read from the system's page cache without such a thread.
    pub inline_reads: u64,
}

impl ValueCache {
    pub(crate) fn new(budget_bytes: u64) -> ValueCache {
        let shards = (budget_bytes / SHARD_BYTES_MIN).clamp(1, SHARDS_MAX);
        // The library would round up, to smaller shards.
        let shards = 1 << shards.ilog2();
        let expected = (budget_bytes / TYPICAL_VALUE_BYTES).clamp(1, 1 << 20);
        ValueCache {
            entries: table(shards, expected as usize, budget_bytes, EntryWeight),
            first_reads: table(shards, FIRST_READS_MAX, FIRST_READS_MAX as u64, UnitWeighter),
            budget_bytes,
            displaced_bytes: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            inline_reads: AtomicU64::new(0),
        }
    }

    /// The cached version at `revision`, which then counts as used.
    pub(crate) fn get(&self, revision: Revision) -> Option<Arc<Entry>> {
        let entry = self.entries.get(&revision)?;
        // Readers of a hot value on many cores should not all write to it.
        if !entry.is_used.load(Ordering::Relaxed) {
            entry.is_used.store(true, Ordering::Relaxed);
        }
        Some(entry)
    }

    /// Reports that a key's newest version was read from the engine, and caches it if that has
    /// happened before.
    pub(crate) fn offer(&self, revision: Revision, row: &RowView<'_>, access: DiskAccess) {
        if access == DiskAccess::Allowed {
            self.misses.fetch_add(1, Ordering::Relaxed);
        } else if !is_sampled(self.inline_reads.fetch_add(1, Ordering::Relaxed)) {
            return;
        }
        // Unlike `remove`, this leaves the library its memory of an evicted first read.
        if self.first_reads.remove_if(&revision, |()| true).is_none() {
            return self.first_reads.insert(revision, ());
        }
        let entry = Entry { content: Content::of(row), is_used: AtomicBool::new(true) };
        self.entries.insert(revision, Arc::new(entry));
    }

    /// Takes out a version that was replaced or deleted.
    pub(crate) fn remove(&self, revision: Revision) -> Option<Arc<Entry>> {
        self.entries.remove(&revision).map(|(_, entry)| entry)
    }

    /// Removes the values that nobody has read since the last call, and forgets the first reads.
    pub(crate) fn expire(&self) {
        self.entries.retain(|_, entry| entry.is_used.swap(false, Ordering::Relaxed));
        self.first_reads.clear();
    }

    /// Lowers the limit by the size of the index, or raises it again as the index shrinks. Only one
    /// thread may call this.
    pub(crate) fn make_room_for_index(&self, index_bytes: u64) {
        let displaceable = self.budget_bytes - self.budget_bytes / GUARANTEED_PART;
        let displaced = (index_bytes - index_bytes % DISPLACEMENT_STEP_BYTES).min(displaceable);
        if self.displaced_bytes.swap(displaced, Ordering::Relaxed) != displaced {
            self.entries.set_capacity(self.budget_bytes - displaced);
        }
    }

    pub(crate) fn metrics(&self) -> ValueCacheMetrics {
        ValueCacheMetrics {
            bytes: self.entries.weight(),
            bytes_max: self.budget_bytes - self.displaced_bytes.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
            inline_reads: self.inline_reads.load(Ordering::Relaxed),
        }
    }
}

/// Whether the inline read with this number counts. Multiples of the golden ratio have no period,
/// so a repeated list does not sample the same keys each time.
fn is_sampled(number: u64) -> bool {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) < u64::MAX / INLINE_READS_PER_SAMPLE
}

fn table<V: Clone, W: Weighter<Revision, V> + Clone>(
    shards: usize,
    expected_entries: usize,
    weight_max: u64,
    weighter: W,
) -> Table<V, W> {
    let options = OptionsBuilder::new()
        .shards(shards)
        .estimated_items_capacity(expected_entries)
        .weight_capacity(weight_max)
        .build()
        .expect("value cache: both capacities are set");
    let (hasher, lifecycle) = (FixedState::default(), DefaultLifecycle::default());
    Cache::with_options(options, weighter, hasher, lifecycle)
}

#[derive(Clone)]
struct EntryWeight;

impl Weighter<Revision, Arc<Entry>> for EntryWeight {
    fn weight(&self, _: &Revision, entry: &Arc<Entry>) -> u64 {
        ENTRY_BYTES + entry.content.value.len() as u64
    }
}

/// Reads out-of-line values, and reuses one snapshot of the engine for all of them.
pub(crate) struct ValueReader<'a> {
    store: &'a Store,
    snapshot: Option<Box<dyn Snapshot>>,
}

impl ValueReader<'_> {
    pub(crate) fn new(store: &Store) -> ValueReader<'_> {
        ValueReader { store, snapshot: None }
    }

    /// The newest value of a key, if it is out of line. It may wait for the disk.
    pub(crate) fn out_of_line(&mut self, record: &KeyIndex) -> Result<Bytes, EngineError> {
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
    /// The newest value of a live key. If it is read from the engine, it is not cached.
    #[cold]
    pub(super) fn newest_value(&mut self, key: &[u8]) -> Bytes {
        self.read_for_command(|store| match store.keys.get(key) {
            Some(record) if record.is_out_of_line() => ValueReader::new(store).out_of_line(record),
            record => Ok(record.map(|record| record.content().value).unwrap_or_default()),
        })
    }

    /// The newest version of a live key, if the index or the cache holds its value. The result
    /// shares that value.
    pub(crate) fn cached_key_value(&self, record: &KeyIndex) -> Option<KeyValue> {
        if !record.is_out_of_line() {
            return Some(record.key_value());
        }
        let revision = record.newest().revision;
        let content = self.cache.get(revision)?.content.clone();
        Some(content.key_value(record.shared_key(), revision.main))
    }

    /// Whether a condition compares a value that only the engine has.
    pub(crate) fn compares_cold_rows(&self, compare: &Compare) -> bool {
        matches!(compare.target, CompareTarget::Value(_))
            && self.cold_rows_in(&compare.key, &compare.range_end).next().is_some()
    }

    /// The memory that the commands since the last call have taken for stored values, in bytes:
    /// those that were prefetched or put into their replies, less those that have left the cache.
    pub(crate) fn taken_value_bytes<'a>(
        &mut self,
        replies: impl Iterator<Item = &'a Reply>,
    ) -> u64 {
        let prefetched = self.prefetched.values().map(|content| content.value.len() as u64);
        let responses = replies.filter_map(|reply| reply.result.as_ref().ok());
        let returned = responses.map(|response| self.weight_of_response(response));
        let held = prefetched.sum::<u64>() + returned.sum::<u64>();
        held.saturating_sub(std::mem::take(&mut self.uncached_bytes))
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

    /// The bytes of the values that are not the index's own.
    fn weight_of_keys(&self, kvs: &[KeyValue]) -> u64 {
        let lengths = kvs.iter().map(|kv| kv.value.len());
        lengths.filter(|bytes| *bytes >= self.out_of_line_bytes_min).sum::<usize>() as u64
    }
}
