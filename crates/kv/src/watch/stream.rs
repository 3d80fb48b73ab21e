//! The watchers of one stream, as a sans-I/O component.
//!
//! Watchers are grouped by their next revision. Steps alternate between the oldest and newest
//! group, so new watchers do not wait for lagging ones.
//!
//! Invariants:
//! 1. A watcher receives each event that it watches for once, in revision order.
//! 2. Progress up to a revision is reported only after all events up to it were returned, and not
//!    for a watcher that starts later.
//! 3. If a compaction ends a watcher, this is reported before the watcher's ID can be used again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;

use super::encoded_events::{EventKind, Events};
use super::event_log::{Absent, EngineAccess, HistoryPart, HistoryRead, WatchError};
use super::group::{Watched, WatcherGroup};
use super::registry::StreamRegistration;
use super::responses::WatchResponses;
use super::watchable::WatchableStore;
use crate::data::interval::Interval;

/// The most watchers on one stream, which bounds its memory. A client that needs more opens another
/// stream.
pub const WATCHERS_MAX: usize = 1 << 16;

/// About what a watcher takes in the tables of its stream and of the store, without its keys.
const WATCHER_BYTES: usize = 512;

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
    /// The stream already has [`WATCHERS_MAX`], or the keys of its watchers are too long in total.
    #[error("the stream has too many watchers; open another stream")]
    TooMany,
}

/// The matches of events to watchers after which a step ends: some hundred microseconds of work.
/// The events of one revision stay together.
const HITS_MAX: usize = 1 << 14;

/// At this many matches, a step gives up within a revision, and a [`FanOut`] takes over. One event
/// alone cannot reach the limit.
const REVISION_HITS_MAX: usize = 4 * WATCHERS_MAX;

/// The most bytes of keys and range ends that the watchers of one stream may have together.
const KEY_BYTES_MAX: usize = 16 << 20;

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
    /// Nothing to do until a new revision or another call.
    Idle,
}

/// The watchers of one stream.
pub struct WatchStream {
    watchable: Arc<WatchableStore>,
    registration: StreamRegistration,
    /// Maps each watcher's ID to its slot in `watchers`.
    ids: BTreeMap<i64, usize>,
    watchers: Vec<Option<Watcher>>,
    /// The unused slots in `watchers`.
    free: Vec<usize>,
    /// Where the search for an unused ID continues.
    next_id: i64,
    /// Watchers that a compaction has ended, until this is reported (invariant 3).
    ending: BTreeSet<i64>,
    /// The groups, by the revision that they wait for.
    groups: BTreeMap<i64, WatcherGroup>,
    /// The revision that each group waits for, by the group's ID.
    group_revisions: BTreeMap<u64, i64>,
    next_group: u64,
    /// The newest revision when the stream last looked for events.
    seen: i64,
    /// The newest revision when a watcher last started in the past.
    replayed_through: i64,
    /// Whether the next step reads for the newest group rather than the oldest.
    newest_next: bool,
    /// What was read from the engine for the next step.
    loaded: Option<HistoryPart>,
    /// The bytes of all keys and range ends of the watchers.
    key_bytes: usize,
    /// What the next steps return, before they look for more.
    outbox: VecDeque<WatchOutput>,
    fan_out: Option<FanOut>,
    /// The slots of the watchers that have events in the present step.
    touched: Vec<usize>,
    /// Whether the client waits for a progress report for all watchers.
    progress_requested: bool,
    /// The IDs of the watchers whose periodic report is due.
    progress_due: VecDeque<i64>,
    /// Whether the stream waits for its waker.
    asleep: bool,
}

impl std::fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchStream").finish_non_exhaustive()
    }
}

struct Watcher {
    id: i64,
    watched: Watched,
    /// The ID of its group.
    group: u64,
    start_revision: i64,
    /// The first revision whose events may include the previous value; `None` if it wants none.
    prev_kv_from: Option<i64>,
    fragments: bool,
    no_put: bool,
    no_delete: bool,
    /// `None` if it wants no periodic progress reports.
    progress: Option<ProgressState>,
    /// The positions of its events in the present step.
    positions: Vec<Range<usize>>,
}

