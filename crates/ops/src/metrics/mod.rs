//! The metrics of a member: consensus, the log, peers, certificates and the process.

mod backups;
mod certificates;
mod process;
mod round_trips;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use crate::cluster::{Cluster, Startup, Status};
use crate::journal::Journal;
use crate::overview::Overview;
use crate::prometheus::{Counter, Expose, Exposition, Histogram, Kind};
use crate::slow::{SlowRequests, SlowSyncs};
pub use backups::{BackupFigures, BackupStatus};
use certificates::Certificates;
pub(crate) use process::resident_bytes;
pub use process::variables;
use round_trips::RoundTrips;

/// A member's metrics.
#[derive(Debug)]
pub struct Metrics {
    /// Logs slow requests and commands.
    pub slow: SlowRequests,
    /// What the web UI shows of the cluster.
    pub overview: Overview,
    /// The duration of the log's syncs.
    pub(crate) wal_fsync: Histogram,
    pub(crate) wal_written_bytes: Counter,
    pub(crate) slow_syncs: SlowSyncs,
    pub(crate) certificates: Certificates,
    pub(crate) round_trips: RoundTrips,
    /// Set once a schedule of backups runs.
    pub(crate) backups: OnceLock<std::sync::Arc<BackupStatus>>,
    /// What this server has done to its cluster, and what it has seen happen.
    pub journal: OnceLock<Arc<Journal>>,
    /// See [`Metrics::include`].
    included: Mutex<Vec<Arc<dyn Expose>>>,
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics {
            slow: SlowRequests::default(),
            overview: Overview::default(),
            wal_fsync: Histogram::of_disk(),
            wal_written_bytes: Counter::default(),
            slow_syncs: SlowSyncs::default(),
            certificates: Certificates::default(),
            round_trips: RoundTrips::default(),
            backups: OnceLock::new(),
            journal: OnceLock::new(),
            included: Mutex::default(),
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

    /// Includes `other` from now on. It is for a front that does not serve `/metrics` itself.
    pub fn include(&self, other: Arc<dyn Expose>) {
        self.included().push(other);
    }

    fn included(&self) -> MutexGuard<'_, Vec<Arc<dyn Expose>>> {
        self.included.lock().expect("nothing panics under the lock")
    }

    /// Adds these metrics, and those that `member` keeps itself.
    pub fn expose(&self, exposition: &mut Exposition, member: &impl Cluster) {
        let status = member.status();
        exposition
            .family("etcd_server_id", Kind::Gauge, "Server or member ID in hexadecimal format.")
            .sample(&[("server_id", &format!("{:x}", status.member_id))], 1);
        expose_status(exposition, &status);
        // After a crash, the indexes may be lower than already reported.
        if status.startup != Startup::Crashed {
            expose_indexes(exposition, &status);
        }
        exposition.counter(
            "etcd_server_slow_apply_total",
            "The total number of slow apply requests (likely overloaded from slow disk).",
            &self.slow.applies,
        );
        self.expose_log(exposition);
        self.round_trips.expose(exposition);
        self.certificates.expose(exposition);
        self.backups.get().inspect(|backups| backups.expose(exposition));
        self.journal.get().inspect(|journal| journal.expose(exposition));
        self.included().iter().for_each(|other| other.expose(exposition));
        process::expose(exposition);
        member.expose(exposition);
    }

    fn expose_log(&self, exposition: &mut Exposition) {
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
    }
}

fn expose_status(exposition: &mut Exposition, status: &Status) {
    use Kind::{Counter, Gauge};
    let numbers: [(&str, Kind, &str, u64); 7] = [
        (
            "etcd_server_has_leader",
            Gauge,
            "Whether or not a leader exists. 1 is existence, 0 is not.",
            u64::from(status.has_leader()),
        ),
        (
            "jangada_can_serve",
            Gauge,
            "1 while requests to this member can be expected to succeed.",
            u64::from(status.can_serve),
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
    ];
    for (name, kind, help, value) in numbers {
        exposition.family(name, kind, help).sample(&[], value);
    }
}

fn expose_indexes(exposition: &mut Exposition, status: &Status) {
    let numbers: [(&str, &str, u64); 2] = [
        (
            "etcd_server_proposals_committed_total",
            "The total number of consensus proposals committed.",
            status.commit_index,
        ),
        (
            "etcd_server_proposals_applied_total",
            "The total number of consensus proposals applied.",
            status.applied_index,
        ),
    ];
    for (name, help, value) in numbers {
        exposition.family(name, Kind::Gauge, help).sample(&[], value);
    }
}
