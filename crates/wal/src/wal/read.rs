//! Reads entries, and verifies each against its checksums and its log ID.

use std::ops::RangeInclusive;

use bytes::{Buf, BytesMut};
use jangada_entry::{Entry, Header};
use jangada_raft::Index;

use super::Wal;
use crate::disk::{Disk, File};
use crate::error::WalError;
use crate::groups::MemberLog;
use crate::layout::{Lsn, segment_name, u64_at};
use crate::locations::{RUN_BYTES_MAX, Run};

impl<D: Disk> Wal<D> {
    /// Reads and verifies entries from `from` up to `last`: as many as fit into `bytes_max`, but at
    /// least one. Stops before the first entry that is known to be corrupt.
    ///
    /// # Errors
    /// [`WalError::Faulty`] if the first entry is known to be corrupt. [`WalError::Corruption`] if
    /// an entry turns out to be corrupt. [`WalError::Io`] if the disk fails.
    ///
    /// # Panics
    /// If the log does not hold all of `from..=last`.
    pub fn read(&self, from: Index, last: Index, bytes_max: u64) -> Result<Vec<Entry>, WalError> {
        self.read_log(&self.groups.root, from..=last, bytes_max)
    }

    pub(super) fn read_log(
        &self,
        log: &MemberLog,
        range: RangeInclusive<Index>,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, WalError> {
        self.usable()?;
        read_entries(&self.disk, Some((self.active().number, &self.file)), log, range, bytes_max)
    }
}

/// See [`Wal::read`]. `active` is a segment that is open already, with its number.
pub(super) fn read_entries<D: Disk>(
    disk: &D,
    active: Option<(u64, &D::File)>,
    log: &MemberLog,
    range: RangeInclusive<Index>,
    bytes_max: u64,
) -> Result<Vec<Entry>, WalError> {
    let (state, (from, last)) = (&log.entries, range.into_inner());
    assert!(state.base.index < from && from <= last, "the entries lie within the log");
    assert!(last <= state.last, "the entries lie within the log");
    let faulty = state.first_faulty_from(from);
    if faulty == Some(from) {
        return Err(WalError::Faulty { log_id: state.log_id_at(from) });
    }
    let last = faulty.map_or(last, |index| last.min(index.previous()));
    let mut reading = Reading { log, next: from, bytes_left: bytes_max, entries: Vec::new() };
    for extent in state.locations.after(from.previous()) {
        let opened;
        let file = match active.filter(|(number, _)| *number == extent.segment) {
            Some((_, file)) => file,
            None => {
                opened = disk.open(&segment_name(extent.segment))?;
                &opened
            }
        };
        for run in extent.runs_after(from.previous()) {
            let until = extent.last_of(run).min(last);
            reading.read_run(file, extent.segment, run, until)?;
            if reading.next <= until || until == last {
                return Ok(reading.entries);
            }
        }
    }
    unreachable!("log invariant 2: every entry has a location")
}

/// A read in progress.
struct Reading<'a> {
    log: &'a MemberLog,
    /// The first entry that has not been read.
    next: Index,
    bytes_left: u64,
    entries: Vec<Entry>,
}

impl Reading<'_> {
    /// The first entry is read regardless of its size.
    fn fits(&self, bytes: u64) -> bool {
        self.entries.is_empty() || bytes <= self.bytes_left
    }

    /// Reads the entries of a run up to `until`, as long as they fit.
    fn read_run<F: File>(
        &mut self,
        file: &F,
        segment: u64,
        run: &Run,
        until: Index,
    ) -> Result<(), WalError> {
        // A larger run is a single entry.
        if !self.fits(if run.bytes > RUN_BYTES_MAX { u64::from(run.bytes) } else { 1 }) {
            return Ok(());
        }
        let mut buffer = BytesMut::zeroed(run.bytes as usize);
        file.read_at(u64::from(run.offset), &mut buffer)?;
        let mut buffer = buffer.freeze();
        while self.next <= until {
            let offset = u64::from(run.offset + run.bytes) - buffer.len() as u64;
            let corruption =
                WalError::Corruption { lsn: Lsn { segment, offset }, index: self.next };
            // Entries before the first requested one are skipped without checking their payloads.
            if let Some(skipped) = self.earlier_entry(&buffer) {
                buffer.advance(skipped);
                continue;
            }
            let Some(entry) = Entry::decode(&mut buffer).ok().filter(|entry| self.is_next(entry))
            else {
                return Err(corruption);
            };
            let bytes = entry.bytes().len() as u64;
            if !self.fits(bytes) {
                break;
            }
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            self.entries.push(entry);
            self.next = self.next.next();
        }
        Ok(())
    }

    /// The length of the entry at the start of `bytes`, if it precedes the next one to read.
    fn earlier_entry(&self, bytes: &[u8]) -> Option<usize> {
        if u64_at(bytes.get(24..32)?, 0) >= self.next.0 {
            return None;
        }
        let length = Header::decode(bytes).ok()?.length as usize;
        (length <= bytes.len()).then_some(length)
    }

    fn is_next(&self, entry: &Entry) -> bool {
        entry.log_id() == self.log.entries.log_id_at(self.next)
            && u64_at(entry.bytes(), 16) == self.log.member.group
    }
}
