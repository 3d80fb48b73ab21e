//! Leader calls: an application calls the leader's application, and responds to such calls while
//! its own member leads.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use jangada_net::LeaderCallRejection;

use crate::admin::{PendingRequest, ResponseFuture};
use crate::handle::Handle;
use crate::machine::StateMachine;
use crate::member::{Event, LeaderCall, LeaderCallError, LeaderCaller, SpaceReport};

/// As many calls as a few members send between two looks at the queue. Further calls are rejected
/// as busy.
const WAITING_CALLS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct LeaderCallQueue {
    /// Whether the application accepts calls.
    open: bool,
    waiting: VecDeque<LeaderCall>,
    waker: Option<Waker>,
}

impl LeaderCallQueue {
    /// Queues a call, or returns it if the application does not accept it.
    pub(crate) fn put(&mut self, call: LeaderCall) -> Result<Option<Waker>, LeaderCall> {
        if !self.open || WAITING_CALLS_MAX <= self.waiting.len() {
            return Err(call);
        }
        self.waiting.push_back(call);
        Ok(self.waker.take())
    }

    /// The member has stopped: drops all calls, and returns the waker of the application.
    pub(crate) fn close(&mut self) -> Option<Waker> {
        self.open = false;
        self.waiting.clear();
        self.waker.take()
    }
}

impl<M: StateMachine> Handle<M> {
    /// Calls the application of the present leader, and returns its response. The call is sent to
    /// one leader, once. It is no proposal, and nothing is written. Any member can call.
    ///
    /// The leader's application may have received a call that fails with
    /// [`LeaderCallError::InDoubt`]. Calls must therefore be safe to repeat.
    pub fn call_leader(&self, bytes: Bytes) -> ResponseFuture<Result<Bytes, LeaderCallError>> {
        let (response, responder) = ResponseFuture::new();
        self.ask(PendingRequest::LeaderCall(responder), |request_id| Event::CallLeader {
            request_id,
            bytes,
        });
        response
    }

    /// Responds to a call that this member's application received. `None` means that there is no
    /// response, and that the caller may repeat the call.
    pub fn respond(&self, to: LeaderCaller, answer: Option<Bytes>) {
        let outcome = answer.ok_or(LeaderCallRejection::Unanswered);
        self.shared().push(Event::RespondToCall { to, outcome });
    }

    /// Reports disk space to the member, as far as the application knows. The report holds until
    /// the next one, so repeat it only after a change.
    pub fn report_space(&self, report: SpaceReport) {
        self.shared().push(Event::SpaceReported(report));
    }

    /// Accepts leader calls from now on, whenever this member leads. Only one stream may be in use
    /// at a time.
    pub fn leader_calls(&self) -> LeaderCallStream<M> {
        self.with_call_queue(|queue| queue.open = true);
        LeaderCallStream { handle: self.clone() }
    }
}

/// The leader calls that this member's application receives while its member leads.
/// [`Handle::respond`] answers them. Once this is dropped, the member rejects calls.
pub struct LeaderCallStream<M: StateMachine> {
    handle: Handle<M>,
}

impl<M: StateMachine> LeaderCallStream<M> {
    /// The next call, if one waits.
    #[must_use]
    pub fn try_next(&mut self) -> Option<LeaderCall> {
        self.handle.with_call_queue(|queue| queue.waiting.pop_front())
    }

    /// Waits for the next call. Returns `None` once the member has stopped.
    ///
    /// # Cancel safety
    /// A call leaves the queue only when it is returned, so dropping the future loses none.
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
