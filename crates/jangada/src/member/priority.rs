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

use jangada_net::PeerMessage;
use jangada_raft::{Index, Input, NodeId, Term, TransferAborted};

use super::Member;
use crate::machine::StateMachine;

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
pub(super) struct Claims {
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

impl Claims {
    /// On a leader: records the commit index at a heartbeat.
    pub(super) fn heartbeat(&mut self, commit: Index) {
        self.commits.rotate_left(1);
        self.commits[SUCCESSOR_HEARTBEATS - 1] = commit;
    }

    /// Whether this follower's next claim is due.
    pub(super) fn is_due(&self, now_us: u64) -> bool {
        self.next_us.is_some_and(|next_us| next_us <= now_us)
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
}

impl<M: StateMachine> Member<M> {
    /// On a follower: claims or withdraws, unless the leader knows already.
    pub(super) fn claim_leadership(&mut self, leader: NodeId) {
        let priority = if self.is_fit_to_lead() { self.options.priority } else { 0 };
        if self.now.monotonic_us < self.claims.declined_until_us && self.claims.claimed == priority
        {
            return;
        }
        let interval_us = self.options.election_timeout_us / CLAIMS_PER_TIMEOUT;
        self.claims.next_us = Some(self.now.monotonic_us + interval_us);
        (self.claims.claimed, self.claims.declined_until_us) = (priority, 0);
        let (term, applied) = (self.raft.term(), self.applier.applied());
        self.send(leader, PeerMessage::LeadershipClaim { term, priority, applied });
    }

    /// Ends this member's claims for good, because it is about to stop.
    pub(super) fn withdraw_claims(&mut self) {
        self.claims.is_leaving = true;
        if let Some(leader) = self.leader().filter(|_| self.options.priority > 0 && !self.leads()) {
            self.claim_leadership(leader);
        }
    }

    /// On a leader: transfers leadership to `to`, or else to the fit voter with the highest
    /// priority. If there is none, the consensus module chooses by the logs.
    pub(super) fn hand_over(&mut self, to: Option<NodeId>) {
        let is_free = to.is_none() && self.raft.transfer_target().is_none();
        let preferred = self.best_successor().filter(|(priority, _)| is_free && *priority > 0);
        self.claims.successor = preferred.map(|(_, voter)| voter);
        self.input(Input::TransferLeadership { to: to.or(self.claims.successor) });
    }

    /// Of the voters that respond and keep up: the highest priority, and who has it.
    fn best_successor(&self) -> Option<(u32, NodeId)> {
        let silence_us = SUCCESSOR_HEARTBEATS as u64 * self.options.heartbeat_interval_us;
        let since_us = self.now.monotonic_us.saturating_sub(silence_us);
        let voters = self.raft.configuration().voters.iter().copied();
        let ranks = voters.filter_map(|voter| {
            let held = self.raft.match_index(voter)?;
            let is_fit =
                self.claims.commits[0] <= held && self.connections.has_heard(voter, since_us);
            is_fit.then(|| (self.claims.priorities.get(&voter).copied().unwrap_or(0), held, voter))
        });
        ranks.max().map(|(priority, _, voter)| (priority, voter))
    }

    /// Forgets what depends on a peer whose connection has broken.
    pub(super) fn claimant_down(&mut self, peer: NodeId) {
        self.claims.received.remove(&peer);
        self.claims.priorities.remove(&peer);
        // The tenure was the operator's time to stop that member.
        self.claims.tenure.take_if(|(former, _)| *former == peer);
        if [self.claims.successor, self.raft.transfer_target()] == [Some(peer); 2]
            && let Some((_, next)) = self.best_successor()
        {
            self.claims.successor = Some(next);
            self.input(Input::TransferLeadership { to: Some(next) });
            // Whoever has asked for the handover has named no target, and so keeps waiting.
            self.transfers.aborted.retain(|aborted| *aborted != TransferAborted::Replaced);
        }
    }

