//! Effect batches: what a run of commands has changed, in the engine's format.
//!
//! The rows of a batch share one buffer, so a put costs one copy and no allocation of its own.
//!
//! Invariants:
//! 1. Rows ascend by revision, within a batch and from batch to batch.
//! 2. A batch names the last log index whose effects it holds, and holds all of them.
//! 3. A batch holds whole revisions: all changes after `since`, up to its last revision.

use bytes::Bytes;

use crate::auth::AuthRow;
use crate::data::command::{Alarm, MemberAttributes};
use crate::data::lease::Lease;
use crate::data::row::{ROW_CRC_BYTES, Revision, RowKey, RowView, decode_message};
use crate::index::key_index::{Content, VersionId};

/// Small batches are joined up to this size, so that a single client does not leave many tiny
/// buffers. The limit is small because the engine receives a batch as a whole, and only once the
/// log holds its last entry durably.
const JOIN_BYTES_MAX: usize = 64 << 10;

/// A change other than a row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MetadataChange {
    Member(MemberAttributes),
    /// What a member has published is removed.
    Retracted(u64),
    Raised(Alarm),
    Cleared(Alarm),
    /// A compaction up to this revision was requested.
    Compacted(i64),
    /// A lease was granted or has changed.
    Lease(Lease),
    LeaseGone(i64),
    Auth(AuthRow),
}

/// The effects of consecutive log entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Batch {
    /// The last log index covered.
    pub(crate) applied: u64,
    /// The node's record as of that index.
    pub(crate) record: Bytes,
    /// The store's revision as of that index.
    pub(crate) revision: i64,
    /// The store's revision before the batch.
    pub(crate) since: i64,
    rows: Vec<u8>,
    entries: Vec<Entry>,
    pub(crate) metadata_changes: Vec<MetadataChange>,
    /// What the rows have replaced. Kept only while a watcher wants previous values.
    replaced: Vec<Replaced>,
    replaced_bytes: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Replaced {
    /// The row's position in its batch.
    pub(crate) at: usize,
    pub(crate) revision: i64,
    pub(crate) content: Content,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    version_id: VersionId,
    /// One past the row's last byte.
    end: usize,
}

impl Batch {
    /// Adds a row. Returns its checksum, and the bytes that it counts.
    pub(crate) fn push(&mut self, version_id: VersionId, row: &RowView<'_>) -> (u32, u64) {
        if let Some(last) = self.entries.last() {
            assert!(last.version_id.revision < version_id.revision, "effects invariant 1");
        }
        let start = self.rows.len();
        let row_key = RowKey::new(version_id.revision, version_id.tombstone);
        let crc = row.encode_sealed(&row_key, &mut self.rows);
        self.entries.push(Entry { version_id, end: self.rows.len() });
        let message = self.rows.len() - start - ROW_CRC_BYTES;
        (crc, (row_key.as_bytes().len() + message) as u64)
    }

    /// Excludes the node's record, which may shrink: a batch must not get smaller by joining.
    pub(crate) fn bytes(&self) -> usize {
        self.rows.len()
            + self.entries.len() * size_of::<Entry>()
            + self.metadata_changes.len() * size_of::<MetadataChange>()
            + self.replaced_bytes
    }

    /// Keeps what the last row has replaced.
    pub(crate) fn keep_replaced(&mut self, revision: i64, content: Content) {
        let at = self.entries.len().checked_sub(1).expect("effects: a row was added");
        self.replaced_bytes += content.value.len() + size_of::<Replaced>();
        self.replaced.push(Replaced { at, revision, content });
    }

    /// What the rows have replaced, as far as it is kept, in the order of the rows.
    pub(crate) fn replaced(&self) -> &[Replaced] {
        &self.replaced
    }

    pub(crate) fn position_after(&self, revision: i64) -> usize {
        self.entries.partition_point(|entry| entry.version_id.revision.main <= revision)
    }

    pub(crate) fn message(&self, at: usize) -> (VersionId, &[u8]) {
        let (_, sealed) = self.row(at);
        (self.entries[at].version_id, &sealed[..sealed.len() - ROW_CRC_BYTES])
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// A row's key and sealed value.
    pub(crate) fn row(&self, at: usize) -> (RowKey, &[u8]) {
        let start = if at == 0 { 0 } else { self.entries[at - 1].end };
        let Entry { version_id, end } = self.entries[at];
        (RowKey::new(version_id.revision, version_id.tombstone), &self.rows[start..end])
    }

    /// The last revision of the batch. Without rows, it is the store's revision.
    pub(crate) fn end(&self) -> Revision {
        let end = Revision { main: self.revision, sub: u32::MAX };
        self.entries.last().map_or(end, |entry| entry.version_id.revision)
    }

    /// The content of this version, if it is in the batch.
    pub(crate) fn content(&self, revision: Revision) -> Option<Content> {
        let at =
            self.entries.binary_search_by_key(&revision, |entry| entry.version_id.revision).ok()?;
        let (_, sealed) = self.row(at);
        let message = &sealed[..sealed.len() - ROW_CRC_BYTES];
        let row = decode_message(message).expect("effects: a row is what it was encoded as");
        Some(Content::of(&row))
    }

    pub(crate) fn has_room_for(&self, next: &Batch) -> bool {
        self.bytes() + next.bytes() <= JOIN_BYTES_MAX
    }

    /// Appends another batch, and empties it.
    pub(crate) fn join(&mut self, next: &mut Batch) {
        assert!(self.applied <= next.applied, "effects invariant 2");
        assert!(self.revision == next.since, "effects invariant 3");
        let (offset, count) = (self.rows.len(), self.entries.len());
        self.replaced
            .extend(next.replaced.drain(..).map(|kept| Replaced { at: kept.at + count, ..kept }));
        self.replaced_bytes += std::mem::take(&mut next.replaced_bytes);
        self.rows.append(&mut next.rows);
        self.entries
            .extend(next.entries.drain(..).map(|entry| Entry { end: entry.end + offset, ..entry }));
        self.metadata_changes.append(&mut next.metadata_changes);
        self.applied = next.applied;
        self.revision = next.revision;
        self.record = std::mem::take(&mut next.record);
    }

    /// The changed leases, in order; `None` for a lease that has ended.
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

    /// Empties the batch and keeps its buffers.
    pub(crate) fn clear(&mut self) {
        self.rows.clear();
        self.entries.clear();
        self.metadata_changes.clear();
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
