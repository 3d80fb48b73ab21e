//! The event history that all watchers share, filled on demand.
//!
//! A queue of events for each watcher would grow with every client that stalls. So recent events
//! are kept once, up to a limit. Older ones come from the waiting batches, or from the engine by a
//! [`HistoryRead`].
//!
//! Invariants:
//! 1. The recent events have no gap, and belong to the present state.
//! 2. An engine read is complete: its snapshot and last revision are taken under one lock.
//!    Compaction is checked after the read.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::encoded_events::{Builder, Events};
use super::watchable::WatchableStore;
use crate::data::api::KvError;
use crate::data::row::{Revision, RowKey, unseal};
use crate::engine::{EngineError, Next, Snapshot, Table};
use crate::index::key_index::VersionId;
use crate::store::Store;
use crate::store::effects::Batch;
use crate::store::history::History;

/// The memory for recent events, in bytes. A watcher that lags by less needs no read of the engine.
pub const EVENT_LOG_BYTES_MAX: usize = 16 << 20;

/// Small batches are joined into parts of this size, so that a lagging watcher needs few steps.
const JOIN_BYTES: usize = 64 << 10;

/// The bytes read from the engine at a time: about a millisecond, for which other streams wait.
const OLDER_BYTES: usize = 128 << 10;

/// The rows read from the engine at a time, for the same reason.
const OLDER_ROWS: usize = 512;

/// How many parts of older events are cached for other streams. After an outage, clients reconnect
/// at about the same revision.
const OLDER_MAX: usize = 8;

/// The memory for the cached older parts, which grow when they load their previous values.
const OLDER_BYTES_MAX: usize = 16 << 20;

/// The further parts that a read loads for a stream that follows the writes: as many as stay
/// cached. A busy member applies many writes until the stream sees a read's result, so with single
/// parts the stream would not catch up.
const PARTS_AHEAD: usize = OLDER_MAX - 1;

/// Why events cannot be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The engine's disk is full, or its file is corrupt.
    #[error("the events cannot be read: {0}")]
    Store(#[source] KvError),
    /// The state was replaced by one with a lower revision. The client must start again.
    #[error("the watched state was replaced; watch again")]
    Replaced,
}

/// Why the events of a revision are not at hand.
pub(super) enum Absent {
    /// The history is compacted up to this revision.
    Compacted(i64),
    /// Only the engine has them, so a [`HistoryRead`] is needed.
    InEngine,
    Error(KvError),
}

/// Whether the caller may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EngineAccess {
    Read,
    None,
}

/// A blocking read of history. Keep it off the thread that runs the streams.
pub struct HistoryRead {
    pub(super) watchable: Arc<WatchableStore>,
    pub(super) from: i64,
    pub(super) prev_kv: bool,
    pub(super) is_replay: bool,
}

/// The result of a [`HistoryRead`].
pub struct HistoryPart {
    pub(super) from: i64,
    /// The number of snapshots that had been installed when the events were read.
    generation: u64,
    /// `None` if a snapshot or a compaction came between, so that the stream must look again.
    events: Option<Arc<Events>>,
}

impl std::fmt::Debug for HistoryPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HistoryPart").field("from", &self.from).finish_non_exhaustive()
    }
}

impl HistoryRead {
    /// Whether a watcher asked for these events after they had happened. Otherwise the stream only
    /// follows the writes.
    #[must_use]
    pub fn is_replay(&self) -> bool {
        self.is_replay
    }

    /// Reads the events. Pass them to [`WatchStream::resume`](super::WatchStream::resume).
    ///
    /// # Errors
    /// [`WatchError::Store`].
    pub fn run(self) -> Result<HistoryPart, WatchError> {
        let part = self.load(self.from).map_err(WatchError::Store)?;
        let (mut last, mut bytes) = (part.events.clone(), 0);
        for _ in 0..if self.is_replay { 0 } else { PARTS_AHEAD } {
            let Some(before) = last else { break };
            bytes += before.weight();
            // More would evict the parts that the stream needs next.
            if bytes > OLDER_BYTES_MAX / 2 {
                break;
            }
            last = self.load(before.last() + 1).map_err(WatchError::Store)?.events;
        }
        Ok(part)
    }

    fn load(&self, from: i64) -> Result<HistoryPart, KvError> {
        let part = self.watchable.events.load(&self.watchable, from)?;
        if let Some(events) = part.events.as_ref().filter(|_| self.prev_kv) {
            events.load_prev_kvs(&self.watchable, EngineAccess::Read)?;
        }
        Ok(part)
    }
}

impl std::fmt::Debug for HistoryRead {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "HistoryRead(from {})", self.from)
    }
}

#[derive(Default)]
pub(crate) struct EventLog {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// The number of snapshots that had been installed when these events happened.
    generation: u64,
    /// The newest events without a gap (invariant 1), each part with what it counts in `bytes`.
    recent: VecDeque<(Arc<Events>, usize)>,
    bytes: usize,
    /// The parts that lagging watchers read last.
    older: VecDeque<Arc<Events>>,
}

