//! Wakes the engine's thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

/// A wake-up that costs one load while the thread is awake.
#[derive(Default)]
pub(crate) struct Signal {
    /// Whether the thread sleeps until it is woken, or is about to.
    idle: AtomicBool,
    woken: Mutex<bool>,
    condition: Condvar,
}

impl Signal {
    /// Wakes the thread if it is idle.
    pub(crate) fn wake(&self) {
        if self.idle.load(Ordering::SeqCst) {
            self.wake_always();
        }
    }

    /// Wakes the thread, even from a sleep with a timeout.
    pub(crate) fn wake_always(&self) {
        *self.woken.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.condition.notify_one();
    }

    /// Asks to be woken from now on. The thread must look for work once more before it sleeps,
    /// because earlier work sent no wake-up.
    pub(crate) fn announce_idle(&self) {
        self.idle.store(true, Ordering::SeqCst);
    }

    pub(crate) fn withdraw_idle(&self) {
        self.idle.store(false, Ordering::SeqCst);
    }

    pub(crate) fn sleep(&self, timeout: Option<Duration>) {
        let mut woken = self.woken.lock().unwrap_or_else(PoisonError::into_inner);
        match timeout {
            Some(timeout) => {
                let slept = self.condition.wait_timeout_while(woken, timeout, |woken| !*woken);
                woken = slept.unwrap_or_else(PoisonError::into_inner).0;
            }
            None => {
                let slept = self.condition.wait_while(woken, |woken| !*woken);
                woken = slept.unwrap_or_else(PoisonError::into_inner);
            }
        }
        *woken = false;
    }
}
