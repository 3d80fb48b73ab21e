//! Splits a group, by proposing the split entry and waiting until both groups serve.
//!
//! Once the entry is committed, the members carry out the split without this operation. A proposal
//! may be lost, so the operation repeats it. Each proposal names its *basis*, the index of the
//! group's last change, and takes effect only if the group has not changed since. A split is itself
//! such a change, so at most one of the proposals takes effect.
//!
//! Each proposal also names a new group of its own. A member that is forced to continue alone
//! applies its whole log, perhaps with a proposal that the others had overwritten. If that named
//! the same group as the proposal which took effect, the group would have two different beginnings.
//!
//! The caller has chosen the two commands for the state that it saw, and they may be wrong after
//! another split. For example, two callers split the keys `a` to `z`, one at `m` and one at `t`. If
//! the split at `m` comes first, the group no longer holds `t`. So the second operation fails
//! instead of waiting and trying again, and its caller must look at the group again.

use std::task::{Poll, ready};

use bytes::Bytes;
use jangada_raft::Index;

use super::observer::{Observer, Proposals, request_wait_us, running, slow_wait_us};
use super::{GroupError, GroupOperation, Outcome};
use crate::host::goal::GoalContext;
use crate::member::{GroupChange, GroupId, ProposeError, Status};

/// The commands of a split, and the version of their encoding.
pub(super) struct SplitCommands {
    pub(super) left: Bytes,
    pub(super) right: Bytes,
    pub(super) version: u16,
}

/// The operation `split`.
pub(super) struct Split {
    observer: Observer,
    /// The new groups of the proposals so far.
    new_groups: Vec<GroupId>,
    commands: SplitCommands,
    proposals: Proposals,
    /// The index of the group's last split when the operation began; 0 if there was none.
    earlier_split: Option<Index>,
    phase: Phase,
    /// When the phase began.
    since_us: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The member on this host has not applied the split yet. The value is the basis of the last
    /// proposal, if there was one.
    Proposing(Option<Index>),
    /// The old group's member waits for this new group.
    Copying(GroupId),
    /// The old group serves again. The operation now looks at the new group's member.
    Established(GroupId),
}

impl GroupOperation for Split {
    type Output = GroupId;

    fn group(&self) -> GroupId {
        match self.phase {
            Phase::Established(new_group) => new_group,
            _ => self.observer.group,
        }
    }

    fn poll(&mut self, context: &mut GoalContext<'_>) -> Outcome<GroupId> {
        if let Phase::Established(new_group) = self.phase {
            return self.await_new_group(context, new_group).map(|()| Ok(new_group));
        }
        let status = match ready!(self.observer.status(context)) {
            Ok(status) => status,
            Err(_) if self.proposals.is_begun() => return Poll::Ready(Err(self.in_doubt())),
            Err(error) => return Poll::Ready(Err(error)),
        };
        if let Phase::Proposing(based_on) = self.phase {
            self.phase = Phase::Copying(ready!(self.propose(context, &status, based_on))?);
            self.since_us = None;
        }
        let pending = status.applied_state.pending_split();
        if let Phase::Copying(new_group) = self.phase
            && pending.is_none_or(|pending| pending.new_group != new_group.0)
        {
            self.phase = Phase::Established(new_group);
            self.since_us = None;
        } else if self.waited_us(context) >= slow_wait_us(context) {
            return Poll::Ready(Err(self.in_doubt()));
        }
        Poll::Pending
    }
}

impl Split {
    pub(super) fn new(group: GroupId, commands: SplitCommands) -> Split {
        Split {
            observer: Observer::new(group),
            new_groups: Vec::new(),
            commands,
            proposals: Proposals::default(),
            earlier_split: None,
            phase: Phase::Proposing(None),
            since_us: None,
        }
    }

    /// Proposes the split entry whenever a proposal is due. Returns the new group once the split
    /// has taken effect, and an error if the split cannot take effect or its outcome is unknown.
    fn propose(
        &mut self,
        context: &GoalContext<'_>,
        status: &Status,
        based_on: Option<Index>,
    ) -> Outcome<GroupId> {
        let group = self.observer.group;
        let applied = &status.applied_state;
        if context.lacks_snapshots() {
            return Poll::Ready(Err(GroupError::NoSnapshots(group)));
        }
        let last = applied.last_split();
        if let Some(new_group) = last.as_ref().map(|last| GroupId(last.new_group))
            && self.new_groups.contains(&new_group)
        {
            return Poll::Ready(Ok(new_group));
        }
        let last_index = last.as_ref().map_or(Index(0), |last| last.index);
        let has_split = *self.earlier_split.get_or_insert(last_index) != last_index;
        if has_split || applied.pending_split().is_some() {
            // The group's last split is not ours, and a member remembers only the last split. Ours
            // has certainly failed if it was never proposed, or if the other split had the same
            // basis. Otherwise ours may have come first, unseen within one step or one snapshot,
            // and a member or tombstone of our new group proves that it did.
            let has_failed = based_on.is_none() || based_on == last.map(|last| last.based_on);
            let created = self.new_groups.iter().find(|id| context.shared().row(**id).is_some());
            return Poll::Ready(match has_failed {
                true => Err(GroupError::Splitting(group)),
                false => created.copied().ok_or(self.in_doubt()),
            });
        }
        ready!(self.observer.catch_up(context))?;
        if !applied.membership.is_settled() {
            return Poll::Ready(Err(GroupError::ChangingHosts(group)));
        }
        let SplitCommands { left, right, version } = &self.commands;
        if *version > applied.versions().commands {
            return Poll::Ready(Err(GroupError::Command(ProposeError::UnsupportedVersion)));
        }
        if self.proposals.record_if_due(context, status)
            && let Some(handle) = context.handle()
        {
            // If the basis has changed without a split, no earlier proposal can take effect any
            // more, so only the new basis must be remembered.
            let based_on = applied.changed_at();
            let new_group = context.shared().new_group_id();
            self.new_groups.push(new_group);
            let left = left.clone();
            let right = right.clone();
            let version = *version;
            handle.propose_change(GroupChange::Split { based_on, new_group, left, right, version });
            self.phase = Phase::Proposing(Some(based_on));
        }
        if self.proposals.is_begun() && self.waited_us(context) >= request_wait_us(context) {
            return Poll::Ready(Err(self.in_doubt()));
        }
        Poll::Pending
    }

    /// Waits until the new group's member here has applied its command. The new group is certain to
    /// exist by now, so the split has succeeded even if this member lags, has failed or is gone.
    fn await_new_group(&mut self, context: &GoalContext<'_>, new_group: GroupId) -> Poll<()> {
        let is_starting = match running(new_group, context) {
            Poll::Pending => true,
            Poll::Ready(Ok(Status { applied_state: applied, .. })) => {
                let pending = applied.pending_split();
                applied.applied.index == Index(0)
                    || pending.is_some_and(|pending| pending.new_group == new_group.0)
            }
            Poll::Ready(Err(_)) => context.state().is_none(),
        };
        let waits = is_starting && self.waited_us(context) < request_wait_us(context);
        if waits { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Returns how long the current phase has been waiting. The first call in a phase starts the
    /// clock.
    fn waited_us(&mut self, context: &GoalContext<'_>) -> u64 {
        let now_us = context.now_us();
        now_us.saturating_sub(*self.since_us.get_or_insert(now_us))
    }

    fn in_doubt(&self) -> GroupError {
        GroupError::InDoubt(self.observer.group)
    }
}
