//! Reads a log offline without changing it, even if it is corrupt or in use.
//!
//! Each segment is examined on its own. After corruption, the search continues with the next valid
//! batch. Only recovery decides what a member may do with the contents.

use jangada_entry::Header;
use jangada_raft::{Configuration, HardState, Index, LogId};

use crate::batch::BatchHeader;
use crate::disk::{Disk, File};
use crate::error::OpenError;
use crate::layout::{Lsn, SECTOR, segment_name, spare_number};
use crate::options::Identity;
use crate::recover::segment_numbers;
use crate::segment::{HeaderFault, SegmentHeader};
use crate::verify::{BatchCheck, Expected, check_entry, record_at, segment_header, verify};
use crate::window::Window;

/// A finding in a log. Findings follow the order of the files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finding {
    /// The start of a segment.
    Segment(SegmentFinding),
    /// A batch.
    Batch(BatchFinding),
    /// An entry of the previous batch.
    Entry(EntryFinding),
    /// A corruption.
    Corruption(Corruption),
    /// A corruption that no longer counts, because a later segment starts before it. It was
    /// repaired, dropped or overwritten (§5.3).
    Dropped(Corruption),
    /// The end of a segment's batches.
    End {
        /// The position.
        lsn: Lsn,
        /// The reason.
        end: End,
    },
    /// A file that is not part of the log.
    Spare {
        /// Its name.
        name: String,
    },
}

/// A segment's header.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SegmentFinding {
    /// The segment's number.
    pub number: u64,
    /// The length of its file in bytes.
    pub file_bytes: u64,
    /// The member and cluster to which the log belongs.
    pub identity: Identity,
    /// In force at its first batch.
    pub hard_state: HardState,
    /// The entry before its first; entries of earlier segments after it are dropped.
    pub start: LogId,
    /// The offset at which the previous segment ends.
    pub previous_end: u64,
    /// In force at `start`.
    pub configuration: Configuration,
    /// The length of the current metadata in bytes.
    pub metadata_bytes: usize,
    /// Whether durable entries may be lost without a known log ID. The member then neither votes
    /// nor counts while this is the newest segment.
    pub recovering: bool,
}

/// A batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchFinding {
    /// Its position.
    pub lsn: Lsn,
    /// Its length on disk in bytes.
    pub bytes: u64,
    /// Its sequence number.
    pub sequence: u64,
    /// The term and vote in force.
    pub hard_state: HardState,
    /// The entry before its first.
    pub after: LogId,
    /// Its number of entries.
    pub entries: usize,
    /// The length of its metadata in bytes, if it has any.
    pub metadata_bytes: Option<usize>,
    /// Whether both header and trailer are valid. At least one is.
    pub mirrored: bool,
}

/// An entry, as listed by its batch and by its own header.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EntryFinding {
    /// Its log ID.
    pub log_id: LogId,
    /// Its position.
    pub lsn: Lsn,
    /// Its length in bytes.
    pub bytes: u32,
    /// The number of its type.
    pub kind: u8,
    /// `None` if the entry is corrupt or of an unknown type.
    pub header: Option<Header>,
}

/// A corruption.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Corruption {
    /// Neither copy of a segment header is valid.
    SegmentHeader {
        /// The segment.
        number: u64,
    },
    /// The segment has a format version that this program does not know.
    Format {
        /// The segment.
        number: u64,
        /// The format version.
        found: u32,
    },
    /// A segment's file is shorter than its header says.
    Truncated {
        /// The current end of the file.
        lsn: Lsn,
        /// Its original length.
        file_bytes: u64,
    },
    /// No batch is valid in this range, though at least one was written there.
    Batch {
        /// The start of the range.
        lsn: Lsn,
        /// The end of the range, as an offset in the same segment.
        until: u64,
    },
    /// One of the two headers of a batch is corrupt.
    Mirror {
        /// The batch.
        lsn: Lsn,
    },
    /// An entry is corrupt.
    Entry {
        /// Its position.
        lsn: Lsn,
        /// The entry.
        log_id: LogId,
    },
}

