//! The binary format of a batch header.
//!
//! A batch is written as header, entries, and a second copy of the header, the *trailer*. The
//! header has a [section](crate::section) for each group in the batch, which lists each entry's
//! term and checksums. If entries or one copy are corrupted, recovery thus still knows which
//! entries the batch held, and can verify replacements from peers.

use jangada_entry::Entry;

use crate::layout::{Lsn, OFFSET_MAX, SECTOR, put_u32, put_u64, sectors, u32_at, u64_at};
use crate::section::{
    Listed, METADATA_LENGTH_BYTES, SUMMARY_BYTES, Section, Summary, add_metadata,
};

/// The most entries in one batch. Its header lists them twice. The queue that builds up during a
/// sync stays far below this.
pub const BATCH_ENTRIES_MAX: usize = 1 << 18;

/// The most bytes of a batch on disk. Recovery holds one batch in memory.
pub const BATCH_BYTES_MAX: u64 = 256 << 20;

/// The first bytes of a batch header.
const MAGIC: u32 = u32::from_le_bytes(*b"jbat");
/// The size of a header without its sections.
const FIXED_BYTES: usize = 72;
/// The room that an encoder reserves for a section without its list. It suffices for an append.
const SECTION_BYTES: usize = 48;

/// The place of a batch in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Position {
    /// The segment's random number. It tells this segment's batches from old bytes in a reused
    /// file, and from imitations inside a payload.
    pub(crate) salt: u64,
    /// Where the batch is. A header found at another position is ignored.
    pub(crate) lsn: Lsn,
    /// Numbers the batches of a log without gaps.
    pub(crate) sequence: u64,
    /// The CRC of the previous batch.
    pub(crate) previous_crc: u32,
}

/// The sizes from which the layout of a batch follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Sizes {
    /// The bytes of the header, which are also the offset of the first entry in the batch.
    pub(crate) header: u64,
    pub(crate) entries: u64,
}

impl Sizes {
    /// The trailer starts at a sector boundary of the batch, so that no sector contains both header
    /// and trailer.
    pub(crate) fn trailer_at(self) -> u64 {
        sectors(self.header + self.entries)
    }

    /// Includes header, trailer and padding.
    pub(crate) fn batch(self) -> u64 {
        self.trailer_at() + sectors(self.header)
    }
}

/// The header of a batch, which is also its trailer, as it is read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BatchHeader {
    pub(crate) position: Position,
    /// The CRC-32C of this header.
    pub(crate) crc: u32,
    /// Everything before this LSN was durable when the batch was written.
    pub(crate) durable: Lsn,
    pub(crate) sizes: Sizes,
    /// The entries follow the header in the order of their sections.
    pub(crate) sections: Vec<Listed>,
}

impl BatchHeader {
    pub(crate) fn lsn(&self) -> Lsn {
        self.position.lsn
    }

    /// The position of the first entry.
    pub(crate) fn entries_at(&self) -> Lsn {
        self.lsn().plus(self.sizes.header)
    }

    /// The offset of the trailer in the segment's file.
    pub(crate) fn trailer_at(&self) -> u64 {
        self.lsn().offset + self.sizes.trailer_at()
    }

    /// The position of the batch that follows this one in its segment.
    pub(crate) fn next(&self) -> Position {
        Position {
            salt: self.position.salt,
            lsn: self.lsn().plus(self.sizes.batch()),
            sequence: self.position.sequence + 1,
            previous_crc: self.crc,
        }
    }

    pub(crate) fn entries(&self) -> usize {
        self.sections.iter().map(|listed| listed.entries.len()).sum()
    }

    /// The size of the header that starts with `sector`; `None` if none does.
    pub(crate) fn peek(sector: &[u8]) -> Option<usize> {
        if u32_at(sector, 0) != MAGIC {
            return None;
        }
        let length = u32_at(sector, 44) as usize;
        (FIXED_BYTES..=BATCH_BYTES_MAX as usize / 2).contains(&length).then_some(length)
    }

    /// The salt of the header that starts with `sector`, if one does.
    pub(crate) fn salt(sector: &[u8]) -> u64 {
        u64_at(sector, 8)
    }

    /// Decodes a header of the size that [`BatchHeader::peek`] returned; `None` if it is corrupt.
    pub(crate) fn decode(bytes: &[u8]) -> Option<BatchHeader> {
        if bytes.len() < FIXED_BYTES || u32_at(bytes, 4) != header_crc(bytes) {
            return None;
        }
        let mut rest = &bytes[FIXED_BYTES..];
        let mut sections = Vec::new();
        while !rest.is_empty() {
            sections.push(Listed::decode(&mut rest)?);
        }
        let entries = sections.iter().map(Listed::entries_bytes).sum();
        let header = BatchHeader {
            position: Position {
                salt: u64_at(bytes, 8),
                lsn: Lsn { segment: u64_at(bytes, 16), offset: u64_at(bytes, 24) },
                sequence: u64_at(bytes, 32),
                previous_crc: u32_at(bytes, 40),
            },
            crc: u32_at(bytes, 4),
            durable: Lsn { segment: u64_at(bytes, 56), offset: u64_at(bytes, 64) },
            sizes: Sizes { header: bytes.len() as u64, entries },
            sections,
        };
        header.is_sane(u64_at(bytes, 48)).then_some(header)
    }

