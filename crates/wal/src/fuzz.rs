//! Entry points for fuzzing internal decoders, built only for `jangada-fuzz`.

use bytes::Bytes;
use jangada_raft::{Configuration, HardState, Index, LogId, NodeId, Term};

use crate::batch::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, BatchHeader, Encoder, Part};
use crate::groups::{Groups, Tombstone};
use crate::layout::{SECTOR, sectors, u32_at};
use crate::options::Identity;
use crate::section::{METADATA_BYTES_MAX, Section, SectionKind};
use crate::segment::{HeaderFault, SegmentChain, SegmentHeader};

/// Decodes `bytes` as a segment header, like recovery. Returns whether it is valid.
///
/// # Panics
/// If a valid header does not encode to the same bytes.
#[must_use]
pub fn check_segment_header(bytes: &[u8]) -> bool {
    let Some(length) = first_sector(bytes).and_then(|sector| SegmentHeader::peek(&sector)) else {
        return false;
    };
    let Some(bytes) = bytes.get(..length) else { return false };
    let header = match SegmentHeader::decode(bytes) {
        Ok(header) => header,
        Err(HeaderFault::Bad | HeaderFault::Format(_)) => return false,
    };
    assert!(header.encode() == bytes, "a segment's header has one encoding");
    let mut again = Vec::new();
    for section in header.sections() {
        let metadata_bytes = section.metadata.as_ref().map_or(0, Bytes::len);
        assert!(metadata_bytes <= METADATA_BYTES_MAX, "metadata is bounded");
        section.encode(std::iter::empty(), &mut again);
    }
    assert!(header.sections == again, "a section has one encoding");
    let opening = header.opening();
    assert_eq!(opening.len() as u64, header.opening_bytes(), "the first batch follows the opening");
    assert_eq!(
        opening.len() as u64,
        2 * sectors(length as u64),
        "the opening has the header twice"
    );
    true
}

/// Decodes `bytes` as a batch header, like recovery. Returns whether it is valid.
///
/// # Panics
/// If a valid header does not encode to the same bytes, or exceeds a limit.
#[must_use]
pub fn check_batch_header(bytes: &[u8]) -> bool {
    let Some(length) = first_sector(bytes).and_then(|sector| BatchHeader::peek(&sector)) else {
        return false;
    };
    let Some(bytes) = bytes.get(..length) else { return false };
    let Some(header) = BatchHeader::decode(bytes) else { return false };
    let mut again = Encoder::of(&[]);
    for listed in &header.sections {
        again.push(&listed.section, listed.entries.iter().copied());
        let (after, last) = (listed.section.after, listed.last());
        let count = last.index.0.checked_sub(after.index.0).expect("indexes rise");
        assert_eq!(count, listed.entries.len() as u64);
        assert!(after.term <= last.term, "terms never fall");
    }
    assert_eq!(again.seal(&header.position, header.durable), header.crc);
    assert!(again.bytes() == bytes, "a batch's header has one encoding");
    assert!(header.entries() <= BATCH_ENTRIES_MAX, "entries are bounded");
    assert!(header.sizes.batch() <= BATCH_BYTES_MAX, "batches are bounded");
    assert_eq!(header.sizes.header, length as u64);
    let end = header.next().lsn.offset;
    assert!(end.is_multiple_of(SECTOR as u64), "the next batch starts on a sector");
    assert!(header.sizes.header <= header.sizes.trailer_at(), "no sector holds header and trailer");
    true
}

/// Corrects the checksums of all headers in a segment's file: at each sector that starts with a
/// header's magic number, if its length is plausible.
pub fn seal(contents: &mut [u8]) {
    for at in (0..contents.len()).step_by(SECTOR) {
        let rest = &mut contents[at..];
        let Some(sector) = first_sector(rest) else { return };
        if let Some(length) = SegmentHeader::peek(&sector).filter(|length| *length <= rest.len()) {
            let crc = crc32c::crc32c(&rest[12..length]);
            rest[8..12].copy_from_slice(&crc.to_le_bytes());
        }
        if let Some(length) = BatchHeader::peek(&sector).filter(|length| *length <= rest.len()) {
            let crc = crc32c::crc32c_append(crc32c::crc32c(&rest[..4]), &rest[8..length]);
            rest[4..8].copy_from_slice(&crc.to_le_bytes());
        }
    }
}

/// The length in the header at the start of `bytes`, for either type of header.
#[must_use]
pub fn header_bytes(bytes: &[u8]) -> Option<usize> {
    let sector = first_sector(bytes)?;
    SegmentHeader::peek(&sector).or_else(|| BatchHeader::peek(&sector))
}

/// Valid headers of a segment and of a batch.
#[must_use]
pub fn headers(
    configuration: Configuration,
    metadata: Bytes,
    entries: &[jangada_entry::Entry],
) -> [Vec<u8>; 2] {
    let identity = Identity { cluster: 0xc, member: 1, incarnation: 9, group: 7 };
    let mut groups = Groups::new(identity, configuration);
    groups.root.member.hard_state = HardState { term: Term(3), vote: Some(NodeId(1)) };
    groups.root.member.metadata = metadata;
    groups.tombstones.insert(8, Tombstone { member: NodeId(1 << 32 | 1), is_deleted: false });
    let chain = SegmentChain { number: 2, previous_end: 4096, sequence: 5, previous_crc: 77 };
    let segment = SegmentHeader { capacity: 8192, ..groups.segment_header(identity, 11, chain) };
    let append = Section { group: 9, ..groups.root.member.append(LogId::default()) };
    let mut batch = Encoder::of(&[
        Part { section: groups.root.section(SectionKind::Truncate, Index(0)), entries },
        Part { section: append, entries },
    ]);
    batch.seal(&segment.first(), segment.first().lsn);
    [segment.encode(), batch.bytes().to_vec()]
}

/// The first sector, padded with zeros; `None` for empty input.
fn first_sector(bytes: &[u8]) -> Option<[u8; SECTOR]> {
    let mut sector = [0; SECTOR];
    let there = bytes.len().min(SECTOR);
    sector[..there].copy_from_slice(&bytes[..there]);
    (there > 0 && u32_at(&sector, 0) != 0).then_some(sector)
}
