//! Polls the tasks of all machines on one thread, in an order that only the seed decides.
//!
//! Time stands still while any task is ready, and then jumps to the next timer. The shipped code
//! needs a clock that is `Send`, so a task finds the state of its run in its thread: the functions
//! here work only within [`Executor::enter`].

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::choices::{Choices, mix};
use crate::fault_injector::FaultInjector;
use crate::faults::{Fault, FaultCounts};

/// The most polls at one moment. A start of many servers takes some hundreds.
const POLLS_MAX: u32 = 200_000;

/// The number of a machine. 0 is the operator's.
pub type Machine = u64;

thread_local! {
    static RUN: RefCell<Option<Box<Run>>> = const { RefCell::new(None) };
}

/// Owns the tasks of a run, and drops them with itself.
#[derive(Debug)]
pub struct Executor {
    /// `None` while it is entered.
    run: Option<Box<Run>>,
}

/// The time, the tasks and the chance of a run.
pub struct Run {
    /// The simulated time in microseconds.
    pub now_us: u64,
    /// The source of the tasks' random decisions.
    pub choices: Choices,
    /// Draws the faults that tasks [`inject`].
    pub injector: FaultInjector,
    /// Counts those faults.
    pub faults: FaultCounts,
    /// Whether they are held back.
    pub is_calm: bool,
    /// The machine of the task that is being polled.
    pub machine: Machine,
    /// A hash over the time and the task of each poll.
    pub hash: u64,
    /// The number of polls.
    pub polls: u64,
    /// Until when no task of a machine is polled.
    paused_until_us: BTreeMap<Machine, u64>,
    /// Numbers the tasks, scopes and timers.
    numbered: u64,
    tasks: BTreeMap<u64, Entry>,
    ready: Arc<Ready>,
    scopes: BTreeSet<u64>,
    timers: BTreeMap<(u64, u64), Waker>,
}

struct Entry {
    spawner: Spawner,
    waker: Waker,
    /// `None` while it is being polled.
    future: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

/// The tasks that were woken, in that order.
#[derive(Default)]
struct Ready(Mutex<VecDeque<u64>>);

impl Ready {
    fn tasks(&self) -> MutexGuard<'_, VecDeque<u64>> {
        self.0.lock().expect("nothing panics under the lock")
    }
}

struct Signal {
    task: u64,
    ready: Arc<Ready>,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        let mut ready = self.ready.tasks();
        if !ready.contains(&self.task) {
            ready.push_back(self.task);
        }
    }
}

impl fmt::Debug for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Run").field("now_us", &self.now_us).finish_non_exhaustive()
    }
}

impl Run {
    fn number(&mut self) -> u64 {
        self.numbered += 1;
        self.numbered
    }

    /// Polls no task of a machine before this time, in place of any earlier pause.
    pub fn pause(&mut self, machine: Machine, until_us: u64) {
        if self.paused_until_us.insert(machine, until_us).is_some_and(|before| until_us < before) {
            let own = self.tasks.values().filter(|entry| entry.spawner.machine == machine);
            own.for_each(|entry| entry.waker.wake_by_ref());
        }
    }

    /// Whether the tasks of a machine stand still.
    #[must_use]
    pub fn is_paused(&self, machine: Machine) -> bool {
        self.paused_until_us.get(&machine).is_some_and(|until_us| self.now_us < *until_us)
    }

    /// Wakes a task at a given time, even if it waits for something else by then.
    pub(super) fn wake_at(&mut self, at_us: u64, waker: Waker) {
        let timer = (at_us, self.number());
        self.timers.insert(timer, waker);
    }
}

