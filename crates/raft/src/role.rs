//! The roles of figure 4 and the transitions between them. Each role owns the state that only it
//! needs.
//!
//! Only the `become_*` methods assign the role. Other files decide when to call them.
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
    /// The leader of the current term, once it has sent a message.
    pub(crate) leader: Option<NodeId>,
    /// Whether this member withholds votes for that leader's sake.
    pub(crate) stickiness: Stickiness,
    /// Set when the leader's process is probably gone.
    pub(crate) fast_election: Option<FastElection>,
    /// The log equals the leader's up to this index. The leader's commit index counts only up to
    /// here, because later entries may still be overwritten. Figure 2, AppendEntries rule 5, says
    /// "index of last new entry" and not "end of the log".
    pub(crate) verified: Index,
    /// The highest match index that this member has acknowledged to the current leader.
    pub(crate) acknowledged: Index,
    /// Whether a request waits for its acknowledgement.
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
    /// A request was verified but not acknowledged.
    Due,
    Sent,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Campaign {
    /// The responses so far, including this member's own vote.
    pub(crate) votes: BTreeMap<NodeId, bool>,
    /// Set when [`crate::Input::PeerDown`] started the campaign.
    pub(crate) fast_election: Option<FastElection>,
    /// The number of previous campaigns without a leader, up to [`FAILED_CAMPAIGNS_MAX`].
    pub(crate) failed_campaigns: u32,
}

/// An election that started early because the leader's process is probably gone.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct FastElection {
    pub(crate) suspect: NodeId,
    pub(crate) term: Term,
    /// How many more times the election is retried after a rejection.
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
    /// The other members of the configuration in force, and the departing ones.
    pub(crate) peers: BTreeMap<NodeId, Progress>,
    /// Removed members that still receive the log to learn of their removal, each with its
    /// remaining quorum checks.
    pub(crate) departing: BTreeMap<NodeId, u8>,
    /// The last log index at the last quorum check or configuration change. A learner that holds it
    /// before the next check has caught up (thesis §4.2.1).
    pub(crate) round: Index,
    pub(crate) transfer: Option<Transfer>,
    pub(crate) reads: Reads,
    /// The bytes proposed in this term and not committed.
    pub(crate) uncommitted: Uncommitted,
}

/// Limits the retries of a fast election. An attempt fails while other voters have not noticed the
/// leader's end. They notice at once when its port refuses connections, and after 50 ms when it is
/// silent. At 1 to 10 ms each, sixteen attempts last about 90 ms. After that, the regular election
/// timer applies.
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

    /// Whether `peer` is the suspected leader and `term` is still the one that it led.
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
    /// Becomes a follower in `term`, of `leader` if it is known. This also resets a follower: what
    /// it verified against one leader says nothing about the next one's log.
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

    /// Becomes a pre-candidate: asks the other voters whether it could win, without raising its
    /// term (thesis §9.6). It forgets the former leader, and thus withholds no more votes.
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

    /// Becomes a candidate: raises the term and votes for itself (§5.2). Its own vote counts once
    /// durable, like any other. A follower becomes a candidate directly only in a leadership
    /// transfer (thesis §3.10).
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

    /// Becomes the leader, and starts its term with a no-op entry (§8).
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

    /// Reports a change of role, term or leader.
    pub(crate) fn announce(&mut self, out: &mut Vec<Output>) {
        let soft_state: SoftState = self.soft_state();
        if self.announced != soft_state {
            self.announced = soft_state;
            out.push(Output::SoftStateChanged(soft_state));
        }
    }
}
