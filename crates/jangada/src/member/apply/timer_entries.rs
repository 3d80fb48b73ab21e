//! Decides when a leader appends an entry for its state machine's timer.
//!
//! A timer must fire at the same place in the log on all members, and only an entry has such a
//! place. So the leader appends one when the cluster time reaches the timer. The entry says nothing
//! but its time. Each member then fires the timer that is due in its own state, if one still is:
//!
//! ```text
//! entry  time   command             next timer afterwards
//! 7      12:00  lease job 1         12:05, expire job 1
//! 8      12:05  job 1 is done       none
//! 9      12:05  (for the timer)     none; nothing fires
//! ```
//!
//! A second entry for one timer is therefore harmless, and a new leader need not know what its
//! predecessor has appended.

use jangada_raft::Index;

use super::applier::Progress;
use crate::machine::NextTimer;
use crate::member::Options;

/// How often the same timer may be due again right after it has fired. A state machine may do a
/// large job in parts, but one that forgets to remove its timer would fill the log.
const REPEATS_MAX: u32 = 1_000;

/// For how many election timeouts a leader sleeps at most. The cluster time may jump forward.
const SLEEP_TIMEOUTS_MAX: u64 = 2;

/// The entries that this member has submitted for timers. Times are monotonic microseconds.
#[derive(Debug)]
pub(in crate::member) struct TimerEntries {
    election_timeout_us: u64,
    last: Option<Submitted>,
    /// How often in a row an entry was submitted for the timer in `last`.
    repeats: u32,
}

#[derive(Clone, Copy, Debug)]
struct Submitted {
    timer: NextTimer,
    at_us: u64,
    /// The last entry for a timer that had been applied by then.
    after: Index,
}

impl TimerEntries {
    pub(in crate::member) fn new(options: &Options) -> TimerEntries {
        TimerEntries { election_timeout_us: options.election_timeout_us, last: None, repeats: 0 }
    }

    /// When an entry may be due. `time_ms` is the cluster time at `now_us`.
    pub(super) fn next_us(&self, progress: &Progress, time_ms: u64, now_us: u64) -> Option<u64> {
        let timer = progress.next_timer?;
        let left_us = timer.time_ms.saturating_sub(time_ms).saturating_mul(1000);
        let due_us = now_us + left_us.min(SLEEP_TIMEOUTS_MAX * self.election_timeout_us);
        let Some(last) = self.last else { return Some(due_us) };

        // One entry is in flight at a time. If it is lost or refused, the next follows a timeout.
        let is_in_flight = last.after == progress.last_timer;
        let is_stuck = last.timer == timer && self.repeats >= REPEATS_MAX;
        let pause_us = if is_in_flight || is_stuck { self.election_timeout_us } else { 0 };
        Some(due_us.max(last.at_us + pause_us))
    }

    /// Returns whether an entry must be submitted now, and counts it as submitted.
    pub(super) fn take_due(&mut self, progress: &Progress, time_ms: u64, now_us: u64) -> bool {
        let is_due = self.next_us(progress, time_ms, now_us) == Some(now_us);
        let Some(timer) = progress.next_timer.filter(|_| is_due) else { return false };

        let is_repeat = self.last.is_some_and(|last| last.timer == timer);
        self.repeats = if is_repeat { self.repeats.saturating_add(1) } else { 0 };
        if self.repeats == REPEATS_MAX {
            tracing::warn!(
                time_ms = timer.time_ms,
                "the state machine's timer is still due after it has fired, and now fires only once \
                 in each election timeout; let its command remove or postpone the timer"
            );
        }
        self.last = Some(Submitted { timer, at_us: now_us, after: progress.last_timer });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(time_ms: u64, last_timer: u64) -> Progress {
        let next_timer = Some(NextTimer { time_ms, version: 1, id: 0 });
        Progress { next_timer, last_timer: Index(last_timer), ..Progress::default() }
    }

    #[test]
    fn one_entry_is_submitted_when_the_timer_is_due_and_another_only_after_a_timeout() {
        let mut entries = TimerEntries::new(&Options::default());
        assert_eq!(entries.next_us(&progress(500, 0), 400, 7), Some(100_007));
        assert!(!entries.take_due(&progress(500, 0), 499, 99_007));
        assert!(entries.take_due(&progress(500, 0), 500, 100_007));
        assert!(!entries.take_due(&progress(500, 0), 600, 200_007));
        assert!(entries.take_due(&progress(500, 0), 1500, 1_100_007));
    }

    #[test]
    fn a_timer_that_stays_due_is_slowed_down_but_the_next_one_is_not() {
        let mut entries = TimerEntries::new(&Options::default());
        let fired = (0..5_000).take_while(|applied| entries.take_due(&progress(1, *applied), 2, 9));
        assert_eq!(fired.count(), REPEATS_MAX as usize + 1);
        assert!(entries.take_due(&progress(2, 5_000), 2, 9));
    }
}
