//! Removes a failed member from this host, without asking its group.
//!
//! Moving a member away and deleting a group both need a running leader. If all members of a group
//! have failed, they would stay for ever, and one whose entries are corrupted would keep the log
//! from shrinking. For its group, a discarded member is like one on a lost disk, and its tombstone
//! keeps it from being created again.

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
                context.remove(false);
                Poll::Pending
            }
            Some(MemberState::Closing) => Poll::Pending,
            Some(MemberState::Removed | MemberState::Deleted) => Poll::Ready(Ok(())),
            Some(MemberState::Opening | MemberState::Running) => {
                Poll::Ready(Err(GroupError::NotFailed(self.0)))
            }
            None => Poll::Ready(Err(unavailable(self.0, None))),
        }
    }
}
