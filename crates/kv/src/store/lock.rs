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
    /// The first failed read of the engine.
    fault: Mutex<Option<EngineError>>,
    /// Whether `fault` is set. Every read checks this, so it needs no lock.
    unreadable: AtomicBool,
}

impl StoreLock {
    pub(crate) fn new(store: Store) -> StoreLock {
        let unreadable = AtomicBool::new(false);
        StoreLock { store: RwLock::new(store), fault: Mutex::default(), unreadable }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Store> {
        // After a writer's panic, no reader may see the half-changed state.
        self.store.read().expect("the state machine stopped while applying")
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Store> {
        self.store.write().expect("the state machine stopped while applying")
    }

    /// Like [`StoreLock::write`], but `None` instead of a panic if a writer has panicked.
    pub(crate) fn write_unless_poisoned(&self) -> Option<RwLockWriteGuard<'_, Store>> {
        self.store.write().ok()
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
