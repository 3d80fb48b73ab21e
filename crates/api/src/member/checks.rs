//! Periodic checks of the log's size, the store's health and the alarms.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use jangada_kv::{Alarm, AlarmAction, AlarmKind, Command, DefragmentStatus};
use jangada_listen::ShutdownSignal;

use super::broken;
use super::local_member::LocalMember;
use super::reports::Reports;
use super::space::{Space, SpaceObservation};
use crate::member_api::{MemberApi, Sizes};
use crate::membership::Connection;

/// How often the checks run.
const INTERVAL: Duration = Duration::from_secs(1);

/// How often to request the leader's time. Tokens expire by that time, and a member that was
/// suspended or applies entries late drifts from it.
const TIME_INTERVAL: Duration = Duration::from_secs(10);

/// How long to wait before the alarm CORRUPT is proposed again, in case the proposal was lost.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The log size that causes the first warning. A log grows this large only if it cannot be purged.
const LOG_WARNING_BYTES: u64 = 1 << 30;

/// Runs the checks once a second, until the member stops.
///
/// It logs compactions, defragmentations, snapshots, alarms and a growing log, and ends the streams
/// of a member that is quarantined or cut off. It disarms NOSPACE once the store is below its
/// quota, and raises CORRUPT if the members' states differ and no majority agrees. If the storage
/// engine could not be read it aborts the process, because the store's content is then unknown.
pub(super) async fn run(
    metrics: Arc<jangada::NodeMetrics>,
    api: LocalMember,
    shutdown: ShutdownSignal,
    mut reports: Reports,
) {
    let store = api.store().clone();
    let begin = Instant::now();
    let mut warn_at = LOG_WARNING_BYTES;
    let mut compacted = store.read().compact_revision();
    let mut snapshots = SnapshotCounts::default();
    let mut defragmented = 0;
    let mut alarms = Vec::new();
    let mut space = Space::default();
    let mut corrupt_reported: Option<Instant> = None;
    let mut time_asked = begin;
    loop {
        tokio::time::sleep(INTERVAL).await;
        reports.check(begin.elapsed(), &api, &metrics);
        if store.is_auth_enabled() && time_asked.elapsed() >= TIME_INTERVAL {
            time_asked = Instant::now();
            let api = api.clone();
            spawn_detached(async move { api.learn_time().await });
        }
        let compact_revision = store.read().compact_revision();
        if compacted < compact_revision {
            tracing::info!(compact_revision, "finished scheduled compaction");
            compacted = compact_revision;
        }
        log_defragmentation(&mut defragmented, &api);
        let node_status = api.node_status();
        shutdown.set_unhealthy(node_status.quarantine.is_some() || api.is_cut_off());
        let raised = store.read().alarms();
        log_alarms(&mut alarms, raised);
        log_snapshots(&mut snapshots, &node_status);
        if let Some(fault) = store.fault() {
            broken(&fault)
        }
        if let Some(command) = space.step(begin.elapsed(), &observe_space(&api)) {
            tracing::info!("the store is below its quota again; ending the alarm NOSPACE");
            let api = api.clone();
            spawn_detached(async move { api.propose(command).await });
        }
        let recently_reported = corrupt_reported.is_some_and(|at| at.elapsed() < REPORT_INTERVAL);
        if let Some(index) = node_status.hashes_differ
            && !recently_reported
            && !store.read().is_raised(AlarmKind::Corrupt)
        {
            tracing::error!(
                index = index.0,
                "replica divergence without a majority; compare the members' hashes"
            );
            corrupt_reported = Some(Instant::now());
            let member = api.status().member_id;
            let (action, kind) = (AlarmAction::Activate, AlarmKind::Corrupt);
            let (api, command) = (api.clone(), Command::Alarm { action, member, kind });
            spawn_detached(async move { api.propose(command).await });
        }
        warn_of_log_size(&mut warn_at, metrics.log_bytes.load(Ordering::Relaxed));
    }
}

/// Runs a task without waiting for it, so that a lost proposal does not stall the checks.
fn spawn_detached(task: impl Future + 'static) {
    tokio::task::spawn_local(task);
}

/// How many snapshots have been logged.
#[derive(Default)]
struct SnapshotCounts {
    sent: u64,
    installed: u64,
}

fn log_snapshots(logged: &mut SnapshotCounts, status: &jangada::Status) {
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

fn log_defragmentation(logged: &mut u64, api: &LocalMember) {
    let DefragmentStatus { ended, error, .. } = api.store().defragment_status();
    if std::mem::replace(logged, ended) == ended {
        return;
    }
    let Sizes { allocated: db_size, in_use: db_size_in_use, .. } = api.sizes();
    match error {
        None => tracing::info!(db_size, db_size_in_use, "finished defragmenting directory"),
        Some(error) => tracing::warn!(%error, db_size, db_size_in_use, "failed to defragment"),
    }
}

fn log_alarms(known: &mut Vec<Alarm>, raised: Vec<Alarm>) {
    for (these, others, change) in [(&raised, &*known, "raised"), (&*known, &raised, "disarmed")] {
        for Alarm { kind, member } in these.iter().filter(|alarm| !others.contains(alarm)) {
            let alarm = format!("{kind:?}").to_uppercase();
            tracing::warn!(alarm, from = format!("{member:x}"), "alarm {change}");
        }
    }
    *known = raised;
}

fn observe_space(api: &LocalMember) -> SpaceObservation {
    let status = api.status();
    let (in_use, alarms) = {
        let guard = api.store().read();
        (guard.size_in_use(), guard.alarms())
    };
    let raised = alarms.into_iter().filter(|alarm| alarm.kind == AlarmKind::NoSpace);
    let connected = api.members().into_iter().filter(|m| m.connection != Connection::None);
    SpaceObservation {
        own: status.member_id,
        leads: status.leader == Some(status.member_id),
        in_use,
        quota: api.quota(),
        raised: raised.map(|alarm| alarm.member).collect(),
        connected: connected.map(|member| member.id).collect(),
    }
}
