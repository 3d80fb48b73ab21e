//! Wakes watch streams, at most once per batch.
//!
//! Waking every stream for every batch would make each write cost in proportion to the number of
//! idle clients. So a batch is searched for the keys that sleeping streams watch.
//!
//! A woken stream skips the revisions that did not concern it.
//!
//! The thread that applies commands does that search, under a lock that streams need too. So a
//! stream holds the lock only for a bounded step, and the writer goes before all that wait for it.
//!
//! Invariants:
//! 1. A sleeping stream is woken by the next batch that changes something that it watches.
//! 2. Every batch after the revision at which a stream fell asleep was searched for it, or has
//!    woken it.
//! 3. No sleep lasts across the installation of a snapshot, whose revisions nobody has searched.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::Waker;

use super::wakeup::Wakeup;
use super::watchable::WatchableStore;
use super::watched::Watched;
use crate::store::lock::StoreLock;
use crate::store::{Interest, Store};

/// A batch is searched only if it has at most this many rows for each sleeping stream. With more,
/// it is cheaper to wake all streams and let them search.
const ROWS_PER_SLEEPER_MAX: usize = 16;

/// For the same reason, a search gives up once it has met this many streams for each that sleeps.
/// Otherwise the streams of clients that do not read would slow down every write of their keys.
const VISITS_PER_SLEEPER_MAX: usize = 64;

/// The most watchers that are removed under the lock at a time: some tens of microseconds.
const UNWATCHED_MAX: usize = 64;

/// The most streams that the metrics visit under the lock at a time, for the same reason.
const MEASURED_MAX: usize = 4096;

/// The writer itself calls up to this many wakers, because handing them over costs as much.
const WAKERS_INLINE_MAX: usize = 2;

/// Calls wakers on another thread.
type Offload = Box<dyn Fn(Vec<Waker>) + Send + Sync>;

/// All watch streams of a store.
pub(crate) struct StreamRegistry {
    /// The newest revision for which there are events.
    last_closed: AtomicI64,
    /// The number of snapshots that were installed.
    generation: AtomicU64,
    /// Whether any stream sleeps. If none does, a batch takes no lock here.
    armed: AtomicBool,
    streams: AtomicUsize,
    /// The number of streams that want previous values.
    wanting_prev_kv: AtomicUsize,
    inner: Mutex<Inner>,
    /// The writer holds this while it waits for `inner`, and streams only pass through it. A mutex
    /// is not fair, so a stream that locks `inner` again and again could keep the writer out.
    turnstile: Mutex<()>,
    offload: OnceLock<Offload>,
}

#[derive(Default)]
struct Inner {
    slots: Slots,
    /// Which stream watches what.
    wakeup: Wakeup,
    /// The streams that the next batch wakes, whatever it changes.
    impatient: BTreeSet<u32>,
    /// The revision up to which batches were searched for sleeping streams.
    searched_through: i64,
    /// The number of the last search.
    searches: u64,
}

#[derive(Default)]
struct Slots {
    slots: Vec<Option<Slot>>,
    /// The unused positions in `slots`.
    free: Vec<u32>,
    /// The sleeping streams, so that waking them all does not visit the others.
    sleepers: Vec<(u32, Waker)>,
    /// The wakers to call after unlocking.
    woken: Vec<Waker>,
}

/// What others need to know of one stream.
#[derive(Default)]
struct Slot {
    /// Its position in `sleepers`, while it sleeps.
    sleeper: Option<usize>,
    /// No unseen event up to this revision concerns the stream.
    skip_through: i64,
    backlog: Backlog,
}

/// What a stream has yet to read, for the metrics.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Backlog {
    /// The lowest revision that the stream still has to read.
    pub(super) next: i64,
    pub(super) watchers: usize,
    /// How many of its watchers still have to read a revision that the stream has seen.
    pub(super) behind: usize,
}

/// What ends a stream's sleep.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WakeOn {
    WatchedKeys,
    AnyRevision,
}

