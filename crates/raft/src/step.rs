//! The step: takes one input and appends outputs.
//!
//! These are the rules of figure 2 for "all servers". Read [`Raft::step`], `receive` and
//! `receive_in_term`, in this order.

use crate::contract::{
    AppendOutcome, AppendResponse, HeartbeatResponse, Index, Input, LogId, Message, NodeId, Output,
    PreVoteResponse, ReadRound, RoleKind, Term, Timer, VoteResponse,
};
use crate::invariants;
use crate::raft::Raft;
use crate::role::Role;

impl Raft {
    /// Handles one input, and appends the resulting actions to `out`, in order. Empty and reuse the
    /// vector: then a steady state allocates nothing.
    ///
    /// # Panics
    /// When an invariant is violated, with its number or name. The cause is a driver or a peer that
    /// breaks the contract, or a bug in this module. Continuing would risk committed entries.
    pub fn step(&mut self, input: Input, out: &mut Vec<Output>) {
        if self.reset_timers.take_start() {
            self.reset_timer(Timer::Election, out);
        }
        let is_report = matches!(input, Input::Sent { .. });
        match input {
            Input::Timer(timer) => self.fire(timer, out),
            Input::Receive { from, message } => self.receive(from, message, out),
            Input::Persisted { write, last } => self.persisted(write, last, out),
            Input::Propose { entries, bytes } => self.propose(entries, bytes, out),
            Input::Read => self.read(out),
            Input::OpenReadRound => self.open_read_round(out),
            Input::Sent { peer, last, bytes } => self.sent(peer, last, bytes),
            Input::Unreachable(peer) => self.unreachable(peer),
            Input::PeerDown(peer) => self.peer_down(peer, out),
            Input::PeerUp(peer) => self.peer_up(peer, out),
            Input::ChangeMembers(wanted) => self.change_members(&wanted, out),
            Input::Force { after, learners, addresses } => {
                self.force(after, learners, addresses, out);
            }
            Input::TransferLeadership { to } => self.transfer_leadership(to, out),
            Input::RaiseTerm(term) => self.raise_term(term, out),
            Input::ForgetLeader => self.forget_leader(out),
            Input::StepDown => self.step_down(out),
            Input::StartRecovery(nonce) => self.start_recovery(nonce, out),
            Input::SnapshotDelivered { peer, last } => self.snapshot_delivered(peer, last),
            Input::SnapshotFailed(peer) => self.snapshot_failed(peer),
            Input::SnapshotInstalled { last, configuration } => {
                self.snapshot_installed(last, configuration, out);
            }
            Input::Flush => self.flush(out),
        }
        self.finish_recovery(out);
        // A report of sent entries needs no response; a flush follows it.
        if !is_report {
            self.advance_membership(out);
        }
        // Every change of term or vote is written, even if no message waits for it.
        self.write_hard_state(out);
        invariants::assert_cheap(self);
    }

    fn fire(&mut self, timer: Timer, out: &mut Vec<Output>) {
        self.reset_timers.remove(timer);
        match timer {
            Timer::Heartbeat => self.heartbeat(out),
            Timer::QuorumCheck => self.check_quorum(out),
            Timer::MinElectionTimeout => self.min_election_timeout(),
            Timer::Election => self.election_timeout(out),
            Timer::FastElectionTimeout => self.fast_election_timeout(out),
            Timer::Transfer => self.abort_transfer(out),
        }
    }

    fn flush(&mut self, out: &mut Vec<Output>) {
        self.reset_timers.clear();
        match self.role {
            Role::Follower(_) => self.flush_acknowledgement(out),
            Role::Leader(_) => {
                self.flush_reads(out);
                self.flush_credits(out);
                self.flush_transfer(out);
            }
            Role::PreCandidate(_) | Role::Candidate(_) => {} // They hold nothing back.
        }
    }

