//! The cluster time, which a leader stamps on entries.
//!
//! It never falls, since sessions expire by it. It advances towards the wall clock at 7/8 to 9/8 of
//! the monotonic clock's pace. A wrong wall clock thus neither ends sessions at once nor stops the
//! time.

use super::Now;

/// A member's estimate of the cluster time.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClusterTime {
    /// The highest time stamped on an entry, in milliseconds since the Unix epoch.
    latest_ms: u64,
    /// The cluster time (milliseconds) and monotonic time (microseconds) from which later times are
    /// calculated. `None` before this process sees an entry; its first one may have any time.
    anchor: Option<(u64, u64)>,
}

/// How long an anchor is used: long compared with what rounding to milliseconds loses.
const ANCHOR_LIFETIME_US: u64 = 1_000_000;

impl ClusterTime {
    pub(super) fn new(latest_ms: u64) -> ClusterTime {
        ClusterTime { latest_ms, anchor: None }
    }

    /// Records an entry's time. Sets a new anchor if the old one has expired or lags that time.
    pub(super) fn observe(&mut self, time_ms: u64, now: Now) {
        self.latest_ms = self.latest_ms.max(time_ms);
        let is_over = |(then_ms, at_us): (u64, u64)| {
            at_us + ANCHOR_LIFETIME_US <= now.monotonic_us
                || then_ms + 9 * eighth_ms(at_us, now) < self.latest_ms
        };
        if self.anchor.is_none_or(is_over) {
            self.anchor = Some((self.latest_ms, now.monotonic_us));
        }
    }

    /// The time for a new entry: the wall clock, limited by the allowed pace.
    pub(super) fn next(&mut self, now: Now) -> u64 {
        let time_ms = match self.anchor {
            None => now.wall_ms,
            Some((then_ms, at_us)) => {
                let eighth_ms = eighth_ms(at_us, now);
                now.wall_ms.clamp(then_ms + 7 * eighth_ms, then_ms + 9 * eighth_ms)
            }
        };
        self.observe(time_ms, now);
        self.latest_ms
    }
}

/// An eighth of the time since `since_us`, in milliseconds.
fn eighth_ms(since_us: u64, now: Now) -> u64 {
    (now.monotonic_us - since_us) / 8_000
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn pass(time: &mut ClusterTime, now: &mut Now, off_ms: i64) -> u64 {
        let before = time.latest_ms;
        for _ in 0..10_000 {
            now.monotonic_us += 100;
            now.wall_ms =
                (1_000 * HOUR_MS + now.monotonic_us / 1_000).saturating_add_signed(off_ms);
            let stamped = time.next(*now);
            assert!(before <= stamped && stamped == time.latest_ms, "it never falls");
        }
        time.latest_ms - before
    }

    #[test]
    fn cluster_time_advances_at_the_monotonic_rate() {
        let (mut time, mut now) = (ClusterTime::new(0), Now::default());
        pass(&mut time, &mut now, 0);
        assert!(time.latest_ms > 999 * HOUR_MS, "the first entry's time may be any");
        assert!((995..=1_005).contains(&pass(&mut time, &mut now, 0)));
        for off_ms in [HOUR_MS as i64, i64::MAX] {
            assert!((1_100..=1_260).contains(&pass(&mut time, &mut now, off_ms)), "ahead");
        }
        assert!((600..=880).contains(&pass(&mut time, &mut now, -(HOUR_MS as i64))), "behind");
        time.observe(2_000 * HOUR_MS, now);
        assert!((860..=1_005).contains(&(pass(&mut time, &mut now, 0))), "it does not stand still");
    }
}
