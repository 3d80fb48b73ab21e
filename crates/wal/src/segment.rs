//! The binary format of a segment header.
//!
//! A segment starts with two copies of a header that restates term, vote, configuration and
//! metadata. Without it, purging or losing earlier segments would lose that state.

use bytes::Bytes;
use jangada_entry::{
    ADDRESS_BYTES_MAX, CONFIGURATION_MEMBERS_MAX, MEMBER_ADDRESSES_MAX, decode_configuration,
    encode_configuration,
};
use jangada_raft::{Configuration, HardState, Index, LogId, NodeId, Term};

use crate::layout::{SECTOR, put_u32, put_u64, sectors, u32_at, u64_at};
use crate::options::Identity;

/// The most bytes of metadata. Every segment header holds the metadata, and is written twice.
pub const METADATA_BYTES_MAX: usize = 16 << 10;

/// The version of the format. Others are rejected.
pub(crate) const FORMAT_VERSION: u32 = 1;

/// The first bytes of a segment header.
const MAGIC: [u8; 8] = *b"jangada\0";
/// The size of a header without its configuration and its metadata.
const FIXED_BYTES: usize = 144;
/// Flag: the member has voted in the header's term.
const VOTE: u32 = 1;
/// Flag: see [`SegmentHeader::recovering`].
const RECOVERING: u32 = 2;

/// The size of the largest configuration: four full lists, and every member with all addresses.
const CONFIGURATION_BYTES_MAX: usize = 12
    + 4 * 8 * CONFIGURATION_MEMBERS_MAX
    + CONFIGURATION_MEMBERS_MAX * (10 + MEMBER_ADDRESSES_MAX * (2 + ADDRESS_BYTES_MAX));

/// The fixed fields, a full configuration and full metadata.
const HEADER_BYTES_MAX: usize = FIXED_BYTES + CONFIGURATION_BYTES_MAX + METADATA_BYTES_MAX;

/// The sectors of the largest header, which bound the search for the second copy.
pub(crate) const HEADER_SECTORS_MAX: u64 = HEADER_BYTES_MAX.div_ceil(SECTOR) as u64;

