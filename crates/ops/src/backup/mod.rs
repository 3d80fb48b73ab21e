//! Backups in a directory or an object store, and their schedule (`docs/adr/033-backups.md`).
//!
//! This module knows nothing of what a backup contains: a front writes the bytes, and restores from
//! them. A *full backup* is read back after its upload, and only then gets a *receipt*: a small
//! second object with its checksum. A *piece* has the changes since the backup that it names.
//!
//! | part | responsible for |
//! |---|---|
//! | `location`, `bucket` | where the objects are, and all I/O |
//! | `repository`, `encryption` | checksums, seals and keys |
//! | `name`, `lineage`, `catalog` | the order of backups, by descent |
//! | `subject`, `schedule` | taking and pruning them |
//! | `restore` | choosing among them |
//!
//! Invariants:
//! 1. A full backup counts only with a receipt, and a piece only with all its predecessors.
//! 2. No clock decides which backup is the newest.
//! 3. A cluster deletes only its own backups, and only after its log has recorded a newer one.

mod bucket;
mod catalog;
mod encryption;
mod lineage;
mod location;
mod name;
mod repository;
mod restore;
mod schedule;
mod subject;

#[cfg(test)]
mod tests;

pub use bucket::{Bucket, Produce};
pub use catalog::{Catalog, Line, Retention, Span};
pub use encryption::Key;
pub use lineage::Lineage;
pub use location::Location;
pub use name::{BackupKind, BackupName, Place, Series};
pub use repository::{Backup, Repository};
pub use restore::{Moment, RestorePlan};
pub use schedule::{BackupSettings, Schedule, run_schedule};
pub use subject::{Changes, Consensus, Earlier, State, Subject};

pub use crate::metrics::{BackupFigures, BackupStatus};

/// Why a backup could not be listed, written or read. No text contains a credential or a key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The location or the key cannot be used, whatever is stored.
    #[error("{0}")]
    Setting(String),
    /// The store has failed or refused, or the content could not be produced or written.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The stored bytes are not those that were sent.
    #[error("{0} differs from its checksum; restore an earlier moment, and check the storage")]
    Corrupt(String),
    /// There is a key, and the backup does not have its seal.
    #[error(
        "{0} was not written with this key, or has changed since; check the key and who can write \
         there, and restore an earlier moment, or name a full backup that you trust"
    )]
    NotAuthentic(String),
    /// A chain has a gap.
    #[error(
        "the piece {name}-*, or the full backup with that index, is missing before {successor}; \
         bring it back, or restore a revision that 'jangada snapshot list' shows"
    )]
    Missing {
        /// How the name of the missing piece begins.
        name: String,
        /// The revision and the time of the piece that builds on it.
        successor: String,
    },
    /// The folder has several living lines, which are described here.
    #[error("several clusters have written to this folder; name one of {}", .0.join(" and "))]
    Ambiguous(Vec<String>),
    /// The folder lacks the backup that the cluster has last written to its URL.
    #[error(
        "this is not the folder that the cluster has been writing to, because its newest backup is \
         missing; mount the right one on all members, or see 'A wrong folder' in \
         docs/operating/backup.md"
    )]
    Misplaced,
    /// The backup is encrypted, and the key is missing or wrong.
    #[error("{name} cannot be decrypted ({problem}); name its key with --backup-key-file")]
    Encrypted {
        /// The backup.
        name: String,
        /// What is wrong.
        problem: String,
    },
}
