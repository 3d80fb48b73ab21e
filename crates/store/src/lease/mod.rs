//! Lease expiry and renewal.
//!
//! Members' clocks differ, so the state machine reads no clock. It holds each lease with the
//! remaining TTL from which a new leader continues. The leader counts down ([`Lessor`]) by its
//! [lease time](jangada_ops::LocalMember::lease_time), which stands still while nobody can renew.
//! The other members forward renewals to it as leader calls.
//!
//! A renewal normally writes no log entry. But if the state machine holds less than the full TTL
//! for the lease, a new leader would end it too early, so the renewal must go through the log.

mod internal;
mod lessor;

use std::time::Duration;

pub use internal::LEASES_ASKED_MAX;
pub(crate) use internal::{LeaseInternalRequest, LeaseInternalResponse, Malformed, TAGS};
pub use lessor::Lessor;
pub(crate) use lessor::{LeaseProposal, Renewal};

/// The minimum TTL of a lease in seconds. It is 1.5 election timeouts, as in etcd, so that a lease
/// survives a change of leader.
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
    fn minimum_ttl_matches_etcd() {
        let least = |heartbeat, election| {
            lease_ttl_min(Duration::from_millis(heartbeat), Duration::from_millis(election))
        };
        assert_eq!(least(100, 1000), 2);
        assert_eq!(least(10, 100), 1);
        assert_eq!(least(500, 5000), 8);
        assert_eq!(least(300, 1000), 2); // three ticks, times one and a half, rounded down
    }
}
