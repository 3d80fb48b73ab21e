//! A cluster member as a sans-I/O component, which joins the consensus module, log, state machine
//! and transport.
//!
//! A driver passes in each [`Event`] and carries out each [`Effect`]. The member reads no clock and
//! opens no file or socket, so the simulator runs the same code as a server. This file has the
//! order of a step, and `received` passes each message to the part that it concerns.
//!
//! | directory | concern |
//! |---|---|
//! | `clients` | proposals, reads and other requests, until they are answered |
//! | `log` | writing, sending, repairing and purging entries |
//! | `apply` | the state machine, and the worker that runs it |
//! | `snapshots` | saving the state, and sending it to peers |
//! | `hashes` | comparing replies and states, between members and across a restart |
//! | `leadership` | elections, transfers and priorities; whether the member can serve |
//! | `peers` | who the members are: connections, identities, membership, versions |
//! | `time` | pings, the voters' clocks, and the cluster time |
//! | `hosted` | all that only a member of a hosted group needs |
//!
//! Pings, the cluster time, priorities, suspicion, timers and comparisons are machines of their
//! own. They have private state, take what they need as arguments, and return what to do. Only the
//! `mod.rs` of their directory sees the member.
//!
//! Invariants:
//! 1. An entry enters the log only under the log ID that the consensus module assigned to it.
//! 2. Entries are applied in order, each once, and only when committed.
//! 3. A proposal is committed at most once: it is sent again only if it is certain to be lost.
//! 4. A peer's messages count only once this member's own log holds the peer's incarnation ID. For
//!    a hosted member, the host ensures that through its root member.

mod apply;
mod bounds;
mod clients;
mod closing;
mod event;
mod hashes;
pub(crate) mod hosted;
mod leadership;
pub(crate) mod log;
mod options;
mod peers;
mod received;
mod snapshots;
mod start;
mod status;
mod time;

use jangada_entry::{CONFIGURATION_VERSION, Entry, EntryType, ProposalId, encode_configuration};
use jangada_net::{AdminRequest, PeerMessage};
use jangada_raft::{Input, LogId, NodeId, Output, Raft, RoleKind, SoftState, Term};

pub use apply::lending::MachineWork;
pub use bounds::{Bound, Overshoot};
pub use clients::admin::{ChangeError, TransferError};
pub use clients::leader_calls::{LeaderCall, LeaderCallError, LeaderCaller};
pub use clients::reads::ReadBatch;
pub use clients::stages::{Observer, Stage, StageObserver};
pub use event::{
    Effect, Event, PeerRejection, Peers, ProposeError, RequestId, SpaceReport, StopReason,
};
pub use hosted::budgets::Budgets;
pub use hosted::group::{
    AwaitedSplit, GroupChange, GroupEvent, GroupId, HOST_ID_MAX, Hosting, ParseGroupIdError, Place,
    SPLIT_COMMAND_BYTES_MAX, generation_of, host_of, member_id,
};
pub use leadership::causes::Election;
pub use leadership::first_start::{Consent, FirstStartWait, Witnesses};
pub use leadership::timers::Now;
pub use log::repair::{RepairCommand, RepairResult};
pub use log::requests::{LogBatch, LogPurge, LogRead, LogReader, LogWritten};
pub use options::Options;
pub(crate) use peers::membership::is_removed;
pub use peers::recovery::RecoveryReport;
pub(crate) use snapshots::BackupSource;
pub use snapshots::{PeerSnapshots, SnapshotWork, ViewRequest};
pub use start::{MemberStart, StartError};
pub use status::{StartupWarning, Status};
pub use time::pings::PingResults;

use crate::machine::StateMachine;
use apply::Applying;
use apply::lending::ApplierSlot;
use apply::timer_entries::TimerEntries;
use clients::admin::AdminRequests;
use clients::leader_calls::LeaderCalls;
use clients::proposals::{Proposals, Submission, entry_builder};
use clients::reads::Reads;
use clients::stages::Observations;
use closing::Closing;
use hashes::comparisons::Hashes;
use hashes::replay::Replay;
use hosted::Hosted;
use leadership::availability::Availability;
use leadership::first_start::FirstStart;
use leadership::priority::Claims;
use leadership::slowness::Slowness;
use leadership::suspicion::Suspicion;
use leadership::timers::Timers;
use leadership::transfer::Transfers;
use log::OwnLog;
use log::disk::StallDetector;
use log::metadata::MemberMetadata;
use log::repair::LogRepair;
use log::replication::Replication;
use peers::connections::Connections;
use peers::identities::Identities;
use peers::membership::{Configured, Members};
use peers::recovery::Recovery;
use peers::running_count::RunningCount;
use peers::version::Levels;
use snapshots::SnapshotTransfers;
use time::cluster_time::ClusterTime;
use time::pings::Pings;