/// Metrics of the watch streams.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WatchMetrics {
    /// Streams.
    pub streams: u64,
    /// Watchers on them.
    pub watchers: u64,
    /// Watchers that still have to read an existing revision.
    pub slow_watchers: u64,
    /// Unread revisions, summed over all streams.
    pub pending: u64,
}

/// A stream's entry in the registry, which ends when this is dropped.
pub(super) struct StreamRegistration {
    watchable: Arc<WatchableStore>,
    slot: u32,
    wants_prev_kv: bool,
    /// What the slot holds, so that repeating it takes no lock.
    reported: Backlog,
}

impl StreamRegistry {
    pub(crate) fn new(last_closed: i64) -> StreamRegistry {
        StreamRegistry {
            last_closed: AtomicI64::new(last_closed),
            generation: AtomicU64::new(0),
            armed: AtomicBool::new(false),
            streams: AtomicUsize::new(0),
            wanting_prev_kv: AtomicUsize::new(0),
            inner: Mutex::default(),
            turnstile: Mutex::default(),
            offload: OnceLock::new(),
        }
    }

    pub(crate) fn last_closed(&self) -> i64 {
        self.last_closed.load(Ordering::SeqCst)
    }

    /// It changes only under the store's write lock.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// See [`ReadHandle::offload_wakeups`](crate::ReadHandle::offload_wakeups).
    pub(crate) fn set_offload(&self, offload: Offload) {
        self.offload.get_or_init(|| offload);
    }

    /// Reports that a batch has ended at `last_closed`, and wakes the streams that watch a key in
    /// it.
    pub(crate) fn batch_closed(&self, lock: &StoreLock, last_closed: i64) {
        let since = self.last_closed.swap(last_closed, Ordering::SeqCst);
        if since == last_closed || !self.armed.load(Ordering::SeqCst) {
            return;
        }
        let woken = {
            // Lock order: the store first, as when a snapshot is installed.
            let store = lock.read();
            let mut inner = self.lock_first();
            for slot in std::mem::take(&mut inner.impatient) {
                inner.slots.wake(slot, since);
            }
            if !inner.search(&store, since) {
                inner.slots.wake_all(since);
            }
            inner.searched_through = last_closed;
            self.take_woken(&mut inner)
        };
        self.call_wakers(woken);
    }

    /// Records an installed snapshot, under the store's write lock. It ends all sleeps at once,
    /// because the next batch may be closed before the caller gets to [`StreamRegistry::wake`]
    /// (invariant 3).
    pub(crate) fn replaced(&self, last_closed: i64) {
        let mut inner = self.lock_first();
        self.generation.fetch_add(1, Ordering::SeqCst);
        self.last_closed.store(last_closed, Ordering::SeqCst);
        let skip_through = std::mem::replace(&mut inner.searched_through, i64::MIN);
        inner.slots.wake_all(skip_through);
    }

    /// Wakes all sleeping streams, because a snapshot was installed or permissions have changed.
    /// It always takes the lock, so a stream that falls asleep later sees the change.
    pub(crate) fn wake(&self) {
        let woken = {
            let mut inner = self.lock_first();
            // Streams must skip what did not concern them: it may be compacted by now.
            let searched_through = inner.searched_through;
            inner.slots.wake_all(searched_through);
            self.take_woken(&mut inner)
        };
        self.call_wakers(woken);
    }

    /// What the store should keep for watchers. The writer asks before it applies commands, so
    /// that no stream needs the write lock. Watchers find all that was not kept elsewhere.
    pub(crate) fn interest(&self) -> Interest {
        Interest {
            events: self.streams.load(Ordering::SeqCst) > 0,
            prev_kv: self.wanting_prev_kv.load(Ordering::SeqCst) > 0,
        }
    }

