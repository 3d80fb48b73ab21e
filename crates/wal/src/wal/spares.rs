//! Prepared segments, and released files that can become such.
//!
//! On a full disk, a member still needs log entries to free space, such as a compaction. The last
//! spare is therefore reserved for essential batches, and ordinary ones are rejected before that.

use std::io;

use super::{BatchPriority, Pending, Space, Wal};
use crate::disk::Disk;
use crate::error::{WalError, is_full};
use crate::layout::{sectors, spare_name, spare_number};
use crate::preallocate::{
    PIECE_BYTES_MAX, Preallocation, Prepared, SegmentSource, Spare, SpareRequest, Zeroing,
};

/// An attempt to make a spare writes up to a segment of zeros, and the log has no clock, so it
/// counts batches between attempts. A write that needs a segment makes its own attempt.
pub(super) const RETRY_BATCHES: u32 = 256;

/// Segments reserved for essential batches. One holds enough no-ops, compactions and deletions to
/// free space.
const RESERVED: usize = 1;

/// The most released files that are kept for reuse; further ones are removed. Filling a released
/// file with zeros takes half as long as filling a new one.
const RECYCLED_MAX: usize = 2;

/// The size of a piece of zeros, as a multiple of the last batch. Preallocation thus stays ahead of
/// the log, while its syncs hardly delay the log's own.
const PIECE_BATCHES: u64 = 4;

/// The smallest piece, which bounds the number of syncs for one spare when batches are small.
const PIECE_BYTES_MIN: u64 = 256 << 10;

/// How many of the newest batches decide whether a spare is only allocated. A few large batches
/// among small ones do not, and a lasting change of the load does within a few segments.
const RECENT_BATCHES: usize = 256;

/// About how many of the newest batches make up the rate of writes. They are the log's clock: each
/// takes a sync, and under load they grow larger rather than more frequent.
const RATE_BATCHES: u64 = 4096;

/// A spare has what those batches have filled, divided by this number. So under a steady load it
/// lasts for a thousand syncs, and a burst leaves two spares of a quarter of its size.
const SPARE_PART: u64 = 4;

/// The size of spares under the lightest load. It leaves room for an occasional large batch, which
/// would otherwise wait for a file, and on a full disk not fit into the reserve.
const QUIET_SPARE_BYTES: u64 = 4 << 20;

/// The least size of a segment with several groups, as a multiple of its header. The header grows
/// with the number of groups, and must not fill small segments.
const SEGMENT_HEADERS_MIN: u64 = 4;

impl<D: Disk> Wal<D> {
    /// Whether the disk has space for the log to grow. A lack of space shows before the active
    /// segment is full, when the segment after the next one cannot be made. It also shows when a
    /// write waits for a segment.
    #[must_use]
    pub fn space(&self) -> Space {
        if self.write_starved || self.only_reserve_left() { Space::Reserve } else { Space::Plenty }
    }

    /// Whether the only prepared segment is the last one for which there is space.
    pub(super) fn only_reserve_left(&self) -> bool {
        self.out_of_space && self.spares.len() <= RESERVED
    }

    /// There may be space again: the next [`Wal::preallocation`] makes an attempt. Without this
    /// call, the log tries only from time to time, because it has no clock.
    pub fn retry_space(&mut self) {
        self.batches_until_retry = 0;
    }

    /// The number of prepared segments. With none and a full disk, the next roll fails.
    #[must_use]
    pub fn spares_ready(&self) -> usize {
        self.spares.len()
    }

    /// Lets the next start notice if the newest segment was deleted, or an older copy of the
    /// directory was [put over it](crate::Overlay). Call it between writes. It costs one sync for
    /// each new segment.
    pub fn record_newest(&mut self) {
        let number = self.active().number;
        let is_durable = !self.poisoned && self.pending == Pending::Nothing;
        if is_durable && std::mem::replace(&mut self.recorded, number) != number {
            // No entry depends on the records, so the log goes on without them.
            let _ = crate::newest::record(&self.disk, number);
        }
    }

