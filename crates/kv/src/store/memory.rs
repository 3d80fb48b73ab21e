//! The rows of a store without an engine, rebuilt from its index for snapshots, hashes and
//! watchers.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Store;
use crate::data::row::{Revision, RowKey};
use crate::index::key_index::{Content, VersionId};

pub(crate) struct MemoryRow {
    pub(crate) version_id: VersionId,
    pub(crate) key: Bytes,
    pub(crate) content: Content,
}

impl MemoryRow {
    /// Replaces the buffer's contents with the sealed row, and returns the row's key.
    pub(crate) fn seal(&self, sealed: &mut Vec<u8>) -> RowKey {
        let row_key = RowKey::new(self.version_id.revision, self.version_id.tombstone);
        sealed.clear();
        self.content.row(&self.key, self.version_id).encode_sealed(&row_key, sealed);
        row_key
    }
}

impl Store {
    /// All rows in revision order. `contents` holds the superseded versions.
    pub(crate) fn memory_rows(&self, contents: &BTreeMap<Revision, Content>) -> Vec<MemoryRow> {
        let mut rows = Vec::new();
        for record in self.keys().iter() {
            let newest = record.newest();
            for version_id in record.version_ids() {
                let content = if version_id == newest {
                    record.content()
                } else {
                    contents.get(&version_id.revision).cloned().unwrap_or_default()
                };
                rows.push(MemoryRow { version_id, key: record.shared_key(), content });
            }
        }
        rows.sort_unstable_by_key(|row| row.version_id.revision);
        rows
    }
}
