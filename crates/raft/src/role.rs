//! The roles of figure 4. Only the `become_*` methods assign the role.
//!
//! ```text
//!                 election timeout             quorum of             quorum of votes,
//!                 or PeerDown                  pre-votes             own one durable
//!   Follower -------------------> PreCandidate ---------> Candidate -----------------> Leader
//!      ^                               |                      |                          |
//!      +-- higher term, or a leader ---+----------------------+-- higher term, or -------+
//!                                                                 no quorum responds
//! ```

use std::collections::BTreeMap;

use crate::contract::{HardState, Index, NodeId, Output, RoleKind, SoftState, Term, Timer};
use crate::membership::peers_of;
use crate::progress::Progress;
use crate::raft::Raft;
use crate::read_index::Reads;
use crate::transfer::Transfer;
use crate::uncommitted::Uncommitted;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Role {
    Follower(Follower),
    PreCandidate(Campaign),
    Candidate(Campaign),
    Leader(Leader),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Follower {
    pub(crate) leader: Option<NodeId>,
    pub(crate) stickiness: Stickiness,
    /// Set when the leader's process is probably gone.
    pub(crate) fast_election: Option<FastElection>,
    /// The log equals the leader's up to this index. It limits the commit index (figure 2,
    /// AppendEntries rule 5).
    pub(crate) verified: Index,
    pub(crate) acknowledged: Index,
    pub(crate) pending_ack: PendingAck,
    pub(crate) recover_to: Option<Index>,
}

/// Whether elections are blocked in favour of a live leader (thesis §4.2.3).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Stickiness {
    /// Votes are withheld until `MinElectionTimeout` fires.
    Withheld,
    Free,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum PendingAck {
    Due,
    Sent,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Campaign {
    pub(crate) votes: BTreeMap<NodeId, bool>,
    pub(crate) fast_election: Option<FastElection>,
    pub(crate) failed_campaigns: u32,
}

/// An election that started early because the leader's process is probably gone.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct FastElection {
    pub(crate) suspect: NodeId,
    pub(crate) term: Term,
    pub(crate) retries_left: u32,
    /// Makes several rejections of one attempt count once.
    pub(crate) attempt: Attempt,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Attempt {
    Scheduled,
    Made,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Leader {
    /// The no-op entry with which the term started (§8).
    pub(crate) term_start: Index,
    pub(crate) peers: BTreeMap<NodeId, Progress>,
    /// Removed members that still receive the log to learn of their removal, each with its
    /// remaining quorum checks.
    pub(crate) departing: BTreeMap<NodeId, u8>,
    /// The last log index at the last quorum check or configuration change. A learner that holds it
    /// before the next check has caught up (thesis §4.2.1).
    pub(crate) round: Index,
    pub(crate) transfer: Option<Transfer>,
    pub(crate) reads: Reads,
    pub(crate) uncommitted: Uncommitted,
}

/// An attempt fails until other voters notice that the leader is gone, which takes 50 ms if it is
/// silent. Sixteen attempts last about 90 ms.
const FAST_ELECTION_RETRIES_MAX: u32 = 16;

/// This many failed campaigns may be due to split votes or restarts.
pub(crate) const FAILED_CAMPAIGNS_USUAL: u32 = 3;

/// At this count, [`Raft::accepted_term_max`] has reached
/// [`LEADERLESS_TERM_MAX`](crate::LEADERLESS_TERM_MAX).
const FAILED_CAMPAIGNS_MAX: u32 = FAILED_CAMPAIGNS_USUAL + 29;

impl FastElection {
    pub(crate) fn new(suspect: NodeId, term: Term) -> FastElection {
        let retries_left = FAST_ELECTION_RETRIES_MAX;
        FastElection { suspect, term, retries_left, attempt: Attempt::Scheduled }
    }

    pub(crate) fn suspects(&self, peer: NodeId, term: Term) -> bool {
        self.suspect == peer && self.term == term
    }
}

impl Role {
    pub(crate) fn kind(&self) -> RoleKind {
        match self {
            Role::Follower(_) => RoleKind::Follower,
            Role::PreCandidate(_) => RoleKind::PreCandidate,
            Role::Candidate(_) => RoleKind::Candidate,
            Role::Leader(_) => RoleKind::Leader,
        }
    }
}

impl Raft {
    /// This also resets a follower: what it verified against one leader says nothing about the next
    /// one's log.
    pub(crate) fn become_follower(
        &mut self,
        term: Term,
        leader: Option<NodeId>,
        out: &mut Vec<Output>,
    ) {
        assert!(self.hard_state.term <= term, "invariant 1: the term never falls");
        assert!(leader != Some(self.id), "a member does not follow itself");
        if self.hard_state.term < term {
            self.hard_state = HardState { term, vote: None };
        }
        let before = self.role.kind();
        self.role = Role::Follower(Follower {
            leader,
            stickiness: Stickiness::Free,
            fast_election: None,
            // Committed entries are in every later leader's log (Leader Completeness, §5.4.3).
            verified: self.commit_index,
            acknowledged: Index(0),
            pending_ack: PendingAck::Sent,
            recover_to: None,
        });
        self.announce(out);
        // If only the term rises, a follower's election timer keeps running. Otherwise a member
        // that cannot win could delay the elections of those that can.
        if before != RoleKind::Follower {
            self.reset_timer(Timer::MinElectionTimeout, out);
            self.reset_timer(Timer::Election, out);
        }
    }

    /// Starts a pre-vote (thesis §9.6). The member forgets the former leader, and stops withholding
    /// votes.
    pub(crate) fn become_pre_candidate(
        &mut self,
        election: Option<FastElection>,
        out: &mut Vec<Output>,
    ) {
        assert!(self.role.kind() != RoleKind::Leader, "a leader does not campaign");
        assert!(self.may_campaign(), "only a voter campaigns");
        assert!(!self.is_recovering(), "invariant 21: a recovering member does not campaign");
        let failed_campaigns = match &self.role {
            Role::PreCandidate(campaign) | Role::Candidate(campaign) => {
                // Attempts of a fast election do not count: they are milliseconds apart.
                FAILED_CAMPAIGNS_MAX.min(campaign.failed_campaigns + u32::from(election.is_none()))
            }
            Role::Follower(_) | Role::Leader(_) => 0,
        };
        let votes = BTreeMap::from([(self.id, true)]);
        self.role =
            Role::PreCandidate(Campaign { votes, fast_election: election, failed_campaigns });
        self.announce(out);
        self.reset_timer(Timer::Election, out);
    }

    /// Raises the term and votes for itself (§5.2). That vote counts once durable. Only a
    /// leadership transfer skips the pre-vote (thesis §3.10).
    pub(crate) fn become_candidate(&mut self, out: &mut Vec<Output>) {
        assert!(self.may_campaign(), "only a voter campaigns");
        let (election, failed_campaigns) = match &self.role {
            Role::PreCandidate(campaign) => (campaign.fast_election, campaign.failed_campaigns),
            Role::Follower(_) => (None, 0),
            _ => panic!("a candidate won a pre-vote, or was asked by its leader"),
        };
        let term = Term(self.hard_state.term.0 + 1);
        self.hard_state = HardState { term, vote: Some(self.id) };
        self.role = Role::Candidate(Campaign {
            votes: BTreeMap::new(),
            fast_election: election,
            failed_campaigns,
        });
        self.announce(out);
        self.reset_timer(Timer::Election, out);
    }

    pub(crate) fn become_leader(&mut self, out: &mut Vec<Output>) {
        assert!(self.role.kind() == RoleKind::Candidate, "only a candidate becomes leader");
        assert!(self.hard_state.vote == Some(self.id), "invariant 7: a leader voted for itself");
        assert!(self.stable.is_hard_state_durable(), "invariant 8: its vote is durable");
        assert!(self.stable.hard_state() == self.hard_state, "invariant 8: its vote was written");
        let next = self.log.last_index().next();
        self.role = Role::Leader(Leader {
            term_start: next,
            peers: peers_of(self.membership.current(), self.id, next),
            departing: BTreeMap::new(),
            round: next,
            transfer: None,
            reads: Reads::default(),
            uncommitted: Uncommitted::default(),
        });
        self.announce(out);
        self.reset_timer(Timer::Heartbeat, out);
        self.reset_timer(Timer::QuorumCheck, out);
        self.append_no_op(out);
        assert!(self.log.last_index() == next, "invariant 9: the term starts with a no-op");
    }

    pub(crate) fn announce(&mut self, out: &mut Vec<Output>) {
        let soft_state: SoftState = self.soft_state();
        if self.announced != soft_state {
            self.announced = soft_state;
            out.push(Output::SoftStateChanged(soft_state));
        }
    }
}
