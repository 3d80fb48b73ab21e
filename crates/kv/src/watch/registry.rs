//! Wakes watch streams, at most once per batch.
//!
//! Waking every stream for every batch would make each write cost in proportion to the number of
//! idle clients. So a batch is searched for the keys that sleeping streams watch.
//!
//! A woken stream skips the revisions that did not concern it.
//!
//! Invariants:
//! 1. A sleeping stream is woken by the next batch that changes something that it watches.
//! 2. Every batch after the revision at which a stream fell asleep was searched for it, or has
//!    woken it.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use super::group::Watched;
use super::wakeup::Wakeup;
use super::watchable::WatchableStore;
use crate::store::lock::StoreLock;
use crate::store::{Interest, Store};

/// A batch is searched only if it has at most this many rows for each sleeping stream. With more,
/// it is cheaper to wake all streams and let them search.
const ROWS_PER_SLEEPER_MAX: usize = 16;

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
    slots: Mutex<Slots>,
}

#[derive(Default)]
struct Slots {
    slots: Vec<Option<Slot>>,
    /// The unused positions in `slots`.
    free: Vec<usize>,
    /// The wakers to call after unlocking. Between batches it is empty, and only keeps its memory.
    woken: Vec<Waker>,
    /// Which stream watches what.
    wakeup: Wakeup,
    /// The number of sleeping streams.
    asleep: usize,
    /// The revision up to which batches were searched for sleeping streams.
    searched_through: i64,
    /// The number of the last search.
    searches: u64,
}

/// What others need to know of one stream.
#[derive(Default)]
struct Slot {
    /// Set only while the stream sleeps.
    waker: Option<Waker>,
    /// No unseen event up to this revision concerns the stream.
    skip_through: i64,
    /// The lowest revision that the stream still has to read.
    next: i64,
    watchers: usize,
    /// How many of its watchers still have to read a revision that the stream has seen.
    behind: usize,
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
pub(crate) struct StreamRegistration {
    watchable: Arc<WatchableStore>,
    slot: usize,
    wants_prev_kv: bool,
}

impl StreamRegistry {
    pub(crate) fn new(last_closed: i64) -> StreamRegistry {
        StreamRegistry {
            last_closed: AtomicI64::new(last_closed),
            generation: AtomicU64::new(0),
            armed: AtomicBool::new(false),
            streams: AtomicUsize::new(0),
            wanting_prev_kv: AtomicUsize::new(0),
            slots: Mutex::default(),
        }
    }

    pub(crate) fn last_closed(&self) -> i64 {
        self.last_closed.load(Ordering::SeqCst)
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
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
            let mut slots = self.slots();
            // If a state was installed in between, its installer wakes all streams.
            if self.last_closed() == last_closed {
                slots.search(&store, since, last_closed);
            }
            self.take_woken(&mut slots)
        };
        self.call_wakers(woken);
    }

    /// Records an installed snapshot, without waking any stream.
    pub(crate) fn replaced(&self, last_closed: i64) {
        self.generation.fetch_add(1, Ordering::SeqCst);
        self.last_closed.store(last_closed, Ordering::SeqCst);
        let mut slots = self.slots();
        let searched_through = std::mem::replace(&mut slots.searched_through, i64::MIN);
        for slot in slots.slots.iter_mut().flatten().filter(|slot| slot.waker.is_some()) {
            slot.skip_through = slot.skip_through.max(searched_through);
        }
    }

    /// Wakes all sleeping streams, because a snapshot was installed or permissions have changed.
    pub(crate) fn wake(&self) {
        if self.armed.load(Ordering::SeqCst) {
            let woken = {
                let mut slots = self.slots();
                // Streams must skip what did not concern them: it may be compacted by now.
                let searched_through = slots.searched_through;
                slots.wake_all(searched_through);
                self.take_woken(&mut slots)
            };
            self.call_wakers(woken);
        }
    }

