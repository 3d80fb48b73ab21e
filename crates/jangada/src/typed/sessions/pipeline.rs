//! The requests of one session between their calls and their replies.
//!
//! Callers may drop their futures, await them in any order, or leave them unpolled, so no future
//! can be in charge of sending. The futures only wait for their results. The [`Sender`] runs on
//! whichever thread brings news: a caller's for a new request, and a member's for a reply, because
//! the waker that the sender gives to its proposals runs it directly. It never blocks, and needs no
//! thread or async runtime of its own.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};

use bytes::BytesMut;

use super::command::SessionId;
use super::error::SessionError;
use super::sender::{Ending, Kind, Outcome, Proposer, Queue, Request, Sender};
use crate::handle::lock;

/// Limits the commands of a session that have no reply, as a handle limits its proposals. A caller
/// that drops its futures is slowed down by nothing else.
const UNANSWERED_MAX: usize = 1 << 20;

/// Limits the bytes of those commands.
const UNANSWERED_BYTES_MAX: usize = 256 << 20;

/// What the clones of a session and its futures share.
pub(super) struct Pipeline<P: Proposer> {
    /// Never locked while other code is called.
    calls: Mutex<Calls<P>>,
    /// Locked only by the thread that has raised `wakeups` from zero.
    sender: Mutex<Sender<P>>,
    /// How often the sender was asked to run since it last had nothing to do.
    wakeups: AtomicUsize,
    waker: Waker,
}

/// The callers' side of a pipeline.
struct Calls<P: Proposer> {
    /// The requests that the sender has not taken yet.
    requests: Vec<Request>,
    /// Other members, if the sender has not taken them yet.
    members: Option<Vec<P>>,
    /// The futures that have neither resolved nor been dropped, by their request's number.
    waiters: BTreeMap<u64, Waiter<P::Reply>>,
    number_last: u64,
    serial_last: u64,
    unanswered: usize,
    unanswered_bytes: usize,
    /// Set once a command has failed for good.
    ending: Option<Ending>,
    /// Whether an earlier process may have proposed the same commands.
    is_resumed: bool,
}

struct Waiter<R> {
    serials_before: u64,
    waker: Option<Waker>,
    outcome: Option<Outcome<R>>,
}

impl<P: Proposer> Pipeline<P> {
    /// `resumed_at` is the next serial number of a session that an earlier process has used.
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
            // No session gets that far, and the serial numbers after it could overflow.
            serial_last: resumed_at.map_or(0, |serial| serial.clamp(1, u64::MAX / 2) - 1),
            unanswered: 0,
            unanswered_bytes: 0,
            ending: None,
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

    pub(super) fn set_members(&self, members: Vec<P>) {
        let replaced = lock(&self.calls).members.replace(members);
        drop(replaced);
        self.run();
    }

    /// Numbers a command and sends it. A command that could not be encoded takes its number too,
    /// and ends the session's commands there.
    pub(super) fn propose(
        self: &Arc<Self>,
        session: SessionId,
        command: Result<BytesMut, SessionError>,
        version: u16,
    ) -> Result<Ticket<P>, SessionError> {
        let mut calls = lock(&self.calls);
        let serials_before = calls.serial_last;
        calls.serial_last += 1;
        if let Some(ending) = calls.ending {
            return Err(ending.error(calls.is_resumed));
        }
        let command = command.and_then(|command| match calls.has_room_for(command.len()) {
            true => Ok(command),
            false => Err(SessionError::Overloaded),
        });
        if command.is_err() {
            calls.ending = Some(Ending::Failed { serial: calls.serial_last });
        }
        let number =
            calls.push(Kind::Command { session, command: command?, version }, serials_before);
        drop(calls);
        Ok(self.start(number))
    }

    /// Sends a request that is no command.
    pub(super) fn request(self: &Arc<Self>, kind: Kind) -> Ticket<P> {
        let mut calls = lock(&self.calls);
        let serials_before = calls.serial_last;
        let number = calls.push(kind, serials_before);
        drop(calls);
        self.start(number)
    }

    fn start(self: &Arc<Self>, number: u64) -> Ticket<P> {
        self.run();
        Ticket { pipeline: self.clone(), number }
    }

    /// Runs the sender. If it is running already, it runs once more instead, so no thread waits for
    /// another, and a proposal that is answered within its call does not lock the sender twice.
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
    fn has_room_for(&self, bytes: usize) -> bool {
        let fits = self.unanswered_bytes + bytes <= UNANSWERED_BYTES_MAX;
        self.unanswered == 0 || self.unanswered < UNANSWERED_MAX && fits
    }

    fn push(&mut self, kind: Kind, serials_before: u64) -> u64 {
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
        calls.waiters.first_key_value().map_or(calls.serial_last, |(_, it)| it.serials_before)
    }

    fn end(&self, ending: Ending, requests: &mut impl Extend<Request>) {
        let mut calls = lock(&self.calls);
        calls.ending = Some(ending);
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

/// The reference is weak, so the retries end once the session and all its futures are dropped.
struct RunOnWake<P: Proposer>(Weak<Pipeline<P>>);

impl<P: Proposer> Wake for RunOnWake<P> {
    fn wake(self: Arc<Self>) {
        if let Some(pipeline) = self.0.upgrade() {
            pipeline.run();
        }
    }
}

/// Waits for the outcome of one request.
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
        // The reply is dropped after the lock, since its `Drop` is the application's code.
        let waiter = self.pipeline.calls.lock().map(|mut calls| calls.waiters.remove(&self.number));
        drop(waiter);
    }
}

#[cfg(test)]
#[path = "pipeline_tests.rs"]
mod tests;
