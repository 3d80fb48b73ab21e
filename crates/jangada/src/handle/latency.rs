//! Measures how long proposals take.
//!
//! Reading a clock twice would add a tenth to the cost of a proposal. So the times are those of the
//! member's steps: the one that takes a proposal, and the one that answers it.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Limits the steps whose proposals are being timed. Beyond it, the oldest proposals count
/// from a later step.
const STEPS_MAX: usize = 4096;

/// A histogram of the time from the arrival of a proposal to its reply, since the member's start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LatencyMetrics {
    /// The number of proposals that have succeeded.
    pub count: u64,
    /// Their total time.
    pub time: Duration,
    /// For each of [`LatencyMetrics::BOUNDS`], how many took at most that long.
    pub buckets: [u64; 8],
}

impl LatencyMetrics {
    /// The upper bounds of the buckets, from a disk with a protected cache to an election.
    pub const BOUNDS: [Duration; 8] = [
        Duration::from_micros(250),
        Duration::from_millis(1),
        Duration::from_millis(4),
        Duration::from_millis(16),
        Duration::from_millis(64),
        Duration::from_millis(256),
        Duration::from_millis(1024),
        Duration::from_millis(4096),
    ];
}

/// The proposals that are being timed, and the results. Times are monotonic microseconds.
#[derive(Debug, Default)]
pub(super) struct Latencies {
    /// For each step that has taken proposals: the last sequence number, and the step's time.
    steps: VecDeque<(u64, u64)>,
    /// The last sequence number that the member has taken, and the last one in `steps`.
    taken: u64,
    timed: u64,
    total_us: u64,
    /// The counts between the bounds, and above the last one.
    counts: [u64; 9],
}

impl Latencies {
    pub(super) fn taken(&mut self, sequence: u64) {
        self.taken = sequence;
    }

    /// Starts the time of the proposals that this step has taken. Those before `first` are over.
    pub(super) fn stepped(&mut self, first: u64, now_us: u64) {
        if self.timed == self.taken {
            return;
        }
        while self.steps.front().is_some_and(|(last, _)| *last < first) {
            self.steps.pop_front();
        }
        if self.steps.len() == STEPS_MAX {
            self.steps.pop_front();
        }
        self.timed = self.taken;
        self.steps.push_back((self.taken, now_us));
    }

    /// Counts proposals that have succeeded. Neighbours usually come from the same step.
    pub(super) fn answered(&mut self, sequences: impl Iterator<Item = u64>, now_us: u64) {
        let (mut same_step, mut took_us, mut bucket) = (0..0, 0, 0);
        for sequence in sequences {
            if !same_step.contains(&sequence) {
                let at = self.steps.partition_point(|(last, _)| *last < sequence);
                let Some(&(last, since_us)) = self.steps.get(at) else { continue };
                same_step = sequence..last + 1;
                took_us = now_us - since_us;
                let took = Duration::from_micros(took_us);
                bucket = LatencyMetrics::BOUNDS.iter().take_while(|bound| **bound < took).count();
            }
            self.total_us += took_us;
            self.counts[bucket] += 1;
        }
    }

    pub(super) fn metrics(&self) -> LatencyMetrics {
        LatencyMetrics {
            count: self.counts.iter().sum(),
            time: Duration::from_micros(self.total_us),
            buckets: std::array::from_fn(|bucket| self.counts[..=bucket].iter().sum()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_proposal_counts_from_the_step_that_has_taken_it() {
        let mut latencies = Latencies::default();
        for (sequence, now_us) in [(2, 0), (3, 2_000)] {
            latencies.taken(sequence);
            latencies.stepped(1, now_us);
        }
        latencies.answered([1, 2, 3].into_iter(), 2_100);
        let LatencyMetrics { count, time, buckets } = latencies.metrics();
        assert_eq!((count, time.as_micros(), &buckets[..3]), (3, 4_300, &[1, 1, 3][..]));
    }
}
