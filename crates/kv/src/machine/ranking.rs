//! Finds the keys that a sorted range returns, and their order.
//!
//! The first key in sort order may be the last in the index, so all keys must be visited. Keeping
//! them all would let `limit 1` take as much memory as the whole range. A ranking therefore keeps
//! only the best keys so far, and their values only if it sorts by value.

use std::cmp::Ordering;
use std::collections::VecDeque;

use bytes::Bytes;

use crate::data::api::{KeyValue, SortOrder, SortTarget};

/// The best keys of a sorted range so far.
pub(super) struct Ranking {
    target: SortTarget,
    order: SortOrder,
    /// The most keys to return.
    limit: usize,
    /// The keys that may still be returned. Among equals, the smaller key comes first.
    candidates: Vec<KeyValue>,
    /// The bytes of the candidates' keys and values.
    text_bytes: usize,
    /// Whether a key has fallen behind the limit.
    has_dropped: bool,
}

impl Ranking {
    pub(super) fn new(target: SortTarget, order: SortOrder, limit: Option<usize>) -> Ranking {
        let limit = limit.unwrap_or(usize::MAX);
        Ranking { target, order, limit, candidates: Vec::new(), text_bytes: 0, has_dropped: false }
    }

    /// Takes the next keys, in key order.
    pub(super) fn offer(&mut self, kvs: Vec<KeyValue>) {
        // A key that shares its buffer with the newest value would keep that value in memory.
        let detach = |kv: KeyValue| KeyValue { key: Bytes::copy_from_slice(&kv.key), ..kv };
        self.text_bytes += text_bytes(&kvs);
        self.candidates.extend(kvs.into_iter().map(detach));
        // Waiting for twice the limit keeps the cost of each key logarithmic.
        if self.candidates.len() / 2 >= self.limit {
            self.keep_best();
        }
    }

    /// The memory of the candidates, in bytes. Sorting them takes half as many places again.
    pub(super) fn bytes(&self) -> usize {
        self.candidates.len() * size_of::<KeyValue>() * 3 / 2 + self.text_bytes
    }

    /// Returns the keys in sort order, and whether the limit has left any out.
    pub(super) fn finish(&mut self) -> (VecDeque<Bytes>, bool) {
        self.keep_best();
        (self.candidates.drain(..).map(|kv| kv.key).collect(), self.has_dropped)
    }

    /// Sorts the candidates, and drops those beyond the limit. The sort is stable, so ties stay in
    /// key order, in either direction.
    fn keep_best(&mut self) {
        let Ranking { target, order, .. } = *self;
        self.candidates.sort_by(|a, b| match order {
            SortOrder::None | SortOrder::Ascend => compare(target, a, b),
            SortOrder::Descend => compare(target, b, a),
        });
        self.has_dropped |= self.candidates.len() > self.limit;
        self.candidates.truncate(self.limit);
        self.text_bytes = text_bytes(&self.candidates);
    }
}

fn text_bytes(kvs: &[KeyValue]) -> usize {
    kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum()
}

fn compare(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}
