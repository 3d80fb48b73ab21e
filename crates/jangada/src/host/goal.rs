//! Runs the operations that applications request, each on the event thread of its group.
//!
//! An operation such as moving a group takes many steps, and waits between them. If the operation
//! had its own thread or clock, the simulator could not run it. So each operation is a [`Goal`],
//! which the host polls whenever the group's member may have changed. The goal inspects the member,
//! takes the next step if one is due, and returns without blocking.

use jangada_net::Trouble;
use jangada_raft::NodeId;

use super::erased::AnyHandle;
use super::factory::Contents;
use super::mailbox::Note;
use super::members::Members;
use super::operations::Backup;
use super::shared::{MemberState, SharedHost};
use super::table::{AfterClosing, Slot};
use crate::log::requests::Origin;
use crate::machine::versions::Versions;
use crate::member::{GroupId, Options, Place, member_id};

/// An operation in progress. If the host stops before the goal is done, the goal is dropped.
pub(crate) trait Goal: Send {
    /// The group that the goal is about. If [`Goal::advance`] changes it, the goal moves to the
    /// thread of that group.
    fn group(&self) -> GroupId;

    /// Takes the operation's next step, if one is due. The host calls this when the goal arrives,
    /// after each full step of the group's member, when that member's state changes, and once in
    /// each heartbeat interval.
    fn advance(&mut self, context: &mut GoalContext<'_>) -> Progress;
}

/// Whether a goal must be advanced again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Progress {
    Waiting,
    Done,
}

/// Gives a goal access to its group's member on this host.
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

    /// The encoded versions to which a group rises whose only member is on this host.
    pub(crate) fn bootstrap_level(&self) -> u16 {
        let own = Versions::decode(self.members.factory.level());
        own.common(Versions::decode(self.members.agreed_level)).encode()
    }

    /// What has been reported of another member of the group.
    pub(crate) fn trouble_of(&self, member: NodeId) -> Option<Trouble> {
        self.slot()?.health.trouble_of(member)
    }

    /// The state of the member or its tombstone; `None` if the host has neither.
    pub(crate) fn state(&self) -> Option<MemberState> {
        if let Some(slot) = self.slot() {
            return Some(slot.state());
        }
        Some(self.members.tombstones.get(&self.group)?.state())
    }

    /// The member's handle, while it runs.
    pub(crate) fn handle(&self) -> Option<&dyn AnyHandle> {
        Some(&*self.slot()?.running()?.handle)
    }

    /// For how long the member has heard from no leader, in microseconds. The member's status may
    /// not show that, because the fast path for heartbeats publishes none.
    pub(crate) fn leader_silence_us(&self) -> Option<u64> {
        Some(self.now_us().saturating_sub(self.slot()?.leader_seen_us))
    }

    /// Whether the member runs, with a state machine that supports no snapshots.
    pub(crate) fn lacks_snapshots(&self) -> bool {
        self.slot()
            .and_then(Slot::running)
            .is_some_and(|running| !running.member.supports_snapshots())
    }

    /// Begins to open the initial member of a new group, which is its only voter. Returns `false`
    /// if this host already has a member or a tombstone with the group's ID.
    pub(crate) fn open_initial_member(&mut self, mut backup: Option<Backup>) -> bool {
        if self.state().is_some() {
            return false;
        }
        let place = Place { group: self.group, member: member_id(1, self.shared().host_id()) };
        if let Some(backup) = backup.as_mut().filter(|_| self.members.history_clock_ms().is_some())
        {
            backup.set_dated();
        }
        let contents = backup.map_or(Contents::Nothing, Contents::Backup);
        self.members.open(place, Origin::Bootstrap, contents);
        true
    }

    /// Closes the member and opens it again as its group's only voter, which then applies
    /// `command`. Returns `false`, and changes nothing, unless the member is running or has failed.
    pub(crate) fn force(&mut self, command: Option<Vec<u8>>) -> bool {
        let may_force = matches!(self.state(), Some(MemberState::Running | MemberState::Failed(_)));
        if may_force {
            self.close(AfterClosing::Force(command));
        }
        may_force
    }

    /// Removes the member without asking its group, which goes on elsewhere.
    pub(crate) fn remove_member(&mut self) {
        self.close(AfterClosing::Remove { is_deleted: false });
    }

    /// Removes the member without asking its group, and marks the whole group as deleted in the
    /// tombstone. The host then answers the group's other members with `Deleted`.
    pub(crate) fn delete_group(&mut self) {
        self.close(AfterClosing::Remove { is_deleted: true });
    }

    fn close(&mut self, after: AfterClosing) {
        if let Some(key) = self.members.table.key_of(self.group) {
            self.members.close_member(key, after);
        }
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

    /// Marks the group's goals as due. They advance in this iteration, or in the next one if this
    /// iteration has already advanced its goals.
    pub(super) fn wake_goals(&mut self, group: GroupId) {
        if self.goals.contains_key(&group) {
            self.due_goals.insert(group);
        }
    }

    pub(super) fn wake_all_goals(&mut self) {
        self.due_goals.extend(self.goals.keys());
    }

    /// Advances each due goal once. A goal that is done is dropped, and a goal that has changed its
    /// group is posted to the thread of that group.
    pub(super) fn advance_goals(&mut self) {
        if self.due_goals.is_empty() {
            return;
        }
        for group in std::mem::take(&mut self.due_goals) {
            // The map keeps an empty entry meanwhile, because `wake_goals` ignores a group without
            // one. A change that a goal causes can then mark the group as due again.
            let Some(goals) = self.goals.get_mut(&group).map(std::mem::take) else { continue };
            let mut waiting = Vec::new();
            for mut goal in goals {
                let progress = self.advance_goal(goal.as_mut(), group);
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

    /// Advances one goal. The handle of a running member may panic, which must fail only that
    /// member. The goal then keeps waiting, and finds the failure when it next advances.
    fn advance_goal(&mut self, goal: &mut dyn Goal, group: GroupId) -> Progress {
        let mut advance = |members: &mut Members| goal.advance(&mut GoalContext { members, group });
        match self.table.key_of(group) {
            Some(key) if self.table[key].running().is_some() => {
                self.with_handle_of(key, advance).unwrap_or(Progress::Waiting)
            }
            _ => advance(self),
        }
    }
}
