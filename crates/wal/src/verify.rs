//! Examines the position where a batch is expected, and reports what is there. `table.rs` decides
//! what follows.

use jangada_entry::{EntryError, HEADER_BYTES, Header, decode_configuration};
use jangada_raft::{Configuration, Index, LogId};

use crate::batch::{BatchHeader, Summary};
use crate::disk::File;
use crate::layout::{Lsn, SECTOR, sectors, u32_at};
use crate::segment::{HEADER_SECTORS_MAX, HeaderFault, SegmentHeader};
use crate::window::Window;

/// What a batch must contain to belong to its position.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expected {
    pub(crate) salt: u64,
    pub(crate) lsn: Lsn,
    pub(crate) sequence: u64,
    pub(crate) previous_crc: u32,
    pub(crate) group: u64,
    /// Where the segment's batches end.
    pub(crate) limit: u64,
}

/// What was found where a batch was expected.
#[derive(Debug)]
pub(crate) struct BatchCheck {
    pub(crate) header_good: bool,
    pub(crate) trailer_good: bool,
    /// A valid copy of the header, if there is one, and its offset.
    pub(crate) list: Option<(BatchHeader, u64)>,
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
    /// The corrupt entries, in order.
    pub(crate) bad: Vec<LogId>,
    /// Whether a corrupt entry is a configuration.
    pub(crate) configuration_bad: bool,
    /// A valid entry that this version does not understand, with the number of its type.
    pub(crate) unknown: Option<(Index, u8)>,
    pub(crate) configurations: Vec<(Index, Configuration)>,
    /// Whether a whole sector of a corrupt entry is zeros.
    blank: bool,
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
        header.salt == self.salt
            && header.lsn == self.lsn
            && header.sequence == self.sequence
            && header.previous_crc == self.previous_crc
            && header.lsn.offset + header.batch_bytes() <= self.limit
    }
}

/// The valid batch header at `offset`, whether or not it belongs there.
pub(crate) fn record_at<F: File>(window: &mut Window<'_, F>, offset: u64) -> Option<BatchHeader> {
    let bytes = BatchHeader::peek(window.sector(offset)?)?;
    BatchHeader::decode(window.bytes(offset, bytes as u64)?)
}

/// The segment header at the start of the file, from either copy.
pub(crate) fn segment_header<F: File>(
    window: &mut Window<'_, F>,
) -> Result<SegmentHeader, HeaderFault> {
    let mut fault = HeaderFault::Bad;
    for sector in 0..=HEADER_SECTORS_MAX {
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
    let offset = expected.lsn.offset;
    let header = record_at(window, offset).filter(|header| expected.fits(header));
    if let Some(header) = header {
        let trailer = record_at(window, offset + header.trailer_at());
        let trailer_good = trailer.as_ref() == Some(&header);
        let entries = check_entries(window, &header, expected.group);
        let stated =
            !entries.bad.is_empty() && (window.length() < capacity || scan(window, expected).1);
        let blank = entries.blank;
        let list = Some((header, offset));
        return BatchCheck { header_good: true, trailer_good, list, entries, blank, stated };
    }
    let (trailer, stated) = scan(window, expected);
    let stated = stated || window.length() < capacity;
    let Some((header, at)) = trailer else {
        let blank = window.is_blank(offset);
        let entries = EntryChecks::default();
        let (header_good, trailer_good) = (false, false);
        return BatchCheck { header_good, trailer_good, list: None, entries, blank, stated };
    };
    let entries = check_entries(window, &header, expected.group);
    let blank = entries.blank;
    let list = Some((header, at));
    BatchCheck { header_good: false, trailer_good: true, list, entries, blank, stated }
}

/// Searches the rest of the file for the trailer of the expected batch, and for a later batch that
/// states that this position was durable.
fn scan<F: File>(
    window: &mut Window<'_, F>,
    expected: &Expected,
) -> (Option<(BatchHeader, u64)>, bool) {
    let mut trailer = None;
    let mut at = expected.lsn.offset + SECTOR as u64;
    while at < window.length() {
        // Compares the salt first, so that payloads cannot slow down the search.
        let ours =
            window.sector(at).is_some_and(|sector| BatchHeader::salt(sector) == expected.salt);
        let record = if ours { record_at(window, at) } else { None };
        if let Some(record) = record.filter(|record| record.lsn.segment == expected.lsn.segment) {
            // A copy of a batch inside a payload is at neither of its two positions.
            let is_trailer = at == record.lsn.offset + record.trailer_at();
            if expected.lsn < record.durable && (is_trailer || at == record.lsn.offset) {
                return (trailer, true);
            }
            if is_trailer && expected.fits(&record) {
                trailer = Some((record, at));
            }
        }
        at += SECTOR as u64;
    }
    (trailer, false)
}

/// Visits every valid header and trailer of a batch in the segment's file that is at its own
/// position. If the segment's salt is known, they must have it.
pub(crate) fn records<F: File>(
    window: &mut Window<'_, F>,
    number: u64,
    salt: Option<u64>,
    visit: &mut dyn FnMut(&BatchHeader),
) {
    let mut at = 0;
    while at < window.length() {
        if let Some(record) = record_at(window, at)
            && record.lsn.segment == number
            && (at == record.lsn.offset || at == record.lsn.offset + record.trailer_at())
            && salt.is_none_or(|salt| record.salt == salt)
        {
            visit(&record);
        }
        at += SECTOR as u64;
    }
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
            && record.lsn == (Lsn { segment: number, offset: at })
            && (!header_torn || record.durable.segment == number)
        {
            return true;
        }
        at += SECTOR as u64;
    }
    false
}

/// Verifies each entry that `header` lists, and decodes the configurations among them.
fn check_entries<F: File>(
    window: &mut Window<'_, F>,
    header: &BatchHeader,
    group: u64,
) -> EntryChecks {
    let mut entries = EntryChecks::default();
    let mut at = header.lsn.offset + header.entries_at();
    let mut index = header.after.index;
    for summary in &header.entries {
        index = index.next();
        let length = u64::from(summary.length);
        let bytes = window.bytes(at, length).unwrap_or_default();
        match check_entry(bytes, summary, index, group) {
            Found::Good(_) if summary.is_configuration() => {
                match decode_configuration(&bytes[HEADER_BYTES..]) {
                    Ok(configuration) => entries.configurations.push((index, configuration)),
                    Err(_) => entries.unknown = entries.unknown.or(Some((index, summary.kind))),
                }
            }
            Found::Good(_) => {}
            Found::Unknown(kind) => entries.unknown = entries.unknown.or(Some((index, kind))),
            Found::Bad => {
                entries.bad.push(LogId { index, term: summary.term });
                entries.configuration_bad |= summary.is_configuration();
                entries.blank |= any_blank(window, at, at + length);
            }
        }
        at += length;
    }
    entries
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
