//! Leader election (§5.2, §5.4.1) with pre-vote (thesis §9.6), leader stickiness (thesis §4.2.3),
//! check-quorum (thesis §6.2) and fast elections.
//!
//! Invariants:
//!
//! 1. A vote leaves this member only after the write that holds it (figure 2). A candidate's vote
//!    requests and its own vote wait, too.
//! 2. A pre-vote promises nothing and changes no state of the voter.
//! 3. `PeerDown` is a hint. It ends only this member's own wait, and triggers *pre*-votes. Whether
//!    the leader is gone is up to the other voters, each by its own stickiness.
//!
//! # An election
//!
//! ```text
//!   1 (election timer)       2                        3
//!   pre-candidate, term 4
//!     -- PreVoteRequest 5 --> log up to date and no
//!                             leader heard: granted
//!     <- PreVoteResponse yes -
//!   candidate, term 5
//!   write #7: term 5, vote 1
//!     (#7 is durable)
//!     -- VoteRequest 5 ------> write #3: term 5, vote 1
//!                              (#3 is durable)
//!     <- VoteResponse yes ----
//!   leader, term 5; own vote + 2's = majority of three; 3 may be down or slow
//! ```
//!
//! # A fast election
//!
//! The leader's process dies. Both survivors notice within a millisecond, but not at the same time:
//!
//! ```text
//!   0.3 ms   2: PeerDown(1)            stops waiting; draws FastElectionTimeout from 1 to 10 ms
//!   2.1 ms   2: FastElectionTimeout    asks 3 for a pre-vote
//!   2.2 ms   3: still follows 1        rejects, with its own term
//!   2.3 ms   2: rejected               FastElectionTimeout again, while retries are left
//!   2.5 ms   3: PeerDown(1)            stops waiting, too
//!   6.0 ms   2: FastElectionTimeout    asks 3, which grants; campaigns and wins
//! ```
//!
//! If only member 2's connection had died, 3 would keep rejecting, and the leader would never
//! notice.
//!
//! Entries from a suspected leader may have been buffered, so they are accepted but are no sign of
//! life. A heartbeat or `PeerUp` is one, because both use the control connection that broke.
//!
//! # What may leave before the term is durable
//!
//! Rejections, pre-votes, heartbeat responses and conflicts may leave at once, because they promise
//! nothing. Votes and acknowledgements wait.

use crate::contract::{
    LogId, Message, NodeId, Output, PreVoteRequest, PreVoteResponse, Term, Timer, VoteRequest,
    VoteResponse, WriteNumber,
};
use crate::quorum::VoteResult;
use crate::raft::Raft;
use crate::role::{Attempt, Campaign, FastElection, Leader, Role, Stickiness};

#[derive(Clone, Copy, PartialEq, Eq)]
enum CampaignType {
    Election,
    Transfer,
}

impl Raft {
    /// The randomised election timeout has passed without a message from a leader, and without a
    /// vote for a candidate (figure 2, "followers" and "candidates").
    pub(crate) fn election_timeout(&mut self, out: &mut Vec<Output>) {
        if let Role::Leader(_) = self.role {
            return; // The timer was set before this member won the election.
        }
        if self.may_campaign() {
            return self.pre_campaign(None, out);
        }
        // This member may become a voter, or recover, and then needs the timer.
        self.reset_timer(Timer::Election, out);
    }

    pub(crate) fn raise_term(&mut self, term: Term, out: &mut Vec<Output>) {
        if self.term() < term && !matches!(self.role, Role::Leader(_)) {
            self.become_follower(term, None, out);
        }
    }

    pub(crate) fn fast_election_timeout(&mut self, out: &mut Vec<Output>) {
        let Some(election) =
            self.fast_election().filter(|election| election.attempt == Attempt::Scheduled)
        else {
            mark!(fast_election_timer_ignored);
            return;
        };
        if !self.may_campaign() {
            return; // The last entries from the suspected leader removed this member.
        }
        self.pre_campaign(Some(FastElection { attempt: Attempt::Made, ..election }), out);
    }

    /// The minimum election timeout has passed without a message from the leader.
    pub(crate) fn min_election_timeout(&mut self) {
        if let Role::Follower(follower) = &mut self.role {
            follower.stickiness = Stickiness::Free;
        }
    }

