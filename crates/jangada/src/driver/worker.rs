//! A thread that runs the state machine and its queries, so that the member never waits for them.
//!
//! A job holds all queries that wait and then one task, so that neither starves the other.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Instant;

use crate::handle::queries::{MachineQuery, ReadContext};
use crate::handle::{ReadError, Shared};
use crate::machine::StateMachine;
use crate::member::{Event, MachineWork, Member};

/// The loop's side of the worker. Each channel holds one item at most: there is one state machine.
pub(crate) struct Worker<M: StateMachine> {
    jobs: mpsc::Sender<Job<M>>,
    done: mpsc::Receiver<std::thread::Result<MachineWork<M>>>,
    /// The queries that have reached their level, and wait for the state machine.
    pub(crate) queries: Vec<MachineQuery<M>>,
}

struct Job<M: StateMachine> {
    queries: Option<(Vec<MachineQuery<M>>, ReadContext)>,
    work: MachineWork<M>,
}

impl<M: StateMachine> Worker<M> {
    /// Starts the thread. Once the worker is dropped, it ends as soon as the state machine returns.
    pub(crate) fn start(shared: Arc<Shared<M>>) -> std::io::Result<(Worker<M>, JoinHandle<()>)> {
        let ((jobs, queue), (results, done)) = (mpsc::channel::<Job<M>>(), mpsc::channel());
        let run = move || {
            for job in queue {
                let result = catch_unwind(AssertUnwindSafe(|| job.run(&shared)));
                let Some(result) = result.transpose() else { return };
                match results.send(result) {
                    Ok(()) => shared.push(Event::MachineReturned),
                    Err(mpsc::SendError(Ok(_))) => return,
                    Err(mpsc::SendError(Err(panic))) => resume_unwind(panic),
                }
            }
        };
        let thread = std::thread::Builder::new().name("jangada-worker".into()).spawn(run)?;
        Ok((Worker { jobs, done, queries: Vec::new() }, thread))
    }

    /// Returns finished work to the member. Call before each step. A panic of the state machine
    /// resumes here.
    pub(crate) fn collect(&mut self, member: &mut Member<M>) {
        if let Ok(result) = self.done.try_recv() {
            member.return_machine(result.unwrap_or_else(|panic| resume_unwind(panic)));
        }
    }

    /// Lends the state machine to the thread, if tasks or queries wait for it. Call after each
    /// step.
    pub(crate) fn dispatch(&mut self, member: &mut Member<M>) {
        if member.quarantine().is_some() {
            self.queries.drain(..).for_each(|query| query(Err(ReadError::Quarantined)));
        }
        let Some(work) = member.lend_machine(self.queries.len()) else { return };
        let queries = (work.admits_queries() && !self.queries.is_empty())
            .then(|| (std::mem::take(&mut self.queries), ReadContext::of(&member.status())));
        self.jobs.send(Job { queries, work }).expect("the thread has returned the state machine");
    }
}

impl<M: StateMachine> Job<M> {
    /// Runs the queries and then the task. Returns `None` if the member is stopping, which need not
    /// wait for further queries.
    fn run(mut self, shared: &Shared<M>) -> Option<MachineWork<M>> {
        if let Some((queries, context)) = self.queries {
            let since = Instant::now();
            for query in queries {
                query(Ok((self.work.machine(), context.after(since.elapsed()))));
                if shared.is_stopping() {
                    return None;
                }
            }
        }
        self.work.run();
        Some(self.work)
    }
}
