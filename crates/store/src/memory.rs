//! Divides a member's memory, and watches the part for the index (`docs/adr/025-memory-limit.md`).
//!
//! Caches and buffers have a budget, but the index grows with the keys and their history, and must
//! fit. A member whose index has reached its limit counts as full, like one with a full disk. It
//! still applies every entry, so if a quorum with more memory goes on growing, it has to stop.

use std::time::Duration;

use jangada_kv::{EngineError, MEMORY_BUDGET_MIN};

/// The smallest `--memory-limit`, in bytes: that of the smallest budget.
pub const MEMORY_LIMIT_MIN: u64 = MEMORY_BUDGET_MIN;

/// The default budget is one part in this many of the memory. The index, the connections and the
/// page cache, which holds the other values, need the rest.
const MEMORY_DIVISOR: u64 = 4;

/// The largest default budget in bytes. More gains little over the page cache, and other programs
/// often share the machine.
const DEFAULT_MAX: u64 = 1 << 30;

/// The memory that a member needs beside its store: for its code, its threads, the log and the
/// writes in flight.
const PROCESS_BYTES: u64 = 32 << 20;

/// The index may always take one part in this many of the memory. Buffers are rarely full, so a
/// very small member still works under a light load.
const INDEX_DIVISOR_MAX: u64 = 4;

/// Growth is refused at this percentage of the memory that the index may take. It is below half,
/// because three things each need up to as much again for a while: the new index of a snapshot, the
/// checkpoint that a start reads, and the rows of a deletion of all keys. The rest is for
/// tombstones, for the writes in flight and for the clients.
const GROWTH_PERCENT: u64 = 40;

/// A full member has room again below this percentage of its limit, so that it does not flap.
const ENOUGH_PERCENT: u64 = 90;

/// Warnings begin at this percentage of the limit.
const WARNING_PERCENT: u64 = 80;

/// How often a warning is repeated.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The limits on the memory of a member's index, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexLimits {
    /// From this size on, the member counts as full.
    pub growth_bytes_max: u64,
    /// Above this size, the member stops.
    pub bytes_max: u64,
}

impl IndexLimits {
    /// The limits for a member with `memory_bytes`, of which the store's buffers may take
    /// `buffer_bytes`. The value cache does not count, because it yields to the index.
    #[must_use]
    pub fn within(memory_bytes: u64, buffer_bytes: u64) -> IndexLimits {
        let left = memory_bytes.saturating_sub(PROCESS_BYTES + buffer_bytes);
        let bytes_max = left.max(memory_bytes / INDEX_DIVISOR_MAX);
        IndexLimits { growth_bytes_max: percent(bytes_max, GROWTH_PERCENT), bytes_max }
    }

    /// The most memory for the value cache, from which the index then takes its part. It leaves
    /// room for the second index of a snapshot, even if the budget is too large for the member.
    #[must_use]
    pub fn cache_bytes_max(self) -> u64 {
        self.bytes_max - self.growth_bytes_max
    }
}

/// Compares the index with its limits, and logs what an operator must know.
#[derive(Debug)]
pub(crate) struct IndexMonitor {
    limits: IndexLimits,
    is_full: bool,
    warned_at: Option<Duration>,
}

impl IndexMonitor {
    pub(crate) fn new(limits: IndexLimits) -> IndexMonitor {
        IndexMonitor { limits, is_full: false, warned_at: None }
    }

    /// Returns by how many bytes the index may still grow; 0 while the member is full.
    ///
    /// # Errors
    /// The index does not fit, and the member must stop.
    pub(crate) fn check(&mut self, now: Duration, index_bytes: u64) -> Result<u64, EngineError> {
        let IndexLimits { growth_bytes_max: limit_bytes, bytes_max: available_bytes } = self.limits;
        if index_bytes > available_bytes {
            return Err(EngineError::OutOfMemory { needed_bytes: index_bytes, available_bytes });
        }
        let was_full = self.is_full;
        let threshold = if was_full { percent(limit_bytes, ENOUGH_PERCENT) } else { limit_bytes };
        self.is_full = index_bytes >= threshold;
        let is_due = self.warned_at.is_none_or(|at| now >= at + WARNING_INTERVAL);
        if self.is_full && (is_due || !was_full) {
            self.warned_at = Some(now);
            tracing::error!(
                index_bytes,
                limit_bytes,
                stops_at_bytes = available_bytes,
                "the index of keys has reached its memory limit; delete keys and compact, or give \
                 this member more memory"
            );
        } else if was_full && !self.is_full {
            tracing::info!(index_bytes, limit_bytes, "the index of keys has room again");
        } else if is_due && index_bytes >= percent(limit_bytes, WARNING_PERCENT) {
            self.warned_at = Some(now);
            tracing::warn!(
                index_bytes,
                limit_bytes,
                "the index of keys is near its memory limit, at which writes may be refused; \
                 delete keys and compact, or give this member more memory"
            );
        }
        Ok(if self.is_full { 0 } else { limit_bytes - index_bytes })
    }
}

fn percent(bytes: u64, percent: u64) -> u64 {
    bytes / 100 * percent
}

/// The default of `--memory-budget` in bytes, for a member with `memory` bytes, if that is known.
#[must_use]
pub fn default_memory_budget(memory: Option<u64>) -> u64 {
    memory
        .map_or(DEFAULT_MAX, |bytes| (bytes / MEMORY_DIVISOR).clamp(MEMORY_BUDGET_MIN, DEFAULT_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_a_quarter_of_the_memory_within_bounds() {
        assert_eq!(default_memory_budget(None), 1 << 30);
        assert_eq!(default_memory_budget(Some(2 << 30)), 512 << 20);
        assert_eq!(default_memory_budget(Some(100 << 30)), 1 << 30);
        assert_eq!(default_memory_budget(Some(128 << 20)), 64 << 20);
    }

    #[test]
    fn the_index_gets_what_the_buffers_leave_and_at_least_a_quarter() {
        let limits = IndexLimits::within(256 << 20, 24 << 20);
        assert_eq!((limits.growth_bytes_max, limits.bytes_max), (80 << 20, 200 << 20));
        assert_eq!(limits.cache_bytes_max(), 120 << 20);
        assert_eq!(IndexLimits::within(64 << 20, 50 << 20).bytes_max, 16 << 20);
    }

    #[test]
    fn a_full_member_has_room_again_only_well_below_its_limit() {
        let mut monitor = IndexMonitor::new(IndexLimits { growth_bytes_max: 400, bytes_max: 1000 });
        let mut room = |index_bytes| monitor.check(Duration::ZERO, index_bytes);
        let rooms = [399, 400, 1000, 360, 359, 399].map(&mut room);
        assert_eq!(rooms, [1, 0, 0, 0, 41, 1].map(Ok));
        let error = EngineError::OutOfMemory { needed_bytes: 1001, available_bytes: 1000 };
        assert_eq!(room(1001), Err(error));
    }
}
