//! The store and its lock, for one writer and for readers on any thread.
//!
//! Also keeps the reason why the engine could not be read, because that can happen while no lock is
//! held.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::Store;
use crate::data::api::KvError;
use crate::engine::EngineError;

pub(crate) struct StoreLock {
    store: RwLock<Store>,
    fault: Mutex<Option<EngineError>>,
    /// Whether a read of the engine has failed, so that its content is unknown.
    unreadable: AtomicBool,
}

impl StoreLock {
    pub(crate) fn new(store: Store) -> StoreLock {
        let unreadable = AtomicBool::new(false);
        StoreLock { store: RwLock::new(store), fault: Mutex::default(), unreadable }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Store> {
        // A writer panics if a command breaks an invariant, which stops the process. No reader may
        // see the half-changed state.
        self.store.read().expect("the state machine stopped while applying")
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Store> {
        self.store.write().expect("the state machine stopped while applying")
    }

    /// Like [`StoreLock::write`], but returns `None` instead of panicking.
    pub(crate) fn write_if_sound(&self) -> Option<RwLockWriteGuard<'_, Store>> {
        self.store.write().ok()
    }

    /// `None` if the lock is held.
    pub(crate) fn try_write(&self) -> Option<RwLockWriteGuard<'_, Store>> {
        self.store.try_write().ok()
    }

    /// Translates a failed read of the engine. While the disk is full, only versions that the
    /// engine alone has are unavailable. Any other failure is reported as corruption, and its
    /// reason kept.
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
