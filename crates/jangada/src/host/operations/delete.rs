//! Deletes a group. The operation keeps proposing the deletion entry until this host has the
//! group's tombstone.

use std::task::{Poll, ready};

use super::observer::{Observer, Proposals, request_wait_us};
use super::{GroupError, GroupOperation, Outcome};
use crate::host::goal::GoalContext;
use crate::member::{GroupChange, GroupId};

/// The operation `delete`.
pub(super) struct Delete {
    observer: Observer,
    proposals: Proposals,
    /// When the first proposal was made.
    begun_us: Option<u64>,
}

impl Delete {
    pub(super) fn new(group: GroupId) -> Delete {
        Delete { observer: Observer::new(group), proposals: Proposals::default(), begun_us: None }
    }
}

impl GroupOperation for Delete {
    type Output = ();

    fn group(&self) -> GroupId {
        self.observer.group
    }

    fn poll(&mut self, context: &mut GoalContext<'_>) -> Outcome<()> {
        let in_doubt = GroupError::InDoubt(self.group());
        let status = match ready!(self.observer.status(context)) {
            Ok(status) => status,
            // The tombstone is there. It does not matter whose proposal has caused it.
            Err(GroupError::Deleted(_)) => return Poll::Ready(Ok(())),
            // A proposal may still be committed, so the error must not say that nothing was changed
            // (operations invariant 3).
            Err(_) if self.proposals.is_begun() => return Poll::Ready(Err(in_doubt)),
            Err(error) => return Poll::Ready(Err(error)),
        };

        let now_us = context.now_us();
        if self.begun_us.is_some_and(|begun_us| now_us - begun_us >= request_wait_us(context)) {
            return Poll::Ready(Err(in_doubt));
        }

        if self.proposals.is_due(context, &status) {
            self.proposals.record(context, &status);
            if let Some(handle) = context.handle() {
                self.begun_us.get_or_insert(now_us);
                handle.propose_change(GroupChange::Delete);
            }
        }
        Poll::Pending
    }
}
