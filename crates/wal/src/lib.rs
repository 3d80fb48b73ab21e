//! The write-ahead log (WAL): segments on disk, group commit, recovery.
//!
//! It stores Raft's persistent state (figure 2), the configuration at the log's start, and opaque
//! metadata. It uses no threads. `docs/log-format.md` describes the format and the crash model.
//!
//! Invariants:
//!
//! 1. A batch is written only when the previous one is durable.
//! 2. Indexes are contiguous from the base, and terms never decrease. No entry has a later term
//!    than its batch.
//! 3. The term never decreases, and a vote does not change within a term.
//! 4. Only a segment's first batch drops entries: those after the segment's `start`.
//! 5. Durable bytes are never overwritten until [`Wal::purge`] has released the whole segment.
//! 6. For corrupt entries that the state machine lacks, the log IDs are known, or the log is marked
//!    as recovering.
//! 7. A failed write or sync poisons the log.

mod batch;
mod disk;
mod error;
mod file_disk;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod inspect;
mod last_applied;
mod layout;
mod memory_disk;
mod newest;
mod options;
mod overlay;
mod owner;
mod preallocate;
mod reader;
mod recover;
mod segment;
mod state;
mod table;
mod verify;
mod wal;
mod window;

pub use batch::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX};
pub use disk::{Disk, File};
pub use error::{OpenError, WalError};
pub use file_disk::{FileDisk, FileDiskFile};
pub use last_applied::LastApplied;
pub use layout::Lsn;
pub use memory_disk::{MemoryDisk, MemoryFile};
pub use options::{Identity, Options};
pub use overlay::{LogSummary, Overlay};
pub use owner::{configuration_at, is_unused, owner, remove_unused};
pub use preallocate::{Preallocation, Prepared};
pub use recover::{Lost, PurgedCorruption, Recovered, Report};
pub use segment::METADATA_BYTES_MAX;
pub use wal::{Batch, BatchPriority, LogReset, Space, Wal};