/// A cluster member as a sans-I/O component. Its driver passes in events and carries out effects.
pub struct Member<M: StateMachine> {
    id: NodeId,
    /// The group whose log this is.
    group: u64,
    /// Names this run of the process in proposals and requests.
    boot_id: u64,
    options: Options,
    /// The time of the present step.
    now: Now,
    /// `None` in the root group.
    hosted: Option<Hosted>,
    /// Set once the member has been asked to stop.
    closing: Option<Closing>,

    raft: Raft,
    timers: Timers,
    time: ClusterTime,
    availability: Availability,
    suspicion: Suspicion,
    slowness: Slowness,
    /// The last known leader, and the term in which it led.
    leader_last: Option<(Term, NodeId)>,
    last_election: Option<Election>,
    /// How many leader changes the member has seen since it started.
    leader_changes: u64,

    // The state machine
    applier: ApplierSlot<M>,
    applying: Applying,
    timer_entries: TimerEntries,
    hashes: Hashes,
    replay: Replay,
    snapshots: SnapshotTransfers,

    // The log and its health
    log: OwnLog,
    disk: StallDetector,
    /// Set while entries of the log are corrupted.
    repair: Option<LogRepair>,
    recovery: Recovery,
    running_count: RunningCount,
    replication: Replication,

    // Clients
    proposals: Proposals,
    observations: Observations,
    reads: Reads,
    leader_calls: LeaderCalls,
    admin_requests: AdminRequests,
    transfers: Transfers,
    claims: Claims,

    // Membership
    members: Members,
    /// `None` if the member asks no witnesses.
    first_start: Option<FirstStart>,
    identities: Identities,
    connections: Connections,
    pings: Pings,
    levels: Levels,

    /// `None` unless [`Member::keep_raft_inputs`] was called.
    raft_inputs: Option<Vec<(Raft, Input)>>,
    /// A buffer for the consensus module's outputs, kept to save allocations.
    outputs: Vec<Output>,
    /// The effects of the present step, or those that a quiet step has left for the next.
    effects: Vec<Effect<M::Reply>>,
}

impl<M: StateMachine> Member<M> {
    /// The first half of a step (`Driver::step`): processes the events, and does
    /// everything except applying, which may take long. Appends the results to `effects`.
    pub(crate) fn take(
        &mut self,
        now: Now,
        events: &mut Vec<Event>,
        effects: &mut Vec<Effect<M::Reply>>,
    ) {
        assert!(self.now.monotonic_us <= now.monotonic_us, "the monotonic clock never goes back");
        self.now = now;
        self.applying.long_batches.step_begun(now.monotonic_us);
        if !self.effects.is_empty() {
            effects.append(&mut self.effects);
        }
        std::mem::swap(&mut self.effects, effects);
        if self.closing.is_some() {
            self.step_closing(events);
            return std::mem::swap(&mut self.effects, effects);
        }
        for event in events.drain(..) {
            self.event(event);
        }
        self.tick_pings();
        self.tick_time();
        self.tick_availability();
        self.tick_disk();
        self.tick_first_start();
        self.tick_timers();
        self.tick_suspicion();
        self.tick_connections();
        self.tick_snapshots();
        self.tick_repair();
        self.tick_recovery();
        self.tick_running_count();
        self.tick_proposals();
        if self.log.writes_at_once {
            self.write_log();
        }
        self.send_admin_requests();
        self.send_leader_calls();
        self.ask_for_reads();
        self.send_granted_appends();
        if !self.log.writes_at_once {
            self.write_log();
        }
        std::mem::swap(&mut self.effects, effects);
    }

    /// The second half of a step: applies committed entries, and responds to clients.
    pub(crate) fn apply_committed(&mut self, effects: &mut Vec<Effect<M::Reply>>) {
        if self.closing.is_some() {
            return;
        }
        std::mem::swap(&mut self.effects, effects);
        self.report_log_durable();
        self.report_stages();
        self.apply();
        self.tick_hashes();
        self.settle_admin_requests();
        self.settle_transfers();
        self.run_reads();
        if !self.log.writes_at_once {
            self.write_log();
        }
        self.purge_log();
        self.expire_proposals();
        self.expire_reads();
        self.expire_admin_requests();
        self.expire_leader_calls();
        self.expire_membership();
        self.tick_availability();
        match self.hosted {
            Some(_) => self.finish_hosted_step(),
            None => self.shrink_entry_cache(),
        }
        std::mem::swap(&mut self.effects, effects);
    }

