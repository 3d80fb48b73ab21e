//! A member's state: construction, accessors, and the small actions that all roles share, such as
//! writes and timers. The protocol begins in `step.rs`.

use crate::contract::{
    Configuration, FIRST_TERM_MAX, HardState, Index, InitialState, LEADERLESS_TERM_MAX, Limits,
    LogId, LogIdRange, NodeId, Output, RecoveryNonce, RoleKind, SoftState, TERM_JUMP_MAX, Term,
    Timer, Write, WriteNumber,
};
use crate::invariants;
use crate::joint;
use crate::log::Log;
use crate::membership::Membership;
use crate::progress::Progress;
use crate::role::{FAILED_CAMPAIGNS_USUAL, Follower, PendingAck, Role, Stickiness};
use crate::stable::{Splice, Stable};

/// One member's consensus module.
///
/// All state of figure 2 is here or in the role: `currentTerm` and `votedFor` in `hard_state`,
/// `log[]` in `log` by its terms, `commitIndex` in `commit_index`. `nextIndex[]` and `matchIndex[]`
/// belong to the leader's role and exist only there. The driver keeps `lastApplied`.
///
/// Only [`Raft::step`] drives it. It has no clock, no randomness and no payload: two equal members
/// that receive equal inputs return equal outputs and stay equal.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Raft {
    pub(crate) id: NodeId,
    pub(crate) limits: Limits,
    /// The configurations of the retained log; the newest is in force.
    pub(crate) membership: Membership,
    /// `currentTerm` and `votedFor`. The step that changes them also writes them.
    pub(crate) hard_state: HardState,
    pub(crate) log: Log,
    pub(crate) commit_index: Index,
    /// Set until this member again holds everything that it may have lost.
    pub(crate) recovering: Option<RecoveryNonce>,
    pub(crate) stable: Stable,
    pub(crate) role: Role,
    /// The state in the last [`Output::SoftStateChanged`].
    pub(crate) announced: SoftState,
    /// The timers that were reset since the last flush. A second reset would change nothing.
    pub(crate) reset_timers: ResetTimers,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct ResetTimers(u8);

impl Raft {
    /// A member after its start: a follower that knows no leader and withholds no vote. Its first
    /// step requests the election timer.
    ///
    /// # Panics
    /// If `start` is inconsistent: terms above the current one, a commit index or configuration
    /// outside the log, an ill-formed range, unsorted members, or an in-flight limit of 0.
    #[must_use]
    pub fn new(start: InitialState) -> Raft {
        let InitialState {
            id,
            hard_state,
            configuration,
            configurations,
            log,
            commit,
            recovering,
            limits,
        } = start;
        assert!(log.is_well_formed(), "the log's range is well-formed");
        assert!(log.prev.index <= commit, "purged entries are committed");
        assert!(limits.inflight_messages_max > 0 && limits.inflight_bytes_max > 0, "room to send");
        let begins_at_first = log.prev.index == Index(0);
        let log = Log::new(&log);
        let role = Role::Follower(Follower {
            leader: None,
            stickiness: Stickiness::Free,
            fast_election: None,
            verified: commit,
            acknowledged: Index(0),
            pending_ack: PendingAck::Sent,
            recover_to: None,
        });
        // A member may have been added to a running cluster and yet be started as part of a new
        // one. Its bootstrap configuration then never existed, and is treated as if none had been
        // given.
        let first = configurations.first().filter(|_| begins_at_first);
        let was_misled = first.is_some_and(|(_, first)| !joint::follows(&configuration, first));
        let configuration = if was_misled { Configuration::default() } else { configuration };
        let soft_state =
            SoftState { role: RoleKind::Follower, term: hard_state.term, leader: None };
        let raft = Raft {
            id,
            limits,
            membership: Membership::new(configuration, configurations),
            hard_state,
            stable: Stable::new(hard_state, log.last_index()),
            log,
            commit_index: commit,
            recovering,
            role,
            announced: soft_state,
            reset_timers: ResetTimers::of_start(),
        };
        raft.check_invariants();
        raft
    }

    /// This member's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// `currentTerm`; perhaps not durable yet.
    #[must_use]
    pub fn term(&self) -> Term {
        self.hard_state.term
    }