/// The header of a segment: its place in the log, and the state in force at its start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SegmentHeader {
    /// Random number that every batch of the segment repeats.
    pub(crate) salt: u64,
    pub(crate) number: u64,
    pub(crate) identity: Identity,
    /// In force at the segment's first batch.
    pub(crate) hard_state: HardState,
    /// The entry after which the segment's entries follow. Later entries of earlier segments are
    /// dropped.
    pub(crate) start: LogId,
    /// Where the previous segment ends: its bytes from this offset on are ignored.
    pub(crate) previous_end: u64,
    /// The sequence number of the segment's first batch.
    pub(crate) sequence: u64,
    /// The CRC of the batch before the first.
    pub(crate) previous_crc: u32,
    /// The length of the file, all of which was durable before the segment was started. A shorter
    /// file has lost data.
    pub(crate) capacity: u64,
    /// In force as of `start`.
    pub(crate) configuration: Configuration,
    /// In force at the segment's first batch.
    pub(crate) metadata: Bytes,
    /// Durable entries may be lost without a known log ID. In force until a later segment says
    /// otherwise.
    pub(crate) recovering: bool,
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
    /// A single copy of the header, without padding.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let configuration = encode_configuration(&self.configuration);
        assert!(self.metadata.len() <= METADATA_BYTES_MAX, "metadata is checked before");
        let mut bytes = vec![0; FIXED_BYTES];
        bytes[0..8].copy_from_slice(&MAGIC);
        let length = FIXED_BYTES + configuration.len() + self.metadata.len();
        put_u32(&mut bytes, 12, u32::try_from(length).expect("headers are small"));
        put_u32(&mut bytes, 16, FORMAT_VERSION);
        let vote = if self.hard_state.vote.is_some() { VOTE } else { 0 };
        put_u32(&mut bytes, 20, vote | if self.recovering { RECOVERING } else { 0 });
        put_u64(&mut bytes, 24, self.salt);
        put_u64(&mut bytes, 32, self.number);
        put_u64(&mut bytes, 40, self.identity.cluster);
        put_u64(&mut bytes, 48, self.identity.member);
        put_u64(&mut bytes, 56, self.identity.incarnation);
        put_u64(&mut bytes, 64, self.identity.group);
        put_u64(&mut bytes, 72, self.hard_state.term.0);
        put_u64(&mut bytes, 80, self.hard_state.vote.unwrap_or_default().0);
        put_u64(&mut bytes, 88, self.start.index.0);
        put_u64(&mut bytes, 96, self.start.term.0);
        put_u64(&mut bytes, 104, self.previous_end);
        put_u64(&mut bytes, 112, self.sequence);
        put_u32(&mut bytes, 120, self.previous_crc);
        put_u32(
            &mut bytes,
            124,
            u32::try_from(configuration.len()).expect("segment headers are bounded"),
        );
        put_u32(
            &mut bytes,
            128,
            u32::try_from(self.metadata.len()).expect("segment headers are bounded"),
        );
        put_u64(&mut bytes, 136, self.capacity);
        bytes.extend_from_slice(&configuration);
        bytes.extend_from_slice(&self.metadata);
        let crc = crc32c::crc32c(&bytes[12..]);
        put_u32(&mut bytes, 8, crc);
        bytes
    }

    /// The start of a segment: the header twice, each copy in sectors of its own.
    pub(crate) fn opening(&self) -> Vec<u8> {
        let mut bytes = self.encode();
        bytes.resize(
            usize::try_from(sectors(bytes.len() as u64)).expect("segment headers are bounded"),
            0,
        );
        bytes.extend_from_within(..);
        bytes
    }

    /// The size of both copies of the header, which is also the offset of the first batch.
    pub(crate) fn opening_bytes(&self) -> u64 {
        let configuration = encode_configuration(&self.configuration).len();
        2 * sectors((FIXED_BYTES + configuration + self.metadata.len()) as u64)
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
        let configuration_bytes = u32_at(bytes, 124) as usize;
        let metadata_bytes = u32_at(bytes, 128) as usize;
        if metadata_bytes > METADATA_BYTES_MAX
            || FIXED_BYTES.saturating_add(configuration_bytes).saturating_add(metadata_bytes)
                != bytes.len()
        {
            return Err(HeaderFault::Bad);
        }
        if !is_canonical(bytes) {
            return Err(HeaderFault::Bad);
        }
        let (configuration, metadata) = bytes[FIXED_BYTES..].split_at(configuration_bytes);
        let configuration = decode_configuration(configuration).map_err(|_| HeaderFault::Bad)?;
        let vote = (u32_at(bytes, 20) & VOTE != 0).then(|| NodeId(u64_at(bytes, 80)));
        Ok(SegmentHeader {
            salt: u64_at(bytes, 24),
            number: u64_at(bytes, 32),
            identity: Identity {
                cluster: u64_at(bytes, 40),
                member: u64_at(bytes, 48),
                incarnation: u64_at(bytes, 56),
                group: u64_at(bytes, 64),
            },
            hard_state: HardState { term: Term(u64_at(bytes, 72)), vote },
            start: LogId { index: Index(u64_at(bytes, 88)), term: Term(u64_at(bytes, 96)) },
            previous_end: u64_at(bytes, 104),
            sequence: u64_at(bytes, 112),
            previous_crc: u32_at(bytes, 120),
            capacity: u64_at(bytes, 136),
            configuration,
            metadata: Bytes::copy_from_slice(metadata),
            recovering: u32_at(bytes, 20) & RECOVERING != 0,
        })
    }
}

/// Whether all unused bits are zero. Otherwise a newer format may have given them a meaning.
fn is_canonical(bytes: &[u8]) -> bool {
    let flags = u32_at(bytes, 20);
    let vote = flags & VOTE != 0 || u64_at(bytes, 80) == 0;
    flags & !(VOTE | RECOVERING) == 0 && vote && u32_at(bytes, 132) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_that_the_format_does_not_use_are_refused() {
        let header = SegmentHeader {
            salt: 1,
            number: 2,
            identity: Identity::default(),
            hard_state: HardState { term: Term(3), vote: None },
            start: LogId::default(),
            previous_end: 0,
            sequence: 4,
            previous_crc: 5,
            capacity: 4096,
            configuration: Configuration::default(),
            metadata: Bytes::from_static(b"note"),
            recovering: false,
        };
        let bytes = header.encode();
        assert_eq!(SegmentHeader::decode(&bytes), Ok(header));
        for at in [20, 23, 80, 132, 135] {
            let mut changed = bytes.clone();
            // The lowest bit that is no flag.
            changed[at] ^= 4;
            let crc = crc32c::crc32c(&changed[12..]);
            changed[8..12].copy_from_slice(&crc.to_le_bytes());
            assert_eq!(SegmentHeader::decode(&changed), Err(HeaderFault::Bad), "byte {at}");
        }
    }
}
