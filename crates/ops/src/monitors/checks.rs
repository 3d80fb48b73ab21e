//! Periodic checks of the member's health and of its log.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::reports::Reports;
use crate::application::Application;
use crate::cluster::Cluster;
use crate::member::LocalMember;

/// How often the checks run.
const INTERVAL: Duration = Duration::from_secs(1);

/// The log size that causes the first warning. A log grows this large only if it cannot be purged.
const LOG_WARNING_BYTES: u64 = 1 << 30;

/// Runs the checks once a second, until the task is aborted.
///
/// It logs a lost quorum, stalls, snapshots and a growing log, and ends the streams of a member
/// that is quarantined or cut off.
pub(super) async fn run<A: Application>(api: LocalMember<A>) {
    let begin = Instant::now();
    let mut reports = Reports::new(api.election_timeout(), api.metrics().clone());
    let mut warn_at = LOG_WARNING_BYTES;
    let mut snapshots = SnapshotCounts::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        reports.check(begin.elapsed(), &api, api.node_metrics());
        let node_status = api.node_status();
        api.shutdown().set_unhealthy(node_status.refuses_requests() || api.is_cut_off());
        log_snapshots(&mut snapshots, &node_status);
        warn_of_log_size(&mut warn_at, api.node_metrics().log_bytes.load(Ordering::Relaxed));
    }
}

/// How many snapshots have been logged.
#[derive(Default)]
struct SnapshotCounts {
    sent: u64,
    installed: u64,
}

fn log_snapshots(logged: &mut SnapshotCounts, status: &jangada::raw::Status) {
    if status.snapshots_sent > logged.sent {
        tracing::info!(count = status.snapshots_sent - logged.sent, "sent database snapshot");
    }
    if status.snapshots_installed > logged.installed {
        tracing::info!(applied = status.applied_state.applied.index.0, "applied snapshot");
    }
    *logged = SnapshotCounts { sent: status.snapshots_sent, installed: status.snapshots_installed };
}

/// Warns at [`LOG_WARNING_BYTES`], and again each time the log has doubled.
fn warn_of_log_size(warn_at: &mut u64, bytes: u64) {
    if bytes >= *warn_at {
        tracing::warn!(
            bytes,
            "the log is kept because a member is away or the engine is behind; bring the \
             member back, and watch the free space"
        );
        *warn_at = bytes.saturating_mul(2);
    } else if bytes < LOG_WARNING_BYTES {
        *warn_at = LOG_WARNING_BYTES;
    }
}
