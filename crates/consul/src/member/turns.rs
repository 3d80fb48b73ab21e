//! Lets equal requests take turns, so that each can use the result of the one before it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Mutex as AsyncMutex;

/// For each key that has requests: their number, and their last result behind a lock.
pub(super) struct Turns<K, V>(Mutex<BTreeMap<K, (usize, LastResult<V>)>>);

type LastResult<V> = Arc<AsyncMutex<Option<V>>>;

/// One request's place among those with its key. The result is dropped with the last place.
pub(super) struct Place<'a, K: Ord, V> {
    turns: &'a Turns<K, V>,
    key: &'a K,
    /// Whoever has locked it has the turn.
    pub(super) last_result: LastResult<V>,
}

impl<K: Ord + Clone, V> Turns<K, V> {
    pub(super) fn new() -> Turns<K, V> {
        Turns(Mutex::default())
    }

    pub(super) fn join<'a>(&'a self, key: &'a K) -> Place<'a, K, V> {
        let mut all = self.lock();
        let (places, last_result) = all.entry(key.clone()).or_default();
        *places += 1;
        Place { turns: self, key, last_result: Arc::clone(last_result) }
    }
}

impl<K, V> Turns<K, V> {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<K, (usize, LastResult<V>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Ord, V> Drop for Place<'_, K, V> {
    fn drop(&mut self) {
        let mut all = self.turns.lock();
        let (places, _) = all.get_mut(self.key).expect("a key stays while it has a place");
        *places -= 1;
        if *places == 0 {
            all.remove(self.key);
        }
    }
}
