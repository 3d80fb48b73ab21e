//! Lease expiry and renewal.
//!
//! The store has all leases. The leader counts by its own clock alone ([`Lessor`]), and the other
//! members forward renewals to it.

mod internal;
mod lessor;

use std::time::Duration;

pub(crate) use internal::{
    LEASES_ASKED_MAX, LeaseInternalRequest, LeaseInternalResponse, Malformed,
};
pub use lessor::Lessor;
pub(crate) use lessor::{LeaseProposal, Renewal};

/// The minimum TTL in seconds: 1.5 election timeouts, as in etcd, to survive a leader change.
#[must_use]
pub fn lease_ttl_min(heartbeat_interval: Duration, election_timeout: Duration) -> i64 {
    let heartbeat = heartbeat_interval.as_millis().max(1);
    let ticks = election_timeout.as_millis() / heartbeat;
    let least_ms = 3 * ticks / 2 * heartbeat;
    i64::try_from(least_ms.div_ceil(1000)).unwrap_or(i64::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_time_is_etcds() {
        let least = |heartbeat, election| {
            lease_ttl_min(Duration::from_millis(heartbeat), Duration::from_millis(election))
        };
        assert_eq!(least(100, 1000), 2);
        assert_eq!(least(10, 100), 1);
        assert_eq!(least(500, 5000), 8);
        assert_eq!(least(300, 1000), 2); // three ticks, times one and a half, rounded down
    }
}
