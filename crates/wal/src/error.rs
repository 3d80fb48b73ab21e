//! The log's errors.

use std::io;
use std::path::PathBuf;

use jangada_raft::{Index, LogId};

use crate::batch::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX};
use crate::layout::Lsn;
use crate::options::Identity;
use crate::segment::{FORMAT_VERSION, METADATA_BYTES_MAX};

/// Why an operation on an open log failed.
#[derive(Debug)]
#[non_exhaustive]
pub enum WalError {
    /// No space for another segment. The log is unchanged and still usable.
    Full,
    /// The disk failed, and the process must stop.
    Io(io::Error),
    /// An entry is corrupt.
    Corruption {
        /// Its position.
        lsn: Lsn,
        /// The requested entry.
        index: Index,
    },
    /// The payload is corrupt; see [`crate::Wal::repair`].
    Faulty {
        /// The entry.
        log_id: LogId,
    },
    /// [`crate::Wal::repair`] received the wrong entry. Nothing was changed.
    NotTheEntry {
        /// The entry passed.
        log_id: LogId,
    },
    /// The remaining space is reserved for essential batches. Nothing was written.
    Reserved,
    /// The metadata exceeds [`METADATA_BYTES_MAX`]. Nothing was written.
    MetadataTooLarge {
        /// Its length.
        bytes: usize,
    },
    /// The batch exceeds [`BATCH_BYTES_MAX`] or [`BATCH_ENTRIES_MAX`]. Nothing was written.
    BatchTooLarge {
        /// Its size on disk.
        bytes: u64,
        /// Its entry count.
        entries: usize,
    },
    /// The disk failed earlier.
    Poisoned,
}

impl std::fmt::Display for WalError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            WalError::Full => {
                write!(f, "no space left for another WAL segment; free disk space")
            }
            WalError::Io(error) => {
                write!(f, "WAL disk failed ({error}); the process must stop")
            }
            WalError::Corruption { lsn, index } => write!(
                f,
                "WAL entry {index} is corrupt at {lsn}; check the disk, then remove this member \
                 from the cluster and add it again"
            ),
            WalError::Faulty { log_id } => write!(
                f,
                "WAL entry {} is corrupt and must be replaced by another member's copy",
                log_id.index
            ),
            WalError::NotTheEntry { log_id } => write!(
                f,
                "the replacement for WAL entry {} does not match its checksums; nothing was changed",
                log_id.index
            ),
            WalError::Reserved => write!(
                f,
                "no space left for another WAL segment, and the last one is reserved for requests \
                 that free space; free disk space"
            ),
            WalError::MetadataTooLarge { bytes } => {
                write!(f, "the metadata has {bytes} bytes, more than {METADATA_BYTES_MAX}")
            }
            WalError::BatchTooLarge { bytes, entries } => write!(
                f,
                "a batch of {entries} entries and {bytes} bytes exceeds {BATCH_ENTRIES_MAX} \
                 entries or {BATCH_BYTES_MAX} bytes; split it"
            ),
            WalError::Poisoned => {
                write!(f, "WAL disk failed earlier; the process must stop")
            }
        }
    }
}

impl std::error::Error for WalError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            WalError::Io(error) => Some(error),
            _ => None,
        }
    }
}

/// Why a log could not be opened or created. The files are unchanged.
#[derive(Debug)]
#[non_exhaustive]
pub enum OpenError {
    /// Another process owns the log.
    Locked {
        /// Its directory.
        directory: PathBuf,
        /// The owner, if known.
        pid: Option<u32>,
    },
    /// The options are invalid.
    Options(String),
    /// There is a log already.
    Exists,
    /// There is no log.
    NoLog,
    /// The newest segment is gone.
    SegmentMissing {
        /// Its file name.
        name: String,
    },
    /// The directory belongs to another program.
    Foreign {
        /// A file of that program.
        name: String,
    },
    /// The format version is unknown.
    Format {
        /// The format version.
        found: u32,
    },
    /// An entry has an unknown type.
    UnknownEntry {
        /// The entry.
        index: Index,
        /// Its type.
        kind: u8,
    },
    /// Entries that the state machine lacks are corrupt.
    Corruption {
        /// The first corrupt position.
        lsn: Lsn,
        /// The last intact index.
        after: Index,
        /// The state machine's durable index.
        durable_applied: Index,
    },
    /// The log has lost needed entries, and no other member has a copy.
    Alone {
        /// The first corrupt position.
        lsn: Lsn,
        /// The last intact index.
        after: Index,
    },
    /// The log begins after entries that the state machine lacks.
    Missing {
        /// The entry before the log's first.
        base: Index,
        /// The state machine's durable index.
        durable_applied: Index,
    },
    /// The directory contains segments of different logs.
    AnotherIdentity {
        /// The oldest segment's.
        expected: Identity,
        /// The other one's.
        found: Identity,
        /// The other segment.
        lsn: Lsn,
    },
    /// No space for a new segment.
    Full,
    /// The disk failed.
    Io(io::Error),
}

