//! Ends streams and waiting calls when this member stops serving.
//!
//! A watch on a member that is stopping or no longer follows the log would stay open and silent.
//! Ending it with an error makes the client fail over to another member.
//!
//! Invariants:
//! 1. A waiting call wakes up with the reason. A later call receives it at once.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll};

use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

/// The state bit for a member that is shutting down.
const STOPPED: u8 = 1;
/// The state bit for a member whose state could be wrong, or no longer follows the log.
const UNHEALTHY: u8 = 2;

/// Why a member does not serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NotServing {
    /// It is shutting down.
    Stopped,
    /// Its state could be wrong, or no longer follows the log.
    Unhealthy,
}

/// Whether a member serves. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct ShutdownSignal {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    state: AtomicU8,
    changed: Arc<Notify>,
}

/// One call's wait for the member to stop serving.
#[derive(Debug)]
pub struct Ended {
    shutdown: ShutdownSignal,
    changed: Pin<Box<OwnedNotified>>,
}

impl ShutdownSignal {
    /// Ends streams, so that their clients fail over.
    pub fn stop(&self) {
        self.inner.state.fetch_or(STOPPED, Ordering::SeqCst);
        self.inner.changed.notify_waiters();
    }

    /// Ends streams while the member is unhealthy.
    pub fn set_unhealthy(&self, is_unhealthy: bool) {
        let before = if is_unhealthy {
            self.inner.state.fetch_or(UNHEALTHY, Ordering::SeqCst)
        } else {
            self.inner.state.fetch_and(!UNHEALTHY, Ordering::SeqCst)
        };
        if is_unhealthy && before & UNHEALTHY == 0 {
            self.inner.changed.notify_waiters();
        }
    }

    /// Why the member does not serve, if it does not.
    fn reason(&self) -> Option<NotServing> {
        match self.inner.state.load(Ordering::SeqCst) {
            0 => None,
            state if state & STOPPED != 0 => Some(NotServing::Stopped),
            _ => Some(NotServing::Unhealthy),
        }
    }

    /// Begins to wait for the member to stop serving.
    pub fn watch(&self) -> Ended {
        let changed = Box::pin(Arc::clone(&self.inner.changed).notified_owned());
        Ended { shutdown: self.clone(), changed }
    }
}

impl Ended {
    /// Ready with the reason, once the member does not serve.
    pub fn poll(&mut self, task: &mut Context<'_>) -> Poll<NotServing> {
        loop {
            let waits = self.changed.as_mut().poll(task).is_pending();
            // Checked after registering the wait, so that no signal is lost (invariant 1).
            if let Some(reason) = self.shutdown.reason() {
                return Poll::Ready(reason);
            }
            if waits {
                return Poll::Pending;
            }
            *self = self.shutdown.watch();
        }
    }
}