/// Why a segment's batches end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// Nothing was written after them.
    Unwritten,
    /// The next segment continues here.
    Continued,
    /// An incomplete batch. It was being written when the process or the power failed, or the log's
    /// owner is writing it now.
    Torn,
}

/// The totals of an inspection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Totals {
    /// Segments in use.
    pub segments: u64,
    /// Batches.
    pub batches: u64,
    /// Entries, including those that a later segment drops.
    pub entries: u64,
    /// The log's last entry.
    pub last: LogId,
    /// Corruptions that count.
    pub corrupted: u64,
    /// Corruptions that a later segment drops.
    pub dropped: u64,
    /// Whether the newest segment with a valid header says that the member must recover.
    pub recovering: bool,
}

/// Calls `visit` with every finding.
///
/// # Errors
/// If there is no log, the directory belongs to another program, or the disk fails. An unreadable
/// sector is corruption, and not an error.
pub fn inspect<D: Disk>(disk: &D, visit: &mut dyn FnMut(Finding)) -> Result<Totals, OpenError> {
    let names = disk.list()?;
    crate::newest::check(&names)?;
    let numbers: Vec<u64> = segment_numbers(&names)?.into_iter().collect();
    if numbers.is_empty() {
        return Err(OpenError::NoLog);
    }
    let mut totals = Totals::default();
    let mut starts = Starts::read(disk, &numbers)?;
    let mut count = |finding: Finding| {
        let finding = starts.see(finding);
        match &finding {
            Finding::Segment(segment) => {
                totals.segments += 1;
                totals.recovering = segment.recovering;
                totals.last = segment.start;
            }
            Finding::Batch(batch) => {
                totals.batches += 1;
                totals.last = batch.after;
            }
            Finding::Entry(entry) => {
                totals.entries += 1;
                totals.last = entry.log_id;
            }
            Finding::Corruption(_) => totals.corrupted += 1,
            Finding::Dropped(_) => totals.dropped += 1,
            Finding::End { .. } | Finding::Spare { .. } => {}
        }
        visit(finding);
    };
    for (at, number) in numbers.iter().enumerate() {
        let next = numbers.get(at + 1).filter(|next| **next == number + 1);
        let limit = match next {
            Some(next) => previous_segment_end(disk, *next)?,
            None => None,
        };
        inspect_segment(disk, *number, limit, &mut count)?;
    }
    for name in names.into_iter().filter(|name| spare_number(name).is_some()) {
        count(Finding::Spare { name });
    }
    Ok(totals)
}

/// The segments' starts and the current position, which tell which corruptions count.
struct Starts {
    /// The segments with a valid header, oldest first.
    starts: Vec<(u64, Index)>,
    /// The segment that is being read.
    number: u64,
    /// The last entry before the current position.
    last: Index,
    /// The last entry before the current batch.
    before: Index,
}

impl Starts {
    fn read<D: Disk>(disk: &D, numbers: &[u64]) -> Result<Starts, OpenError> {
        let mut starts = Vec::new();
        for number in numbers {
            let file = disk.open(&segment_name(*number))?;
            if let Ok(header) = segment_header(&mut Window::new(&file)?)
                && header.number == *number
            {
                starts.push((*number, header.start.index));
            }
        }
        Ok(Starts { starts, number: 0, last: Index(0), before: Index(0) })
    }

    /// Follows the position in the log, and turns a corruption into [`Finding::Dropped`] if a later
    /// segment starts before it.
    fn see(&mut self, finding: Finding) -> Finding {
        let corruption = match finding {
            Finding::Corruption(corruption) => corruption,
            other => {
                self.follow(&other);
                return other;
            }
        };
        let last = match corruption {
            Corruption::SegmentHeader { number } => {
                self.number = number;
                self.last
            }
            Corruption::Entry { log_id, .. } => log_id.index.previous(),
            Corruption::Mirror { .. } => self.before,
            Corruption::Format { .. } => return Finding::Corruption(corruption),
            Corruption::Truncated { .. } | Corruption::Batch { .. } => self.last,
        };
        let later = self.starts.iter().filter(|(number, _)| self.number < *number);
        let dropped = later.clone().any(|(_, start)| *start <= last);
        if dropped { Finding::Dropped(corruption) } else { Finding::Corruption(corruption) }
    }

