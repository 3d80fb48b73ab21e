//! Moves leadership to the healthy voter with the highest [`Options::priority`].
//!
//! Elections ignore priorities, so that they succeed as fast without the preferred member as with
//! it. Afterwards, a follower that has a priority and is fit to lead sends *claims* to its leader.
//! If the leader's own priority is at least as high, it declines, and the follower then claims
//! only rarely. Otherwise the leader watches the claims for a while, and then starts an
//! ordinary transfer (thesis §3.10). Members with priority 0 never claim.
//!
//! ```text
//!   2 (follower, priority 5)                          1 (leader, priority 0)
//!     -- LeadershipClaim, applied 70 ---------------> its commit index is 72
//!     -- LeadershipClaim, applied 95 ---------------> 2 has applied 72, so it keeps up
//!        ... twice in each election timeout ...
//!     <- TimeoutNow ---------------------------------- after `PROBATION_TIMEOUTS`
//! ```
//!
//! Each transfer holds up writes briefly, and a failed one for an election timeout. A member that
//! looks healthy as a follower may also fail whenever it leads, and it remembers nothing after a
//! crash. So *every* member notes when another loses leadership, for whatever reason, and if it
//! leads later, it ignores that member's claims for a time that doubles with each loss. A failed
//! transfer counts as a loss too.
//!
//! A leader also remembers the declined claims, and *hands over* to the best claimant when it must
//! give up its role. So a follower that is no longer fit withdraws, with a claim of priority 0.
//!
//! This module has no timer. A follower acts when its leader's messages arrive, and a leader when a
//! claim arrives. A transfer therefore goes only to a member that has just reported itself fit.
//!
//! [`Options::priority`]: crate::raw::Options::priority

use std::collections::BTreeMap;

use jangada_raft::{Index, NodeId, Raft};

use crate::member::Options;
use crate::member::options::UNLIMITED;
use crate::member::peers::connections::Connections;

/// How many claims a follower sends in an election timeout. A claimant may lag by the time between
/// two claims, which leaves it enough of a transfer's election timeout to catch up.
const CLAIMS_PER_TIMEOUT: u64 = 2;

/// After how many election timeouts a declined claim is repeated. The leader forgets it when a
/// connection breaks, and its answer may have been to an earlier claim.
const DECLINED_TIMEOUTS: u64 = 3;

/// After how many election timeouts without a claim the leader forgets the earlier ones. A single
/// late claim thus does no harm.
const CLAIM_LIFETIME_TIMEOUTS: u64 = 2;

/// For how many election timeouts a claimant must keep up before it gets leadership. That is longer
/// than a leader takes to give up on its own stalled disk.
const PROBATION_TIMEOUTS: u64 = 5;

/// For how many election timeouts a member keeps leadership that was transferred to it. An operator
/// who has moved leadership away from a member then has the time to stop that member.
const TENURE_TIMEOUTS: u64 = 30;

/// A successor must have responded within this many heartbeat intervals, and hold what was
/// committed before them. Under load, even a healthy follower often lacks the newest commit.
const SUCCESSOR_HEARTBEATS: usize = 2;

/// The first back-off, in election timeouts: as long as the tenure of the member's successor.
const BACKOFF_TIMEOUTS_MIN: u64 = TENURE_TIMEOUTS;

/// The longest back-off, in election timeouts, which is 16 minutes by default. A member that has
/// not failed for this long after its back-off starts again with the shortest.
const BACKOFF_TIMEOUTS_MAX: u64 = 32 * BACKOFF_TIMEOUTS_MIN;

/// What a leader knows about a follower with a higher priority. Times are monotonic microseconds.
#[derive(Clone, Copy, Debug)]
struct Claim {
    priority: u32,
    /// Since when the follower has been claiming and keeping up.
    since_us: u64,
    /// When its last claim arrived.
    last_us: u64,
    /// The leader's commit index at that time. Under load a follower never has the newest entry, so
    /// it counts as up to date if it has applied this one by its next claim.
    commit: Index,
}

