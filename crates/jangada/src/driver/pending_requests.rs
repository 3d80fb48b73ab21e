//! The event loop's side of the client [`Handle`]s. A custom runtime that steps a
//! [`Member`](crate::Member) creates its own.

use std::sync::Arc;
use std::task::Waker;

use crate::handle::queries::MachineQuery;
use crate::handle::{Answered, Answers, Handle, Inbox, ReadError, Shared};
use crate::machine::StateMachine;
use crate::member::{Effect, Event, Status};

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

    /// Keeps an effect that responds to a client until [`PendingRequests::answer`]. Returns any
    /// other effect.
    pub fn keep(&mut self, effect: Effect<M::Reply>) -> Option<Effect<M::Reply>> {
        match effect {
            Effect::Reply { sequence, reply } => self.answers.proposals.push((sequence, Ok(reply))),
            Effect::Reject { sequence, reason } => {
                self.answers.proposals.push((sequence, Err(reason)));
            }
            Effect::InDoubt { sequence_max } => self.answers.in_doubt_max = Some(sequence_max),
            Effect::ReadReady(batch) => self.answers.reads.push((batch, Ok(()))),
            Effect::ReadExpired(batch) => {
                self.answers.reads.push((batch, Err(ReadError::NoLeader)));
            }
            Effect::ReadRejected(batch) => {
                self.answers.reads.push((batch, Err(ReadError::Quarantined)));
            }
            Effect::ChangeAnswered { request_id, outcome } => {
                self.answers.requests.push((request_id, Answered::Change(outcome)));
            }
            Effect::TransferAnswered { request_id, outcome } => {
                self.answers.requests.push((request_id, Answered::Transfer(outcome)));
            }
            Effect::LeaderCalled(call) => self.answers.leader_calls.push(call),
            Effect::LeaderResponded { request_id, outcome } => {
                self.answers.requests.push((request_id, Answered::LeaderCall(outcome)));
            }
            Effect::LeftLeadership => self.answers.left_leadership = true,
            Effect::Stop(stop_reason) => self.answers.stop_reason = Some(stop_reason),
            other => return Some(other),
        }
        None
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