    fn follow(&mut self, finding: &Finding) {
        match finding {
            Finding::Segment(segment) => {
                self.number = segment.number;
                self.last = segment.start.index;
            }
            Finding::Batch(batch) => {
                self.before = batch.after.index;
                self.last = Index(batch.after.index.0 + batch.entries as u64);
            }
            _ => {}
        }
    }
}

/// Where the segment before `number` ends, if `number` was started.
fn previous_segment_end<D: Disk>(disk: &D, number: u64) -> Result<Option<u64>, OpenError> {
    let file = disk.open(&segment_name(number))?;
    let mut window = Window::new(&file)?;
    let Ok(header) = segment_header(&mut window) else { return Ok(None) };
    if header.number != number {
        return Ok(None);
    }
    let check = verify(&mut window, &expected_first(&header, u64::MAX), header.capacity);
    let begun = check.list.is_some() && check.entries.bad.is_empty();
    Ok(begun.then_some(header.previous_end))
}

fn expected_first(header: &SegmentHeader, limit: u64) -> Expected {
    Expected {
        salt: header.salt,
        lsn: Lsn { segment: header.number, offset: header.opening_bytes() },
        sequence: header.sequence,
        previous_crc: header.previous_crc,
        group: header.identity.group,
        limit,
    }
}

/// Reports one segment's header and batches. `limit` is the offset at which the next segment says
/// that this one ends. Without a valid header, the batches are searched sector by sector.
fn inspect_segment<D: Disk>(
    disk: &D,
    number: u64,
    limit: Option<u64>,
    visit: &mut dyn FnMut(Finding),
) -> Result<(), OpenError> {
    let file = disk.open(&segment_name(number))?;
    let mut window = Window::new(&file)?;
    let end = limit.unwrap_or(window.length()).min(window.length());
    let header = match segment_header(&mut window) {
        Ok(header) if header.number == number => header,
        Err(HeaderFault::Format(found)) => {
            visit(Finding::Corruption(Corruption::Format { number, found }));
            return Ok(());
        }
        Ok(_) | Err(HeaderFault::Bad) => {
            visit(Finding::Corruption(Corruption::SegmentHeader { number }));
            let Some(expected) = next_batch(&mut window, number, None, 0, end) else {
                return Ok(());
            };
            inspect_batches(&mut window, expected, None, limit, visit);
            return Ok(());
        }
    };
    visit(Finding::Segment(SegmentFinding {
        number,
        file_bytes: window.length(),
        identity: header.identity,
        hard_state: header.hard_state,
        start: header.start,
        previous_end: header.previous_end,
        configuration: header.configuration.clone(),
        metadata_bytes: header.metadata.len(),
        recovering: header.recovering,
    }));
    if window.length() < header.capacity {
        let lsn = Lsn { segment: number, offset: window.length() };
        visit(Finding::Corruption(Corruption::Truncated { lsn, file_bytes: header.capacity }));
    }
    let expected = expected_first(&header, end);
    inspect_batches(&mut window, expected, Some(header.capacity), limit, visit);
    Ok(())
}

/// The expectations for the next valid batch at or after `from`, from its own header.
fn next_batch<F: File>(
    window: &mut Window<'_, F>,
    number: u64,
    known: Option<&Expected>,
    from: u64,
    end: u64,
) -> Option<Expected> {
    let mut at = from;
    while at < end {
        let lsn = Lsn { segment: number, offset: at };
        let record = record_at(window, at).filter(|record| record.lsn == lsn);
        let fits = |record: &BatchHeader| known.is_none_or(|known| record.salt == known.salt);
        if let Some(record) = record.filter(fits) {
            return Some(Expected {
                salt: record.salt,
                lsn,
                sequence: record.sequence,
                previous_crc: record.previous_crc,
                // Without the segment header, the first entry has the group.
                group: known.map_or_else(|| group_of(window, &record), |known| known.group),
                limit: end,
            });
        }
        at += SECTOR as u64;
    }
    None
}

