//! The status of a snapshot file, as `etcdctl` shows it.

use std::path::Path;

use jangada_api::etcd_file::buckets::{KEY, revision_of};
use jangada_bolt::{Item, WalkError};

use super::file::{Check, SnapshotFile, SnapshotFileError};

/// The status of a snapshot file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SnapshotStatus {
    /// CRC-32C over all buckets.
    pub hash: u32,
    /// The main revision of the last row.
    pub revision: i64,
    /// The number of entries in all buckets.
    pub total_keys: u64,
    /// The size of all pages, in bytes.
    pub total_bytes: u64,
}

/// Reads a snapshot file, and verifies its checksum if it has one.
///
/// # Errors
/// The file cannot be read, or is corrupted.
pub fn status(path: &Path) -> Result<SnapshotStatus, SnapshotFileError> {
    // Each reads the whole file. A wrong checksum explains any error of the walk.
    std::thread::scope(|scope| {
        let verified = scope.spawn(|| SnapshotFile::open(path, Check::IfThere));
        let status = SnapshotFile::open(path, Check::Never).and_then(|file| walk(&file));
        verified.join().expect("a checksum does not panic").and(status)
    })
}

fn walk(file: &SnapshotFile) -> Result<SnapshotStatus, SnapshotFileError> {
    let reader = file.reader()?;
    let mut status = SnapshotStatus { total_bytes: reader.bytes(), ..SnapshotStatus::default() };
    let mut in_keys = false;
    let walked = reader.walk(&mut |item| {
        match item {
            Item::Bucket(name) => {
                in_keys = name == KEY;
                status.hash = crc32c::crc32c_append(status.hash, name);
            }
            Item::Entry { key, value } => {
                status.hash = crc32c::crc32c_append(status.hash, key);
                status.hash = crc32c::crc32c_append(status.hash, value);
                status.total_keys += 1;
                if in_keys {
                    let revision = revision_of(key).ok_or_else(|| SnapshotFileError::Entry {
                        bucket: "key",
                        problem: "a row's key is no revision".to_owned(),
                    })?;
                    status.revision = revision;
                }
            }
        }
        Ok(())
    });
    match walked {
        Ok(()) => Ok(status),
        Err(WalkError::Read(error)) => Err(error.into()),
        Err(WalkError::Visit(error)) => Err(error),
    }
}
