//! An ordered cache of limited size, for pieces of the history.
//!
//! Streams read the history in the same direction. If they are spread over more of it than the
//! cache holds, evicting the oldest entry would remove each piece just before the next stream
//! arrives, and every stream would read everything itself. So the cache prefers to keep the entries
//! that a stream will reach soon. That stream then advances faster than the one before it, catches
//! up, and shares its reads from there on.

use std::collections::BTreeMap;
use std::sync::Arc;

/// The limit of one cache, in bytes.
pub(super) const CACHE_BYTES_MAX: usize = 8 << 20;

/// About what an entry takes in the cache's own tables, and in the headers of its allocations.
const ENTRY_BYTES: usize = 256;

/// How many entries are compared to choose the one to evict. A few give nearly the best choice,
/// and take a bounded time.
const CANDIDATES: usize = 8;

pub(super) struct Cache<K, V> {
    entries: BTreeMap<K, Entry<V>>,
    /// The keys in the order in which they are considered for eviction, by their tickets.
    queue: BTreeMap<u64, K>,
    last_ticket: u64,
    bytes: usize,
}

struct Entry<V> {
    value: Arc<V>,
    bytes: usize,
    ticket: u64,
}

impl<K, V> Default for Cache<K, V> {
    fn default() -> Cache<K, V> {
        Cache { entries: BTreeMap::new(), queue: BTreeMap::new(), last_ticket: 0, bytes: 0 }
    }
}

impl<K: Ord + Copy, V> Cache<K, V> {
    /// The entry with the highest key up to `key`.
    pub(super) fn at_or_before(&self, key: K) -> Option<&Arc<V>> {
        self.entries.range(..=key).next_back().map(|(_, entry)| &entry.value)
    }

    /// The entries from `key` on, in the order of their keys.
    pub(super) fn starting_at(&self, key: K) -> impl Iterator<Item = &Arc<V>> {
        self.entries.range(key..).map(|(_, entry)| &entry.value)
    }

    /// Adds an entry, unless the key has one. `distance` tells how far the nearest stream is from
    /// needing an entry, or `None` if no stream is known to need it.
    ///
    /// A huge entry counts as half of the limit. It is the most costly to make again, so the next
    /// small entry must not evict it.
    pub(super) fn insert(
        &mut self,
        key: K,
        value: &Arc<V>,
        bytes: usize,
        distance: impl Fn(&V) -> Option<i64>,
    ) {
        if self.entries.contains_key(&key) {
            return;
        }
        let bytes = (bytes + ENTRY_BYTES).min(CACHE_BYTES_MAX / 2);
        while self.bytes + bytes > CACHE_BYTES_MAX {
            self.evict(&distance);
        }
        let ticket = self.enqueue(key);
        self.entries.insert(key, Entry { value: Arc::clone(value), bytes, ticket });
        self.bytes += bytes;
    }

    pub(super) fn remove(&mut self, key: K) {
        if let Some(entry) = self.entries.remove(&key) {
            self.queue.remove(&entry.ticket);
            self.bytes -= entry.bytes;
        }
    }

    /// Evicts the candidate that is needed last. The others go to the back of the queue.
    fn evict(&mut self, distance: &impl Fn(&V) -> Option<i64>) {
        let (_, mut victim) = self.queue.pop_first().expect("cache: its bytes belong to entries");
        for _ in 1..CANDIDATES {
            let Some(to_victim) = distance(&self.entries[&victim].value) else { break };
            let Some((_, mut other)) = self.queue.pop_first() else { break };
            if distance(&self.entries[&other].value).is_none_or(|to_other| to_other > to_victim) {
                std::mem::swap(&mut victim, &mut other);
            }
            let ticket = self.enqueue(other);
            self.entries.get_mut(&other).expect("cache: the queue names entries").ticket = ticket;
        }
        self.remove(victim);
    }

    fn enqueue(&mut self, key: K) -> u64 {
        self.last_ticket += 1;
        self.queue.insert(self.last_ticket, key);
        self.last_ticket
    }
}