/// How long a member's claims are ignored.
#[derive(Clone, Copy, Debug, Default)]
struct Backoff {
    length_us: u64,
    until_us: u64,
}

/// What a member knows about claims to leadership, its own and those of others.
#[derive(Debug, Default)]
pub(in crate::member) struct Claims {
    /// This member's own priority.
    priority: u32,
    heartbeat_interval_us: u64,
    election_timeout_us: u64,
    /// When this follower's next claim is due. `None` if it makes none in this term.
    next_us: Option<u64>,
    /// The priority in this follower's last claim.
    claimed: u32,
    /// Until when that claim is not repeated, because the leader has declined it.
    declined_until_us: u64,
    /// On a leader: the priorities of the followers that were fit when they last claimed.
    priorities: BTreeMap<NodeId, u32>,
    /// On a leader: its commit index at its last heartbeats, oldest first.
    commits: [Index; SUCCESSOR_HEARTBEATS],
    /// The target that this leader has chosen for its last handover.
    successor: Option<NodeId>,
    /// Whether this member is about to stop.
    is_leaving: bool,
    /// On a leader: the claims of this term.
    received: BTreeMap<NodeId, Claim>,
    /// The claimant to which this member is transferring leadership.
    target: Option<NodeId>,
    /// The member that has transferred leadership to this one, and until when this one keeps it.
    tenure: Option<(NodeId, u64)>,
    /// The members that have lost leadership or failed to take it.
    backoffs: BTreeMap<NodeId, Backoff>,
}

/// What a leader does about a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ClaimResponse {
    /// It waits for the claimant's next claim.
    Wait,
    /// It tells the claimant that its priority is known, and not high enough.
    Decline,
    /// It transfers leadership to the claimant.
    Transfer,
}

/// The side of a follower, and what every member remembers.
impl Claims {
    pub(in crate::member) fn new(options: &Options) -> Claims {
        let Options { priority, heartbeat_interval_us, election_timeout_us, .. } = *options;
        Claims { priority, heartbeat_interval_us, election_timeout_us, ..Claims::default() }
    }

    /// Whether this follower's next claim is due.
    pub(in crate::member) fn is_due(&self, now_us: u64) -> bool {
        self.next_us.is_some_and(|next_us| next_us <= now_us)
    }

    /// Returns the priority to claim now, which is 0 for a withdrawal. `None` if the leader knows
    /// that priority already.
    pub(super) fn claim(&mut self, fitness: Fitness, now_us: u64) -> Option<u32> {
        let priority = if fitness == Fitness::Fit && !self.is_leaving { self.priority } else { 0 };
        if now_us < self.declined_until_us && self.claimed == priority {
            return None;
        }
        self.next_us = Some(now_us + self.election_timeout_us / CLAIMS_PER_TIMEOUT);
        self.claimed = priority;
        self.declined_until_us = 0;
        Some(priority)
    }

    /// Pauses this follower's claims, because the leader knows its priority.
    pub(super) fn declined(&mut self, now_us: u64) {
        self.declined_until_us = now_us + self.timeouts_us(DECLINED_TIMEOUTS);
        // From now on, each heartbeat checks whether this member is still as fit.
        self.next_us = self.next_us.and(Some(now_us));
    }

    /// Ends this member's claims for good, because it is about to stop.
    pub(super) fn leave(&mut self) {
        self.is_leaving = true;
    }

    /// Starts the tenure of this member, which its leader `former` has asked to take over.
    pub(in crate::member) fn begin_tenure(
        &mut self,
        former: NodeId,
        connections: &Connections,
        now_us: u64,
    ) {
        let until_us = now_us + self.timeouts_us(TENURE_TIMEOUTS);
        self.tenure = connections.is_answering(former).then_some((former, until_us));
    }

