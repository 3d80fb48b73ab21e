//! The waker of a connection's parts.
//!
//! A call that queues a response wakes its connection, which is running at that moment. The runtime
//! would then schedule the task again and rouse a sleeping thread for it, which costs more than the
//! call. So while the connection runs, a wake-up only asks for another round of its loop.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Wake, Waker};

use futures_util::task::AtomicWaker;

/// The task waits, and a wake-up must reach the runtime.
const SLEEPING: u8 = 0;
/// The task is in a round, and nothing has woken it since that began.
const RUNNING: u8 = 1;
/// The task will run another round.
const WOKEN: u8 = 2;

#[derive(Default)]
pub(super) struct Signal {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Signal {
    pub(super) fn register(&self, task: &Waker) {
        self.task.register(task);
    }

    pub(super) fn begin_round(&self) {
        self.state.swap(RUNNING, Ordering::AcqRel);
    }

    /// Returns whether the task may wait, which it may not if it was woken during the round.
    pub(super) fn try_sleep(&self) -> bool {
        self.state.compare_exchange(RUNNING, SLEEPING, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(WOKEN, Ordering::AcqRel) == SLEEPING {
            self.task.wake();
        }
    }
}
