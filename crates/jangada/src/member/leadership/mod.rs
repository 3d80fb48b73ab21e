//! Who leads: when a member campaigns, and when it gives leadership away.
//!
//! | module | concern |
//! |---|---|
//! | `timers` | the deadlines of the consensus module |
//! | `first_start`, `restored` | the first election of a new cluster, and of a restored one |
//! | `transfer`, `priority` | transfers for an operator, and to a preferred member |
//! | `suspicion`, `slowness` | a leader that has fallen silent, and one that is slow |
//! | `causes` | the log line that explains an election |
//! | `availability` | whether the member is in contact with its leader, and can serve |

pub(super) mod availability;
pub(super) mod causes;
pub(super) mod first_start;
pub(super) mod priority;
mod restored;
pub(super) mod slowness;
pub(super) mod suspicion;
pub(super) mod timers;
pub(super) mod transfer;

use jangada_net::PeerMessage;
use jangada_raft::{
    Index, Input, Message, NodeId, PreVoteResponse, RoleKind, Term, Timer, TransferAborted,
    VoteResponse,
};

use crate::machine::StateMachine;
use crate::machine::versions::QUICK_ELECTIONS_LEVEL;
use crate::member::{Effect, Member};
use causes::Cause;
use priority::{ClaimResponse, Fitness};

impl<M: StateMachine> Member<M> {
    pub(super) fn tick_timers(&mut self) {
        while let Some(timer) = self.timers.due(self.now) {
            self.timer(timer);
        }
    }

    /// Whether the peers may still be applying a long batch.
    fn excuses_silence(&self) -> bool {
        self.applying.long_batches.excuses_silence(self.now.monotonic_us)
    }

    fn timer(&mut self, timer: Timer) {
        let judges_silence =
            matches!(timer, Timer::Election | Timer::MinElectionTimeout | Timer::QuorumCheck);
        if judges_silence && self.excuses_silence() {
            return self.timers.restart(timer, self.now);
        }

        // A member that could not lead does not campaign.
        let campaigns = matches!(timer, Timer::Election | Timer::FastElectionTimeout);
        if campaigns {
            let awaits_own_vote = timer == Timer::Election && self.is_persisting_vote();
            if awaits_own_vote
                || !self.may_lead()
                || self.objects_to_first_start()
                || self.skips_election()
            {
                self.timers.restart(Timer::Election, self.now);
                return;
            }
            self.begin_pre_vote_round();
            self.date_history_if_alone();
        }
        if timer == Timer::Heartbeat {
            self.note_quorum_contact();
            self.replication.measure_lags(&self.raft);
            self.claims.heartbeat(self.raft.commit_index());
        }
        if timer == Timer::QuorumCheck {
            self.slowness.weigh_load(self.now.monotonic_us);
        }
        self.input(Input::Timer(timer));
    }

    fn is_persisting_vote(&self) -> bool {
        self.raft.vote().is_some() && !self.raft.is_hard_state_durable()
    }

    /// Restarts the election timer if the write that has just completed holds a vote.
    pub(super) fn time_campaign(&mut self) {
        if self.leader().is_none() && self.raft.vote().is_some() && !self.is_persisting_vote() {
            self.timers.vote_persisted(self.now);
        }
    }

    /// Draws conclusions for the timers from a message, before the consensus module gets it.
    pub(super) fn election_message_received(&mut self, message: &Message) {
        match *message {
            Message::VoteResponse(VoteResponse { term, granted: true, .. }) => {
                let is_awaited =
                    term == self.raft.term() && self.raft.role() == RoleKind::Candidate;
                if !is_awaited && self.leader().is_none() {
                    self.timers.vote_came_late();
                }
            }
            // The sender has given up on the leader later than this member, but cannot win its
            // vote. So this member asks again, and not only after its election timeout.
            Message::PreVoteRequest(ref request) if self.raft.role() == RoleKind::PreCandidate => {
                let own = self.raft.last_log_id();
                if (request.last.term, request.last.index) < (own.term, own.index) {
                    self.timers.retry_election(self.now);
                }
            }
            _ => {}
        }
    }