impl EventLog {
    /// The part that includes the revision `from`, without waiting for the disk; `None` if there is
    /// no such revision yet. `loaded` is what was read from the engine for this call.
    pub(super) fn read(
        &self,
        watchable: &WatchableStore,
        from: i64,
        loaded: Option<HistoryPart>,
    ) -> Result<Option<Arc<Events>>, Absent> {
        let mut inner = self.inner();
        let store = watchable.lock.read();
        if store.last_closed() < from {
            return Ok(None);
        }
        inner.follow(watchable.registry.generation());
        inner.extend(&store, from);
        if let Some(found) = inner.recent(from) {
            return Ok(Some(found));
        }
        let compacted = store.compact_revision();
        if from < compacted {
            return Err(Absent::Compacted(compacted));
        }
        // Other streams may have evicted it from the cache.
        let loaded = loaded.filter(|part| part.generation == inner.generation);
        if let Some(found) = loaded.and_then(|part| part.events).or_else(|| inner.older(from)) {
            return Ok(Some(found));
        }
        let events = Arc::new(older(&store, from).ok_or(Absent::InEngine)?);
        inner.keep(&events);
        Ok(Some(events))
    }

    /// Reads a part from the engine, unless another stream has done so.
    fn load(&self, watchable: &WatchableStore, from: i64) -> Result<HistoryPart, KvError> {
        let part = {
            let inner = self.inner();
            let events = inner.recent(from).or_else(|| inner.older(from));
            HistoryPart { from, generation: inner.generation, events }
        };
        if part.events.is_some() {
            return Ok(part);
        }
        let (generation, snapshot, last, with_copies) = {
            let store = watchable.lock.read();
            let generation = watchable.registry.generation();
            let last = in_engine(&store);
            let with_copies = batch_with(&store, from)
                .filter(|batch| batch.has_copies() && from >= store.compact_revision())
                .cloned();
            if last < from && with_copies.is_none() {
                // After a snapshot or a compaction, the stream must look again.
                return Ok(HistoryPart { from, generation, events: None });
            }
            // Invariant 2.
            let snapshot = store.history().snapshot();
            (generation, snapshot.map_err(|error| watchable.lock.fail(error))?, last, with_copies)
        };
        let events = match with_copies {
            Some(batch) => read_with_copies(snapshot.as_ref(), from, &batch),
            None => read_older(snapshot.as_ref(), from, last),
        };
        let events = Arc::new(events.map_err(|error| watchable.lock.fail(error))?);
        let mut inner = self.inner();
        if inner.generation == generation {
            inner.keep(&events);
        }
        Ok(HistoryPart { from, generation, events: Some(events) })
    }

    /// Counts the previous values that the part at `first` has loaded. Those of deletions may be
    /// thousands of times larger than the events.
    pub(super) fn recount(&self, first: i64) {
        let inner = &mut *self.inner();
        let at = inner.recent.partition_point(|(part, _)| part.last() < first);
        if let Some((part, counted)) = inner.recent.get_mut(at) {
            let weight = part.weight();
            inner.bytes += weight - std::mem::replace(counted, weight);
            inner.evict();
        }
        while inner.older.iter().map(|part| part.weight()).sum::<usize>() > OLDER_BYTES_MAX
            && inner.older.len() > 1
        {
            inner.older.pop_front();
        }
    }

