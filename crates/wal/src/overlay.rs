//! Recognises an older copy of the log's directory that was copied over it.
//!
//! Such a copy replaces the files that it has, and leaves the segments that the log began later.
//! The result may look like a corrupted log, or like an intact log with the later entries. Dropping
//! the later segments is right only if an operator has really put the copy back, so the segments'
//! contents are no evidence. The two records of [`crate::newest`] are, and both must agree: a
//! marker has reappeared, and the recorded number has fallen below the highest marker's.
//!
//! No crash and no corruption creates a second marker. A *newer* copy over an older one does, as
//! when `rsync` runs twice without `--delete`, but then the recorded number is the highest.

use jangada_raft::{Configuration, LogId};

use crate::disk::Disk;
use crate::error::OpenError;
use crate::last_applied::LastApplied;
use crate::layout::{newest_number, segment_name, segment_number};
use crate::newest::recorded_number;
use crate::recover::{Progress, SegmentProbe, survey_files};

/// A log directory over which an older copy of it was copied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Overlay {
    /// The files that are newer than the copy: the segments in ascending order, then the markers.
    /// If they are moved away in this order, a crash in between leaves an overlay.
    pub newer_files: Vec<String>,
    /// All other files, which make up the copy's log.
    older_files: Vec<String>,
    /// The copy's newest segment.
    copied: u64,
}

/// The log of the root group that a part of the files would make.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogSummary {
    /// The entry before the first.
    pub base: LogId,
    /// The last entry.
    pub last: LogId,
    /// In force at the last entry.
    pub configuration: Configuration,
    /// Whether no entry is lost or awaits repair.
    pub is_whole: bool,
}

impl Overlay {
    /// Examines the directory without changing it.
    ///
    /// # Errors
    /// If the directory cannot be listed.
    pub fn find<D: Disk>(disk: &D) -> Result<Option<Overlay>, OpenError> {
        let names = disk.list()?;
        let Some(recorded) = recorded_number(disk) else { return Ok(None) };
        let markers = || names.iter().filter_map(|name| newest_number(name));
        // A copy of a running member may have read the number after it had listed the files.
        let copied = markers().filter(|marker| *marker <= recorded).max();
        let Some(copied) = copied.filter(|_| markers().any(|marker| marker > recorded)) else {
            return Ok(None);
        };
        let (mut newer_files, older_files): (Vec<_>, Vec<_>) =
            names.into_iter().partition(|name| {
                segment_number(name).or(newest_number(name)).is_some_and(|number| number > copied)
            });
        newer_files.sort_by_key(|name| newest_number(name));
        Ok(Some(Overlay { newer_files, older_files, copied }))
    }

    /// The number of segments that the log has begun since the copy, purged ones included. Each
    /// start begins one, so there have been no more starts than that.
    #[must_use]
    pub fn segments_begun(&self) -> u64 {
        let newest = self.newer_files.iter().filter_map(|name| newest_number(name)).max();
        newest.map_or(0, |newest| newest - self.copied)
    }

    /// Whether the copy and the newer segments certainly belong to the same life of one member.
    ///
    /// # Errors
    /// If the copy's newest segment is missing, or the disk fails.
    pub fn has_one_owner<D: Disk>(&self, disk: &D) -> Result<bool, OpenError> {
        let name = segment_name(self.copied);
        if !self.older_files.contains(&name) {
            return Err(OpenError::SegmentMissing { name });
        }
        let owner = |number| {
            SegmentProbe::read(disk, number).map(|probe| probe.header.map(|header| header.identity))
        };
        let copied = owner(self.copied)?;
        for number in self.newer_files.iter().filter_map(|name| segment_number(name)) {
            if owner(number)?.is_some_and(|newer| Some(newer) != copied) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The copy's log, next to a state machine that has come so far.
    ///
    /// # Errors
    /// If that log could not be opened.
    pub fn older_log<D: Disk>(
        &self,
        disk: &D,
        last_applied: &LastApplied,
    ) -> Result<LogSummary, OpenError> {
        summarise(disk, &self.older_files, last_applied)
    }

    /// The log of the newer segments alone.
    ///
    /// # Errors
    /// If that log could not be opened: [`OpenError::NoLog`] if they are all gone.
    pub fn newer_log<D: Disk>(&self, disk: &D) -> Result<LogSummary, OpenError> {
        summarise(disk, &self.newer_files, &LastApplied::default())
    }
}

/// Runs recovery on the files `names` alone, without changing any.
fn summarise<D: Disk>(
    disk: &D,
    names: &[String],
    last_applied: &LastApplied,
) -> Result<LogSummary, OpenError> {
    let root = survey_files(disk, names, Progress::LastApplied(last_applied))?.groups.root;
    let state = &root.entries;
    Ok(LogSummary {
        base: state.base,
        last: state.last_log_id(),
        configuration: state.configuration_at(state.last).clone(),
        is_whole: !root.member.recovering && state.faulty.is_empty(),
    })
}