impl Executor {
    /// An executor without tasks, at time 0.
    #[must_use]
    pub fn new(choices: Choices, injector: FaultInjector) -> Executor {
        let run = Run {
            now_us: 0,
            choices,
            injector,
            faults: FaultCounts::default(),
            is_calm: false,
            machine: 0,
            hash: 0,
            polls: 0,
            paused_until_us: BTreeMap::new(),
            numbered: 0,
            tasks: BTreeMap::new(),
            ready: Arc::default(),
            scopes: BTreeSet::new(),
            timers: BTreeMap::new(),
        };
        Executor { run: Some(Box::new(run)) }
    }

    /// Makes this the run of the thread during `act`. Its time first advances to `now_us`.
    pub fn enter<T>(&mut self, now_us: u64, act: impl FnOnce() -> T) -> T {
        /// Takes the run back, also after a panic.
        struct Entered<'a>(&'a mut Executor);

        impl Drop for Entered<'_> {
            fn drop(&mut self) {
                self.0.run = RUN.replace(self.0.run.take());
            }
        }

        self.run = RUN.replace(self.run.take());
        let _entered = Entered(self);
        with(|run| run.now_us = run.now_us.max(now_us));
        act()
    }

    /// When a task is to be polled next; `None` if all wait for something from outside.
    #[must_use]
    pub fn next_us(&self) -> Option<u64> {
        let run = self.run.as_ref()?;
        let timer_us = || run.timers.first_key_value().map(|((at_us, _), _)| *at_us);
        if run.ready.tasks().is_empty() { timer_us() } else { Some(run.now_us) }
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        self.enter(0, end);
    }
}

/// Gives access to the state of the run. `act` must neither spawn nor drop a task.
pub fn with<T>(act: impl FnOnce(&mut Run) -> T) -> T {
    RUN.with_borrow_mut(|run| act(run.as_mut().expect("an executor is entered")))
}

/// Drops all tasks.
pub fn end() {
    drop(with(|run| {
        run.scopes.clear();
        std::mem::take(&mut run.tasks)
    }));
}

/// Polls tasks and lets time pass, until `is_over` or until nothing more is due by `end_us`.
///
/// # Panics
/// If a task does, or if the tasks never let time pass.
pub fn run_until(end_us: u64, is_over: impl Fn() -> bool) {
    let mut polls = 0;
    while !is_over() {
        if let Some(id) = with(|run| run.ready.tasks().pop_front()) {
            polls += 1;
            assert!(polls <= POLLS_MAX, "a task is in a busy loop");
            poll(id);
            continue;
        }
        let is_due = with(|run| {
            let timer = run.timers.first_entry().filter(|timer| timer.key().0 <= end_us)?;
            let ((at_us, _), waker) = timer.remove_entry();
            if run.now_us < at_us {
                (run.now_us, polls) = (at_us, 0);
            }
            waker.wake();
            Some(())
        });
        if is_due.is_none() {
            return;
        }
    }
}

fn poll(id: u64) {
    let taken = with(|run| {
        run.machine = run.tasks.get(&id)?.spawner.machine;
        let is_paused = run.is_paused(run.machine);
        let entry = run.tasks.get_mut(&id)?;
        let waker = entry.waker.clone();
        if is_paused {
            run.timers.insert((run.paused_until_us[&run.machine], id), waker);
            return None;
        }
        run.polls += 1;
        run.hash = mix(run.hash.wrapping_add(run.now_us) ^ mix(id));
        Some((entry.future.take()?, waker))
    });
    let Some((mut future, waker)) = taken else { return };
    if future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
        return Task(id).cancel();
    }
    // It may have cancelled itself.
    let mut future = Some(future);
    with(|run| run.tasks.get_mut(&id).map(|entry| entry.future = future.take()));
}

/// A task. Dropping this does not end it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Task(u64);

impl Task {
    /// Ends the task.
    pub fn cancel(self) {
        drop(with(|run| run.tasks.remove(&self.0)));
    }
}

/// Tasks that end when this is dropped, such as those of a process.
#[derive(Debug)]
pub struct Scope(Spawner);

/// Adds tasks to a [`Scope`], unless that has been dropped.
#[derive(Clone, Copy, Debug)]
pub struct Spawner {
    scope: u64,
    /// Where the tasks run.
    pub machine: Machine,
}

