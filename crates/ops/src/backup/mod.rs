//! Backups in a directory or an object store, and their schedule (`docs/adr/033-backups.md`).
//!
//! This module knows nothing of what a backup contains: a front writes the bytes, and restores from
//! them. A backup is one object, whose [name](BackupName) says when it was taken and by which
//! cluster. It is read back after its upload, and only then gets a *receipt*: a small second object
//! with its checksum.
//!
//! Invariants:
//! 1. Only a backup with a receipt is listed, restored as the newest, or counted as kept.
//! 2. A cluster deletes only its own backups, and only after it has verified a newer one.

mod encryption;
mod location;
mod name;
mod repository;
mod schedule;

#[cfg(test)]
mod tests;

pub use encryption::Key;
pub use location::Location;
pub use name::{BackupName, Series};
pub use repository::{Backup, Repository};
pub use schedule::{BackupSettings, Content, Retention, run_schedule};

/// Why a backup could not be listed, written or read. No text contains a credential or a key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The location or the key cannot be used, whatever is stored.
    #[error("{0}")]
    Setting(String),
    /// The store has failed, or has refused.
    #[error("{0}")]
    Store(#[from] object_store::Error),
    /// The content could not be produced or written.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The stored bytes are not those that were sent.
    #[error("{0} differs from its checksum; name an older backup, and check the storage")]
    Corrupt(String),
    /// The backup is encrypted, and the key is missing or wrong.
    #[error("{name} cannot be decrypted ({problem}); name its key with --backup-key-file")]
    Encrypted {
        /// The backup.
        name: String,
        /// What is wrong.
        problem: String,
    },
}
