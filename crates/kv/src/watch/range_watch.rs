//! Reports that something in a range has changed, to a caller that reads the store itself and needs
//! no events.

use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;

use super::registry::StreamRegistration;
use super::watchable::WatchableStore;
use super::watched::Watched;

/// A range that a caller waits for.
pub struct RangeWatch {
    registration: StreamRegistration,
    watched: Watched,
}

impl std::fmt::Debug for RangeWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RangeWatch").finish_non_exhaustive()
    }
}

impl RangeWatch {
    pub(crate) fn over(watchable: Arc<WatchableStore>, start: &Bytes, end: &Bytes) -> RangeWatch {
        // A range is registered under a prefix, which the neighbours of a single key would share.
        let is_one_key = end.strip_suffix(b"\0") == Some(start);
        let watched =
            if is_one_key { Watched::one(start) } else { Watched::span(start, Some(end)) };
        let registration = StreamRegistration::new(watchable);
        registration.watch(&watched);
        RangeWatch { registration, watched }
    }

    /// Wakes the waker at the next change in the range. Read the store after this call to see
    /// earlier changes.
    pub fn arm(&self, waker: &Waker) {
        self.registration.sleep_unchecked(waker);
    }
}

impl Drop for RangeWatch {
    fn drop(&mut self) {
        self.registration.unwatch([&self.watched]);
    }
}
