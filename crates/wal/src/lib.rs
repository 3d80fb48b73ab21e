//! The write-ahead log (WAL): segments on disk, group commit, recovery.
//!
//! It stores what a member must find again after a crash (figure 2, "persistent state"): term,
//! vote, the log, the configuration at the log's start, and a small opaque metadata record. All
//! members on a host share one log, so that one sync serves them all. Methods without a group are
//! about the *root group*, the one of the log's [`Identity`]; the others are *hosted* groups. It
//! does not interpret entries, decide when to write, or use threads: the owner of a [`Wal`] calls
//! it.
//!
//! `docs/internals/log-format.md` describes the bytes, the disk model and the argument for every
//! crash point.
//!
//! The asserts use the numbers of these invariants, of which 2, 3 and 6 hold for each member:
//!
//! 1. At most one batch is pending: a batch is written only when the previous one is durable.
//! 2. Indexes are contiguous from the base, and terms never decrease. No entry has a later term
//!    than its section, so an entry is never durable before its term.
//! 3. The term never decreases, and a vote does not change within a term.
//! 4. A copy of entries drops nothing, and changes no entry.
//! 5. Durable bytes are never overwritten until the whole segment has been released. A segment is
//!    released only when every entry in it is purged, dropped, or durable in a later one.
//! 6. For corrupt entries that the state machine lacks, the log IDs are known, or the log is marked
//!    as recovering.
//! 7. After a failed write or sync, the log is poisoned and does nothing more.

// The second attribute empties the crate, so that no other error buries this one.
#![cfg_attr(not(unix), doc = compile_error!("Jangada needs Linux or macOS, so on Windows use WSL"))]
#![cfg(unix)]

mod batch;
#[cfg(target_os = "linux")]
mod copy_on_write;
mod disk;
mod error;
mod file_disk;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod groups;
pub mod inspect;
mod last_applied;
mod layout;
mod locations;
mod memory_disk;
mod newest;
mod options;
mod overlay;
mod owner;
mod preallocate;
mod reader;
mod recover;
mod replay;
mod section;
mod segment;
mod state;
mod table;
mod verify;
mod wal;
mod window;
mod written;

pub use batch::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX};
pub use disk::{Disk, File};
pub use error::{OpenError, WalError};
pub use file_disk::{FileDisk, FileDiskFile};
pub use groups::Tombstone;
pub use last_applied::LastApplied;
pub use layout::Lsn;
pub use memory_disk::{MemoryDisk, MemoryFile};
pub use options::{Identity, Options};
pub use overlay::{LogSummary, Overlay};
pub use owner::{configuration_at, is_unused, owner, remove_unused};
pub use preallocate::{Preallocation, Prepared};
pub use recover::{Lost, PurgedCorruption, Recovered, Report};
pub use section::{METADATA_BYTES_MAX, SectionKind};
pub use wal::{Batch, BatchPriority, Change, GroupLog, LogReset, Reclaimed, Space, Wal};
pub use written::{WrittenBytes, written_bytes};
