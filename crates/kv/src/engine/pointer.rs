//! What the engine's table holds for a row in the value log (`docs/internals/store-format.md`).
//!
//! A pointer has everything but the value, so a start builds the index without the value log.

use bytes::{Buf, BufMut};

use super::EngineError;
use crate::data::row::{RowError, RowKey, RowView, checksum, decode_message, row_crc, unseal};

/// The first byte of a pointer. No protobuf message starts with it, so it tells a pointer from a
/// row.
const TAG: u8 = 0;

/// The bytes before a pointer's message: the tag, the location, the value's length and the
/// checksum.
const HEAD_BYTES: usize = 25;

/// A row as it lies in a table.
pub(crate) enum Stored<'a> {
    /// The whole row, sealed and not verified yet.
    Row(&'a [u8]),
    Pointer(Pointer<'a>),
}

/// Where a row is in the value log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Location {
    pub(crate) segment: u64,
    pub(crate) offset: u32,
    /// The length of the sealed row.
    pub(crate) bytes: u32,
}

impl Location {
    /// The offset after the row.
    pub(crate) fn end(self) -> u64 {
        u64::from(self.offset) + u64::from(self.bytes)
    }
}

/// Stands in the table for a row that is in the value log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Pointer<'a> {
    pub(crate) location: Location,
    /// The row's checksum. It reveals an intact row that a lost write has left in place.
    pub(crate) checksum: u32,
    pub(crate) value_bytes: u32,
    /// The row without its value.
    pub(crate) row: RowView<'a>,
}

impl<'a> Stored<'a> {
    pub(crate) fn decode(row_key: &[u8], stored: &'a [u8]) -> Result<Stored<'a>, EngineError> {
        if stored.first() != Some(&TAG) {
            return Ok(Stored::Row(stored));
        }
        let pointer = unseal(row_key, stored).and_then(Pointer::decode);
        pointer.map(Stored::Pointer).map_err(|error| EngineError::corrupted_at(row_key, error))
    }

    pub(crate) fn checksum(&self) -> u32 {
        match self {
            Stored::Row(sealed) => checksum(sealed),
            Stored::Pointer(pointer) => pointer.checksum,
        }
    }

    pub(crate) fn sealed_bytes(&self) -> usize {
        match self {
            Stored::Row(sealed) => sealed.len(),
            Stored::Pointer(pointer) => pointer.location.bytes as usize,
        }
    }
}

impl<'a> Pointer<'a> {
    pub(crate) fn to(row: RowView<'a>, checksum: u32, location: Location) -> Pointer<'a> {
        let value_bytes = u32::try_from(row.value.len()).expect("a value is shorter than 4 GiB");
        Pointer { location, checksum, value_bytes, row: RowView { value: &[], ..row } }
    }

    /// Replaces the buffer's contents with the pointer and its own checksum.
    pub(crate) fn encode_sealed(&self, row_key: &RowKey, buffer: &mut Vec<u8>) {
        buffer.clear();
        buffer.put_u8(TAG);
        buffer.put_u64_le(self.location.segment);
        for number in [self.location.offset, self.location.bytes, self.value_bytes, self.checksum] {
            buffer.put_u32_le(number);
        }
        self.row.encode(buffer);
        let crc = row_crc(row_key.as_bytes(), buffer);
        buffer.put_u32_le(crc);
    }

    fn decode(bytes: &'a [u8]) -> Result<Pointer<'a>, RowError> {
        let (mut head, message) = bytes.split_at_checked(HEAD_BYTES).ok_or(RowError::Message)?;
        head.advance(size_of_val(&TAG));
        let segment = head.get_u64_le();
        let offset = head.get_u32_le();
        let bytes = head.get_u32_le();
        let value_bytes = head.get_u32_le();
        let checksum = head.get_u32_le();
        let location = Location { segment, offset, bytes };
        Ok(Pointer { location, checksum, value_bytes, row: decode_message(message)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::row::Revision;

    #[test]
    fn a_pointer_has_the_documented_bytes_and_no_flipped_bit_passes() {
        let row_key = RowKey::new(Revision { main: 5, sub: 0 }, false);
        let row = RowView { key: b"k", create: 2, main: 5, version: 3, value: b"value", lease: 0 };
        let pointer = Pointer::to(row, 0x0d, Location { segment: 7, offset: 8, bytes: 20 });
        let mut stored = Vec::new();
        pointer.encode_sealed(&row_key, &mut stored);
        let head = [0, 7, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 20, 0, 0, 0, 5, 0, 0, 0, 0x0d, 0, 0, 0];
        let message = [0x0a, 1, b'k', 0x10, 2, 0x18, 5, 0x20, 3];
        assert_eq!(unseal(row_key.as_bytes(), &stored), Ok(&[&head[..], &message].concat()[..]));
        let decoded = Stored::decode(row_key.as_bytes(), &stored);
        assert!(matches!(decoded, Ok(Stored::Pointer(found)) if found == pointer));
        for bit in 0..8 * stored.len() {
            let mut flipped = stored.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            match Stored::decode(row_key.as_bytes(), &flipped) {
                Ok(Stored::Pointer(_)) => panic!("bit {bit} passes"),
                Ok(Stored::Row(sealed)) => assert!(unseal(row_key.as_bytes(), sealed).is_err()),
                Err(error) => assert!(error.is_corruption()),
            }
        }
    }
}
