//! The cluster's time, as a member knows it.
//!
//! All members must agree on when a token expires, although their wall clocks may differ. So they
//! follow the time that the leader stamps on entries, and advance it by their monotonic clocks in
//! between. An entry may be old when it arrives, so a member also requests the leader's time.
//!
//! Invariants:
//! 1. Only the leader's wall clock counts.
//! 2. Only an entry that this member stamped as leader sets the time back, and only as far as the
//!    previous reading allows.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;

/// The tag of the leader call that asks for the cluster's time (`docs/internals/wire-format.md`).
pub(super) const TAG_TIME: u8 = 3;

/// That call, which consists only of its tag.
pub(super) const QUESTION: &[u8] = &[TAG_TIME];

/// Encodes the leader's response: milliseconds since the Unix epoch.
pub(super) fn encode(time_ms: u64) -> Bytes {
    Bytes::copy_from_slice(&time_ms.to_le_bytes())
}

/// Decodes the leader's response; `None` if it is malformed.
pub(super) fn decode(bytes: &[u8]) -> Option<u64> {
    i64::from_le_bytes(bytes.try_into().ok()?).try_into().ok()
}

/// The time of the last applied entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryTime {
    /// Milliseconds since the Unix epoch.
    pub(super) ms: u64,
    /// Whether this member stamped the entry as the current leader.
    pub(super) is_own: bool,
}

#[derive(Debug, Default)]
pub(super) struct ClusterClock {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// A cluster time in Unix milliseconds, from which the current time is extrapolated.
    anchor_ms: u64,
    /// The local clock at the moment of `anchor_ms`.
    anchor_at: Duration,
    /// The time of the last entry seen.
    entry_ms: u64,
    /// The local clock at the last reading.
    read_at: Duration,
    /// False while the only source is an entry of unknown age.
    is_known: bool,
}

impl ClusterClock {
    /// Returns Unix milliseconds. Must be called regularly: an entry counts from the first call
    /// that sees it.
    pub(super) fn time_ms(&self, entry: EntryTime, now: Duration) -> u64 {
        let mut state = self.state();
        let after = |time_ms: u64, then: Duration| {
            let since = now.saturating_sub(then).as_millis();
            time_ms.saturating_add(u64::try_from(since).unwrap_or(u64::MAX))
        };
        let mut time_ms = after(state.anchor_ms, state.anchor_at);
        if state.entry_ms < entry.ms {
            let latest_ms = if entry.is_own { after(entry.ms, state.read_at) } else { u64::MAX };
            time_ms = time_ms.clamp(entry.ms, latest_ms);
            state.entry_ms = entry.ms;
            state.anchor_ms = time_ms;
            state.anchor_at = now;
        }
        state.read_at = now;
        time_ms
    }

    /// Sets the time that the leader has returned.
    pub(super) fn set(&self, time_ms: u64, now: Duration) {
        let mut state = self.state();
        state.anchor_ms = time_ms;
        state.anchor_at = now;
        state.is_known = true;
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
    fn cluster_time_advances_between_entries() {
        let clock = ClusterClock::default();
        assert_eq!(at(&clock, 1_000_000, false, 10), 1_000_000);
        assert_eq!(at(&clock, 1_000_000, false, 60), 1_000_050);
        assert_eq!(at(&clock, 1_000_100, false, 70), 1_000_100);
        assert_eq!(at(&clock, 1_000_100, false, 100), 1_000_130);
        assert_eq!(at(&clock, 1_000_110, true, 110), 1_000_120, "the leader's own stamps count");
    }

    #[test]
    fn an_entry_read_late_does_not_set_the_time_back() {
        let clock = ClusterClock::default();
        assert_eq!(at(&clock, 1_000_000, true, 0), 1_000_000);
        assert_eq!(at(&clock, 1_000_100, true, 7_000), 1_007_000);
        assert_eq!(at(&clock, 1_000_100, true, 7_500), 1_007_500);
        assert_eq!(at(&clock, 1_000_200, true, 7_600), 1_000_300, "stamped after the last reading");
    }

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
