//! The metrics of etcd's protocol, and the response of `/metrics`. The names are etcd's, so that
//! existing dashboards and alerts work.

mod calls;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use jangada_listen::Limiter;
use jangada_ops::audit::AuditLog;
use jangada_ops::prometheus::{Counter, Exposition, Gauge, Kind};
use jangada_store::MemberApi;

use crate::errors::ApiError;
use crate::methods::Method;
use crate::settings::Settings;
use calls::Calls;

/// The checks of `/livez` and `/readyz`: the endpoint's name and the check's.
pub(crate) const HEALTH_CHECKS: [(&str, &str); 5] = [
    ("livez", "serializable_read"),
    ("readyz", "data_corruption"),
    ("readyz", "linearizable_read"),
    ("readyz", "non_learner"),
    ("readyz", "serializable_read"),
];

/// The last result of a health check, and the number of results.
#[derive(Debug, Default)]
pub(crate) struct CheckCounts {
    /// 1 after a success, 0 after a failure.
    pub(crate) last: Gauge,
    pub(crate) success: Counter,
    pub(crate) error: Counter,
}

/// The metrics of this front, and those of the layers below it.
#[derive(Debug, Default)]
pub struct Metrics {
    pub(crate) ops: Arc<jangada_ops::Metrics>,
    pub(crate) store: Arc<jangada_store::Metrics>,
    /// Bytes of messages received from clients.
    pub(crate) received_bytes: Counter,
    /// Bytes of messages sent to clients.
    pub(crate) sent_bytes: Counter,
    pub(crate) read_indexes_failed: Counter,
    pub(crate) read_indexes_slow: Counter,
    pub(crate) health_success: Counter,
    pub(crate) health_failures: Counter,
    /// The results of the health checks, in the order of `HEALTH_CHECKS`.
    pub(crate) checks: [CheckCounts; HEALTH_CHECKS.len()],
    pub(crate) promotions: Promotions,
    pub(crate) calls: Calls,
    /// The limiter of the API's clients, once the service exists.
    limiter: OnceLock<Limiter>,
}

/// Results of the promotions that this member received.
#[derive(Debug, Default)]
pub(crate) struct Promotions {
    successes: Counter,
    /// Failures by the error's text.
    failures: Mutex<BTreeMap<&'static str, u64>>,
}

impl Promotions {
    pub(crate) fn count(&self, failure: Option<ApiError>) {
        match failure {
            None => self.successes.increment(),
            Some(error) => *self.failures().entry(error.text()).or_default() += 1,
        }
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<&'static str, u64>> {
        self.failures.lock().expect("counting does not panic")
    }

    fn expose(&self, exposition: &mut Exposition) {
        exposition.counter(
            "etcd_server_learner_promote_successes",
            "The total number of successful learner promotions while this member is leader.",
            &self.successes,
        );
        let mut family = exposition.family(
            "etcd_server_learner_promote_failures",
            Kind::Counter,
            "The total number of failed learner promotions (likely learner not ready) while this \
             member is leader.",
        );
        for (reason, count) in self.failures().iter() {
            family.sample(&[("Reason", *reason)], *count);
        }
    }
}

impl Metrics {
    /// The front's metrics, on top of the member's and the store's.
    #[must_use]
    pub fn new(ops: Arc<jangada_ops::Metrics>, store: Arc<jangada_store::Metrics>) -> Metrics {
        Metrics { ops, store, ..Metrics::default() }
    }

    /// Also measures the duration of every call (`--metrics extensive`).
    #[must_use]
    pub fn extensive(self) -> Metrics {
        Metrics { calls: Calls::timed(), ..self }
    }

    /// Includes the state of `limiter` from now on.
    pub(crate) fn follow(&self, limiter: Limiter) {
        self.limiter.get_or_init(|| limiter);
    }

    /// Records the duration of a successful call for the web page. Every transaction counts as a
    /// write.
    pub(crate) fn note_call(&self, method: Method, took: Duration) {
        let overview = &self.ops.overview;
        match method {
            Method::Put | Method::DeleteRange | Method::Txn => overview.write_latency.observe(took),
            Method::Range => overview.read_latency.observe(took),
            _ => {}
        }
    }

    /// The response of `/metrics`.
    #[must_use]
    pub(crate) fn render(
        &self,
        api: &impl MemberApi,
        settings: &Settings,
        audit_log: Option<&AuditLog>,
    ) -> String {
        let mut exposition = Exposition::default();
        expose_versions(&mut exposition, settings);
        self.ops.expose(&mut exposition, api);
        self.store.expose(&mut exposition, api);
        self.expose_counts(&mut exposition);
        self.expose_checks(&mut exposition);
        self.promotions.expose(&mut exposition);
        if let Some(limiter) = self.limiter.get() {
            jangada_ops::prometheus::expose_limits(&mut exposition, limiter);
        }
        if let Some(audit_log) = audit_log {
            audit_log.expose(&mut exposition);
        }
        self.calls.expose(&mut exposition);
        exposition.finish()
    }

    fn expose_counts(&self, exposition: &mut Exposition) {
        let counters: [(&str, &str, &Counter); 6] = [
            (
                "etcd_network_client_grpc_received_bytes_total",
                "The total number of bytes received from grpc clients.",
                &self.received_bytes,
            ),
            (
                "etcd_network_client_grpc_sent_bytes_total",
                "The total number of bytes sent to grpc clients.",
                &self.sent_bytes,
            ),
            (
                "etcd_server_read_indexes_failed_total",
                "The total number of failed read indexes seen.",
                &self.read_indexes_failed,
            ),
            (
                "etcd_server_slow_read_indexes_total",
                "The total number of pending read indexes not in sync with leader's or timed out \
                 read index requests.",
                &self.read_indexes_slow,
            ),
            (
                "etcd_server_health_success",
                "The total number of successful health checks.",
                &self.health_success,
            ),
            (
                "etcd_server_health_failures",
                "The total number of failed health checks.",
                &self.health_failures,
            ),
        ];
        for (name, help, counter) in counters {
            exposition.counter(name, help, counter);
        }
    }

    fn expose_checks(&self, exposition: &mut Exposition) {
        let mut family = exposition.family(
            "etcd_server_healthcheck",
            Kind::Gauge,
            "The result of each kind of healthcheck.",
        );
        for ((kind, name), counts) in HEALTH_CHECKS.into_iter().zip(&self.checks) {
            family.sample(&[("name", name), ("type", kind)], counts.last.get());
        }
        let mut family = exposition.family(
            "etcd_server_healthchecks_total",
            Kind::Counter,
            "The total number of each kind of healthcheck.",
        );
        for ((kind, name), counts) in HEALTH_CHECKS.into_iter().zip(&self.checks) {
            for (status, count) in [("error", &counts.error), ("success", &counts.success)] {
                family.sample(&[("name", name), ("status", status), ("type", kind)], count.get());
            }
        }
    }
}

fn expose_versions(exposition: &mut Exposition, settings: &Settings) {
    let labelled: [(&str, &str, &str, &str); 2] = [
        (
            "etcd_server_version",
            "Which version is running.",
            "server_version",
            &settings.version.server,
        ),
        (
            "etcd_cluster_version",
            "Which version the cluster's members can all speak.",
            "cluster_version",
            &settings.version.cluster_minor(),
        ),
    ];
    for (name, help, label, value) in labelled {
        exposition.family(name, Kind::Gauge, help).sample(&[(label, value)], 1);
    }
}
