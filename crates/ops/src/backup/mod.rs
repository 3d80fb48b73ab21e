//! Backups in a directory or an object store, and their schedule (`docs/adr/033-backups.md`).
//!
//! This module knows nothing of what a backup contains: a *front*, the server of a protocol such as
//! etcd's, writes the bytes, and restores from them. A *full backup* counts once it has a
//! *manifest*, a small second object with its checksum. An *incremental backup* has the changes
//! since the backup whose checksum it names. A full backup and the incremental backups that build
//! on it form a *chain*. The backups of one history of a cluster form a *backup timeline*, so a
//! restored cluster begins a new one. A backup's *seal* is an HMAC over its name and checksum,
//! which shows that its writer had the key.
//!
//! | part | responsible for |
//! |---|---|
//! | `location`, `bucket`, `objects`, `s3`, `http` | where the objects are, and all I/O |
//! | `versions` | buckets in which a deletion only hides an object |
//! | `repository`, `encryption` | checksums, seals and keys |
//! | `name`, `lineage`, `catalog` | the order of backups, by descent |
//! | `subject`, `schedule`, `scratch` | taking and verifying them |
//! | `retention` | deleting them |
//! | `witness` | keeping an empty cluster from beginning beside them |
//! | `survivor` | keeping a forced recovery from giving up what they hold |
//! | `plan`, `restore` | choosing among them, and getting around damaged ones |
//!
//! Invariants:
//! 1. An incremental backup continues only a backup that the cluster's own log has recorded.
//! 2. No clock decides which backup is the newest.
//! 3. A cluster deletes only its own backups, and never the newest verified chain.
//! 4. A backup is reported as restorable only after a reader has checked it and all that it needs.

mod bucket;
mod catalog;
mod encryption;
#[cfg(feature = "cloud")]
mod http;
mod lineage;
mod location;
mod name;
#[cfg_attr(not(feature = "cloud"), expect(dead_code, reason = "only tests have a store"))]
mod objects;
mod plan;
mod repository;
mod restore;
mod retention;
#[cfg(feature = "cloud")]
mod s3;
mod schedule;
mod scratch;
mod subject;
mod survivor;
mod versions;
mod witness;

#[cfg(test)]
mod tests;
#[cfg(test)]
mod versions_tests;

pub use bucket::{Bucket, Produce};
pub use catalog::{Catalog, Chain, Timeline};
pub use encryption::{Cipher, ENCRYPTED_MAGIC, Key};
pub use lineage::{Lineage, Link, RestoreTest, UnknownLineage};
pub use location::Location;
pub use name::{BackupKind, BackupName, TimelineId, TimelinePosition};
pub use plan::{Moment, RestorePlan};
pub use repository::{Backup, Digest, Repository};
pub use restore::restore;
pub use retention::{Pruned, Retention};
pub use schedule::{BackupSettings, Schedule};
pub use scratch::Scratch;
pub use subject::{Consensus, Earlier, Restorer, State, Subject};
pub use survivor::{Comparison, Survivor};
pub use versions::{Version, Versions};
pub use witness::{BackupAnswer, BackupWitness};

pub use crate::metrics::{BackupFigures, BackupStatus};
pub use crate::overview::TestOutcome;

/// Why a backup could not be listed, written or read. No text contains a credential or a key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The location, the key or the moment cannot be used, whatever is stored.
    #[error("{0}")]
    Setting(String),
    /// The store has failed or refused, or the content could not be produced or written.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// An object is missing, or its bytes are not those that were sent.
    #[error("{name} {problem}")]
    Damaged {
        /// The object, or how its name begins.
        name: String,
        /// What is wrong, as the rest of a sentence.
        problem: String,
    },
    /// An incremental backup is intact, but was taken from another state than the one before it.
    #[error("{0} does not continue the backup before it")]
    Unlinked(String),
    /// This object may be the backup that is wanted, but was not written with this key. To pass
    /// over it could restore an older state unnoticed.
    #[error(
        "{0} may be a newer backup, but was not written with this key; check --backup-key-file and \
         who can write there, or move the object away"
    )]
    Foreign(String),
    /// There is a key, and the backup that was named does not have its seal.
    #[error(
        "{0} has no manifest that was written with this key; check the key and who can write \
         there, or add --allow-unauthenticated-backup if you trust the file"
    )]
    NotAuthentic(String),
    /// A restore has failed, but that of another backup may succeed.
    #[error("{cause}; {advice}")]
    Unrestorable {
        /// Why it has failed.
        cause: Box<BackupError>,
        /// The newest backup that can be restored, up to the moment that was asked for.
        newest: Option<BackupName>,
        /// How to restore that one.
        advice: String,
    },
    /// The directory has several active timelines, which are described here.
    #[error("several clusters have written to this directory; name one of {}", .0.join(" and "))]
    Ambiguous(Vec<String>),
    /// The directory lacks the backup that the cluster has last written to its URL.
    #[error(
        "this is not the directory that the cluster has been writing to, because its newest \
         backup is missing; mount the right one on all members, or see 'Verification' in \
         docs/operating/backup.md"
    )]
    WrongDirectory,
    /// The backup is encrypted, and there is no key.
    #[error("{0} is encrypted; name its key with --backup-key-file")]
    Encrypted(String),
    /// A plain backup was about to be stored among encrypted ones.
    #[error(
        "the backups in this directory are encrypted, so no plain one is added; name their key \
         with --backup-key-file, or use another directory"
    )]
    WouldBePlain,
}

impl BackupError {
    /// An error for the object `name`. `problem` is the rest of a sentence, such as `is missing`.
    pub fn damaged(name: impl std::fmt::Display, problem: impl Into<String>) -> BackupError {
        BackupError::Damaged { name: name.to_string(), problem: problem.into() }
    }

    /// An error for a backup that was fetched, and could not be used. An `error` with a code of the
    /// operating system, such as for a full disk, is this machine's failure. Any other is
    /// [damage](Self::is_damage), so callers must not wrap the former, which hides its code.
    ///
    /// After damage, a restore looks for another chain to the same state, and never goes back
    /// further unasked. A restore test raises the alert for damage, and calls for a new full
    /// backup. A failure of the machine says nothing about the backup: a restore just fails, and a
    /// restore test is repeated later.
    pub fn of_content(name: impl std::fmt::Display, error: std::io::Error) -> BackupError {
        match error.raw_os_error() {
            Some(_) => error.into(),
            None => BackupError::damaged(name, format!("cannot be restored: {error}")),
        }
    }

    /// Whether the stored objects are at fault, so that another attempt with them would fail too. A
    /// missing or wrong key is no damage, because the objects may be intact.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            BackupError::Damaged { .. } | BackupError::Unlinked(_) => true,
            BackupError::Unrestorable { cause, .. } => cause.is_damage(),
            _ => false,
        }
    }
}
