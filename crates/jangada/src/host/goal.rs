//! Runs the operations that applications ask for, on the threads of their groups.
//!
//! An operation such as moving a group takes many steps, and waits between them. If it had a thread
//! or a clock of its own, the simulator could not run it. So it is a goal: the host shows it the
//! member whenever that may have changed, and the goal does whatever is due next.

use super::erased::AnyHandle;
use super::factory::Contents;
use super::mailbox::Note;
use super::members::Members;
use super::operations::Backup;
use super::shared::{MemberState, SharedHost};
use super::table::{AfterClosing, Key, Slot};
use crate::log::requests::Origin;
use crate::member::{GroupId, Options, Place, member_id};

/// An operation in progress. It is dropped if the host stops first.
pub(crate) trait Goal: Send {
    /// The group that the goal is about. If [`Goal::advance`] changes it, the goal moves to the
    /// thread of that group.
    fn group(&self) -> GroupId;

    /// Called on arrival, after each full step of the group's member, when that member's state
    /// changes, and once in each heartbeat interval.
    fn advance(&mut self, context: &mut GoalContext<'_>) -> Progress;
}

/// Whether a goal must be advanced again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Progress {
    Waiting,
    Done,
}

/// What a goal sees of its group on this host, and what it may do there.
pub(crate) struct GoalContext<'a> {
    members: &'a mut Members,
    group: GroupId,
}

impl GoalContext<'_> {
    /// The monotonic clock, in microseconds.
    pub(crate) fn now_us(&self) -> u64 {
        self.members.now.monotonic_us
    }

    pub(crate) fn options(&self) -> &Options {
        &self.members.options
    }

    pub(crate) fn shared(&self) -> &SharedHost {
        &self.members.shared
    }

    /// The state of the member or its tombstone; `None` if the host has neither.
    pub(crate) fn state(&self) -> Option<MemberState> {
        let tombstone = || self.members.tombstones.get(&self.group).map(|it| it.state());
        self.slot().map(Slot::state).or_else(tombstone)
    }

    /// The member's handle, while it runs.
    pub(crate) fn handle(&self) -> Option<&dyn AnyHandle> {
        Some(&*self.slot()?.running()?.handle)
    }

    /// Whether the member runs, with a state machine that supports no snapshots.
    pub(crate) fn lacks_snapshots(&self) -> bool {
        self.slot().and_then(Slot::running).is_some_and(|it| !it.member.supports_snapshots())
    }

    /// Opens the group's first member, as its only voter. Returns `false` if the ID is in use.
    pub(crate) fn found(&mut self, backup: Option<Backup>) -> bool {
        if self.state().is_some() {
            return false;
        }
        let place = Place { group: self.group, member: member_id(1, self.shared().host_id()) };
        let contents = backup.map_or(Contents::Nothing, Contents::Backup);
        self.members.open(place, Origin::Founder, contents);
        true
    }

    /// Opens a running or failed member again, as its group's only voter. Returns `false`, and
    /// changes nothing, in any other state.
    pub(crate) fn force(&mut self) -> bool {
        let may_force = matches!(self.state(), Some(MemberState::Running | MemberState::Failed(_)));
        if let Some(key) = self.key().filter(|_| may_force) {
            self.members.close_member(key, AfterClosing::Force);
        }
        may_force
    }

    /// Removes the member without asking its group. With `is_deleted`, the host also tells any
    /// other member that the group is gone.
    pub(crate) fn remove(&mut self, is_deleted: bool) {
        if let Some(key) = self.key() {
            self.members.close_member(key, AfterClosing::Remove { is_deleted });
        }
    }

    fn key(&self) -> Option<Key> {
        self.members.table.key_of(self.group)
    }

    fn slot(&self) -> Option<&Slot> {
        self.members.table.find(self.group)
    }
}

impl Members {
    pub(super) fn goal_arrived(&mut self, goal: Box<dyn Goal>) {
        let group = goal.group();
        self.goals.entry(group).or_default().push(goal);
        self.due_goals.insert(group);
    }

    /// Has the group's goals advanced in this iteration, or in the next if that is too late.
    pub(super) fn wake_goals(&mut self, group: GroupId) {
        if self.goals.contains_key(&group) {
            self.due_goals.insert(group);
        }
    }

    pub(super) fn wake_all_goals(&mut self) {
        self.due_goals.extend(self.goals.keys());
    }

    pub(super) fn advance_goals(&mut self) {
        if self.due_goals.is_empty() {
            return;
        }
        for group in std::mem::take(&mut self.due_goals) {
            // The entry stays, so that a change which a goal causes wakes the goals again.
            let Some(goals) = self.goals.get_mut(&group).map(std::mem::take) else { continue };
            let mut waiting = Vec::new();
            for mut goal in goals {
                let mut advance =
                    |members: &mut Members| goal.advance(&mut GoalContext { members, group });
                let running =
                    self.table.key_of(group).filter(|it| self.table[*it].running().is_some());
                let progress = match running {
                    Some(key) => self.with_handle_of(key, advance).unwrap_or(Progress::Waiting),
                    None => advance(self),
                };
                match progress {
                    Progress::Done => {}
                    Progress::Waiting if goal.group() == group => waiting.push(goal),
                    Progress::Waiting => self.out.post(goal.group(), Note::Goal(goal)),
                }
            }
            if waiting.is_empty() {
                self.goals.remove(&group);
            } else {
                self.goals.insert(group, waiting);
            }
        }
    }
}
