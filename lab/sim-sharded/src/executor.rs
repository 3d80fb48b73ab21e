//! Polls the futures of clients and operators, in an order that only the seed decides.
//!
//! A task belongs to the host whose handles it uses, and ends with that host's process.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::task::{Context, Poll, Wake, Waker};

use jangada::NodeId;
use tokio::sync::oneshot;

use crate::calls::Parcel;
use crate::world::{Event, World};

/// Stands for the host of a client's task, which no crash ends.
pub(crate) const OUTSIDE: NodeId = NodeId(0);

/// What a waker or a task asks of the world.
pub(crate) enum Wakeup {
    Wake(Sleeper),
    /// Rings at this time, in microseconds.
    Timer(u64, oneshot::Sender<()>),
    Send(Box<Parcel>),
}

/// What a waker wakes.
#[derive(Clone, Copy)]
pub(crate) enum Sleeper {
    Task(u64),
    Thread { host: NodeId, thread: usize },
}

struct Signal {
    sleeper: Sleeper,
    wakeups: Sender<Wakeup>,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        // It fails only while the world is being dropped.
        let _ = self.wakeups.send(Wakeup::Wake(self.sleeper));
    }
}

/// What the world does with the output of a task.
type Continuation = Box<dyn FnOnce(&mut World)>;

struct Task {
    host: NodeId,
    waker: Waker,
    future: Pin<Box<dyn Future<Output = Continuation>>>,
}

/// Receives the output of a task.
pub(crate) type Slot<T> = Rc<RefCell<Option<T>>>;

/// The tasks that have not finished, and the wake-ups that have not been handled.
pub(crate) struct Executor {
    tasks: BTreeMap<u64, Task>,
    spawned: u64,
    pub(crate) sender: Sender<Wakeup>,
    wakeups: Receiver<Wakeup>,
}

impl Executor {
    pub(crate) fn new() -> Executor {
        let (sender, wakeups) = mpsc::channel();
        Executor { tasks: BTreeMap::new(), spawned: 0, sender, wakeups }
    }

    pub(crate) fn waker(&self, sleeper: Sleeper) -> Waker {
        Arc::new(Signal { sleeper, wakeups: self.sender.clone() }).into()
    }

    /// The host of the oldest task that has not finished.
    pub(crate) fn waiting_host(&self) -> Option<NodeId> {
        self.tasks.values().next().map(|task| task.host)
    }

    pub(crate) fn drop_tasks_of(&mut self, host: NodeId) {
        self.tasks.retain(|_, task| task.host != host);
    }

    fn insert(&mut self, host: NodeId, future: Pin<Box<dyn Future<Output = Continuation>>>) {
        self.spawned += 1;
        let waker = self.waker(Sleeper::Task(self.spawned));
        waker.wake_by_ref();
        self.tasks.insert(self.spawned, Task { host, waker, future });
    }

    fn poll(&mut self, id: u64) -> Option<Continuation> {
        let task = self.tasks.get_mut(&id)?;
        let Poll::Ready(then) = task.future.as_mut().poll(&mut Context::from_waker(&task.waker))
        else {
            return None;
        };
        self.tasks.remove(&id);
        Some(then)
    }
}

impl World {
    /// Runs a future on a host, and calls `then` with its output unless the process ends first.
    pub(crate) fn spawn<T: 'static>(
        &mut self,
        host: NodeId,
        future: impl Future<Output = T> + 'static,
        then: impl FnOnce(&mut World, T) + 'static,
    ) {
        let task = async move {
            let output = future.await;
            Box::new(move |world: &mut World| then(world, output)) as Continuation
        };
        self.executor.insert(host, Box::pin(task));
    }

    /// Runs a future on a host, for a caller that [waits](World::wait) for its output.
    pub(crate) fn begin<T: 'static>(
        &mut self,
        host: NodeId,
        future: impl Future<Output = T> + 'static,
    ) -> Slot<T> {
        let slot = Slot::default();
        let filled = Rc::clone(&slot);
        self.spawn(host, future, move |_, output| *filled.borrow_mut() = Some(output));
        slot
    }

    /// Polls the tasks that were woken, and schedules a step of each thread that was.
    pub(crate) fn run_wakeups(&mut self) {
        while let Ok(wakeup) = self.executor.wakeups.try_recv() {
            match wakeup {
                Wakeup::Timer(at_us, alarm) => {
                    self.queue.push(at_us.max(self.now_us()), Event::Timer(alarm))
                }
                Wakeup::Send(parcel) => self.post(parcel),
                Wakeup::Wake(Sleeper::Thread { host, thread }) => self.schedule_step(host, thread),
                Wakeup::Wake(Sleeper::Task(id)) => {
                    if let Some(then) = self.executor.poll(id) {
                        then(self);
                    }
                }
            }
        }
    }
}
