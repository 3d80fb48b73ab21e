//! Examines the position where a batch is expected, and reports what is there. `table.rs` decides
//! what follows.

use jangada_entry::{EntryError, HEADER_BYTES, Header, decode_configuration};
use jangada_raft::{Configuration, Index, LogId};

use crate::batch::{BatchHeader, Position};
use crate::disk::File;
use crate::layout::{Lsn, SECTOR, sectors, u32_at};
use crate::section::{Listed, Summary};
use crate::segment::{HEADER_SECTORS_MAX, HeaderFault, SegmentHeader};
use crate::window::Window;

/// What a batch must contain to belong to its position.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expected {
    pub(crate) position: Position,
    /// Where the segment's batches end.
    pub(crate) limit: u64,
}

/// What was found where a batch was expected.
#[derive(Debug)]
pub(crate) struct BatchCheck {
    /// A valid copy of the header, if there is one.
    pub(crate) list: Option<BatchHeader>,
    /// Whether both header and trailer are valid.
    pub(crate) is_mirrored: bool,
    pub(crate) entries: EntryChecks,
    /// Whether a whole sector of the invalid part is zeros, and so was never written.
    pub(crate) blank: bool,
    /// A later batch of the same segment states that this position was durable, or the file has
    /// become shorter.
    pub(crate) stated: bool,
}

/// The results of verifying a batch's entries.
#[derive(Debug, Default)]
pub(crate) struct EntryChecks {
    /// One for each section.
    pub(crate) sections: Vec<SectionCheck>,
    /// Whether any entry is corrupt.
    pub(crate) has_bad: bool,
    /// A valid entry that this version does not understand, with the number of its type.
    pub(crate) unknown: Option<(Index, u8)>,
    /// Whether a whole sector of a corrupt entry is zeros.
    blank: bool,
}

/// The results of verifying a section's entries.
#[derive(Debug, Default)]
pub(crate) struct SectionCheck {
    /// The positions of the corrupt entries in the section's list, in order.
    pub(crate) bad: Vec<usize>,
    pub(crate) configurations: Vec<(Index, Configuration)>,
}

/// The result of verifying one entry.
pub(crate) enum Found {
    Good(Header),
    Bad,
    /// Valid, but of a type that this version does not know.
    Unknown(u8),
}

impl Found {
    pub(crate) fn good(&self) -> Option<Header> {
        match self {
            Found::Good(header) => Some(*header),
            Found::Bad | Found::Unknown(_) => None,
        }
    }

    pub(crate) fn is_bad(&self) -> bool {
        matches!(self, Found::Bad)
    }
}

impl Expected {
    fn fits(&self, header: &BatchHeader) -> bool {
        header.position == self.position && header.next().lsn.offset <= self.limit
    }
}

/// The valid batch header at `offset`, whether or not it belongs there.
fn record_at<F: File>(window: &mut Window<'_, F>, offset: u64) -> Option<BatchHeader> {
    let bytes = BatchHeader::peek(window.sector(offset)?)?;
    BatchHeader::decode(window.bytes(offset, bytes as u64)?)
}

/// The segment header at the start of the file, from either copy.
pub(crate) fn segment_header<F: File>(
    window: &mut Window<'_, F>,
) -> Result<SegmentHeader, HeaderFault> {
    let mut fault = HeaderFault::Bad;
    for sector in 0..=HEADER_SECTORS_MAX.min(window.length() / SECTOR as u64) {
        let offset = sector * SECTOR as u64;
        let Some(bytes) = window.sector(offset).and_then(SegmentHeader::peek) else { continue };
        let belongs = offset == 0 || sectors(bytes as u64) == offset;
        let Some(bytes) = window.bytes(offset, bytes as u64).filter(|_| belongs) else { continue };
        match SegmentHeader::decode(bytes) {
            Ok(header) => return Ok(header),
            Err(HeaderFault::Bad) => {}
            Err(other) => fault = other,
        }
    }
    Err(fault)
}

/// Examines the position of the expected batch, and searches for its trailer if the header is
/// invalid. `capacity` is the length that the file had when the segment was started.
pub(crate) fn verify<F: File>(
    window: &mut Window<'_, F>,
    expected: &Expected,
    capacity: u64,
) -> BatchCheck {
    let offset = expected.position.lsn.offset;
    let header = record_at(window, offset).filter(|header| expected.fits(header));
    if let Some(header) = header {
        let entries = check_entries(window, &header);
        let is_mirrored = record_at(window, header.trailer_at()).as_ref() == Some(&header);
        let stated = entries.has_bad && (window.length() < capacity || scan(window, expected).1);
        let blank = entries.blank;
        return BatchCheck { list: Some(header), is_mirrored, entries, blank, stated };
    }
    let (trailer, stated) = scan(window, expected);
    let stated = stated || window.length() < capacity;
    let entries = trailer.as_ref().map(|list| check_entries(window, list)).unwrap_or_default();
    let blank = if trailer.is_some() { entries.blank } else { window.is_blank(offset) };
    BatchCheck { list: trailer, is_mirrored: false, entries, blank, stated }
}

