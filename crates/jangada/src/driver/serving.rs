//! What the networked and the in-process runtime add to a [`Driver`]: clients that hold a
//! [`Handle`], and a thread for the state machine. The simulator has its own clients and worker,
//! because it decides when each of them runs.

use std::sync::Arc;
use std::task::{Wake, Waker};
use std::thread::JoinHandle;

use super::pending_requests::PendingRequests;
use super::worker::Worker;
use super::{Driver, Io, Process, Response};
use crate::handle::{Handle, Inbox, Shared};
use crate::machine::{Placement, StateMachine};
use crate::member::{Event, Member, Now, StopReason};

/// A driver with its clients' requests and its worker.
pub(crate) struct ServingDriver<M: StateMachine> {
    driver: Driver<M>,
    pending: PendingRequests<M>,
    /// `None` if the state machine runs inline.
    worker: Option<Worker<M>>,
    stop_reason: Option<StopReason>,
}

/// Steps the member again when its state machine has finished a prefetch.
struct PrefetchWaker<M: StateMachine>(Arc<Shared<M>>);

impl<M: StateMachine> Wake for PrefetchWaker<M> {
    fn wake(self: Arc<Self>) {
        self.0.push_unless_stopped(Event::Prefetched);
    }
}

impl<M: StateMachine> ServingDriver<M> {
    pub(crate) fn new(
        boot_id: u64,
        group: u64,
        mut member: Member<M>,
    ) -> (ServingDriver<M>, Handle<M>) {
        let (pending, handle) = PendingRequests::new(boot_id, group, member.status());
        handle.shared().confirm_startup();
        member.set_waker(Arc::new(PrefetchWaker(handle.shared().clone())).into());
        let driver = Driver::new(member);
        (ServingDriver { driver, pending, worker: None, stop_reason: None }, handle)
    }

    /// Starts a worker unless the state machine runs inline. The worker's thread outlives the
    /// driver, and may hold the state machine until it ends.
    pub(crate) fn start_worker(&mut self) -> std::io::Result<Option<JoinHandle<()>>> {
        if self.driver.member.machine().placement() == Placement::Inline {
            return Ok(None);
        }
        let (worker, thread) = Worker::start(self.pending.shared().clone())?;
        self.driver.member.use_worker();
        self.worker = Some(worker);
        Ok(Some(thread))
    }

    /// Takes the clients' requests. If there are none, registers the waker.
    pub(crate) fn collect(&mut self, waker: &Waker) -> Inbox {
        self.pending.collect(&mut self.driver.events, waker)
    }

    pub(crate) fn push(&mut self, event: Event) {
        self.driver.push(event);
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.driver.events.is_empty()
    }

    pub(crate) fn events(&self) -> usize {
        self.driver.events.len()
    }

    /// Whether a client waits for this member.
    pub(crate) fn is_awaited(&self) -> bool {
        self.pending.is_awaited()
    }

    pub(crate) fn member(&self) -> &Member<M> {
        &self.driver.member
    }

    /// Fails all requests. Returns the member if it [needs a flush](Member::needs_flush).
    pub(crate) fn close(self) -> Option<Member<M>> {
        (self.stop_reason.is_none() && self.driver.member.needs_flush())
            .then_some(self.driver.member)
    }

    /// Why the member has stopped by itself. Once this is set, the member must not be stepped.
    pub(crate) fn ended(&self) -> Option<StopReason> {
        self.stop_reason
    }

    /// Steps the member, and then sends its responses together. Returns whether a client received
    /// one.
    pub(crate) fn step(&mut self, now: Now, io: &mut impl Io) -> bool {
        if let Some(worker) = &mut self.worker {
            worker.collect(&mut self.driver.member);
        }
        let mut process = ServingProcess { serving: self, io, has_answered: false };
        Driver::step(&mut process, now);
        let has_answered = process.has_answered;
        let member = &mut self.driver.member;
        let status = member.status();
        match &mut self.worker {
            None => self.pending.answer(member.machine(), status),
            Some(worker) => {
                self.pending.answer_later(status, &mut worker.queries);
                worker.dispatch(member);
            }
        }
        has_answered
    }
}

/// Joins a driver and its runtime's I/O for one step.
struct ServingProcess<'a, M: StateMachine, I> {
    serving: &'a mut ServingDriver<M>,
    io: &'a mut I,
    /// Whether the step has a response for a client.
    has_answered: bool,
}

impl<M: StateMachine, I: Io> Process for ServingProcess<'_, M, I> {
    type Machine = M;

    fn driver(&mut self) -> Option<&mut Driver<M>> {
        Some(&mut self.serving.driver)
    }

    fn io(&mut self) -> &mut impl Io {
        &mut *self.io
    }

    fn respond(&mut self, response: Response<M::Reply>) {
        match response {
            Response::Stopped(reason) => self.serving.stop_reason = Some(reason),
            _ => self.has_answered = true,
        }
        self.serving.pending.keep(response);
    }
}