    pub(crate) fn peer_down(&mut self, peer: NodeId, out: &mut Vec<Output>) {
        let term = self.term();
        let is_voter = self.may_campaign();
        if let Role::Follower(follower) = &mut self.role
            && follower.leader == Some(peer)
        {
            follower.leader = None;
            follower.stickiness = Stickiness::Free;
            follower.fast_election = is_voter.then(|| FastElection::new(peer, term));
            self.announce(out);
            if is_voter {
                self.reset_timer(Timer::FastElectionTimeout, out);
            }
            return;
        }
        self.unreachable(peer);
    }

    /// The peer completed a handshake again. If it was the suspected leader and nothing else has
    /// happened since, this member follows it as before. It withholds votes only after the leader's
    /// next message.
    pub(crate) fn peer_up(&mut self, peer: NodeId, out: &mut Vec<Output>) {
        let term = self.term();
        let (start, last) = (self.log.start().index, self.log.last_index());
        let suspected = |election: FastElection| election.suspects(peer, term);
        match &mut self.role {
            Role::Leader(leader) => {
                if let Some(progress) = leader.peers.get_mut(&peer) {
                    progress.resume(start, last);
                }
            }
            Role::Follower(follower) if follower.fast_election.is_some_and(suspected) => {
                mark!(peer_up_cancels_fast_election);
                follower.leader = Some(peer);
                follower.fast_election = None;
                self.announce(out);
                self.reset_timer(Timer::Election, out);
            }
            Role::PreCandidate(campaign) if campaign.fast_election.is_some_and(suspected) => {
                mark!(peer_up_cancels_fast_election);
                self.become_follower(term, Some(peer), out);
            }
            // The peer was not suspected, or a term has started without it.
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }

    pub(crate) fn hear_leader(&mut self, from: NodeId, out: &mut Vec<Output>) {
        let Role::Follower(follower) = &mut self.role else {
            unreachable!("only a follower hears its leader");
        };
        assert!(follower.leader.is_none_or(|leader| leader == from), "election safety");
        follower.leader = Some(from);
        follower.stickiness = Stickiness::Withheld;
        follower.fast_election = None;
        self.announce(out);
        self.reset_timer(Timer::MinElectionTimeout, out);
        self.reset_timer(Timer::Election, out);
    }

    /// The leader of this term has sent entries. They count as a sign of life unless its process is
    /// suspected to be gone: then they may have been buffered since before.
    pub(crate) fn hear_append(&mut self, from: NodeId, out: &mut Vec<Output>) {
        if self.fast_election().is_some_and(|election| election.suspects(from, self.term())) {
            mark!(append_from_suspect_taken_without_trust);
            return;
        }
        self.hear_leader(from, out);
    }

    /// Whether this member withholds votes in favour of a live leader. This includes itself: a
    /// leader without a quorum learns that from the quorum check, and not from a candidate.
    pub(crate) fn withholds_votes(&self) -> bool {
        match &self.role {
            Role::Follower(follower) => follower.stickiness == Stickiness::Withheld,
            Role::PreCandidate(_) | Role::Candidate(_) => false,
            Role::Leader(_) => true,
        }
    }

    /// Answers whether this member would vote for the sender, by the rules for real votes:
    ///
    /// | requested term | granted if the log is up to date, no leader is heard from, and |
    /// |---|---|
    /// | later | always: this member cannot have voted in it |
    /// | current | this member has not voted for another candidate, and knows no leader |
    /// | older | never |
    ///
    /// A rejection carries this member's term, so that a candidate with an older term catches up.
    /// It is sent even if the candidate's term is lower, or the candidate would ask for ever.
    pub(crate) fn handle_pre_vote_request(
        &mut self,
        from: NodeId,
        request: &PreVoteRequest,
        out: &mut Vec<Output>,
    ) {
        let term_permits =
            self.term() < request.term || (self.term() == request.term && self.may_vote_for(from));
        let sticky = self.withholds_votes();
        if sticky {
            mark!(stickiness_withholds_pre_vote);
        }
        let up_to_date = self.log.is_up_to_date(request.last) && !self.is_recovering();
        let granted = term_permits && !sticky && up_to_date;
        let term = if granted { request.term } else { self.term() };
        let message = Message::PreVoteResponse(PreVoteResponse { term, granted });
        out.push(Output::Send { to: from, message });
    }

    /// `RequestVote`, receiver rules 1 and 2 of figure 2, the terms being equal.
    pub(crate) fn handle_vote_request(
        &mut self,
        from: NodeId,
        request: &VoteRequest,
        out: &mut Vec<Output>,
    ) {
        // This member votes even if it is no voter in its own log's configuration. It may lack the
        // entry that makes it one, and the candidate may need its vote (§6).
        let up_to_date = self.log.is_up_to_date(request.last) && !self.is_recovering();
        let granted = self.may_vote_for(from) && up_to_date;
        let term = self.term();
        let message = Message::VoteResponse(VoteResponse { term, granted, last: request.last });
        if !granted {
            out.push(Output::Send { to: from, message });
            return;
        }
        // A pre-candidate that votes gives up its own campaign, and a follower its fast election. A
        // repeated request may arrive after the winner's first entries: then there already is a
        // leader.
        if self.leader().is_none() {
            self.become_follower(term, None, out);
        }
        self.hard_state.vote = Some(from);
        let after = self.write_hard_state(out);
        self.send_after(after, from, message, out);
        self.reset_timer(Timer::MinElectionTimeout, out);
        self.reset_timer(Timer::Election, out);
    }

    /// Counts a granted pre-vote for `term`.
    ///
    /// A grant that arrives after the campaign has ended is ignored. If it counted towards the next
    /// one, it could make a candidate of a member that has no chance of winning by then.
    pub(crate) fn count_pre_vote(&mut self, from: NodeId, term: Term, out: &mut Vec<Output>) {
        let stands_for = Term(self.term().0 + 1);
        let Role::PreCandidate(campaign) = &mut self.role else {
            mark!(late_prevote_ignored);
            return;
        };
        if term != stands_for {
            mark!(prevote_for_another_term_ignored);
            return;
        }
        campaign.votes.insert(from, true);
        self.finish_pre_campaign(out);
    }

    pub(crate) fn count_vote(&mut self, from: NodeId, out: &mut Vec<Output>) {
        let Role::Candidate(campaign) = &mut self.role else {
            unreachable!("only a candidate counts votes");
        };
        campaign.votes.insert(from, true);
        if self.vote_result() == VoteResult::Won {
            self.become_leader(out);
        }
    }

    /// A lost campaign is repeated when the election timer fires, or sooner in a fast election.
    pub(crate) fn count_rejection(&mut self, from: NodeId, out: &mut Vec<Output>) {
        let election = self.fast_election().and_then(|election| self.retry_soon(election, out));
        let (Role::PreCandidate(campaign) | Role::Candidate(campaign)) = &mut self.role else {
            unreachable!("only a campaign is refused");
        };
        campaign.votes.insert(from, false);
        campaign.fast_election = election;
    }

    /// A candidate's own vote counts once it is durable.
    ///
    /// If it counted earlier, the member could vote twice. Suppose it wins term 5 with its own vote
    /// and another's, and crashes before the write is complete. It restarts in term 4 and votes for
    /// a third member in term 5: a majority for two leaders.
    pub(crate) fn count_own_vote(&mut self, out: &mut Vec<Output>) {
        if let Role::Candidate(_) = self.role
            && self.stable.is_hard_state_durable()
        {
            self.count_vote(self.id, out);
        }
    }

    /// The interval of the quorum check has passed. A leader that has not heard from a quorum in
    /// this interval steps down and stops sending. Otherwise its heartbeats could reach half of a
    /// partition and keep that half from electing a leader that works.
    pub(crate) fn check_quorum(&mut self, out: &mut Vec<Output>) {
        let id = self.id;
        let Role::Leader(Leader { peers, .. }) = &mut self.role else { return };
        let heard =
            |peer| peer == id || peers.get(&peer).is_some_and(|peer| peer.is_recently_active());
        if !self.membership.current().is_quorum(heard) {
            mark!(leader_without_quorum_steps_down);
            return self.become_follower(self.term(), None, out);
        }
        self.promote_without_unreachable(out);
        let Role::Leader(Leader { peers, .. }) = &mut self.role else { return };
        peers.values_mut().for_each(|peer| peer.clear_recent_active());
        self.begin_catch_up_round(out);
        self.reset_timer(Timer::QuorumCheck, out);
    }

    pub(crate) fn fast_election(&self) -> Option<FastElection> {
        match &self.role {
            Role::Follower(follower) => follower.fast_election,
            Role::PreCandidate(campaign) | Role::Candidate(campaign) => campaign.fast_election,
            Role::Leader(_) => None,
        }
    }

    /// Continues a fast election in the higher term of a rejection.
    pub(crate) fn carry_fast_election(&mut self, election: FastElection, out: &mut Vec<Output>) {
        let election = self.retry_soon(election, out);
        let Role::Follower(follower) = &mut self.role else {
            unreachable!("a higher term makes a follower");
        };
        follower.fast_election = election;
    }

    fn pre_campaign(&mut self, election: Option<FastElection>, out: &mut Vec<Output>) {
        self.become_pre_candidate(election, out);
        let term = Term(self.term().0 + 1);
        let last = self.log.last_log_id();
        for to in self.other_voters() {
            let message = Message::PreVoteRequest(PreVoteRequest { term, last });
            out.push(Output::Send { to, message });
        }
        self.finish_pre_campaign(out);
    }

    fn finish_pre_campaign(&mut self, out: &mut Vec<Output>) {
        if self.vote_result() == VoteResult::Won {
            self.campaign(CampaignType::Election, out);
        }
    }

    /// A leadership transfer skips the pre-vote (thesis §3.10).
    pub(crate) fn campaign_at_once(&mut self, out: &mut Vec<Output>) {
        self.campaign(CampaignType::Transfer, out);
    }

    /// Figure 2, "candidates": raises the term, votes for itself, and requests votes from all
    /// others.
    fn campaign(&mut self, campaign_type: CampaignType, out: &mut Vec<Output>) {
        self.become_candidate(out);
        let after = self.write_hard_state(out);
        let term = self.term();
        let last: LogId = self.log.last_log_id();
        for to in self.other_voters() {
            let transfer = campaign_type == CampaignType::Transfer;
            let message = Message::VoteRequest(VoteRequest { term, last, transfer });
            self.send_after(after, to, message, out);
        }
    }

    /// Schedules another attempt of a fast election, if retries are left. Several rejections of the
    /// same attempt schedule only one.
    fn retry_soon(
        &mut self,
        election: FastElection,
        out: &mut Vec<Output>,
    ) -> Option<FastElection> {
        if election.attempt == Attempt::Scheduled {
            return Some(election);
        }
        let Some(retries_left) = election.retries_left.checked_sub(1) else {
            mark!(fast_election_retries_exhausted);
            return None;
        };
        self.reset_timer(Timer::FastElectionTimeout, out);
        Some(FastElection { retries_left, attempt: Attempt::Scheduled, ..election })
    }

    fn vote_result(&self) -> VoteResult {
        let (Role::PreCandidate(campaign) | Role::Candidate(campaign)) = &self.role else {
            unreachable!("only a campaign has votes");
        };
        let Campaign { votes, .. } = campaign;
        self.configuration().vote_result(|id| votes.get(&id).copied())
    }

    /// Figure 2, `RequestVote` rule 2, without the logs: no vote in this term yet, or one for the
    /// same candidate. If the term already has a leader, there is nothing to vote about.
    fn may_vote_for(&self, candidate: NodeId) -> bool {
        match self.hard_state.vote {
            Some(vote) => vote == candidate,
            None => self.leader().is_none(),
        }
    }

    fn other_voters(&self) -> Vec<NodeId> {
        let mut voters: Vec<NodeId> =
            self.configuration().members().filter(|id| *id != self.id).collect();
        voters.retain(|id| self.configuration().is_voter(*id));
        voters.sort_unstable();
        voters.dedup();
        voters
    }

    fn send_after(&self, after: WriteNumber, to: NodeId, message: Message, out: &mut Vec<Output>) {
        assert!(after <= self.stable.newest(), "a message waits for a requested write");
        out.push(if self.stable.is_hard_state_durable() {
            Output::Send { to, message }
        } else {
            Output::SendAfter { after, to, message }
        });
    }
}