    /// Frees all events, because the last stream has ended.
    pub(super) fn clear(&self) {
        *self.inner() = Inner::default();
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// Discards the events if a snapshot has replaced their state.
    fn follow(&mut self, generation: u64) {
        if self.generation != generation {
            *self = Inner { generation, ..Inner::default() };
        }
    }

    /// Adds the batches that were closed since the last call. If there are no recent events, it
    /// starts with the batch that includes `from`.
    fn extend(&mut self, store: &Store, from: i64) {
        let batches = store.closed_batches();
        let end = self.recent.back().map_or(from - 1, |(events, _)| events.last());
        if end == store.last_closed() {
            return;
        }
        let mut start = batches.partition_point(|batch| batch.revision <= end);
        // The values of copies are on the disk, so the recent events begin again after them.
        if store.history().has_copies()
            && let Some(last) = batches.iter().rposition(|batch| batch.has_copies())
        {
            start = start.max(last + 1);
        }
        let Some(first) = batches.get(start) else { return };
        if self.recent.is_empty() {
            if end < first.since {
                return; // older than every batch that is in memory
            }
        } else if end < first.since {
            self.recent.clear();
            self.bytes = 0;
        }
        // The last batch may have been joined with a later one since.
        let after = if self.recent.is_empty() { first.since } else { first.since.max(end) };
        let mut begin = after + 1;
        let mut builder = Builder::default();
        for batch in batches.iter().skip(start) {
            builder.batch(batch, after);
            if builder.bytes() >= JOIN_BYTES && begin <= batch.revision {
                let full = std::mem::take(&mut builder);
                self.push(full.finish(begin, batch.revision));
                begin = batch.revision + 1;
            }
        }
        if begin <= store.last_closed() {
            self.push(builder.finish(begin, store.last_closed()));
        }
    }

    fn recent(&self, from: i64) -> Option<Arc<Events>> {
        let at = self.recent.partition_point(|(part, _)| part.last() < from);
        self.recent.get(at).map(|(part, _)| part).filter(|part| covers(part, from)).map(Arc::clone)
    }

    fn older(&self, from: i64) -> Option<Arc<Events>> {
        self.older.iter().find(|part| covers(part, from)).map(Arc::clone)
    }

    /// Caches older events for other streams.
    fn keep(&mut self, events: &Arc<Events>) {
        if self.older.len() >= OLDER_MAX {
            self.older.pop_front();
        }
        self.older.push_back(Arc::clone(events));
    }

    fn push(&mut self, events: Events) {
        let follows = self.recent.back().is_none_or(|(back, _)| back.last() + 1 == events.first());
        assert!(follows, "event log invariant 1");
        let weight = events.weight();
        self.bytes += weight;
        self.recent.push_back((Arc::new(events), weight));
        self.evict();
    }

    fn evict(&mut self) {
        while self.bytes > EVENT_LOG_BYTES_MAX && self.recent.len() > 1 {
            let gone = self.recent.pop_front();
            self.bytes -= gone.map_or(0, |(_, weight)| weight);
        }
    }
}

fn covers(part: &Events, revision: i64) -> bool {
    (part.first()..=part.last()).contains(&revision)
}

/// The last revision whose events only the engine has.
fn in_engine(store: &Store) -> i64 {
    store.closed_batches().front().map_or(store.last_closed(), |batch| batch.since)
}

/// The batch in memory that has the events of `revision`.
fn batch_with(store: &Store, revision: i64) -> Option<&Arc<Batch>> {
    let batches = store.closed_batches();
    let batch = batches.get(batches.partition_point(|batch| batch.revision < revision));
    batch.filter(|batch| batch.since < revision)
}

/// The events of a batch whose copies need the engine. It reads nothing before `from`, because a
/// compaction may have removed those values.
fn read_with_copies(
    snapshot: &dyn Snapshot,
    from: i64,
    batch: &Batch,
) -> Result<Events, EngineError> {
    let mut builder = Builder::default();
    builder.read_batch(batch, from - 1, Some(snapshot))?;
    Ok(builder.finish(from, batch.revision))
}

/// Events from `from` on that are not recent. `None` if they need the disk.
fn older(store: &Store, from: i64) -> Option<Events> {
    if let Some(batch) = batch_with(store, from).filter(|batch| !batch.has_copies()) {
        let mut builder = Builder::default();
        builder.batch(batch, batch.since);
        return Some(builder.finish(batch.since + 1, batch.revision));
    }
    let History::Memory(contents) = store.history() else { return None };
    let last = in_engine(store);
    let mut builder = Builder::default();
    let mut message = Vec::new();
    for row in store.memory_rows(contents) {
        if (from..=last).contains(&row.version_id.revision.main) {
            message.clear();
            row.content.row(&row.key, row.version_id).encode(&mut message);
            let added = builder.row(row.version_id, &message);
            added.expect("memory: a row is what it was encoded as");
        }
    }
    Some(builder.finish(from, last))
}

/// Reads one part from the engine: whole revisions from `from` on, up to `last` at most.
fn read_older(snapshot: &dyn Snapshot, from: i64, last: i64) -> Result<Events, EngineError> {
    let before = RowKey::new(Revision { main: from - 1, sub: u32::MAX }, true);
    let mut builder = Builder::default();
    let (mut rows, mut end) = (0, last);
    snapshot.rows_after(Table::Rows, Some(&before), &mut |row_key, sealed| {
        let (revision, tombstone) = RowKey::decode(row_key)
            .map_err(|error| EngineError::corrupted(Revision { main: from, sub: 0 }, error))?;
        if last < revision.main {
            return Ok(Next::Stop);
        }
        if let Some(so_far) = builder.last()
            && so_far < revision.main
            && (builder.bytes() >= OLDER_BYTES || rows >= OLDER_ROWS)
        {
            end = so_far;
            return Ok(Next::Stop);
        }
        let version_id = VersionId { revision, tombstone };
        let added = unseal(row_key, sealed).and_then(|message| builder.row(version_id, message));
        added.map_err(|error| EngineError::corrupted(revision, error))?;
        rows += 1;
        Ok(Next::Go)
    })?;
    Ok(builder.finish(from, end))
}