    pub(crate) fn metrics(&self) -> WatchMetrics {
        let last_closed = self.last_closed();
        let mut metrics = WatchMetrics::default();
        for chunk in 0.. {
            let inner = self.lock();
            let Some(slots) = inner.slots.slots.chunks(MEASURED_MAX).nth(chunk) else { break };
            for slot in slots.iter().flatten() {
                let Backlog { next, watchers, behind } = slot.backlog;
                metrics.streams += 1;
                metrics.watchers += watchers as u64;
                // A sleeping stream has read everything.
                if watchers != 0 && slot.sleeper.is_none() {
                    let slow = if next <= last_closed { watchers } else { behind };
                    metrics.slow_watchers += slow as u64;
                    metrics.pending += u64::try_from(last_closed + 1 - next).unwrap_or(0);
                }
            }
        }
        metrics
    }

    fn take_woken(&self, inner: &mut Inner) -> Vec<Waker> {
        if inner.slots.sleepers.is_empty() {
            self.armed.store(false, Ordering::SeqCst);
        }
        std::mem::take(&mut inner.slots.woken)
    }

    /// Calls the wakers. No lock may be held, because a woken stream may unregister at once.
    fn call_wakers(&self, woken: Vec<Waker>) {
        match self.offload.get() {
            Some(offload) if woken.len() > WAKERS_INLINE_MAX => offload(woken),
            _ => woken.into_iter().for_each(Waker::wake),
        }
    }

    /// Locks for a stream, after any writer that waits.
    fn lock(&self) -> MutexGuard<'_, Inner> {
        drop(self.turnstile.lock());
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks for the store's writer.
    fn lock_first(&self) -> MutexGuard<'_, Inner> {
        let _closed = self.turnstile.lock();
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// Wakes the streams that the revisions after `since` concern. Returns false if it has given
    /// up, so that all must be woken.
    fn search(&mut self, store: &Store, since: i64) -> bool {
        let batches = store.closed_batches();
        let batches = batches.range(batches.partition_point(|batch| batch.revision <= since)..);
        let here = batches.clone().next().is_some_and(|first| first.since <= since);
        let rows = batches.clone().map(|batch| batch.len() - batch.position_after(since));
        let Inner { slots, wakeup, searches, .. } = self;
        if !here || rows.sum::<usize>() > slots.sleepers.len() * ROWS_PER_SLEEPER_MAX {
            return false;
        }
        *searches += 1;
        let mut visits_left = slots.sleepers.len() * VISITS_PER_SLEEPER_MAX;
        let mut visit = |slot| {
            slots.wake(slot, since);
            visits_left -= 1;
            visits_left > 0 && !slots.sleepers.is_empty()
        };
        batches.into_iter().all(|batch| {
            let mut rows = batch.position_after(since)..batch.len();
            rows.all(|at| wakeup.find(*searches, batch.row(at).1.key(), &mut visit))
        })
    }
}

impl Slots {
    /// Collects a stream's waker, if it sleeps. Nothing up to `skip_through` concerned it.
    fn wake(&mut self, slot: u32, skip_through: i64) {
        let waker = self.end_sleep(slot, skip_through);
        self.woken.extend(waker);
    }

    fn wake_all(&mut self, skip_through: i64) {
        for (slot, waker) in std::mem::take(&mut self.sleepers) {
            let slot = self.get(slot);
            (slot.sleeper, slot.skip_through) = (None, slot.skip_through.max(skip_through));
            self.woken.push(waker);
        }
    }

    fn end_sleep(&mut self, slot: u32, skip_through: i64) -> Option<Waker> {
        let slot = self.get(slot);
        let position = slot.sleeper.take()?;
        slot.skip_through = slot.skip_through.max(skip_through);
        let (_, waker) = self.sleepers.swap_remove(position);
        if let Some(&(moved, _)) = self.sleepers.get(position) {
            self.get(moved).sleeper = Some(position);
        }
        Some(waker)
    }

    /// Puts a stream to sleep at the revision `last_closed`, or replaces its waker.
    fn sleep(&mut self, slot: u32, waker: &Waker, last_closed: i64) {
        if let Some(position) = self.get(slot).sleeper {
            return self.sleepers[position].1.clone_from(waker);
        }
        let position = self.sleepers.len();
        self.sleepers.push((slot, waker.clone()));
        let slot = self.get(slot);
        (slot.sleeper, slot.skip_through) = (Some(position), last_closed);
    }

