//! The watchers of one stream, as a sans-I/O component.
//!
//! Watchers are grouped by their next revision. Steps alternate between the oldest and newest
//! group, so new watchers do not wait for lagging ones.
//!
//! Commands are applied on another thread, and clients see their results before their batch is
//! closed. So the store's revision may be ahead of the last one that has events. A client must not
//! notice that: a new watcher starts after the store's revision, and progress reports await it.
//!
//! Invariants:
//! 1. A watcher receives each event that it watches for once, in revision order.
//! 2. Progress up to a revision is reported only after all events up to it were returned, and not
//!    for a watcher that starts later. No event above that revision was returned before.
//! 3. If a compaction ends a watcher, this is reported before the watcher's ID can be used again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;

use super::delivery::{Delivered, Delivery};
use super::event_log::{Absent, HistoryPart, HistoryRead, Loaded, Need, WatchError};
use super::group::{ProgressState, Watcher, Watchers};
use super::interval_tree::Slot;
use super::memory::{EventMemory, Memory};
use super::registry::{Backlog, StreamRegistration, WakeOn};
use super::responses::WatchResponses;
use super::watchable::WatchableStore;
use super::watched::Watched;
use crate::data::interval::Interval;
use crate::engine::value_log::DiskAccess;

/// About what a stream takes beside its own fields and its watchers: its slot in the registry, and
/// the first node of each of its B-trees.
const STREAM_BYTES: usize = 896;

/// About what a watcher takes in the registry, without its keys.
const REGISTERED_BYTES: usize = 64;

/// About what a watcher takes that waits for a report of its compaction or its progress.
const REPORT_BYTES: usize = 32;

/// The most watchers that one step ends after a compaction.
const ENDED_MAX: usize = 256;

/// The bounds for the events that one read of the disk loads, in bytes. Within them, a read loads
/// twice what the stream has used since the one before. A stream that keeps up with fast writes
/// needs large reads, because on a busy machine each waits for a thread. But the cache would evict
/// what is read far ahead of a slow client.
const READ_BYTES_MIN: usize = 64 << 10;
const READ_BYTES_MAX: usize = 2 << 20;

/// How many groups that are not behind the metrics look at. There is usually one.
const CURRENT_GROUPS_MAX: usize = 16;

/// The parameters of a watcher.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WatchRequest {
    /// The watcher's ID; 0 to let the stream choose one.
    pub id: i64,
    /// The first key; empty for the smallest.
    pub key: Bytes,
    /// One past the last key; empty for `key` alone, a zero byte for no end.
    pub range_end: Bytes,
    /// The first revision; 0 for all changes from now on.
    pub start_revision: i64,
    /// Whether events include the previous value.
    pub prev_kv: bool,
    /// Whether progress is reported at intervals.
    pub progress: bool,
    /// Whether large responses may be split.
    pub fragments: bool,
    /// Whether puts are left out.
    pub no_put: bool,
    /// Whether deletions are left out.
    pub no_delete: bool,
}

/// A new watcher.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WatchCreated {
    /// Its ID.
    pub id: i64,
    /// The store's revision, for the header of the confirmation. A watcher without a start revision
    /// receives exactly the changes after it.
    pub revision: i64,
}

/// Why a watcher was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WatchRefusal {
    /// The start revision is negative.
    #[error("the start revision is negative")]
    Negative,
    /// The range contains no key.
    #[error("the watched range is empty")]
    EmptyRange,
    /// The id is in use.
    #[error("the watcher ID is in use on this stream")]
    DuplicateId,
}

/// What the caller must send.
#[derive(Debug)]
pub enum WatchOutput {
    /// Events for a watcher.
    Events(WatchResponses),
    /// The revision that a watcher waits for is compacted. The watcher has ended.
    Compacted {
        /// The watcher.
        id: i64,
        /// The oldest revision that still exists.
        compact_revision: i64,
    },
    /// All events up to a revision were sent.
    Progress {
        /// The watcher; `None` for all watchers of the stream.
        id: Option<i64>,
        /// The revision.
        revision: i64,
    },
}

/// The result of a step.
#[derive(Debug)]
pub enum WatchStep {
    /// Send this.
    Send(WatchOutput),
    /// Step again.
    More,
    /// Run this on another thread, and pass the result to [`WatchStream::resume`] before the next
    /// step.
    Read(HistoryRead),
    /// The stream's [`EventMemory`] has no room for the next events. Step again once it can hold
    /// this many bytes. The stream has gathered no events meanwhile.
    NoRoom(usize),
    /// Nothing to do until a new revision or another call.
    Idle,
}

