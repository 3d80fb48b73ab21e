//! The log's API: open, append, read, purge.

mod hosted;
mod open;
mod purge;
mod read;
mod reclaim;
mod repair;
mod roll;
mod spares;

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use jangada_entry::Entry;
use jangada_raft::{Configuration, HardState, Index, LogId};

use crate::batch::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, Encoder, Part, Position};
use crate::disk::{Disk, File};
use crate::error::WalError;
use crate::groups::Groups;
use crate::layout::{Lsn, OFFSET_MAX, sectors, u64_at};
use crate::options::{Entropy, Identity, Options};
use crate::preallocate::Spare;
use crate::recover::SegmentLocation;
use crate::section::{METADATA_BYTES_MAX, SectionKind};

pub use self::hosted::{Change, GroupLog};
pub use self::purge::LogReset;
pub use self::reclaim::Reclaimed;
use self::reclaim::Reclaiming;

/// The usual block size of a file system. An append pads its write with zeros up to a multiple of
/// it. Otherwise the kernel would first read the last block, if that has left the page cache.
const BLOCK_BYTES: u64 = 4096;

/// Zeros that fill the rest of a sector or block.
static PADDING: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];

/// One member's write to the log, which one sync makes durable.
#[derive(Clone, Debug)]
pub struct Batch<'a> {
    /// The current term and vote.
    pub hard_state: HardState,
    /// The member's metadata, opaque to the log, if it changes. At most [`METADATA_BYTES_MAX`]
    /// bytes.
    pub metadata: Option<Bytes>,
    /// Drop every entry after this index, then append the new ones. The log's last index to drop
    /// nothing.
    pub after: Index,
    /// The new entries, contiguous from `after`.
    pub entries: &'a [Entry],
}

/// What the next sync must make durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pending {
    Nothing,
    /// Contents of the active segment.
    Contents,
    /// The same, and the segment's file name.
    ContentsAndName,
}

/// The write-ahead log. One process owns it, and one thread calls it.
#[derive(Debug)]
pub struct Wal<D: Disk> {
    disk: D,
    options: Options,
    entropy: Entropy,
    identity: Identity,
    groups: Groups,
    /// The position to report if a member turns out to have lost copies of its entries.
    loss: Lsn,
    /// The segments in use, oldest first; the last one is active.
    segments: Vec<SegmentLocation>,
    /// The active segment's file.
    file: D::File,
    /// The length of the active segment's file.
    capacity: u64,
    /// The bytes of the last segment header, in both copies.
    opening_bytes: u64,
    /// Where the next batch goes, if it fits.
    next: Position,
    pending: Pending,
    /// Whether a write or sync has failed (invariant 7).
    poisoned: bool,
    /// The size of the next spare. It follows `filled_bytes`, and shrinks on a full disk.
    segment_bytes: u64,
    /// How much of the segments recent batches have filled. Each batch lets it decay.
    filled_bytes: u64,
    /// Prepared files that can become segments.
    spares: Vec<Spare>,
    /// Released files, which can become spares or be removed.
    recycled: Vec<String>,
    /// Whether a [`Preallocation`](crate::Preallocation) is in progress.
    preparing: bool,
    /// Counts down to the next attempt to make a spare after a lack of space; otherwise 0.
    batches_until_retry: u32,
    /// The number in the newest spare's name.
    spare_number: u64,
    /// The segment that [`Wal::record_newest`] has last recorded.
    recorded: u64,
    /// Whether the last attempt to make a segment found no space.
    out_of_space: bool,
    /// Whether the last write that needed a segment got none. It may have needed a larger one than
    /// the spares.
    write_starved: bool,
    /// The bytes of entries in the newest batches that had any, oldest first.
    recent_bytes: VecDeque<u64>,
    reclaiming: Reclaiming,
}