    /// When the member must be stepped again if no event comes before, in microseconds of the
    /// monotonic clock.
    #[must_use]
    pub fn next_step_us(&self) -> u64 {
        if let Some(closing) = &self.closing {
            return closing.next_us(self.now);
        }
        let work_us = match self.hosted.as_ref().and_then(Hosted::quiet_until_us) {
            Some(until_us) => until_us,
            None => self.next_work_us(),
        };
        self.timers.next_us().map_or(work_us, |timer_us| timer_us.min(work_us))
    }

    /// The earliest deadline apart from the timers of the consensus module.
    fn next_work_us(&self) -> u64 {
        let now_us = self.now.monotonic_us;
        let may_offer = self.may_offer() && !self.awaits_slot();
        let parts = [
            self.applying.next_us(self.now),
            self.hashes_next_us(),
            self.replay.next_us().filter(|_| !self.log.writer.is_writing() && !self.is_repairing()),
            self.timer_entry_us(),
            self.snapshots.next_us(may_offer, now_us),
            self.snapshot_request_us(),
            self.disk.next_us(self.log.writer.is_writing(), &self.options),
            self.repair.as_ref().and_then(LogRepair::next_us),
            self.replication.next_us(),
            self.pings.next_us(),
            self.suspicion.next_us(),
            self.first_start.as_ref().and_then(FirstStart::next_us),
            self.availability_due_us(),
            self.time.next_us(self.now),
            self.proposals.next_us(),
            self.can_submit_held().then_some(now_us),
            self.paused_for_catch_up_us().filter(|_| self.proposals.holds_any()),
            self.reads.next_us(),
            self.leader_calls.next_us(),
            self.admin_requests.next_us(),
            self.transfers.next_us(),
            self.members.next_us(now_us, &self.options),
        ];
        let log_us = match &self.hosted {
            Some(hosted) if !self.log.has_unwritten() => self.hosted_next_us(hosted),
            _ => Some(self.log.next_us(self.now)),
        };
        parts.into_iter().flatten().fold(log_us.unwrap_or(u64::MAX), u64::min)
    }

    /// This member's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    /// The consensus module, for inspection.
    #[must_use]
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The last entry of the log if it is in memory, for inspection.
    #[must_use]
    pub fn last_entry(&self) -> Option<Entry> {
        let (cache, last) = (&self.log.entry_cache, self.raft.last_index());
        cache.holds(last).then(|| cache.read(last, last, u64::MAX).pop())?
    }

    /// Keeps each input of the consensus module with the state before it, for a debugger. Call
    /// [`Member::take_raft_inputs`] after each step.
    pub fn keep_raft_inputs(&mut self) {
        self.raft_inputs.get_or_insert_default();
    }

    /// The inputs that were kept since the last call, oldest first.
    pub fn take_raft_inputs(&mut self) -> Vec<(Raft, Input)> {
        self.raft_inputs.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// The state machine, for inspection.
    ///
    /// # Panics
    /// Between [`Member::lend_machine`] and [`Member::return_machine`].
    #[must_use]
    pub fn machine(&self) -> &M {
        self.applier.machine().expect("the state machine is not lent")
    }

    /// Whether nothing is in flight: no write, no read, and no waiting proposal.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.log.writer.is_busy()
            && self.reads.is_idle()
            && !self.proposals.holds_any()
            && !self.proposals.unresolved.has_lost()
            && self.admin_requests.len() == 0
            && self.leader_calls.len() == 0
            && self.snapshots.is_idle()
            && !self.is_repairing()
            && !self.applier.is_busy()
            && self.applier.applied() == self.raft.commit_index()
    }

    /// The bytes of entries in memory.
    #[must_use]
    pub fn entry_cache_bytes(&self) -> u64 {
        self.log.entry_cache.bytes()
    }

    fn leader(&self) -> Option<NodeId> {
        self.raft.leader()
    }

    fn leads(&self) -> bool {
        self.raft.role() == RoleKind::Leader
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.effects.push(Effect::Send { to, message });
    }

