//! Transfers the leadership of a group to the member on a given host.

use std::task::{Poll, ready};

use jangada_raft::NodeId;

use super::observer::{Observer, request_wait_us};
use super::{GroupError, GroupOperation, Outcome, take_answer};
use crate::handle::admin::ResponseFuture;
use crate::host::goal::GoalContext;
use crate::member::{GroupId, TransferError, host_of};

/// The operation `transfer_leadership`.
pub(super) struct Transfer {
    observer: Observer,
    host: NodeId,
    /// The request whose answer has not arrived yet.
    request: Option<ResponseFuture<Result<NodeId, TransferError>>>,
    /// When the first request was made.
    begun_us: Option<u64>,
}

impl Transfer {
    pub(super) fn new(group: GroupId, host: NodeId) -> Transfer {
        Transfer { observer: Observer::new(group), host, request: None, begun_us: None }
    }
}

impl GroupOperation for Transfer {
    type Output = ();

    fn group(&self) -> GroupId {
        self.observer.group
    }

    fn poll(&mut self, context: &mut GoalContext<'_>) -> Outcome<()> {
        let group = self.group();
        let host = self.host;
        let now_us = context.now_us();
        let status = ready!(self.observer.status(context))?;
        ready!(self.observer.catch_up(context))?;

        let voters = &status.configuration.voters;
        let Some(&to) = voters.iter().find(|voter| host_of(**voter) == host) else {
            return Poll::Ready(Err(GroupError::NotVoter { group, host }));
        };

        let answer = take_answer(&mut self.request);
        if status.soft_state.leader == Some(to) || answer == Some(Ok(to)) {
            return Poll::Ready(Ok(()));
        }

        // The group accepts no writes during a transfer, so a transfer that has timed out is not
        // repeated.
        let waited_us = now_us - *self.begun_us.get_or_insert(now_us);
        if answer == Some(Err(TransferError::TimedOut)) || waited_us >= request_wait_us(context) {
            return Poll::Ready(Err(GroupError::NotTransferred { group, host }));
        }

        // After any other failure, the request is repeated at the next poll rather than in this
        // one.
        if answer.is_none() && self.request.is_none() {
            self.request = context.handle().map(|handle| handle.transfer_leadership(to));
        }
        Poll::Pending
    }
}
