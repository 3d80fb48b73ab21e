//! A snapshot file on disk: its content, followed by a checksum.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use jangada_etcd::bolt::{ReadError, Reader, Source};
use jangada_etcd::etcd_file::MalformedEntry;
use jangada_kv::ImportError;
use ring::digest::{Context, SHA256};

/// The size of the checksum, a SHA-256 digest.
const SUM_BYTES: u64 = 32;

/// The content's length is a multiple of this, so the file's length shows whether a checksum
/// follows.
const SECTOR_BYTES: u64 = 512;

/// How much is read at a time for the checksum.
const READ_BYTES: usize = 1 << 20;

/// Why a snapshot file cannot be read or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotFileError {
    /// The file cannot be opened or read.
    #[error("{}: {error}", .path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        #[source]
        error: io::Error,
    },
    /// The file has no checksum.
    #[error(
        "{} has no checksum after its content: it was cut short, or 'snapshot save' did not \
         make it; take a complete copy, or, for the database file of a data directory, use \
         --skip-hash-check",
        .0.display()
    )]
    NoChecksum(PathBuf),
    /// The checksum does not match the content.
    #[error(
        "the checksum of {} is not that of its content: it is corrupt; take another copy",
        .0.display()
    )]
    Checksum(PathBuf),
    /// The file is corrupted, or not a bbolt database.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// An entry is malformed.
    #[error("the snapshot's bucket '{bucket}' cannot be understood: {problem}")]
    Entry {
        /// The bucket.
        bucket: &'static str,
        /// What is wrong.
        problem: String,
    },
    /// The new store cannot be written, or a row is malformed.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// etcd's log may have writes that this database lacks.
    #[error(
        "this etcd's database may lack acknowledged writes: {0}; start etcd again, stop all \
         members with SIGTERM, and take the database with the highest revision; to accept the \
         loss, restore a copy of the file from another directory"
    )]
    Incomplete(String),
    /// The target directory is not empty.
    #[error("{} is not empty; name a directory that does not exist yet", .0.display())]
    NotEmpty(PathBuf),
    /// The flags are invalid.
    #[error(transparent)]
    Config(crate::config::ConfigError),
    /// The log cannot be created.
    #[error("the log cannot be made: {0}")]
    Log(String),
}

impl From<MalformedEntry> for SnapshotFileError {
    fn from(MalformedEntry { bucket, problem }: MalformedEntry) -> SnapshotFileError {
        SnapshotFileError::Entry { bucket, problem }
    }
}

impl From<jangada_ops::backup::UnknownLineage> for SnapshotFileError {
    fn from(error: jangada_ops::backup::UnknownLineage) -> SnapshotFileError {
        SnapshotFileError::Entry { bucket: "meta", problem: error.to_string() }
    }
}

/// How to treat a file's checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Check {
    /// Fail without a valid checksum.
    Always,
    /// Verify the checksum if there is one.
    IfThere,
    /// Do not verify it.
    Never,
}

/// An open snapshot file.
pub(crate) struct SnapshotFile {
    file: File,
    /// The content's length in bytes, without the checksum.
    length: u64,
}

impl SnapshotFile {
    pub(crate) fn open(path: &Path, check: Check) -> Result<SnapshotFile, SnapshotFileError> {
        let io = |error| SnapshotFileError::Io { path: path.to_owned(), error };
        let file = File::open(path).map_err(io)?;
        let whole = file.metadata().map_err(io)?.len();
        let has_sum = whole % SECTOR_BYTES == SUM_BYTES;
        let length = if has_sum { whole - SUM_BYTES } else { whole };
        match (check, has_sum) {
            (Check::Always, false) => return Err(SnapshotFileError::NoChecksum(path.to_owned())),
            // A database without a checksum consists of whole pages.
            (Check::IfThere, false)
                if whole % SECTOR_BYTES != 0 && Reader::open(&file, whole).is_ok() =>
            {
                return Err(SnapshotFileError::NoChecksum(path.to_owned()));
            }
            (Check::Always | Check::IfThere, true) => {
                let mut noted = [0; SUM_BYTES as usize];
                file.read_at(length, &mut noted).map_err(io)?;
                if sum(&file, length).map_err(io)? != noted {
                    return Err(SnapshotFileError::Checksum(path.to_owned()));
                }
            }
            (Check::IfThere, false) | (Check::Never, _) => {}
        }
        Ok(SnapshotFile { file, length })
    }

    pub(crate) fn reader(&self) -> Result<Reader<'_, File>, SnapshotFileError> {
        Ok(Reader::open(&self.file, self.length)?)
    }
}

/// Whether the file begins as a bbolt database does, even a corrupted one.
pub(crate) fn is_database(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| jangada_etcd::bolt::has_magic(&file))
}

/// SHA-256 over the first `length` bytes.
fn sum(file: &File, length: u64) -> io::Result<[u8; SUM_BYTES as usize]> {
    let mut sum = Context::new(&SHA256);
    let mut bytes = vec![0; READ_BYTES];
    let mut done = 0;
    while done < length {
        let now = usize::try_from(length - done).map_or(READ_BYTES, |left| left.min(READ_BYTES));
        file.read_at(done, &mut bytes[..now])?;
        sum.update(&bytes[..now]);
        done += now as u64;
    }
    Ok(sum.finish().as_ref().try_into().expect("a SHA-256 digest has 32 bytes"))
}
