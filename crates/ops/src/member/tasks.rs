//! The tasks through which members share their time, connections, disks and reports.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jangada::NodeId;
use jangada::raw::LeaderCaller;
use jangada_raft::RoleKind;

use super::clock::{self, TAG_TIME};
use super::disk_driver::DiskDriver;
use super::{LocalMember, lock};
use crate::application::Application;
use crate::cluster::Cluster;
use crate::leader_calls::{BackgroundTask, LeaderCallRouter, Spawn};
use crate::membership::Connectivity;
use crate::overview::{self, Exchange, Leading, TAG_REPORT};
use crate::runtime::Runtime;

/// How often the term and the leader are noted for the web page: several times within an election.
const LEADER_INTERVAL: Duration = Duration::from_millis(100);

/// How often the cluster's clock is read. An entry's time counts from the first reading that sees
/// it, so the clock needs readings even while no client asks for the time.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// How often a request for connectivity checks whether all members have responded.
const RESPONSE_POLL: Duration = Duration::from_millis(10);

/// Registers the handlers for leader calls about time, connectivity, disks and reports, and returns
/// the periodic tasks that go with them. The tasks run until they are dropped.
///
/// `clock` is the member's own clock. In a simulation it drifts from the one that times requests.
#[must_use]
pub fn cluster_tasks<A: Application, R: Runtime>(
    member: &LocalMember<A, R>,
    clock: &R,
    spawn: &Spawn,
    router: &mut LeaderCallRouter,
) -> Vec<BackgroundTask> {
    let leader = member.clone();
    router.route(TAG_TIME, move |_, bytes| leader.clone().answer_time(bytes));
    let (leader, own_clock) = (member.clone(), clock.clone());
    router.route(Connectivity::TAG, move |_, bytes| {
        leader.clone().answer_connectivity(own_clock.clone(), bytes)
    });
    let leader = member.clone();
    router.route(TAG_REPORT, move |from, bytes| {
        ready(overview::decode(&bytes).and_then(|report| leader.exchange_reports(from, report)))
    });
    let disks = DiskDriver { member: member.clone(), clock: clock.clone(), spawn: spawn.clone() };
    vec![
        disks.start(router),
        Box::pin(member.clone().note_leaders(clock.clone())),
        Box::pin(member.clone().read_cluster_clock(clock.clone())),
    ]
}

impl<A: Application, R: Runtime> LocalMember<A, R> {
    async fn note_leaders(self, clock: R) {
        loop {
            clock.pause(LEADER_INTERVAL).await;
            let state = self.handle().with_status(|status| status.soft_state);
            self.metrics().overview.note_leader(state.term.0, state.leader.map(|id| id.0));
        }
    }

    async fn read_cluster_clock(self, clock: R) {
        loop {
            clock.pause(CLOCK_INTERVAL).await;
            self.time_ms();
        }
    }

    /// The cluster's time; `None` if the call is malformed or this member does not lead. A deposed
    /// leader's clock no longer counts, so the member confirms its role first.
    async fn answer_time(self, bytes: Bytes) -> Option<Bytes> {
        if bytes != clock::QUESTION {
            return None;
        }
        self.handle().read_barrier().await.ok()?;
        self.leads_in()?;
        Some(clock::encode(self.time_ms()))
    }

    /// The leader's connections; `None` if the call is malformed or this member does not lead.
    async fn answer_connectivity(self, clock: R, bytes: Bytes) -> Option<Bytes> {
        if bytes != Connectivity::QUESTION {
            return None;
        }
        Some(self.confirmed_connectivity(&clock).await?.encode())
    }

    /// The connections to those members that have responded since the request arrived. A frozen
    /// member still looks connected, and a membership change that relied on it could cost the
    /// quorum.
    async fn confirmed_connectivity(&self, clock: &R) -> Option<Connectivity> {
        let asked_us = self.handle().with_status(|status| status.now_us);
        // The caller waits for an election timeout.
        let deadline = clock.now() + self.election_timeout() / 2;
        self.handle().read_barrier().await.ok()?;
        loop {
            let status = self.handle().status();
            if status.soft_state.role != RoleKind::Leader {
                return None;
            }
            let is_silent = |peer: &&NodeId| {
                status.heard_us.get(peer).is_none_or(|heard_us| *heard_us < asked_us)
            };
            let silent = status.connected.keys().filter(is_silent);
            let mut absent: Vec<u64> = silent.map(|peer| peer.0).collect();
            if absent.is_empty() || clock.now() >= deadline {
                // Members with a full disk cannot acknowledge writes.
                absent.extend(lock(&self.inner.disks).full());
                return Some(
                    Connectivity::of(self.inner.member.member_id, &status).without(&absent),
                );
            }
            clock.pause(RESPONSE_POLL).await;
        }
    }

    /// Stores a member's report for the web page, and returns all reports; `None` if this member
    /// does not lead.
    fn exchange_reports(&self, from: LeaderCaller, exchange: Exchange) -> Option<Bytes> {
        let from = match from {
            LeaderCaller::Own(_) => self.inner.member.member_id,
            LeaderCaller::Peer { peer, .. } => peer.0,
        };
        let (leading, configuration) = self.handle().with_status(|status| {
            let connected = status
                .connected
                .keys()
                .map(|peer| peer.0)
                .chain([self.inner.member.member_id])
                .collect();
            let leading =
                Leading { term: status.soft_state.term.0, commit: status.commit.0, connected };
            let leads = status.soft_state.role == RoleKind::Leader;
            leads.then(|| (leading, Arc::clone(&status.configuration)))
        })?;
        let table = self.metrics().overview.update(|board, now_ms| {
            board.retain(|member| configuration.is_member(NodeId(member)));
            board.respond(now_ms, from, exchange, leading)
        });
        Some(overview::encode(&table))
    }
}