impl Scope {
    /// A scope without tasks.
    #[must_use]
    pub fn on(machine: Machine) -> Scope {
        with(|run| {
            let scope = run.number();
            run.scopes.insert(scope);
            Scope(Spawner { scope, machine })
        })
    }

    /// What adds tasks without keeping them alive.
    #[must_use]
    pub fn spawner(&self) -> Spawner {
        self.0
    }

    /// Adds a task.
    pub fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        self.0.spawn(future);
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        let own: Vec<u64> = with(|run| {
            run.scopes.remove(&self.0.scope);
            let own = run.tasks.iter().filter(|(_, entry)| entry.spawner.scope == self.0.scope);
            own.map(|(id, _)| *id).collect()
        });
        own.into_iter().for_each(|id| Task(id).cancel());
    }
}

impl Spawner {
    /// Adds a task, which is ready at once.
    pub fn spawn(self, future: impl Future<Output = ()> + 'static) -> Task {
        let (id, is_open) = with(|run| (run.number(), run.scopes.contains(&self.scope)));
        if is_open {
            let ready = with(|run| Arc::clone(&run.ready));
            let waker = Waker::from(Arc::new(Signal { task: id, ready }));
            waker.wake_by_ref();
            let entry = Entry { spawner: self, waker, future: Some(Box::pin(future)) };
            with(|run| run.tasks.insert(id, entry));
        }
        Task(id)
    }
}

/// Completes at a given time.
#[derive(Debug)]
#[must_use]
pub struct Sleep {
    timer: (u64, u64),
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        with(|run| {
            if self.timer.0 <= run.now_us {
                return Poll::Ready(());
            }
            run.timers.insert(self.timer, context.waker().clone());
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        drop(with(|run| run.timers.remove(&self.timer)));
    }
}

/// The simulated time in microseconds.
#[must_use]
pub fn now_us() -> u64 {
    with(|run| run.now_us)
}

/// Sleeps until a simulated time.
pub fn sleep_until(at_us: u64) -> Sleep {
    Sleep { timer: (at_us, with(Run::number)) }
}

/// Sleeps for a simulated time.
pub fn sleep(time: Duration) -> Sleep {
    sleep_until(now_us() + time.as_micros() as u64)
}

/// Sleeps for a drawn number of microseconds.
pub fn sleep_between(range_us: (u64, u64)) -> Sleep {
    sleep_until(now_us() + between(range_us))
}

/// The output of `future`; `None` if it takes longer than `limit`.
pub async fn timeout<T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    match select(pin!(future), sleep(limit)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

/// The output of the future that completes first. `one` wins a tie.
pub async fn first<T>(one: impl Future<Output = T>, other: impl Future<Output = T>) -> T {
    select(pin!(one), pin!(other)).await.factor_first().0
}

/// A drawn number, with both bounds included.
#[must_use]
pub fn between((low, high): (u64, u64)) -> u64 {
    with(|run| run.choices.between(low, high))
}

/// True in one of `cases`.
#[must_use]
pub fn one_in(cases: u64) -> bool {
    between((1, cases)) == 1
}

/// Any number but zero.
#[must_use]
pub fn random() -> u64 {
    with(|run| run.choices.bits()) | 1
}

/// One of the items; `None` if there is none.
pub fn pick<T: Clone>(items: impl IntoIterator<Item = T>) -> Option<T> {
    let items: Vec<T> = items.into_iter().collect();
    (!items.is_empty()).then(|| with(|run| run.choices.pick(&items).clone()))
}

/// Draws whether a fault happens, and counts it.
#[must_use]
pub fn inject(fault: Fault) -> bool {
    with(|run| {
        let strikes = !run.is_calm && run.injector.should_inject(fault, &mut run.choices);
        strikes.then(|| run.faults.count(fault)).is_some()
    })
}
