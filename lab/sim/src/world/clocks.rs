//! A member's clocks: a wall clock that may be wrong, and a monotonic clock that may drift.
//!
//! 1. The monotonic clock never decreases while a process runs.

use jangada::driver::Now;

/// The Unix time at time 0. Any plausible value will do.
const WALL_MS: u64 = 1_767_225_600_000;

/// Clock rates are in parts per million.
const MILLION: u64 = 1_000_000;

/// The two clocks of a host. Each method takes the simulated time, in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Clocks {
    /// The simulated time of the last adjustment, and what the monotonic clock showed then. During
    /// a suspension, that time is its end.
    base_us: u64,
    base_monotonic_us: u64,
    /// Microseconds of the monotonic clock in a simulated second.
    pace: u64,
    wall_offset_ms: i64,
    /// Whether the next start mends the wall clock.
    is_wrong_since_start: bool,
}

impl Default for Clocks {
    fn default() -> Clocks {
        Clocks {
            base_us: 0,
            base_monotonic_us: 0,
            pace: MILLION,
            wall_offset_ms: 0,
            is_wrong_since_start: false,
        }
    }
}

impl Clocks {
    /// What a right wall clock shows, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn true_ms(now_us: u64) -> u64 {
        WALL_MS + now_us / 1000
    }

    /// By how many milliseconds the wall clock is ahead.
    #[must_use]
    pub fn wall_offset_ms(&self) -> i64 {
        self.wall_offset_ms
    }

    /// What both clocks show.
    #[must_use]
    pub fn now(&self, now_us: u64) -> Now {
        let wall_ms = Clocks::true_ms(now_us).saturating_add_signed(self.wall_offset_ms);
        Now { monotonic_us: self.monotonic_us(now_us), wall_ms }
    }

    /// The simulated time at which the monotonic clock shows this, at least `now_us`.
    #[must_use]
    pub fn when(&self, monotonic_us: u64, now_us: u64) -> u64 {
        let ahead = monotonic_us.saturating_sub(self.base_monotonic_us);
        let elapsed = u128::from(ahead) * u128::from(MILLION);
        let elapsed = elapsed.div_ceil(u128::from(self.pace));
        self.base_us.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX)).max(now_us)
    }

    /// Starts the host. Its monotonic clock begins at any value.
    pub fn start(&mut self, now_us: u64, base_monotonic_us: u64) {
        (self.base_us, self.base_monotonic_us) = (now_us, base_monotonic_us);
    }

    /// Sets the rate of the monotonic clock. `pace` is in microseconds per simulated second.
    pub fn drift(&mut self, now_us: u64, pace: u64) {
        self.start(now_us.max(self.base_us), self.monotonic_us(now_us));
        self.pace = pace;
    }

    /// Sets the error of the wall clock.
    pub fn jump(&mut self, offset_ms: i64) {
        self.wall_offset_ms = offset_ms;
    }

    /// Sets the error of the wall clock until the next start. `None` only mends the last such
    /// error.
    pub fn set_at_start(&mut self, offset_ms: Option<i64>) {
        let was_wrong = std::mem::replace(&mut self.is_wrong_since_start, offset_ms.is_some());
        if was_wrong || offset_ms.is_some() {
            self.jump(offset_ms.unwrap_or(0));
        }
    }

    /// Stops the monotonic clock until `until_us`. The wall clock runs on.
    pub fn suspend(&mut self, now_us: u64, until_us: u64) {
        self.start(until_us, self.monotonic_us(now_us));
    }

    /// Ends a suspension early.
    pub fn resume(&mut self, now_us: u64) {
        self.base_us = self.base_us.min(now_us);
    }

    fn monotonic_us(&self, now_us: u64) -> u64 {
        let elapsed = now_us.saturating_sub(self.base_us);
        if self.pace == MILLION {
            return self.base_monotonic_us + elapsed;
        }
        let advanced_us = u128::from(elapsed) * u128::from(self.pace) / u128::from(MILLION);
        self.base_monotonic_us
            + u64::try_from(advanced_us).expect("a run is shorter than 500,000 years")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_drifts_never_goes_back_and_its_timers_follow() {
        let mut clocks = Clocks::default();
        clocks.start(1_000, 77);
        let mut last = clocks.now(1_000).monotonic_us;
        assert_eq!(last, 77);
        for (turn, pace) in [950_000, 1_050_000, 1_000_000, 970_001].into_iter().enumerate() {
            let now_us = 10_000_003 * (turn as u64 + 1);
            clocks.drift(now_us, pace);
            let monotonic_us = clocks.now(now_us).monotonic_us;
            assert!(last <= monotonic_us, "clocks invariant 1");
            for after in [0, 1, 999_999, 3_000_000] {
                let due = clocks.when(monotonic_us + after, now_us);
                assert!(now_us <= due && monotonic_us + after <= clocks.now(due).monotonic_us);
                assert!(due <= now_us + after * 1_000_000 / pace + 1, "not later than needed");
            }
            last = clocks.now(now_us + 5).monotonic_us;
        }
        assert_eq!(clocks.when(0, 60_000_000), 60_000_000, "what is past is due");
    }
}