    /// A job for a background thread, if there is one: prepares segments, and removes files that
    /// are no longer needed. At most one is in progress, until its result is passed to
    /// [`Wal::prepared`].
    pub fn preallocation(&mut self) -> Option<Preallocation> {
        if self.preparing || self.poisoned || self.batches_until_retry > 0 {
            return None;
        }
        let make = (self.spares.len() < self.options.spares).then(|| self.next_spare_request());
        let remove = match make {
            Some(_) => Vec::new(),
            None => self.recycled.split_off(RECYCLED_MAX.min(self.recycled.len())),
        };
        if make.is_none() && remove.is_empty() {
            return None;
        }
        self.preparing = true;
        let unused_name = self.may_shrink().then(|| self.new_spare_name());
        Some(Preallocation { remove, make, unused_name })
    }

    /// Accepts the result of the [`Preallocation`] in progress.
    ///
    /// # Errors
    /// [`WalError::Full`] if not even the smallest segment fits. The log continues with the
    /// segments that it has. [`WalError::Io`] if the disk failed: the log is poisoned.
    pub fn prepared(&mut self, prepared: Prepared) -> Result<(), WalError> {
        self.preparing = false;
        let bytes_min = self.segment_bytes_min();
        match prepared.result {
            Ok(spare) => {
                self.spares.extend(spare);
                // The reserve alone is not enough.
                self.out_of_space &= self.spares.len() < self.options.spares.min(RESERVED + 1);
                Ok(())
            }
            Err(WalError::Io(error)) => Err(self.poison(error)),
            Err(_) if self.segment_bytes > bytes_min => {
                self.segment_bytes = sectors(self.segment_bytes / 4).max(bytes_min);
                Ok(())
            }
            Err(error) => {
                self.batches_until_retry = RETRY_BATCHES;
                self.out_of_space = true;
                Err(error)
            }
        }
    }

    /// Describes the next spare. If none is ready, it is filled in the largest pieces.
    pub(super) fn next_spare_request(&mut self) -> SpareRequest {
        let batch_bytes = self.last_batch_bytes();
        let piece_bytes = (PIECE_BATCHES * batch_bytes).next_power_of_two();
        let least = if self.spares.is_empty() { PIECE_BYTES_MAX } else { PIECE_BYTES_MIN };
        let piece_bytes = piece_bytes.clamp(least, PIECE_BYTES_MAX);
        // The oldest first, so that none of an earlier size stays.
        let (name, origin) = match self.recycled.is_empty() {
            false => (self.recycled.remove(0), SegmentSource::Recycled),
            true => (self.new_spare_name(), SegmentSource::New),
        };
        let zeroing = self.next_zeroing();
        let bytes = if self.groups.is_shared() {
            self.segment_bytes.max(self.segment_bytes_min())
        } else {
            self.segment_bytes
        };
        SpareRequest { name, bytes, origin, zeroing, piece_bytes }
    }

    /// The size of the smallest segment that is worth making.
    fn segment_bytes_min(&self) -> u64 {
        let headers = if self.groups.is_shared() { SEGMENT_HEADERS_MIN } else { 0 };
        sectors(self.options.segment_bytes_min).max(headers * self.opening_bytes)
    }

    /// Notes what a batch fills of a segment.
    pub(super) fn note_filled(&mut self, bytes: u64) {
        self.filled_bytes = self.filled_bytes - self.filled_bytes / RATE_BATCHES + bytes;
    }

    /// Lets the size of the next spares follow the rate of writes, once a segment has filled up. It
    /// at most doubles, since it may have shrunk for lack of space.
    pub(super) fn resize_spares(&mut self) {
        let kept = if self.may_shrink() { 0 } else { self.segment_bytes };
        let least = QUIET_SPARE_BYTES.max(2 * self.last_batch_bytes()).max(kept);
        let wanted = (self.filled_bytes / SPARE_PART).max(least);
        let bytes = wanted.min(2 * self.segment_bytes).max(self.options.segment_bytes_min);
        self.segment_bytes = sectors(bytes.min(self.options.segment_bytes_max));
    }

    /// With several groups, a full disk is freed by rewriting an old segment into the spares. They
    /// must therefore stay as large.
    fn may_shrink(&self) -> bool {
        !self.groups.is_shared()
    }

    /// Notes the bytes of a batch's entries, from which the preparation of spares follows.
    pub(super) fn note_batch(&mut self, entries_bytes: u64) {
        if entries_bytes == 0 {
            return;
        }
        if self.recent_bytes.len() == RECENT_BATCHES {
            self.recent_bytes.pop_front();
        }
        self.recent_bytes.push_back(entries_bytes);
    }