impl Watcher {
    /// Adds the event at this position, unless the watcher filters out its kind.
    fn add(&mut self, kind: EventKind, at: usize) {
        let is_left_out = match kind {
            EventKind::Put => self.no_put,
            EventKind::Delete => self.no_delete,
        };
        match self.positions.last_mut() {
            _ if is_left_out => {}
            Some(last) if last.end == at => last.end = at + 1,
            _ => self.positions.push(at..at + 1),
        }
    }

    /// Takes the events that were added.
    fn output(&mut self, events: &Arc<Events>, through: i64) -> WatchOutput {
        if let Some(quiet) = &mut self.progress {
            *quiet = ProgressState::Events;
        }
        let prev_kv_from = self.prev_kv_from.map_or(usize::MAX, |from| events.position_of(from));
        let (events, positions) = (Arc::clone(events), std::mem::take(&mut self.positions));
        let Watcher { id, fragments, .. } = *self;
        WatchOutput::Events(WatchResponses::new(
            id,
            events,
            through,
            fragments,
            prev_kv_from,
            positions,
        ))
    }
}

/// A large revision for many watchers. Finding all their matches at once would take too much time
/// and memory, so each step finds those of one watcher.
struct FanOut {
    events: Arc<Events>,
    positions: Range<usize>,
    through: i64,
    /// The watchers that still wait for these events.
    ids: BTreeSet<i64>,
}

/// What a watcher has received since progress was last due.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ProgressState {
    Nothing,
    /// Nothing for a whole interval, so progress must be reported.
    Due,
    Events,
}

impl WatchStream {
    pub(crate) fn over(watchable: Arc<WatchableStore>) -> WatchStream {
        let registration = StreamRegistration::new(Arc::clone(&watchable));
        WatchStream {
            seen: watchable.registry.last_closed(),
            watchable,
            registration,
            ids: BTreeMap::new(),
            watchers: Vec::new(),
            free: Vec::new(),
            next_id: 0,
            ending: BTreeSet::new(),
            groups: BTreeMap::new(),
            group_revisions: BTreeMap::new(),
            next_group: 0,
            replayed_through: 0,
            newest_next: true,
            loaded: None,
            key_bytes: 0,
            outbox: VecDeque::new(),
            fan_out: None,
            touched: Vec::new(),
            progress_requested: false,
            progress_due: VecDeque::new(),
            asleep: false,
        }
    }

