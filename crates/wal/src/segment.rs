//! The binary format of a segment header.
//!
//! A segment starts with two copies of a header that has a [section](crate::section) for every
//! group of the host. It restates each member's term, vote, configuration and metadata, and each
//! tombstone. Without it, releasing or losing earlier segments would lose that state, and a group
//! that writes nothing would hold on to the segment with its last vote.

use bytes::Bytes;

use crate::batch::Position;
use crate::layout::{Lsn, SECTOR, put_u32, put_u64, sectors, u32_at, u64_at};
use crate::options::Identity;
use crate::section::{Listed, Section};

/// The version of the format. Others are rejected.
pub(crate) const FORMAT_VERSION: u32 = 3;

/// The first bytes of a segment header.
const MAGIC: [u8; 8] = *b"jangada\0";
/// The size of a header without its sections.
const FIXED_BYTES: usize = 100;
/// Flag: see [`SegmentHeader::has_lost`].
const HAS_LOST: u32 = 1;

/// The size of the largest header, which has room for two million members or ten million
/// tombstones. A greater length means corruption.
const HEADER_BYTES_MAX: usize = 256 << 20;

/// The sectors of the largest header, which bound the search for the second copy.
pub(crate) const HEADER_SECTORS_MAX: u64 = HEADER_BYTES_MAX.div_ceil(SECTOR) as u64;

/// The fields of a segment header that link it to its predecessor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentChain {
    pub(crate) number: u64,
    /// Where the previous segment ends: its bytes from this offset on are ignored. It is 0 if
    /// there is no such segment, or nothing in it was legible.
    pub(crate) previous_end: u64,
    /// The sequence number of the segment's first batch.
    pub(crate) sequence: u64,
    /// The CRC of the batch before the first.
    pub(crate) previous_crc: u32,
}

impl SegmentChain {
    /// The chain of a log's first segment.
    pub(crate) fn first(number: u64) -> SegmentChain {
        SegmentChain { number, previous_end: 0, sequence: 1, previous_crc: 0 }
    }

    /// The chain of a segment whose first batch takes the place of the one at `position`.
    pub(crate) fn instead_of(position: &Position) -> SegmentChain {
        SegmentChain {
            number: position.lsn.segment + 1,
            previous_end: position.lsn.offset,
            sequence: position.sequence,
            previous_crc: position.previous_crc,
        }
    }
}

/// The header of a segment: its place in the log, and the state in force at its start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SegmentHeader {
    /// Random number that every batch of the segment repeats.
    pub(crate) salt: u64,
    pub(crate) chain: SegmentChain,
    pub(crate) identity: Identity,
    /// The length of the file, all of which was durable before the segment was started. A shorter
    /// file has lost data.
    pub(crate) capacity: u64,
    /// See [`Wal::has_lost`](crate::Wal::has_lost).
    pub(crate) has_lost: bool,
    /// The encoded sections, of which the root group's is the first. None of them has entries.
    pub(crate) sections: Bytes,
}

/// Why a segment header cannot be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HeaderFault {
    /// Not a header, or a corrupt one.
    Bad,
    /// A valid header of another format version.
    Format(u32),
}

impl SegmentHeader {
    pub(crate) fn number(&self) -> u64 {
        self.chain.number
    }

