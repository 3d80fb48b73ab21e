//! Metrics with etcd's names, so that existing dashboards and alerts work. The member's components
//! add their own through [`MemberApi::expose`].

mod calls;
mod certificates;
mod leases;
mod process;
mod round_trips;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use jangada_kv::{Alarm, AlarmKind};

use crate::errors::ApiError;
use crate::member_api::{MemberApi, Startup};
use crate::overview::Overview;
use crate::prometheus::{Counter, Exposition, Gauge, Histogram, Kind};
use crate::settings::Settings;
use crate::slow::{SlowRequests, SlowSyncs};

use calls::Calls;
use certificates::Certificates;
use leases::Leases;
pub(crate) use process::{resident_bytes, variables};
use round_trips::RoundTrips;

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

/// A member's metrics.
#[derive(Debug)]
pub struct Metrics {
    /// The duration of the log's syncs.
    pub(crate) wal_fsync: Histogram,
    /// The duration of the storage engine's commits.
    pub(crate) backend_commit: Histogram,
    pub(crate) defragment: Histogram,
    pub(crate) wal_written_bytes: Counter,
    pub(crate) slow_syncs: SlowSyncs,
    pub(crate) slow: SlowRequests,
    pub(crate) certificates: Certificates,
    pub(crate) round_trips: RoundTrips,
    /// Bytes of messages received from clients.
    pub(crate) received_bytes: Counter,
    /// Bytes of messages sent to clients.
    pub(crate) sent_bytes: Counter,
    pub(crate) ranges: Counter,
    pub(crate) puts: Counter,
    pub(crate) deletes: Counter,
    pub(crate) txns: Counter,
    pub(crate) watch_events: Counter,
    pub(crate) read_indexes_failed: Counter,
    pub(crate) read_indexes_slow: Counter,
    pub(crate) health_success: Counter,
    pub(crate) health_failures: Counter,
    /// The results of the health checks, in the order of `HEALTH_CHECKS`.
    pub(crate) checks: [CheckCounts; HEALTH_CHECKS.len()],
    pub(crate) promotions: Promotions,
    pub(crate) leases: Leases,
    pub(crate) calls: Calls,
    /// What the web page shows of the cluster.
    pub(crate) overview: Overview,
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

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics {
            wal_fsync: Histogram::of_disk(),
            backend_commit: Histogram::of_disk(),
            defragment: Histogram::doubling(Duration::from_millis(100), 13),
            wal_written_bytes: Counter::default(),
            slow_syncs: SlowSyncs::default(),
            slow: SlowRequests::default(),
            certificates: Certificates::default(),
            round_trips: RoundTrips::default(),
            received_bytes: Counter::default(),
            sent_bytes: Counter::default(),
            ranges: Counter::default(),
            puts: Counter::default(),
            deletes: Counter::default(),
            txns: Counter::default(),
            watch_events: Counter::default(),
            read_indexes_failed: Counter::default(),
            read_indexes_slow: Counter::default(),
            health_success: Counter::default(),
            health_failures: Counter::default(),
            checks: std::array::from_fn(|_| CheckCounts::default()),
            promotions: Promotions::default(),
            leases: Leases::default(),
            calls: Calls::default(),
            overview: Overview::default(),
        }
    }
}

impl Metrics {
    /// Metrics that also log requests slower than `slow_request`, and commands slower than
    /// `slow_apply`.
    #[must_use]
    pub fn new(slow_request: Duration, slow_apply: Duration) -> Metrics {
        Metrics { slow: SlowRequests::new(slow_request, slow_apply), ..Metrics::default() }
    }

    /// Counts a sync of the log.
    pub fn note_sync(&self, took: Duration, bytes: u64) {
        self.wal_fsync.observe(took);
        self.slow_syncs.note(took);
        self.wal_written_bytes.add(bytes);
    }

    /// Counts a commit of the store.
    pub fn note_commit(&self, took: Duration) {
        self.backend_commit.observe(took);
    }

    /// Also measures the duration of every call (`--metrics extensive`).
    #[must_use]
    pub fn extensive(self) -> Metrics {
        Metrics { calls: Calls::timed(), ..self }
    }