    /// The highest term that this member accepts in a message, so that terms cannot run out. If a
    /// message exceeds it, the driver should close the connection and report the sender.
    ///
    /// A faulty member can still raise some members' terms step by step, until neither they nor the
    /// rest have a quorum. So that they meet again, each campaign without a leader doubles the
    /// accepted distance.
    #[must_use]
    pub fn accepted_term_max(&self) -> Term {
        let Term(term) = self.term();
        if term == 0 {
            return FIRST_TERM_MAX;
        }
        let failed_campaigns = match &self.role {
            Role::PreCandidate(campaign) | Role::Candidate(campaign) => campaign.failed_campaigns,
            Role::Follower(_) | Role::Leader(_) => 0,
        };
        let distance = TERM_JUMP_MAX << failed_campaigns.saturating_sub(FAILED_CAMPAIGNS_USUAL);
        let far = term.saturating_add(distance).min(LEADERLESS_TERM_MAX.0);
        self.term().plausible_max().max(Term(far))
    }

    /// `votedFor` in the current term; perhaps not durable yet.
    #[must_use]
    pub fn vote(&self) -> Option<NodeId> {
        self.hard_state.vote
    }

    /// The current term and vote; perhaps not durable yet.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The current role.
    #[must_use]
    pub fn role(&self) -> RoleKind {
        self.role.kind()
    }

