//! The errors of the log, and their messages.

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
    /// There is no space for another segment. The log is unchanged, and continues once there is
    /// space.
    Full,
    /// The disk failed, and the state of the written data is unknown. The log is poisoned, and the
    /// process must stop (Rebello et al., ATC '20).
    Io(io::Error),
    /// An entry that was read differs from what was written.
    Corruption {
        /// Its position.
        lsn: Lsn,
        /// The requested entry.
        index: Index,
    },
    /// The entry's payload is corrupt, but its log ID is known: [`crate::Wal::repair`] replaces it
    /// with a copy from another member.
    Faulty {
        /// The entry.
        log_id: LogId,
    },
    /// An entry passed to [`crate::Wal::repair`] is not the lost one. Nothing was changed.
    NotTheEntry {
        /// The entry passed.
        log_id: LogId,
    },
    /// The disk is nearly full, and the remaining space of the log is reserved for essential
    /// batches. Nothing was written.
    Reserved,
    /// The metadata is longer than [`METADATA_BYTES_MAX`]. Nothing was written.
    MetadataTooLarge {
        /// Its length in bytes.
        bytes: usize,
    },
    /// The batch exceeds [`BATCH_BYTES_MAX`] or [`BATCH_ENTRIES_MAX`]. Nothing was written.
    BatchTooLarge {
        /// Its size on disk in bytes.
        bytes: u64,
        /// Its number of entries.
        entries: usize,
    },
    /// The disk failed earlier, so the log does nothing more.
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
        /// The log's directory.
        directory: PathBuf,
        /// The owner's process ID, if the lock file contains it.
        pid: Option<u32>,
    },
    /// The [`Options`](crate::Options) cannot work, for the reason given.
    Options(String),
    /// There is a log already.
    Exists,
    /// There is no log.
    NoLog,
    /// The newest segment is gone, with the entries, the term and the vote in it.
    SegmentMissing {
        /// Its file name.
        name: String,
    },
    /// The directory belongs to another program.
    Foreign {
        /// A file name that only the other program uses.
        name: String,
    },
    /// The log has a format version that this program does not know.
    Format {
        /// The format version.
        found: u32,
    },
    /// An entry of a type that this version does not know. Such entries are never skipped.
    UnknownEntry {
        /// The entry.
        index: Index,
        /// The number of its type.
        kind: u8,
    },
    /// Entries above the state machine's durable applied index are corrupt. This member has no
    /// other copy of them.
    Corruption {
        /// The position of the corruption.
        lsn: Lsn,
        /// The last index before the corruption.
        after: Index,
        /// The state machine's durable index.
        durable_applied: Index,
    },
    /// The log has lost entries that the state machine lacks, and no other member has a copy.
    Alone {
        /// The position of the corruption.
        lsn: Lsn,
        /// The last index before the corruption.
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
    /// There is no space for the segment that opening a log starts.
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