    /// The response of `/metrics`.
    #[must_use]
    pub(crate) fn render(&self, api: &impl MemberApi, settings: &Settings) -> String {
        let mut exposition = Exposition::default();
        expose_identity(&mut exposition, api.status().member_id, settings);
        expose_member(&mut exposition, api);
        // After a crash, the state may be older than already reported.
        if api.status().startup != Startup::Crashed {
            expose_store(&mut exposition, api);
        }
        self.expose_counts(&mut exposition);
        self.expose_disk(&mut exposition);
        self.expose_checks(&mut exposition);
        self.promotions.expose(&mut exposition);
        self.leases.expose(&mut exposition);
        self.round_trips.expose(&mut exposition);
        self.certificates.expose(&mut exposition);
        self.calls.expose(&mut exposition);
        process::expose(&mut exposition);
        api.expose(&mut exposition);
        exposition.finish()
    }

    fn expose_counts(&self, exposition: &mut Exposition) {
        let counters: [(&str, &str, &Counter); 16] = [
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
            ("etcd_mvcc_range_total", "Total number of ranges answered here.", &self.ranges),
            ("etcd_mvcc_put_total", "Total number of puts answered here.", &self.puts),
            ("etcd_mvcc_delete_total", "Total number of deletes answered here.", &self.deletes),
            ("etcd_mvcc_txn_total", "Total number of txns answered here.", &self.txns),
            (
                "etcd_debugging_mvcc_range_total",
                "Total number of ranges answered here.",
                &self.ranges,
            ),
            ("etcd_debugging_mvcc_put_total", "Total number of puts answered here.", &self.puts),
            (
                "etcd_debugging_mvcc_delete_total",
                "Total number of deletes answered here.",
                &self.deletes,
            ),
            ("etcd_debugging_mvcc_txn_total", "Total number of txns answered here.", &self.txns),
            (
                "etcd_debugging_mvcc_events_total",
                "Total number of events sent by this member.",
                &self.watch_events,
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
                "etcd_server_slow_apply_total",
                "The total number of slow apply requests (likely overloaded from slow disk).",
                &self.slow.applies,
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

    fn expose_disk(&self, exposition: &mut Exposition) {
        exposition
            .family(
                "etcd_disk_wal_write_bytes_total",
                Kind::Gauge,
                "Total number of bytes written in WAL.",
            )
            .sample(&[], self.wal_written_bytes.get());
        exposition.histogram(
            "etcd_disk_wal_fsync_duration_seconds",
            "The latency distributions of fsync called by WAL.",
            &self.wal_fsync,
        );
        exposition.histogram(
            "etcd_disk_backend_defrag_duration_seconds",
            "The latency distribution of backend defragmentation.",
            &self.defragment,
        );
        exposition.histogram(
            "etcd_disk_backend_commit_duration_seconds",
            "The latency distributions of commit called by backend.",
            &self.backend_commit,
        );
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

fn expose_identity(exposition: &mut Exposition, member_id: u64, settings: &Settings) {
    let id = format!("{member_id:x}");
    let labelled: [(&str, &str, &str, &str); 3] = [
        ("etcd_server_id", "Server or member ID in hexadecimal format.", "server_id", &id),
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

fn expose_member(exposition: &mut Exposition, api: &impl MemberApi) {
    use Kind::{Counter, Gauge};
    let (status, sizes) = (api.status(), api.sizes());
    let numbers: [(&str, Kind, &str, u64); 8] = [
        (
            "etcd_server_has_leader",
            Gauge,
            "Whether or not a leader exists. 1 is existence, 0 is not.",
            u64::from(status.leader.is_some()),
        ),
        (
            "etcd_server_is_leader",
            Gauge,
            "Whether or not this member is a leader. 1 if is, 0 otherwise.",
            u64::from(status.leader == Some(status.member_id)),
        ),
        (
            "etcd_server_is_learner",
            Gauge,
            "Whether or not this member is a learner. 1 if is, 0 otherwise.",
            u64::from(status.is_learner),
        ),
        (
            "etcd_server_leader_changes_seen_total",
            Counter,
            "The number of leader changes seen.",
            status.leader_changes,
        ),
        (
            "etcd_server_proposals_pending",
            Gauge,
            "The current number of pending proposals to commit.",
            status.proposals_pending,
        ),
        (
            "etcd_server_proposals_failed_total",
            Counter,
            "The total number of failed proposals seen.",
            status.proposals_failed,
        ),
        (
            "etcd_server_quota_backend_bytes",
            Gauge,
            "Current backend storage quota size in bytes.",
            sizes.quota,
        ),
        (
            "etcd_disk_defrag_inflight",
            Gauge,
            "Whether or not defrag is active on the member. 1 means active, 0 means not.",
            u64::from(api.store().defragment_status().is_running),
        ),
    ];
    for (name, kind, help, value) in numbers {
        exposition.family(name, kind, help).sample(&[], value);
    }
}

fn expose_store(exposition: &mut Exposition, api: &impl MemberApi) {
    let (revision, compact_revision, keys, alarms, auth_revision) = {
        let guard = api.store().read();
        let auth_revision = guard.auth().revision();
        (guard.revision(), guard.compact_revision(), guard.keys(), guard.alarms(), auth_revision)
    };
    let (status, sizes) = (api.status(), api.sizes());
    let gauge = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    let numbers: [(&str, &str, i64); 9] = [
        (
            "etcd_server_proposals_committed_total",
            "The total number of consensus proposals committed.",
            gauge(status.commit_index),
        ),
        (
            "etcd_server_proposals_applied_total",
            "The total number of consensus proposals applied.",
            gauge(status.applied_index),
        ),
        (
            "etcd_mvcc_db_total_size_in_bytes",
            "Total size of the underlying database physically allocated in bytes.",
            gauge(sizes.allocated),
        ),
        (
            "etcd_debugging_mvcc_db_total_size_in_bytes",
            "Total size of the underlying database physically allocated in bytes.",
            gauge(sizes.allocated),
        ),
        (
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Total size of the underlying database logically in use in bytes.",
            gauge(sizes.in_use),
        ),
        (
            "etcd_debugging_auth_revision",
            "The current revision of auth store.",
            gauge(auth_revision),
        ),
        ("etcd_debugging_mvcc_current_revision", "The current revision of the store.", revision),
        (
            "etcd_debugging_mvcc_compact_revision",
            "The revision of the last compaction in the store.",
            compact_revision,
        ),
        ("etcd_debugging_mvcc_keys_total", "Total number of keys.", gauge(keys)),
    ];
    for (name, help, value) in numbers {
        exposition.family(name, Kind::Gauge, help).sample(&[], value);
    }
    expose_watches(exposition, api);
    expose_alarms(exposition, api, alarms);
    expose_standby(exposition, api);
}

/// A standby cannot see its source, so it knows its lag only from the reports of `jangada migrate`.
/// If that command stops, the lag stops growing, and the age of the last report shows the problem.
fn expose_standby(exposition: &mut Exposition, api: &impl MemberApi) {
    let (is_standby, report, revision) = {
        let guard = api.store().read();
        (guard.standby_epoch().is_some(), guard.source_report(), guard.revision())
    };
    let report = report.filter(|_| is_standby).unwrap_or_default();
    let numbers: [(&str, &str, i64); 3] = [
        ("jangada_standby", "1 while the cluster is a standby.", i64::from(is_standby)),
        (
            "jangada_standby_lag_revisions",
            "Revisions that the source had at the last report, and that this member lacks.",
            report.revision.saturating_sub(revision).max(0),
        ),
        (
            "jangada_standby_last_report_timestamp_seconds",
            "When jangada migrate last reported the revision of the source; 0 if it has not.",
            report.timestamp,
        ),
    ];
    for (name, help, value) in numbers {
        exposition.family(name, Kind::Gauge, help).sample(&[], value);
    }
}

fn expose_watches(exposition: &mut Exposition, api: &impl MemberApi) {
    let watching = api.store().watch_metrics();
    let numbers: [(&str, &str, u64); 4] = [
        (
            "etcd_debugging_mvcc_watch_stream_total",
            "Total number of watch streams.",
            watching.streams,
        ),
        ("etcd_debugging_mvcc_watcher_total", "Total number of watchers.", watching.watchers),
        (
            "etcd_debugging_mvcc_slow_watcher_total",
            "Watchers that have yet to read a revision.",
            watching.slow_watchers,
        ),
        (
            "etcd_debugging_mvcc_pending_events_total",
            "Revisions that watch streams have yet to read.",
            watching.pending,
        ),
    ];
    for (name, help, value) in numbers {
        exposition.family(name, Kind::Gauge, help).sample(&[], value);
    }
}

fn expose_alarms(exposition: &mut Exposition, api: &impl MemberApi, mut alarms: Vec<Alarm>) {
    let mut family = exposition.family(
        "etcd_debugging_server_alarms",
        Kind::Gauge,
        "1 for each alarm, with the member that it is about.",
    );
    let full_disk = Alarm { kind: AlarmKind::NoSpace, member: api.status().member_id };
    if api.is_disk_full() && !alarms.contains(&full_disk) {
        alarms.push(full_disk);
    }
    for alarm in alarms {
        let kind = match alarm.kind {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
            AlarmKind::Standby => unreachable!("a standby's mark is not listed"),
        };
        family.sample(&[("server_id", &format!("{:x}", alarm.member)), ("alarm_type", kind)], 1);
    }
}
