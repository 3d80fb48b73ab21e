//! The workers, which run the [`Job`]s of all members, so that no event thread waits for them.
//!
//! A thread for each member would cost too much on a host with thousands. But with a fixed number
//! of threads, a few state machines that block would hold up all others. So there is one worker for
//! each core, and a further job starts only once every running one has taken [`BLOCKED_AFTER`].
//! Nothing else need happen on the host for that, because one spare worker *watches* the running
//! jobs while others wait. Workers start on demand, and all but the last one end when they are
//! idle.
//!
//! Waking a thread costs more than a short job. So at most one worker is being woken at any time,
//! and that one wakes the next if it leaves jobs behind.
//!
//! The root group's jobs are *urgent*: they never wait for another job. A member has one job for
//! its state machine at most, so they need no more threads than a thread for each member would.
//!
//! Invariant: while jobs wait, a worker is being woken or watches, unless [`THREADS_MAX`] jobs run.

use std::any::Any;
use std::collections::VecDeque;
use std::io;
use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{JoinHandle, Thread};
use std::time::{Duration, Instant};

use crate::driver::job::Job;
use crate::handle::lock;
use crate::member::GroupId;

/// Limits the jobs that run at once, apart from urgent and stuck ones. If this many are slow, the
/// cause is usually a disk that they share, which more threads would not help.
const WORKERS_MAX: usize = 64;

/// A job that has taken this long may never end, and leaves its place among the workers to another.
const STUCK_AFTER: Duration = Duration::from_secs(1);

/// Limits the running jobs, stuck ones included. It leaves most of a service's usual limit of 4,915
/// tasks to the application.
const THREADS_MAX: usize = 1024;

/// A job that has taken this long counts as blocked. It is far longer than a usual batch, and a
/// small part of a heartbeat interval.
const BLOCKED_AFTER: Duration = Duration::from_millis(5);

/// A worker ends after this time without a job. Starting a thread once in this time costs nothing.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// A handle to the workers. They end once it is [joined](Pool::join) or dropped, and have run the
/// jobs that wait.
pub(crate) struct Pool(Workers);

/// A pool, for the threads that submit jobs or read its metrics.
#[derive(Clone)]
pub(crate) struct Workers(Arc<Mutex<State>>);

impl std::fmt::Debug for Workers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Workers").finish_non_exhaustive()
    }
}

struct State {
    /// How many jobs run at once without being blocked.
    cores: usize,
    urgent: VecDeque<Job>,
    ordinary: VecDeque<Job>,
    /// When each running job began, oldest first. Urgent jobs do not count.
    running: Vec<Instant>,
    /// The workers that sleep. The last one is woken first, so that the others stay idle and end.
    idle: Vec<Thread>,
    /// Whether a worker was woken or started, and has not looked for a job yet.
    is_waking: bool,
    /// Whether a worker sleeps only until the running jobs count as blocked.
    is_watched: bool,
    /// How many workers have not ended.
    count: usize,
    threads: Vec<JoinHandle<()>>,
    /// The first panic that a job has not caught itself.
    panic: Option<Box<dyn Any + Send>>,
    is_stopping: bool,
}

impl Pool {
    /// A pool for this machine, which has no thread yet.
    pub(crate) fn new() -> Pool {
        Pool::with_cores(std::thread::available_parallelism().map_or(1, NonZeroUsize::get))
    }

    fn with_cores(cores: usize) -> Pool {
        Pool(Workers(Arc::new(Mutex::new(State {
            cores,
            urgent: VecDeque::new(),
            ordinary: VecDeque::new(),
            running: Vec::new(),
            idle: Vec::new(),
            is_waking: false,
            is_watched: false,
            count: 0,
            threads: Vec::new(),
            panic: None,
            is_stopping: false,
        }))))
    }

    /// Starts the first worker. Call it before the first job: that worker never ends, so jobs still
    /// run if the operating system refuses further threads.
    pub(crate) fn start(&self) -> io::Result<()> {
        self.0.spawn(&mut self.0.lock())
    }

    pub(crate) fn workers(&self) -> Workers {
        self.0.clone()
    }

    /// Waits until all jobs have run, and all that they own is dropped.
    ///
    /// # Errors
    /// The first panic that a job has not caught itself.
    pub(crate) fn join(self) -> std::thread::Result<()> {
        self.0.stop();
        // A worker may still start another for the jobs that wait.
        let next = || self.0.lock().threads.pop();
        while let Some(thread) = next() {
            thread.join()?;
        }
        self.0.lock().panic.take().map_or(Ok(()), Err)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.0.stop();
    }
}

impl Workers {
    /// Has a worker run the job.
    pub(crate) fn run(&self, job: Job) {
        let mut state = self.lock();
        match job.group() {
            GroupId::ROOT => state.urgent.push_back(job),
            _ => state.ordinary.push_back(job),
        }
        self.summon(state);
    }

