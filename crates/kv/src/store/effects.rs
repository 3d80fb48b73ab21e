//! Batches: what a run of commands has changed, in the engine's format.
//!
//! The engine commits far less often than commands are applied, so their changes wait in batches.
//! Reads and watchers find recent rows there. Small rows share one buffer, so that a put costs one
//! copy and no allocation of its own.
//!
//! Invariants:
//! 1. Rows ascend by revision, within a batch and from batch to batch.
//! 2. A batch names the last log index whose effects it holds, and holds all of them.
//! 3. A batch holds whole revisions: all changes after `since`, up to its last revision.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;

use super::copies::CopiedRow;
use crate::auth::AuthRow;
use crate::data::command::{Alarm, MemberAttributes};
use crate::data::deletions::Deletions;
use crate::data::lease::Lease;
use crate::data::prefix_quota::QuotaChange;
use crate::data::row::{
    ROW_CRC_BYTES, ROW_KEY_BYTES, Revision, RowKey, RowView, checksum, decode_message,
};
use crate::engine::{EngineError, Snapshot};
use crate::index::key_index::{Content, VersionId};

/// Batches are joined up to this size, so that a single client does not leave many tiny buffers.
/// The limit is small, because a batch reaches the engine only once its last entry is durable.
const JOIN_BYTES_MAX: usize = 64 << 10;

/// From this length on, a value's row has its own allocation. Buffers of up to megabytes would be
/// copied as they grow, and would not fit between the keys in the heap.
const LARGE_VALUE_BYTES: usize = 1 << 10;

/// The most that a batch keeps of replaced versions. They count towards the engine's lag, so with
/// all those of a large deletion a watcher would delay the writes. Watchers look up the others.
const REPLACED_BYTES_MAX: usize = 4 << 20;

/// A change of anything but a row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MetadataChange {
    Member(MemberAttributes),
    /// The attributes of the member with this ID were removed.
    MemberRemoved(u64),
    Raised(Alarm),
    Cleared(Alarm),
    /// A compaction up to this revision was requested.
    Compacted(i64),
    /// A lease was granted or has changed.
    Lease(Lease),
    LeaseGone(i64),
    Auth(AuthRow),
    Lineage(Bytes),
}

/// The effects of consecutive log entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Batch {
    /// The last log index covered.
    pub(crate) applied: u64,
    /// The member's applied state as of that index.
    pub(crate) record: Bytes,
    /// The store's revision as of that index.
    pub(crate) revision: i64,
    /// Its key hash as of that index.
    pub(crate) key_hash: u64,
    /// Its summary of deletions as of that index.
    pub(crate) deletions: Deletions,
    /// The store's revision before the batch.
    pub(crate) since: i64,
    /// The small rows, sealed, one after the other.
    rows: Vec<u8>,
    /// The large rows, each with its position in the batch. They take no bytes of `rows`.
    large_rows: Vec<(usize, Bytes)>,
    /// The rows without a value of their own, by revision. They take no bytes of `rows`, either.
    copies: Vec<Arc<CopiedRow>>,
    /// The length of the large rows and of the copies, as the engine will store them.
    large_bytes: usize,
    /// One for each row, of whichever kind.
    entries: Vec<Entry>,
    pub(crate) metadata_changes: Vec<MetadataChange>,
    /// The memory of the users and roles among those changes.
    auth_bytes: usize,
    /// These come with nearly every row, and so are kept apart from the larger changes.
    pub(crate) quota_changes: Vec<QuotaChange>,
    /// The versions that the rows have replaced. Kept only while a watcher wants previous values.
    replaced: Vec<Replaced>,
    replaced_bytes: usize,
}

/// A row of a batch.
#[derive(Clone, Copy)]
pub(crate) enum Row<'a> {
    /// The message and its checksum.
    Sealed(&'a [u8]),
    Copy(&'a CopiedRow),
}

impl<'a> Row<'a> {
    pub(crate) fn key(self) -> &'a [u8] {
        match self {
            Row::Sealed(sealed) => decode_sealed(sealed).key,
            Row::Copy(copy) => &copy.key,
        }
    }

    pub(crate) fn checksum(self) -> u32 {
        match self {
            Row::Sealed(sealed) => checksum(sealed),
            Row::Copy(copy) => copy.checksum,
        }
    }

    pub(crate) fn sealed_bytes(self) -> usize {
        match self {
            Row::Sealed(sealed) => sealed.len(),
            Row::Copy(copy) => copy.sealed_bytes,
        }
    }

    /// The message and its checksum. A copy needs a `snapshot` of the store's history, and may
    /// wait for the disk.
    pub(crate) fn read(
        self,
        snapshot: Option<&dyn Snapshot>,
    ) -> Result<Cow<'a, [u8]>, EngineError> {
        match self {
            Row::Sealed(sealed) => Ok(Cow::Borrowed(sealed)),
            Row::Copy(copy) => copy
                .read(snapshot.expect("effects: a copy is read with a snapshot"))
                .map(Cow::Owned),
        }
    }
}

fn decode_sealed(sealed: &[u8]) -> RowView<'_> {
    let message = &sealed[..sealed.len() - ROW_CRC_BYTES];
    decode_message(message).expect("effects: a row is what it was encoded as")
}

