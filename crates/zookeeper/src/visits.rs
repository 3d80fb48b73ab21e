//! Counts the nodes and the entries of ACLs that a thread visits. Tests bound the work of a request
//! by this count, which unlike time is the same on every machine.

#[cfg(test)]
thread_local! {
    pub(crate) static VISITS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Counts this many visits, if this is a test.
pub(crate) fn count(_visits: usize) {
    #[cfg(test)]
    VISITS.set(VISITS.get() + _visits as u64);
}
