//! The metrics of the store: operations, sizes, watches, leases, quotas and alarms.

mod leases;
mod quotas;

use std::time::Duration;

use jangada_kv::{Alarm, AlarmKind};
use jangada_ops::Startup;
use jangada_ops::prometheus::{Counter, Exposition, Histogram, Kind};

use crate::member_api::MemberApi;
pub use leases::LeaseMetrics;

/// The store's metrics. The fronts count the operations that they answer.
#[derive(Debug)]
pub struct Metrics {
    /// Reads of keys.
    pub ranges: Counter,
    /// Writes of a key.
    pub puts: Counter,
    /// Deletions of keys.
    pub deletes: Counter,
    /// Transactions. Their operations count as well.
    pub txns: Counter,
    /// Events sent to watchers.
    pub watch_events: Counter,
    /// Grants, renewals and ends of leases.
    pub leases: LeaseMetrics,
    /// The duration of defragmentations.
    pub defragment: Histogram,
    /// The duration of the storage engine's commits.
    backend_commit: Histogram,
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics {
            ranges: Counter::default(),
            puts: Counter::default(),
            deletes: Counter::default(),
            txns: Counter::default(),
            watch_events: Counter::default(),
            leases: LeaseMetrics::default(),
            defragment: Histogram::doubling(Duration::from_millis(100), 13),
            backend_commit: Histogram::of_disk(),
        }
    }
}

impl Metrics {
    /// Counts a commit of the store.
    pub fn note_commit(&self, took: Duration) {
        self.backend_commit.observe(took);
    }

    /// Adds these metrics, and those that are read from the store of `api`.
    pub fn expose(&self, exposition: &mut Exposition, api: &impl MemberApi) {
        // After a crash, the state may be older than already reported.
        if api.status().startup != Startup::Crashed {
            expose_store(exposition, api);
        }
        self.expose_counts(exposition);
        self.expose_engine(exposition, api);
        self.leases.expose(exposition);
    }

    fn expose_counts(&self, exposition: &mut Exposition) {
        let counters: [(&str, &str, &Counter); 9] = [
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
        ];
        for (name, help, counter) in counters {
            exposition.counter(name, help, counter);
        }
    }

    fn expose_engine(&self, exposition: &mut Exposition, api: &impl MemberApi) {
        let numbers: [(&str, &str, u64); 2] = [
            (
                "etcd_server_quota_backend_bytes",
                "Current backend storage quota size in bytes.",
                api.sizes().quota,
            ),
            (
                "etcd_disk_defrag_inflight",
                "Whether or not defrag is active on the member. 1 means active, 0 means not.",
                u64::from(api.store().defragment_status().is_running),
            ),
        ];
        for (name, help, value) in numbers {
            exposition.family(name, Kind::Gauge, help).sample(&[], value);
        }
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
}

fn expose_store(exposition: &mut Exposition, api: &impl MemberApi) {
    let (revision, compact_revision, keys, alarms, auth_revision) = {
        let guard = api.store().read();
        let auth_revision = guard.auth().revision();
        (guard.revision(), guard.compact_revision(), guard.keys(), guard.alarms(), auth_revision)
    };
    let sizes = api.sizes();
    let gauge = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    let numbers: [(&str, &str, i64); 7] = [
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
    quotas::expose(exposition, api.store());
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
    if api.lacks_space() && !alarms.contains(&full_disk) {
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
