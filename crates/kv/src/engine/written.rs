//! Counts the bytes that the stores of this process write, for its metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// A kind of file of the store, as far as the count of written bytes tells them apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileKind {
    /// The engine's file, and a defragmentation's copy of it.
    Table,
    /// The value log, for rows from commands and snapshots.
    ValueLog,
    /// The value log, for rows that a defragmentation moves out of sparse segments.
    ValueLogCopy,
    /// The checkpoints of the index.
    Checkpoint,
}

impl FileKind {
    /// The bytes of successful writes to such files, by all stores of this process since its start.
    #[must_use]
    pub fn written_bytes(self) -> u64 {
        self.counter().load(Ordering::Relaxed)
    }

    pub(super) fn count_write(self, bytes: usize) {
        self.counter().fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn counter(self) -> &'static AtomicU64 {
        static TABLE: AtomicU64 = AtomicU64::new(0);
        static VALUE_LOG: AtomicU64 = AtomicU64::new(0);
        static VALUE_LOG_COPY: AtomicU64 = AtomicU64::new(0);
        static CHECKPOINT: AtomicU64 = AtomicU64::new(0);
        match self {
            FileKind::Table => &TABLE,
            FileKind::ValueLog => &VALUE_LOG,
            FileKind::ValueLogCopy => &VALUE_LOG_COPY,
            FileKind::Checkpoint => &CHECKPOINT,
        }
    }
}
