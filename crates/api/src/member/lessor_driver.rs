//! Handles leader calls about leases, time, connectivity, full disks and reports, and drives
//! [`Lessor`] and [`Disks`](super::disks::Disks).
//!
//! A deposed leader could confirm the renewal of a lease that its successor then expires. So a
//! lease request is answered only after a leadership confirmation that began after the request
//! arrived. Waiting requests share one round of heartbeats.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use jangada::entry::EntryBuilder;
use jangada::raft::{RoleKind, Term};
use jangada::{Handle, LeaderCall, LeaderCallStream, LeaderCaller, NodeId, NodeMetrics};
use jangada_kv::{COMMAND_VERSION, Command, ReadHandle};
use tokio::sync::Notify;

use super::disks::{DiskObservation, DiskReport, DiskResponse, Disks};
use super::local_member::{LocalMember, Timer, lock};
use crate::lease::{LeaseInternalRequest, LeaseInternalResponse, LeaseProposal, Lessor, Renewal};
use crate::machine::KvMachine;
use crate::member_api::MemberApi;
use crate::membership::Connectivity;
use crate::metrics::Metrics;
use crate::overview::{self, Exchange, Leading};

/// How often the lessor steps: a fifth of etcd's interval. A step is cheap, because it processes
/// only the leases that are due.
const INTERVAL: Duration = Duration::from_millis(100);

/// How often the disks are checked. That is soon enough, because the log still has a reserve when
/// it first reports a full disk.
const DISK_INTERVAL: Duration = Duration::from_secs(1);

/// How often a request for connectivity checks whether all members have responded.
const RESPONSE_POLL: Duration = Duration::from_millis(10);

/// A future on the lessor's thread.
pub type BackgroundTask = Pin<Box<dyn Future<Output = ()>>>;

/// Drives a member's lessor.
pub struct LessorDriver<T> {
    member_id: u64,
    handle: Handle<KvMachine>,
    store: ReadHandle,
    metrics: Arc<Metrics>,
    timer: T,
    election_timeout: Duration,
    /// Reads the cluster's time, as this member knows it.
    time_ms: Box<dyn Fn() -> u64>,
    spawn: Box<dyn Fn(BackgroundTask)>,
    lessor: RefCell<Lessor>,
    own: u64,
    node_metrics: Arc<NodeMetrics>,
    disks: Arc<Mutex<Disks>>,
    /// Tells waiting renewals that a command was applied or that leadership has changed.
    progress: Notify,
}

impl<T> std::fmt::Debug for LessorDriver<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LessorDriver").field("member_id", &self.member_id).finish_non_exhaustive()
    }
}

impl<T: Timer> LessorDriver<T> {
    /// Creates the driver of a lessor that does not lead yet. `timer` is the member's own clock,
    /// and `spawn` runs a future on the driver's thread.
    pub fn new<S: Timer>(
        api: &LocalMember<S>,
        metrics: Arc<Metrics>,
        lessor: Lessor,
        timer: T,
        spawn: Box<dyn Fn(BackgroundTask)>,
    ) -> Rc<LessorDriver<T>> {
        Rc::new(LessorDriver {
            member_id: api.status().member_id,
            handle: api.handle().clone(),
            store: api.store().clone(),
            metrics,
            timer,
            election_timeout: api.election_timeout(),
            time_ms: Box::new({
                let api = api.clone();
                move || api.time_ms()
            }),
            spawn,
            lessor: RefCell::new(lessor),
            own: api.status().member_id,
            node_metrics: Arc::clone(api.metrics()),
            disks: Arc::clone(api.disks()),
            progress: Notify::new(),
        })
    }