    /// The newest revision for which there are events.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.watchable.registry.last_closed()
    }

    /// The number of watchers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ids.len()
    }

    /// The approximate memory that the watchers take.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        (self.watchers.len() + self.ending.len()) * WATCHER_BYTES + self.key_bytes
    }

    /// Whether there are no watchers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Adds a watcher and returns its ID. Confirm it to the client before the next step.
    ///
    /// # Errors
    /// See [`WatchRefusal`].
    pub fn create(&mut self, request: WatchRequest) -> Result<i64, WatchRefusal> {
        if request.start_revision < 0 {
            return Err(WatchRefusal::Negative);
        }
        let watched = watched(&request)?;
        // Changes that did not concern the other watchers may concern this one.
        self.awake();
        let key_bytes = self.key_bytes + watched.bytes();
        if self.ids.len() + self.ending.len() >= WATCHERS_MAX || key_bytes > KEY_BYTES_MAX {
            return Err(WatchRefusal::TooMany);
        }
        let id = self.choose_id(request.id)?;
        let (last_closed, compacted) = {
            let store = self.watchable.lock.read();
            (store.last_closed(), store.compact_revision())
        };
        let start_revision = request.start_revision;
        if start_revision > 0 && start_revision < compacted {
            let compact_revision = compacted;
            self.end(id, compact_revision);
            return Ok(id);
        }
        if request.prev_kv {
            self.registration.want_prev_kv();
        }
        let next = if start_revision == 0 { last_closed + 1 } else { start_revision };
        if next <= last_closed {
            self.replayed_through = last_closed;
        }
        let group = self.group_at(next);
        let watcher = Watcher {
            id,
            watched,
            group,
            start_revision,
            prev_kv_from: request.prev_kv.then_some(compacted + 1),
            fragments: request.fragments,
            no_put: request.no_put,
            no_delete: request.no_delete,
            progress: request.progress.then_some(ProgressState::Nothing),
            positions: Vec::new(),
        };
        self.key_bytes = key_bytes;
        self.registration.watch(&watcher.watched);
        let slot = self.free.pop().unwrap_or(self.watchers.len());
        let group = self.groups.get_mut(&next).expect("watch: the group is there");
        group.add(&watcher.watched, slot);
        if slot == self.watchers.len() {
            self.watchers.push(Some(watcher));
        } else {
            self.watchers[slot] = Some(watcher);
        }
        self.ids.insert(id, slot);
        Ok(id)
    }

    /// The ID of the group that waits for the revision `next`, which is created if necessary.
    fn group_at(&mut self, next: i64) -> u64 {
        let WatchStream { groups, group_revisions, next_group, .. } = self;
        let group = groups.entry(next).or_insert_with(|| {
            *next_group += 1;
            group_revisions.insert(*next_group, next);
            WatcherGroup::new(*next_group)
        });
        group.id()
    }

    fn choose_id(&mut self, wanted: i64) -> Result<i64, WatchRefusal> {
        let used = |id| self.ids.contains_key(&id) || self.ending.contains(&id);
        if wanted != 0 {
            return if used(wanted) { Err(WatchRefusal::DuplicateId) } else { Ok(wanted) };
        }
        while used(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }

    /// Ends a watcher and drops its events. Returns whether it existed.
    pub fn cancel(&mut self, id: i64) -> bool {
        let exists = self.ids.contains_key(&id);
        if exists {
            self.cancel_all(&[id]);
        }
        exists
    }

    /// Ends watchers and drops their events. `ids` must be sorted, and name existing watchers.
    fn cancel_all(&mut self, ids: &[i64]) {
        let mut by_group: BTreeMap<u64, BTreeMap<usize, Watched>> = BTreeMap::new();
        for id in ids {
            let slot = self.ids.remove(id).expect("watch: the id was found");
            let watcher = self.watchers[slot].take().expect("watch: an id names a watcher");
            self.registration.unwatch([&watcher.watched]);
            self.key_bytes -= watcher.watched.bytes();
            self.free.push(slot);
            if let Some(fan_out) = &mut self.fan_out {
                fan_out.ids.remove(id);
            }
            by_group.entry(watcher.group).or_default().insert(slot, watcher.watched);
        }
        for (group_id, removed) in by_group {
            let next = self.group_revisions[&group_id];
            let group = self.groups.get_mut(&next).expect("watch: a watcher is in its group");
            group.remove(&removed);
            if group.len() == 0 {
                self.groups.remove(&next);
                self.group_revisions.remove(&group_id);
            }
        }
        let stays = |id: i64| ids.binary_search(&id).is_err();
        self.outbox.retain(|output| match output {
            WatchOutput::Events(responses) => stays(responses.watcher()),
            WatchOutput::Progress { id, .. } => id.is_none_or(stays),
            WatchOutput::Compacted { .. } => true,
        });
    }

    /// Checks `count` watchers from ID `from` on, and ends those without permission. Returns their
    /// IDs and where to continue.
    pub fn revoke(
        &mut self,
        from: i64,
        count: usize,
        mut is_permitted: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> (Vec<i64>, Option<i64>) {
        let mut ids = self.ids.range(from..);
        let mut ended = Vec::new();
        for (id, slot) in ids.by_ref().take(count) {
            let watcher = self.watchers[*slot].as_ref().expect("watch: an id names a watcher");
            let (key, range_end) = watcher.watched.range();
            if !is_permitted(key, range_end) {
                ended.push(*id);
            }
        }
        let next = ids.next().map(|(id, _)| *id);
        self.cancel_all(&ended);
        (ended, next)
    }

    /// Requeues events that a step has returned. They are dropped if their watcher ends.
    pub fn put_back(&mut self, events: WatchResponses) {
        self.outbox.push_front(WatchOutput::Events(events));
    }

    /// Requests a progress report, sent once all watchers have caught up. There is none without
    /// watchers, or if one starts in the future.
    pub fn ask_progress(&mut self) {
        self.progress_requested |= !self.is_empty();
    }

    /// Schedules progress reports for watchers that received nothing in the last interval.
    pub fn interval_passed(&mut self) {
        for watcher in self.watchers.iter_mut().flatten() {
            match watcher.progress {
                Some(ProgressState::Nothing) => {
                    watcher.progress = Some(ProgressState::Due);
                    self.progress_due.push_back(watcher.id);
                }
                Some(ProgressState::Events) => watcher.progress = Some(ProgressState::Nothing),
                Some(ProgressState::Due) | None => {}
            }
        }
    }

    /// Finds what to send next, with a bounded amount of work.
    ///
    /// # Errors
    /// The stream cannot continue.
    pub fn step(&mut self) -> Result<WatchStep, WatchError> {
        self.awake();
        if let Some(step) = self.pop().or_else(|| self.continue_fan_out()) {
            return Ok(step);
        }
        if let Some(step) = self.read()? {
            return Ok(self.pop().unwrap_or(step));
        }
        Ok(self.progress(self.seen).map_or(WatchStep::Idle, WatchStep::Send))
    }

    /// Continues with what was read from the engine.
    pub fn resume(&mut self, part: HistoryPart) {
        self.loaded = Some(part);
    }

    /// Whether there are revisions that the stream has not seen.
    #[must_use]
    pub fn has_news(&self) -> bool {
        self.seen != self.revision()
    }

    /// Updates the metrics. Call this when a step's result cannot be sent yet.
    pub fn report(&self) {
        let next = self.groups.first_key_value().map_or(i64::MAX, |(next, _)| *next);
        let behind: usize = self.groups.range(..=self.seen).map(|(_, group)| group.len()).sum();
        self.registration.report(next, self.len(), behind);
    }

    /// Wakes `waker` when a change may concern a watcher. Call this after an idle step, and check
    /// [`WatchStream::has_news`] once more afterwards.
    pub fn arm(&mut self, waker: &Waker) {
        self.asleep = self.registration.sleep(waker, self.seen);
        self.report();
    }

    /// Ends the sleep, and moves the groups past the revisions that did not concern the stream.
    fn awake(&mut self) {
        if !std::mem::take(&mut self.asleep) {
            return;
        }
        let skip_through = self.registration.awake();
        self.seen = self.seen.max(skip_through);
        while let Some(first) =
            self.groups.first_entry().filter(|first| *first.key() <= skip_through)
        {
            let group = first.remove();
            self.put_group(skip_through + 1, group);
        }
    }

    /// Advances one group by one part of the history, at most up to the next group, which it then
    /// joins. `None` if all groups have caught up.
    fn read(&mut self) -> Result<Option<WatchStep>, WatchError> {
        let last_closed = self.revision();
        if last_closed < self.seen {
            return Err(WatchError::Replaced);
        }
        self.seen = last_closed;
        let mut active = self.groups.range(..=last_closed).map(|(next, _)| *next);
        let (oldest, newest) = (active.next(), active.next_back());
        let Some(oldest) = oldest else { return Ok(None) };
        let loaded = self.loaded.take().filter(|part| self.groups.contains_key(&part.from));
        let chosen = match &loaded {
            Some(part) => part.from,
            None => {
                let chosen = newest.filter(|_| self.newest_next).unwrap_or(oldest);
                self.newest_next = !self.newest_next;
                chosen
            }
        };
        let bound = self.groups.range(chosen + 1..).next().map_or(i64::MAX, |(next, _)| next - 1);
        let found = match self.watchable.events.read(&self.watchable, chosen, loaded) {
            Ok(Some(events)) => {
                let mut through = events.last().min(bound);
                let mut group = self.groups.remove(&chosen).expect("watch: the group was found");
                let handed = self.queue_events(&mut group, &events, chosen, &mut through);
                let next = if handed.is_ok() { through + 1 } else { chosen };
                self.put_group(next, group);
                handed
            }
            Ok(None) => return Err(WatchError::Replaced),
            Err(absent) => Err(absent),
        };
        match found {
            Ok(()) => Ok(Some(WatchStep::More)),
            Err(Absent::Compacted(compact_revision)) => {
                self.end_compacted(chosen, compact_revision);
                Ok(Some(WatchStep::More))
            }
            Err(Absent::InEngine) => Ok(Some(WatchStep::Read(HistoryRead {
                watchable: Arc::clone(&self.watchable),
                from: chosen,
                prev_kv: self.registration.wants_prev_kv(),
                is_replay: chosen <= self.replayed_through,
            }))),
            Err(Absent::Error(error)) => Err(WatchError::Store(error)),
        }
    }

    /// Puts a group at the revision `next`, and merges it with any group that is already there.
    fn put_group(&mut self, next: i64, mut group: WatcherGroup) {
        if let Some(mut other) = self.groups.remove(&next) {
            if group.len() < other.len() {
                std::mem::swap(&mut group, &mut other);
            }
            for slot in other.watchers() {
                let watcher = self.watchers[slot].as_mut();
                watcher.expect("watch: a group holds watchers").group = group.id();
            }
            self.group_revisions.remove(&other.id());
            group.merge(other);
        }
        self.group_revisions.insert(group.id(), next);
        self.groups.insert(next, group);
    }

    /// Queues a group's events of the revisions `from..=through`. Lowers `through` if they have too
    /// many matches for one step.
    fn queue_events(
        &mut self,
        group: &mut WatcherGroup,
        events: &Arc<Events>,
        from: i64,
        through: &mut i64,
    ) -> Result<(), Absent> {
        let (start, end) = (events.position_of(from), events.position_of(*through + 1));
        let WatchStream { watchers, touched, .. } = self;
        group.prepare();
        let (mut hits, mut fans_out) = (0, false);
        for at in start..end {
            if hits >= HITS_MAX && events.revision(at - 1) < events.revision(at) {
                *through = events.revision(at) - 1;
                break;
            }
            if hits >= REVISION_HITS_MAX {
                (*through, fans_out) = (events.revision(at), true);
                break;
            }
            let kind = events.kind(at);
            group.find(events.key(at), &mut |slot| {
                hits += 1;
                let watcher = watchers[slot].as_mut().expect("watch: a group holds watchers");
                let was_empty = watcher.positions.is_empty();
                watcher.add(kind, at);
                if was_empty && !watcher.positions.is_empty() {
                    touched.push(slot);
                }
            });
        }
        let at = |slot: usize| watchers[slot].as_ref().expect("watch: a group holds watchers");
        let waiting: Vec<usize> = if fans_out { group.watchers().collect() } else { Vec::new() };
        let wants_prev_kv = |slot: &usize| at(*slot).prev_kv_from.is_some();
        let prepared = match touched.iter().chain(&waiting).any(wants_prev_kv) {
            true => events.load_prev_kvs(&self.watchable, EngineAccess::None),
            false => Ok(true),
        };
        if fans_out && prepared == Ok(true) {
            self.fan_out = Some(FanOut {
                events: Arc::clone(events),
                positions: start..events.position_of(*through + 1),
                through: *through,
                ids: waiting.into_iter().map(|slot| at(slot).id).collect(),
            });
        }
        for slot in self.touched.drain(..) {
            let watcher =
                self.watchers[slot].as_mut().expect("watch: a touched slot holds a watcher");
            match prepared {
                Ok(true) if !fans_out => self.outbox.push_back(watcher.output(events, *through)),
                _ => watcher.positions = Vec::new(),
            }
        }
        match prepared {
            Ok(true) => Ok(()),
            Ok(false) => Err(Absent::InEngine),
            Err(error) => Err(Absent::Error(error)),
        }
    }

    fn continue_fan_out(&mut self) -> Option<WatchStep> {
        let FanOut { events, positions, through, ids } = self.fan_out.as_mut()?;
        let Some(id) = ids.pop_first() else {
            self.fan_out = None;
            return None;
        };
        let watcher = self.watchers[self.ids[&id]].as_mut().expect("watch: an id names a watcher");
        for at in positions.clone() {
            if watcher.watched.contains(events.key(at)) {
                watcher.add(events.kind(at), at);
            }
        }
        Some(match watcher.positions.is_empty() {
            true => WatchStep::More,
            false => WatchStep::Send(watcher.output(events, *through)),
        })
    }

    /// Ends the watchers of the group at the revision `next`, which is compacted.
    fn end_compacted(&mut self, next: i64, compact_revision: i64) {
        let group = self.groups.remove(&next).expect("watch: the group was found");
        self.group_revisions.remove(&group.id());
        for slot in group.watchers() {
            let ended = self.watchers[slot].take().expect("watch: a group holds watchers");
            self.registration.unwatch([&ended.watched]);
            self.key_bytes -= ended.watched.bytes();
            self.ids.remove(&ended.id);
            self.free.push(slot);
            self.end(ended.id, compact_revision);
        }
    }

    fn end(&mut self, id: i64, compact_revision: i64) {
        self.ending.insert(id);
        self.outbox.push_back(WatchOutput::Compacted { id, compact_revision });
    }

    fn pop(&mut self) -> Option<WatchStep> {
        let output = self.outbox.pop_front()?;
        if let WatchOutput::Compacted { id, .. } = &output {
            self.ending.remove(id);
        }
        Some(WatchStep::Send(output))
    }

    /// The next progress report, once all events up to `revision` were returned.
    fn progress(&mut self, revision: i64) -> Option<WatchOutput> {
        // Invariant 2.
        let begun = |watcher: &Watcher| watcher.start_revision <= revision;
        if std::mem::take(&mut self.progress_requested)
            && !self.is_empty()
            && self.watchers.iter().flatten().all(begun)
        {
            return Some(WatchOutput::Progress { id: None, revision });
        }
        while let Some(id) = self.progress_due.pop_front() {
            let Some(slot) = self.ids.get(&id) else { continue };
            let watcher = self.watchers[*slot].as_mut().expect("watch: an id names a watcher");
            if watcher.progress != Some(ProgressState::Due) {
                continue;
            }
            watcher.progress = Some(ProgressState::Nothing);
            if begun(watcher) {
                return Some(WatchOutput::Progress { id: Some(id), revision });
            }
        }
        None
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.registration.unwatch(self.watchers.iter().flatten().map(|watcher| &watcher.watched));
    }
}

/// The keys that a request names. An empty key stands for the smallest one.
fn watched(request: &WatchRequest) -> Result<Watched, WatchRefusal> {
    let key = if request.key.is_empty() { Bytes::from_static(b"\0") } else { request.key.clone() };
    match Interval::new(&key, &request.range_end) {
        Interval::Empty => Err(WatchRefusal::EmptyRange),
        Interval::One(_) => Ok(Watched::One(copy(&key))),
        Interval::Span(_, None) => Ok(Watched::Span(copy(&key), None)),
        Interval::Span(_, Some(end)) => {
            let end = Bytes::copy_from_slice(end);
            Ok(Watched::Span(copy(&key), Some(end)))
        }
    }
}

/// Copies a key, because a small slice would keep the whole receive buffer in memory.
fn copy(bytes: &Bytes) -> Bytes {
    Bytes::copy_from_slice(bytes)
}