/// Whether the disk has space for the log to grow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Space {
    /// There is enough space.
    Plenty,
    /// The next segments could not be made. The remaining ones are reserved for essential batches.
    Reserve,
}

/// Whether a batch may use the reserved space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BatchPriority {
    /// Rejected when only the reserve is left.
    Ordinary,
    /// Needed to free space, or to stay in the cluster meanwhile: term and vote, a no-op, a
    /// configuration, a compaction, a deletion, an alarm.
    Essential,
}

impl<D: Disk> Wal<D> {
    /// Writes a batch and makes it durable: [`Wal::write`] and [`Wal::sync`].
    ///
    /// # Errors
    /// Those of the two.
    pub fn append(&mut self, batch: &Batch<'_>) -> Result<(), WalError> {
        self.append_as(BatchPriority::Essential, batch)
    }

    /// [`Wal::write_as`], then [`Wal::sync`].
    ///
    /// # Errors
    /// Those of the two.
    pub fn append_as(
        &mut self,
        priority: BatchPriority,
        batch: &Batch<'_>,
    ) -> Result<(), WalError> {
        self.write_as(priority, batch)?;
        self.sync()
    }

    /// Writes a batch. It is durable once [`Wal::sync`] has returned.
    ///
    /// # Errors
    /// [`WalError::Full`], [`WalError::MetadataTooLarge`] and [`WalError::BatchTooLarge`] leave the
    /// log unchanged. On a file system without in-place writes, space may run out at the very end.
    /// The batch may then exist after a restart, like any unacknowledged one. After
    /// [`WalError::Io`], the log is unusable.
    ///
    /// # Panics
    /// If the previous batch is not durable yet (log invariant 1), the entries do not follow
    /// `after` (2), or term or vote go back (3).
    pub fn write(&mut self, batch: &Batch<'_>) -> Result<(), WalError> {
        self.write_as(BatchPriority::Essential, batch)
    }

    /// Like [`Wal::write`], but an ordinary batch does not use the reserve.
    ///
    /// # Errors
    /// Those of [`Wal::write`], and [`WalError::Reserved`].
    ///
    /// # Panics
    /// Like [`Wal::write`].
    pub fn write_as(&mut self, priority: BatchPriority, batch: &Batch<'_>) -> Result<(), WalError> {
        self.ready()?;
        let part = self.part(self.identity.group, None, batch)?;
        self.write_parts(priority, &[part])
    }

    /// Writes one batch with these sections.
    fn write_parts(&mut self, priority: BatchPriority, parts: &[Part<'_>]) -> Result<(), WalError> {
        if priority == BatchPriority::Ordinary && self.only_reserve_left() {
            return Err(WalError::Reserved);
        }
        let mut header = encode(&self.groups, parts)?;
        let end = self.next.lsn.offset + header.sizes().batch();
        let capacity = self.capacity.min(OFFSET_MAX);
        self.note_filled(header.sizes().batch());
        if end > capacity {
            self.roll(priority, &mut header, parts)?;
            self.resize_spares();
            return Ok(());
        }
        let crc = header.seal(&self.next, self.next.lsn);
        let zeros = &PADDING[..(end.next_multiple_of(BLOCK_BYTES).min(capacity) - end) as usize];
        let offset = self.next.lsn.offset;
        if let Err(error) = write_batch(&self.file, offset, &[], &header, parts, zeros) {
            return Err(self.failed_write(error));
        }
        self.wrote(&header, crc, parts, Pending::Contents);
        Ok(())
    }

    /// Writes one batch with these sections, and makes it durable.
    fn append_parts(&mut self, parts: &[Part<'_>]) -> Result<(), WalError> {
        self.write_parts(BatchPriority::Essential, parts)?;
        self.sync()
    }

    /// Makes written batches durable.
    ///
    /// # Errors
    /// [`WalError::Io`] if the disk fails. The log is then poisoned, and the process must stop.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.usable()?;
        let synced = match self.pending {
            Pending::Nothing => Ok(()),
            Pending::Contents => self.file.sync(),
            Pending::ContentsAndName => self.file.sync().and_then(|()| self.disk.sync_directory()),
        };
        synced.map_err(|error| self.poison(error))?;
        self.pending = Pending::Nothing;
        Ok(())
    }

    /// The entry before the log's first.
    #[must_use]
    pub fn base(&self) -> LogId {
        self.groups.root.entries.base
    }

    /// The index of the log's first entry, or of the next one when the log is empty.
    #[must_use]
    pub fn first_index(&self) -> Index {
        self.groups.root.entries.base.index.next()
    }

    /// The last entry's log ID.
    #[must_use]
    pub fn last_log_id(&self) -> LogId {
        self.groups.root.entries.last_log_id()
    }

    /// The written bytes of the segments in use.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.end).sum()
    }

