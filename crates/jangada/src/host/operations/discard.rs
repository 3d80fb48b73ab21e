//! Removes a member from this host, without asking its group.
//!
//! Moving a member away and deleting a group both need a running leader. So if all members of a
//! group have failed, they would stay on their hosts for ever, and a member with corrupted entries
//! would keep the log from shrinking. To its group, a discarded member looks like a member on a
//! lost disk. Its tombstone keeps the host from creating it again.

use std::task::Poll;

use super::observer::unavailable;
use super::{GroupError, GroupOperation, Outcome};
use crate::host::MemberState;
use crate::host::goal::GoalContext;
use crate::member::GroupId;

/// The operation `discard`.
pub(super) struct Discard(pub(super) GroupId);

impl GroupOperation for Discard {
    type Output = ();

    fn group(&self) -> GroupId {
        self.0
    }

    fn poll(&mut self, context: &mut GoalContext<'_>) -> Outcome<()> {
        match context.state() {
            Some(MemberState::Failed(_)) => {
                context.remove_member();
                Poll::Pending
            }
            Some(MemberState::Closing) => Poll::Pending,
            Some(MemberState::Removed | MemberState::Deleted) => Poll::Ready(Ok(())),
            // The group may count on this member's vote and entries.
            Some(MemberState::Opening | MemberState::Running) => {
                Poll::Ready(Err(GroupError::NotFailed(self.0)))
            }
            None => Poll::Ready(Err(unavailable(self.0, None))),
        }
    }
}

/// The operation `force_delete`. Its tombstone tells the other members that the group is deleted.
pub(super) struct ForceDelete(pub(super) GroupId);

impl GroupOperation for ForceDelete {
    type Output = ();

    fn group(&self) -> GroupId {
        self.0
    }

    fn poll(&mut self, context: &mut GoalContext<'_>) -> Outcome<()> {
        match context.state() {
            Some(MemberState::Opening | MemberState::Running | MemberState::Failed(_)) => {
                context.delete_group();
                Poll::Pending
            }
            Some(MemberState::Closing) => Poll::Pending,
            Some(MemberState::Deleted) => Poll::Ready(Ok(())),
            // A removed member's tombstone says nothing about the group, which may go on elsewhere.
            Some(MemberState::Removed) | None => Poll::Ready(Err(GroupError::NotHere(self.0))),
        }
    }
}
