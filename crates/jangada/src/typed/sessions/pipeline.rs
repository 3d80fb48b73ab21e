//! Holds the requests of one session from the call until the reply, and decides which thread sends
//! them.
//!
//! Callers may drop their futures, await them in any order, or leave them unpolled, so no future
//! can be in charge of sending. The futures only wait for their results. The [`Sender`] has no
//! thread or async runtime of its own, and never blocks. It runs on the caller's thread when there
//! is a new request. It runs on a member's thread when an attempt finishes, because the attempt's
//! waker runs the sender directly.
//!
//! For example, Alice proposes 600 commands with a window of 512, and awaits none of them. Her
//! thread sends the first 512 within her calls. When the member has applied command 1, the member's
//! thread wakes the attempt. That thread thereby runs the sender, which stores the reply for
//! Alice's future and sends command 513.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};

use bytes::BytesMut;

use super::command::SessionId;
use super::error::SessionError;
use super::sender::{EndReason, Outcome, Proposer, Queue, Request, RequestKind, Sender};
use crate::handle::lock;

/// Limits the commands of a session that have no reply, as a handle limits its proposals. Without
/// this limit, a caller that drops its futures could queue commands until memory runs out.
const UNANSWERED_MAX: usize = 1 << 20;

/// Limits the bytes of a session's commands that have no reply.
const UNANSWERED_BYTES_MAX: usize = 256 << 20;

/// The state that all clones of a session and all its futures share.
pub(super) struct Pipeline<P: Proposer> {
    /// The callers' side. The lock is never held while a waker, a member or the application's code
    /// runs, because those may call back into the pipeline.
    calls: Mutex<Calls<P>>,
    /// Locked only by the thread that has raised `wakeups` from zero.
    sender: Mutex<Sender<P>>,
    /// The number of requests to run the sender that are not served yet. While the count is above
    /// zero, one thread is running the sender.
    wakeups: AtomicUsize,
    /// The waker for attempts and barriers, which runs the sender.
    waker: Waker,
}

/// The callers' side of a pipeline.
struct Calls<P: Proposer> {
    /// The requests that the sender has not taken yet.
    requests: Vec<Request>,
    /// The members from the last `set_members`, until the sender takes them.
    members: Option<Vec<P>>,
    /// The futures that have neither resolved nor been dropped, by their request's number.
    waiters: BTreeMap<u64, Waiter<P::Reply>>,
    /// The number of the newest request.
    number_last: u64,
    /// The serial number of the newest command.
    serial_last: u64,
    /// The number of requests without an outcome, whether or not their futures still exist.
    unanswered: usize,
    /// The bytes of the commands without an outcome.
    unanswered_bytes: usize,
    /// Why the session accepts no more commands. Set once a command has failed and is not retried.
    end_reason: Option<EndReason>,
    /// Whether an earlier process may have proposed the same commands.
    is_resumed: bool,
}

/// The slot through which a request's outcome reaches its [`Ticket`].
struct Waiter<R> {
    /// The number of commands before the request. While this waiter exists, no later reply is
    /// acknowledged.
    serials_before: u64,
    waker: Option<Waker>,
    outcome: Option<Outcome<R>>,
}

impl<P: Proposer> Pipeline<P> {
    /// Creates the pipeline of a session. If an earlier process has used the session, `resumed_at`
    /// is the serial number with which this process continues.
    pub(super) fn new(
        members: Vec<P>,
        in_flight_max: usize,
        resumed_at: Option<u64>,
    ) -> Arc<Pipeline<P>> {
        let is_resumed = resumed_at.is_some();
        let calls = Calls {
            requests: Vec::new(),
            members: None,
            waiters: BTreeMap::new(),
            number_last: 0,
            // No real session reaches 2^63 commands, and counting on from such a number could
            // overflow.
            serial_last: resumed_at.map_or(0, |serial| serial.clamp(1, u64::MAX / 2) - 1),
            unanswered: 0,
            unanswered_bytes: 0,
            end_reason: None,
            is_resumed,
        };
        Arc::new_cyclic(|pipeline| Pipeline {
            calls: Mutex::new(calls),
            sender: Mutex::new(Sender::new(members, in_flight_max, is_resumed)),
            wakeups: AtomicUsize::new(0),
            waker: Waker::from(Arc::new(RunOnWake(pipeline.clone()))),
        })
    }

    pub(super) fn next_serial(&self) -> u64 {
        lock(&self.calls).serial_last + 1
    }

    /// Replaces the members, and sends all unanswered requests again.
    pub(super) fn set_members(&self, members: Vec<P>) {
        let replaced = lock(&self.calls).members.replace(members);
        drop(replaced);
        self.run();
    }

    /// Gives a command the next serial number, and sends it. A command that could not be encoded,
    /// or that exceeds the limits, also uses up its number, and all later commands then fail.
    pub(super) fn propose(
        self: &Arc<Self>,
        session: SessionId,
        command: Result<BytesMut, SessionError>,
        version: u16,
    ) -> Result<Ticket<P>, SessionError> {
        let mut calls = lock(&self.calls);
        let serials_before = calls.serial_last;
        calls.serial_last += 1;
        if let Some(end_reason) = calls.end_reason {
            return Err(end_reason.error(calls.is_resumed));
        }
        let command = command.and_then(|command| match calls.has_room_for(command.len()) {
            true => Ok(command),
            false => Err(SessionError::Overloaded),
        });
        if command.is_err() {
            calls.end_reason = Some(EndReason::Failed { serial: calls.serial_last });
        }
        let number = calls
            .push(RequestKind::Command { session, command: command?, version }, serials_before);
        drop(calls);
        Ok(self.start(number))
    }

