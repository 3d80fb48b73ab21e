//! Finds the rows that a compaction removes.
//!
//! Versions leave memory first, then the engine.

use std::collections::VecDeque;

use bytes::Bytes;

use super::Store;
use crate::data::row::RowKey;
use crate::engine::Meta;

const SLICE_KEYS: usize = 1024;

/// Versions per slice: a single key may have very many.
pub(crate) const SLICE_NAMES: usize = 32 << 10;

const SLICE_ROWS: usize = 512;

pub(crate) struct Sweep {
    revision: i64,
    walk: Walk,
    pending: VecDeque<RowKey>,
}

enum Walk {
    Start,
    From(Bytes),
    Done,
}

impl Sweep {
    pub(crate) fn new(revision: i64) -> Sweep {
        Sweep { revision, walk: Walk::Start, pending: VecDeque::new() }
    }

    pub(crate) fn due(meta: &Meta) -> Option<Sweep> {
        let due =
            meta.compact_scheduled.filter(|_| meta.compact_scheduled != meta.compact_finished);
        due.map(Sweep::new)
    }

    pub(crate) fn again(revision: i64, rows: Vec<RowKey>) -> Sweep {
        Sweep { revision, walk: Walk::Done, pending: rows.into() }
    }

    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) fn raise(&mut self, revision: i64) {
        if self.revision < revision {
            self.revision = revision;
            self.walk = Walk::Start;
        }
    }

    pub(crate) fn put_back(&mut self, rows: Vec<RowKey>) {
        rows.into_iter().rev().for_each(|row_key| self.pending.push_front(row_key));
    }

    pub(crate) fn is_done(&self) -> bool {
        self.pending.is_empty() && matches!(self.walk, Walk::Done)
    }

    /// Empty until more keys are [visited](Sweep::look).
    pub(crate) fn rows(&self) -> Vec<RowKey> {
        let mut rows: Vec<RowKey> = self.pending.iter().take(SLICE_ROWS).copied().collect();
        rows.sort_unstable_by_key(|row_key| *row_key.order());
        rows
    }

    pub(crate) fn removed(&mut self, rows: usize) {
        self.pending.drain(..rows);
    }

    pub(crate) fn look(&mut self, store: &mut Store) {
        let start = match &self.walk {
            Walk::From(key) => Some(key),
            Walk::Start | Walk::Done => None,
        };
        let mut forgotten = Vec::new();
        let next = store.forget(self.revision, start, SLICE_KEYS, SLICE_NAMES, &mut forgotten);
        self.walk = next.map_or(Walk::Done, Walk::From);
        let row_keys = forgotten
            .iter()
            .map(|version_id| RowKey::new(version_id.revision, version_id.tombstone));
        self.pending.extend(row_keys);
    }
}