/// The version that a row has replaced.
#[derive(Clone, Debug)]
pub(crate) struct Replaced {
    /// The row's position in its batch.
    pub(crate) at: usize,
    /// The mod revision of the replaced version.
    pub(crate) revision: i64,
    pub(crate) content: Content,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    version_id: VersionId,
    /// The offset in `rows` after this row. A large row or a copy ends where its predecessor does.
    end: usize,
}

impl Batch {
    /// An empty batch with room for as many rows, so that its buffer need not grow.
    pub(crate) fn empty_of_same_size(&self) -> Batch {
        let capacity = self.rows.len().next_power_of_two().min(2 * JOIN_BYTES_MAX);
        Batch { rows: Vec::with_capacity(capacity), ..Batch::default() }
    }

    /// Adds a row. Returns its checksum, and the bytes that it counts towards the quota.
    pub(crate) fn push(&mut self, version_id: VersionId, row: &RowView<'_>) -> (u32, u64) {
        if let Some(last) = self.entries.last() {
            assert!(last.version_id.revision < version_id.revision, "effects invariant 1");
        }
        let start = self.sealed_bytes();
        let row_key = RowKey::new(version_id.revision, version_id.tombstone);
        let crc = if row.value.len() < LARGE_VALUE_BYTES {
            row.encode_sealed(&row_key, &mut self.rows)
        } else {
            let mut sealed = Vec::with_capacity(row.encoded_bytes() + ROW_CRC_BYTES);
            let crc = row.encode_sealed(&row_key, &mut sealed);
            self.large_bytes += sealed.len();
            self.large_rows.push((self.entries.len(), sealed.into()));
            crc
        };
        self.entries.push(Entry { version_id, end: self.rows.len() });
        let message = self.sealed_bytes() - start - ROW_CRC_BYTES;
        (crc, (row_key.as_bytes().len() + message) as u64)
    }

    pub(crate) fn push_auth(&mut self, row: AuthRow) {
        self.auth_bytes += row.footprint() as usize;
        self.metadata_changes.push(MetadataChange::Auth(row));
    }

    /// Replaces the last row with a copy of the row at `source`.
    pub(crate) fn drop_last_value(&mut self, source: Revision) -> Arc<CopiedRow> {
        let at = self.entries.len() - 1;
        let (_, Row::Sealed(sealed)) = self.row(at) else {
            unreachable!("effects: a row loses its value once");
        };
        let row = decode_sealed(sealed);
        let copy = Arc::new(CopiedRow {
            revision: self.entries[at].version_id.revision,
            key: Bytes::copy_from_slice(row.key),
            content: Content::of(&RowView { value: &[], ..row }),
            source,
            checksum: checksum(sealed),
            sealed_bytes: sealed.len(),
        });
        if self.large_rows.pop_if(|(position, _)| *position == at).is_none() {
            self.rows.truncate(self.rows.len() - copy.sealed_bytes);
            self.entries[at].end = self.rows.len();
            self.large_bytes += copy.sealed_bytes;
        }
        self.copies.push(Arc::clone(&copy));
        copy
    }

    /// Whether reading its rows may need the disk.
    pub(crate) fn has_copies(&self) -> bool {
        !self.copies.is_empty()
    }

    fn sealed_bytes(&self) -> usize {
        self.rows.len() + self.large_bytes
    }

    /// The bytes that the batch counts in the engine's queue. The record is left out, because it
    /// may shrink, and joining must not make a batch smaller.
    pub(crate) fn bytes(&self) -> usize {
        self.sealed_bytes()
            + self.entries.len() * size_of::<Entry>()
            + self.metadata_changes.len() * size_of::<MetadataChange>()
            + self.auth_bytes
            + self.quota_changes.len() * size_of::<QuotaChange>()
            + self.replaced_bytes
    }

    /// About what its rows add to the store's size.
    pub(crate) fn row_bytes(&self) -> u64 {
        (self.sealed_bytes() + self.entries.len() * (ROW_KEY_BYTES - ROW_CRC_BYTES)) as u64
    }

    /// Keeps the version that the last row has replaced, if there is room.
    pub(crate) fn keep_replaced(&mut self, revision: i64, content: Content) {
        if self.replaced_bytes >= REPLACED_BYTES_MAX {
            return;
        }
        let at = self.entries.len().checked_sub(1).expect("effects: a row was added");
        self.replaced_bytes += content.value.len() + size_of::<Replaced>();
        self.replaced.push(Replaced { at, revision, content });
    }

    /// The version that the row at `revision` has replaced, if it was kept.
    pub(crate) fn replaced_by(&self, revision: Revision) -> Option<&Replaced> {
        let replacing = |kept: &Replaced| self.version_id(kept.at).revision;
        self.replaced.binary_search_by_key(&revision, replacing).ok().map(|at| &self.replaced[at])
    }

    /// The position of the first row after the main revision `revision`.
    pub(crate) fn position_after(&self, revision: i64) -> usize {
        self.entries.partition_point(|entry| entry.version_id.revision.main <= revision)
    }

