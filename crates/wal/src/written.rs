//! Counts the bytes that the logs of this process write, for its metrics.

use std::sync::atomic::{AtomicU64, Ordering};

static BATCHES: AtomicU64 = AtomicU64::new(0);
static ZEROS: AtomicU64 = AtomicU64::new(0);

/// The bytes of successful writes to segments and spares, by all logs of this process since its
/// start. The disk receives somewhat more, because it takes whole blocks and metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WrittenBytes {
    /// Batches and segment headers, with their padding.
    pub batches: u64,
    /// The zeros with which spares were filled. A spare that was only allocated adds nothing.
    pub zeros: u64,
}

/// What the logs of this process have written so far.
#[must_use]
pub fn written_bytes() -> WrittenBytes {
    WrittenBytes { batches: BATCHES.load(Ordering::Relaxed), zeros: ZEROS.load(Ordering::Relaxed) }
}

pub(crate) fn count_batch(bytes: u64) {
    BATCHES.fetch_add(bytes, Ordering::Relaxed);
}

pub(crate) fn count_zeros(bytes: u64) {
    ZEROS.fetch_add(bytes, Ordering::Relaxed);
}
