//! What a host and the in-process runtime add to a [`Driver`]: clients that hold a [`Handle`], and
//! jobs that run the state machine on a worker.

use std::any::Any;
use std::sync::Arc;
use std::task::{Wake, Waker};

use super::job::Job;
use super::pending_requests::PendingRequests;
use super::worker::Worker;
use super::{Driver, Io, Process, Response};
use crate::handle::{Handle, Inbox, Shared};
use crate::machine::{Placement, StateMachine};
use crate::member::{Effect, Event, GroupId, Member, Now, StopReason};

/// What a [`ServingDriver`] needs in addition to the [`Io`] of its member.
pub(crate) trait ServingIo: Io {
    /// Passes a job with the state machine to a worker.
    fn run(&mut self, job: Job);
    /// Receives the [`Member`]: see [`Process::inspect_member`].
    fn inspect_member(&mut self, _member: &dyn Any) {}
    /// Receives each [`Effect`] before it is carried out.
    fn inspect_effect(&mut self, _effect: &dyn Any) {}
    /// Receives each [`Response`] in an `Option`, and may take it from the handles.
    fn intercept_response(&mut self, _response: &mut dyn Any) {}
}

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
        if let Some(budgets) = member.budgets() {
            handle.shared().share_budgets(budgets.clone());
        }
        member.set_waker(Arc::new(PrefetchWaker(handle.shared().clone())).into());
        let driver = Driver::new(member);
        (ServingDriver { driver, pending, worker: None, stop_reason: None }, handle)
    }

    /// From now on the state machine runs in jobs, unless it runs inline. Returns whether it does.
    /// A job outlives the driver, and may hold the state machine until it ends.
    pub(crate) fn use_worker(&mut self) -> bool {
        let member = &mut self.driver.member;
        if member.machine().placement() == Placement::Inline {
            return false;
        }
        let shared = self.pending.shared().clone();
        let is_hosted = member.budgets().is_some();
        let group = if is_hosted { GroupId(shared.group()) } else { GroupId::ROOT };
        member.use_worker();
        self.worker = Some(Worker::new(group, shared));
        true
    }

    /// As [`ServingDriver::collect`], but registers the waker in any case.
    pub(crate) fn collect_and_watch(&mut self, waker: &Waker) -> Inbox {
        self.pending.shared().take_and_watch(&mut self.driver.events, waker)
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

    pub(crate) fn member_mut(&mut self) -> &mut Member<M> {
        &mut self.driver.member
    }

    pub(crate) fn driver_mut(&mut self) -> &mut Driver<M> {
        &mut self.driver
    }

    /// A further handle to the member.
    pub(crate) fn handle(&self) -> Handle<M> {
        Handle::of(self.pending.shared().clone())
    }

    /// Frees the buffers that a burst of requests has enlarged.
    pub(crate) fn shrink_buffers(&mut self) {
        self.driver.events.shrink_to_fit();
        self.driver.effects.shrink_to_fit();
        self.pending.shrink_buffers();
    }

    /// Fails all requests at once, although the member is dropped later. It must not be stepped
    /// again. `reason` is what its handles show, unless the member has given one itself.
    pub(crate) fn fail_requests(&mut self, reason: Option<StopReason>) {
        self.pending.shared().close_because(reason);
        if let Some(worker) = &mut self.worker {
            // A dropped query reports the stop to its client.
            worker.queries.clear();
        }
    }

    /// Fails all requests, and lets the member [close](Member::close).
    pub(crate) fn close(&mut self, now: Now) {
        self.fail_requests(None);
        self.driver.member.close(now);
    }

    /// Whether the member may be dropped after [`ServingDriver::close`].
    pub(crate) fn is_closed(&self) -> bool {
        self.stop_reason.is_some() || self.driver.member.is_closed()
    }

    /// Why the member has stopped by itself. Once this is set, the member must not be stepped.
    pub(crate) fn ended(&self) -> Option<StopReason> {
        self.stop_reason
    }

    /// Steps the member, and then sends its responses together. Returns whether a client received
    /// one.
    pub(crate) fn step(&mut self, now: Now, io: &mut impl ServingIo) -> bool {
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
                if let Some(job) = worker.dispatch(member) {
                    io.run(job);
                }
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

impl<M: StateMachine, I: ServingIo> Process for ServingProcess<'_, M, I> {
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
        let mut response = Some(response);
        self.io.intercept_response(&mut response);
        if let Some(response) = response {
            self.serving.pending.keep(response);
        }
    }

    fn inspect_member(&mut self) {
        self.io.inspect_member(&self.serving.driver.member);
    }

    fn admits(&mut self, effect: &Effect<M::Reply>) -> bool {
        self.io.inspect_effect(effect);
        true
    }
}