    /// The free bytes of the log's disk; `None` if that is not known.
    #[must_use]
    pub fn free_bytes(&self) -> Option<u64> {
        self.file.free_bytes()
    }

    /// The highest purge index that keeps the newest `bytes` of the log. Headers and padding count,
    /// because with small entries they take most of the space.
    #[must_use]
    pub fn index_keeping(&self, bytes: u64) -> Index {
        let mut later_bytes = 0;
        let released = self.segments.iter().rev().find(|segment| {
            let is_enough = bytes <= later_bytes;
            later_bytes += segment.end;
            is_enough
        });
        let locations = &self.groups.root.entries.locations;
        released
            .and_then(|segment| locations.last_up_to(segment.number))
            .unwrap_or(self.base().index)
    }

    /// The log ID of the entry at `index`, or of the base; `None` outside the log.
    #[must_use]
    pub fn log_id_at(&self, index: Index) -> Option<LogId> {
        self.groups.root.entries.term_at(index).map(|term| LogId { index, term })
    }

    /// Whether the member must recover before it votes or counts: see
    /// [`Recovered::recovering`](crate::Recovered::recovering).
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.groups.root.member.recovering
    }

    /// The member and cluster to which the log belongs.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    fn active(&self) -> &SegmentLocation {
        self.segments.last().expect("a segment is active")
    }

    fn usable(&self) -> Result<(), WalError> {
        if self.poisoned { Err(WalError::Poisoned) } else { Ok(()) }
    }

    fn poison(&mut self, error: io::Error) -> WalError {
        self.poisoned = true;
        WalError::Io(error)
    }

    /// A lack of space leaves the log unchanged. Any other error poisons it.
    fn failed_write(&mut self, error: io::Error) -> WalError {
        match WalError::from(error) {
            WalError::Io(error) => self.poison(error),
            other => other,
        }
    }

    /// Fails if the log is poisoned, and asserts that it can take another batch (invariant 1).
    fn ready(&self) -> Result<(), WalError> {
        self.usable()?;
        assert!(self.pending == Pending::Nothing, "log invariant 1");
        Ok(())
    }

    /// The section for a member's write, which follows a reset to a snapshot if `reset` is set.
    /// Asserts that the write continues the member's log (invariants 2 and 3).
    fn part<'a>(
        &self,
        group: u64,
        reset: Option<&(LogId, Configuration)>,
        batch: &Batch<'a>,
    ) -> Result<Part<'a>, WalError> {
        let log = self.groups.log(group);
        assert!(log.entries.base.index <= batch.after, "log invariant 2: after the base");
        let mut section = match reset {
            Some((log_id, configuration)) => {
                assert!(log_id.term <= batch.hard_state.term, "log invariant 2: the term in force");
                log.member.section(SectionKind::Reset, *log_id, configuration)
            }
            None if batch.after < log.entries.last => {
                log.section(SectionKind::Truncate, batch.after)
            }
            None => log.member.append(log.entries.last_log_id()),
        };
        assert!(batch.after == section.after.index, "log invariant 2: no gap");
        check_hard_state(section.hard_state, batch.hard_state);
        check_entries(group, section.after, batch);
        section.hard_state = batch.hard_state;
        if let Some(metadata) = &batch.metadata {
            if metadata.len() > METADATA_BYTES_MAX {
                return Err(WalError::MetadataTooLarge { bytes: metadata.len() });
            }
            section.metadata = Some(metadata.clone());
        }
        Ok(Part { section, entries: batch.entries })
    }

    /// Updates the in-memory state after a batch was written at the next position.
    fn wrote(&mut self, header: &Encoder, crc: u32, parts: &[Part<'_>], pending: Pending) {
        let (sizes, lsn) = (header.sizes(), self.next.lsn);
        self.groups.apply(parts, lsn.plus(sizes.header));
        self.next.lsn = lsn.plus(sizes.batch());
        self.next.sequence += 1;
        self.next.previous_crc = crc;
        self.segments.last_mut().expect("a segment is active").end = self.next.lsn.offset;
        self.pending = pending;
        self.batches_until_retry = self.batches_until_retry.saturating_sub(1);
        self.note_batch(sizes.entries);
        if self.groups.is_shared() {
            self.reclaiming.wrote(&self.groups, parts, lsn.segment, sizes.batch());
        }
    }
}

