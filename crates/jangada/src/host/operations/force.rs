//! Makes this host's member the only voter of a group that has lost its quorum.
//!
//! Forcing a group that could still elect a leader would give the group two histories. A host
//! cannot know that the other hosts are gone for good, but it can refuse when they evidently are
//! not. A single check would mislead: a host that has just started is connected to nobody, and a
//! member whose peers have just failed still reports its old leader. So the operation watches the
//! group for a while before it decides.

use std::task::{Poll, ready};

use jangada_raft::{Configuration, NodeId, RoleKind};

use super::hosts::{GRACE_PERIOD_US, ProblemTimer, is_majority_up};
use super::moving::hosts_of;
use super::observer::{request_wait_us, running};
use super::{GroupError, GroupOperation, Outcome};
use crate::host::goal::GoalContext;
use crate::member::{GroupId, Status};

/// Within this many election timeouts, a leader without a quorum steps down, and a voter gives up a
/// silent leader.
const SILENT_TIMEOUTS: u64 = 2;

/// The minimum number of election timeouts for which the operation watches the group.
const WATCHED_TIMEOUTS: u64 = SILENT_TIMEOUTS + 1;

/// How much the caller knows of the group.
pub(super) enum Caller {
    /// It knows only this member, so a majority of running hosts is taken for a quorum.
    Operator,
    /// A program that has examined all remaining members, and found that they cannot elect a
    /// leader. So running hosts prove nothing: if this member has missed a change of the group's
    /// hosts, any or all of those that it knows may have left the group. Only a leader shows that
    /// the caller is wrong.
    ///
    /// `first` is an encoded command, which the forced member applies before any new one.
    Coordinator { first: Vec<u8> },
}

/// The operation `force_single_member`.
pub(super) struct Force {
    group: GroupId,
    caller: Caller,
    /// When the current wait began: when the operation first saw the member run, or, after forcing,
    /// when it first saw the reopened member run.
    since_us: Option<u64>,
    /// Measures for how long the group has been without a quorum.
    no_quorum: ProblemTimer,
    /// Whether the operation has asked the host to reopen the member as the only voter.
    is_forced: bool,
}

impl Force {
    pub(super) fn new(group: GroupId, caller: Caller) -> Force {
        Force {
            group,
            caller,
            since_us: None,
            no_quorum: ProblemTimer::default(),
            is_forced: false,
        }
    }
}

impl GroupOperation for Force {
    type Output = ();

    fn group(&self) -> GroupId {
        self.group
    }

    fn poll(&mut self, context: &mut GoalContext<'_>) -> Outcome<()> {
        let group = self.group;
        let now_us = context.now_us();
        let status = ready!(running(group, context))?;
        let waited_us = now_us - *self.since_us.get_or_insert(now_us);

        // The member is forced already, by this operation or by an earlier one whose caller tries
        // again. Such a retry applies no `first`, and must not take the member's own leadership for
        // a quorum. It remains to wait until the member leads and has applied the change.
        if self.is_forced || is_forced_alone(&status.configuration, status.id) {
            let applied = status.applied_state.membership.configuration();
            if status.soft_state.leader.is_some() && is_forced_alone(applied, status.id) {
                return Poll::Ready(Ok(()));
            }
            if waited_us >= request_wait_us(context) {
                return Poll::Ready(Err(GroupError::InDoubt(group)));
            }
            return Poll::Pending;
        }

        // A new member without a configuration would continue the group with an empty state.
        if status.configuration.voters.is_empty() {
            let reason = "it has received nothing of the group's state".to_owned();
            return Poll::Ready(Err(GroupError::Failed { group, reason }));
        }

        // Refuse only after the whole watch, because until then the signs of a quorum may be left
        // over from hosts that have just failed.
        let timeouts_us = context.options().election_timeout_us.saturating_mul(WATCHED_TIMEOUTS);
        // With short timeouts, a host that has just started still needs time to connect.
        let watch_us = timeouts_us.max(GRACE_PERIOD_US);
        let (could_elect, first) = match &self.caller {
            Caller::Operator => (are_enough_hosts_up(context, &status), None),
            Caller::Coordinator { first } => (false, Some(first.clone())),
        };
        let has_quorum = could_elect || has_leader(context, &status);
        if has_quorum && waited_us >= watch_us {
            return Poll::Ready(Err(GroupError::HasQuorum(group)));
        }

        // Force only if there was no sign of a quorum for a whole watch without a break, because a
        // host that has just started needs that long to hear from the others.
        self.no_quorum.record(!has_quorum, now_us);
        if !self.no_quorum.has_lasted(watch_us, now_us) {
            return Poll::Pending;
        }
        let is_reopening = context.force(first);
        if is_reopening {
            tracing::warn!(%group, "a group is forced to have this host as its only voter");
            self.is_forced = true;
            self.since_us = None;
        }
        Poll::Pending
    }
}

/// Whether `configuration` comes from a forced recovery that has made `member` the only voter.
fn is_forced_alone(configuration: &Configuration, member: NodeId) -> bool {
    configuration.forced && configuration.voters == [member]
}

/// Whether the member leads, or hears from a leader. It is not enough that it names one, because a
/// learner never campaigns, and so names the leader of its term for ever.
fn has_leader(context: &GoalContext<'_>, status: &Status) -> bool {
    let silence_us = context.options().election_timeout_us.saturating_mul(SILENT_TIMEOUTS);
    let is_heard = context.leader_silence_us().is_some_and(|own_us| own_us <= silence_us);
    status.soft_state.role == RoleKind::Leader || status.soft_state.leader.is_some() && is_heard
}

/// Whether the hosts that are up could elect a leader, if they all still had their members.
fn are_enough_hosts_up(context: &GoalContext<'_>, status: &Status) -> bool {
    let Configuration { voters, outgoing, .. } = &*status.configuration;
    let rows = context.shared().hosts();

    // A joint configuration needs both majorities. In any other, `outgoing` is empty.
    let is_up = |voters: &Vec<_>| voters.is_empty() || is_majority_up(&rows, &hosts_of(voters));
    is_up(voters) && is_up(outgoing)
}