    /// Figure 2, "all servers": a higher term makes a follower, and messages of a lower term are
    /// rejected.
    ///
    /// Three messages are handled before that rule. Pre-vote requests and granted pre-votes concern
    /// a term that no member has started. So do vote requests while this member withholds its vote,
    /// unless the leader itself asked the candidate to campaign (thesis §3.10).
    ///
    /// A term beyond [`Raft::accepted_term_max`] is a fault of the sender, and the whole message is
    /// ignored. To the cluster, this is a lost message, which Raft tolerates.
    fn receive(&mut self, from: NodeId, message: Message, out: &mut Vec<Output>) {
        assert!(from != self.id, "a member sends nothing to itself");
        if self.accepted_term_max() < message.term() {
            return;
        }
        match &message {
            // A pre-vote is about a term that has not started yet. Neither the request nor the
            // grant changes any member's term (thesis §9.6).
            Message::PreVoteRequest(request) => {
                return self.handle_pre_vote_request(from, request, out);
            }
            Message::PreVoteResponse(PreVoteResponse { term, granted: true }) => {
                return self.count_pre_vote(from, *term, out);
            }
            // A follower with a live leader does not even adopt the term, except in a transfer
            // (thesis §3.10). Otherwise a partitioned or removed member would depose the leader
            // (thesis §4.2.3).
            Message::VoteRequest(request)
                if self.term() < request.term && !request.transfer && self.withholds_votes() =>
            {
                mark!(stickiness_withholds_vote);
                return;
            }
            _ => {}
        }
        let term = message.term();
        if term < self.term() {
            return self.reject_older_term(from, &message, out);
        }
        if self.term() < term {
            self.follow_higher_term(from, term, &message, out);
        }
        self.receive_in_term(from, message, out);
    }

    /// Adopts a higher term and, if the message is from a leader, follows it. A fast election
    /// continues: a rejection with a higher term only says in which term to campaign next.
    fn follow_higher_term(
        &mut self,
        from: NodeId,
        term: Term,
        message: &Message,
        out: &mut Vec<Output>,
    ) {
        let is_refusal = matches!(message, Message::PreVoteResponse(_) | Message::VoteResponse(_));
        let election = self.fast_election().filter(|_| is_refusal);
        let is_leader = matches!(
            message,
            Message::AppendRequest(_) | Message::Heartbeat(_) | Message::TimeoutNow(_)
        );
        self.become_follower(term, is_leader.then_some(from), out);
        if let Some(election) = election {
            self.carry_fast_election(election, out);
        }
    }

    /// How each role handles each message of its own term.
    ///
    /// | | follower | pre-candidate | candidate | leader |
    /// |---|---|---|---|---|
    /// | `PreVoteRequest` | answers | answers | answers | refuses |
    /// | `PreVoteResponse` | late | counts | late | late |
    /// | `VoteRequest` | votes | votes | refuses | refuses |
    /// | `VoteResponse` | late | late | counts | late |
    /// | `AppendRequest` | takes | follows | follows | forbidden |
    /// | `AppendResponse` | late | late | late | counts |
    /// | `Heartbeat` | answers | follows | follows | forbidden |
    /// | `HeartbeatResponse` | late | late | late | counts |
    /// | `TimeoutNow` | stands | stands | stands already | forbidden |
    fn receive_in_term(&mut self, from: NodeId, message: Message, out: &mut Vec<Output>) {
        assert!(!is_forbidden(self.role(), &message), "election safety: a second leader of a term");
        if let Message::AppendResponse(AppendResponse { recovering, .. })
        | Message::HeartbeatResponse(HeartbeatResponse { recovering, .. }) = &message
            && !self.is_from_current_boot(from, *recovering, out)
        {
            mark!(response_from_before_restart_ignored);
            return;
        }
        match (&self.role, message) {
            (_, Message::VoteRequest(request)) => self.handle_vote_request(from, &request, out),

            (Role::Follower(_), Message::AppendRequest(request)) => {
                self.hear_append(from, out);
                self.handle_append_request(from, request, out);
            }
            (Role::Follower(_), Message::Heartbeat(heartbeat)) => {
                self.hear_leader(from, out);
                self.handle_heartbeat(from, &heartbeat, out);
            }

            // The suspected leader may have sent this before its process died, so it is no sign of
            // life. A heartbeat is one, since it uses the control connection that broke. So is
            // `PeerUp`.
            (Role::PreCandidate(campaign), Message::AppendRequest(_))
                if campaign
                    .fast_election
                    .is_some_and(|election| election.suspects(from, self.term())) =>
            {
                mark!(append_from_suspect_ignored);
            }
            (
                Role::PreCandidate(_) | Role::Candidate(_),
                message @ (Message::AppendRequest(_) | Message::Heartbeat(_)),
            ) => {
                // §5.2: another member has won this term, or still leads it.
                self.become_follower(self.term(), Some(from), out);
                self.receive_in_term(from, message, out);
            }

            (Role::PreCandidate(_), Message::PreVoteResponse(_)) => self.count_rejection(from, out),
            // Late: the pre-vote campaign is over, won or lost.
            (_, Message::PreVoteResponse(_)) => mark!(late_prevote_ignored),

            // This member has forgotten an earlier campaign for the same term (`recovery.rs`).
            (Role::Candidate(_), Message::VoteResponse(response))
                if response.last != self.log.last_log_id() =>
            {
                mark!(vote_for_forgotten_campaign_ignored);
            }
            (Role::Candidate(_), Message::VoteResponse(VoteResponse { granted: true, .. })) => {
                self.count_vote(from, out);
            }
            (Role::Candidate(_), Message::VoteResponse(_)) => self.count_rejection(from, out),
            // Late: this member has already won or given up.
            (_, Message::VoteResponse(_)) => mark!(late_vote_ignored),

            (Role::Follower(_) | Role::PreCandidate(_), Message::TimeoutNow(_)) => {
                self.handle_timeout_now(from, out);
            }
            // This member is already a candidate, and lost to the sender. The next heartbeat tells
            // it.
            (Role::Candidate(_), Message::TimeoutNow(_)) => mark!(timeout_now_to_candidate_ignored),

            (Role::Leader(_), Message::AppendResponse(response)) => {
                self.hear_peer(from);
                self.handle_append_response(from, &response.outcome, out);
            }
            (Role::Leader(_), Message::HeartbeatResponse(response)) => {
                self.hear_peer(from);
                self.handle_heartbeat_response(from, response.round, out);
            }
            // Late: this member led the term and stepped down after a quorum check. Or this is the
            // rejection of a message that it sent in an earlier term.
            (_, Message::AppendResponse(_) | Message::HeartbeatResponse(_)) => {
                mark!(answer_to_former_leader_ignored);
            }

            (
                Role::Leader(_),
                Message::AppendRequest(_) | Message::Heartbeat(_) | Message::TimeoutNow(_),
            ) => {
                unreachable!("election safety: a second leader of a term");
            }
            (_, Message::PreVoteRequest(_)) => unreachable!("pre-votes are answered in any term"),
        }
    }