    /// Starts afresh after a change of role, term or leader. `former` is the last known leader.
    pub(in crate::member) fn leadership_changed(
        &mut self,
        leader: Option<NodeId>,
        former: Option<NodeId>,
        commit: Index,
        now_us: u64,
    ) {
        self.received.clear();
        self.priorities.clear();
        self.commits.fill(commit);
        self.declined_until_us = 0;
        self.next_us = (self.priority > 0).then_some(now_us);

        let Some(leader) = leader else { return };
        for failed in [former, self.target.take()].into_iter().flatten() {
            if failed != leader {
                self.back_off(failed, now_us);
            }
        }
    }

    /// Ignores a member's claims for twice as long as the last time.
    fn back_off(&mut self, member: NodeId, now_us: u64) {
        let min_us = self.timeouts_us(BACKOFF_TIMEOUTS_MIN);
        let max_us = self.timeouts_us(BACKOFF_TIMEOUTS_MAX);
        // This also bounds the map, since removed members are forgotten in the same way.
        self.backoffs.retain(|_, backoff| now_us < backoff.until_us + max_us);
        let backoff = self.backoffs.entry(member).or_default();
        backoff.length_us = (2 * backoff.length_us).clamp(min_us, max_us);
        backoff.until_us = now_us + backoff.length_us;
    }

    /// A number of election timeouts in microseconds, capped so that sums do not overflow.
    fn timeouts_us(&self, count: u64) -> u64 {
        self.election_timeout_us.saturating_mul(count).min(UNLIMITED)
    }
}

/// Whether a follower could take over as the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fitness {
    Fit,
    Unfit,
}

/// The side of a leader.
impl Claims {
    /// Records the commit index at a heartbeat.
    pub(in crate::member) fn heartbeat(&mut self, commit: Index) {
        self.commits.rotate_left(1);
        self.commits[SUCCESSOR_HEARTBEATS - 1] = commit;
    }

    /// Records the claim of a follower that has applied the entries up to `applied`.
    pub(super) fn claim_received(
        &mut self,
        from: NodeId,
        priority: u32,
        applied: Index,
        raft: &Raft,
        now_us: u64,
    ) -> ClaimResponse {
        // A follower that is still applying its log is not declined, so that it claims again.
        let is_settled = priority == 0 || self.commits[0] <= applied;
        self.priorities.insert(from, if is_settled { priority } else { 0 });
        if priority <= self.priority {
            return if is_settled { ClaimResponse::Decline } else { ClaimResponse::Wait };
        }
        if !raft.configuration().voters.contains(&from) {
            return ClaimResponse::Wait;
        }

        // The probation starts again whenever the claimant has not kept up since its last claim. A
        // follower may apply entries before its own disk holds them, so both must have advanced.
        let lifetime_us = self.timeouts_us(CLAIM_LIFETIME_TIMEOUTS);
        self.received.retain(|_, claim| now_us < claim.last_us + lifetime_us);
        let reached = applied.min(raft.match_index(from).unwrap_or(Index(0)));
        let kept_up = self.received.get(&from).filter(|claim| claim.commit <= reached);
        let since_us = kept_up.map_or(now_us, |claim| claim.since_us);
        let commit = raft.commit_index();
        self.received.insert(from, Claim { priority, since_us, last_us: now_us, commit });

        let is_on_probation = now_us < since_us + self.timeouts_us(PROBATION_TIMEOUTS);
        if is_on_probation || self.is_backed_off(from, now_us) {
            return ClaimResponse::Wait;
        }
        if self.has_better(priority, now_us) || !self.may_yield(raft, now_us) {
            return ClaimResponse::Wait;
        }
        self.target = Some(from);
        ClaimResponse::Transfer
    }

