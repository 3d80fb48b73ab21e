//! The event loop's side of the client [`Handle`]s. A custom runtime with a
//! [`Driver`](super::Driver) creates its own.

use std::sync::Arc;
use std::task::Waker;

use super::Response;
use crate::handle::queries::MachineQuery;
use crate::handle::{Answered, Answers, Handle, Inbox, Shared};
use crate::machine::StateMachine;
use crate::member::{Event, Status};

/// The loop's side of a member's handles. Dropping it fails requests in flight with
/// [`ProposeError::Stopped`](crate::ProposeError).
pub struct PendingRequests<M: StateMachine> {
    shared: Arc<Shared<M>>,
    answers: Answers<M::Reply>,
}

impl<M: StateMachine> PendingRequests<M> {
    /// Creates this side and its first handle. `boot_id` must be unique to this run of the process.
    #[must_use]
    pub fn new(boot_id: u64, group: u64, status: Status) -> (PendingRequests<M>, Handle<M>) {
        let handle = Handle::new(boot_id, group, status);
        let shared = handle.shared().clone();
        (PendingRequests { shared, answers: Answers::default() }, handle)
    }

    /// Moves new client requests into `events`, in order.
    pub fn take(&mut self, events: &mut Vec<Event>) {
        self.collect(events, Waker::noop());
    }

    /// The last proposal's sequence number, or 0.
    #[must_use]
    pub fn proposed_last(&self) -> u64 {
        self.shared.proposed_last()
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.shared.is_awaited()
    }

    pub(crate) fn collect(&mut self, events: &mut Vec<Event>, waker: &Waker) -> Inbox {
        self.shared.take(events, waker)
    }

    /// Keeps a response until [`PendingRequests::answer`].
    pub fn keep(&mut self, response: Response<M::Reply>) {
        let answers = &mut self.answers;
        match response {
            Response::Proposal { sequence, outcome } => answers.proposals.push((sequence, outcome)),
            Response::InDoubt { sequence_max } => answers.in_doubt_max = Some(sequence_max),
            Response::Read { batch, outcome } => answers.reads.push((batch, outcome)),
            Response::Change { request_id, outcome } => {
                answers.requests.push((request_id, Answered::Change(outcome)));
            }
            Response::Transfer { request_id, outcome } => {
                answers.requests.push((request_id, Answered::Transfer(outcome)));
            }
            Response::LeaderCalled(call) => answers.leader_calls.push(call),
            Response::LeaderResponded { request_id, outcome } => {
                answers.requests.push((request_id, Answered::LeaderCall(outcome)));
            }
            Response::LeftLeadership => answers.left_leadership = true,
            Response::Stopped(stop_reason) => answers.stop_reason = Some(stop_reason),
        }
    }

    pub(crate) fn shrink_buffers(&mut self) {
        self.answers.proposals.shrink_to_fit();
        self.shared.shrink_buffers();
    }

    pub(crate) fn shared(&self) -> &Arc<Shared<M>> {
        &self.shared
    }

    /// As [`PendingRequests::answer`], but leaves the queries to a worker.
    pub(crate) fn answer_later(&mut self, status: Status, queries: &mut Vec<MachineQuery<M>>) {
        self.shared.answer(&mut self.answers, status, |query, _| queries.push(query));
    }

    /// Sends the kept responses, and publishes the status.
    pub fn answer(&mut self, machine: &M, status: Status) {
        self.shared
            .answer(&mut self.answers, status, |query, context| query(Ok((machine, context))));
    }
}

impl<M: StateMachine> Drop for PendingRequests<M> {
    fn drop(&mut self) {
        self.shared.close();
    }
}
