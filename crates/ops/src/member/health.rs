//! What a member says of its own state, to its peers' web UIs and to `jangada doctor`.

use std::sync::atomic::Ordering;
use std::time::SystemTime;

use super::LocalMember;
use crate::application::Application;
use crate::cluster::Cluster;
use crate::health::Health;
use crate::metrics::{self, Metrics};
use crate::names;
use crate::overview::{Load, Report};
use crate::runtime::Runtime;

pub(super) fn health(member: &LocalMember<impl Application, impl Runtime>) -> Health {
    let (status, metrics) = (member.status(), member.metrics());
    let configuration = member.node_status().configuration;
    let names_of = |ids: &[jangada::NodeId]| ids.iter().map(|id| names::name_of(id.0)).collect();
    let syncs = metrics.wal_fsync.count().max(1);
    Health {
        name: names::name_of(status.member_id),
        report: report(member, metrics, Load::default()),
        can_serve: status.has_leader() && !status.is_unavailable(),
        holds_version: status.holds_version,
        voters: names_of(&configuration.voters),
        learners: names_of(&configuration.learners),
        alarms: member.application().alarms(),
        sync_mean_ms: metrics.wal_fsync.sum_seconds() * 1e3 / syncs as f64,
        ..Health::default()
    }
}

pub(crate) fn report(
    api: &LocalMember<impl Application, impl Runtime>,
    metrics: &Metrics,
    load: Load,
) -> Report {
    let (status, usage) = (api.node_status(), api.application().usage());
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let expiry_s = metrics.certificates.first_expiry();
    Report {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_ms: metrics.overview.now_ms(),
        applied: status.applied_state.applied.index.0,
        is_quarantined: status.refuses_requests(),
        needs_snapshot: status.needs_snapshot,
        is_disk_full: api.is_disk_full(),
        is_memory_full: api.lacks_space() && !api.is_disk_full(),
        cannot_serve: status.soft_state.leader.is_some() && api.status().is_unavailable(),
        stray_clock_ms: status.is_clock_stray().then_some(status.clock_offset_ms),
        log_stalled_ms: status.log_stalled_us / 1000,
        log_bytes: api.node_metrics().log_bytes.load(Ordering::Relaxed),
        store_file_bytes: usage.file_bytes,
        quota_bytes: usage.quota_bytes,
        watchers: usage.watchers,
        slow_watchers: usage.slow_watchers,
        certificate_left_s: expiry_s.map(|expiry_s| expiry_s.saturating_sub_unsigned(now_s)),
        backup: metrics.backups.get().map(|backups| backups.report()),
        load: Load {
            store_bytes: usage.in_use_bytes,
            memory_bytes: metrics::resident_bytes(),
            ..load
        },
        copies_seen: Vec::new(),
        notices: metrics.journal.get().map(|journal| journal.notices()).unwrap_or_default(),
    }
}
