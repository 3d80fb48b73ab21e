//! Who leads: when a member campaigns, and when it gives leadership away.
//!
//! | module | concern |
//! |---|---|
//! | `timers` | the deadlines of the consensus module |
//! | `first_start`, `restored` | the first election of a new cluster, and of a restored one |
//! | `transfer`, `priority` | transfers for an operator, and to a preferred member |
//! | `availability` | whether the member is in contact with its leader, and can serve |

pub(super) mod availability;
pub(super) mod first_start;
pub(super) mod priority;
mod restored;
pub(super) mod timers;
pub(super) mod transfer;

use jangada_net::PeerMessage;
use jangada_raft::{Index, Input, NodeId, Term, Timer, TransferAborted};

use crate::machine::StateMachine;
use crate::member::Member;
use priority::{ClaimResponse, Fitness};

impl<M: StateMachine> Member<M> {
    pub(super) fn tick_timers(&mut self) {
        while let Some(timer) = self.timers.due(self.now) {
            self.timer(timer);
        }
    }

    fn timer(&mut self, timer: Timer) {
        // A member that could not lead does not campaign.
        let campaigns = matches!(timer, Timer::Election | Timer::FastElectionTimeout);
        if campaigns {
            if !self.may_lead() || self.objects_to_first_start() || self.skips_election() {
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
        self.input(Input::Timer(timer));
    }

    /// Whether this member could serve as a leader. One that is stalled, quarantined or needs a
    /// snapshot could neither apply entries nor serve requests.
    pub(super) fn may_lead(&self) -> bool {
        !self.is_stalled() && !self.is_quarantined() && !self.needs_snapshot()
    }

    /// On a leader: transfers leadership to `to`, or else to the best successor.
    pub(super) fn hand_over(&mut self, to: Option<NodeId>) {
        let now_us = self.now.monotonic_us;
        let to = self.claims.choose_successor(to, &self.raft, &self.connections, now_us);
        self.input(Input::TransferLeadership { to });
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
            ClaimResponse::Transfer => {
                tracing::info!(
                    to = %from,
                    priority,
                    own_priority = self.options.priority,
                    "transferring leadership to a member with a higher priority"
                );
                self.input(Input::TransferLeadership { to: Some(from) });
            }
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