impl std::fmt::Display for OpenError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            OpenError::Locked { directory, pid: Some(pid) } => write!(
                f,
                "the log in {} is in use by process {pid}; stop that process first",
                directory.display()
            ),
            OpenError::Locked { directory, pid: None } => write!(
                f,
                "the log in {} is in use by another process; stop that process first",
                directory.display()
            ),
            OpenError::Options(sentence) => write!(f, "the log's options: {sentence}"),
            OpenError::Exists => {
                write!(f, "the directory already has a log; open it, or use another directory")
            }
            OpenError::NoLog => {
                write!(f, "the directory has no log; use the right directory, or create a log")
            }
            OpenError::SegmentMissing { name } => write!(
                f,
                "the newest file of the log, {name}, is missing, and with it acknowledged writes \
                 and votes; put it back, or replace this member, or restore a backup"
            ),
            OpenError::Foreign { name } => write!(
                f,
                "the directory belongs to another program, which uses {name:?}; use another directory"
            ),
            OpenError::Format { found } => write!(
                f,
                "unsupported WAL format {found}, this version of jangada supports {FORMAT_VERSION}; \
                 run the version that wrote it"
            ),
            OpenError::UnknownEntry { index, kind } => write!(
                f,
                "entry {index} has type {kind} or a version that this version of jangada does not \
                 support; run the version that wrote it"
            ),
            OpenError::Corruption { lsn, after, durable_applied } => write!(
                f,
                "the log is corrupt at {lsn}, after entry {after}, and the state machine has applied \
                 only entries up to {durable_applied}; nothing was changed: remove this member \
                 from the cluster and add it again with an empty directory"
            ),
            OpenError::Alone { lsn, after } => write!(
                f,
                "the log is corrupt at {lsn}, after entry {after}, and this member is the only voter, \
                 so no other has a copy of the lost entries; nothing was changed: restore a \
                 snapshot into an empty directory"
            ),
            OpenError::Missing { base, durable_applied } => write!(
                f,
                "the log begins after entry {base}, but the state machine has applied only entries up \
                 to {durable_applied}; nothing was changed: restore the missing files, or remove \
                 this member from the cluster and add it again with an empty directory"
            ),
            OpenError::AnotherIdentity { expected, found, lsn } => write!(
                f,
                "the directory mixes two logs: cluster {:x} member {:x} incarnation {:x} group {}, and, in \
                 {}, cluster {:x} member {:x} incarnation {:x} group {}; remove the wrong files",
                expected.cluster,
                expected.member,
                expected.incarnation,
                expected.group,
                crate::layout::segment_name(lsn.segment),
                found.cluster,
                found.member,
                found.incarnation,
                found.group
            ),
            OpenError::Full => {
                write!(f, "no space left to open the log; free disk space")
            }
            OpenError::Io(error) => write!(f, "WAL disk failed ({error})"),
        }
    }
}

impl std::error::Error for OpenError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            OpenError::Io(error) => Some(error),
            _ => None,
        }
    }
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl From<io::Error> for WalError {
    fn from(error: io::Error) -> WalError {
        if is_full(&error) { WalError::Full } else { WalError::Io(error) }
    }
}

impl From<io::Error> for OpenError {
    fn from(error: io::Error) -> OpenError {
        if is_full(&error) { OpenError::Full } else { OpenError::Io(error) }
    }
}