fn group_of<F: File>(window: &mut Window<'_, F>, record: &BatchHeader) -> u64 {
    let at = record.lsn.offset + record.entries_at();
    let bytes = window.bytes(at, jangada_entry::HEADER_BYTES as u64);
    bytes.and_then(|bytes| Header::decode(bytes).ok()).map_or(0, |header| header.group)
}

/// Reports the batches from `first` on, the corrupt ranges between them, and why they end.
fn inspect_batches<F: File>(
    window: &mut Window<'_, F>,
    first: Expected,
    capacity: Option<u64>,
    limit: Option<u64>,
    visit: &mut dyn FnMut(Finding),
) {
    let mut expected = first;
    while expected.lsn.offset < expected.limit {
        let check = verify(window, &expected, capacity.unwrap_or_default());
        let lsn = expected.lsn;
        if let Some((list, _)) = &check.list {
            let torn = !check.entries.bad.is_empty() && check.blank && !check.stated;
            if torn && limit.is_none() {
                visit(Finding::End { lsn, end: End::Torn });
                return;
            }
            visit_batch(window, &expected, &check, list, visit);
            expected.lsn.offset += list.batch_bytes();
            expected.sequence = list.sequence + 1;
            expected.previous_crc = list.crc;
            continue;
        }
        let from = lsn.offset + SECTOR as u64;
        let next = next_batch(window, lsn.segment, Some(&expected), from, expected.limit);
        let corrupted = limit.is_some() || check.stated;
        if corrupted {
            let until = next.as_ref().map_or(expected.limit, |next| next.lsn.offset);
            visit(Finding::Corruption(Corruption::Batch { lsn, until }));
        }
        match next {
            Some(next) => expected = next,
            None => {
                let end = match (corrupted, limit, check.blank) {
                    (_, Some(_), _) => End::Continued,
                    (true, None, _) | (false, None, true) => End::Unwritten,
                    (false, None, false) => End::Torn,
                };
                visit(Finding::End { lsn, end });
                return;
            }
        }
    }
    let end = if limit.is_some() { End::Continued } else { End::Unwritten };
    visit(Finding::End { lsn: expected.lsn, end });
}

/// Reports a batch that has a valid header or trailer, and each of its entries.
fn visit_batch<F: File>(
    window: &mut Window<'_, F>,
    expected: &Expected,
    check: &BatchCheck,
    list: &BatchHeader,
    visit: &mut dyn FnMut(Finding),
) {
    let lsn = expected.lsn;
    let mirrored = check.header_good && check.trailer_good;
    visit(Finding::Batch(BatchFinding {
        lsn,
        bytes: list.batch_bytes(),
        sequence: list.sequence,
        hard_state: list.hard_state,
        after: list.after,
        entries: list.entries.len(),
        metadata_bytes: list.metadata.as_ref().map(bytes::Bytes::len),
        mirrored,
    }));
    if !mirrored {
        visit(Finding::Corruption(Corruption::Mirror { lsn }));
    }
    let mut offset = lsn.offset + list.entries_at();
    let mut index = list.after.index;
    for summary in &list.entries {
        index = index.next();
        let log_id = LogId { index, term: summary.term };
        let lsn = Lsn { segment: lsn.segment, offset };
        let bytes = window.bytes(offset, u64::from(summary.length)).unwrap_or_default();
        let found = check_entry(bytes, summary, index, expected.group);
        let header = found.good();
        let corrupted = found.is_bad();
        visit(Finding::Entry(EntryFinding {
            log_id,
            lsn,
            bytes: summary.length,
            kind: summary.kind,
            header,
        }));
        if corrupted {
            visit(Finding::Corruption(Corruption::Entry { lsn, log_id }));
        }
        offset += u64::from(summary.length);
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Finding::Segment(segment) => segment.fmt(f),
            Finding::Batch(batch) => batch.fmt(f),
            Finding::Entry(entry) => entry.fmt(f),
            Finding::Corruption(corruption) => corruption.fmt(f),
            Finding::Dropped(corruption) => {
                write!(f, "{corruption}; dropped by a later segment")
            }
            Finding::End { lsn, end: End::Unwritten } => write!(f, "end at {lsn}"),
            Finding::End { lsn, end: End::Continued } => {
                write!(f, "end at {lsn}, continued in the next segment")
            }
            Finding::End { lsn, end: End::Torn } => {
                write!(f, "end at {lsn}, at an incomplete batch")
            }
            Finding::Spare { name } => write!(f, "{name} is not part of the log"),
        }
    }
}

