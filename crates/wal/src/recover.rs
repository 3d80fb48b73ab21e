//! Determines the contents of a log after a crash, without changing any file.
//!
//! This module chooses the files, and describes the result. [`Reader`] reads their batches, and
//! tells a torn write from corruption.

use std::collections::BTreeSet;

use bytes::Bytes;
use jangada_raft::{Configuration, HardState, Index, LogId, LogIdRange};

use crate::batch::Position;
use crate::disk::Disk;
use crate::error::OpenError;
use crate::groups::Groups;
use crate::last_applied::LastApplied;
use crate::layout::{Lsn, SECTOR, segment_name, segment_number, spare_number};
use crate::options::Identity;
use crate::reader::Reader;
use crate::segment::{HeaderFault, SegmentHeader};
use crate::verify::segment_header;
use crate::window::Window;

/// The contents of one member's log when it was opened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recovered {
    /// The member and cluster to which the log belongs.
    pub identity: Identity,
    /// The durable term and vote.
    pub hard_state: HardState,
    /// The newest metadata; empty if none was ever written.
    pub metadata: Bytes,
    /// In force at the end of the log (§6: as soon as it is appended).
    pub configuration: Configuration,
    /// In force at the start of the log.
    pub base_configuration: Configuration,
    /// The configurations of the log's entries, by index.
    pub configurations: Vec<(Index, Configuration)>,
    /// The log IDs of the entries; `prev` is the entry before the first retained one.
    pub range: LogIdRange,
    /// The entries with corrupt payloads but known log IDs. [`crate::Wal::repair`] replaces them
    /// with copies from other members.
    pub faulty: Vec<LogId>,
    /// Durable entries may be lost without a known log ID, since this start or an earlier one. The
    /// member neither votes nor counts until it again holds the entries of a leader. Then it calls
    /// [`crate::Wal::end_recovering`].
    pub recovering: bool,
    /// The highest index at which the log has ended when the member ended a recovery; 0 if it never
    /// has. The member may have applied the entries up to there before it lost them.
    pub recovered_at: Index,
    /// The findings of the recovery.
    pub report: Report,
}

/// The findings of a recovery, in addition to the log's contents.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// The position of a torn write, which was never durable.
    pub torn: Option<Lsn>,
    /// Corruption in entries that the state machine does not need. The log begins after them.
    pub purged: Option<PurgedCorruption>,
    /// Corruption that lost entries without a known log ID. The log ends before them.
    pub lost: Option<Lost>,
    /// The number of corrupt entries with known log IDs.
    pub faulty: u64,
    /// The log was reset to start after this entry, because the state machine was ahead.
    pub reset: Option<LogId>,
    /// The number of complete batches with one corrupt copy of their header.
    pub repaired: u64,
}

impl Report {
    /// Whether entries were corrupt, which no crash explains.
    #[must_use]
    pub fn has_corrupt_entries(&self) -> bool {
        self.purged.is_some() || self.lost.is_some() || self.faulty > 0
    }
}

/// Corruption in purged entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PurgedCorruption {
    /// The position of the last corruption.
    pub lsn: Lsn,
    /// The log's new base, the entry before its first.
    pub base: LogId,
}

/// Corruption that lost entries with unknown log IDs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lost {
    /// Its position.
    pub lsn: Lsn,
    /// The last entry before it, which is now the log's last.
    pub after: LogId,
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if *self == Report::default() {
            return write!(f, "the log is clean");
        }

        // `join` is the separator before the next finding.
        let mut join = "";
        if let Some(lsn) = self.torn {
            write!(f, "torn write truncated at {lsn}")?;
            join = "; ";
        }
        if let Some(PurgedCorruption { lsn, base }) = self.purged {
            write!(
                f,
                "{join}corruption at {lsn}, in applied entries: the log begins after entry {}; check \
                 the disk",
                base.index
            )?;
            join = "; ";
        }
        if let Some(Lost { lsn, after }) = self.lost {
            write!(
                f,
                "{join}corruption at {lsn}: the entries after {} are lost, and the member does not \
                 vote until it has recovered them from the others; check the disk",
                after.index
            )?;
            join = "; ";
        }
        if self.faulty > 0 {
            write!(
                f,
                "{join}{} entries are corrupt and must be replaced by other members' copies; check \
                 the disk",
                self.faulty
            )?;
            join = "; ";
        }
        if let Some(log_id) = self.reset {
            write!(
                f,
                "{join}the state machine was ahead of the log, which was reset to entry {}",
                log_id.index
            )?;
            join = "; ";
        }
        if self.repaired > 0 {
            write!(f, "{join}{} batches have one corrupt copy of their header", self.repaired)?;
        }
        Ok(())
    }
}

/// A segment in use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentLocation {
    pub(crate) number: u64,
    /// The end of its last batch.
    pub(crate) end: u64,
}

/// The last batch of a log. It may be readable and yet not durable, if the process ended before or
/// during its sync.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LastBatch {
    /// It is complete, and can be written again.
    Intact(Position),
    /// It is partly corrupt, so it cannot be written again.
    Faulty,
    /// A gap follows it, so it is known to be durable.
    Durable,
}

