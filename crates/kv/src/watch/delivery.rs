//! Hands some revisions of one part to the watchers of one group, in bounded steps.
//!
//! First the changes are *matched* with the watchers by their keys. Then each watcher in turn
//! *gathers* its encoded events, which may take reads of the disk.
//!
//! Matching goes in one of two directions. Usually each change is looked up among the watchers. But
//! a few watchers of quiet keys find their changes faster in the sorted part. That direction also
//! serves a large revision with many watchers, whose matches would not all fit into memory, because
//! it can stop after any watcher.
//!
//! Invariant: a watcher's events leave in their order, and those of one revision leave together.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::event_log::{Absent, Loaded, Need, WatchError};
use super::group::{Group, Watcher, Watchers};
use super::interval_tree::Slot;
use super::memory::{Claim, HeldRun, Memory};
use super::part::Part;
use super::responses::{Gathered, WatchResponses};
use super::run::{Form, Run, Wanted};
use super::watchable::WatchableStore;
use crate::engine::value_log::DiskAccess;

/// The lookups and matches after which a step ends at the next revision: about a millisecond.
const WORK_MAX: usize = 1 << 13;

/// At this much work, looking up changes gives up within a revision, and the watchers search.
const REVISION_WORK_MAX: usize = 4 * WORK_MAX;

/// About the work of one watcher's search in a sorted part, in lookups of a change.
const SEARCH_WORK: usize = 16;

/// Matching also ends once the matched rows have this size, because the stream's other groups wait
/// until they are sent.
const MATCHED_BYTES_MAX: usize = 1 << 20;

/// A watcher's events leave at the next revision once they have this size. A step gathers no more.
const GATHERED_BYTES: usize = 64 << 10;

/// Events from more runs leave before a read of the disk. The client may stall during the read, and
/// each event keeps its whole run in memory.
const HELD_RUNS_MAX: usize = 8;

/// If there is no room for a run, events of less than this size are copied out of it, so that small
/// responses do not wait because of their large neighbours.
const COPIED_BYTES_MAX: usize = 32 << 10;

/// The most events that one read of the disk loads.
const READ_EVENTS_MAX: usize = 4096;

/// The least that an event counts towards a read's bytes, so that a small read has a short list.
const EVENT_BYTES_MIN: usize = 64;

/// About what a watcher takes in the B-trees of a delivery, without its positions.
const MATCHED_BYTES: usize = 80;
const UNMATCHED_BYTES: usize = 16;

/// Positions in a part, as ascending ranges that are not empty.
type Positions = VecDeque<Range<usize>>;

/// The events of some revisions, on their way to a group's watchers.
pub(super) struct Delivery {
    part: Arc<Part>,
    from: i64,
    through: i64,
    /// The changes that each watcher has not gathered yet. The first watcher is gathering.
    matched: BTreeMap<Slot, Positions>,
    /// The watchers that have not searched the part yet.
    unmatched: BTreeSet<Slot>,
    gathered: Gathered,
    /// Set once the part counts.
    claim: Option<Claim>,
    /// The memory that `matched` took after the last matching.
    matched_bytes: usize,
    /// The memory of the list of events that is being read.
    wanted_bytes: usize,
}

/// The result of a step.
pub(super) enum Delivered {
    Events(Slot, WatchResponses),
    More,
    /// The watcher's next event is not at hand. It has received all events before this revision.
    Absent(Slot, i64, Absent),
    /// The gathered events were given back. The next attempt should have room for this many bytes.
    NoRoom(usize),
}

impl Delivery {
    /// Begins to deliver the revisions `from..=through` to the group that waits for `from`. It may
    /// take [fewer](Delivery::through) of them.
    pub(super) fn new(
        part: Arc<Part>,
        claim: Option<Claim>,
        watchers: &Watchers,
        from: i64,
        through: i64,
    ) -> Delivery {
        let group = watchers.group(from).expect("delivery: the group exists");
        let (matched, unmatched, gathered, matched_bytes, wanted_bytes) = Default::default();
        let mut delivery = Delivery {
            part,
            from,
            through,
            matched,
            unmatched,
            gathered,
            claim,
            matched_bytes,
            wanted_bytes,
        };
        if delivery.is_quiet(watchers, group) || !delivery.look_up_changes(watchers, group) {
            delivery.matched.clear();
            delivery.unmatched = watchers.members(group).collect();
        }
        delivery.measure_matched();
        delivery
    }

    /// Counts the part, because the stream keeps it beyond a step.
    pub(super) fn claim_part(&mut self, memory: &Memory) -> Result<(), WatchError> {
        if self.claim.is_none() {
            self.claim = Some(memory.claim(&self.part)?);
        }
        Ok(())
    }

    /// The memory of the lists that say which watcher gets which event.
    pub(super) fn list_bytes(&self) -> usize {
        self.matched_bytes + self.unmatched.len() * UNMATCHED_BYTES + self.wanted_bytes
    }

