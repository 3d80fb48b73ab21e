//! The history that all streams share, filled on demand.
//!
//! A queue of events for each watcher would grow with every client that stalls, and streams that
//! each read the history would read it many times over. So whatever one stream has needed stays in
//! a cache for the others: [parts](super::part) tell which keys changed, and [runs](super::run)
//! hold the events that somebody wanted. Both come from memory if they can, and otherwise from the
//! disk by a [`HistoryRead`].
//!
//! Streams that miss the same thing each get a read. Those reads take turns, and all but the first
//! find their result in the cache. A read that has not begun holds up nobody, so it does not matter
//! whether a stream is polled again, or drops its read.
//!
//! Invariant: the caches hold nothing from before the last installed snapshot.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::cache::{CACHE_BYTES_MAX, Cache};
use super::memory::{Claim, HeldRun, Memory};
use super::part::Part;
use super::run::{Form, ROUND_EVENTS, Run, Wanted};
use super::watchable::WatchableStore;
use crate::data::api::KvError;
use crate::data::row::Revision;
use crate::engine::value_log::DiskAccess;

/// The memory for the history that watch streams share, in bytes: half for the keys that changed,
/// and half for encoded events.
pub const EVENT_LOG_BYTES_MAX: usize = 2 * CACHE_BYTES_MAX;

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
    /// The stream's [`EventMemory`](super::EventMemory) has no room for a list of changed keys.
    #[error("there is no memory for the watch; watch again")]
    NoMemory,
}

/// Why a piece of the history is not at hand.
pub(super) enum Absent {
    /// The history is compacted up to this revision.
    Compacted(i64),
    /// It takes a [`HistoryRead`].
    NeedsRead,
    /// A snapshot has replaced the state that the caller has seen.
    Replaced,
    Error(KvError),
}

impl DiskAccess {
    pub(super) fn require(self) -> Result<(), Absent> {
        match self {
            DiskAccess::Allowed => Ok(()),
            DiskAccess::Forbidden => Err(Absent::NeedsRead),
        }
    }
}

/// A blocking read of history, of a few megabytes at most. Keep it off the threads that run the
/// streams. It may be dropped unrun.
pub struct HistoryRead {
    watchable: Arc<WatchableStore>,
    /// The revision at which the stream waits.
    from: i64,
    need: Need,
}

/// What a stream lacks.
pub(super) enum Need {
    /// The part with the revision at which it waits. It counts in this memory at once.
    Part(Memory),
    /// The first of these events. The others are read ahead, up to `bytes_max` in all. The client
    /// may stall before the stream takes the result, so that counts in `memory` at once, beside the
    /// `held_bytes` that the stream has gathered.
    Events {
        part: Arc<Part>,
        wanted: Vec<Wanted>,
        bytes_max: usize,
        memory: Memory,
        held_bytes: usize,
    },
}

/// The result of a [`HistoryRead`].
pub struct HistoryPart(pub(super) Loaded);

/// What the stream needs next. The cache may evict it before the stream continues, so the result of
/// a read holds it too.
#[derive(Default)]
pub(super) enum Loaded {
    /// After a snapshot or a compaction, the stream must look again.
    #[default]
    Nothing,
    /// For the group that waits for this revision.
    Part {
        from: i64,
        part: Arc<Part>,
        claim: Claim,
    },
    Run(HeldRun),
    /// The stream had no room for a run of this many bytes, so only the cache has it.
    NoRoom(usize),
}

impl HistoryRead {
    pub(super) fn new(watchable: &Arc<WatchableStore>, from: i64, need: Need) -> HistoryRead {
        *watchable.events.lock().waiting.entry(from).or_default() += 1;
        HistoryRead { watchable: Arc::clone(watchable), from, need }
    }

    /// Reads the history. Pass the result to [`WatchStream::resume`](super::WatchStream::resume).
    ///
    /// # Errors
    /// [`WatchError::Store`] or [`WatchError::NoMemory`].
    pub fn run(self) -> Result<HistoryPart, WatchError> {
        let mut loaded = Loaded::Nothing;
        let result = match &self.need {
            Need::Part(memory) => match self.read_part() {
                Ok(part) => {
                    loaded = Loaded::Part { from: self.from, claim: memory.claim(&part)?, part };
                    Ok(())
                }
                Err(absent) => Err(absent),
            },
            Need::Events { part, wanted, bytes_max, memory, held_bytes } => {
                let mut first = None;
                let result = self.read_events(part, wanted, *bytes_max, &mut first);
                if let Some(run) = first {
                    let held = memory.hold(&run, *held_bytes);
                    loaded = held.map_or(Loaded::NoRoom(run.buffer().len()), Loaded::Run);
                }
                result
            }
        };
        match result {
            Err(Absent::Error(error)) => Err(WatchError::Store(error)),
            Ok(()) | Err(_) => Ok(HistoryPart(loaded)),
        }
    }

    fn read_part(&self) -> Result<Arc<Part>, Absent> {
        let watchable = &*self.watchable;
        if let Some(part) = watchable.events.current(watchable).part(self.from) {
            return Ok(part);
        }
        let _turn = watchable.events.listing.lock().unwrap_or_else(PoisonError::into_inner);
        watchable.events.part(watchable, self.from, DiskAccess::Allowed)
    }

    /// Brings events into the cache, and sets `first` to the run with the first of them.
    fn read_events(
        &self,
        part: &Part,
        mut wanted: &[Wanted],
        bytes_max: usize,
        first: &mut Option<Arc<Run>>,
    ) -> Result<(), Absent> {
        let watchable = &*self.watchable;
        let mut bytes = 0;
        while !wanted.is_empty() && bytes < bytes_max {
            let run = {
                let _turn = part.reading.lock().unwrap_or_else(PoisonError::into_inner);
                watchable.events.run(
                    watchable,
                    part,
                    wanted.iter().copied(),
                    DiskAccess::Allowed,
                )?
            };
            while let Some(index) = wanted.first().and_then(|next| run.find(part, *next)) {
                bytes += run.byte_length(index..index + 1);
                wanted = &wanted[1..];
            }
            first.get_or_insert(run);
        }
        Ok(())
    }
}