    fn take_woken(&self, slots: &mut Slots) -> Vec<Waker> {
        if slots.asleep == 0 {
            self.armed.store(false, Ordering::SeqCst);
        }
        std::mem::take(&mut slots.woken)
    }

    /// Calls the wakers. No lock may be held, because a woken stream may unregister at once.
    fn call_wakers(&self, mut woken: Vec<Waker>) {
        woken.drain(..).for_each(Waker::wake);
        self.slots().woken = woken;
    }

    pub(crate) fn interest(&self) -> Interest {
        Interest {
            events: self.streams.load(Ordering::SeqCst) > 0,
            prev_kv: self.wanting_prev_kv.load(Ordering::SeqCst) > 0,
        }
    }

    pub(crate) fn metrics(&self) -> WatchMetrics {
        let last_closed = self.last_closed();
        let mut metrics = WatchMetrics::default();
        for slot in self.slots().slots.iter().flatten() {
            metrics.streams += 1;
            metrics.watchers += slot.watchers as u64;
            // A sleeping stream has read everything.
            if slot.watchers != 0 && slot.waker.is_none() {
                let is_behind = slot.next <= last_closed;
                let behind = if is_behind { slot.watchers } else { slot.behind };
                metrics.slow_watchers += behind as u64;
                metrics.pending += u64::try_from(last_closed + 1 - slot.next).unwrap_or(0);
            }
        }
        metrics
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Slots {
    /// Searches the revisions after `since` for sleeping streams, and collects their wakers.
    fn search(&mut self, store: &Store, since: i64, last_closed: i64) {
        let batches = store.closed_batches();
        let start = batches.partition_point(|batch| batch.revision <= since);
        let here = batches.get(start).is_some_and(|first| first.since <= since);
        let rows =
            batches.iter().skip(start).map(|batch| batch.len() - batch.position_after(since));
        if !here || rows.sum::<usize>() > self.asleep.saturating_mul(ROWS_PER_SLEEPER_MAX) {
            return self.wake_all(since);
        }
        self.searches += 1;
        let Slots { slots, wakeup, woken, asleep, searches, searched_through, .. } = self;
        for batch in batches.iter().skip(start) {
            for at in batch.position_after(since)..batch.len() {
                if *asleep == 0 {
                    return;
                }
                let key = batch.row(at).1.key();
                wakeup.find(*searches, key, &mut |slot| {
                    let slot = slots[slot].as_mut().expect("registry: a stream has its slot");
                    if let Some(waker) = slot.waker.take() {
                        slot.skip_through = slot.skip_through.max(since);
                        woken.push(waker);
                        *asleep -= 1;
                    }
                });
            }
        }
        *searched_through = last_closed;
    }

    /// Collects the wakers of all sleeping streams. Nothing up to the revision `skip_through`
    /// concerned them.
    fn wake_all(&mut self, skip_through: i64) {
        for slot in self.slots.iter_mut().flatten() {
            if let Some(waker) = slot.waker.take() {
                slot.skip_through = slot.skip_through.max(skip_through);
                self.woken.push(waker);
            }
        }
        self.asleep = 0;
    }
}

impl StreamRegistration {
    pub(crate) fn new(watchable: Arc<WatchableStore>) -> StreamRegistration {
        let slot = {
            let mut slots = watchable.registry.slots();
            let free = slots.free.pop();
            let slot = free.unwrap_or(slots.slots.len());
            if free.is_none() {
                slots.slots.push(None);
            }
            slots.slots[slot] = Some(Slot::default());
            slot
        };
        if watchable.registry.streams.fetch_add(1, Ordering::SeqCst) == 0 {
            update_interest(&watchable);
        }
        StreamRegistration { watchable, slot, wants_prev_kv: false }
    }

    /// Makes the store keep previous values, until this registration ends.
    pub(crate) fn want_prev_kv(&mut self) {
        if !std::mem::replace(&mut self.wants_prev_kv, true)
            && self.watchable.registry.wanting_prev_kv.fetch_add(1, Ordering::SeqCst) == 0
        {
            update_interest(&self.watchable);
        }
    }

    pub(crate) fn wants_prev_kv(&self) -> bool {
        self.wants_prev_kv
    }

    pub(crate) fn report(&self, next: i64, watchers: usize, behind: usize) {
        self.with_slot(|slot| {
            slot.next = next;
            slot.watchers = watchers;
            slot.behind = behind;
        });
    }

    pub(crate) fn watch(&self, watched: &Watched) {
        self.watchable.registry.slots().wakeup.add(watched, self.slot);
    }

    pub(crate) fn unwatch<'w>(&self, watched: impl IntoIterator<Item = &'w Watched>) {
        let mut slots = self.watchable.registry.slots();
        for watched in watched {
            slots.wakeup.remove(watched, self.slot);
        }
    }

    /// Puts the stream to sleep. Returns false, and does not, if there are revisions after `seen`.
    pub(crate) fn sleep(&self, waker: &Waker, seen: i64) -> bool {
        self.fall_asleep(waker, Some(seen))
    }

    /// Like [`StreamRegistration::sleep`], for a caller that checks for earlier changes afterwards.
    pub(crate) fn sleep_unchecked(&self, waker: &Waker) {
        self.fall_asleep(waker, None);
    }

    fn fall_asleep(&self, waker: &Waker, seen: Option<i64>) -> bool {
        let registry = &self.watchable.registry;
        let mut slots = registry.slots();
        // Set before reading the revision, so that no later batch misses it.
        registry.armed.store(true, Ordering::SeqCst);
        let last_closed = registry.last_closed();
        let Slots { slots, asleep, .. } = &mut *slots;
        let slot = slots[self.slot].as_mut().expect("registry: a stream has its slot");
        if seen.is_some_and(|seen| seen != last_closed) {
            return false;
        }
        match &mut slot.waker {
            Some(present) => present.clone_from(waker),
            absent => {
                *absent = Some(waker.clone());
                *asleep += 1;
                slot.skip_through = last_closed;
            }
        }
        true
    }

    /// Ends the sleep, and returns the revision up to which nothing unseen concerns the stream.
    pub(crate) fn awake(&self) -> i64 {
        let mut slots = self.watchable.registry.slots();
        let Slots { slots, asleep, searched_through, .. } = &mut *slots;
        let slot = slots[self.slot].as_mut().expect("registry: a stream has its slot");
        if slot.waker.take().is_some() {
            *asleep -= 1;
            slot.skip_through = slot.skip_through.max(*searched_through);
        }
        slot.skip_through
    }

    fn with_slot(&self, change: impl FnOnce(&mut Slot)) {
        let mut slots = self.watchable.registry.slots();
        change(slots.slots[self.slot].as_mut().expect("registry: a stream has its slot"));
    }
}

impl Drop for StreamRegistration {
    fn drop(&mut self) {
        let registry = &self.watchable.registry;
        {
            let mut slots = registry.slots();
            let gone = slots.slots[self.slot].take();
            slots.asleep -= usize::from(gone.is_some_and(|slot| slot.waker.is_some()));
            slots.free.push(self.slot);
        }
        let last = registry.streams.fetch_sub(1, Ordering::SeqCst) == 1;
        let last_wanting =
            self.wants_prev_kv && registry.wanting_prev_kv.fetch_sub(1, Ordering::SeqCst) == 1;
        if last {
            self.watchable.events.clear();
        }
        if last || last_wanting {
            update_interest(&self.watchable);
        }
    }
}

/// Tells the store what to keep for watchers. Concurrent calls are harmless, because each reads the
/// present interest under the store's lock.
fn update_interest(watchable: &WatchableStore) {
    if let Some(mut store) = watchable.lock.write_unless_poisoned() {
        store.set_interest(watchable.registry.interest());
    }
}
