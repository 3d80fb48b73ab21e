//! Splits and deletes hosted groups.
//!
//! A split is a fork of the log. Its entry only makes the split *pending*, and the whole state as
//! of that entry is the first snapshot of the new group, whose members have the same IDs:
//!
//! ```text
//!   old group   ... 7  8=split |  left, 9  10 ...       waits at | until 9' is committed
//!   new group      snapshot at 8  right, 9'  10' ...
//! ```
//!
//! Each group applies its own command before its next entry, and so drops the other's half. The old
//! member on each host gives the snapshot to the new one there (`snapshots/seed.rs`).
//!
//! Invariants:
//! 1. A member of the old group that the split's configuration lists applies nothing after the
//!    split until the new group has committed an entry. Until then the right half may exist only in
//!    the old group. No member can purge the split or send a later snapshot either, since both need
//!    a later applied state.
//! 2. The old group's members do not change in that time, or the new ones would not wait.
//! 3. While a split is pending, no read sees the state unless it began before the split committed.
//!    The other group may have changed its half since.

use jangada_entry::{EntryBuilder, EntryType, ProposalId, Split};
use jangada_net::AdminError;
use jangada_raft::{Index, MemberChange, NodeId, RoleKind};

use super::group::{AwaitedSplit, GroupChange, GroupId, host_of};
use crate::machine::StateMachine;
use crate::machine::applied_state::members_of;
use crate::machine::group_history::PendingSplit;
use crate::machine::snapshot::SnapshotSupport;
use crate::member::Member;
use crate::member::clients::proposals::{Submission, entry_builder};

/// The version of the encoding of the entries that this module creates.
const PAYLOAD_VERSION: u16 = 1;

/// The first wait of a member that should campaign at once, in microseconds. It doubles with each
/// attempt, because the other members may still be opening.
const CAMPAIGN_SOON_US: u64 = 1_000;

/// A hosted member's part in splits.
#[derive(Debug, Default)]
pub(super) struct Splits {
    /// The new group of the last split that the host has reported as established.
    established: Option<GroupId>,
    /// On a leader: the last split entry that it has appended in this term.
    pub(in crate::member) appended: Option<Index>,
    /// In a new group: the wait before the next campaign, if the old member on this host leads.
    campaign_soon_us: Option<u64>,
}

/// Whether entries of this type change a hosted group as a whole. No client waits for them.
pub(in crate::member) fn is_group_change(kind: EntryType) -> bool {
    matches!(kind, EntryType::Split | EntryType::Delete)
}

impl<M: StateMachine> Member<M> {
    /// The split that keeps this member of the old group from applying entries, until it receives
    /// [`GroupEvent::SplitEstablished`](crate::member::GroupEvent::SplitEstablished). Meanwhile it
    /// sends a snapshot to its own ID, which is meant for the new group's member on this host.
    #[must_use]
    pub fn awaited_split(&self) -> Option<AwaitedSplit> {
        let (hosted, state) = (self.hosted.as_ref()?, self.applier.state());
        let split = state.pending_split().filter(|split| split.new_group != self.group)?;
        let (new_group, index) = (GroupId(split.new_group), split.index);
        // A member that joined later replays the split, which was established before it joined.
        let waits = state.membership.lists(self.id) && hosted.splits.established != Some(new_group);
        let (term, leads) = (state.applied.term, self.leads());
        waits.then_some(AwaitedSplit { new_group, index, term, leads })
    }

    /// The old group and the index of the split entry, while this is a member of the split's new
    /// group that has applied nothing else yet.
    #[must_use]
    pub fn pending_origin(&self) -> Option<(GroupId, Index)> {
        self.own_origin().map(|split| (GroupId(split.old_group), split.index))
    }

    fn own_origin(&self) -> Option<&PendingSplit> {
        self.applier.state().pending_split().filter(|split| split.new_group == self.group)
    }

    fn splits(&mut self) -> &mut Splits {
        &mut self.hosted.as_mut().expect("only a hosted member takes part in splits").splits
    }

    pub(super) fn split_established(&mut self, new_group: GroupId) {
        // A late report about an earlier split must not replace that about the present one.
        if self.awaited_split().is_some_and(|split| split.new_group == new_group) {
            self.splits().established = Some(new_group);
        }
    }

    /// The highest read index at which reads may run now (invariant 3).
    pub(in crate::member) fn readable(&self) -> Option<Index> {
        match self.applier.state().pending_split() {
            None => Some(self.applier.applied()),
            Some(split) if split.new_group == self.group => None,
            Some(split) => Some(split.index.previous()),
        }
    }

    pub(super) fn propose_change(&mut self, change: GroupChange) {
        let (kind, payload) = match change {
            GroupChange::Delete => (EntryType::Delete, Some(Vec::new())),
            GroupChange::Split {
                based_on,
                new_group: GroupId(new_group),
                left,
                right,
                version,
            } => {
                let split = Split { based_on, new_group, version, left: &left, right: &right };
                (EntryType::Split, split.encode())
            }
        };
        match payload.filter(|payload| self.accepts_change(kind, payload)) {
            Some(payload) => {
                let builder = self.own_entry(kind, &payload);
                self.proposals.submissions.push(Submission::own(builder));
            }
            None => tracing::warn!(
                group = %GroupId(self.group),
                "cannot split the group; the state machine must support snapshots, all members the \
                 version of the commands, and each command must have at most 16 KiB"
            ),
        }
    }

