//! Counters, gauges and histograms. An update takes one or two relaxed atomic operations.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// A number that only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

/// A number that rises and falls.
#[derive(Debug, Default)]
pub struct Gauge(AtomicI64);

/// A histogram of durations.
#[derive(Debug)]
pub struct Histogram {
    /// The upper bound of each bucket, in nanoseconds.
    bounds: Box<[u64]>,
    /// The observations per bucket. The last bucket has no bound.
    counts: Box<[AtomicU64]>,
    /// The sum of all observations, in nanoseconds.
    sum: AtomicU64,
}

impl Counter {
    /// Adds one.
    pub fn increment(&self) {
        self.add(1);
    }

    /// Adds `amount`.
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    /// The current value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Gauge {
    /// Replaces the value.
    pub fn set(&self, number: i64) {
        self.0.store(number, Ordering::Relaxed);
    }

    /// The current value.
    #[must_use]
    pub fn get(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Histogram {
    /// A histogram whose first bucket ends at `start`, and whose bounds double from there.
    #[must_use]
    pub fn doubling(start: Duration, buckets: usize) -> Histogram {
        let start = nanoseconds(start);
        let bounds: Box<[u64]> =
            (0..buckets).map(|bucket| start.saturating_mul(1 << bucket.min(63))).collect();
        let counts = (0..=buckets).map(|_| AtomicU64::new(0)).collect();
        Histogram { bounds, counts, sum: AtomicU64::new(0) }
    }

    /// A histogram with these upper bounds.
    ///
    /// # Panics
    /// If the bounds do not rise.
    #[must_use]
    pub fn up_to(bounds: &[Duration]) -> Histogram {
        let bounds: Box<[u64]> = bounds.iter().copied().map(nanoseconds).collect();
        assert!(bounds.is_sorted_by(|a, b| a < b), "bounds of buckets rise");
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Histogram { bounds, counts, sum: AtomicU64::new(0) }
    }

    /// etcd's buckets for syncs and commits.
    #[must_use]
    pub fn of_disk() -> Histogram {
        Histogram::doubling(Duration::from_millis(1), 14)
    }

    /// Counts one duration.
    pub fn observe(&self, duration: Duration) {
        let duration = nanoseconds(duration);
        let bucket = self.bounds.partition_point(|bound| *bound < duration);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(duration, Ordering::Relaxed);
    }

    #[must_use]
    pub(crate) fn count(&self) -> u64 {
        self.counts.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    #[must_use]
    pub(crate) fn sum_seconds(&self) -> f64 {
        seconds(self.sum.load(Ordering::Relaxed))
    }

    /// Each upper bound in seconds, with its cumulative count.
    pub(crate) fn cumulative(&self) -> impl Iterator<Item = (f64, u64)> {
        let mut total = 0;
        self.bounds.iter().zip(&self.counts).map(move |(bound, count)| {
            total += count.load(Ordering::Relaxed);
            (seconds(*bound), total)
        })
    }
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        let histogram = Histogram::doubling(Duration::from_millis(1), 3);
        for millis in [1, 2, 3, 4, 5] {
            histogram.observe(Duration::from_millis(millis));
        }
        let buckets: Vec<_> = histogram.cumulative().collect();
        assert_eq!(buckets, [(0.001, 1), (0.002, 2), (0.004, 4)]);
        assert_eq!(histogram.count(), 5);
        assert_eq!(histogram.sum_seconds(), 0.015);
    }
}
