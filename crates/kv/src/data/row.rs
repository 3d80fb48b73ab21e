//! Rows: stored versions of keys (`docs/internals/store-format.md`).
//!
//! A row is etcd's `mvccpb.KeyValue`, followed by a CRC-32C of the row's key and message.
//!
//! Invariants:
//! 1. Row keys sort as their revisions do.
//! 2. A row never changes once written.

use bytes::BufMut;

/// The length of a row's key: the main revision, `_` and the sub-revision, as in etcd. The key of a
/// tombstone has one more byte.
pub(crate) const ROW_KEY_BYTES: usize = 17;

/// The length of the checksum after a row's message. A message with its checksum is called
/// *sealed*.
pub(crate) const ROW_CRC_BYTES: usize = 4;

/// Bounds sub-revisions, so that the index can mark tombstones with this bit.
pub(crate) const SUB_END: u32 = 1 << 31;

/// Identifies a change of one key: the store's revision, and the position within it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Revision {
    /// The store's revision.
    pub main: i64,
    /// The position within that revision, from 0.
    pub sub: u32,
}

impl Revision {
    /// Reads etcd's key of a row: its revision, and whether it is a deletion.
    #[must_use]
    pub fn of_row(row_key: &[u8]) -> Option<(Revision, bool)> {
        RowKey::decode(row_key).ok()
    }

    /// etcd's key of a put with this revision.
    #[must_use]
    pub fn row_key(self) -> Vec<u8> {
        RowKey::new(self, false).as_bytes().to_vec()
    }

    /// What an existing key whose newest version this is adds to the store's
    /// [key hash](crate::Export::key_hash), by an exclusive or.
    #[must_use]
    pub fn key_hash(self) -> u64 {
        let word = self.main.cast_unsigned() ^ u64::from(self.sub.swap_bytes()) << 32;
        let product = u128::from(word) * 0x9e37_79b9_7f4a_7c15;
        (product ^ product >> 64) as u64
    }

    /// Sorts after every change of the revision `main`, and before all later ones.
    pub(crate) const fn end_of(main: i64) -> Revision {
        Revision { main, sub: u32::MAX }
    }
}

/// A row's key in the engine: its revision, and whether it is a deletion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RowKey {
    bytes: [u8; ROW_KEY_BYTES + 1],
    tombstone: bool,
}

/// A row's message, borrowed: `KeyValue` of etcd's API.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RowView<'a> {
    pub(crate) key: &'a [u8],
    /// The key's create revision.
    pub(crate) create: i64,
    /// The key's mod revision; 0 in the row of a deletion.
    pub(crate) main: i64,
    pub(crate) version: i64,
    pub(crate) value: &'a [u8],
    pub(crate) lease: i64,
}

/// Why bytes are not a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum RowError {
    #[error("its key is malformed")]
    Key,
    #[error("its checksum does not match")]
    Checksum,
    #[error("its message is malformed")]
    Message,
}

impl RowKey {
    pub(crate) fn new(revision: Revision, tombstone: bool) -> RowKey {
        let mut bytes = [0; ROW_KEY_BYTES + 1];
        bytes[0..8].copy_from_slice(&revision.main.to_be_bytes());
        bytes[8] = b'_';
        bytes[9..17].copy_from_slice(&u64::from(revision.sub).to_be_bytes());
        bytes[17] = b't';
        RowKey { bytes, tombstone }
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..ROW_KEY_BYTES + usize::from(self.tombstone)]
    }

    /// The bytes by which row keys are sorted. They do not depend on the tombstone mark.
    pub(crate) fn order(&self) -> &[u8; ROW_KEY_BYTES + 1] {
        &self.bytes
    }

    /// Returns the row's revision, and whether it is a tombstone.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(Revision, bool), RowError> {
        let (number, tombstone) = match bytes.len() {
            ROW_KEY_BYTES => (bytes, false),
            18 if bytes[17] == b't' => (&bytes[..ROW_KEY_BYTES], true),
            _ => return Err(RowError::Key),
        };
        let main = i64::from_be_bytes(number[0..8].try_into().expect("eight bytes"));
        let sub = u64::from_be_bytes(number[9..17].try_into().expect("eight bytes"));
        let sub = u32::try_from(sub).map_err(|_| RowError::Key)?;
        if number[8] != b'_' || main < 0 || sub >= SUB_END {
            return Err(RowError::Key);
        }
        Ok((Revision { main, sub }, tombstone))
    }
}