    /// Whether the state machine supports snapshots, without which no group can be split.
    pub(crate) fn supports_snapshots(&self) -> bool {
        self.applier.offers() != SnapshotSupport::None
    }

    /// Whether this member passes on a proposal that is no command. A split that could never be
    /// completed would stop the group for ever (invariant 1).
    pub(in crate::member) fn accepts_change(&self, kind: EntryType, payload: &[u8]) -> bool {
        let is_possible = |split: Split<'_>| {
            self.supports_snapshots() && split.version <= self.applier.state().versions().commands
        };
        match kind {
            EntryType::Delete => self.is_hosted(),
            EntryType::Split => self.is_hosted() && Split::decode(payload).is_some_and(is_possible),
            _ => false,
        }
    }

    /// On a leader: a no-op to append, if its log ends with a split. A split stays pending until
    /// the next entry, and reads wait for that. A new leader appends a no-op anyway.
    pub(in crate::member) fn no_op_after_split(&self) -> Option<Submission> {
        let appended = self.hosted.as_ref()?.splits.appended?;
        (appended == self.raft.last_index())
            .then(|| Submission::own(self.own_entry(EntryType::NoOp, &[])))
    }

    fn own_entry(&self, kind: EntryType, payload: &[u8]) -> EntryBuilder {
        entry_builder(self.group, kind, PAYLOAD_VERSION, ProposalId::default(), payload)
    }

    /// Whether a leader's waiting membership change has what it waited for.
    pub(super) fn can_begin_change(&self) -> bool {
        !self.admin_requests.waiting.is_empty() && self.leads() && self.has_applied_own_term()
    }

    fn has_applied_own_term(&self) -> bool {
        self.applier.state().applied.term == self.raft.term()
    }

    /// Checks what a membership change of a hosted group must satisfy beyond one of the root group.
    pub(in crate::member) fn check_hosted_change(
        &self,
        wanted: &MemberChange,
    ) -> Result<(), AdminError> {
        let Some(hosted) = &self.hosted else { return Ok(()) };
        let state = self.applier.state();
        let may_split = hosted.splits.appended.is_some_and(|index| state.applied.index < index);
        if may_split || state.pending_split().is_some() {
            return Err(AdminError::InProgress); // invariant 2
        }
        if !self.has_applied_own_term() {
            // An earlier leader may have appended a split. The request waits.
            return Err(AdminError::NoOpNotCommitted);
        }
        let requested = || wanted.voters.iter().chain(&wanted.learners).copied();
        // Such a generation was chosen before another member was added.
        if requested().any(|member| state.membership.has_removed(member)) {
            return Err(AdminError::Conflict);
        }
        let all = || requested().chain(members_of(state.membership.configuration()));
        let shares_host = |member: NodeId| {
            all().any(|other| other != member && host_of(other) == host_of(member))
        };
        let is_invalid = |member: NodeId| host_of(member) == NodeId(0) || shares_host(member);
        if !wanted.addresses.is_empty() || requested().any(is_invalid) {
            return Err(AdminError::InvalidMembership);
        }
        Ok(())
    }

    pub(super) fn campaign_soon(&mut self) {
        if self.splits().campaign_soon_us.is_none() {
            self.splits().campaign_soon_us = Some(CAMPAIGN_SOON_US);
            self.timers.is_hastened = false;
        }
    }

    /// Shortens the election timeout of a member that need not wait for a leader, because there
    /// cannot be one yet: a group's only voter, or a member of a split's new group. The old group
    /// applies nothing until that has a leader.
    pub(in crate::member) fn hasten_election(&mut self) {
        if self.leader().is_some() || self.timers.is_hastened {
            return;
        }
        let state = self.applier.state();
        let is_new = self.own_origin().is_some() && state.membership.lists(self.id);
        let is_alone = self.is_only_voter() && self.raft.role() == RoleKind::Follower;
        if !(is_new || is_alone) || !self.may_lead() || self.raft.recovering().is_some() {
            return;
        }
        // The wait doubles with each failed election, or slow disks would never complete one.
        let elections = self.raft.term().0.saturating_sub(state.applied.term.0);
        let factor = 1 << elections.saturating_sub(1).min(16);
        let mut wait_us = self.options.heartbeat_interval_us.saturating_mul(factor);
        if is_alone {
            wait_us = CAMPAIGN_SOON_US;
        } else if let (0, Some(soon_us)) = (elections, &mut self.splits().campaign_soon_us) {
            wait_us = wait_us.min(*soon_us);
            *soon_us = 2 * wait_us;
        }
        self.timers.hasten_election(self.now, wait_us);
    }
}