fn vote(hard_state: HardState) -> String {
    hard_state.vote.map_or_else(|| "none".to_string(), |vote| vote.to_string())
}

fn members(list: &[jangada_raft::NodeId]) -> String {
    list.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

impl std::fmt::Display for SegmentFinding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Identity { cluster, member, incarnation, group } = self.identity;
        write!(
            f,
            "{} of {} bytes: cluster {cluster:x} member {member:x} incarnation {incarnation:x} \
             group {group}, after entry {} of term {}, term {} vote {}, voters [{}] outgoing [{}] \
             learners [{}], {} bytes of metadata{}",
            segment_name(self.number),
            self.file_bytes,
            self.start.index,
            self.start.term,
            self.hard_state.term,
            vote(self.hard_state),
            members(&self.configuration.voters),
            members(&self.configuration.outgoing),
            members(&self.configuration.learners),
            self.metadata_bytes,
            if self.recovering { ", recovering" } else { "" }
        )
    }
}

impl std::fmt::Display for BatchFinding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "batch {} at byte {} of {} bytes: term {} vote {}, {} entries after {}",
            self.sequence,
            self.lsn.offset,
            self.bytes,
            self.hard_state.term,
            vote(self.hard_state),
            self.entries,
            self.after.index
        )?;
        match self.metadata_bytes {
            Some(bytes) => write!(f, ", {bytes} bytes of metadata"),
            None => Ok(()),
        }
    }
}

impl std::fmt::Display for EntryFinding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let LogId { index, term } = self.log_id;
        write!(f, "entry {index} of term {term} at byte {}", self.lsn.offset)?;
        write!(f, " of {} bytes: ", self.bytes)?;
        match self.header {
            Some(header) => write!(
                f,
                "{:?} version {} time {} from {:x}/{}",
                header.kind,
                header.version,
                header.time_ms,
                header.proposal_id.boot_id,
                header.proposal_id.sequence
            ),
            None => write!(f, "unknown type {}", self.kind),
        }
    }
}

impl std::fmt::Display for Corruption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Corruption::SegmentHeader { number } => {
                write!(f, "both headers of {} are corrupt", segment_name(*number))
            }
            Corruption::Format { number, found } => {
                write!(f, "{} has the unsupported format {found}", segment_name(*number))
            }
            Corruption::Truncated { lsn, file_bytes } => {
                write!(f, "the file ends at {lsn}, but had {file_bytes} bytes")
            }
            Corruption::Batch { lsn, until } => {
                write!(f, "corruption from {lsn} to byte {until}: no valid batch")
            }
            Corruption::Mirror { lsn } => {
                write!(f, "one of the two headers of the batch at {lsn} is corrupt")
            }
            Corruption::Entry { lsn, log_id: LogId { index, term } } => {
                write!(f, "entry {index} of term {term} at {lsn} is corrupt")
            }
        }
    }
}

impl Finding {
    /// The index of the entry, when it is one.
    #[must_use]
    pub fn index(&self) -> Option<Index> {
        match self {
            Finding::Entry(entry) => Some(entry.log_id.index),
            _ => None,
        }
    }
}
