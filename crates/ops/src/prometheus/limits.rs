//! The metrics of the limiter, which tell an operator which limit has acted.

use jangada_listen::Limiter;

use super::{Exposition, Kind};

/// Adds how much of each limit clients use, and how often it has acted.
pub fn expose_limits(exposition: &mut Exposition, limiter: &Limiter) {
    let usages = limiter.usage();
    let help = "The total that all clients share, in the unit of the limit.";
    let mut capacity = exposition.family("jangada_client_limit_capacity", Kind::Gauge, help);
    for usage in &usages {
        capacity.sample(&[("limit", usage.resource.name())], usage.total);
    }
    let help = "How much of that total is in use.";
    let mut used = exposition.family("jangada_client_limit_used", Kind::Gauge, help);
    for usage in &usages {
        used.sample(&[("limit", usage.resource.name())], usage.used);
    }
    let help = "Requests that have waited or were refused, and connections closed, for a limit.";
    let mut limited = exposition.family("jangada_client_limited_total", Kind::Counter, help);
    for usage in &usages {
        for (action, count) in [
            ("waited", usage.waited),
            ("refused", usage.refused),
            ("disconnected", usage.disconnected),
        ] {
            limited.sample(&[("action", action), ("limit", usage.resource.name())], count);
        }
    }
    limited.sample(&[("action", "refused"), ("limit", "rate")], limiter.refused_by_rate());
}
