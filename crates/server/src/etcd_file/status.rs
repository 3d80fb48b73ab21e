//! The status of a snapshot file, as `etcdctl` shows it.

use std::collections::HashSet;
use std::path::Path;

use jangada_etcd::bolt::{Item, WalkError};
use jangada_etcd::etcd_file::buckets::{
    CONSISTENT_INDEX, KEY, LINEAGE, META, SCHEDULED, STORAGE_VERSION, revision_of,
};
use jangada_etcd::proto::mvccpb::KeyValue;
use jangada_ops::backup::Lineage;
use prost::Message;

use super::file::{Check, SnapshotFile, SnapshotFileError};

/// The status of a snapshot file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SnapshotStatus {
    /// CRC-32C over the names and entries of all buckets.
    pub hash: u32,
    /// The main revision of the last row.
    pub revision: i64,
    /// The number of entries in all buckets, including every version of a key.
    pub total_keys: u64,
    /// The size of all pages, in bytes.
    pub total_bytes: u64,
    /// The version of the file's schema; empty before etcd 3.6.
    pub storage_version: String,
    /// The compacted revision, which is the store's if it is above that of the last row; or 0.
    pub compacted: i64,
    /// The log index of the state.
    pub index: u64,
    /// What its cluster remembered of its backups.
    pub lineage: Lineage,
}

/// Reads a snapshot file, and verifies its checksum if it has one.
///
/// # Errors
/// The file cannot be read, or is corrupted.
pub fn status(path: &Path) -> Result<SnapshotStatus, SnapshotFileError> {
    // The checksum and the walk each read the whole file, so they run in parallel. A wrong checksum
    // is reported first, because it explains any error of the walk.
    std::thread::scope(|scope| {
        let verified = scope.spawn(|| SnapshotFile::open(path, Check::IfThere));
        let status = SnapshotFile::open(path, Check::Never).and_then(|file| walk(&file));
        verified.join().expect("a checksum does not panic").and(status)
    })
}

/// Counts the keys that exist at the snapshot's revision. Holds all of them in memory meanwhile.
///
/// # Errors
/// The file cannot be read, or is corrupted.
pub fn count_existing_keys(path: &Path) -> Result<usize, SnapshotFileError> {
    /// The key of a row is two revisions with a separator. That of a deletion has one more byte.
    const DELETION_KEY_BYTES: usize = 18;
    let file = SnapshotFile::open(path, Check::Never)?;
    let (mut existing, mut in_keys) = (HashSet::new(), false);
    let walked = file.reader()?.walk(&mut |item| {
        match item {
            Item::Bucket(name) => in_keys = name == KEY,
            Item::Entry { key: row_key, value } if in_keys => {
                let row = KeyValue::decode(value).map_err(|error| SnapshotFileError::Entry {
                    bucket: "key",
                    problem: error.to_string(),
                })?;
                if row_key.len() == DELETION_KEY_BYTES {
                    existing.remove(&row.key);
                } else {
                    existing.insert(row.key);
                }
            }
            Item::Entry { .. } => {}
        }
        Ok(())
    });
    walked.map(|()| existing.len()).map_err(walk_error)
}

fn walk_error(error: WalkError<SnapshotFileError>) -> SnapshotFileError {
    match error {
        WalkError::Read(error) => error.into(),
        WalkError::Visit(error) => error,
    }
}

fn walk(file: &SnapshotFile) -> Result<SnapshotStatus, SnapshotFileError> {
    let reader = file.reader()?;
    let mut status = SnapshotStatus { total_bytes: reader.bytes(), ..SnapshotStatus::default() };
    let (mut in_keys, mut in_meta) = (false, false);
    let walked = reader.walk(&mut |item| {
        match item {
            Item::Bucket(name) => {
                (in_keys, in_meta) = (name == KEY, name == META);
                status.hash = crc32c::crc32c_append(status.hash, name);
            }
            Item::Entry { key, value } => {
                status.hash = crc32c::crc32c_append(status.hash, key);
                status.hash = crc32c::crc32c_append(status.hash, value);
                status.total_keys += 1;
                match key {
                    _ if !in_meta => {}
                    STORAGE_VERSION => {
                        status.storage_version = String::from_utf8_lossy(value).into()
                    }
                    SCHEDULED => status.compacted = revision_of(value).unwrap_or(0),
                    CONSISTENT_INDEX => {
                        status.index = value.try_into().map_or(0, u64::from_be_bytes)
                    }
                    LINEAGE => status.lineage = Lineage::decode(value)?,
                    _ => {}
                }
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
    walked.map(|()| status).map_err(walk_error)
}