    pub(crate) fn sections(&self) -> impl Iterator<Item = Section> + '_ {
        let mut rest = &self.sections[..];
        std::iter::from_fn(move || Listed::decode(&mut rest)).map(|listed| listed.section)
    }

    /// The section of the root group.
    pub(crate) fn root(&self) -> Section {
        self.sections().next().expect("a valid header has the root group")
    }

    /// The position of the segment's first batch.
    pub(crate) fn first(&self) -> Position {
        Position {
            salt: self.salt,
            lsn: Lsn { segment: self.number(), offset: self.opening_bytes() },
            sequence: self.chain.sequence,
            previous_crc: self.chain.previous_crc,
        }
    }

    /// A single copy of the header, without padding.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let length = FIXED_BYTES + self.sections.len();
        assert!(length <= HEADER_BYTES_MAX, "the groups of a host fit into a segment header");
        let mut bytes = vec![0; FIXED_BYTES];
        bytes[0..8].copy_from_slice(&MAGIC);
        put_u32(&mut bytes, 12, u32::try_from(length).expect("headers are bounded"));
        put_u32(&mut bytes, 16, FORMAT_VERSION);
        put_u32(&mut bytes, 20, if self.has_lost { HAS_LOST } else { 0 });
        put_u64(&mut bytes, 24, self.salt);
        put_u64(&mut bytes, 32, self.chain.number);
        put_u64(&mut bytes, 40, self.identity.cluster);
        put_u64(&mut bytes, 48, self.identity.member);
        put_u64(&mut bytes, 56, self.identity.incarnation);
        put_u64(&mut bytes, 64, self.identity.group);
        put_u64(&mut bytes, 72, self.capacity);
        put_u64(&mut bytes, 80, self.chain.previous_end);
        put_u64(&mut bytes, 88, self.chain.sequence);
        put_u32(&mut bytes, 96, self.chain.previous_crc);
        bytes.extend_from_slice(&self.sections);
        let crc = crc32c::crc32c(&bytes[12..]);
        put_u32(&mut bytes, 8, crc);
        bytes
    }

    /// The start of a segment: the header twice, each copy in sectors of its own.
    pub(crate) fn opening(&self) -> Vec<u8> {
        let mut bytes = self.encode();
        bytes.resize(bytes.len().next_multiple_of(SECTOR), 0);
        bytes.extend_from_within(..);
        bytes
    }

    /// The size of both copies of the header, which is also the offset of the first batch.
    pub(crate) fn opening_bytes(&self) -> u64 {
        2 * sectors((FIXED_BYTES + self.sections.len()) as u64)
    }

    /// The size of the header that starts with `sector`; `None` if none does.
    pub(crate) fn peek(sector: &[u8]) -> Option<usize> {
        if sector[..8] != MAGIC {
            return None;
        }
        let length = u32_at(sector, 12) as usize;
        (FIXED_BYTES..=HEADER_BYTES_MAX).contains(&length).then_some(length)
    }

    /// Decodes a header of the size that [`SegmentHeader::peek`] returned.
    pub(crate) fn decode(bytes: &[u8]) -> Result<SegmentHeader, HeaderFault> {
        if bytes.len() < FIXED_BYTES || u32_at(bytes, 8) != crc32c::crc32c(&bytes[12..]) {
            return Err(HeaderFault::Bad);
        }
        let version = u32_at(bytes, 16);
        if version != FORMAT_VERSION {
            return Err(HeaderFault::Format(version));
        }
        let header = SegmentHeader {
            salt: u64_at(bytes, 24),
            chain: SegmentChain {
                number: u64_at(bytes, 32),
                previous_end: u64_at(bytes, 80),
                sequence: u64_at(bytes, 88),
                previous_crc: u32_at(bytes, 96),
            },
            identity: Identity {
                cluster: u64_at(bytes, 40),
                member: u64_at(bytes, 48),
                incarnation: u64_at(bytes, 56),
                group: u64_at(bytes, 64),
            },
            capacity: u64_at(bytes, 72),
            has_lost: u32_at(bytes, 20) == HAS_LOST,
            sections: Bytes::copy_from_slice(&bytes[FIXED_BYTES..]),
        };
        // A newer format may have given the unused flags a meaning.
        let is_valid = u32_at(bytes, 20) & !HAS_LOST == 0 && header.is_sane();
        if is_valid { Ok(header) } else { Err(HeaderFault::Bad) }
    }

    /// Whether the sections are those of a segment header, beginning with the root group's.
    fn is_sane(&self) -> bool {
        let mut rest = &self.sections[..];
        while !rest.is_empty() {
            let Some(Listed { section, entries }) = Listed::decode(&mut rest) else { return false };
            if !entries.is_empty() || !(section.kind.restates() || section.kind.is_tombstone()) {
                return false;
            }
        }
        let Identity { group, member, .. } = self.identity;
        let is_root = |section: Section| {
            section.kind.restates() && (section.group, section.member.0) == (group, member)
        };
        self.sections().next().is_some_and(is_root) && self.chain.sequence < u64::MAX / 2
    }
}

#[cfg(test)]
mod tests {
    use jangada_raft::Configuration;

    use super::*;
    use crate::groups::Groups;

    #[test]
    fn bits_that_the_format_does_not_use_are_refused() {
        let groups = Groups::new(Identity::default(), Configuration::default());
        let header = groups.segment_header(Identity::default(), 1, SegmentChain::first(2));
        let bytes = header.encode();
        assert_eq!(SegmentHeader::decode(&bytes), Ok(header));
        for at in [20, 23, FIXED_BYTES] {
            let mut changed = bytes.clone();
            changed[at] ^= 64;
            let crc = crc32c::crc32c(&changed[12..]);
            changed[8..12].copy_from_slice(&crc.to_le_bytes());
            assert_eq!(SegmentHeader::decode(&changed), Err(HeaderFault::Bad), "byte {at}");
        }
    }
}
