//! The metrics of the quotas for prefixes.

use jangada_kv::{PrefixQuota, ReadHandle};
use jangada_ops::prometheus::{Exposition, Kind};

/// A metric's name, its description, and its value for a quota.
type Gauge = (&'static str, &'static str, fn(&PrefixQuota) -> u64);

const GAUGES: [Gauge; 4] = [
    (
        "jangada_quota_used_bytes",
        "Bytes that count towards the quota of a prefix, including its history.",
        PrefixQuota::bytes,
    ),
    ("jangada_quota_limit_bytes", "The most bytes of a prefix; 0 for no limit.", |quota| {
        quota.limits.bytes
    }),
    ("jangada_quota_used_keys", "Keys of a prefix that has a quota.", PrefixQuota::keys),
    ("jangada_quota_limit_keys", "The most keys of a prefix; 0 for no limit.", |quota| {
        quota.limits.keys
    }),
];

pub(super) fn expose(exposition: &mut Exposition, store: &ReadHandle) {
    // A copy, so that no command waits while the lines are written.
    let quotas = store.read().quotas().to_vec();
    for (name, help, value) in GAUGES {
        let mut family = exposition.family(name, Kind::Gauge, help);
        for quota in &quotas {
            family.sample(&[("prefix", &quota.prefix.escape_ascii().to_string())], value(quota));
        }
    }
}