    /// Passes an event to the part that it concerns.
    fn event(&mut self, event: Event) {
        match event {
            Event::Received { from, message } => self.received(from, message),
            Event::HandshakeCompleted { peer, incarnation, level } => {
                self.check_incarnation(peer, incarnation);
                self.peer_level_reported(peer, level);
            }
            Event::PeerStarted { peer, boot } => self.peer_started(peer, boot),
            Event::Rejected { by, reason } => self.rejected(by, reason),
            Event::Claimed(claim) => self.claimed(claim),
            Event::Consent(consent) => self.consent_changed(consent),
            Event::ChangeMembers { request_id, change, tag } => {
                self.admin_request(request_id, AdminRequest::ChangeMembers { change, tag });
            }
            Event::TransferLeadership { request_id, to } => {
                self.admin_request(request_id, AdminRequest::TransferLeadership(to));
            }
            Event::Force { after, members } => self.force(after, members),
            Event::LeaveLeadership => self.leave_leadership(),
            Event::CallLeader { request_id, bytes } => self.call_leader(request_id, bytes),
            Event::RespondToCall { to, outcome } => self.respond_to_call(to, outcome),
            Event::PeerUp(peer) => self.peer_up(peer),
            Event::PeerDown(peer) => self.peer_down(peer),
            Event::ConnectionLost(peer) => self.entries_lost(peer),
            Event::ConnectionUp(peer) => self.entries_connection_up(peer),
            Event::NotForwarded { leader, term, proposals } => {
                self.not_forwarded(leader, term, proposals)
            }
            Event::NotAnswered { peer, response } => self.connections.keep(peer, response),
            Event::SnapshotsLost(peer) => self.snapshots_lost(peer),
            Event::SnapshotWorked(work) => self.snapshot_worked(work),
            Event::MachineReturned => self.machine_returned(),
            // Each step polls the state machine.
            Event::Prefetched => {}
            Event::SaveState => self.save_on_demand(),
            Event::TrustState => self.hashes.trust(),
            Event::Group(event) => self.group_event(event),
            Event::View(request) => self.view_requested(request),
            Event::StateJobDone(result) => self.state_job_done(result),
            Event::Repaired(result) => self.log_repaired(result),
            Event::LogRead { reader: LogReader::Repair(peer), entries } => {
                self.repair_entries_read(peer, entries);
            }
            Event::LogWritten(written) => self.log_written(written),
            Event::LogRead { reader: LogReader::Peer(peer), entries } => {
                self.log_read_for(peer, entries);
            }
            Event::LogRead { reader: LogReader::Apply, entries } => self.log_read_to_apply(entries),
            Event::LogPurged(log_id) => self.log_purged(log_id),
            Event::LogFull => self.log_space(true),
            Event::LogHasSpace => self.log_space(false),
            Event::SpaceReported(report) => self.space_reported(report),
            Event::Propose(builder) => self.proposals.submissions.push(Submission::own(builder)),
            Event::ProposeObserved { builder, observer } => {
                self.observations.begin(builder.proposal_id(), observer);
                self.proposals.submissions.push(Submission::own(builder));
            }
            Event::ProposeInTerm { builder, term } => {
                self.proposals.unresolved.bind(builder.proposal_id().sequence);
                self.proposals
                    .submissions
                    .push(Submission { term: Some(term), ..Submission::own(builder) });
            }
            Event::Read(batch) | Event::ReadAtLeast { batch, .. } if self.refuses_requests() => {
                self.effects.push(Effect::ReadRejected(batch));
            }
            Event::Read(batch) => self.reads.arrived(batch, None, self.now.monotonic_us),
            Event::ReadAtLeast { batch, index } => {
                self.reads.arrived(batch, Some(index), self.now.monotonic_us);
            }
        }
    }

    /// Encodes the member's metadata, which becomes durable with the next batch of the log.
    fn queue_metadata(&mut self) {
        let metadata = MemberMetadata {
            peer_incarnations: self.identities.known.clone(),
            quarantine: self.hashes.quarantine(),
            is_rolled_back: self.recovery.is_rolled_back,
            boots_min: self.recovery.boots_min.max(self.running_count.queued),
            peer_boots: self.recovery.peer_boots.clone(),
            replay_mark: self.replay.mark(),
            divergence: self.hashes.divergence(),
        };
        self.log.writer.queue_metadata(metadata.encode());
    }

    /// Steps the consensus module, and acts on its outputs.
    fn input(&mut self, input: Input) {
        if self.is_repairing() {
            return; // log repair invariant 1
        }
        if let Some(inputs) = &mut self.raft_inputs {
            inputs.push((self.raft.clone(), input.clone()));
        }
        let mut outputs = std::mem::take(&mut self.outputs);
        self.raft.step(input, &mut outputs);
        for output in outputs.drain(..) {
            self.output(output);
        }
        self.outputs = outputs;
    }

