//! Finds a leader that works, but much more slowly than one of its followers would.
//!
//! There is no limit for a round trip or a sync. Members are compared with each other, so nothing
//! moves when all are slow:
//!
//! - A follower compares its usual round trips to the leader and to a quorum without the leader.
//!   That shows a lack of CPU as well as a slow network. But a leader under load answers late too,
//!   and so would its successor, so such a leader ignores the follower's report.
//! - A leader compares each of its writes with the time in which the others commit those entries.
//!
//! `priority.rs` then decides whether the leader may give way, and to whom.

/// One time is clearly longer than another if it exceeds this multiple of it, plus a margin.
const SLOW_FACTOR: u64 = 4;

/// That margin is this fraction of the election timeout, by default 31 ms.
const MARGIN_PARTS: u64 = 32;

/// A disk is slow after so many slow writes in a row, over at least as many election timeouts.
const SLOW_WRITES: u64 = 3;

/// What a request costs a leader at most: a command or a batch of reads, and its bytes on a link
/// of 100 Mbit/s.
const REQUEST_US: u64 = 100;
const BYTES_PER_US: u64 = 10;

/// A leader is under load if its requests may take this fraction of its time.
const LOAD_PARTS: u64 = 10;

/// For how many election timeouts a load can still show in the followers' round trips.
const LOAD_MEMORY_TIMEOUTS: u64 = 5;

/// What a member knows about the speed of its leader. Times are monotonic microseconds.
#[derive(Debug, Default)]
pub(in crate::member) struct Slowness {
    election_timeout_us: u64,
    /// On a follower: when it compares its round trips next.
    compare_us: u64,
    /// The estimated cost of the requests in this election timeout.
    load_us: u64,
    loaded_until_us: u64,
    /// How old the write in flight was when the other voters had committed its entries.
    others_us: Option<u64>,
    /// Since when all writes have been slow, and how many they are.
    slow_writes: Option<(u64, u64)>,
}

impl Slowness {
    pub(in crate::member) fn new(election_timeout_us: u64) -> Slowness {
        Slowness { election_timeout_us, ..Slowness::default() }
    }

    pub(in crate::member) fn leadership_changed(&mut self) {
        *self = Slowness::new(self.election_timeout_us);
    }

    pub(super) fn is_clearly_longer(&self, time_us: u64, other_us: u64) -> bool {
        time_us >= SLOW_FACTOR * other_us + self.election_timeout_us / MARGIN_PARTS
    }

    /// On a follower: returns true once in each election timeout.
    pub(super) fn take_turn(&mut self, now_us: u64) -> bool {
        let is_due = self.compare_us <= now_us;
        if is_due {
            self.compare_us = now_us + self.election_timeout_us;
        }
        is_due
    }

    pub(in crate::member) fn count_requests(&mut self, count: u64, bytes: u64) {
        self.load_us += count * REQUEST_US + bytes / BYTES_PER_US;
    }

    /// On a leader: ends an election timeout of counting requests.
    pub(super) fn weigh_load(&mut self, now_us: u64) {
        if std::mem::take(&mut self.load_us) >= self.election_timeout_us / LOAD_PARTS {
            self.loaded_until_us = now_us + LOAD_MEMORY_TIMEOUTS * self.election_timeout_us;
        }
    }

    pub(super) fn is_loaded(&self, now_us: u64) -> bool {
        now_us < self.loaded_until_us
    }

    /// Notes that the others have committed what this leader has been writing for `age_us`.
    pub(in crate::member) fn overtaken(&mut self, age_us: u64) {
        self.others_us.get_or_insert(age_us);
    }

    /// Records a leader's write of entries. Returns the others' time, if this disk is slow.
    pub(super) fn entries_written(&mut self, took_us: u64, now_us: u64) -> Option<u64> {
        let others_us = self.others_us.take();
        if !others_us.is_some_and(|others_us| self.is_clearly_longer(took_us, others_us)) {
            self.slow_writes = None;
            return None;
        }
        let (since_us, count) = self.slow_writes.get_or_insert((now_us.saturating_sub(took_us), 0));
        *count += 1;
        let has_lasted = *since_us + SLOW_WRITES * self.election_timeout_us <= now_us;
        others_us.filter(|_| *count >= SLOW_WRITES && has_lasted)
    }
}
