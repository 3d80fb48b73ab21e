//! Helpers with which an operation observes its group's member, limits its waits, and repeats its
//! proposals.

use std::task::Poll;

use jangada_raft::{Index, NodeId, Term};

use super::{GroupError, Outcome, take_answer};
use crate::handle::ReadError;
use crate::handle::operation::NodeFuture;
use crate::host::MemberState;
use crate::host::goal::GoalContext;
use crate::member::{GroupId, Status};

/// For how many request timeouts an operation waits for work that is known to take longer than a
/// request, such as the copy of a state in a split. By default that is a little over a minute.
const SLOW_WORK_TIMEOUTS: u64 = 10;

/// Follows the member of one group on this host, on behalf of one operation.
pub(super) struct Observer {
    pub(super) group: GroupId,
    /// The ID of the member that the operation saw first. If that member is removed and the host
    /// gets a new one for the group, the operation fails, because the new member knows nothing of
    /// the operation's requests.
    member: Option<NodeId>,
    /// Whether the member was *forced* when the operation last saw it: made its group's only voter
    /// by an operator, after the loss of the other members.
    was_forced: Option<bool>,
    /// Since when the member has had no leader, or has not been running.
    leaderless_since_us: Option<u64>,
    /// The read barrier in flight for [`Observer::catch_up`].
    barrier: Option<NodeFuture<Result<(), ReadError>>>,
    is_caught_up: bool,
}

impl Observer {
    pub(super) fn new(group: GroupId) -> Observer {
        Observer {
            group,
            member: None,
            was_forced: None,
            leaderless_since_us: None,
            barrier: None,
            is_caught_up: false,
        }
    }

    /// Returns an observer for the initial member of a new group. That member cannot lag, so it
    /// needs no read barrier.
    pub(super) fn of_initial_member(group: GroupId) -> Observer {
        Observer { is_caught_up: true, ..Observer::new(group) }
    }

    /// The member's status, once it runs. Fails if the member is gone, has had no leader for a
    /// request timeout, or was forced meanwhile.
    pub(super) fn status(&mut self, context: &GoalContext<'_>) -> Outcome<Status> {
        let group = self.group;
        let Poll::Ready(status) = running(group, context)? else {
            let waited_us = self.count_leaderless_us(context);
            if waited_us >= request_wait_us(context) {
                return Poll::Ready(Err(GroupError::Opening(group)));
            }
            return Poll::Pending;
        };

        // The member was removed, and the host has a new one that knows nothing of our requests.
        let first_member = *self.member.get_or_insert(status.id);
        if status.id != first_member {
            return Poll::Ready(Err(GroupError::NotHere(group)));
        }

        // The lost members may have carried out a request that the forced one has never received.
        // If that was a split, repeating it now would make a second new group for the same half of
        // the state. A member that was forced before the operation began is no such danger.
        let is_forced = status.configuration.forced;
        let was_forced = self.was_forced.replace(is_forced);
        if is_forced && was_forced == Some(false) {
            return Poll::Ready(Err(GroupError::NoLeader(group)));
        }

        // An election is no reason to fail, so the caller gets a status without a leader too.
        if status.soft_state.leader.is_some() {
            self.leaderless_since_us = None;
        } else {
            let waited_us = self.count_leaderless_us(context);
            if waited_us >= request_wait_us(context) {
                return Poll::Ready(Err(GroupError::NoLeader(group)));
            }
        }
        Poll::Ready(Ok(status))
    }

    /// Records that the member has no leader now, and returns for how long that has been so.
    fn count_leaderless_us(&mut self, context: &GoalContext<'_>) -> u64 {
        let now_us = context.now_us();
        now_us - *self.leaderless_since_us.get_or_insert(now_us)
    }