    /// The bytes of entries in the last batch that had any.
    pub(super) fn last_batch_bytes(&self) -> u64 {
        self.recent_bytes.back().copied().unwrap_or(0)
    }

    /// The bytes of batches that fit without a new file: into the active segment and the spares.
    pub(super) fn room(&self) -> u64 {
        let spares = self.spares.iter().map(|spare| spare.bytes.saturating_sub(self.opening_bytes));
        self.capacity - self.next.lsn.offset + spares.sum::<u64>()
    }

    /// Written zeros cost something for each byte, and allocation costs something for each sync. So
    /// allocation is the cheaper way if batches are large. A log that is out of space writes zeros,
    /// because only that is certain to leave a recycled file its blocks.
    fn next_zeroing(&self) -> Zeroing {
        let count = self.recent_bytes.len().max(1) as u64;
        let mean_bytes = self.recent_bytes.iter().sum::<u64>() / count;
        if mean_bytes >= self.options.allocate_from_batch_bytes && !self.out_of_space {
            Zeroing::Allocate
        } else {
            Zeroing::Write
        }
    }

    /// A name that no file has had since the log was opened.
    pub(super) fn new_spare_name(&mut self) -> String {
        self.spare_number += 1;
        spare_name(self.spare_number)
    }

    /// A prepared segment of at least `needed` bytes. If there is none, the smallest sufficient one
    /// is made at once, since a write waits for it. An ordinary write does not take the last
    /// prepared one.
    pub(super) fn take_spare(
        &mut self,
        needed: u64,
        priority: BatchPriority,
    ) -> Result<(Spare, D::File), WalError> {
        let taken = self.try_take_spare(needed, priority);
        self.write_starved = matches!(taken, Err(WalError::Full | WalError::Reserved));
        taken
    }

    fn try_take_spare(
        &mut self,
        needed: u64,
        priority: BatchPriority,
    ) -> Result<(Spare, D::File), WalError> {
        let reserved = if priority == BatchPriority::Ordinary { RESERVED } else { 0 };
        let fit = self.spares.iter().position(|spare| needed <= spare.bytes);
        if let Some(at) = fit.filter(|_| reserved < self.spares.len()) {
            let spare = self.spares.remove(at);
            return match self.disk.open(&spare.name) {
                Ok(file) => Ok((spare, file)),
                // An operator has deleted it to free space. It held no entries.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    self.try_take_spare(needed, priority)
                }
                Err(error) => Err(self.failed_write(error)),
            };
        }
        let bytes = needed.max(self.segment_bytes_min());
        let name = self.new_spare_name();
        match prepare_inline(&self.disk, name, &mut self.recycled, bytes) {
            Ok(made) => Ok(made),
            Err(error) if is_full(&error) => {
                self.out_of_space = true;
                Err(if fit.is_some() { WalError::Reserved } else { WalError::Full })
            }
            Err(error) => Err(self.failed_write(error)),
        }
    }

    /// Removes a file from the log. Under its new name, it can become a spare or be removed.
    pub(super) fn release(&mut self, name: String) -> io::Result<()> {
        let spare = self.new_spare_name();
        match self.disk.rename(&name, &spare) {
            Ok(()) => self.recycled.push(spare),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

pub(super) fn is_spare(name: impl AsRef<str>) -> bool {
    spare_number(name.as_ref()).is_some()
}

/// Prepares a segment while a write waits: a new and small file, which is quickly filled. On a full
/// disk, it reuses a released file, which may need no new space.
pub(super) fn prepare_inline<D: Disk>(
    disk: &D,
    name: String,
    recycled: &mut Vec<String>,
    bytes: u64,
) -> io::Result<(Spare, D::File)> {
    let (zeroing, piece_bytes) = (Zeroing::Write, PIECE_BYTES_MAX);
    let make = SpareRequest { name, bytes, origin: SegmentSource::New, zeroing, piece_bytes };
    let error = match make.run(disk) {
        Ok(made) => return Ok(made),
        Err(error) => error,
    };
    // A partial file would use scarce space. If removing it fails, the next opening finds it.
    let _ = disk.remove(&make.name);
    if !is_full(&error) {
        return Err(error);
    }
    let Some(name) = recycled.pop() else { return Err(error) };
    let make = SpareRequest { name, bytes, origin: SegmentSource::Recycled, zeroing, piece_bytes };
    let made = make.run(disk);
    if made.is_err() {
        recycled.push(make.name);
    }
    made
}
