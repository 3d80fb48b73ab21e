//! Latencies, in microseconds.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

/// The longest latency that is recorded. Longer ones count as this.
const LONGEST_US: u64 = 600_000_000;
/// The histogram's significant digits. With three, its error is below a thousandth.
const DIGITS: u8 = 3;

/// Collects latencies.
#[derive(Clone, Debug)]
pub struct Recorder {
    histogram: Histogram<u64>,
}

impl Default for Recorder {
    fn default() -> Recorder {
        let histogram = Histogram::new_with_max(LONGEST_US, DIGITS)
            .expect("the bounds are ones the histogram allows");
        Recorder { histogram }
    }
}

impl Recorder {
    /// Records a latency.
    pub fn record(&mut self, time: Duration) {
        let microseconds = u64::try_from(time.as_micros()).unwrap_or(LONGEST_US);
        self.histogram.saturating_record(microseconds);
    }

    /// Returns each recorded latency in microseconds with its count, and forgets them.
    pub(crate) fn take_counts(&mut self) -> Vec<(u64, u64)> {
        let recorded = self.histogram.iter_recorded();
        let counts =
            recorded.map(|bucket| (bucket.value_iterated_to(), bucket.count_at_value())).collect();
        self.histogram.reset();
        counts
    }

    /// Records the result of [`Recorder::take_counts`], usually that of another process.
    pub(crate) fn add_counts(&mut self, counts: &[(u64, u64)]) {
        for (microseconds, count) in counts {
            self.histogram.saturating_record_n(*microseconds, *count);
        }
    }

    /// The distribution of the recorded latencies.
    #[must_use]
    pub fn latency(&self) -> Latency {
        let at = |quantile| self.histogram.value_at_quantile(quantile);
        Latency {
            count: self.histogram.len(),
            mean_us: self.histogram.mean(),
            p50_us: at(0.5),
            p90_us: at(0.9),
            p99_us: at(0.99),
            p999_us: at(0.999),
            max_us: self.histogram.max(),
        }
    }
}

/// A distribution of latencies, in microseconds.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Latency {
    /// The number of recorded latencies.
    pub count: u64,
    /// The mean.
    pub mean_us: f64,
    /// The median.
    pub p50_us: u64,
    /// The 90th percentile.
    pub p90_us: u64,
    /// The 99th percentile.
    pub p99_us: u64,
    /// The 99.9th percentile.
    pub p999_us: u64,
    /// The maximum.
    pub max_us: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_of_known_times() {
        let mut recorder = Recorder::default();
        for milliseconds in 1..=100 {
            recorder.record(Duration::from_millis(milliseconds));
        }
        recorder.record(Duration::from_secs(100_000));
        let latency = recorder.latency();
        let near = |value: u64, expect: u64| value.abs_diff(expect) * 500 <= expect;
        assert_eq!(latency.count, 101);
        assert!(near(latency.p50_us, 51_000), "{latency:?}");
        assert!(near(latency.p99_us, 100_000), "{latency:?}");
        assert!(near(latency.max_us, LONGEST_US), "{latency:?}");
    }

    #[test]
    fn counts_move_to_another_recorder_with_their_distribution() {
        let (mut one, mut other) = (Recorder::default(), Recorder::default());
        for milliseconds in [1, 1, 1, 20, 300] {
            one.record(Duration::from_millis(milliseconds));
        }
        let latency = one.latency();
        other.add_counts(&one.take_counts());
        assert_eq!((one.latency().count, other.latency()), (0, latency));
    }
}