impl RowView<'_> {
    /// Appends the message, omitting zero fields.
    pub fn encode(&self, buffer: &mut Vec<u8>) {
        bytes_field(buffer, 1, self.key);
        number_field(buffer, 2, self.create);
        number_field(buffer, 3, self.main);
        number_field(buffer, 4, self.version);
        bytes_field(buffer, 5, self.value);
        number_field(buffer, 6, self.lease);
    }

    /// Appends the message and its checksum, and returns the checksum.
    pub(crate) fn encode_sealed(&self, row_key: &RowKey, buffer: &mut Vec<u8>) -> u32 {
        let start = buffer.len();
        self.encode(buffer);
        let crc = row_crc(row_key.as_bytes(), &buffer[start..]);
        buffer.put_u32_le(crc);
        crc
    }
}

/// Verifies a sealed row, and returns its message.
pub(crate) fn unseal<'a>(row_key: &[u8], sealed: &'a [u8]) -> Result<&'a [u8], RowError> {
    let length = sealed.len().checked_sub(ROW_CRC_BYTES).ok_or(RowError::Checksum)?;
    let (message, crc) = sealed.split_at(length);
    if row_crc(row_key, message).to_le_bytes() != *crc {
        return Err(RowError::Checksum);
    }
    Ok(message)
}

pub(crate) fn decode_message(mut rest: &[u8]) -> Result<RowView<'_>, RowError> {
    let mut row = RowView::default();
    while !rest.is_empty() {
        let tag = varint(&mut rest)?;
        match tag {
            0x0a => row.key = slice(&mut rest)?,
            0x10 => row.create = varint(&mut rest)? as i64,
            0x18 => row.main = varint(&mut rest)? as i64,
            0x20 => row.version = varint(&mut rest)? as i64,
            0x2a => row.value = slice(&mut rest)?,
            0x30 => row.lease = varint(&mut rest)? as i64,
            _ => return Err(RowError::Message),
        }
    }
    if row.key.is_empty() { Err(RowError::Message) } else { Ok(row) }
}

/// Appends an encoded message and its checksum.
pub(crate) fn seal(row_key: &[u8], message: &[u8], buffer: &mut Vec<u8>) {
    buffer.extend_from_slice(message);
    buffer.put_u32_le(row_crc(row_key, message));
}

/// The checksum that a sealed row claims.
pub(crate) fn checksum(sealed: &[u8]) -> u32 {
    sealed.last_chunk::<ROW_CRC_BYTES>().map_or(0, |crc| u32::from_le_bytes(*crc))
}

/// A row's checksum. It covers the key too, so that a row under the wrong key is noticed.
pub(crate) fn row_crc(row_key: &[u8], message: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(row_key), message)
}

fn bytes_field(buffer: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        buffer.push(number << 3 | 2);
        put_varint(buffer, bytes.len() as u64);
        buffer.extend_from_slice(bytes);
    }
}

fn number_field(buffer: &mut Vec<u8>, number: u8, value: i64) {
    if value != 0 {
        buffer.push(number << 3);
        put_varint(buffer, value as u64);
    }
}

pub(crate) fn put_varint(buffer: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        buffer.push((number as u8) | 0x80);
        number >>= 7;
    }
    buffer.push(number as u8);
}

#[inline]
pub(crate) fn varint(rest: &mut &[u8]) -> Result<u64, RowError> {
    let mut number = 0u64;
    for shift in (0..64).step_by(7) {
        let (&byte, tail) = rest.split_first().ok_or(RowError::Message)?;
        *rest = tail;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(RowError::Message)
}

fn slice<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], RowError> {
    let length = usize::try_from(varint(rest)?).map_err(|_| RowError::Message)?;
    if length > rest.len() {
        return Err(RowError::Message);
    }
    let (bytes, tail) = rest.split_at(length);
    *rest = tail;
    Ok(bytes)
}

impl RowView<'_> {
    /// The length of the message.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        let bytes = |field: &[u8]| match field.len() {
            0 => 0,
            length => 1 + varint_bytes(length as u64) + length,
        };
        let number = |value: i64| match value {
            0 => 0,
            value => 1 + varint_bytes(value as u64),
        };
        let numbers = [self.create, self.main, self.version, self.lease];
        bytes(self.key) + bytes(self.value) + numbers.into_iter().map(number).sum::<usize>()
    }
}

pub(crate) fn varint_bytes(number: u64) -> usize {
    let bits = 64 - (number | 1).leading_zeros() as usize;
    bits.div_ceil(7)
}
