//! Metrics of leases, with etcd's names.

use std::time::Duration;

use super::{Counter, Exposition, Histogram};

/// Lease metrics. The receiving member counts grants and revocations, and the leader counts
/// renewals and expiries.
#[derive(Debug)]
pub struct LeaseMetrics {
    /// Leases granted through this member.
    pub granted: Counter,
    /// Leases revoked through this member.
    pub revoked: Counter,
    pub(crate) renewed: Counter,
    pub(crate) expired: Counter,
    /// The TTLs of the granted leases.
    pub ttl: Histogram,
}

impl Default for LeaseMetrics {
    fn default() -> LeaseMetrics {
        LeaseMetrics {
            granted: Counter::default(),
            revoked: Counter::default(),
            renewed: Counter::default(),
            expired: Counter::default(),
            ttl: Histogram::doubling(Duration::from_secs(1), 24),
        }
    }
}

impl LeaseMetrics {
    pub(super) fn expose(&self, exposition: &mut Exposition) {
        let counters = [
            (
                "etcd_debugging_lease_granted_total",
                "The total number of granted leases.",
                &self.granted,
            ),
            (
                "etcd_debugging_lease_revoked_total",
                "The total number of revoked leases.",
                &self.revoked,
            ),
            (
                "etcd_debugging_lease_renewed_total",
                "The number of renewed leases seen by the leader.",
                &self.renewed,
            ),
            (
                "etcd_debugging_server_lease_expired_total",
                "The total number of expired leases.",
                &self.expired,
            ),
            (
                "etcd_server_lease_expired_total",
                "The total number of expired leases.",
                &self.expired,
            ),
        ];
        for (name, help, counter) in counters {
            exposition.counter(name, help, counter);
        }
        exposition.histogram(
            "etcd_debugging_lease_ttl_total",
            "Bucketed histogram of lease TTLs.",
            &self.ttl,
        );
    }
}