    /// The same for a message that the consensus module sends.
    pub(super) fn election_message_sent(&mut self, to: NodeId, message: &Message) {
        match *message {
            Message::PreVoteResponse(PreVoteResponse { term, granted: true }) => {
                self.timers.defer_to_candidate(term, self.disk.sync_us(), self.now);
            }
            Message::TimeoutNow(_) => self.report_transfer(to),
            _ => {}
        }
    }

    pub(super) fn has_quick_elections(&self) -> bool {
        self.applier.state().versions().feature_level >= QUICK_ELECTIONS_LEVEL
    }

    /// On a root member: sends the pulses that are due, and suspects the peers that have sent none.
    pub(super) fn tick_suspicion(&mut self) {
        if self.is_hosted() {
            return;
        }
        let (now_us, has_groups) = (self.now.monotonic_us, self.pings.results().has_groups());
        if (self.leads() || has_groups) && self.has_quick_elections() {
            self.suspicion.leading(now_us);
        }
        if let Some(interval_us) = self.suspicion.take_pulse(now_us) {
            let pulse = |to| Effect::Send { to, message: PeerMessage::Pulse { interval_us } };
            self.effects.extend(self.connections.peers().map(pulse));
        }

        let (leader, is_excused) = (self.leader(), self.excuses_silence());
        let is_expected = |peer| !is_excused && (has_groups || leader == Some(peer));
        for peer in self.suspicion.check(now_us, is_expected) {
            self.suspect(peer);
            if has_groups {
                tracing::info!(host = %peer, "a host is silent, so its groups elect other leaders");
                self.effects.push(Effect::Suspicion { peer, is_silent: true });
            }
        }
    }

    pub(super) fn pulse_received(&mut self, from: NodeId, interval_us: u32) {
        let (round_trip_us, now_us) = (self.pings.round_trip_us(from), self.now.monotonic_us);
        if self.suspicion.pulse_received(from, interval_us, round_trip_us.unwrap_or(0), now_us) {
            self.trust_again(from);
            if self.pings.results().has_groups() {
                self.effects.push(Effect::Suspicion { peer: from, is_silent: false });
            }
        }
    }

    /// Begins a fast election if the silent peer is this voter's leader.
    pub(super) fn suspect(&mut self, peer: NodeId) {
        if self.leader() == Some(peer) && self.raft.configuration().is_voter(self.id) {
            self.input(Input::PeerDown(peer));
        }
    }

    /// Follows a suspected leader again, unless another term has begun.
    pub(super) fn trust_again(&mut self, peer: NodeId) {
        if self.leader().is_none() {
            self.input(Input::PeerUp(peer));
        }
    }

    /// On a follower: tells its leader if this member would be a much faster one.
    pub(super) fn compare_with_leader(&mut self, leader: NodeId) {
        let now_us = self.now.monotonic_us;
        if !self.slowness.take_turn(now_us) {
            return;
        }
        let usual = self.pings.usual_round_trips_us(leader, self.raft.configuration(), now_us);
        let Some((leader_us, quorum_us)) = usual else { return };
        let is_slow = self.slowness.is_clearly_longer(leader_us.into(), quorum_us.into());
        if is_slow && self.has_quick_elections() && self.is_fit_to_lead() {
            let term = self.raft.term();
            self.send(leader, PeerMessage::SlowLeader { term, leader_us, quorum_us });
        }
    }

    /// On a leader: gives way to a follower that has found it slow, unless its work explains that.
    pub(super) fn reported_as_slow(&mut self, from: NodeId, term: Term, cause: Cause) {
        let is_busy = self.slowness.is_loaded(self.now.monotonic_us) || !self.snapshots.is_idle();
        if self.leads() && term == self.raft.term() && !is_busy {
            self.give_way(|voter| voter == from, cause);
        }
    }

