//! Reads the rows that a batch of commands needs before it is applied, without the store's lock.
//!
//! A command that compares or keeps a value that only the engine has would otherwise wait for the
//! disk under the write lock, one row at a time, and every reader would wait with it.
//!
//! Invariants:
//! 1. No result depends on a prefetch: a row never changes, unless a snapshot replaces the store.
//! 2. After at most [`ROUNDS_MAX`] prefetches, at least one command is ready.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::WriteHandle;
use super::read_handle::ReadHandle;
use crate::data::api::{Compare, CompareTarget};
use crate::data::command::{Command, CommittedCommand, view_put};
use crate::data::row::Revision;
use crate::engine::value_log::DiskAccess;
use crate::engine::{EngineError, Snapshot};
use crate::index::key_index::{Content, VersionId};
use crate::store::Store;
use crate::store::prefetch::PREDICTED_ROWS_MAX;
use crate::store::range::fetch_all;
use crate::store::value_cache::ValueCache;

/// Once a prefetch has read this many bytes, it starts no more reads for later commands.
pub(super) const BATCH_BYTES: usize = 1 << 20;

/// The most prefetches for one batch. Each level of conditions that needs the disk takes a round,
/// and each round scans the command's keys again.
const ROUNDS_MAX: usize = 4;

/// A prefetch includes later commands up to this many rows. That limits the planning that is wasted
/// if the batch ends early.
const PLANNED_ROWS: usize = 256;

/// The number of reads that the disk may work on side by side.
const QUEUE_DEPTH: usize = 16;

/// What must happen before the next commands are applied.
#[derive(Debug)]
pub enum PrefetchPlan {
    /// Nothing: all can be applied.
    Ready,
    /// Only the commands before this log index can be applied, as a batch. There is at least one.
    ReadyBefore(u64),
    /// Read these rows, then plan again.
    Read(Prefetch),
}

/// The prefetches for the open batch.
#[derive(Default)]
pub(super) struct Rounds {
    count: usize,
    bytes: usize,
}

/// Rows to read, on any thread.
pub struct Prefetch {
    snapshot: Box<dyn Snapshot>,
    /// Receives read errors, which stop the member.
    reader: ReadHandle,
    /// The rows to read, in the order of their commands.
    rows: Vec<Revision>,
    /// How many of `rows` belong to the first command, which cannot be applied without them.
    required: usize,
    /// The bytes of earlier rounds.
    bytes: usize,
    /// Rows beyond this many bytes are only brought into the system's cache.
    held_bytes_max: usize,
    /// The store's generation. The rows are dropped if a snapshot replaces the store
    /// meanwhile.
    generation: u64,
    cache: Arc<ValueCache>,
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
    bytes: usize,
    generation: u64,
}

impl WriteHandle {
    /// Finds the commands that need no read of the disk. A value may still leave the memory
    /// before its command is applied. That is rare, because this call counts as a use of it, and
    /// the command then reads it itself.
    #[must_use]
    pub fn plan_prefetch<'a>(
        &self,
        commands: impl IntoIterator<Item = CommittedCommand<'a>>,
    ) -> PrefetchPlan {
        let (guard, mut commands) = (self.reader.read(), commands.into_iter());
        let (store, Rounds { count, bytes }) = (guard.store(), &self.prefetch_rounds);
        let Some(first) = commands.next().filter(|_| self.has_engine()) else {
            return PrefetchPlan::Ready;
        };
        let held_bytes_max = self.options.prefetch_bytes_max;
        // Invariant 2.
        if *count < ROUNDS_MAX
            && *bytes <= held_bytes_max
            && let Some(rows) = cold_rows(store, &first, true)
            && let Some(mut prefetch) = Prefetch::new(&self.reader, store, rows)
        {
            let later = commands.map_while(|command| cold_rows(store, &command, false));
            for row in later.flatten().take(PLANNED_ROWS.saturating_sub(prefetch.required)) {
                if !prefetch.rows.contains(&row) {
                    prefetch.rows.push(row);
                }
            }
            return PrefetchPlan::Read(Prefetch { bytes: *bytes, held_bytes_max, ..prefetch });
        }
        let waits = commands
            .find(|command| cold_rows(store, command, false).is_none_or(|rows| !rows.is_empty()));
        waits.map_or(PrefetchPlan::Ready, |command| PrefetchPlan::ReadyBefore(command.index))
    }

    /// Keeps the rows in memory until the next batch ends.
    pub fn set_prefetched(&mut self, mut prefetched: Prefetched) {
        let mut store = self.reader.write();
        // Invariant 1.
        if prefetched.generation == store.generation {
            store.prefetched.append(&mut prefetched.rows);
            self.prefetch_rounds.count += 1;
            self.prefetch_rounds.bytes = prefetched.bytes;
        }
    }
}