    /// Steps the lessor and responds to leader calls, until the member stops.
    pub async fn run(self: Rc<Self>) {
        let mut calls: LeaderCallStream<KvMachine> = self.handle.leader_calls();
        let mut advanced = self.timer.now();
        let mut disks_checked = advanced;
        self.advance();
        loop {
            let left = (advanced + INTERVAL).saturating_sub(self.timer.now());
            if left.is_zero() {
                self.advance();
                advanced = self.timer.now();
                let state = self.handle.with_status(|status| status.soft_state);
                self.metrics.overview.note_leader(state.term.0, state.leader.map(|id| id.0));
                if advanced >= disks_checked + DISK_INTERVAL {
                    disks_checked = advanced;
                    self.check_disks();
                    // The cluster's clock needs regular readings.
                    (self.time_ms)();
                }
                continue;
            }
            let Some(call) = self.timer.within(left, calls.next()).await else { continue };
            // Bounded by the peers' calls in flight.
            let Some(LeaderCall { from, bytes, .. }) = call else { return };
            if let Some(report) = DiskReport::decode(&bytes) {
                let response = self.disk_reported(from, report);
                self.handle.respond(from, Some(response.encode()));
                continue;
            }
            if let Some(exchange) = overview::decode(&bytes) {
                self.handle.respond(from, self.exchange_reports(from, exchange));
                continue;
            }
            let driver = Rc::clone(&self);
            (self.spawn)(Box::pin(async move {
                let answer = driver.answer(&bytes).await;
                driver.handle.respond(from, answer);
            }));
        }
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.timer.now().as_micros()).unwrap_or(u64::MAX)
    }

    /// Measures this member's disks, and carries out what [`Disks`] decides.
    fn check_disks(self: &Rc<Self>) {
        let are_files_missing = lock(&self.disks).are_files_missing();
        let is_engine_full = are_files_missing || self.store.is_short_of_space();
        let is_log_full = self.handle.with_status(|status| status.log_full);
        let is_full = is_engine_full || is_log_full;
        if !is_full && lock(&self.disks).is_idle() {
            return;
        }
        let peers = self.node_metrics.peers();
        let disconnected: Vec<u64> =
            peers.iter().filter(|peer| !peer.up).map(|peer| peer.peer.0).collect();
        let (leads, configuration) = self.handle.with_status(|status| {
            (status.soft_state.role == RoleKind::Leader, Arc::clone(&status.configuration))
        });
        let observed = DiskObservation {
            own: self.own,
            leads,
            is_full,
            is_engine_full,
            configuration: &configuration,
            disconnected: &disconnected,
        };
        let actions = lock(&self.disks).step(self.timer.now(), &observed);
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
                    full = %self.names(&lock(&self.disks).full()),
                    "no quorum has space on its disk; writes are refused until one has"
                );
            }
            self.handle.report_space(space);
        }
        if let Some(report) = actions.report {
            (self.spawn)(Box::pin(Rc::clone(self).report_disk(report)));
        }
        if let Some(to) = actions.transfer_to {
            tracing::warn!(to = %self.names(&[to]), "transferring leadership: the disk is full");
            let transferred = self.handle.transfer_leadership(Some(NodeId(to)));
            (self.spawn)(Box::pin(async move {
                let _ = transferred.await;
            }));
        }
    }

    /// Sends a report to the leader. A lost report is repeated by the next step.
    async fn report_disk(self: Rc<Self>, report: DiskReport) {
        let Ok(response) = self.handle.call_leader(report.encode()).await else { return };
        if let Some(response) = DiskResponse::decode(&response) {
            let applied = self.handle.with_status(|status| status.applied_state.applied.index.0);
            lock(&self.disks).responded(report, &response, applied);
        }
    }

    fn disk_reported(&self, from: LeaderCaller, report: DiskReport) -> DiskResponse {
        let applied = self.handle.with_status(|status| status.applied_state.applied.index.0);
        let mut disks = lock(&self.disks);
        if let LeaderCaller::Peer { peer, .. } = from
            && disks.reported(self.timer.now(), peer.0, report)
        {
            let member = self.names(&[peer.0]);
            match report.is_full {
                true => tracing::warn!(%member, "no space left on the disk of a member"),
                false => tracing::info!(%member, "the disk of a member has space again"),
            }
        }
        DiskResponse { applied, full: disks.full() }
    }

    /// Stores a member's report for the web page, and returns all reports; `None` if this member
    /// does not lead.
    fn exchange_reports(&self, from: LeaderCaller, exchange: Exchange) -> Option<Bytes> {
        let from = match from {
            LeaderCaller::Own(_) => self.own,
            LeaderCaller::Peer { peer, .. } => peer.0,
        };
        let (leading, configuration) = self.handle.with_status(|status| {
            let connected = status.connected.keys().map(|peer| peer.0).chain([self.own]).collect();
            let leading =
                Leading { term: status.soft_state.term.0, commit: status.commit.0, connected };
            let leads = status.soft_state.role == RoleKind::Leader;
            leads.then(|| (leading, Arc::clone(&status.configuration)))
        })?;
        let table = self.metrics.overview.update(|board, now_ms| {
            board.retain(|member| configuration.is_member(NodeId(member)));
            board.respond(now_ms, from, exchange, leading)
        });
        Some(overview::encode(&table))
    }

    fn names(&self, members: &[u64]) -> String {
        let published = self.store.read().members();
        let name = |id: &u64| {
            let known = published.iter().find(|member| member.id == *id);
            format!("{} ({id:x})", known.map_or("unnamed", |member| &member.name))
        };
        members.iter().map(name).collect::<Vec<_>>().join(", ")
    }

    /// The term in which this member leads and has applied an entry of its own.
    fn leads_in(&self) -> Option<u64> {
        let (soft_state, applied) =
            self.handle.with_status(|status| (status.soft_state, status.applied_state.applied));
        let leads = soft_state.role == RoleKind::Leader && applied.term == soft_state.term;
        leads.then_some(soft_state.term.0)
    }

    /// Steps the lessor and proposes its commands. A standby counts no leases; once it is opened,
    /// it begins as a new leader does.
    fn advance(self: &Rc<Self>) {
        let leads_in = self.leads_in().filter(|_| self.store.read().standby_epoch().is_none());
        let mut proposals = Vec::new();
        {
            let mut lessor = self.lessor.borrow_mut();
            if lessor.leads_in() != leads_in {
                self.progress.notify_waiters();
            }
            lessor.step(self.now_us(), leads_in, &self.store, &mut proposals);
        }
        for proposal in proposals {
            (self.spawn)(Box::pin(Rc::clone(self).propose(proposal)));
        }
    }

    /// Proposes a command in the lessor's term, and reports the outcome to the lessor.
    async fn propose(self: Rc<Self>, proposal: LeaseProposal) {
        let LeaseProposal { number, term, command } = proposal;
        let mut buffer = EntryBuilder::buffer(0);
        Command::Lease(command).encode_into(&mut buffer);
        let proposed = self.handle.propose_in_term(buffer, COMMAND_VERSION, Term(term)).await;
        let applied = proposed.is_ok_and(|reply| reply.result.is_ok());
        {
            let mut lessor = self.lessor.borrow_mut();
            let before = lessor.expired();
            lessor.done(self.now_us(), number, applied);
            self.metrics.leases.expired.add(lessor.expired() - before);
        }
        self.advance();
        self.progress.notify_waiters();
    }

    /// Answers a leader call about leases, time or connectivity; `None` if the call is malformed or
    /// this member does not lead.
    async fn answer(self: &Rc<Self>, bytes: &[u8]) -> Option<Bytes> {
        if bytes == Connectivity::QUESTION {
            return Some(self.connectivity().await?.encode());
        }
        let request = LeaseInternalRequest::decode(bytes).ok()?;
        self.handle.read_barrier().await.ok()?;
        self.advance();
        let seconds = match request {
            LeaseInternalRequest::Remaining(ids) => {
                let (lessor, now_us) = (self.lessor.borrow(), self.now_us());
                lessor.leads_in()?;
                ids.into_iter().map(|id| lessor.remaining(now_us, id)).collect()
            }
            LeaseInternalRequest::Renew(ids) => self.renew(&ids).await?,
            LeaseInternalRequest::Time => {
                self.leads_in()?;
                vec![i64::try_from((self.time_ms)()).ok()]
            }
        };
        Some(LeaseInternalResponse(seconds).encode())
    }

    /// The connections to those members that have responded since the request arrived. A frozen
    /// member still looks connected, and a membership change that relied on it could cost the
    /// quorum.
    async fn connectivity(&self) -> Option<Connectivity> {
        let asked_us = self.handle.with_status(|status| status.now_us);
        // The caller waits for an election timeout.
        let deadline = self.timer.now() + self.election_timeout / 2;
        self.handle.read_barrier().await.ok()?;
        loop {
            let status = self.handle.status();
            if status.soft_state.role != RoleKind::Leader {
                return None;
            }
            let is_silent = |peer: &&NodeId| {
                status.heard_us.get(peer).is_none_or(|heard_us| *heard_us < asked_us)
            };
            let silent = status.connected.keys().filter(is_silent);
            let mut absent: Vec<u64> = silent.map(|peer| peer.0).collect();
            if absent.is_empty() || self.timer.now() >= deadline {
                // Members with a full disk cannot acknowledge writes.
                absent.extend(lock(&self.disks).full());
                return Some(Connectivity::of(self.member_id, &status).without(&absent));
            }
            self.timer.within(RESPONSE_POLL, std::future::pending::<()>()).await;
        }
    }

    /// Renews leases, and waits for commands in flight where necessary. Returns each full TTL in
    /// seconds, or `None` if this member no longer leads.
    async fn renew(self: &Rc<Self>, ids: &[i64]) -> Option<Vec<Option<i64>>> {
        let mut seconds = vec![None; ids.len()];
        let mut left: Vec<usize> = (0..ids.len()).collect();
        loop {
            let mut progress = std::pin::pin!(self.progress.notified());
            progress.as_mut().enable();
            left = self.renew_some(ids, &left, &mut seconds)?;
            if left.is_empty() {
                return Some(seconds);
            }
            self.advance();
            progress.await;
            // Another member may have become leader meanwhile.
            self.handle.read_barrier().await.ok()?;
            self.advance();
        }
    }

    /// Renews the leases at these `positions` in `ids`. Returns the positions that must wait, or
    /// `None` if this member does not lead.
    fn renew_some(
        &self,
        ids: &[i64],
        positions: &[usize],
        seconds: &mut [Option<i64>],
    ) -> Option<Vec<usize>> {
        let (mut lessor, now_us) = (self.lessor.borrow_mut(), self.now_us());
        let mut wait = Vec::new();
        for position in positions.iter().copied() {
            match lessor.renew(now_us, ids[position]) {
                Renewal::Renewed(ttl) => {
                    self.metrics.leases.renewed.increment();
                    seconds[position] = Some(ttl);
                }
                Renewal::Gone => seconds[position] = None,
                Renewal::Wait => wait.push(position),
                Renewal::NotLeading => return None,
            }
        }
        Some(wait)
    }
}