    /// Answers a request of an older term with the current term, so that the sender steps down
    /// (§5.1). Responses of an older term are ignored, because their requests are obsolete.
    ///
    /// By the time this response arrives, its receiver may lead the current term. It must not
    /// mistake the response for one to a request of that term. Therefore the response names round
    /// 0, which no read waits for, and the log's first index. Should that be the index of the
    /// current probe, the next probe starts at the beginning of the log, which is always safe.
    fn reject_older_term(&mut self, to: NodeId, message: &Message, out: &mut Vec<Output>) {
        let term = self.term();
        let message = match message {
            Message::VoteRequest(request) => {
                Message::VoteResponse(VoteResponse { term, granted: false, last: request.last })
            }
            Message::AppendRequest(_) => {
                let hint = LogId::default();
                let outcome = AppendOutcome::Conflict { rejected_index: Index(1), hint };
                Message::AppendResponse(AppendResponse {
                    term,
                    outcome,
                    recovering: self.recovering,
                })
            }
            Message::Heartbeat(_) => Message::HeartbeatResponse(HeartbeatResponse {
                term,
                round: ReadRound(0),
                recovering: self.recovering,
            }),
            // A voter with a lower term rejects with that term. The rejection counts like any
            // other.
            Message::PreVoteResponse(_) => {
                if self.role() == RoleKind::PreCandidate {
                    self.count_rejection(to, out);
                }
                return;
            }
            Message::VoteResponse(_)
            | Message::TimeoutNow(_)
            | Message::AppendResponse(_)
            | Message::HeartbeatResponse(_) => {
                mark!(answer_of_older_term_ignored);
                return;
            }
            Message::PreVoteRequest(_) => unreachable!("pre-votes are answered in any term"),
        };
        out.push(Output::Send { to, message });
    }
}

/// A role, and which messages must not reach it.
type Forbidden = (RoleKind, fn(&Message) -> bool);

/// The messages that a role cannot receive in its own term in a correct cluster. Each would mean
/// that a term has two leaders (Election Safety, figure 3).
const FORBIDDEN: [Forbidden; 3] = [
    (RoleKind::Leader, |message| matches!(message, Message::AppendRequest(_))),
    (RoleKind::Leader, |message| matches!(message, Message::Heartbeat(_))),
    (RoleKind::Leader, |message| matches!(message, Message::TimeoutNow(_))),
];

fn is_forbidden(role: RoleKind, message: &Message) -> bool {
    FORBIDDEN.iter().any(|(forbidden, matches)| *forbidden == role && matches(message))
}

#[cfg(test)]
#[path = "step_tests.rs"]
mod tests;
