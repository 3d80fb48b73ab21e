//! The errors of the log, and their messages.

use std::io;
use std::path::PathBuf;

use jangada_raft::{Index, LogId};

use crate::batch::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX};
use crate::layout::Lsn;
use crate::options::Identity;
use crate::section::METADATA_BYTES_MAX;
use crate::segment::FORMAT_VERSION;

/// Why an operation on an open log failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WalError {
    /// There is no space for another segment. The log is unchanged, and continues once there is
    /// space.
    #[error("no space left for another WAL segment; free disk space")]
    Full,
    /// The disk failed, and the state of the written data is unknown. The log is poisoned, and the
    /// process must stop (Rebello et al., ATC '20).
    #[error("WAL disk failed ({0}); the process must stop")]
    Io(#[source] io::Error),
    /// An entry that was read differs from what was written.
    #[error(
        "WAL entry {index} is corrupt at {lsn}; check the disk, then remove this member \
         from the cluster and add it again"
    )]
    Corruption {
        /// Its position.
        lsn: Lsn,
        /// The requested entry.
        index: Index,
    },
    /// The entry's payload is corrupt, but its log ID is known: [`crate::Wal::repair`] replaces it
    /// with a copy from another member.
    #[error("WAL entry {} is corrupt and must be replaced by another member's copy", .log_id.index)]
    Faulty {
        /// The entry.
        log_id: LogId,
    },
    /// An entry passed to [`crate::Wal::repair`] is not the lost one. Nothing was changed.
    #[error(
        "the replacement for WAL entry {} does not match its checksums; nothing was changed",
        .log_id.index
    )]
    NotTheEntry {
        /// The entry passed.
        log_id: LogId,
    },
    /// The disk is nearly full, and the remaining space of the log is reserved for essential
    /// batches. Nothing was written.
    #[error(
        "no space left for another WAL segment, and the last one is reserved for requests \
         that free space; free disk space"
    )]
    Reserved,
    /// The metadata is longer than [`METADATA_BYTES_MAX`]. Nothing was written.
    #[error("the metadata has {bytes} bytes, more than {METADATA_BYTES_MAX}")]
    MetadataTooLarge {
        /// Its length in bytes.
        bytes: usize,
    },
    /// The batch exceeds [`BATCH_BYTES_MAX`] or [`BATCH_ENTRIES_MAX`]. Nothing was written.
    #[error(
        "a batch of {entries} entries and {bytes} bytes exceeds {BATCH_ENTRIES_MAX} \
         entries or {BATCH_BYTES_MAX} bytes; split it"
    )]
    BatchTooLarge {
        /// Its size on disk in bytes.
        bytes: u64,
        /// Its number of entries.
        entries: usize,
    },
    /// The disk failed earlier, so the log does nothing more.
    #[error("WAL disk failed earlier; the process must stop")]
    Poisoned,
}

/// Why a log could not be opened or created. The files are unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another process owns the log.
    #[error(
        "the directory {} is in use by {}; stop that process first",
        .directory.display(),
        .pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
    )]
    Locked {
        /// The log's directory.
        directory: PathBuf,
        /// The owner's process ID, if the lock file contains it.
        pid: Option<u32>,
    },
    /// The [`Options`](crate::Options) cannot work, for the reason given.
    #[error("the log's options: {0}")]
    Options(String),
    /// There is a log already.
    #[error("the directory already has a log; open it, or use another directory")]
    Exists,
    /// There is no log.
    #[error("the directory has no log; use the right directory, or create a log")]
    NoLog,
    /// The newest segment is gone, with the entries, the term and the vote in it.
    #[error(
        "the newest file of the log, {name}, is missing, and with it acknowledged writes \
         and votes; put it back, or replace this member, or restore a backup"
    )]
    SegmentMissing {
        /// Its file name.
        name: String,
    },
    /// The directory belongs to another program.
    #[error("the directory belongs to another program, which uses {name:?}; use another directory")]
    Foreign {
        /// A file name that only the other program uses.
        name: String,
    },
    /// The log has a format version that this program does not know.
    #[error(
        "unsupported WAL format {found}, this version of jangada supports {FORMAT_VERSION}; \
         run the version that wrote it{}",
        if *found < FORMAT_VERSION { MIGRATION } else { "" }
    )]
    Format {
        /// The format version.
        found: u32,
    },
    /// An entry of a type that this version does not know. Such entries are never skipped.
    #[error(
        "entry {index} has type {kind} or a version that this version of jangada does not \
         support; run the version that wrote it"
    )]
    UnknownEntry {
        /// The entry.
        index: Index,
        /// The number of its type.
        kind: u8,
    },
    /// Entries above the state machine's durable applied index are corrupt. This member has no
    /// other copy of them.
    #[error(
        "the log is corrupt at {lsn}, after entry {after}, and the state machine has applied \
         only entries up to {durable_applied}; nothing was changed: remove this member \
         from the cluster and add it again with an empty directory"
    )]
    Corruption {
        /// The position of the corruption.
        lsn: Lsn,
        /// The last index before the corruption.
        after: Index,
        /// The state machine's durable index.
        durable_applied: Index,
    },
    /// The log has lost entries that the state machine lacks, and no other member has a copy.
    #[error(
        "the log is corrupt at {lsn}, after entry {after}, and this member is the only voter, \
         so no other has a copy of the lost entries; nothing was changed: restore a \
         snapshot into an empty directory"
    )]
    Alone {
        /// The position of the corruption.
        lsn: Lsn,
        /// The last index before the corruption.
        after: Index,
    },
    /// The log begins after entries that the state machine lacks.
    #[error(
        "the log begins after entry {base}, but the state machine has applied only entries up \
         to {durable_applied}; nothing was changed: restore the missing files, or remove \
         this member from the cluster and add it again with an empty directory"
    )]
    Missing {
        /// The entry before the log's first.
        base: Index,
        /// The state machine's durable index.
        durable_applied: Index,
    },
    /// The directory contains segments of different logs.
    #[error(
        "the directory mixes two logs: cluster {:x} member {:x} incarnation {:x} group {}, and, in \
         {}, cluster {:x} member {:x} incarnation {:x} group {}; remove the wrong files",
        .expected.cluster,
        .expected.member,
        .expected.incarnation,
        .expected.group,
        crate::layout::segment_name(.lsn.segment),
        .found.cluster,
        .found.member,
        .found.incarnation,
        .found.group
    )]
    AnotherIdentity {
        /// The oldest segment's.
        expected: Identity,
        /// The other one's.
        found: Identity,
        /// The other segment.
        lsn: Lsn,
    },
    /// There is no space for the segment that opening a log starts.
    #[error("no space left to open the log; free disk space")]
    Full,
    /// The disk failed.
    #[error("WAL disk failed ({0})")]
    Io(#[source] io::Error),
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

/// How the data of an older log gets into this version.
const MIGRATION: &str = "; to migrate, save a snapshot with that version, and restore it with this \
                         one into a new directory; for the server, 'jangada snapshot restore FILE \
                         --bump-revision=0' keeps all revisions and the history";
