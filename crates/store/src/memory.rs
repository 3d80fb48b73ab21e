//! The default of `--memory-budget`.

use jangada_kv::MEMORY_BUDGET_MIN;
use jangada_listen::memory_limit;

/// The default budget is one part in this many of the memory. The index, the connections and the
/// page cache, which holds evicted values, need the rest.
const MEMORY_DIVISOR: u64 = 4;

/// The largest default budget in bytes. More gains little over the page cache, and other programs
/// often share the machine.
const DEFAULT_MAX: u64 = 1 << 30;

/// The default of `--memory-budget` in bytes, for this machine and cgroup.
#[must_use]
pub fn default_memory_budget() -> u64 {
    budget_within(memory_limit())
}

fn budget_within(memory: Option<u64>) -> u64 {
    memory
        .map_or(DEFAULT_MAX, |bytes| (bytes / MEMORY_DIVISOR).clamp(MEMORY_BUDGET_MIN, DEFAULT_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_a_quarter_of_the_memory_within_bounds() {
        assert_eq!(budget_within(None), 1 << 30);
        assert_eq!(budget_within(Some(2 << 30)), 512 << 20);
        assert_eq!(budget_within(Some(100 << 30)), 1 << 30);
        assert_eq!(budget_within(Some(128 << 20)), 64 << 20);
    }
}
