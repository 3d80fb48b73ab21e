//! Events for a connection from other tasks: calls that can continue, and bodies that were read.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Wake, Waker};

#[derive(Debug)]
pub(crate) struct ReadyQueue {
    /// Reading this many bytes wakes the connection.
    told_bytes: u32,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The slots of calls that were woken.
    woken: Vec<usize>,
    /// Stream IDs and bytes read.
    read: Vec<(u32, u32)>,
    /// Bytes read of all bodies since the connection last processed them.
    read_together: u32,
    /// Streams whose readers need more than the stream's window.
    asking: Vec<u32>,
    connection: Option<Waker>,
}

impl ReadyQueue {
    pub(crate) fn new(told_bytes: u32) -> ReadyQueue {
        ReadyQueue { told_bytes, inner: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("nothing panics under the lock")
    }

    pub(crate) fn register(&self, waker: &Waker) {
        let mut inner = self.lock();
        if inner.connection.as_ref().is_none_or(|known| !known.will_wake(waker)) {
            inner.connection = Some(waker.clone());
        }
    }

    pub(crate) fn take_woken(&self, woken: &mut Vec<usize>) {
        std::mem::swap(&mut self.lock().woken, woken);
    }

    pub(crate) fn take_read(&self, read: &mut Vec<(u32, u32)>) -> u32 {
        let mut inner = self.lock();
        std::mem::swap(&mut inner.read, read);
        std::mem::take(&mut inner.read_together)
    }

    /// Reports a read of a body. `due` opens the stream's window; `bytes` frees the connection's
    /// memory.
    pub(crate) fn read(&self, stream: u32, due: Option<u32>, bytes: u32) {
        self.notice(|inner| {
            inner.read.extend(due.map(|due| (stream, due)));
            inner.read_together += bytes;
            due.is_some() || self.told_bytes <= inner.read_together
        });
    }

    pub(crate) fn take_asking(&self, asking: &mut VecDeque<u32>) {
        asking.extend(self.lock().asking.drain(..));
    }

    /// Requests a larger window for a reader, and reports `read` bytes that were not reported
    /// before.
    pub(crate) fn ask(&self, stream: u32, read: u32) {
        self.notice(|inner| {
            inner.read.extend((read > 0).then_some((stream, read)));
            inner.asking.push(stream);
            true
        });
    }

    /// Records an event, and wakes the connection if `note` returns true.
    fn notice(&self, note: impl FnOnce(&mut Inner) -> bool) {
        let connection = {
            let mut inner = self.lock();
            if note(&mut inner) { inner.connection.clone() } else { None }
        };
        if let Some(connection) = connection {
            connection.wake();
        }
    }
}

/// Wakes the call in one slot. If another call has the slot by now, it is polled without need,
/// which does no harm.
#[derive(Debug)]
pub(crate) struct CallWaker {
    place: usize,
    rung: AtomicBool,
    ready: Arc<ReadyQueue>,
}

impl CallWaker {
    pub(crate) fn new(place: usize, ready: &Arc<ReadyQueue>) -> Arc<CallWaker> {
        Arc::new(CallWaker { place, rung: AtomicBool::new(false), ready: Arc::clone(ready) })
    }

    /// Marks the wake-up as processed, so that the next one is reported again.
    pub(crate) fn heard(&self) {
        self.rung.store(false, Ordering::SeqCst);
    }
}

impl Wake for CallWaker {
    fn wake(self: Arc<CallWaker>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<CallWaker>) {
        if !self.rung.swap(true, Ordering::SeqCst) {
            self.ready.notice(|inner| {
                inner.woken.push(self.place);
                inner.woken.len() == 1
            });
        }
    }
}