    pub(crate) fn version_id(&self, at: usize) -> VersionId {
        self.entries[at].version_id
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn row(&self, at: usize) -> (RowKey, Row<'_>) {
        let start = if at == 0 { 0 } else { self.entries[at - 1].end };
        let Entry { version_id: VersionId { revision, tombstone }, end } = self.entries[at];
        let row = if start < end {
            Row::Sealed(&self.rows[start..end])
        } else if let Ok(copy) = self.copies.binary_search_by_key(&revision, |copy| copy.revision) {
            Row::Copy(&self.copies[copy])
        } else {
            Row::Sealed(
                &self.large_rows[self.large_rows.partition_point(|(position, _)| *position < at)].1,
            )
        };
        (RowKey::new(revision, tombstone), row)
    }

    /// The last change in the batch or, without rows, the end of the store's revision.
    pub(crate) fn end(&self) -> Revision {
        let end = Revision { main: self.revision, sub: u32::MAX };
        self.entries.last().map_or(end, |entry| entry.version_id.revision)
    }

    /// The row at `revision`, if the batch holds it with its value.
    pub(crate) fn whole_row(&self, revision: Revision) -> Option<RowView<'_>> {
        let at =
            self.entries.binary_search_by_key(&revision, |entry| entry.version_id.revision).ok()?;
        match self.row(at).1 {
            Row::Sealed(sealed) => Some(decode_sealed(sealed)),
            Row::Copy(_) => None,
        }
    }

    /// Like [`Batch::whole_row`]. A large value is shared with the batch instead of being copied.
    pub(crate) fn content(&self, revision: Revision) -> Option<Content> {
        let row = self.whole_row(revision)?;
        Some(match self.large_row(revision) {
            Some(sealed) => {
                let value = sealed.slice_ref(row.value);
                Content { create: row.create, version: row.version, value, lease: row.lease }
            }
            None => Content::of(&row),
        })
    }

    /// The sealed row of a change, if it has a buffer of its own, which a reader may share.
    pub(crate) fn large_row(&self, revision: Revision) -> Option<&Bytes> {
        let of_row = |(at, _): &(usize, Bytes)| self.version_id(*at).revision;
        let large = self.large_rows.binary_search_by_key(&revision, of_row).ok()?;
        Some(&self.large_rows[large].1)
    }

    pub(crate) fn has_room_for(&self, next: &Batch) -> bool {
        self.bytes() + next.bytes() <= JOIN_BYTES_MAX
    }

    /// Appends the following batch, and empties it.
    pub(crate) fn join(&mut self, next: &mut Batch) {
        assert!(self.applied <= next.applied, "effects invariant 2");
        assert!(self.revision == next.since, "effects invariant 3");
        let (offset, count) = (self.rows.len(), self.entries.len());
        self.replaced
            .extend(next.replaced.drain(..).map(|kept| Replaced { at: kept.at + count, ..kept }));
        self.replaced_bytes += std::mem::take(&mut next.replaced_bytes);
        self.rows.append(&mut next.rows);
        self.large_rows.extend(next.large_rows.drain(..).map(|(at, row)| (at + count, row)));
        self.copies.append(&mut next.copies);
        self.large_bytes += std::mem::take(&mut next.large_bytes);
        self.entries
            .extend(next.entries.drain(..).map(|entry| Entry { end: entry.end + offset, ..entry }));
        self.metadata_changes.append(&mut next.metadata_changes);
        self.auth_bytes += std::mem::take(&mut next.auth_bytes);
        self.quota_changes.append(&mut next.quota_changes);
        self.applied = next.applied;
        self.revision = next.revision;
        self.key_hash = next.key_hash;
        self.deletions = std::mem::take(&mut next.deletions);
        self.record = std::mem::take(&mut next.record);
    }

    /// The changed leases by ID, in order; `None` for a lease that has ended.
    pub(crate) fn leases(&self) -> Vec<(i64, Option<Lease>)> {
        let leases = self.metadata_changes.iter().filter_map(|change| match change {
            MetadataChange::Lease(lease) => Some((lease.uid.id, Some(*lease))),
            MetadataChange::LeaseGone(id) => Some((*id, None)),
            _ => None,
        });
        leases.collect()
    }

    /// The last compaction in the batch.
    pub(crate) fn compacted(&self) -> Option<i64> {
        self.metadata_changes.iter().rev().find_map(|change| match change {
            MetadataChange::Compacted(revision) => Some(*revision),
            _ => None,
        })
    }

    /// Empties the batch, and keeps its buffers.
    pub(crate) fn clear(&mut self) {
        self.rows.clear();
        self.large_rows.clear();
        self.copies.clear();
        self.large_bytes = 0;
        self.entries.clear();
        self.metadata_changes.clear();
        self.auth_bytes = 0;
        self.quota_changes.clear();
        self.replaced.clear();
        self.replaced_bytes = 0;
    }
}

impl Content {
    pub(crate) fn of(row: &RowView<'_>) -> Content {
        Content {
            create: row.create,
            version: row.version,
            value: Bytes::copy_from_slice(row.value),
            lease: row.lease,
        }
    }
}