    /// Waits until the member has applied everything that was committed when the operation began.
    /// On a lagging member, the operation could otherwise see its goal in an outdated state, and
    /// report success although the group has changed since.
    pub(super) fn catch_up(&mut self, context: &GoalContext<'_>) -> Outcome<()> {
        if self.is_caught_up {
            return Poll::Ready(Ok(()));
        }
        if self.barrier.is_none() {
            self.barrier = context.handle().map(|handle| handle.read_barrier());
        }

        let group = self.group;
        match take_answer(&mut self.barrier) {
            Some(Ok(())) => {
                self.is_caught_up = true;
                Poll::Ready(Ok(()))
            }
            // If the member has stopped, a later poll finds the reason in the member's state.
            None | Some(Err(ReadError::Stopped)) => Poll::Pending,
            // A barrier also fails if this member's state machine is stuck in a call. The caller
            // should then ask another host, and not look for a lost leader.
            Some(Err(ReadError::NoLeader | ReadError::Lagging)) => {
                let is_blocked = context.handle().is_some_and(|handle| handle.status().is_blocked);
                let error = if is_blocked { GroupError::Blocked } else { GroupError::NoLeader };
                Poll::Ready(Err(error(group)))
            }
            Some(Err(ReadError::Busy)) => Poll::Ready(Err(GroupError::Busy)),
            Some(Err(error @ ReadError::Quarantined)) => {
                Poll::Ready(Err(GroupError::Failed { group, reason: error.to_string() }))
            }
        }
    }
}

/// Returns the member's status if the member runs, `Pending` while it opens or closes, and an error
/// in any other state.
pub(super) fn running(group: GroupId, context: &GoalContext<'_>) -> Outcome<Status> {
    match (context.state(), context.handle()) {
        (Some(MemberState::Running), Some(handle)) => Poll::Ready(Ok(handle.status())),
        (Some(MemberState::Opening | MemberState::Running | MemberState::Closing), _) => {
            Poll::Pending
        }
        (state, _) => Poll::Ready(Err(unavailable(group, state))),
    }
}

/// Returns the error that explains why a member in this state has no handle.
pub(super) fn unavailable(group: GroupId, state: Option<MemberState>) -> GroupError {
    match state {
        None if group == GroupId::ROOT => GroupError::Root,
        None | Some(MemberState::Removed | MemberState::Closing) => GroupError::NotHere(group),
        Some(MemberState::Deleted) => GroupError::Deleted(group),
        Some(MemberState::Opening | MemberState::Running) => GroupError::Opening(group),
        Some(MemberState::Failed(reason)) => {
            GroupError::Failed { group, reason: reason.to_string() }
        }
    }
}

/// How long an operation waits for a leader, or for the effect of a request.
pub(super) fn request_wait_us(context: &GoalContext<'_>) -> u64 {
    context.options().leader_wait_us
}

/// How long an operation waits for slow work: see [`SLOW_WORK_TIMEOUTS`].
pub(super) fn slow_wait_us(context: &GoalContext<'_>) -> u64 {
    request_wait_us(context).saturating_mul(SLOW_WORK_TIMEOUTS)
}

/// Decides when to propose a [`GroupChange`](crate::member::GroupChange). Nothing reports the loss
/// of such a proposal, so the operation repeats it in each new term, after each change of the
/// group, and after each election timeout.
#[derive(Default)]
pub(super) struct Proposals {
    last: Option<Proposal>,
}

/// The circumstances in which a proposal was made.
struct Proposal {
    term: Term,
    /// The index of the group's last change.
    based_on: Index,
    at_us: u64,
}

impl Proposals {
    /// Whether the operation should propose now.
    pub(super) fn is_due(&self, context: &GoalContext<'_>, status: &Status) -> bool {
        if status.soft_state.leader.is_none() {
            return false;
        }
        let Some(last) = &self.last else { return true };
        last.term != status.soft_state.term
            || last.based_on != status.applied_state.changed_at()
            || context.now_us() - last.at_us >= context.options().election_timeout_us
    }

    /// Records that the operation proposes now.
    pub(super) fn record(&mut self, context: &GoalContext<'_>, status: &Status) {
        self.last = Some(Proposal {
            term: status.soft_state.term,
            based_on: status.applied_state.changed_at(),
            at_us: context.now_us(),
        });
    }

    /// Whether any proposal has been made.
    pub(super) fn is_begun(&self) -> bool {
        self.last.is_some()
    }
}