impl Drop for HistoryRead {
    fn drop(&mut self) {
        let waiting = &mut self.watchable.events.lock().waiting;
        let count = waiting.get_mut(&self.from).expect("event log: each read is counted");
        *count -= 1;
        if *count == 0 {
            waiting.remove(&self.from);
        }
    }
}

impl std::fmt::Debug for HistoryRead {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HistoryRead").field("from", &self.from).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for HistoryPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HistoryPart").finish_non_exhaustive()
    }
}

#[derive(Default)]
pub(crate) struct EventLog {
    inner: Mutex<Inner>,
    /// Held while a part is listed from the disk. Reads that begin at different revisions may
    /// overlap, so they all share one lock.
    listing: Mutex<()>,
}

#[derive(Default)]
struct Inner {
    /// The number of snapshots that had been installed when the caches were filled.
    generation: u64,
    caches: Caches,
    /// How many unfinished reads there are at each revision. They show where streams are catching
    /// up. A stream whose client stalls has none, so the cache keeps nothing for it.
    waiting: BTreeMap<i64, usize>,
}

#[derive(Default)]
struct Caches {
    /// By their first revisions.
    parts: Cache<i64, Part>,
    runs: Cache<(Form, Revision), Run>,
}

impl EventLog {
    /// A part that includes the revision `from`.
    pub(super) fn part(
        &self,
        watchable: &WatchableStore,
        from: i64,
        access: DiskAccess,
    ) -> Result<Arc<Part>, Absent> {
        let until = {
            let mut inner = self.current(watchable);
            if let Some(part) = inner.part(from) {
                return Ok(part);
            }
            // The stream continues in the next cached part, as others have done.
            inner.caches.parts.starting_at(from).next().map_or(i64::MAX, |next| next.first() - 1)
        };
        let part = Arc::new(Part::list(watchable, from, until, access)?);
        if access == DiskAccess::Allowed {
            // Each of the streams that are behind would otherwise scan the whole part.
            part.by_key();
        }
        self.current(watchable).keep(&part);
        Ok(part)
    }

    /// A run with the first of `wanted`, which must not be empty. If it has to be encoded, some of
    /// the following events are encoded with it.
    pub(super) fn run(
        &self,
        watchable: &WatchableStore,
        part: &Part,
        mut wanted: impl Iterator<Item = Wanted>,
        access: DiskAccess,
    ) -> Result<Arc<Run>, Absent> {
        let first = wanted.next().expect("event log: an event is wanted");
        let missing: Vec<Wanted> = {
            let inner = self.current(watchable);
            if inner.generation != part.generation() {
                return Err(Absent::Replaced);
            }
            if let Some(run) = inner.run(part, first) {
                return Ok(Arc::clone(run));
            }
            let following = wanted.take(ROUND_EVENTS - 1);
            let following = following.filter(|next| inner.run(part, *next).is_none());
            std::iter::once(first).chain(following).collect()
        };
        let runs = Run::encode(watchable, part, &missing, access)?;
        let runs: Vec<Arc<Run>> = runs.into_iter().map(Arc::new).collect();
        let mut inner = self.current(watchable);
        if inner.generation == part.generation() {
            for run in &runs {
                // The oldest go first: a stream that is sending what it read ahead has no read.
                inner.caches.runs.insert(run.key(), run, run.memory_bytes(), |_| None);
            }
        }
        Ok(Arc::clone(&runs[0]))
    }

    /// Frees the caches, because the last stream has ended.
    pub(super) fn clear(&self) {
        let caches = std::mem::take(&mut self.lock().caches);
        drop(caches);
    }

    /// Locks the caches, and empties them if a snapshot has replaced their state.
    fn current(&self, watchable: &WatchableStore) -> MutexGuard<'_, Inner> {
        let mut inner = self.lock();
        let generation = watchable.registry.generation();
        if inner.generation != generation {
            (inner.generation, inner.caches) = (generation, Caches::default());
        }
        inner
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// The cached part with this revision.
    ///
    /// Streams that keep up leave a small part for each batch. A stream that is behind them would
    /// need a read of the disk for each of those, and never catch up. So small parts are joined.
    fn part(&mut self, revision: i64) -> Option<Arc<Part>> {
        let parts = &mut self.caches.parts;
        let part = parts.at_or_before(revision).filter(|part| revision <= part.last())?;
        let following = parts.starting_at(part.last() + 1).map(|next| &**next);
        let Some(joined) = part.join(following).map(Arc::new) else {
            return Some(Arc::clone(part));
        };
        let firsts = parts.starting_at(joined.first()).map(|part| part.first());
        for first in firsts.take_while(|first| *first <= joined.last()).collect::<Vec<_>>() {
            parts.remove(first);
        }
        self.keep(&joined);
        Some(joined)
    }

    fn keep(&mut self, part: &Arc<Part>) {
        if self.generation == part.generation() {
            self.caches.parts.insert(part.first(), part, part.memory_bytes(), |cached| {
                let (nearest, _) = self.waiting.range(..=cached.last()).next_back()?;
                Some(cached.first() - nearest)
            });
        }
    }

    fn run(&self, part: &Part, wanted: Wanted) -> Option<&Arc<Run>> {
        let run = self.caches.runs.at_or_before((wanted.form, part.version_id(wanted.at).revision));
        run.filter(|run| run.find(part, wanted).is_some())
    }
}