    /// The size of the runs that the gathered events keep in memory.
    pub(super) fn held_bytes(&self) -> usize {
        self.gathered.held_bytes()
    }

    fn measure_matched(&mut self) {
        let bytes = |all: &Positions| MATCHED_BYTES + all.capacity() * size_of::<Range<usize>>();
        self.matched_bytes = self.matched.values().map(bytes).sum();
    }

    /// The first revision that is delivered.
    pub(super) fn first(&self) -> i64 {
        self.from
    }

    /// The last revision that is delivered.
    pub(super) fn through(&self) -> i64 {
        self.through
    }

    /// The number of watchers that may still get events.
    pub(super) fn watchers(&self) -> usize {
        self.matched.len() + self.unmatched.len()
    }

    /// The size of the events that are gathered and have not left yet.
    pub(super) fn gathered_bytes(&self) -> usize {
        self.gathered.bytes()
    }

    /// Drops a watcher's remaining events.
    pub(super) fn remove(&mut self, slot: Slot) {
        if self.matched.first_key_value().is_some_and(|(first, _)| *first == slot) {
            self.gathered = Gathered::default();
        }
        self.matched.remove(&slot);
        self.unmatched.remove(&slot);
    }

    /// Gathers events for one watcher. `loaded` is the result of the last read, if there was one.
    pub(super) fn step(
        &mut self,
        watchable: &WatchableStore,
        watchers: &Watchers,
        memory: &Memory,
        mut loaded: Loaded,
    ) -> Delivered {
        self.wanted_bytes = 0;
        if self.matched.is_empty() {
            self.search(watchers);
            self.measure_matched();
        }
        let Some(mut entry) = self.matched.first_entry() else { return Delivered::More };
        let (slot, positions) = (*entry.key(), entry.get_mut());
        let (part, gathered, watcher) = (&*self.part, &mut self.gathered, watchers.get(slot));
        let leave = |gathered: &mut Gathered, through| {
            let events = std::mem::take(gathered);
            Delivered::Events(slot, WatchResponses::new(watcher, events, through))
        };
        let bytes_before = gathered.bytes();
        while let Some(next) = positions.front().cloned() {
            let revision = part.revision(next.start);
            let is_whole = gathered.last_revision().is_some_and(|last| last < revision);
            let is_full = gathered.bytes() >= GATHERED_BYTES;
            if is_whole && is_full {
                return leave(gathered, revision - 1);
            }
            if gathered.bytes() - bytes_before >= GATHERED_BYTES {
                return Delivered::More;
            }
            let first = wanted(part, watcher, next.start);
            // The events of a run that are taken now.
            let events_in = |run: &Run| {
                let index = run.find(part, first).expect("delivery: the run has the first event");
                let mut end = next.end.min(next.start + run.len() - index);
                if is_full {
                    end = end.min(part.position_of(revision + 1));
                }
                if first.form == Form::Plain {
                    end = end.min(part.position_of(watcher.prev_kv_from));
                }
                index..index + (end - next.start)
            };
            let held = match std::mem::take(&mut loaded) {
                Loaded::Run(run) if run.find(part, first).is_some() => Ok(run),
                loaded => {
                    let all = all_wanted(part, watcher, positions);
                    let found = watchable.events.run(watchable, part, all, DiskAccess::Forbidden);
                    match (found, loaded) {
                        (Ok(run), _) => hold(memory, gathered, &run, events_in(&run)),
                        // Another read would end in the same way.
                        (Err(Absent::NeedsRead), Loaded::NoRoom(bytes)) => Err(bytes),
                        (Err(_), _) if is_whole && gathered.runs() > HELD_RUNS_MAX => {
                            return leave(gathered, revision - 1);
                        }
                        (Err(absent), _) => {
                            let missed = gathered.first_revision().unwrap_or(revision);
                            return Delivered::Absent(slot, missed, absent);
                        }
                    }
                }
            };
            let run = match held {
                Ok(run) => run,
                Err(_) if is_whole => return leave(gathered, revision - 1),
                Err(refused_bytes) => {
                    // Twice as much, so that few attempts at a large revision are wasted.
                    let bytes = 2 * gathered.held_bytes() + refused_bytes;
                    for range in std::mem::take(gathered).into_positions().rev() {
                        positions.push_front(range);
                    }
                    return Delivered::NoRoom(bytes);
                }
            };
            let events = events_in(&run);
            let end = next.start + events.len();
            gathered.push(run, events, next.start);
            positions[0].start = end;
            if end == next.end {
                positions.pop_front();
            }
        }
        entry.remove();
        leave(gathered, self.through)
    }