/// The watchers of one stream. Their number has no limit here, so the caller must limit
/// [`WatchStream::memory_bytes`].
///
/// Its methods may lock the store, so the caller must not hold a [`ReadGuard`](crate::ReadGuard).
pub struct WatchStream {
    watchable: Arc<WatchableStore>,
    registration: StreamRegistration,
    watchers: Watchers,
    /// Where the search for an unused ID continues.
    next_id: i64,
    /// The watchers that a compaction has ended, with its revision, until this is reported
    /// (invariant 3).
    ending: BTreeMap<i64, i64>,
    /// The newest revision with events when the stream last looked. No later event was returned.
    seen: i64,
    /// Whether the next step reads for the newest group rather than the oldest.
    newest_next: bool,
    /// Counts the runs that the stream keeps.
    memory: Memory,
    /// What was read from the disk for the next step.
    loaded: Loaded,
    /// The size of the events that were gathered since the last read of events.
    bytes_since_read: usize,
    /// Events of revisions that their group has passed. It ends before any group advances again.
    delivery: Option<Box<Delivery>>,
    /// Events that the caller could not send yet.
    put_back: Option<Box<WatchResponses>>,
    /// Whether the client waits for a progress report for all watchers.
    progress_requested: bool,
    /// The revision that the watchers must reach for [`WatchStream::notify_of_progress`].
    notify_from: Option<i64>,
    /// The last revision that was reported for either reason.
    reported: i64,
    /// The IDs of the watchers whose periodic report is due.
    progress_due: BTreeSet<i64>,
    /// The lowest revision that a progress report may name, because the client may know of it.
    progress_min: i64,
    /// Whether the stream waits for its waker.
    asleep: bool,
}

impl std::fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchStream").finish_non_exhaustive()
    }
}

impl WatchStream {
    pub(crate) fn over(watchable: Arc<WatchableStore>) -> WatchStream {
        let registration = StreamRegistration::new(Arc::clone(&watchable));
        WatchStream {
            seen: watchable.registry.last_closed(),
            watchable,
            registration,
            watchers: Watchers::default(),
            next_id: 0,
            ending: BTreeMap::new(),
            newest_next: true,
            memory: Memory::default(),
            loaded: Loaded::Nothing,
            bytes_since_read: 0,
            delivery: None,
            put_back: None,
            progress_requested: false,
            notify_from: None,
            reported: 0,
            progress_due: BTreeSet::new(),
            progress_min: 0,
            asleep: false,
        }
    }

    /// Counts the events on their way to the client in `memory`. Without this they have no limit.
    #[must_use]
    pub fn counted_in(mut self, memory: Arc<dyn EventMemory>) -> WatchStream {
        self.memory = Memory(Some(memory));
        self
    }

