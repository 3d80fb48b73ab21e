//! The store behind a lock, for one writer and for readers on any thread.
//!
//! It also keeps the reason why the engine could not be read, because such a read holds no lock.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::Store;
use crate::data::api::KvError;
use crate::engine::EngineError;

pub(crate) struct StoreLock {
    store: RwLock<Store>,
    /// A writer holds this while it waits, and readers then pass through it. The standard lock is
    /// free for anyone while a writer wakes up, so a reader that works in steps could take it again
    /// each time, and keep the writer out until its last step.
    turnstile: Mutex<()>,
    /// Whether a writer holds `turnstile`. Otherwise readers skip it.
    is_writer_waiting: AtomicBool,
    /// The first failed read of the engine.
    fault: Mutex<Option<EngineError>>,
    /// Whether `fault` is set. Every read checks this, so it needs no lock.
    unreadable: AtomicBool,
}

impl StoreLock {
    pub(crate) fn new(store: Store) -> StoreLock {
        StoreLock {
            store: RwLock::new(store),
            turnstile: Mutex::default(),
            is_writer_waiting: AtomicBool::new(false),
            fault: Mutex::default(),
            unreadable: AtomicBool::new(false),
        }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Store> {
        if self.is_writer_waiting.load(Ordering::Relaxed) {
            drop(self.turnstile.lock());
        }
        // After a writer's panic, no reader may see the half-changed state.
        self.store.read().expect("the state machine stopped while applying")
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Store> {
        if let Some(store) = self.try_write() {
            return store;
        }
        let _closed = self.turnstile.lock();
        self.is_writer_waiting.store(true, Ordering::Relaxed);
        let store = self.store.write();
        self.is_writer_waiting.store(false, Ordering::Relaxed);
        store.expect("the state machine stopped while applying")
    }

    pub(crate) fn try_write(&self) -> Option<RwLockWriteGuard<'_, Store>> {
        self.store.try_write().ok()
    }

    /// Translates a failed read of the engine into a client's error. A full disk passes. Any other
    /// failure is recorded, and reported as corruption.
    pub(crate) fn fail(&self, error: EngineError) -> KvError {
        if matches!(error, EngineError::NoSpace(_) | EngineError::Unavailable) {
            return KvError::NoSpace;
        }
        let mut fault = self.fault.lock().unwrap_or_else(PoisonError::into_inner);
        fault.get_or_insert(error);
        self.unreadable.store(true, Ordering::Relaxed);
        KvError::Corrupt
    }

    pub(crate) fn fault(&self) -> Option<EngineError> {
        self.fault.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn is_unreadable(&self) -> bool {
        self.unreadable.load(Ordering::Relaxed)
    }
}
