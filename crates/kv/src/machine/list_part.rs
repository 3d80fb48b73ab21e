//! Parts of a list, whose values stay in the value log until they are sent.
//!
//! A list can be far larger than the memory. A part holds only the locations of its large values,
//! so the length of the response is known before any of them is read.
//!
//! Invariants:
//! 1. A part's length is known before it is read.
//! 2. A part stays readable whatever happens to the store: it keeps its segments open.

use bytes::Bytes;

use super::read_handle::ReadHandle;
use crate::data::api::{KeyValue, KvError};
use crate::data::row::{RowView, put_varint, varint_bytes};
use crate::engine::EngineError;
use crate::engine::value_log::{DiskAccess, StoredRow};
use crate::store::range::{ListedRow, SLICE_BYTES};

/// The low bits of the tag of a protobuf field that holds a message.
const LENGTH_DELIMITED: u8 = 2;

/// Fields up to this number have a tag of one byte, as a part's length assumes.
const FIELD_MAX: u8 = 15;

/// Consecutive keys of a list. It keeps removed files from being freed, so drop it within minutes.
#[derive(Default)]
pub struct ListPart {
    rows: Vec<ListedRow>,
    encoded_bytes: usize,
    /// The bytes of the messages that are still in the value log.
    stored_bytes: usize,
    /// The bytes of the values that it shares with the value cache.
    shared_bytes: usize,
}

impl std::fmt::Debug for ListPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ListPart").field("rows", &self.rows.len()).finish_non_exhaustive()
    }
}

impl From<Vec<KeyValue>> for ListPart {
    fn from(kvs: Vec<KeyValue>) -> ListPart {
        let mut part = ListPart { rows: Vec::with_capacity(kvs.len()), ..ListPart::default() };
        kvs.into_iter().for_each(|kv| part.push(ListedRow::Loaded(kv)));
        part
    }
}

impl ListPart {
    /// Appends the rows of a slice to `parts`. A slice does not know the lengths of older versions,
    /// so it may need several parts.
    pub(crate) fn split(rows: Vec<ListedRow>, parts: &mut Vec<ListPart>) {
        let mut rows = rows.into_iter().peekable();
        while rows.peek().is_some() {
            let mut part = ListPart::default();
            while let Some(row) = rows.next_if(|_| part.encoded_bytes < 2 * SLICE_BYTES) {
                part.push(row);
            }
            parts.push(part);
        }
    }

    fn push(&mut self, mut row: ListedRow) {
        let bytes = match &mut row {
            ListedRow::Loaded(kv) => {
                // A key that is shared with another value would keep that in memory, uncounted.
                if kv.value.is_empty() || kv.key.as_ptr_range().end != kv.value.as_ptr() {
                    kv.key = Bytes::copy_from_slice(&kv.key);
                }
                if !kv.value.is_unique() {
                    self.shared_bytes += kv.value.len();
                }
                view(kv).encoded_bytes()
            }
            ListedRow::Stored(stored) => {
                self.stored_bytes += stored.row.message_bytes();
                stored.row.message_bytes()
            }
        };
        self.encoded_bytes += 1 + varint_bytes(bytes as u64) + bytes;
        self.rows.push(row);
    }

    /// The length of [`ListPart::encode`]'s result.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        self.encoded_bytes
    }

    /// About the memory that it holds until it is encoded.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.encoded_bytes - self.stored_bytes + self.rows.capacity() * size_of::<ListedRow>()
    }

    /// Like [`ListPart::memory_bytes`], without the values that are in memory anyway.
    #[must_use]
    pub fn added_memory_bytes(&self) -> usize {
        self.memory_bytes() - self.shared_bytes
    }

    /// Whether [`ListPart::encode`] may wait for the disk.
    #[must_use]
    pub fn needs_disk(&self) -> bool {
        self.stored_bytes > 0
    }

    /// Encodes the keys as the repeated protobuf field number `field`, such as `kvs` of etcd's
    /// `RangeResponse`.
    ///
    /// # Errors
    /// [`KvError::Corrupt`], only if it [needs the disk](ListPart::needs_disk).
    ///
    /// # Panics
    /// If `field` is above 15.
    pub fn encode(self, field: u8, reader: &ReadHandle) -> Result<Bytes, KvError> {
        self.encode_with(field, DiskAccess::Allowed).map_err(|error| reader.fail(error))
    }

    /// Like [`ListPart::encode`], but `None` if it would wait for the disk, or fail.
    ///
    /// # Panics
    /// If `field` is above 15.
    #[must_use]
    pub fn encode_in_memory(&self, field: u8) -> Option<Bytes> {
        self.encode_with(field, DiskAccess::Forbidden).ok()
    }

    fn encode_with(&self, field: u8, access: DiskAccess) -> Result<Bytes, EngineError> {
        assert!(field <= FIELD_MAX, "list part invariant 1");
        // A stored row's checksum briefly follows its message.
        let mut buffer = Vec::with_capacity(self.encoded_bytes + size_of::<u32>());
        let (mut read, mut values) = (Vec::new(), Vec::new());
        for row in &self.rows {
            buffer.push(field << 3 | LENGTH_DELIMITED);
            match row {
                ListedRow::Loaded(kv) => {
                    let row = view(kv);
                    put_varint(&mut buffer, row.encoded_bytes() as u64);
                    row.encode(&mut buffer);
                }
                ListedRow::Stored(stored) => {
                    put_varint(&mut buffer, stored.row.message_bytes() as u64);
                    read.push((&stored.row, buffer.len()));
                    values.push((stored, buffer.len()));
                    buffer.resize(buffer.len() + stored.row.message_bytes(), 0);
                }
            }
        }
        StoredRow::read_messages(&mut read, &mut buffer, access)?;
        assert!(buffer.len() == self.encoded_bytes, "list part invariant 1");
        for (stored, offset) in values {
            stored.offer(&buffer[offset..][..stored.row.message_bytes()], access);
        }
        Ok(buffer.into())
    }
}

fn view(kv: &KeyValue) -> RowView<'_> {
    let KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
    let (create, main) = (*create_revision, *mod_revision);
    RowView { key, create, main, version: *version, value, lease: *lease }
}