    /// Chooses the target of a handover: `to`, or else the fit voter with the highest priority.
    /// `None` leaves the choice to the consensus module, which goes by the logs.
    pub(super) fn choose_successor(
        &mut self,
        to: Option<NodeId>,
        raft: &Raft,
        connections: &Connections,
        now_us: u64,
    ) -> Option<NodeId> {
        let is_free = to.is_none() && raft.transfer_target().is_none();
        let best = self.successors(raft, connections, now_us).max();
        let preferred = best.filter(|(priority, ..)| is_free && *priority > 0);
        self.successor = preferred.map(|(.., voter)| voter);
        to.or(self.successor)
    }

    /// Chooses a successor for a slow leader, among the voters that are known to be `faster`. It
    /// must have at least this member's priority, and must not have lost leadership lately.
    pub(super) fn relieve_slow_leader(
        &mut self,
        faster: impl Fn(NodeId) -> bool,
        raft: &Raft,
        connections: &Connections,
        now_us: u64,
    ) -> Option<NodeId> {
        if !self.may_yield(raft, now_us) {
            return None;
        }
        let is_eligible = |&(priority, _, voter): &(u32, Index, NodeId)| {
            faster(voter) && self.priority <= priority && !self.is_backed_off(voter, now_us)
        };
        let (.., voter) = self.successors(raft, connections, now_us).filter(is_eligible).max()?;
        self.target = Some(voter);
        self.target
    }

    /// Forgets what depends on a peer whose connection has broken. Returns the next successor, if
    /// leadership is being handed over to that peer.
    pub(in crate::member) fn peer_down(
        &mut self,
        peer: NodeId,
        raft: &Raft,
        connections: &Connections,
        now_us: u64,
    ) -> Option<NodeId> {
        self.received.remove(&peer);
        self.priorities.remove(&peer);
        // The tenure was the operator's time to stop that member.
        self.tenure.take_if(|(former, _)| *former == peer);

        if self.successor != Some(peer) || raft.transfer_target() != Some(peer) {
            return None;
        }
        let (.., next) = self.successors(raft, connections, now_us).max()?;
        self.successor = Some(next);
        Some(next)
    }

    /// Backs off from the claimant, if the aborted transfer was to one.
    pub(in crate::member) fn transfer_aborted(&mut self, now_us: u64) {
        if let Some(target) = self.target.take() {
            tracing::warn!(
                member = %target,
                "the preferred member has not taken leadership; it is passed over for a while"
            );
            self.back_off(target, now_us);
        }
    }

    /// The voters that respond and keep up, each after its priority and the last entry it holds.
    fn successors(
        &self,
        raft: &Raft,
        connections: &Connections,
        now_us: u64,
    ) -> impl Iterator<Item = (u32, Index, NodeId)> {
        let since_us =
            now_us.saturating_sub(SUCCESSOR_HEARTBEATS as u64 * self.heartbeat_interval_us);
        raft.configuration().voters.iter().filter_map(move |&voter| {
            let held = raft.match_index(voter)?;
            let is_fit = self.commits[0] <= held && connections.has_heard(voter, since_us);
            is_fit.then(|| (self.priorities.get(&voter).copied().unwrap_or(0), held, voter))
        })
    }

    /// Whether a follower with a higher priority than this one is keeping up. Waiting for its
    /// probation to end saves a second transfer.
    fn has_better(&self, priority: u32, now_us: u64) -> bool {
        self.received.iter().any(|(member, claim)| {
            let keeps_up = claim.since_us < claim.last_us;
            claim.priority > priority && keeps_up && !self.is_backed_off(*member, now_us)
        })
    }

    fn is_backed_off(&self, member: NodeId, now_us: u64) -> bool {
        self.backoffs.get(&member).is_some_and(|backoff| now_us < backoff.until_us)
    }

    /// Whether this leader may give way to a claimant without disturbing an operator's work.
    fn may_yield(&self, raft: &Raft, now_us: u64) -> bool {
        self.tenure.is_none_or(|(_, until_us)| until_us <= now_us)
            && !self.is_leaving
            && raft.transfer_target().is_none()
            && !raft.configuration().is_joint()
    }
}