    /// How many threads there are.
    pub(crate) fn count(&self) -> usize {
        self.lock().count
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    fn stop(&self) {
        let mut state = self.lock();
        state.is_stopping = true;
        state.idle.iter().for_each(Thread::unpark);
    }

    /// Wakes or starts a worker if the invariant asks for one. It releases the lock first, because
    /// the worker needs that at once.
    fn summon(&self, mut state: MutexGuard<'_, State>) {
        if state.is_waking {
            return;
        }
        let Some(wait) = state.next_start() else { return };
        if !wait.is_zero() && state.is_watched {
            return;
        }
        if let Some(worker) = state.idle.pop() {
            state.is_waking = true;
            drop(state);
            return worker.unpark();
        }
        if let Err(error) = self.spawn(&mut state) {
            drop(state);
            tracing::warn!(%error, "cannot start another worker; jobs wait for the present ones");
        }
    }

    fn spawn(&self, state: &mut State) -> io::Result<()> {
        let workers = self.clone();
        let thread = std::thread::Builder::new().name("jangada-worker".into());
        let thread = thread.spawn(move || workers.work())?;
        state.threads.retain(|thread| !thread.is_finished());
        state.threads.push(thread);
        state.count += 1;
        state.is_waking = true;
        Ok(())
    }

    /// The loop of a worker.
    fn work(&self) {
        let mut state = self.lock();
        state.is_waking = false;
        let mut active_at = Instant::now();
        loop {
            let wait = state.next_start();
            if wait == Some(Duration::ZERO) {
                state = self.run_next(state);
                active_at = Instant::now();
                continue;
            }
            let watch = wait.filter(|_| !state.is_watched);
            let idle_left = IDLE_MAX.saturating_sub(active_at.elapsed());
            let is_last = state.count == 1;
            // Jobs that still wait are left to the watcher, and to the workers that run others.
            if watch.is_none() && (state.is_stopping || idle_left.is_zero() && !is_last) {
                state.count -= 1;
                return;
            }
            state = match watch {
                // A job that ends meanwhile may shorten the wait, and wakes nobody.
                Some(wait) => self.watch(state, wait.min(BLOCKED_AFTER)),
                None => self.sleep(state, (!is_last).then_some(idle_left), End::Last),
            };
        }
    }

    fn run_next<'a>(&'a self, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        let (job, began) = match state.urgent.pop_front() {
            Some(job) => (job, None),
            None => (state.ordinary.pop_front().expect("a job waits"), Some(Instant::now())),
        };
        state.running.extend(began);
        self.summon(state);
        let ran = catch_unwind(AssertUnwindSafe(|| job.run()));
        let mut state = self.lock();
        if let Some(at) = state.running.iter().position(|other| Some(*other) == began) {
            state.running.remove(at);
        }
        if let Err(panic) = ran {
            state.panic.get_or_insert(panic);
        }
        state
    }

    /// Sleeps until the running jobs count as blocked. Other workers are woken for a job before
    /// this one, since one of them would otherwise have to be woken to watch.
    fn watch<'a>(
        &'a self,
        mut state: MutexGuard<'a, State>,
        wait: Duration,
    ) -> MutexGuard<'a, State> {
        state.is_watched = true;
        let mut state = self.sleep(state, Some(wait), End::First);
        state.is_watched = false;
        state
    }

    /// Sleeps at one end of the idle workers, until this one is woken or the time has passed.
    fn sleep<'a>(
        &'a self,
        mut state: MutexGuard<'a, State>,
        time: Option<Duration>,
        end: End,
    ) -> MutexGuard<'a, State> {
        let own = std::thread::current();
        match end {
            End::First => state.idle.insert(0, own.clone()),
            End::Last => state.idle.push(own.clone()),
        }
        drop(state);
        match time {
            Some(time) => std::thread::park_timeout(time),
            None => std::thread::park(),
        }
        let mut state = self.lock();
        match state.idle.iter().position(|worker| worker.id() == own.id()) {
            Some(at) => drop(state.idle.remove(at)),
            None => state.is_waking = false,
        }
        state
    }
}

/// An end of the list of idle workers.
#[derive(Clone, Copy)]
enum End {
    First,
    Last,
}

impl State {
    /// How long the next job must still wait for a further worker. `None` if no job waits, or if a
    /// running one must end first.
    fn next_start(&self) -> Option<Duration> {
        if !self.urgent.is_empty() {
            return Some(Duration::ZERO);
        }
        if self.ordinary.is_empty() || self.running.len() >= THREADS_MAX {
            return None;
        }
        let newest = self.running.last().filter(|_| self.running.len() >= self.cores);
        let blocked_in = newest.map(|began| BLOCKED_AFTER.saturating_sub(began.elapsed()));
        let in_the_way = self.running.iter().nth_back(WORKERS_MAX - 1);
        let stuck_in = in_the_way.map(|began| STUCK_AFTER.saturating_sub(began.elapsed()));
        Some(blocked_in.max(stuck_in).unwrap_or_default())
    }
}

#[cfg(test)]
#[path = "pool_tests.rs"]
mod tests;