    /// The leader of the current term, if this member knows it; itself if it leads.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Follower(follower) => follower.leader,
            Role::PreCandidate(_) | Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.id),
        }
    }

    /// Role, term and leader, as in [`Output::SoftStateChanged`].
    #[must_use]
    pub fn soft_state(&self) -> SoftState {
        SoftState { role: self.role(), term: self.term(), leader: self.leader() }
    }

    /// `commitIndex`: every member will apply all entries up to here.
    #[must_use]
    pub fn commit_index(&self) -> Index {
        self.commit_index
    }

    /// The last entry's index; perhaps not durable yet.
    #[must_use]
    pub fn last_index(&self) -> Index {
        self.log.last_index()
    }

    /// The last entry's log ID; perhaps not durable yet.
    #[must_use]
    pub fn last_log_id(&self) -> LogId {
        self.log.last_log_id()
    }

    /// The entry before the first retained one.
    #[must_use]
    pub fn last_purged_log_id(&self) -> LogId {
        self.log.start()
    }

    /// The term of the entry at `index`; `None` if the index is outside the log.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// The last entry that is durable in this member's log, together with all earlier ones.
    #[must_use]
    pub fn durable_index(&self) -> Index {
        self.stable.durable_index()
    }

    /// The last index up to which the peer's durable log is known to match. `None` when this member
    /// does not lead or does not know the peer.
    #[must_use]
    pub fn match_index(&self, peer: NodeId) -> Option<Index> {
        let Role::Leader(leader) = &self.role else { return None };
        if peer == self.id {
            return Some(self.durable_index());
        }
        leader.peers.get(&peer).map(|progress| progress.match_index())
    }

    /// Like [`Raft::match_index`] for a peer, but also while it is recovering and does not count.
    #[must_use]
    pub fn held_index(&self, peer: NodeId) -> Option<Index> {
        let Role::Leader(leader) = &self.role else { return None };
        leader.peers.get(&peer).map(Progress::held)
    }

    /// Leader: whether a requested snapshot for the peer ([`Output::SendSnapshot`]) is still in
    /// progress.
    #[must_use]
    pub fn is_in_snapshot(&self, peer: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.peers.get(&peer).is_some_and(|progress| progress.is_in_snapshot())
    }

    /// Set while this member is recovering: it neither votes, campaigns nor counts.
    #[must_use]
    pub fn recovering(&self) -> Option<RecoveryNonce> {
        self.recovering
    }

    /// Whether the current term and vote are durable. The driver installs a snapshot only when the
    /// term of the leader that sends it, or a later one, is durable: see
    /// [`Input::SnapshotInstalled`](crate::Input::SnapshotInstalled).
    #[must_use]
    pub fn is_hard_state_durable(&self) -> bool {
        self.stable.is_hard_state_durable()
    }

    /// Leader: the bytes proposed in this term and not committed yet.
    #[must_use]
    pub fn uncommitted_bytes(&self) -> u64 {
        let Role::Leader(leader) = &self.role else { return 0 };
        leader.uncommitted.bytes()
    }

    /// Leader: the most unanswered appends, and the most unanswered bytes, at any single peer.
    #[must_use]
    pub fn inflight_max(&self) -> (usize, u64) {
        let Role::Leader(leader) = &self.role else { return (0, 0) };
        leader.peers.values().map(Progress::window).fold((0, 0), |fullest, (messages, bytes)| {
            (messages.max(fullest.0), bytes.max(fullest.1))
        })
    }

    /// Leader: the number of open read rounds, at most [`OPEN_ROUNDS_MAX`](crate::OPEN_ROUNDS_MAX).
    #[must_use]
    pub fn open_read_rounds(&self) -> usize {
        let Role::Leader(leader) = &self.role else { return 0 };
        leader.reads.open_rounds()
    }

    /// The driver has purged its log up to `up_to`. The module keeps that entry's log ID and
    /// forgets the earlier ones.
    ///
    /// # Panics
    /// If `up_to` is not in the log, or not committed.
    pub fn purge(&mut self, up_to: LogId) {
        assert!(up_to.index <= self.commit_index, "only committed entries are purged");
        if up_to.index <= self.log.start().index {
            return;
        }
        self.log.purge(up_to);
        self.membership.purge(up_to.index);
        self.check_invariants();
    }

    /// Asserts every invariant in [`invariants`], including the expensive ones.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub fn check_invariants(&self) {
        for invariant in invariants::MEMBER {
            let invariants::Invariant { number, name, .. } = invariant;
            assert!((invariant.holds)(self), "invariant {number}: {name}");
        }
    }

    /// Requests a write of the term, the vote and `range`. The log has already changed;
    /// `last_before` is its previous last index.
    pub(crate) fn write(
        &mut self,
        range: Option<LogIdRange>,
        last_before: Index,
        out: &mut Vec<Output>,
    ) -> WriteNumber {
        let splice = range.as_ref().map(|range| Splice { after: range.prev.index, last_before });
        let number = self.stable.write(self.hard_state, splice);
        out.push(Output::Write(Write { number, hard_state: self.hard_state, range, reset: None }));
        number
    }

    /// Writes the term and vote unless the newest write holds them. Returns the write that does.
    ///
    /// A vote in a new term thus needs a single write. Entries of a new term are written together
    /// with the term, so no entry is on disk before its term.
    pub(crate) fn write_hard_state(&mut self, out: &mut Vec<Output>) -> WriteNumber {
        if self.stable.hard_state() != self.hard_state {
            self.write(None, self.log.last_index(), out);
        }
        self.stable.holding()
    }

    /// Requests a timer at most once between two flushes. A busy follower receives many messages
    /// per iteration, and a second reset would change nothing.
    pub(crate) fn reset_timer(&mut self, timer: Timer, out: &mut Vec<Output>) {
        if self.reset_timers.insert(timer) {
            out.push(Output::ResetTimer(timer));
        }
    }
}

impl ResetTimers {
    /// Set until the first step.
    const START: u8 = 1 << 7;

    fn of_start() -> ResetTimers {
        ResetTimers(ResetTimers::START)
    }

    /// Whether this is the first step. True only once.
    pub(crate) fn take_start(&mut self) -> bool {
        let start = self.0 & ResetTimers::START != 0;
        self.0 &= !ResetTimers::START;
        start
    }

    pub(crate) fn clear(&mut self) {
        self.0 = 0;
    }

    /// Returns whether the timer is new.
    pub(crate) fn insert(&mut self, timer: Timer) -> bool {
        let news = self.0 & ResetTimers::bit(timer) == 0;
        self.0 |= ResetTimers::bit(timer);
        news
    }

    pub(crate) fn remove(&mut self, timer: Timer) {
        self.0 &= !ResetTimers::bit(timer);
    }

    fn bit(timer: Timer) -> u8 {
        match timer {
            Timer::Heartbeat => 1,
            Timer::QuorumCheck => 2,
            Timer::MinElectionTimeout => 4,
            Timer::Election => 8,
            Timer::FastElectionTimeout => 16,
            Timer::Transfer => 32,
        }
    }
}
