//! Reads the rows that a batch of commands needs before it is applied, without the store's lock.
//!
//! Invariants:
//! 1. No result depends on a prefetch: a row never changes, unless a snapshot replaces the store.

use std::collections::{BTreeMap, BTreeSet};

use super::WriteHandle;
use super::read_handle::ReadHandle;
use crate::data::api::{Compare, CompareTarget};
use crate::data::command::{Command, CommittedCommand, view_put};
use crate::data::row::Revision;
use crate::engine::Snapshot;
use crate::index::key_index::Content;
use crate::store::Store;
use crate::store::range::fetch_all;

/// A response holds its values anyway. Further ones are only brought into the system's cache.
const HELD_BYTES_MAX: usize = 256 << 20;

/// The reads that the disk may work on side by side.
const QUEUE_DEPTH: usize = 16;

/// Rows to read, on any thread.
pub struct Prefetch {
    snapshot: Box<dyn Snapshot>,
    rows: Vec<Revision>,
    generation: u64,
}

impl std::fmt::Debug for Prefetch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Prefetch").field("rows", &self.rows.len()).finish_non_exhaustive()
    }
}

/// The result of a [`Prefetch`], for [`WriteHandle::set_prefetched`].
#[derive(Debug)]
pub struct Prefetched {
    rows: BTreeMap<Revision, Content>,
    generation: u64,
}

impl WriteHandle {
    /// The rows that these commands will probably read from the disk, if any. A store that has
    /// never evicted a value plans nothing.
    #[must_use]
    pub fn plan_prefetch<'a>(
        &self,
        commands: impl IntoIterator<Item = CommittedCommand<'a>>,
    ) -> Option<Prefetch> {
        let (guard, mut rows) = (self.reader.read(), BTreeSet::new());
        let store = Some(guard.store()).filter(|store| store.cache.has_evicted())?;
        for CommittedCommand { payload, version, .. } in commands {
            let put = view_put(payload, version).ok()?;
            if put.is_none_or(|put| put.prev_kv || put.ignore_value) {
                store.cold_rows(&Command::decode_copied(payload, version).ok()?, &mut rows);
            }
        }
        Prefetch::new(store, rows)
    }

    /// Keeps the rows in memory until the next batch ends.
    pub fn set_prefetched(&mut self, prefetched: Prefetched) {
        let mut store = self.reader.write();
        // Invariant 1.
        if prefetched.generation == store.cache.generation {
            store.prefetched = prefetched.rows;
        }
    }
}

impl ReadHandle {
    /// Brings the compared values into the system's cache, since a comparison holds the lock.
    pub(super) fn prefetch_compared(&self, compares: &[Compare]) {
        let guard = self.read();
        let of_values = compares.iter().filter(|it| matches!(it.target, CompareTarget::Value(_)));
        let rows = of_values.flat_map(|it| guard.store().cold_rows_in(&it.key, &it.range_end));
        let prefetch = Prefetch::new(guard.store(), rows.collect());
        drop(guard);
        drop(prefetch.map(|prefetch| prefetch.read(0)));
    }
}

impl Prefetch {
    fn new(store: &Store, rows: BTreeSet<Revision>) -> Option<Prefetch> {
        if rows.is_empty() {
            return None;
        }
        let (snapshot, generation) = (store.history().snapshot().ok()?, store.cache.generation);
        Some(Prefetch { snapshot, rows: rows.into_iter().collect(), generation })
    }

    /// Reads the rows. It stops at an error, which the command that needs the row reports.
    #[must_use]
    pub fn run(self) -> Prefetched {
        self.read(HELD_BYTES_MAX)
    }

    fn read(self, held_bytes_max: usize) -> Prefetched {
        let (mut rows, mut bytes) = (BTreeMap::new(), 0);
        for revisions in self.rows.chunks(QUEUE_DEPTH) {
            let Ok(contents) = fetch_all(&*self.snapshot, revisions) else { break };
            for (revision, content) in revisions.iter().zip(contents) {
                bytes += size_of::<Content>() + content.value.len();
                rows.extend((bytes <= held_bytes_max).then_some((*revision, content)));
            }
        }
        Prefetched { rows, generation: self.generation }
    }
}
