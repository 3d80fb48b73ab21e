//! Splits a group, by proposing the split entry and waiting until both groups serve.
//!
//! Once the entry is committed, the members carry out the split without this operation. A proposal
//! may be lost, so the operation repeats it. Each proposal names its *basis*, the index of the
//! group's last change, and takes effect only if the group has not changed since. A split is itself
//! such a change, so at most one of the proposals takes effect.
//!
//! Each proposal also names a new group of its own. A member that an operator forces to continue
//! alone, after the loss of its majority, applies its whole log, perhaps with a proposal that the
//! others had overwritten. If that named the same group as the proposal which took effect, the
//! group would have two different beginnings.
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

/// The commands of a split, and the version of their encoding. Both groups begin with the whole
/// state. The old group then applies `left` and the new one `right`, to drop the other's half.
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
    /// The old group's member applies nothing until this new group is *established*: a quorum of it
    /// holds a copy of the state, and has committed an entry.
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
            // A proposal may still be committed, so the error must not say that nothing was changed
            // (operations invariant 3).
            Err(_) if self.proposals.is_begun() => return Poll::Ready(Err(self.in_doubt())),
            Err(error) => return Poll::Ready(Err(error)),
        };

        if let Phase::Proposing(based_on) = self.phase {
            self.phase = Phase::Copying(ready!(self.propose(context, &status, based_on))?);
            self.since_us = None;
        }

        // The split is pending in the old group until the new one is established. A split that is
        // pending for another new group is a later one, so ours is over then too.
        let pending = status.applied_state.pending_split();
        if let Phase::Copying(new_group) = self.phase
            && pending.is_none_or(|pending| pending.new_group != new_group.0)
        {
            // This changes `group()`, so the host polls next on the new group's thread.
            self.phase = Phase::Established(new_group);
            self.since_us = None;
            return Poll::Pending;
        }

        let waited_us = self.waited_us(context);
        if waited_us >= slow_wait_us(context) {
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

        // Any of our proposals may be the one that has taken effect, not only the last.
        let last = applied.last_split();
        if let Some(new_group) = last.as_ref().map(|last| GroupId(last.new_group))
            && self.new_groups.contains(&new_group)
        {
            return Poll::Ready(Ok(new_group));
        }

        // Another split has come since the operation began, or is still in progress. Our commands
        // may no longer fit the group's state, so there is no further proposal.
        let last_index = last.as_ref().map_or(Index(0), |last| last.index);
        let earlier_index = *self.earlier_split.get_or_insert(last_index);
        if last_index != earlier_index || applied.pending_split().is_some() {
            let other_basis = last.map(|last| last.based_on);
            return Poll::Ready(self.outcome_after_other_split(context, based_on, other_basis));
        }

        // The group can split only between moves, and with commands that all members can decode.
        // A lagging member would judge that by an outdated state.
        ready!(self.observer.catch_up(context))?;
        if !applied.membership.is_settled() {
            return Poll::Ready(Err(GroupError::ChangingHosts(group)));
        }
        if self.commands.version > applied.versions().commands {
            return Poll::Ready(Err(GroupError::Command(ProposeError::UnsupportedVersion)));
        }

        if self.proposals.is_due(context, status) {
            self.send_proposal(context, status);
        }

        // The time limit counts from the first proposal. Before that, the observer limits the wait
        // for a leader.
        if self.proposals.is_begun() {
            let waited_us = self.waited_us(context);
            if waited_us >= request_wait_us(context) {
                return Poll::Ready(Err(self.in_doubt()));
            }
        }
        Poll::Pending
    }

    /// Proposes the split entry once, with a new group of its own.
    fn send_proposal(&mut self, context: &GoalContext<'_>, status: &Status) {
        self.proposals.record(context, status);
        let Some(handle) = context.handle() else { return };

        let based_on = status.applied_state.changed_at();
        let new_group = context.shared().new_group_id();
        self.new_groups.push(new_group);
        let left = self.commands.left.clone();
        let right = self.commands.right.clone();
        let version = self.commands.version;
        handle.propose_change(GroupChange::Split { based_on, new_group, left, right, version });

        // If the basis has changed without a split, no earlier proposal can take effect any more,
        // so only the new basis must be remembered.
        self.phase = Phase::Proposing(Some(based_on));
    }

    /// Decides the result if the group's last split is not ours. `own_basis` is the basis of our
    /// last proposal, and `other_basis` is that of the other split.
    fn outcome_after_other_split(
        &self,
        context: &GoalContext<'_>,
        own_basis: Option<Index>,
        other_basis: Option<Index>,
    ) -> Result<GroupId, GroupError> {
        // Ours has certainly failed if it was never proposed, or if the other split had the same
        // basis, because only one change can follow a basis.
        if own_basis.is_none() || own_basis == other_basis {
            return Err(GroupError::Splitting(self.observer.group));
        }

        // Ours may have come first without our seeing it: a member remembers only the last split,
        // and may have passed both between two polls, or by installing a snapshot. If this host has
        // a member of one of our new groups, or the record of its removal, ours did come first.
        match self.new_groups.iter().find(|id| context.shared().row(**id).is_some()) {
            Some(&created) => Ok(created),
            None => Err(self.in_doubt()),
        }
    }

    /// Waits until the new group's member here has applied its command. The new group is certain to
    /// exist by now, so the split has succeeded even if this member lags, has failed or is gone.
    fn await_new_group(&mut self, context: &GoalContext<'_>, new_group: GroupId) -> Poll<()> {
        let is_starting = match running(new_group, context) {
            Poll::Pending => true,
            Poll::Ready(Ok(Status { applied_state: applied, .. })) => {
                // The member has applied nothing until it gets the old group's state. In that
                // state, the split is pending until the member has applied its command.
                let pending = applied.pending_split();
                applied.applied.index == Index(0)
                    || pending.is_some_and(|pending| pending.new_group == new_group.0)
            }
            // Without any state, the host has yet to create the member. With one, the member has
            // failed or is gone, and no wait would help.
            Poll::Ready(Err(_)) => context.state().is_none(),
        };
        if !is_starting {
            return Poll::Ready(());
        }

        let waited_us = self.waited_us(context);
        if waited_us < request_wait_us(context) { Poll::Pending } else { Poll::Ready(()) }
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