    /// Sends a request to open the session, to keep it alive or to close it.
    pub(super) fn request(self: &Arc<Self>, kind: RequestKind) -> Ticket<P> {
        let mut calls = lock(&self.calls);
        let serials_before = calls.serial_last;
        let number = calls.push(kind, serials_before);
        drop(calls);
        self.start(number)
    }

    /// Runs the sender for the request that was just queued, and returns the request's future.
    fn start(self: &Arc<Self>, number: u64) -> Ticket<P> {
        self.run();
        Ticket { pipeline: self.clone(), number }
    }

    /// Runs the sender, or asks the thread that is already running it for another round.
    ///
    /// For example, Alice's thread raises `wakeups` to 1 and runs the sender. Meanwhile a member's
    /// thread delivers a reply, raises `wakeups` to 2, and returns at once. Alice's thread then
    /// subtracts the 1 that it has served, finds 1 left, and runs the sender again. So no thread
    /// waits for another. Nor does a thread deadlock if the sender's own call to propose wakes the
    /// sender.
    fn run(&self) {
        if self.wakeups.fetch_add(1, Ordering::AcqRel) > 0 {
            return;
        }
        let mut wakeups = 1;
        while wakeups > 0 {
            lock(&self.sender).advance(self, &mut Context::from_waker(&self.waker));
            wakeups = self.wakeups.fetch_sub(wakeups, Ordering::AcqRel) - wakeups;
        }
    }
}

impl<P: Proposer> Calls<P> {
    /// Whether a further command of this size stays within the limits. A single command always
    /// fits, whatever its size.
    fn has_room_for(&self, bytes: usize) -> bool {
        let fits = self.unanswered_bytes + bytes <= UNANSWERED_BYTES_MAX;
        self.unanswered == 0 || self.unanswered < UNANSWERED_MAX && fits
    }

    /// Queues a request for the sender, creates its waiter, and returns the request's number.
    fn push(&mut self, kind: RequestKind, serials_before: u64) -> u64 {
        self.number_last += 1;
        let request = Request::new(self.number_last, serials_before, kind);
        self.unanswered += 1;
        self.unanswered_bytes += request.bytes();
        self.requests.push(request);
        let waiter = Waiter { serials_before, waker: None, outcome: None };
        self.waiters.insert(self.number_last, waiter);
        self.number_last
    }
}

impl<P: Proposer> Queue<P> for Pipeline<P> {
    fn take(&self, requests: &mut impl Extend<Request>) -> Option<Vec<P>> {
        let mut calls = lock(&self.calls);
        requests.extend(calls.requests.drain(..));
        calls.members.take()
    }

    fn received_up_to(&self) -> u64 {
        let calls = lock(&self.calls);
        calls
            .waiters
            .first_key_value()
            .map_or(calls.serial_last, |(_, waiter)| waiter.serials_before)
    }

    fn end(&self, end_reason: EndReason, requests: &mut impl Extend<Request>) {
        let mut calls = lock(&self.calls);
        calls.end_reason = Some(end_reason);
        requests.extend(calls.requests.drain(..));
    }

    fn resolve(&self, request: Request, outcome: Outcome<P::Reply>) {
        let mut calls = lock(&self.calls);
        calls.unanswered -= 1;
        calls.unanswered_bytes -= request.bytes();
        let Some(waiter) = calls.waiters.get_mut(&request.number) else { return };
        waiter.outcome = Some(outcome);
        let waker = waiter.waker.take();
        drop(calls);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// A waker that runs the sender on the waking thread. The reference is weak, so the retries end
/// once the session and all its futures are dropped.
struct RunOnWake<P: Proposer>(Weak<Pipeline<P>>);

impl<P: Proposer> Wake for RunOnWake<P> {
    fn wake(self: Arc<Self>) {
        if let Some(pipeline) = self.0.upgrade() {
            pipeline.run();
        }
    }
}

/// The future for the outcome of one request. Dropping the ticket does not cancel the request.
pub(super) struct Ticket<P: Proposer> {
    pipeline: Arc<Pipeline<P>>,
    number: u64,
}

impl<P: Proposer> Future for Ticket<P> {
    type Output = Outcome<P::Reply>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let waker = context.waker().clone();
        let mut calls = lock(&self.pipeline.calls);
        let waiter = calls.waiters.get_mut(&self.number).expect("a ticket has its waiter");
        if let Some(outcome) = waiter.outcome.take() {
            return Poll::Ready(outcome);
        }
        let replaced = waiter.waker.replace(waker);
        drop(calls);
        drop(replaced);
        Poll::Pending
    }
}

impl<P: Proposer> Drop for Ticket<P> {
    fn drop(&mut self) {
        // Drop the reply only after the lock is released, because the reply's `Drop` is the
        // application's code.
        let waiter = self.pipeline.calls.lock().map(|mut calls| calls.waiters.remove(&self.number));
        drop(waiter);
    }
}

#[cfg(test)]
#[path = "pipeline_tests.rs"]
mod tests;