    fn get(&mut self, slot: u32) -> &mut Slot {
        self.slots[slot as usize].as_mut().expect("registry: a stream has its slot")
    }
}

impl StreamRegistration {
    pub(super) fn new(watchable: Arc<WatchableStore>) -> StreamRegistration {
        let slot = {
            let Slots { slots, free, .. } = &mut watchable.registry.lock().slots;
            let slot = free.pop().unwrap_or_else(|| {
                slots.push(None);
                u32::try_from(slots.len() - 1).expect("no memory holds 2^32 streams")
            });
            slots[slot as usize] = Some(Slot::default());
            slot
        };
        watchable.registry.streams.fetch_add(1, Ordering::SeqCst);
        StreamRegistration { watchable, slot, wants_prev_kv: false, reported: Backlog::default() }
    }

    /// Makes the store keep previous values, until this registration ends.
    pub(super) fn want_prev_kv(&mut self) {
        if !std::mem::replace(&mut self.wants_prev_kv, true) {
            self.watchable.registry.wanting_prev_kv.fetch_add(1, Ordering::SeqCst);
        }
    }

    pub(super) fn report(&mut self, backlog: Backlog) {
        if std::mem::replace(&mut self.reported, backlog) != backlog {
            self.watchable.registry.lock().slots.get(self.slot).backlog = backlog;
        }
    }

    pub(super) fn watch(&self, watched: &Watched) {
        self.watchable.registry.lock().wakeup.add(watched, self.slot);
    }

    pub(super) fn unwatch<'w>(&self, watched: impl IntoIterator<Item = &'w Watched>) {
        let mut watched = watched.into_iter().peekable();
        while watched.peek().is_some() {
            let mut inner = self.watchable.registry.lock();
            for watched in watched.by_ref().take(UNWATCHED_MAX) {
                inner.wakeup.remove(watched, self.slot);
            }
        }
    }

    /// Puts the stream to sleep. Returns false, and does not, if there are revisions after `seen`.
    pub(super) fn sleep(
        &mut self,
        waker: &Waker,
        seen: i64,
        wake_on: WakeOn,
        backlog: Backlog,
    ) -> bool {
        let registry = &self.watchable.registry;
        let mut inner = registry.lock();
        (self.reported, inner.slots.get(self.slot).backlog) = (backlog, backlog);
        // Set before reading the revision, so that no later batch misses it.
        registry.armed.store(true, Ordering::SeqCst);
        if registry.last_closed() != seen {
            return false;
        }
        inner.slots.sleep(self.slot, waker, seen);
        if wake_on == WakeOn::AnyRevision {
            inner.impatient.insert(self.slot);
        }
        true
    }

    /// Like [`StreamRegistration::sleep`], for a caller that checks for earlier changes afterwards.
    pub(super) fn sleep_unchecked(&self, waker: &Waker) {
        let registry = &self.watchable.registry;
        let mut inner = registry.lock();
        registry.armed.store(true, Ordering::SeqCst);
        inner.slots.sleep(self.slot, waker, registry.last_closed());
    }

    /// Ends the sleep, and returns the revision up to which nothing unseen concerns the stream.
    pub(super) fn awake(&self) -> i64 {
        let Inner { slots, searched_through, .. } = &mut *self.watchable.registry.lock();
        slots.end_sleep(self.slot, *searched_through);
        slots.get(self.slot).skip_through
    }
}

impl Drop for StreamRegistration {
    fn drop(&mut self) {
        let registry = &self.watchable.registry;
        // The waker is dropped after unlocking, because it may own another stream.
        let _waker = {
            let mut inner = registry.lock();
            let waker = inner.slots.end_sleep(self.slot, i64::MIN);
            inner.impatient.remove(&self.slot);
            inner.slots.slots[self.slot as usize] = None;
            inner.slots.free.push(self.slot);
            waker
        };
        if self.wants_prev_kv {
            registry.wanting_prev_kv.fetch_sub(1, Ordering::SeqCst);
        }
        if registry.streams.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.watchable.events.clear();
        }
    }
}