    /// On a leader: gives way if its writes have long been much slower than the others'.
    pub(super) fn judge_own_write(&mut self, own_us: u64) {
        if let Some(others_us) = self.slowness.entries_written(own_us, self.now.monotonic_us) {
            self.give_way(|_| true, Cause::SlowDisk { own_us, others_us });
        }
    }

    fn give_way(&mut self, faster: impl Fn(NodeId) -> bool, cause: Cause) {
        let now_us = self.now.monotonic_us;
        let to = self.claims.relieve_slow_leader(faster, &self.raft, &self.connections, now_us);
        if to.is_some() {
            self.transfer_to(to, cause);
        }
    }

    /// Whether this member could serve as a leader. One that is stalled, quarantined or needs a
    /// snapshot could neither apply entries nor serve requests.
    pub(super) fn may_lead(&self) -> bool {
        !self.is_stalled() && !self.is_quarantined() && !self.needs_snapshot()
    }

    /// On a leader: transfers leadership to `to`, or else to the best successor.
    pub(super) fn hand_over(&mut self, to: Option<NodeId>, cause: Cause) {
        let now_us = self.now.monotonic_us;
        let to = self.claims.choose_successor(to, &self.raft, &self.connections, now_us);
        self.transfer_to(to, cause);
    }

    /// As [`Member::hand_over`], but without a target the consensus module chooses one.
    pub(super) fn transfer_to(&mut self, to: Option<NodeId>, cause: Cause) {
        let before = self.raft.transfer_target();
        self.input(Input::TransferLeadership { to });
        if self.raft.transfer_target() != before {
            self.transfers.set_cause(cause);
        }
    }

    /// Redirects a handover whose target has lost its connection.
    pub(super) fn claimant_down(&mut self, peer: NodeId) {
        let to = self.claims.peer_down(peer, &self.raft, &self.connections, self.now.monotonic_us);
        if to.is_some() {
            self.input(Input::TransferLeadership { to });
            // Whoever has asked for the handover has named no target, and so keeps waiting.
            self.transfers.aborted.retain(|aborted| *aborted != TransferAborted::Replaced);
        }
    }

    /// On a follower: claims or withdraws, unless the leader knows already.
    pub(super) fn claim_leadership(&mut self, leader: NodeId) {
        let fitness = if self.is_fit_to_lead() { Fitness::Fit } else { Fitness::Unfit };
        if let Some(priority) = self.claims.claim(fitness, self.now.monotonic_us) {
            let (term, applied) = (self.raft.term(), self.applier.applied());
            self.send(leader, PeerMessage::LeadershipClaim { term, priority, applied });
        }
    }

    /// Ends this member's claims for good, because it is about to stop.
    fn withdraw_claims(&mut self) {
        self.claims.leave();
        if let Some(leader) = self.leader().filter(|_| self.options.priority > 0 && !self.leads()) {
            self.claim_leadership(leader);
        }
    }

    pub(super) fn claim_declined(&mut self, term: Term) {
        if term == self.raft.term() {
            self.claims.declined(self.now.monotonic_us);
        }
    }

    /// On a leader: records a follower's claim, and transfers leadership if the time has come.
    pub(super) fn claim_received(
        &mut self,
        from: NodeId,
        term: Term,
        priority: u32,
        applied: Index,
    ) {
        if !self.leads() || term != self.raft.term() {
            return;
        }
        let now_us = self.now.monotonic_us;
        match self.claims.claim_received(from, priority, applied, &self.raft, now_us) {
            ClaimResponse::Wait => {}
            ClaimResponse::Decline => self.send(from, PeerMessage::ClaimDeclined { term }),
            ClaimResponse::Transfer => self.transfer_to(Some(from), Cause::Priority),
        }
    }

    fn is_fit_to_lead(&self) -> bool {
        self.may_lead()
            && self.raft.configuration().voters.contains(&self.id)
            && self.raft.recovering().is_none()
            && !self.is_repairing()
            && !self.refuses_requests()
            && !self.is_blocked()
            && !self.has_lost_contact()
            && !self.lacks_space()
            && !self.lacks_memory()
            && !self.applier.is_write_stalled()
    }
}
