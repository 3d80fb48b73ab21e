//! Finds the rows that a compaction removes.
//!
//! Versions leave memory first, in key order. Then they leave the engine, in revision order: in key
//! order, nearly every row would rewrite a page of its own.
//!
//! Invariants:
//! 1. A key's rows are removed oldest first, so that no crash brings a deleted key back.

use std::collections::VecDeque;

use bytes::Bytes;

use super::Store;
use super::version_set::VersionSet;
use crate::data::row::RowKey;
use crate::engine::Meta;

/// The keys visited at a time: few enough that readers hardly notice that the store is locked.
const SLICE_KEYS: usize = 1024;

/// The most versions removed from memory at a time, because a single key may have very many.
pub(crate) const SLICE_VERSIONS: usize = 32 << 10;

/// The rows removed from the engine at a time, so that other work does not wait long.
const SLICE_ROWS: usize = 512;

/// The words that a [`VersionSet`] may have in any store: about 3 MB, for up to four million
/// versions.
const WORDS_MIN: u64 = 1 << 16;

/// In a larger store it may have a word for so many bytes of the index, which adds about 3 %.
///
/// Each time the set is emptied, scattered versions rewrite most pages of the engine's table. With
/// a fixed limit, the number of those passes would grow with the store, and their cost with its
/// square.
const INDEX_BYTES_PER_WORD: u64 = 1536;

/// A compaction whose rows are being removed.
pub(crate) struct Sweep {
    revision: i64,
    /// The progress of the walk over the keys.
    walk: Walk,
    /// Whether versions may have left the index. Until then, it has a version for every row, so a
    /// checkpoint can still be written.
    pub(crate) has_begun: bool,
    /// Versions that have left the index, and whose rows are still in the engine.
    forgotten: VersionSet,
    /// The next rows to remove. The walk pauses until these and `forgotten` are removed.
    pending: VecDeque<RowKey>,
}

enum Walk {
    Start,
    From(Bytes),
    Done,
}

impl Sweep {
    pub(crate) fn new(revision: i64) -> Sweep {
        Sweep {
            revision,
            walk: Walk::Start,
            has_begun: false,
            forgotten: VersionSet::default(),
            pending: VecDeque::new(),
        }
    }

    /// The unfinished compaction of a stored state, if any.
    pub(crate) fn due(meta: &Meta) -> Option<Sweep> {
        let due =
            meta.compact_scheduled.filter(|_| meta.compact_scheduled != meta.compact_finished);
        due.map(Sweep::new)
    }

    /// A compaction that has finished its walk, but must remove these rows again after a lost
    /// commit.
    pub(crate) fn redo(revision: i64, rows: Vec<RowKey>) -> Sweep {
        Sweep { walk: Walk::Done, has_begun: true, pending: rows.into(), ..Sweep::new(revision) }
    }

    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    /// Continues with a later compaction, for which the walk starts again.
    pub(crate) fn raise(&mut self, revision: i64) {
        if self.revision < revision {
            self.revision = revision;
            self.walk = Walk::Start;
            // Frequent compactions may never let the walk end.
            self.refill();
        }
    }

    /// Queues rows again, because the transaction that removed them was lost.
    pub(crate) fn put_back(&mut self, rows: Vec<RowKey>) {
        self.has_begun = true;
        rows.into_iter().rev().for_each(|row_key| self.pending.push_front(row_key));
    }

    pub(crate) fn is_done(&self) -> bool {
        self.pending.is_empty() && matches!(self.walk, Walk::Done)
    }

    /// The next rows to remove, in order. If there are none, more keys must be
    /// [visited](Sweep::visit_keys).
    pub(crate) fn rows(&self) -> Vec<RowKey> {
        let mut rows: Vec<RowKey> = self.pending.iter().take(SLICE_ROWS).copied().collect();
        rows.sort_unstable_by_key(|row_key| *row_key.order());
        rows
    }

    /// Reports that the last result of [`Sweep::rows`], which had this length, is removed.
    pub(crate) fn removed(&mut self, rows: usize) {
        self.pending.drain(..rows);
        self.refill();
    }

    /// Visits the next keys, and removes from memory what the compaction does not keep.
    pub(crate) fn visit_keys(&mut self, store: &mut Store) {
        self.has_begun = true;
        let start = match &self.walk {
            Walk::From(key) => Some(key),
            Walk::Start | Walk::Done => None,
        };
        let mut forgotten = Vec::new();
        let next = store.forget(self.revision, start, SLICE_KEYS, SLICE_VERSIONS, &mut forgotten);
        self.walk = next.map_or(Walk::Done, Walk::From);
        forgotten.into_iter().for_each(|version_id| self.forgotten.insert(version_id));
        let words_max = WORDS_MIN.max(store.index_bytes() / INDEX_BYTES_PER_WORD);
        if matches!(self.walk, Walk::Done) || self.forgotten.words() >= words_max {
            self.refill();
        }
    }

    fn refill(&mut self) {
        while self.pending.len() < SLICE_ROWS
            && let Some(oldest) = self.forgotten.pop_oldest()
        {
            self.pending.extend(
                oldest.iter().map(|version| RowKey::new(version.revision, version.tombstone)),
            );
        }
    }
}