/// The result of reading a log: all that opening it needs, before any file has changed.
#[derive(Debug)]
pub(crate) struct Survey {
    pub(crate) identity: Identity,
    pub(crate) groups: Groups,
    /// The segments in use, oldest first; at least one.
    pub(crate) segments: Vec<SegmentLocation>,
    /// The newest segment that counts.
    pub(crate) newest: SegmentProbe,
    pub(crate) last_batch: LastBatch,
    /// Where another batch would follow.
    pub(crate) next: Position,
    /// The position to report for lost copies of entries: the last gap, or else the log's start.
    pub(crate) loss: Lsn,
    /// Files that do not count: left over from a purge, or never started.
    pub(crate) leftovers: Vec<String>,
    /// The highest number in the name of a spare, so that new names are unused.
    pub(crate) spare_number: u64,
    /// The findings about the log as a whole, and about its root group.
    pub(crate) report: Report,
}

/// The size of the smallest segment: one sector each for two segment headers, and for a batch's
/// header and trailer.
pub(crate) const SEGMENT_BYTES_MIN: u64 = 4 * SECTOR as u64;

/// File names that only an etcd data directory has.
const FOREIGN: [&str; 3] = ["member", "snap", "wal"];

/// The numbers of the segments among the file `names`. Fails if there are none and the directory
/// belongs to etcd, because it would otherwise pass for one without a log.
pub(crate) fn segment_numbers(names: &[String]) -> Result<BTreeSet<u64>, OpenError> {
    let numbers: BTreeSet<u64> = names.iter().filter_map(|name| segment_number(name)).collect();
    if numbers.is_empty()
        && let Some(name) = names.iter().find(|name| is_of_etcd(name))
    {
        return Err(OpenError::Foreign { name: name.clone() });
    }
    Ok(numbers)
}

/// Whether `name` is that of a directory or a log segment of etcd.
fn is_of_etcd(name: &str) -> bool {
    // etcd names its segments by hexadecimal numbers.
    let is_segment =
        name.ends_with(".wal") && name.starts_with(|first: char| first.is_ascii_hexdigit());
    is_segment || FOREIGN.contains(&name)
}

/// The state machine's progress, as far as the caller knows it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Progress<'a> {
    /// Its durable applied index. Lost entries after it are an error.
    Index(Index),
    /// Index, term and configuration. Lost entries after it are recovered from the other members.
    LastApplied(&'a LastApplied),
}

impl<'a> Progress<'a> {
    pub(crate) fn applied(self) -> Index {
        match self {
            Progress::Index(index) => index,
            Progress::LastApplied(last_applied) => last_applied.applied.index,
        }
    }

    pub(crate) fn last_applied(self) -> Option<&'a LastApplied> {
        match self {
            Progress::Index(_) => None,
            Progress::LastApplied(last_applied) => Some(last_applied),
        }
    }
}

/// Reads the whole log, and returns what it holds and which files are left over.
pub(crate) fn survey<D: Disk>(disk: &D, progress: Progress<'_>) -> Result<Survey, OpenError> {
    survey_files(disk, &disk.list()?, progress)
}

/// Like [`survey`], as if the directory held only `names`.
pub(crate) fn survey_files<D: Disk>(
    disk: &D,
    names: &[String],
    progress: Progress<'_>,
) -> Result<Survey, OpenError> {
    // A log whose newest segment is gone would look complete, but a marker file tells of it.
    crate::newest::check(names)?;

    // The log consists of the newest segments with consecutive numbers. Read their headers.
    let numbers = segment_numbers(names)?;
    let mut probes = Vec::new();
    for number in newest_contiguous_run(&numbers) {
        probes.push(SegmentProbe::read(disk, number)?);
    }
    let first = probes.first().ok_or(OpenError::NoLog)?.number;

    // Spares, which are files kept for future segments, and the segments before a gap do not count.
    let mut leftovers: Vec<String> =
        names.iter().filter(|name| spare_number(name).is_some()).cloned().collect();
    leftovers.extend(numbers.range(..first).map(|number| segment_name(*number)));
    let highest_spare = names.iter().filter_map(|name| spare_number(name)).max().unwrap_or(0);

    // A crash may have left the newest segment with its first batch absent or torn, and then that
    // segment does not count either. Read the batches of all others in order.
    let mut reader = Reader::begin(probes, progress)?;
    reader.drop_unstarted_segment(disk, &mut leftovers)?;
    reader.walk(disk)?;
    reader.finish(leftovers, highest_spare)
}

/// The newest segment numbers without a gap, oldest first. Of 3, 4, 7 and 8, these are 7 and 8.
///
/// Segments before a gap are left over from a purge. If the gap is a loss instead, and the state
/// machine needs the lost entries, the log's base is above its applied index. That is rejected
/// later.
fn newest_contiguous_run(numbers: &BTreeSet<u64>) -> Vec<u64> {
    let mut run: Vec<u64> = Vec::new();
    for number in numbers.iter().rev() {
        if run.last().is_some_and(|newer| *newer != number + 1) {
            break;
        }
        run.push(*number);
    }
    run.reverse();
    run
}

/// A segment's number and header, read before any of its batches.
#[derive(Debug)]
pub(crate) struct SegmentProbe {
    pub(crate) number: u64,
    /// `None` if neither copy is valid, or the header belongs to another segment.
    pub(crate) header: Option<SegmentHeader>,
}

impl SegmentProbe {
    /// Reads the header of segment `number`. A corrupt header is no error yet, because a crash may
    /// have torn it. A header in an unknown format is one.
    pub(crate) fn read<D: Disk>(disk: &D, number: u64) -> Result<SegmentProbe, OpenError> {
        let file = disk.open(&segment_name(number))?;
        let header = match segment_header(&mut Window::new(&file)?) {
            Ok(header) if header.number() == number => Some(header),
            Ok(_) | Err(HeaderFault::Bad) => None,
            Err(HeaderFault::Format(found)) => return Err(OpenError::Format { found }),
        };
        Ok(SegmentProbe { number, header })
    }
}
