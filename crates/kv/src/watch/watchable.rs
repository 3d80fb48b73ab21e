//! What all watch streams share.

use super::event_log::EventLog;
use super::registry::StreamRegistry;
use crate::store::Store;
use crate::store::lock::StoreLock;

/// A store with its watch streams and its events, like etcd's `watchableStore`.
pub(crate) struct WatchableStore {
    pub(crate) lock: StoreLock,
    pub(crate) registry: StreamRegistry,
    pub(super) events: EventLog,
}

impl WatchableStore {
    pub(crate) fn new(store: Store) -> WatchableStore {
        let registry = StreamRegistry::new(store.last_closed());
        WatchableStore { lock: StoreLock::new(store), registry, events: EventLog::default() }
    }
}
