//! Creates a group, either empty or from a backup.
//!
//! If a group began with several voters, their hosts would have to agree on its first configuration
//! before the group could decide anything. So every group begins with a single voter, the
//! *founder*, on the host that the application asks. An ordinary move then takes the group to the
//! requested hosts, and a crash at any point leaves a group that works.
//!
//! For example, asked for a group on the hosts 2, 3 and 4, host 1 opens the founder and moves the
//! group from host 1 to those three hosts. The move ends by removing the founder.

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
    /// Waits for the founder to run. This wait has no limit, because a backup may be of any size.
    Founding(ProblemTimer),
    /// Moves the group from the founder to the requested hosts.
    Moving(Box<Move>),
    /// Removes a founder of which no other host has heard, and then reports this error.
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
                    if !context.open_founder(backup.take()) {
                        return Poll::Ready(Err(GroupError::IdInUse(group)));
                    }
                    Phase::Founding(ProblemTimer::default())
                }
                Phase::Founding(timer) => match ready!(check_founder(timer, group, context)) {
                    Ok(()) => {
                        let moving = Move::new(Observer::of_founder(group), self.hosts.clone());
                        Phase::Moving(Box::new(moving))
                    }
                    Err(GroupError::Failed { reason, .. }) if self.is_restore => {
                        discard(context, GroupError::Restore(reason))
                    }
                    Err(error) => discard(context, error),
                },
                Phase::Moving(moving) => match ready!(moving.poll(context)) {
                    Ok(()) => return Poll::Ready(Ok(group)),
                    Err(error) if !moving.is_begun() => discard(context, error),
                    Err(error @ GroupError::Withdrawn { .. }) => {
                        Phase::Deleting(Delete::new(group), error)
                    }
                    Err(error) => return Poll::Ready(Err(error)),
                },
                Phase::Discarding(error) => {
                    return match context.state() {
                        Some(MemberState::Opening | MemberState::Running) => Poll::Pending,
                        _ => Poll::Ready(Err(error.clone())),
                    };
                }
                Phase::Deleting(delete, error) => {
                    return Poll::Ready(Err(match ready!(delete.poll(context)) {
                        Ok(()) => error.clone(),
                        Err(_) => GroupError::InDoubt(group),
                    }));
                }
            };
        }
    }
}

/// Checks that the requested hosts can take a member, and that this host is not full. This host
/// needs space for the founder even if it is not one of the requested hosts.
fn check_hosts(
    timer: &mut ProblemTimer,
    hosts: &[NodeId],
    context: &GoalContext<'_>,
) -> Outcome<()> {
    let shared = context.shared();
    let checked = match shared.is_full() {
        true => Err((shared.host_id(), HostProblem::Full)),
        false => ready!(timer.check_hosts(
            &shared.hosts(),
            hosts,
            context.founder_level(),
            context.now_us()
        )),
    };
    Poll::Ready(checked.map_err(|(host, problem)| GroupError::Host { host, problem }))
}

/// Waits for the founder to run. If its backup would raise the hosts' agreed level, each host must
/// support that.
fn check_founder(
    timer: &mut ProblemTimer,
    group: GroupId,
    context: &GoalContext<'_>,
) -> Outcome<()> {
    let level = ready!(running(group, context))?.applied_state.version;
    if supports(context.founder_level(), level) {
        return Poll::Ready(Ok(()));
    }
    let rows = context.shared().hosts();
    let hosts: Vec<_> = rows.iter().filter(|row| !row.lacks_groups).map(|row| row.id).collect();
    let checked = timer.check_hosts(&rows, &hosts, level, context.now_us());
    checked.map_err(|(host, problem)| GroupError::Host { host, problem })
}

/// Removes the founder and marks its group as deleted. Returns the phase that then reports `error`.
fn discard(context: &mut GoalContext<'_>, error: GroupError) -> Phase {
    context.remove(true);
    Phase::Discarding(error)
}
