//! Counts the records that a thread visits in the index. Tests bound the work of a request by this
//! count, which unlike time is the same on every machine.

use std::cell::Cell;

thread_local! {
    static VISITS: Cell<u64> = const { Cell::new(0) };
}

/// Counts visits to this many records.
#[inline]
pub(super) fn count(records: usize) {
    if cfg!(debug_assertions) {
        VISITS.set(VISITS.get() + records as u64);
    }
}

/// How many records of any store's index the calling thread has visited so far. Only builds with
/// debug assertions count them, and the result is 0 in all others.
#[must_use]
pub fn visited_records() -> u64 {
    VISITS.get()
}