    /// Acts on one output of the consensus module. It must not step the module again, so send
    /// credits are only collected.
    fn output(&mut self, output: Output) {
        match output {
            Output::Write(write) => self.write(&write),
            Output::Send { to, message } => {
                self.election_message_sent(to, &message);
                self.send(to, PeerMessage::Raft(message));
            }
            Output::SendAfter { after, to, message } => {
                if let Some((to, message)) = self.log.writer.gate(after, to, message) {
                    self.send(to, PeerMessage::Raft(message));
                }
            }
            Output::SendCredit(credit) => self.replication.credits.push(credit),
            Output::LogIdsAssigned { range } => self.stamp(&range),
            Output::NoOp { log_id } => self.stamp_own(log_id, EntryType::NoOp, 1, &[]),
            Output::ConfigurationAppended { log_id, configuration } => {
                let payload = encode_configuration(&configuration);
                self.stamp_own(log_id, EntryType::Configuration, CONFIGURATION_VERSION, &payload);
                self.configured(Configured::As(log_id));
            }
            Output::ChangeRejected(refused) => self.configured(Configured::Refused(refused)),
            Output::MembersChanged => {
                self.time.voters_changed();
                self.members_changed();
            }
            Output::TransferAborted(aborted) => {
                if self.raft.transfer_target().is_none() {
                    self.transfers.ended();
                }
                self.transfers.aborted.push(aborted);
                self.claims.transfer_aborted(self.now.monotonic_us);
            }
            Output::Recovered => self.recovered(),
            Output::SendSnapshot { peer, at_least } => self.snapshot_required(peer, at_least),
            Output::ProposalRejected(refused) => self.forward_hold_or_reject(refused),
            Output::ReadQueued(_) | Output::ReadRejected(_) => self.reads.outcome = Some(output),
            Output::ReadsReady { round, index } => {
                for (peer, number) in self.reads.confirmed(round, index) {
                    self.send_read_index(peer, number, index);
                }
            }
            Output::Commit(_) => {}
            Output::SoftStateChanged(soft_state) => self.changed(soft_state),
            Output::ResetTimer(timer) => self.reset_timer(timer),
        }
    }

    /// Creates an entry that the leader itself appends: a no-op or a configuration.
    fn stamp_own(&mut self, log_id: LogId, kind: EntryType, version: u16, payload: &[u8]) {
        let builder = entry_builder(self.group, kind, version, ProposalId::default(), payload);
        let time_ms = self.cluster_time();
        if self.is_hosted() {
            // Changes of members and splits wait until the followers have applied these.
            self.replication.piggyback.mark_awaited(log_id.index);
        }
        self.log.incoming.push(builder.stamp(log_id, time_ms));
    }

    /// Handles a change of role, term or leader: drops, repeats or doubts what depended on the old
    /// one.
    fn changed(&mut self, soft_state: SoftState) {
        self.replication.forget_all();
        self.availability.leadership_changed();
        if let Some(hosted) = &mut self.hosted {
            hosted.leadership_changed();
        }
        self.hashes.leadership_changed();
        self.slowness.leadership_changed();
        self.transfers.ended();
        if soft_state.role == RoleKind::Candidate {
            self.report_campaign();
        }
        for (peer, number) in self.reads.start_over() {
            self.send(peer, PeerMessage::ReadIndexResponse { number, index: None });
        }
        self.follow_commands(soft_state);
        self.mark_admin_requests_in_doubt();
        self.mark_leader_calls_in_doubt(soft_state.leader);
        if soft_state.role != RoleKind::Leader {
            self.mark_change_in_doubt();
        }
        if let Some(leader) = soft_state.leader {
            self.connections.leader_contact_us = Some(self.now.monotonic_us);
            self.elections_settled();
            self.timers.leader_found();
            self.complete_transfer_requests(leader);
        }
        self.stop_sending();

        let former = self.leader_last.map(|(_, former)| former);
        let (commit, now_us) = (self.raft.commit_index(), self.now.monotonic_us);
        self.claims.leadership_changed(soft_state.leader, former, commit, now_us);
        let leader = soft_state.leader.map(|leader| (soft_state.term, leader));
        if leader.is_some() && leader != self.leader_last {
            if former == Some(self.id) {
                self.begin_lingering();
            }
            self.leader_last = leader;
            self.leader_changes += 1;
        }
        self.effects.push(Effect::SoftStateChanged(soft_state));
    }
}
