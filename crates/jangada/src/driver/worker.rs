//! Makes the jobs that run the state machine and its queries, so that the member never waits for
//! them.
//!
//! A job holds all queries that wait and then one task, so that neither starves the other. It takes
//! the state machine along, so a member has one such job at most.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use super::job::{Job, Work};
use crate::handle::queries::{MachineQuery, ReadContext};
use crate::handle::{ReadError, Shared, lock};
use crate::machine::StateMachine;
use crate::member::{Event, GroupId, MachineWork, Member};

/// The member's side of its jobs.
pub(crate) struct Worker<M: StateMachine> {
    group: GroupId,
    shared: Arc<Shared<M>>,
    returned: Arc<Mutex<Returned<M>>>,
    /// Whether a job has the state machine.
    is_lent: bool,
    /// The queries that have reached their level, and wait for the state machine.
    pub(crate) queries: Vec<MachineQuery<M>>,
}

/// Where a job leaves the state machine, or its panic.
enum Returned<M: StateMachine> {
    Nothing,
    Done(std::thread::Result<MachineWork<M>>),
    /// The member has closed, so the job drops the state machine.
    Closed,
}

impl<M: StateMachine> Worker<M> {
    pub(crate) fn new(group: GroupId, shared: Arc<Shared<M>>) -> Worker<M> {
        let returned = Arc::new(Mutex::new(Returned::Nothing));
        Worker { group, shared, returned, is_lent: false, queries: Vec::new() }
    }

    /// Returns finished work to the member. Call before each step. A panic of the state machine
    /// resumes here.
    pub(crate) fn collect(&mut self, member: &mut Member<M>) {
        if !self.is_lent {
            return;
        }
        let returned = std::mem::replace(&mut *lock(&self.returned), Returned::Nothing);
        if let Returned::Done(result) = returned {
            self.is_lent = false;
            member.return_machine(result.unwrap_or_else(|panic| resume_unwind(panic)));
        }
    }

    /// Lends the state machine to a job, if tasks or queries wait for it. Call after each step.
    pub(crate) fn dispatch(&mut self, member: &mut Member<M>) -> Option<Job> {
        if member.refuses_requests() {
            self.queries.drain(..).for_each(|query| query(Err(ReadError::Quarantined)));
        }
        let work = member.lend_machine(self.queries.len())?;
        let queries = (work.admits_queries() && !self.queries.is_empty())
            .then(|| (std::mem::take(&mut self.queries), ReadContext::of(&member.status())));
        self.is_lent = true;
        let (shared, returned) = (self.shared.clone(), self.returned.clone());
        Some(Job::of(self.group, work.name(), MachineJob { queries, work, shared, returned }))
    }
}

impl<M: StateMachine> Drop for Worker<M> {
    fn drop(&mut self) {
        let mut returned = self.returned.lock().unwrap_or_else(PoisonError::into_inner);
        let left = std::mem::replace(&mut *returned, Returned::Closed);
        // The state machine's destructor is user code, and runs without the lock.
        drop(returned);
        drop(left);
    }
}

/// The queries that have waited for the state machine, and then one task.
struct MachineJob<M: StateMachine> {
    queries: Option<(Vec<MachineQuery<M>>, ReadContext)>,
    work: MachineWork<M>,
    shared: Arc<Shared<M>>,
    returned: Arc<Mutex<Returned<M>>>,
}

impl<M: StateMachine> Work for MachineJob<M> {
    fn run(mut self: Box<Self>) {
        let (shared, returned) = (self.shared.clone(), self.returned.clone());
        // The job moves into the closure, so that a panic drops the state machine as it unwinds.
        let result = catch_unwind(AssertUnwindSafe(move || {
            // A member that has closed need not wait for the task.
            if self.run_queries() && matches!(*lock(&self.returned), Returned::Closed) {
                return None;
            }
            self.work.run();
            Some(self.work)
        }));
        let Some(result) = result.transpose() else { return };
        let mut returned = lock(&returned);
        if let Returned::Closed = *returned {
            drop(returned);
            return drop(result.unwrap_or_else(|panic| resume_unwind(panic)));
        }
        *returned = Returned::Done(result);
        drop(returned);
        shared.push(Event::MachineReturned);
    }

    fn run_queries(&mut self) -> bool {
        let Some((queries, context)) = self.queries.take() else { return false };
        let since = Instant::now();
        for query in queries {
            query(Ok((self.work.machine(), context.after(since.elapsed()))));
            if self.shared.is_stopping() {
                break;
            }
        }
        true
    }

    fn machine(&self) -> Option<&dyn Any> {
        Some(self.work.machine())
    }
}