/// Searches the rest of the file for the trailer of the expected batch, and for a later batch that
/// states that this position was durable.
fn scan<F: File>(window: &mut Window<'_, F>, expected: &Expected) -> (Option<BatchHeader>, bool) {
    let Position { salt, lsn, .. } = expected.position;
    let mut trailer = None;
    for at in (lsn.offset + SECTOR as u64..window.length()).step_by(SECTOR) {
        let Some(record) = own_record_at(window, Lsn { offset: at, ..lsn }, Some(salt)) else {
            continue;
        };
        if lsn < record.durable {
            return (trailer, true);
        }
        if expected.fits(&record) {
            trailer = Some(record);
        }
    }
    (trailer, false)
}

/// The valid header or trailer at `lsn`, if that is where it says it is. A copy of a batch inside a
/// payload is at neither of its two positions. If the segment's salt is known, it must have it.
fn own_record_at<F: File>(
    window: &mut Window<'_, F>,
    lsn: Lsn,
    salt: Option<u64>,
) -> Option<BatchHeader> {
    // Compares the salt first, so that payloads cannot slow down a search.
    let found = BatchHeader::salt(window.sector(lsn.offset)?);
    if salt.is_some_and(|salt| salt != found) {
        return None;
    }
    record_at(window, lsn.offset).filter(|record| {
        let is_trailer = record.lsn().segment == lsn.segment && record.trailer_at() == lsn.offset;
        record.lsn() == lsn || is_trailer
    })
}

/// The first batch that begins after `gap` and ends by `limit`, and has a valid header or trailer.
pub(crate) fn next_batch<F: File>(
    window: &mut Window<'_, F>,
    gap: Lsn,
    salt: Option<u64>,
    limit: u64,
) -> Option<Position> {
    (gap.offset + SECTOR as u64..limit.min(window.length()))
        .step_by(SECTOR)
        .filter_map(|offset| own_record_at(window, Lsn { offset, ..gap }, salt))
        .find(|record| gap < record.lsn() && record.next().lsn.offset <= limit)
        .map(|record| record.position)
}

/// Whether a segment with a lost header was ever started, so that the loss is corruption.
///
/// A power failure during a roll may leave the first batch without the header. Then a sector of the
/// header is still zeros, and no record in the file states that the first batch was durable.
/// Otherwise, a batch with the segment's number shows that there was a header.
pub(crate) fn was_started<F: File>(window: &mut Window<'_, F>, number: u64) -> bool {
    let header_bytes = window.sector(0).and_then(SegmentHeader::peek).unwrap_or(SECTOR);
    let header_torn =
        (0..header_bytes.div_ceil(SECTOR)).any(|sector| window.is_blank((sector * SECTOR) as u64));
    let mut at = 0;
    while at < window.length() {
        if let Some(record) = record_at(window, at)
            && record.lsn() == (Lsn { segment: number, offset: at })
            && (!header_torn || record.durable.segment == number)
        {
            return true;
        }
        at += SECTOR as u64;
    }
    false
}

/// Verifies each entry that `header` lists, and decodes the configurations among them.
fn check_entries<F: File>(window: &mut Window<'_, F>, header: &BatchHeader) -> EntryChecks {
    let mut checks = EntryChecks::default();
    let mut at = header.entries_at().offset;
    for Listed { section, entries } in &header.sections {
        let mut check = SectionCheck::default();
        let mut index = section.after.index;
        for (position, summary) in entries.iter().enumerate() {
            index = index.next();
            let length = u64::from(summary.length);
            let bytes = window.bytes(at, length).unwrap_or_default();
            match check_entry(bytes, summary, index, section.group) {
                Found::Good(_) if summary.is_configuration() => {
                    match decode_configuration(&bytes[HEADER_BYTES..]) {
                        Ok(configuration) => check.configurations.push((index, configuration)),
                        Err(_) => checks.unknown = checks.unknown.or(Some((index, summary.kind))),
                    }
                }
                Found::Good(_) => {}
                Found::Unknown(kind) => checks.unknown = checks.unknown.or(Some((index, kind))),
                Found::Bad => {
                    check.bad.push(position);
                    checks.has_bad = true;
                    checks.blank |= any_blank(window, at, at + length);
                }
            }
            at += length;
        }
        checks.sections.push(check);
    }
    checks
}

fn any_blank<F: File>(window: &mut Window<'_, F>, start: u64, end: u64) -> bool {
    let mut at = start / SECTOR as u64 * SECTOR as u64;
    while at < end {
        if window.is_blank(at) {
            return true;
        }
        at += SECTOR as u64;
    }
    false
}

/// Verifies an entry against its own checksums and against its summary in the batch header.
pub(crate) fn check_entry(bytes: &[u8], summary: &Summary, index: Index, group: u64) -> Found {
    if bytes.len() < HEADER_BYTES || u32_at(bytes, 4) != summary.header_crc {
        return Found::Bad;
    }
    let header = match Header::decode(bytes) {
        Ok(header) => header,
        Err(EntryError::Kind(kind)) => return Found::Unknown(kind),
        // Its checksum is valid, so this is not corruption: a later version wrote it.
        Err(EntryError::Reserved) => return Found::Unknown(summary.kind),
        Err(_) => return Found::Bad,
    };
    let log_id = LogId { index, term: summary.term };
    let sound = header.length == summary.length
        && header.payload_crc == summary.payload_crc
        && header.log_id == log_id
        && header.group == group
        && header.kind as u8 == summary.kind
        && bytes.len() == header.length as usize
        && crc32c::crc32c(&bytes[HEADER_BYTES..]) == header.payload_crc;
    if sound { Found::Good(header) } else { Found::Bad }
}