    /// What to read for the watcher that is gathering, and for those after it.
    pub(super) fn need(&mut self, watchers: &Watchers, memory: &Memory, bytes_max: usize) -> Need {
        let (part, mut distinct, mut bytes) = (&self.part, BTreeSet::new(), 0);
        let mut wanted = Vec::new();
        let all = self.matched.iter();
        let all =
            all.flat_map(|(slot, positions)| all_wanted(part, watchers.get(*slot), positions));
        for event in all.take(READ_EVENTS_MAX).filter(|event| distinct.insert(*event)) {
            wanted.push(event);
            bytes += part.row_bytes(event.at).max(EVENT_BYTES_MIN);
            if bytes >= bytes_max {
                break;
            }
        }
        self.wanted_bytes = wanted.capacity() * size_of::<Wanted>();
        let (memory, held_bytes) = (memory.clone(), self.gathered.held_bytes());
        Need::Events { part: Arc::clone(part), wanted, bytes_max, memory, held_bytes }
    }

    fn positions(&self) -> Range<usize> {
        self.part.position_of(self.from)..self.part.position_of(self.through + 1)
    }

    /// Whether the group has few watchers, and they watch few of the changes.
    fn is_quiet(&self, watchers: &Watchers, group: Group) -> bool {
        let changes = self.positions().len();
        let watched = |slot| self.part.within(watchers.watched(slot)).len();
        self.part.is_sorted()
            && group.len() * SEARCH_WORK <= changes.min(WORK_MAX)
            && watchers.members(group).map(watched).sum::<usize>() <= changes / 4
    }

    /// Matches by looking up each change among the watchers, and lowers `through` if that is too
    /// much for one step. Returns false if it has given up within a revision.
    fn look_up_changes(&mut self, watchers: &Watchers, group: Group) -> bool {
        let (positions, part) = (self.positions(), &*self.part);
        let (mut work, mut bytes) = (0, 0);
        for at in positions {
            let revision = part.revision(at);
            let is_enough = work >= WORK_MAX || bytes >= MATCHED_BYTES_MAX;
            if is_enough && part.revision(at - 1) < revision {
                self.through = revision - 1;
                break;
            }
            let work_before = work;
            watchers.find(group, part.key(at), |slot, watcher| {
                if passes_filter(part, watcher, at) {
                    add(self.matched.entry(slot).or_default(), at);
                }
                work += 1;
                work < REVISION_WORK_MAX
            });
            if work > work_before {
                bytes += part.row_bytes(at);
            }
            work += 1;
            if work >= REVISION_WORK_MAX {
                self.through = revision;
                return false;
            }
        }
        true
    }

    /// Matches by letting the next watchers search the part.
    fn search(&mut self, watchers: &Watchers) {
        let (positions, part) = (self.positions(), &*self.part);
        let mut work = 0;
        while work < WORK_MAX
            && let Some(slot) = self.unmatched.pop_first()
        {
            let watched = watchers.watched(slot);
            let within = part.within(watched);
            work += SEARCH_WORK + within.len().min(positions.len());
            // The part may be far larger than the revisions that are delivered.
            let mut found: Vec<usize> = if within.len() < positions.len() {
                within.iter().copied().filter(|at| positions.contains(at)).collect()
            } else {
                positions.clone().filter(|at| watched.contains(part.key(*at))).collect()
            };
            found.sort_unstable();
            for at in found.into_iter().filter(|at| passes_filter(part, watchers.get(slot), *at)) {
                add(self.matched.entry(slot).or_default(), at);
            }
        }
    }
}

/// Holds a run with these events beside the gathered ones. Fails with the size that had no room.
fn hold(
    memory: &Memory,
    gathered: &Gathered,
    run: &Arc<Run>,
    events: Range<usize>,
) -> Result<HeldRun, usize> {
    let hold = |run: &Arc<Run>| memory.hold(run, gathered.held_bytes());
    let held = gathered.held(run).cloned().or_else(|| hold(run)).or_else(|| {
        let is_small = run.byte_length(events.clone()) < COPIED_BYTES_MAX;
        if is_small { hold(&Arc::new(run.copy_of(events))) } else { None }
    });
    held.ok_or(run.buffer().len())
}

fn passes_filter(part: &Part, watcher: &Watcher, at: usize) -> bool {
    if part.version_id(at).tombstone { !watcher.no_delete } else { !watcher.no_put }
}

fn add(positions: &mut Positions, at: usize) {
    match positions.back_mut() {
        Some(last) if last.end == at => last.end += 1,
        _ => positions.push_back(at..at + 1),
    }
}

fn wanted(part: &Part, watcher: &Watcher, at: usize) -> Wanted {
    let is_plain = part.revision(at) < watcher.prev_kv_from;
    Wanted { at, form: if is_plain { Form::Plain } else { Form::WithPrevKv } }
}

fn all_wanted(
    part: &Part,
    watcher: &Watcher,
    positions: &Positions,
) -> impl Iterator<Item = Wanted> {
    positions.iter().cloned().flatten().map(move |at| wanted(part, watcher, at))
}