fn check_hard_state(HardState { term, vote }: HardState, next: HardState) {
    let same_term = term == next.term && (vote.is_none() || vote == next.vote);
    assert!(term < next.term || same_term, "log invariant 3");
}

fn check_entries(group: u64, after: LogId, batch: &Batch<'_>) {
    let mut before = after;
    for entry in batch.entries {
        let log_id = entry.log_id();
        assert!(log_id.index == before.index.next(), "log invariant 2: contiguous");
        assert!(before.term <= log_id.term, "log invariant 2: terms never fall");
        assert!(u64_at(entry.bytes(), 16) == group, "an entry of the section's own group");
        before = log_id;
    }
    let entry_term = batch.entries.last().map_or(batch.hard_state.term, |_| before.term);
    assert!(entry_term <= batch.hard_state.term, "log invariant 2: the term in force");
}

/// The header of a batch with these sections.
fn encode(groups: &Groups, parts: &[Part<'_>]) -> Result<Encoder, WalError> {
    let mut header = Encoder::of(parts);
    let root = &groups.root.member;
    if let [Part { section, .. }] = parts
        && section.group == root.group
        && section.metadata.is_none()
    {
        header.restate(&root.metadata);
    }
    let bytes = header.sizes().batch();
    if bytes > BATCH_BYTES_MAX || header.entries > BATCH_ENTRIES_MAX {
        return Err(WalError::BatchTooLarge { bytes, entries: header.entries });
    }
    Ok(header)
}

/// Writes `opening` and then the batch at `offset`. The entries are written from their own buffers.
fn write_batch<F: File>(
    file: &F,
    offset: u64,
    opening: &[u8],
    header: &Encoder,
    parts: &[Part<'_>],
    zeros: &[u8],
) -> io::Result<()> {
    let sizes = header.sizes();
    let padding = |bytes: u64| {
        let rest = usize::try_from(sectors(bytes) - bytes).expect("less than a sector");
        &PADDING[..rest]
    };
    let mut slices: Vec<&[u8]> = Vec::with_capacity(header.entries + 6);
    if !opening.is_empty() {
        slices.push(opening);
    }
    slices.push(header.bytes());
    for part in parts {
        slices.extend(part.entries.iter().map(|entry| &entry.bytes()[..]));
    }
    slices.push(padding(sizes.header + sizes.entries));
    slices.push(header.bytes());
    slices.push(padding(sizes.header));
    slices.push(zeros);
    file.write_at(offset, &slices)?;
    crate::written::count_batch(sizes.batch() + (opening.len() + zeros.len()) as u64);
    Ok(())
}
