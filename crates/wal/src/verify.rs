//! Examines a batch for the recovery table.

use jangada_entry::{EntryError, HEADER_BYTES, Header, decode_configuration};
use jangada_raft::{Configuration, Index, LogId};

use crate::batch::{BatchHeader, Summary};
use crate::disk::File;
use crate::layout::{Lsn, SECTOR, sectors, u32_at};
use crate::segment::{HEADER_SECTORS_MAX, HeaderFault, SegmentHeader};
use crate::window::Window;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Expected {
    pub(crate) salt: u64,
    pub(crate) lsn: Lsn,
    pub(crate) sequence: u64,
    pub(crate) previous_crc: u32,
    pub(crate) group: u64,
    pub(crate) limit: u64,
}

#[derive(Debug)]
pub(crate) struct BatchCheck {
    pub(crate) header_good: bool,
    pub(crate) trailer_good: bool,
    pub(crate) list: Option<(BatchHeader, u64)>,
    pub(crate) entries: EntryChecks,
    pub(crate) blank: bool,
    /// A later batch states that this position was durable, or the file has shrunk.
    pub(crate) stated: bool,
}

#[derive(Debug, Default)]
pub(crate) struct EntryChecks {
    pub(crate) bad: Vec<LogId>,
    pub(crate) configuration_bad: bool,
    pub(crate) unknown: Option<(Index, u8)>,
    pub(crate) configurations: Vec<(Index, Configuration)>,
    blank: bool,
}

pub(crate) enum Found {
    Good(Header),
    Bad,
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

pub(crate) fn record_at<F: File>(window: &mut Window<'_, F>, offset: u64) -> Option<BatchHeader> {
    let bytes = BatchHeader::peek(window.sector(offset)?)?;
    BatchHeader::decode(window.bytes(offset, bytes as u64)?)
}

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

/// Returns the expected trailer, and whether a later batch states that this position was durable.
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

/// Visits every valid batch header and trailer that is at its own position.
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

/// Whether a segment without a valid header was ever started.
///
/// A power failure during a roll may persist the first batch but leave a header sector blank. Such
/// a segment counts only if a record states that the batch was durable.
pub(crate) fn was_begun<F: File>(window: &mut Window<'_, F>, number: u64) -> bool {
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

pub(crate) fn check_entry(bytes: &[u8], summary: &Summary, index: Index, group: u64) -> Found {
    if bytes.len() < HEADER_BYTES || u32_at(bytes, 4) != summary.header_crc {
        return Found::Bad;
    }
    let header = match Header::decode(bytes) {
        Ok(header) => header,
        Err(EntryError::Kind(kind)) => return Found::Unknown(kind),
        // The checksum is valid, so a later version wrote it.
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
