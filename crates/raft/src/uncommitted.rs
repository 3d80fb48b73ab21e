//! Counts the bytes that a leader has proposed and not committed yet. This bounds the memory of a
//! leader without a quorum, which continues for an election timeout (thesis §6.2). The caller
//! rejects proposals when there is no room.
//!
//! Invariants:
//!
//! 1. `total` is the sum of the batches' bytes.
//! 2. The batches' last indexes increase strictly.

use std::collections::VecDeque;

use crate::contract::Index;

/// Consecutive proposals share a batch while it is smaller than this fraction of the limit. However
/// small the proposals are, there are at most twice as many batches. Bytes are released late by at
/// most this fraction.
const BATCHES: u64 = 1024;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct UncommittedBatch {
    last: Index,
    bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Uncommitted {
    batches: VecDeque<UncommittedBatch>,
    total: u64,
}

impl Uncommitted {
    /// With nothing uncommitted, any proposal passes. Otherwise one larger than the limit never
    /// could.
    pub(crate) fn has_room_for(&self, bytes: u64, bytes_max: u64) -> bool {
        self.total == 0 || self.total.saturating_add(bytes) <= bytes_max
    }

    /// Adds a proposal of `bytes` that ends at `last`.
    pub(crate) fn add(&mut self, last: Index, bytes: u64, bytes_max: u64) {
        self.total += bytes;
        if let Some(newest) = self.batches.back_mut() {
            assert!(newest.last < last, "uncommitted invariant 2");
            if newest.bytes + bytes <= bytes_max / BATCHES {
                newest.last = last;
                newest.bytes += bytes;
                return;
            }
        }
        self.batches.push_back(UncommittedBatch { last, bytes });
    }

    pub(crate) fn commit(&mut self, commit: Index) {
        while let Some(oldest) = self.batches.front().filter(|oldest| oldest.last <= commit) {
            self.total -= oldest.bytes;
            self.batches.pop_front();
        }
    }

    /// The bytes proposed and not known to be committed.
    pub(crate) fn bytes(&self) -> u64 {
        self.total
    }

    pub(crate) fn is_well_formed(&self) -> bool {
        let sum: u64 = self.batches.iter().map(|batch| batch.bytes).sum();
        let mut pairs = self.batches.iter().zip(self.batches.iter().skip(1));
        sum == self.total && pairs.all(|(one, next)| one.last < next.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_proposal_always_passes_and_the_bound_holds_after_it() {
        let mut uncommitted = Uncommitted::default();
        assert!(uncommitted.has_room_for(1 << 40, 100));
        uncommitted.add(Index(1), 90, 100);
        assert!(uncommitted.has_room_for(10, 100));
        assert!(!uncommitted.has_room_for(11, 100));
        assert!(!uncommitted.has_room_for(u64::MAX, 100));
        uncommitted.commit(Index(1));
        assert_eq!(uncommitted.bytes(), 0);
    }

    #[test]
    fn the_row_stays_short_however_small_the_proposals_are() {
        let bytes_max = 1 << 20;
        let mut uncommitted = Uncommitted::default();
        for index in 1..=100_000 {
            uncommitted.add(Index(index), 10, bytes_max);
        }
        assert!(uncommitted.batches.len() <= 2 * BATCHES as usize);
        assert!(uncommitted.is_well_formed());
        assert_eq!(uncommitted.bytes(), 1_000_000);
        uncommitted.commit(Index(50_000));
        assert!(uncommitted.bytes() >= 500_000);
        assert!(uncommitted.bytes() <= 500_000 + bytes_max / BATCHES);
        uncommitted.commit(Index(100_000));
        assert_eq!(uncommitted.bytes(), 0);
    }
}
