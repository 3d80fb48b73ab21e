//! Periodic checks of the log's size, the store's health and the alarms.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use jangada_kv::{Alarm, AlarmAction, AlarmKind, Command, DefragmentStatus};

use super::broken;
use super::local_member::LocalMember;
use super::reports::Reports;
use super::space::{Space, SpaceObservation};
use crate::member_api::{MemberApi, Sizes};
use crate::membership::Connection;
use crate::shutdown::ShutdownSignal;

const INTERVAL: Duration = Duration::from_secs(1);

/// Tokens expire by the leader's time, and a suspended or lagging member drifts from it.
const TIME_INTERVAL: Duration = Duration::from_secs(10);

const REPORT_INTERVAL: Duration = Duration::from_secs(5);

const LOG_WARNING_BYTES: u64 = 1 << 30;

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
    let mut snapshots = (0, 0);
    let mut defragmented = 0;
    let mut alarms = Vec::new();
    let mut space = Space::default();
    let mut corrupt_reported: Option<Instant> = None;
    let mut time_asked = begin;
    loop {
        tokio::time::sleep(INTERVAL).await;
        reports.look(begin.elapsed(), &api, &metrics);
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
        let standing = api.node_status();
        shutdown.set_unhealthy(standing.quarantine.is_some() || api.is_cut_off());
        let raised = store.read().alarms();
        log_alarms(&mut alarms, raised);
        log_snapshots(&mut snapshots, &standing);
        if let Some(fault) = store.fault() {
            broken(&fault)
        }
        if let Some(command) = space.step(begin.elapsed(), &observed(&api)) {
            tracing::info!("the store is below its quota again; ending the alarm NOSPACE");
            let api = api.clone();
            spawn_detached(async move { api.propose(command).await });
        }
        let recently_reported = corrupt_reported.is_some_and(|at| at.elapsed() < REPORT_INTERVAL);
        if let Some(index) = standing.hashes_differ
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

fn spawn_detached(task: impl Future + 'static) {
    tokio::task::spawn_local(task.map(drop).boxed_local());
}

fn log_snapshots(logged: &mut (u64, u64), status: &jangada::Status) {
    if logged.0 < status.snapshots_sent {
        tracing::info!(count = status.snapshots_sent - logged.0, "sent database snapshot");
    }
    if logged.1 < status.snapshots_installed {
        tracing::info!(applied = status.applied_state.applied.index.0, "applied snapshot");
    }
    *logged = (status.snapshots_sent, status.snapshots_installed);
}

fn warn_of_log_size(warn_at: &mut u64, bytes: u64) {
    if *warn_at <= bytes {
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

fn observed(api: &LocalMember) -> SpaceObservation {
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
