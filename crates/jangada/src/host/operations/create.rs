//! Creates a group, either empty or from a backup.
//!
//! If a group began with several voters, their hosts would have to agree on its first configuration
//! before the group could decide anything. So every group begins with a single voter, the
//! *initial member*, on the host that the application asks. An ordinary move then takes the group
//! to the requested hosts, and a crash at any point leaves a group that works.
//!
//! For example, asked for a group on the hosts 2, 3 and 4, host 1 opens the initial member and
//! moves the group from host 1 to those three hosts. The move ends by removing the initial member.

use std::task::{Poll, ready};

use jangada_raft::NodeId;

use super::delete::Delete;
use super::hosts::ProblemTimer;
use super::moving::Move;
use super::observer::{Observer, running};
use super::{Backup, GroupError, GroupOperation, HostProblem, Outcome};
use crate::host::MemberState;
use crate::host::goal::GoalContext;
use crate::machine::versions::supports;
use crate::member::GroupId;

/// The operations `create` and `restore`.
pub(super) struct Create {
    group: GroupId,
    hosts: Vec<NodeId>,
    is_restore: bool,
    phase: Phase,
}

enum Phase {
    /// Waits until all hosts are known to be able to take a member.
    Checking(ProblemTimer, Option<Backup>),
    /// Waits for the initial member to run. This wait has no limit, because a backup may be of any
    /// size. The timer is for the check of the hosts that follows.
    Bootstrapping(ProblemTimer),
    /// Moves the group from the initial member to the requested hosts.
    Moving(Box<Move>),
    /// Removes an initial member of which no other host has heard, and then reports this error.
    Discarding(GroupError),
    /// Deletes a group of which other hosts have heard, and then reports this error.
    Deleting(Delete, GroupError),
}

impl Create {
    pub(super) fn new(group: GroupId, hosts: Vec<NodeId>, backup: Option<Backup>) -> Create {
        let is_restore = backup.is_some();
        Create { group, hosts, is_restore, phase: Phase::Checking(ProblemTimer::default(), backup) }
    }
}

impl GroupOperation for Create {
    type Output = GroupId;

    fn group(&self) -> GroupId {
        self.group
    }

    fn poll(&mut self, context: &mut GoalContext<'_>) -> Outcome<GroupId> {
        let group = self.group;
        loop {
            self.phase = match &mut self.phase {
                Phase::Checking(timer, backup) => {
                    ready!(check_hosts(timer, &self.hosts, context))?;
                    let is_opening = context.open_initial_member(backup.take());
                    if !is_opening {
                        return Poll::Ready(Err(GroupError::IdInUse(group)));
                    }
                    Phase::Bootstrapping(ProblemTimer::default())
                }
                Phase::Bootstrapping(timer) => {
                    match ready!(check_initial_member(timer, group, context)) {
                        Ok(()) => {
                            let moving =
                                Move::new(Observer::of_initial_member(group), self.hosts.clone());
                            Phase::Moving(Box::new(moving))
                        }
                        // The member could not be opened from the backup. The caller gets that as a
                        // failed restore, because it knows of no group yet.
                        Err(GroupError::Failed { reason, .. }) if self.is_restore => {
                            discard(context, GroupError::Restore(reason))
                        }
                        Err(error) => discard(context, error),
                    }
                }
                Phase::Moving(moving) => match ready!(moving.poll(context)) {
                    Ok(()) => return Poll::Ready(Ok(group)),
                    // No request has taken effect, so the group exists only on this host.
                    Err(error) if !moving.is_begun() => discard(context, error),
                    // The new hosts may have members by now. A caller that gets an error will not
                    // use the group, so a deletion in the group's log removes them all.
                    Err(error @ GroupError::Withdrawn { .. }) => {
                        Phase::Deleting(Delete::new(group), error)
                    }
                    // The move may still complete, or another operation has taken the group over.
                    // So the group must stay.
                    Err(error) => return Poll::Ready(Err(error)),
                },
                Phase::Discarding(error) => {
                    // The caller gets the error only once the member has ceased to serve.
                    return match context.state() {
                        Some(MemberState::Opening | MemberState::Running) => Poll::Pending,
                        _ => Poll::Ready(Err(error.clone())),
                    };
                }
                Phase::Deleting(delete, error) => {
                    return match ready!(delete.poll(context)) {
                        Ok(()) => Poll::Ready(Err(error.clone())),
                        // The group may still exist, and `error` would tell the caller that it is
                        // deleted.
                        Err(_) => Poll::Ready(Err(GroupError::InDoubt(group))),
                    };
                }
            };
        }
    }
}

/// Checks that the requested hosts can take a member, and that this host is not full. This host
/// needs space for the initial member even if it is not one of the requested hosts.
fn check_hosts(
    timer: &mut ProblemTimer,
    hosts: &[NodeId],
    context: &GoalContext<'_>,
) -> Outcome<()> {
    let shared = context.shared();
    if shared.is_full() {
        let host = shared.host_id();
        return Poll::Ready(Err(GroupError::Host { host, problem: HostProblem::Full }));
    }

    // A *level* is an encoded pair of versions: of this library's features and of the application's
    // commands. An empty group begins with those that all hosts have agreed on and this host
    // supports.
    let level = context.bootstrap_level();
    timer.check_hosts(&shared.hosts(), hosts, level, context.now_us()).map_err(unfit_host)
}

/// Waits for the initial member to run, and checks that the hosts support the versions that its
/// state has.
fn check_initial_member(
    timer: &mut ProblemTimer,
    group: GroupId,
    context: &GoalContext<'_>,
) -> Outcome<()> {
    let level = ready!(running(group, context))?.applied_state.version;
    if supports(context.bootstrap_level(), level) {
        return Poll::Ready(Ok(()));
    }

    // The backup is of a higher level than the hosts have agreed on, and its group would raise the
    // agreed level. So every host that runs groups must support it, not only the requested ones.
    let rows = context.shared().hosts();
    let hosts: Vec<_> = rows.iter().filter(|row| !row.lacks_groups).map(|row| row.id).collect();
    timer.check_hosts(&rows, &hosts, level, context.now_us()).map_err(unfit_host)
}

fn unfit_host((host, problem): (NodeId, HostProblem)) -> GroupError {
    GroupError::Host { host, problem }
}

/// Removes the initial member and marks its group as deleted. Returns the phase that then reports
/// `error`.
fn discard(context: &mut GoalContext<'_>, error: GroupError) -> Phase {
    context.delete_group();
    Phase::Discarding(error)
}
