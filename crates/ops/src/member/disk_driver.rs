//! Drives [`Disks`]: measures this member's disks, and sends and answers the reports about them.

use std::future::ready;
use std::rc::Rc;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use jangada::raft::RoleKind;
use jangada::{LeaderCaller, NodeId};

use super::disks::{DiskObservation, DiskReport, DiskResponse, Disks, TAG_DISK};
use super::{LocalMember, lock};
use crate::application::Application;
use crate::cluster::Cluster;
use crate::leader_calls::{BackgroundTask, LeaderCallRouter, Spawn};
use crate::runtime::Runtime;

/// How often the disks are checked. That is soon enough, because the log still has a reserve when
/// it first reports a full disk.
const DISK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct DiskDriver<A: Application, R> {
    pub(super) member: LocalMember<A, R>,
    pub(super) clock: R,
    pub(super) spawn: Spawn,
}

impl<A: Application, R: Runtime> DiskDriver<A, R> {
    /// Registers the handler for reports, and returns the task that checks the disks.
    pub(super) fn start(self, router: &mut LeaderCallRouter) -> BackgroundTask {
        let driver = Rc::new(self);
        let leader = Rc::clone(&driver);
        router.route(TAG_DISK, move |from, bytes| {
            let report = DiskReport::decode(&bytes);
            ready(report.map(|report| leader.disk_reported(from, report).encode()))
        });
        Box::pin(async move {
            loop {
                driver.clock.pause(DISK_INTERVAL).await;
                driver.check_disks();
            }
        })
    }

    fn disks(&self) -> MutexGuard<'_, Disks> {
        lock(&self.member.inner.disks)
    }

    /// Measures this member's disks, and carries out what [`Disks`] decides.
    fn check_disks(self: &Rc<Self>) {
        let are_files_missing = self.disks().are_files_missing();
        let is_engine_full = are_files_missing || self.member.application().is_short_of_space();
        let is_log_full = self.member.handle().with_status(|status| status.log_full);
        let is_full = is_engine_full || is_log_full;
        if !is_full && self.disks().is_idle() {
            return;
        }
        let peers = self.member.node_metrics().peers();
        let disconnected: Vec<u64> =
            peers.iter().filter(|peer| !peer.up).map(|peer| peer.peer.0).collect();
        let (leads, configuration) = self.member.handle().with_status(|status| {
            (status.soft_state.role == RoleKind::Leader, Arc::clone(&status.configuration))
        });
        let observed = DiskObservation {
            own: self.member.status().member_id,
            leads,
            is_full,
            is_engine_full,
            configuration: &configuration,
            disconnected: &disconnected,
        };
        let actions = self.disks().step(self.clock.now(), &observed);
        match actions.changed {
            Some(true) if are_files_missing => {}
            Some(true) => tracing::error!(
                is_log_full,
                is_engine_full,
                "no space left on the disk of this member; it lags until there is space, and \
                 leaves leadership to a member that has some"
            ),
            Some(false) => tracing::info!("the disk of this member has space again"),
            None => {}
        }
        if let Some(space) = actions.space {
            if space.quorum_is_full && leads {
                tracing::error!(
                    full = %self.names(&self.disks().full()),
                    "no quorum has space on its disk; writes are refused until one has"
                );
            }
            self.member.handle().report_space(space);
        }
        if let Some(report) = actions.report {
            (self.spawn)(Box::pin(Rc::clone(self).report_disk(report)));
        }
        if let Some(to) = actions.transfer_to {
            tracing::warn!(to = %self.names(&[to]), "transferring leadership: the disk is full");
            let transferred = self.member.handle().transfer_leadership(Some(NodeId(to)));
            (self.spawn)(Box::pin(async move {
                let _ = transferred.await;
            }));
        }
    }

    /// Sends a report to the leader. A lost report is repeated by the next step.
    async fn report_disk(self: Rc<Self>, report: DiskReport) {
        let Ok(response) = self.member.handle().call_leader(report.encode()).await else { return };
        if let Some(response) = DiskResponse::decode(&response) {
            let applied =
                self.member.handle().with_status(|status| status.applied_state.applied.index.0);
            self.disks().responded(report, &response, applied);
        }
    }

    fn disk_reported(&self, from: LeaderCaller, report: DiskReport) -> DiskResponse {
        let applied =
            self.member.handle().with_status(|status| status.applied_state.applied.index.0);
        let mut disks = self.disks();
        if let LeaderCaller::Peer { peer, .. } = from
            && disks.reported(self.clock.now(), peer.0, report)
        {
            let member = self.names(&[peer.0]);
            match report.is_full {
                true => tracing::warn!(%member, "no space left on the disk of a member"),
                false => tracing::info!(%member, "the disk of a member has space again"),
            }
        }
        DiskResponse { applied, full: disks.full() }
    }

    fn names(&self, members: &[u64]) -> String {
        let published = self.member.application().published();
        let name = |id: &u64| {
            let known = published.iter().find(|member| member.id == *id);
            format!("{} ({id:x})", known.map_or("unnamed", |member| &member.name))
        };
        members.iter().map(name).collect::<Vec<_>>().join(", ")
    }
}