    /// Pauses this follower's claims, because the leader knows its priority.
    pub(super) fn claim_declined(&mut self, term: Term) {
        if term == self.raft.term() {
            self.claims.declined_until_us =
                self.now.monotonic_us + self.timeouts_us(DECLINED_TIMEOUTS);
            // From now on, each heartbeat checks whether this member is still as fit.
            self.claims.next_us = self.claims.next_us.and(Some(self.now.monotonic_us));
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
        // A follower that is still applying its log is not declined, so that it claims again.
        let is_settled = priority == 0 || self.claims.commits[0] <= applied;
        self.claims.priorities.insert(from, if is_settled { priority } else { 0 });
        if priority <= self.options.priority {
            if is_settled {
                self.send(from, PeerMessage::ClaimDeclined { term });
            }
            return;
        }
        if !self.raft.configuration().voters.contains(&from) {
            return;
        }
        let now_us = self.now.monotonic_us;
        let lifetime_us = self.timeouts_us(CLAIM_LIFETIME_TIMEOUTS);
        self.claims.received.retain(|_, claim| now_us < claim.last_us + lifetime_us);
        // A follower may apply entries before its own disk holds them.
        let reached = applied.min(self.raft.match_index(from).unwrap_or(Index(0)));
        let kept_up = self.claims.received.get(&from).filter(|claim| claim.commit <= reached);
        let since_us = kept_up.map_or(now_us, |claim| claim.since_us);
        let has_proved_itself = since_us + self.timeouts_us(PROBATION_TIMEOUTS) <= now_us;
        let commit = self.raft.commit_index();
        self.claims.received.insert(from, Claim { priority, since_us, last_us: now_us, commit });
        let is_best = !self.claims.has_better(priority, now_us);
        if has_proved_itself
            && is_best
            && !self.claims.is_backed_off(from, now_us)
            && self.may_yield()
        {
            tracing::info!(
                to = %from,
                priority,
                own_priority = self.options.priority,
                "transferring leadership to a member with a higher priority"
            );
            self.claims.target = Some(from);
            self.input(Input::TransferLeadership { to: Some(from) });
        }
    }

    /// Starts the tenure of this member, which its leader has asked to take over.
    pub(super) fn begin_tenure(&mut self, former: NodeId) {
        let until_us = self.now.monotonic_us + self.timeouts_us(TENURE_TIMEOUTS);
        self.claims.tenure = self.connections.is_answering(former).then_some((former, until_us));
    }

    /// Backs off from the claimant, if the aborted transfer was to one.
    pub(super) fn claimed_transfer_aborted(&mut self) {
        if let Some(target) = self.claims.target.take() {
            tracing::warn!(
                member = %target,
                "the member with a higher priority has not taken leadership; it is passed over for \
                 a while"
            );
            self.back_off(target);
        }
    }

    /// Starts the claims afresh after a change of role, term or leader. It must run before
    /// `leader_last` is updated.
    pub(super) fn reset_claims(&mut self, leader: Option<NodeId>) {
        self.claims.received.clear();
        self.claims.priorities.clear();
        self.claims.commits.fill(self.raft.commit_index());
        self.claims.declined_until_us = 0;
        self.claims.next_us = (self.options.priority > 0).then_some(self.now.monotonic_us);
        let Some(leader) = leader else { return };
        let former = self.leader_last.map(|(_, former)| former);
        for failed in [former, self.claims.target.take()].into_iter().flatten() {
            if failed != leader {
                self.back_off(failed);
            }
        }
    }

    fn is_fit_to_lead(&self) -> bool {
        self.may_lead()
            && self.raft.configuration().voters.contains(&self.id)
            && self.raft.recovering().is_none()
            && !self.is_repairing()
            && !self.is_blocked()
            && !self.has_lost_contact()
            && !self.lacks_space()
            && !self.lacks_memory()
            && !self.applier.is_write_stalled()
            && !self.claims.is_leaving
    }

    /// Whether this leader may give way to a claimant without disturbing an operator's work.
    fn may_yield(&self) -> bool {
        self.claims.tenure.is_none_or(|(_, until_us)| until_us <= self.now.monotonic_us)
            && !self.claims.is_leaving
            && self.raft.transfer_target().is_none()
            && !self.raft.configuration().is_joint()
    }

    /// Ignores a member's claims for twice as long as the last time.
    fn back_off(&mut self, member: NodeId) {
        let now_us = self.now.monotonic_us;
        let min_us = self.timeouts_us(BACKOFF_TIMEOUTS_MIN);
        let max_us = self.timeouts_us(BACKOFF_TIMEOUTS_MAX);
        // This also bounds the map, since removed members are forgotten in the same way.
        self.claims.backoffs.retain(|_, backoff| now_us < backoff.until_us + max_us);
        let backoff = self.claims.backoffs.entry(member).or_default();
        backoff.length_us = (2 * backoff.length_us).clamp(min_us, max_us);
        backoff.until_us = now_us + backoff.length_us;
    }

    /// A number of election timeouts in microseconds, capped so that sums do not overflow.
    fn timeouts_us(&self, count: u64) -> u64 {
        self.options.election_timeout_us.saturating_mul(count).min(super::options::UNLIMITED)
    }
}