    /// The store's revision, for the header of a response that promises no events.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.watchable.lock.read().revision()
    }

    /// The number of watchers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.watchers.len()
    }

    /// Whether there are no watchers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The approximate memory that the stream and its watchers take, in bytes. Events on their way
    /// to the client are not included, because they count in its [`EventMemory`].
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        // The registry may hold a copy of a range's prefix, which is shorter than half of its keys.
        let registered = self.len() * REGISTERED_BYTES + self.watchers.key_bytes() / 2;
        let reports = (self.ending.len() + self.progress_due.len()) * REPORT_BYTES;
        size_of::<WatchStream>()
            + STREAM_BYTES
            + self.watchers.memory_bytes()
            + registered
            + reports
    }

    /// The memory of the stream's own lists of the events that it will send next, in bytes. The
    /// caller must limit it, because a stalled stream keeps them.
    #[must_use]
    pub fn list_bytes(&self) -> usize {
        self.delivery.as_ref().map_or(0, |delivery| delivery.list_bytes())
    }

    /// About the size of the events that the stream holds for its next response.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        let gathered = self.delivery.as_ref().map_or(0, |delivery| delivery.held_bytes());
        gathered + self.put_back.as_ref().map_or(0, |events| events.bytes())
    }

    /// Adds a watcher. Confirm it to the client before the next step.
    ///
    /// # Errors
    /// See [`WatchRefusal`].
    pub fn create(&mut self, request: WatchRequest) -> Result<WatchCreated, WatchRefusal> {
        if request.start_revision < 0 {
            return Err(WatchRefusal::Negative);
        }
        let watched = watched(&request)?;
        let id = self.choose_id(request.id)?;
        // Changes that did not concern the other watchers may concern this one.
        self.awake();
        let (revision, compacted) = {
            let store = self.watchable.lock.read();
            (store.revision(), store.compact_revision())
        };
        self.progress_min = revision;
        let start_revision = request.start_revision;
        if start_revision > 0 && start_revision < compacted {
            self.ending.insert(id, compacted);
            return Ok(WatchCreated { id, revision });
        }
        if request.prev_kv {
            self.registration.want_prev_kv();
        }
        let watcher = Watcher {
            id,
            start_revision,
            prev_kv_from: if request.prev_kv { compacted + 1 } else { i64::MAX },
            fragments: request.fragments,
            no_put: request.no_put,
            no_delete: request.no_delete,
            progress: request.progress.then_some(ProgressState::Nothing),
        };
        self.registration.watch(&watched);
        let next = if start_revision == 0 { revision + 1 } else { start_revision };
        self.watchers.add(watched, watcher, next);
        Ok(WatchCreated { id, revision })
    }

    /// Ends a watcher and drops its events. Returns whether it existed.
    pub fn cancel(&mut self, id: i64) -> bool {
        self.watchers.slot_of(id).map(|slot| self.remove(slot)).is_some()
    }

    /// Checks `count` watchers from ID `from` on, and ends those without permission. Returns their
    /// IDs and where to continue.
    pub fn revoke(
        &mut self,
        from: i64,
        count: usize,
        mut is_permitted: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> (Vec<i64>, Option<i64>) {
        let mut slots = Vec::new();
        let next = {
            let mut ids = self.watchers.ids_from(from);
            for (_, slot) in ids.by_ref().take(count) {
                let watched = self.watchers.watched(slot);
                if !is_permitted(watched.start(), watched.range_end()) {
                    slots.push(slot);
                }
            }
            ids.next().map(|(id, _)| id)
        };
        (slots.into_iter().map(|slot| self.remove(slot)).collect(), next)
    }

    /// Requeues the events that the last step has returned. They are dropped if their watcher ends.
    pub fn put_back(&mut self, events: WatchResponses) {
        let earlier = self.put_back.replace(Box::new(events));
        assert!(earlier.is_none(), "watch invariant 1");
    }

    /// Requests a progress report, sent once all watchers have caught up. There is none without
    /// watchers, or if one starts in the future.
    pub fn ask_progress(&mut self) {
        if !self.is_empty() {
            self.progress_requested = true;
            self.progress_min = self.revision();
        }
    }

    /// Schedules a report for each watcher that wants [progress](WatchRequest::progress), even if
    /// it has just received events. There is none unless the revision has risen since the last.
    pub fn notify_of_progress(&mut self) {
        self.notify_from.get_or_insert(self.watchable.registry.last_closed());
    }

    /// Schedules progress reports for watchers that received nothing in the last interval.
    pub fn interval_passed(&mut self) {
        for watcher in self.watchers.iter_mut() {
            match watcher.progress {
                Some(ProgressState::Nothing) => {
                    watcher.progress = Some(ProgressState::Due);
                    self.progress_due.insert(watcher.id);
                }
                Some(ProgressState::Events) => watcher.progress = Some(ProgressState::Nothing),
                Some(ProgressState::Due) | None => {}
            }
        }
        if !self.progress_due.is_empty() {
            self.progress_min = self.revision();
        }
    }

    /// Finds what to send next, with a bounded amount of work.
    ///
    /// # Errors
    /// The stream cannot continue.
    pub fn step(&mut self) -> Result<WatchStep, WatchError> {
        self.awake();
        if let Some(output) = self.queued() {
            return Ok(WatchStep::Send(output));
        }
        if self.delivery.is_some() {
            return self.deliver();
        }
        let last_closed = self.watchable.registry.last_closed();
        if last_closed < self.seen {
            return Err(WatchError::Replaced);
        }
        // Before looking for news, because under steady writes there may always be some.
        if let Some(output) = self.progress_if_caught_up() {
            return Ok(WatchStep::Send(output));
        }
        self.seen = last_closed;
        if self.watchers.oldest() <= self.seen {
            return self.advance();
        }
        self.loaded = Loaded::Nothing;
        Ok(self.progress_if_caught_up().map_or(WatchStep::Idle, WatchStep::Send))
    }

    /// Continues with what was read from the disk.
    pub fn resume(&mut self, part: HistoryPart) {
        self.loaded = part.0;
    }

    /// Whether there are revisions that the stream has not seen.
    #[must_use]
    pub fn has_news(&self) -> bool {
        self.seen != self.watchable.registry.last_closed()
    }

    /// Updates the metrics. Call this when a step's result cannot be sent yet.
    pub fn report(&mut self) {
        let backlog = self.backlog();
        self.registration.report(backlog);
    }

    /// Wakes `waker` when a change may concern a watcher. Call this after an idle step, and check
    /// [`WatchStream::has_news`] once more afterwards.
    pub fn arm(&mut self, waker: &Waker) {
        self.awake();
        let awaits_progress = self.progress_requested || !self.progress_due.is_empty();
        let wake_on = if awaits_progress { WakeOn::AnyRevision } else { WakeOn::WatchedKeys };
        let backlog = self.backlog();
        self.asleep = self.registration.sleep(waker, self.seen, wake_on, backlog);
    }

    fn backlog(&self) -> Backlog {
        let (watchers, mut next, mut behind) = (self.len(), self.watchers.oldest(), 0);
        if next <= self.seen {
            let current = self.watchers.groups(self.seen + 1..).take(CURRENT_GROUPS_MAX);
            behind = watchers - current.map(|(_, group)| group.len()).sum::<usize>();
        }
        if let Some(delivery) = &self.delivery {
            (next, behind) = (next.min(delivery.first()), behind.max(delivery.watchers()));
        }
        Backlog { next, watchers, behind }
    }

    fn choose_id(&mut self, wanted: i64) -> Result<i64, WatchRefusal> {
        let used = |id| self.watchers.slot_of(id).is_some() || self.ending.contains_key(&id);
        if wanted != 0 {
            return if used(wanted) { Err(WatchRefusal::DuplicateId) } else { Ok(wanted) };
        }
        while used(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }

    /// Ends a watcher and drops its events. Returns its ID.
    fn remove(&mut self, slot: Slot) -> i64 {
        let (watched, Watcher { id, .. }) = self.watchers.remove(slot);
        self.registration.unwatch([&watched]);
        self.progress_due.remove(&id);
        self.put_back.take_if(|events| events.watcher() == id);
        if let Some(delivery) = &mut self.delivery {
            delivery.remove(slot);
        }
        id
    }

    /// Ends the sleep, and moves the groups past the revisions that did not concern the stream.
    fn awake(&mut self) {
        if !std::mem::take(&mut self.asleep) {
            return;
        }
        let skip_through = self.registration.awake();
        self.seen = self.seen.max(skip_through);
        while self.watchers.oldest() <= skip_through {
            self.watchers.advance(self.watchers.oldest(), skip_through + 1);
        }
    }

    fn queued(&mut self) -> Option<WatchOutput> {
        if let Some(events) = self.put_back.take() {
            return Some(WatchOutput::Events(*events));
        }
        let (id, compact_revision) = self.ending.pop_first()?;
        Some(WatchOutput::Compacted { id, compact_revision })
    }

    /// Advances one group that is behind by one part of the history, at most up to the next group,
    /// which it then joins.
    fn advance(&mut self) -> Result<WatchStep, WatchError> {
        let (from, found, claim) = match std::mem::take(&mut self.loaded) {
            Loaded::Part { from, part, claim } if self.watchers.group(from).is_some() => {
                (from, Ok(part), Some(claim))
            }
            _ => {
                let from = self.choose_group();
                (
                    from,
                    self.watchable.events.part(&self.watchable, from, DiskAccess::Forbidden),
                    None,
                )
            }
        };
        let part = match found {
            Ok(part) => part,
            Err(Absent::NeedsRead) => {
                let need = Need::Part(self.memory.clone());
                return Ok(WatchStep::Read(HistoryRead::new(&self.watchable, from, need)));
            }
            Err(Absent::Compacted(compact_revision)) => {
                let group = self.watchers.group(from).expect("watch: the group was chosen");
                for slot in self.watchers.members(group).take(ENDED_MAX).collect::<Vec<_>>() {
                    self.end_compacted(slot, compact_revision);
                }
                return Ok(WatchStep::More);
            }
            Err(Absent::Replaced) => return Err(WatchError::Replaced),
            Err(Absent::Error(error)) => return Err(WatchError::Store(error)),
        };
        let next_group = self.watchers.groups(from + 1..).next().map_or(i64::MAX, |(next, _)| next);
        // Another stream may have listed revisions after `seen` (invariant 2).
        let through = part.last().min(next_group - 1).min(self.seen);
        let delivery = Delivery::new(part, claim, &self.watchers, from, through);
        self.watchers.advance(from, delivery.through() + 1);
        self.delivery = Some(Box::new(delivery));
        self.deliver()
    }

    /// The revision of the group whose turn it is.
    fn choose_group(&mut self) -> i64 {
        self.newest_next = !self.newest_next;
        let mut behind = self.watchers.groups(..=self.seen);
        let chosen = if self.newest_next { behind.next() } else { behind.next_back() };
        chosen.expect("watch: a group is behind").0
    }

    fn deliver(&mut self) -> Result<WatchStep, WatchError> {
        let delivery = self.delivery.as_mut().expect("watch: there is a delivery");
        let loaded = std::mem::take(&mut self.loaded);
        let bytes_before = delivery.gathered_bytes();
        let delivered = delivery.step(&self.watchable, &self.watchers, &self.memory, loaded);
        let gathered = match &delivered {
            Delivered::Events(_, events) => events.bytes(),
            Delivered::More | Delivered::Absent(..) => delivery.gathered_bytes(),
            Delivered::NoRoom(_) => bytes_before,
        };
        self.bytes_since_read = READ_BYTES_MAX.min(self.bytes_since_read + gathered - bytes_before);
        let step = match delivered {
            Delivered::More => WatchStep::More,
            Delivered::NoRoom(bytes) => WatchStep::NoRoom(bytes),
            Delivered::Events(slot, events) => {
                let watcher = self.watchers.get_mut(slot);
                if let Some(progress) = &mut watcher.progress {
                    *progress = ProgressState::Events;
                    self.progress_due.remove(&watcher.id);
                }
                WatchStep::Send(WatchOutput::Events(events))
            }
            Delivered::Absent(_, missed, Absent::NeedsRead) => {
                let used = std::mem::take(&mut self.bytes_since_read);
                let bytes_max = (2 * used).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
                let need = delivery.need(&self.watchers, &self.memory, bytes_max);
                WatchStep::Read(HistoryRead::new(&self.watchable, missed, need))
            }
            Delivered::Absent(slot, _, Absent::Compacted(compact_revision)) => {
                self.end_compacted(slot, compact_revision);
                WatchStep::More
            }
            // The new state need not have the rows that the old part names.
            Delivered::Absent(slot, missed, Absent::Replaced) => {
                delivery.remove(slot);
                self.watchers.rewind(slot, missed);
                WatchStep::More
            }
            Delivered::Absent(_, _, Absent::Error(error)) => return Err(WatchError::Store(error)),
        };
        self.delivery.take_if(|delivery| delivery.watchers() == 0);
        if let Some(delivery) = &mut self.delivery {
            delivery.claim_part(&self.memory)?;
        }
        Ok(step)
    }

    fn end_compacted(&mut self, slot: Slot, compact_revision: i64) {
        let id = self.remove(slot);
        self.ending.insert(id, compact_revision);
    }

    fn progress_if_caught_up(&mut self) -> Option<WatchOutput> {
        let is_caught_up = self.seen < self.watchers.oldest() && self.progress_min <= self.seen;
        if is_caught_up { self.progress(self.seen) } else { None }
    }

    /// The next progress report, once all events up to `revision` were returned.
    fn progress(&mut self, revision: i64) -> Option<WatchOutput> {
        // Invariant 2.
        let has_begun = |start_revision: i64| start_revision <= revision;
        if std::mem::take(&mut self.progress_requested)
            && self.watchers.latest_start().is_some_and(has_begun)
        {
            self.reported = revision;
            return Some(WatchOutput::Progress { id: None, revision });
        }
        if self.notify_from.take_if(|from| *from <= revision).is_some() && self.reported < revision
        {
            self.reported = revision;
            let wanting = self.watchers.iter_mut().filter(|watcher| watcher.progress.is_some());
            self.progress_due.extend(wanting.map(|watcher| watcher.id));
        }
        while let Some(id) = self.progress_due.pop_first() {
            let slot = self.watchers.slot_of(id).expect("watch: an ended watcher is not due");
            let watcher = self.watchers.get_mut(slot);
            watcher.progress = Some(ProgressState::Nothing);
            if has_begun(watcher.start_revision) {
                return Some(WatchOutput::Progress { id: Some(id), revision });
            }
        }
        None
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let slots = self.watchers.ids_from(i64::MIN);
        self.registration.unwatch(slots.map(|(_, slot)| self.watchers.watched(slot)));
    }
}

/// The keys that a request names. An empty key stands for the smallest one.
fn watched(request: &WatchRequest) -> Result<Watched, WatchRefusal> {
    let key: &[u8] = if request.key.is_empty() { b"\0" } else { &request.key };
    match Interval::new(key, &request.range_end) {
        Interval::Empty => Err(WatchRefusal::EmptyRange),
        Interval::One(key) => Ok(Watched::one(key)),
        Interval::Span(start, end) => Ok(Watched::span(start, end)),
    }
}
