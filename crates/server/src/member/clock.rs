//! The cluster's time, as a member knows it.
//!
//! Between the leader's stamped entries, a member continues by its own clock. An entry may be old
//! when it arrives, so the member also requests the leader's time, before the first use and
//! periodically.
//!
//! Invariants:
//! 1. Members' wall clocks are never compared: only the leader's time counts.
//! 2. Only an entry that this member has stamped as the leader sets the time back, and never below
//!    what the entry allows: it was applied after the previous reading.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The time of the last applied entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryTime {
    /// Milliseconds since the Unix epoch.
    pub(super) ms: u64,
    /// Whether this member has stamped it as the current leader.
    pub(super) is_own: bool,
}

#[derive(Debug, Default)]
pub(super) struct ClusterClock {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// A cluster time, and the member's own clock at that moment.
    anchor: (u64, Duration),
    /// The time of the last entry seen.
    entry_ms: u64,
    /// The member's own clock at the last reading.
    read_at: Duration,
    /// Whether the time is known better than from an entry of unknown age.
    is_known: bool,
}

impl ClusterClock {
    /// Returns milliseconds since the Unix epoch. Must be called regularly: until the leader's time
    /// is known, an entry counts from the first call that sees it.
    pub(super) fn time_ms(&self, entry: EntryTime, now: Duration) -> u64 {
        let mut state = self.state();
        let after = |time_ms: u64, then: Duration| {
            let since = now.saturating_sub(then).as_millis();
            time_ms.saturating_add(u64::try_from(since).unwrap_or(u64::MAX))
        };
        let mut time_ms = after(state.anchor.0, state.anchor.1);
        if state.entry_ms < entry.ms {
            let latest_ms = if entry.is_own { after(entry.ms, state.read_at) } else { u64::MAX };
            time_ms = time_ms.clamp(entry.ms, latest_ms);
            (state.entry_ms, state.anchor) = (entry.ms, (time_ms, now));
        }
        state.read_at = now;
        time_ms
    }

    /// Sets the time that the leader has returned.
    pub(super) fn set(&self, time_ms: u64, now: Duration) {
        let mut state = self.state();
        (state.anchor, state.is_known) = ((time_ms, now), true);
    }

    /// Falls back to the entries' times, because the leader does not return its time.
    pub(super) fn rely_on_entries(&self) {
        self.state().is_known = true;
    }

    pub(super) fn is_known(&self) -> bool {
        self.state().is_known
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(clock: &ClusterClock, entry_ms: u64, is_own: bool, ms: u64) -> u64 {
        clock.time_ms(EntryTime { ms: entry_ms, is_own }, Duration::from_millis(ms))
    }

    #[test]
    fn time_goes_on_between_entries() {
        let clock = ClusterClock::default();
        assert_eq!(at(&clock, 1_000_000, false, 10), 1_000_000);
        assert_eq!(at(&clock, 1_000_000, false, 60), 1_000_050);
        assert_eq!(at(&clock, 1_000_100, false, 70), 1_000_100);
        assert_eq!(at(&clock, 1_000_100, false, 100), 1_000_130);
        assert_eq!(at(&clock, 1_000_110, true, 110), 1_000_120, "the leader's own stamps count");
    }

    /// A leader stamps an entry, and its process is paused before the clock is read again.
    #[test]
    fn an_entry_read_late_does_not_set_the_time_back() {
        let clock = ClusterClock::default();
        assert_eq!(at(&clock, 1_000_000, true, 0), 1_000_000);
        assert_eq!(at(&clock, 1_000_100, true, 7_000), 1_007_000);
        assert_eq!(at(&clock, 1_000_100, true, 7_500), 1_007_500);
        assert_eq!(at(&clock, 1_000_200, true, 7_600), 1_000_300, "stamped after the last reading");
    }

    /// A member that was disconnected applies entries that were stamped long ago.
    #[test]
    fn an_old_entry_does_not_set_the_time_back() {
        let clock = ClusterClock::default();
        assert_eq!(at(&clock, 1_000_000, false, 0), 1_000_000);
        assert!(!clock.is_known(), "the entry may be as old as a restart");
        clock.set(1_600_000, Duration::from_millis(50));
        assert!(clock.is_known());
        assert_eq!(at(&clock, 1_000_500, false, 150), 1_600_100);
        assert_eq!(at(&clock, 1_600_300, false, 160), 1_600_300, "a new one is later than known");
        clock.set(1_600_200, Duration::from_millis(200));
        assert_eq!(at(&clock, 1_600_300, false, 210), 1_600_210, "what the leader says counts");
    }
}
