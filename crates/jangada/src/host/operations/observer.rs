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
    /// The ID of the member that the operation saw first. If a later generation replaces that
    /// member, the operation fails, because the new member knows nothing of the operation's
    /// requests.
    member: Option<NodeId>,
    /// Whether the member was its group's only voter by force, when the operation last saw it.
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

    /// Returns an observer for the founder of a new group. A founder cannot lag, so it needs no
    /// read barrier.
    pub(super) fn of_founder(group: GroupId) -> Observer {
        Observer { is_caught_up: true, ..Observer::new(group) }
    }

    /// The member's status, once it runs. Fails if the member is gone, has had no leader for a
    /// request timeout, or was forced meanwhile.
    pub(super) fn status(&mut self, context: &GoalContext<'_>) -> Outcome<Status> {
        let status = match running(self.group, context) {
            Poll::Ready(status) => Some(status?),
            Poll::Pending => None,
        };
        if status.as_ref().is_some_and(|status| *self.member.get_or_insert(status.id) != status.id)
        {
            return Poll::Ready(Err(GroupError::NotHere(self.group)));
        }
        // The lost members may have carried out a request that the forced one has never received. A
        // split that was repeated now would give its new group a second history.
        if let Some(is_forced) = status.as_ref().map(|status| status.configuration.forced)
            && self.was_forced.replace(is_forced) == Some(false)
            && is_forced
        {
            return Poll::Ready(Err(GroupError::NoLeader(self.group)));
        }
        let now_us = context.now_us();
        if status.as_ref().is_some_and(|status| status.soft_state.leader.is_some()) {
            self.leaderless_since_us = None;
        } else if now_us - *self.leaderless_since_us.get_or_insert(now_us)
            >= request_wait_us(context)
        {
            let error = if status.is_some() { GroupError::NoLeader } else { GroupError::Opening };
            return Poll::Ready(Err(error(self.group)));
        }
        status.map_or(Poll::Pending, |status| Poll::Ready(Ok(status)))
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
    /// The term, the basis and the time of the last proposal.
    last: Option<(Term, Index, u64)>,
}

impl Proposals {
    /// Returns whether a proposal is due, and if so records it as made. The caller must then
    /// propose.
    pub(super) fn record_if_due(&mut self, context: &GoalContext<'_>, status: &Status) -> bool {
        let term = status.soft_state.term;
        let based_on = status.applied_state.changed_at();
        let now_us = context.now_us();
        let is_recent = self.last.is_some_and(|(last_term, last_based_on, last_us)| {
            (last_term, last_based_on) == (term, based_on)
                && now_us - last_us < context.options().election_timeout_us
        });
        if is_recent || status.soft_state.leader.is_none() {
            return false;
        }
        self.last = Some((term, based_on, now_us));
        true
    }

    /// Whether any proposal has been made.
    pub(super) fn is_begun(&self) -> bool {
        self.last.is_some()
    }
}
