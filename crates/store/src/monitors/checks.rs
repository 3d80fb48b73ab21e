//! Periodic checks of the store's health and of the alarms.

use std::time::{Duration, Instant};

use jangada_kv::{Alarm, AlarmAction, AlarmKind, Command, DefragmentStatus};
use jangada_ops::membership::Connection;
use jangada_ops::{Cluster, broken};
use tokio::task::spawn_local;

use super::space::{Space, SpaceObservation};
use crate::local_store::KvMember;
use crate::member_api::{Sizes, Store};

/// How often the checks run.
const INTERVAL: Duration = Duration::from_secs(1);

/// How often to request the leader's time. Tokens expire by that time, and a member that was
/// suspended or applies entries late drifts from it.
const TIME_INTERVAL: Duration = Duration::from_secs(10);

/// How long to wait before the alarm CORRUPT is proposed again, in case the proposal was lost.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Runs the checks once a second, until the task is aborted.
///
/// It logs compactions, defragmentations and alarms. It disarms NOSPACE once the store is below its
/// quota, and raises CORRUPT if the members' states differ and no majority agrees. If the storage
/// engine could not be read it aborts the process, because the store's content is then unknown.
///
/// Requests to the leader get tasks of their own, so that a lost one does not stall the checks.
pub(super) async fn run(api: KvMember) {
    let store = api.store().clone();
    let begin = Instant::now();
    let mut compacted = store.read().compact_revision();
    let mut defragmented = 0;
    let mut alarms = Vec::new();
    let mut space = Space::default();
    let mut corrupt_reported: Option<Instant> = None;
    let mut time_asked = begin;
    let mut bumped_to = 0;
    loop {
        tokio::time::sleep(INTERVAL).await;
        if store.is_auth_enabled() && time_asked.elapsed() >= TIME_INTERVAL {
            time_asked = Instant::now();
            let api = api.clone();
            spawn_local(async move { api.learn_time().await });
        }
        let compact_revision = store.read().compact_revision();
        if compacted < compact_revision {
            tracing::info!(compact_revision, "finished scheduled compaction");
            compacted = compact_revision;
        }
        log_defragmentation(&mut defragmented, &api);
        let raised = store.read().alarms();
        log_alarms(&mut alarms, raised);
        if let Some(fault) = store.fault() {
            broken(&fault)
        }
        if let Some(command) = space.step(begin.elapsed(), &observe_space(&api)) {
            tracing::info!("the store is below its quota again; ending the alarm NOSPACE");
            let api = api.clone();
            spawn_local(async move { api.propose(command).await });
        }
        pass_last_deletion(&api, &mut bumped_to);
        let recently_reported = corrupt_reported.is_some_and(|at| at.elapsed() < REPORT_INTERVAL);
        // From cluster version 3, such members refuse all requests, and so need no alarm.
        let differs = |status: &jangada::raw::Status| {
            status.hashes_differ.filter(|_| !status.refuses_requests())
        };
        if let Some(index) = api.handle().with_status(differs)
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
            spawn_local(async move { api.propose(command).await });
        }
    }
}

/// Moves a full cluster past a deletion that a client has compacted.
///
/// A compaction keeps the tombstones of its own revision, for watchers that start there. They take
/// as much memory as the keys did, and a full cluster accepts no put that would make a later
/// revision. So the leader makes an empty one, and compacts up to it. It does so once for each
/// compaction of a client: `bumped_to` is the revision that it has made last.
fn pass_last_deletion(api: &KvMember, bumped_to: &mut i64) {
    let (revision, compacted) = {
        let guard = api.store().read();
        (guard.revision(), guard.compact_revision())
    };
    if api.is_quorum_full() && revision == compacted && revision > *bumped_to {
        *bumped_to = revision + 1;
        tracing::info!(revision, "compacting one revision further, to remove its tombstones");
        let api = api.clone();
        spawn_local(
            async move { api.propose(Command::BumpRevision { amount: 1, limit: 0 }).await },
        );
    }
}

fn log_defragmentation(logged: &mut u64, api: &KvMember) {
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

fn observe_space(api: &KvMember) -> SpaceObservation {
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
