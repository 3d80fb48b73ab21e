//! Finds the members that need a step, without scanning the idle ones.
//!
//! Members with events wait in a queue, and deadlines are kept in a heap. Nearly every step
//! postpones a member's deadline, and removing the member's old entry from the heap would need a
//! search. So the old entry stays. When that entry reaches the top of the heap, the schedule
//! inserts it again with the current deadline. A follower thus costs one heap operation for each
//! election timeout, instead of one for each heartbeat.
//!
//! For example, a follower with a timeout of 1,000 ms receives a heartbeat every 100 ms:
//!
//! ```text
//! time     event                         deadline   entry in the heap
//! 0 ms     heartbeat                     1,000      1,000 (inserted)
//! 100 ms   heartbeat                     1,100      1,000
//! ...
//! 900 ms   heartbeat                     1,900      1,000
//! later    the entry reaches the top     1,900      1,900 (inserted again; no step)
//! ```
//!
//! If a deadline becomes earlier, the schedule inserts a second entry at once, and skips the old
//! entry when that reaches the top.
//!
//! Invariants:
//! 1. A member is in the queue at most once.
//! 2. Each member with a deadline has an entry in the heap that is not later than that deadline.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use super::table::Key;

/// The deadline of a member that has none.
const NEVER: u64 = u64::MAX;

/// The queue and the deadlines of a thread's members. Times are monotonic microseconds.
#[derive(Default)]
pub(super) struct Schedule {
    queue: VecDeque<Key>,
    heap: BinaryHeap<Reverse<(u64, Key)>>,
    /// The state of each member, indexed by its key.
    timings: Vec<Timing>,
}

/// The scheduling state of one member.
#[derive(Clone, Copy)]
struct Timing {
    is_queued: bool,
    /// The member's current deadline.
    due_us: u64,
    /// The time of the member's valid entry in the heap, which is at most `due_us`. Any other entry
    /// of the member is stale, and is skipped.
    armed_us: u64,
}

impl Schedule {
    fn timing(&mut self, key: Key) -> &mut Timing {
        if key >= self.timings.len() {
            self.timings
                .resize(key + 1, Timing { is_queued: false, due_us: NEVER, armed_us: NEVER });
        }
        &mut self.timings[key]
    }

    pub(super) fn enqueue(&mut self, key: Key) {
        if !std::mem::replace(&mut self.timing(key).is_queued, true) {
            self.queue.push_back(key);
        }
    }

    pub(super) fn is_queued(&self, key: Key) -> bool {
        self.timings.get(key).is_some_and(|timing| timing.is_queued)
    }

    pub(super) fn queued(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn pop_queued(&mut self) -> Option<Key> {
        let key = self.queue.pop_front()?;
        self.timings[key].is_queued = false;
        Some(key)
    }

    /// Replaces the member's deadline. The heap changes only if the new deadline is earlier than
    /// the member's valid entry (invariant 2).
    pub(super) fn set_deadline(&mut self, key: Key, due_us: u64) {
        let timing = self.timing(key);
        timing.due_us = due_us;
        if due_us < timing.armed_us {
            timing.armed_us = due_us;
            self.heap.push(Reverse((due_us, key)));
        }
    }

    pub(super) fn clear_deadline(&mut self, key: Key) {
        self.set_deadline(key, NEVER);
    }

    /// Returns a member whose deadline has come, and clears that deadline.
    pub(super) fn pop_due(&mut self, now_us: u64) -> Option<Key> {
        while self.next_us() <= now_us {
            let Reverse((armed_us, key)) = self.heap.pop()?;
            let timing = &mut self.timings[key];
            if timing.armed_us != armed_us {
                continue;
            }
            timing.armed_us = NEVER;
            let due_us = std::mem::replace(&mut timing.due_us, NEVER);
            if due_us <= now_us {
                return Some(key);
            }
            self.set_deadline(key, due_us);
        }
        None
    }

    /// Replaces or drops the outdated entries at the top of the heap whose time is before
    /// `until_us`. Each of them would otherwise wake the thread although no member is due.
    pub(super) fn renew_before(&mut self, until_us: u64) {
        while let Some(&Reverse((armed_us, key))) = self.heap.peek() {
            let Timing { due_us, armed_us: valid_us, .. } = self.timings[key];
            if armed_us >= until_us || (armed_us == valid_us && armed_us == due_us) {
                return;
            }
            self.heap.pop();
            if armed_us == valid_us {
                self.timings[key].armed_us = NEVER;
                self.set_deadline(key, due_us);
            }
        }
    }

    /// A lower bound of all deadlines.
    pub(super) fn next_us(&self) -> u64 {
        self.heap.peek().map_or(NEVER, |Reverse((armed_us, _))| *armed_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due(schedule: &mut Schedule, now_us: u64) -> Vec<Key> {
        std::iter::from_fn(|| schedule.pop_due(now_us)).collect()
    }

    #[test]
    fn a_member_is_queued_once_and_in_order() {
        let mut schedule = Schedule::default();
        [3, 1, 3].into_iter().for_each(|key| schedule.enqueue(key));
        assert_eq!(schedule.pop_queued(), Some(3));
        schedule.enqueue(3);
        assert_eq!(std::iter::from_fn(|| schedule.pop_queued()).collect::<Vec<_>>(), [1, 3]);
    }

    #[test]
    fn only_the_last_deadline_of_a_member_counts() {
        let mut schedule = Schedule::default();
        for (key, due_us) in [(0, 10), (0, 30), (1, 40), (1, 20), (2, 5)] {
            schedule.set_deadline(key, due_us);
        }
        schedule.clear_deadline(2);
        assert_eq!(due(&mut schedule, 19), [0; 0]);
        assert_eq!(due(&mut schedule, 20), [1]);
        assert_eq!(due(&mut schedule, 100), [0]);
        assert_eq!(schedule.next_us(), NEVER);
    }

    #[test]
    fn a_postponed_deadline_does_not_wake_the_thread() {
        let mut schedule = Schedule::default();
        for (key, due_us) in [(0, 10), (0, 300), (1, 50)] {
            schedule.set_deadline(key, due_us);
        }
        schedule.renew_before(100);
        assert_eq!(schedule.next_us(), 50);
        assert_eq!(due(&mut schedule, 300), [1, 0]);
    }
}
