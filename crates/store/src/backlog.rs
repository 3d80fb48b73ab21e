//! Charges unread responses to the value cache, so that one memory budget covers both.

use jangada_kv::{CacheReservations, ReadHandle};
use jangada_listen::backlog::{Backlog, Lender};

/// A backlog whose responses take their memory from the value cache of `store`.
#[must_use]
pub fn backlog_of(store: &ReadHandle) -> Backlog {
    let reservable_bytes = store.read().reservable_cache_bytes();
    Backlog::new(reservable_bytes, Some(Box::new(ValueCache(store.cache_reservations()))))
}

#[derive(Debug)]
struct ValueCache(CacheReservations);

impl Lender for ValueCache {
    fn lend(&self, bytes: usize) -> Box<dyn Send> {
        Box::new(self.0.reserve(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_share_the_memory_of_the_value_cache() {
        let reservations = CacheReservations::default();
        let backlog = Backlog::new(10 << 20, Some(Box::new(ValueCache(reservations.clone()))));
        let first = backlog.counted(vec![0; 9 << 20].into());
        assert!(!backlog.is_full());
        let second = backlog.counted(vec![0; 1 << 20].into());
        assert!(backlog.is_full() && reservations.bytes() == 10 << 20);
        drop((first, second));
        assert_eq!(reservations.bytes(), 0);
    }
}
