//! Drives [`Disks`]: measures this member's disks and memory, and sends and answers the reports.

use std::future::ready;
use std::rc::Rc;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use jangada::NodeId;
use jangada::raw::LeaderCaller;
use jangada_raft::RoleKind;

use super::disks::{DiskObservation, DiskReport, DiskResponse, Disks, Shortage, TAG_DISK};
use super::{LocalMember, lock};
use crate::application::Application;
use crate::cluster::Cluster;
use crate::leader_calls::{BackgroundTask, LeaderCallRouter, Spawn};
use crate::runtime::Runtime;

/// How often the disks are checked. That is soon enough, because the log still has a reserve when
/// it first reports a full disk.
const DISK_INTERVAL: Duration = Duration::from_secs(1);

/// The fastest growth of the application's memory that the checks are timed for: one thread that
/// applies entries does not reach it.
const GROWTH_BYTES_PER_MS: u64 = 1 << 20;

/// The shortest time between two checks. The state may exceed the limit of its memory by what
/// arrives in this time.
const MEMORY_INTERVAL_MIN: Duration = Duration::from_millis(25);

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
                driver.clock.pause(driver.next_interval()).await;
                driver.check_disks();
            }
        })
    }

    fn disks(&self) -> MutexGuard<'_, Disks> {
        lock(&self.member.inner.disks)
    }

    /// The time until the next check, which comes before any load can use up the memory.
    fn next_interval(&self) -> Duration {
        // `Disks::responded` gives a member with a full disk one interval to catch up.
        if self.member.is_disk_full() {
            return DISK_INTERVAL;
        }
        let until_full = Duration::from_millis(self.room_bytes() / GROWTH_BYTES_PER_MS);
        until_full.clamp(MEMORY_INTERVAL_MIN, DISK_INTERVAL)
    }

    fn room_bytes(&self) -> u64 {
        self.member.application().check_memory(self.clock.now())
    }

    /// Measures this member's disks and memory, and carries out what [`Disks`] decides.
    fn check_disks(self: &Rc<Self>) {
        let are_files_missing = self.disks().are_files_missing();
        let is_engine_full = are_files_missing || self.member.application().is_short_of_space();
        let is_log_full = self.member.handle().with_status(|status| status.log_full);
        let is_memory_full = self.room_bytes() == 0;
        let shortage = match is_engine_full || is_log_full {
            true => Some(Shortage::Disk),
            false => is_memory_full.then_some(Shortage::Memory),
        };
        if shortage.is_none() && self.disks().is_idle() {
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
            shortage,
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
                let [disk_full, memory_full] = [Shortage::Disk, Shortage::Memory]
                    .map(|shortage| self.disks().short_of(shortage));
                tracing::error!(
                    disk_full = %self.names(&disk_full),
                    memory_full = %self.names(&memory_full),
                    "no quorum has space on its disk and in its memory, so writes that add data \
                     are refused; delete keys and compact, or enlarge these members"
                );
            }
            self.member.handle().report_space(space);
        }
        if let Some(report) = actions.report {
            (self.spawn)(Box::pin(Rc::clone(self).report_disk(report)));
        }
        if let Some(to) = actions.transfer_to {
            tracing::warn!(to = %self.names(&[to]), "transferring leadership: short of space");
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

    fn disk_reported(self: &Rc<Self>, from: LeaderCaller, report: DiskReport) -> DiskResponse {
        let applied =
            self.member.handle().with_status(|status| status.applied_state.applied.index.0);
        if let LeaderCaller::Peer { peer, .. } = from {
            let is_news = self.disks().reported(self.clock.now(), peer.0, report);
            if is_news {
                self.react_to_report(peer.0, report);
            }
        }
        DiskResponse { applied, full: self.disks().full() }
    }

    /// Logs that a member's report has changed.
    fn react_to_report(self: &Rc<Self>, member: u64, report: DiskReport) {
        let member = self.names(&[member]);
        match report.shortage {
            Some(Shortage::Disk) => {
                tracing::warn!(%member, "no space left on the disk of a member");
            }
            Some(Shortage::Memory) => {
                tracing::warn!(%member, "the index of a member has reached its memory limit");
                // Memory has no reserve that would last until the next check.
                self.check_disks();
            }
            None => tracing::info!(%member, "a member has space again"),
        }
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