/// The rows that a command would read from the engine. `None` if it must begin a batch, or cannot
/// be decoded.
#[inline]
fn cold_rows(
    store: &Store,
    &CommittedCommand { payload, version, .. }: &CommittedCommand<'_>,
    is_first: bool,
) -> Option<BTreeSet<Revision>> {
    let may_read = store.has_out_of_line
        && view_put(payload, version).ok()?.is_none_or(|put| put.ignore_value);
    if !may_read {
        return Some(BTreeSet::new());
    }
    store.cold_rows(&Command::decode_copied(payload, version).ok()?, is_first)
}

impl ReadHandle {
    /// Brings the compared values into the system's cache, since a comparison holds the lock.
    pub(super) fn prefetch_compared(&self, compares: &[Compare]) {
        let guard = self.read();
        let of_values =
            compares.iter().filter(|compare| matches!(compare.target, CompareTarget::Value(_)));
        let rows = of_values
            .flat_map(|compare| guard.store().cold_rows_in(&compare.key, &compare.range_end));
        let prefetch = Prefetch::new(self, guard.store(), rows.take(PREDICTED_ROWS_MAX).collect());
        drop(guard);
        drop(prefetch.map(Prefetch::run));
    }
}

impl Prefetch {
    fn new(reader: &ReadHandle, store: &Store, rows: BTreeSet<Revision>) -> Option<Prefetch> {
        if rows.is_empty() {
            return None;
        }
        let (snapshot, generation) = (store.history().snapshot().ok()?, store.generation);
        let (required, rows) = (rows.len(), rows.into_iter().collect());
        let (reader, cache) = (reader.clone(), Arc::clone(&store.cache));
        Some(Prefetch {
            snapshot,
            reader,
            rows,
            required,
            bytes: 0,
            held_bytes_max: 0,
            generation,
            cache,
        })
    }

    /// Reads the rows. It stops at an error, which becomes the store's [fault](ReadHandle::fault).
    #[must_use]
    pub fn run(self) -> Prefetched {
        let (rows, bytes, generation) = (BTreeMap::new(), self.bytes, self.generation);
        let mut prefetched = Prefetched { rows, bytes, generation };
        if let Err(error) = self.read_into(&mut prefetched) {
            self.reader.fail(error);
        }
        prefetched
    }

    /// Reads all rows of the first command, and those of later ones up to [`BATCH_BYTES`].
    fn read_into(
        &self,
        Prefetched { rows, bytes, .. }: &mut Prefetched,
    ) -> Result<(), EngineError> {
        let mut required = self.required;
        for revisions in self.rows.chunks(QUEUE_DEPTH) {
            if required == 0 && *bytes > BATCH_BYTES.min(self.held_bytes_max) {
                break;
            }
            required = required.saturating_sub(revisions.len());
            for (revision, content) in revisions.iter().zip(fetch_all(&*self.snapshot, revisions)?)
            {
                let content = content?;
                let version_id = VersionId { revision: *revision, tombstone: false };
                self.cache.offer(*revision, &content.row(&[], version_id), DiskAccess::Allowed);
                *bytes += size_of::<Content>() + content.value.len();
                if *bytes <= self.held_bytes_max {
                    rows.insert(*revision, content);
                }
            }
        }
        Ok(())
    }
}
