//! The leader calls of a [`Handle`]: an application calls the leader's application, and responds to
//! such calls while its own member leads.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use jangada_net::LeaderCallRejection;

use crate::handle::Handle;
use crate::handle::admin::{PendingRequest, ResponseFuture};
use crate::machine::StateMachine;
use crate::member::{Event, LeaderCall, LeaderCallError, LeaderCaller, SpaceReport};

/// Limits the calls that wait for the application: as many as a few members can have in flight.
/// Further calls are rejected as busy.
const WAITING_CALLS_MAX: usize = 4096;

/// The calls that this member's application has not taken yet.
#[derive(Debug, Default)]
pub(crate) struct LeaderCallQueue {
    /// Whether the application accepts calls.
    open: bool,
    waiting: VecDeque<LeaderCall>,
    waker: Option<Waker>,
}

impl LeaderCallQueue {
    /// Queues a call and returns the application's waker, or returns the call if it is rejected.
    pub(crate) fn put(&mut self, call: LeaderCall) -> Result<Option<Waker>, LeaderCall> {
        if !self.open || self.waiting.len() >= WAITING_CALLS_MAX {
            return Err(call);
        }
        self.waiting.push_back(call);
        Ok(self.waker.take())
    }

    pub(crate) fn close(&mut self) -> Option<Waker> {
        self.open = false;
        self.waiting.clear();
        self.waker.take()
    }
}

impl<M: StateMachine> Handle<M> {
    /// Calls the leader's application once, from any member, and returns its response. Nothing is
    /// written to the log.
    ///
    /// After [`LeaderCallError::InDoubt`], the call may have arrived, so calls must be safe to
    /// repeat.
    pub fn call_leader(&self, bytes: Bytes) -> ResponseFuture<Result<Bytes, LeaderCallError>> {
        let (response, responder) = ResponseFuture::new();
        self.submit_request(PendingRequest::LeaderCall(responder), |request_id| {
            Event::CallLeader { request_id, bytes }
        });
        response
    }

    /// Responds to a leader call. With `None`, the caller may repeat it.
    pub fn respond(&self, to: LeaderCaller, answer: Option<Bytes>) {
        let outcome = answer.ok_or(LeaderCallRejection::Unanswered);
        self.shared().push(Event::RespondToCall { to, outcome });
    }

    /// Reports the application's disk space. The report holds until the next one.
    pub fn report_space(&self, report: SpaceReport) {
        self.shared().push(Event::SpaceReported(report));
    }

    /// Accepts leader calls whenever this member leads. Use only one stream at a time.
    pub fn leader_calls(&self) -> LeaderCallStream<M> {
        self.with_call_queue(|queue| queue.open = true);
        LeaderCallStream { handle: self.clone() }
    }
}

/// Incoming leader calls, for [`Handle::respond`]. Once this is dropped, the member rejects calls.
pub struct LeaderCallStream<M: StateMachine> {
    handle: Handle<M>,
}

impl<M: StateMachine> LeaderCallStream<M> {
    /// The next call, if one waits.
    #[must_use]
    pub fn try_next(&mut self) -> Option<LeaderCall> {
        self.handle.with_call_queue(|queue| queue.waiting.pop_front())
    }

    /// Waits for the next call. `None` once the member has stopped.
    ///
    /// # Cancel safety
    /// Dropping the future loses no call.
    pub async fn next(&mut self) -> Option<LeaderCall> {
        std::future::poll_fn(|context| self.poll_next(context)).await
    }

    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<LeaderCall>> {
        let stopped = self.handle.is_stopped();
        self.handle.with_call_queue(|queue| match queue.waiting.pop_front() {
            Some(call) => Poll::Ready(Some(call)),
            None if stopped || !queue.open => Poll::Ready(None),
            None => {
                queue.waker = Some(context.waker().clone());
                Poll::Pending
            }
        })
    }
}

impl<M: StateMachine> Drop for LeaderCallStream<M> {
    fn drop(&mut self) {
        self.handle.with_call_queue(|queue| queue.open = false);
    }
}