    /// Arithmetic on untrusted bytes must stay within bounds, even if their CRC is valid.
    fn is_sane(&self, batch_bytes: u64) -> bool {
        let offset = self.lsn().offset;
        self.sizes.batch() == batch_bytes
            && batch_bytes <= BATCH_BYTES_MAX
            && offset <= OFFSET_MAX - batch_bytes
            && offset.is_multiple_of(SECTOR as u64)
            && self.position.sequence < u64::MAX / 2
            && self.entries() <= BATCH_ENTRIES_MAX
    }
}

/// A section to write, with its entries.
#[derive(Debug)]
pub(crate) struct Part<'a> {
    pub(crate) section: Section,
    pub(crate) entries: &'a [Entry],
}

/// The header of a batch that is being written.
#[derive(Debug)]
pub(crate) struct Encoder {
    bytes: Vec<u8>,
    entries_bytes: u64,
    /// The number of entries.
    pub(crate) entries: usize,
}

impl Encoder {
    /// A header with these sections. Its position follows with [`Encoder::seal`].
    pub(crate) fn of(parts: &[Part<'_>]) -> Encoder {
        let entries: usize = parts.iter().map(|part| part.entries.len()).sum();
        let expected = FIXED_BYTES + SECTION_BYTES * parts.len() + SUMMARY_BYTES * entries;
        // The rest of the sector is for `restate`.
        let mut bytes = Vec::with_capacity(expected.next_multiple_of(SECTOR));
        bytes.extend_from_slice(&[0; FIXED_BYTES]);
        let mut encoder = Encoder { bytes, entries_bytes: 0, entries };
        for Part { section, entries } in parts {
            encoder.push(section, entries.iter().map(Summary::of));
        }
        encoder
    }

    pub(crate) fn push(&mut self, section: &Section, list: impl ExactSizeIterator<Item = Summary>) {
        self.entries_bytes += section.encode(list, &mut self.bytes);
    }

    pub(crate) fn sizes(&self) -> Sizes {
        Sizes { header: self.bytes.len() as u64, entries: self.entries_bytes }
    }

    /// Adds unchanged metadata to the batch's only section, if it fits into the padding. Recovery
    /// can then continue with this batch if earlier ones are illegible.
    pub(crate) fn restate(&mut self, metadata: &[u8]) {
        let Sizes { header, entries } = self.sizes();
        let added = (METADATA_LENGTH_BYTES + metadata.len()) as u64;
        let fits = |bytes: u64| bytes + added <= sectors(bytes);
        if fits(header) && fits(header + entries) {
            add_metadata(&mut self.bytes, FIXED_BYTES, metadata);
        }
    }

    /// Completes the header, and returns its CRC.
    pub(crate) fn seal(&mut self, position: &Position, durable: Lsn) -> u32 {
        let sizes = self.sizes();
        let fixed = &mut self.bytes[..FIXED_BYTES];
        put_u32(fixed, 0, MAGIC);
        put_u64(fixed, 8, position.salt);
        put_u64(fixed, 16, position.lsn.segment);
        put_u64(fixed, 24, position.lsn.offset);
        put_u64(fixed, 32, position.sequence);
        put_u32(fixed, 40, position.previous_crc);
        put_u32(fixed, 44, u32::try_from(sizes.header).expect("headers are bounded"));
        put_u64(fixed, 48, sizes.batch());
        put_u64(fixed, 56, durable.segment);
        put_u64(fixed, 64, durable.offset);
        let crc = header_crc(&self.bytes);
        put_u32(&mut self.bytes, 4, crc);
        crc
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// CRC-32C of a header, except for the checksum field.
fn header_crc(header: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&header[0..4]), &header[8..])
}

#[cfg(test)]
mod tests {
    use jangada_raft::NodeId;

    use super::*;

    #[test]
    fn bits_that_the_format_does_not_use_are_refused() {
        let lsn = Lsn { segment: 2, offset: 1024 };
        let position = Position { salt: 1, lsn, sequence: 4, previous_crc: 5 };
        let section = Section::tombstone(7, NodeId(1), true);
        let mut encoder = Encoder::of(&[Part { section: section.clone(), entries: &[] }]);
        let crc = encoder.seal(&position, lsn);
        let sections = vec![Listed { section, entries: Vec::new() }];
        let header = BatchHeader { position, crc, durable: lsn, sizes: encoder.sizes(), sections };
        assert_eq!(BatchHeader::decode(encoder.bytes()), Some(header));
        for at in [24, 28, 48, FIXED_BYTES] {
            let mut changed = encoder.bytes().to_vec();
            changed[at] ^= 64;
            let crc = header_crc(&changed);
            put_u32(&mut changed, 4, crc);
            assert_eq!(BatchHeader::decode(&changed), None, "byte {at}");
        }
    }
}
