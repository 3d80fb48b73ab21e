//! Reads the buckets of a snapshot file into a new store.

use jangada_etcd::bolt::{Item, Reader, Source, WalkError};
use jangada_etcd::etcd_file::AuthReader;
use jangada_etcd::etcd_file::buckets::{
    AUTH, CONSISTENT_INDEX, FINISHED, KEY, LEASE, LINEAGE, LeaseRow, META, QUOTAS, ROLES,
    SCHEDULED, USERS, revision_of,
};
use jangada_etcd::proto::jangadapb;
use jangada_kv::{Import, ImportMetadata, QuotaLimits};
use jangada_ops::backup::Lineage;
use prost::Message;

use super::file::SnapshotFileError;

/// Imports the rows, and returns the content of the other buckets, with the old log's applied
/// index. Members and alarms belong to the old cluster, and are skipped.
///
/// # Errors
/// The file is corrupted, or the store cannot be written.
pub fn import_rows(
    reader: &Reader<'_, impl Source + ?Sized>,
    import: &mut Import,
) -> Result<ImportMetadata, SnapshotFileError> {
    let (mut metadata, mut bucket) = (ImportMetadata::default(), Vec::new());
    let (mut auth, mut lineage) = (AuthReader::default(), Lineage::default());
    let walked = reader.walk(&mut |item| {
        match item {
            Item::Bucket(name) => {
                bucket.clear();
                bucket.extend_from_slice(name);
            }
            Item::Entry { key, value } => match bucket.as_slice() {
                KEY => import.row(key, value)?,
                META if key == SCHEDULED || key == FINISHED => {
                    let revision = revision_of(value).filter(|revision| *revision >= 0);
                    let revision = revision.ok_or_else(|| SnapshotFileError::Entry {
                        bucket: "meta",
                        problem: "malformed compact revision".to_owned(),
                    })?;
                    metadata.compacted = metadata.compacted.max(Some(revision).filter(|r| *r > 0));
                }
                META if key == CONSISTENT_INDEX => {
                    metadata.applied = value.try_into().map_or(0, u64::from_be_bytes);
                }
                META if key == LINEAGE => lineage = Lineage::decode(value)?,
                LEASE => metadata.leases.push(lease(key, value)?),
                QUOTAS => metadata.quotas.push((key.to_vec().into(), quota_limits(value)?)),
                AUTH => auth.setting(key, value)?,
                ROLES => auth.role(value)?,
                USERS => auth.user(value)?,
                _ => {}
            },
        }
        Ok(())
    });
    let lineage = lineage.restored_at(metadata.applied).encode().into();
    match walked {
        Ok(()) => Ok(ImportMetadata { auth: auth.finish()?, lineage, ..metadata }),
        Err(WalkError::Read(error)) => Err(error.into()),
        Err(WalkError::Visit(error)) => Err(error),
    }
}

/// Decodes a lease: its ID, its TTL and its remaining TTL in seconds.
fn lease(key: &[u8], value: &[u8]) -> Result<(i64, i64, i64), SnapshotFileError> {
    let bad =
        |problem: &str| SnapshotFileError::Entry { bucket: "lease", problem: problem.to_owned() };
    let LeaseRow { id, ttl, remaining } =
        LeaseRow::decode(value).map_err(|_| bad("malformed lease"))?;
    if key != id.to_be_bytes() {
        return Err(bad("a lease's key is not its ID"));
    }
    Ok((id, ttl, remaining))
}

fn quota_limits(value: &[u8]) -> Result<QuotaLimits, SnapshotFileError> {
    let limits = jangadapb::QuotaLimits::decode(value).map_err(|_| SnapshotFileError::Entry {
        bucket: "jangadaQuotas",
        problem: "malformed quota".to_owned(),
    })?;
    Ok(QuotaLimits { bytes: limits.bytes, keys: limits.keys })
}
