//! The log's API: open, append, read, purge.

mod purge;
mod read;
mod repair;
mod reset;
mod roll;
mod spares;

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use jangada_entry::{Entry, EntryType, decode_configuration};
use jangada_raft::{Configuration, HardState, Index, LogId};

use crate::batch::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, BatchHeader, Summary};
use crate::disk::{Disk, File};
use crate::error::{OpenError, WalError};
use crate::last_applied::LastApplied;
use crate::layout::{Lsn, sectors, segment_name, spare_number, u64_at};
use crate::options::{Entropy, Identity, Options};
use crate::preallocate::Spare;
use crate::recover::{
    Progress, Recovered, Report, SegmentLocation, Survey, segment_numbers, survey,
};
use crate::segment::METADATA_BYTES_MAX;
use crate::state::LogState;

use self::read::copy_of;
pub use self::reset::LogReset;
use self::roll::{SegmentChain, WalParts};
use self::spares::is_spare;

/// The usual block size of a file system. An append pads its write with zeros up to a multiple of
/// it. Otherwise the kernel would first read the last block, if that has left the page cache.
const BLOCK_BYTES: u64 = 4096;

/// Zeros that fill the rest of a sector or block.
static PADDING: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];

/// One write to the log, which one sync makes durable.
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
    state: LogState,
    /// The segments in use, oldest first; the last one is active.
    segments: Vec<SegmentLocation>,
    /// The active segment's file.
    file: D::File,
    /// The active segment's salt.
    salt: u64,
    /// The length of the active segment's file.
    capacity: u64,
    /// The sequence number and the previous CRC for the next batch.
    sequence: u64,
    crc: u32,
    pending: Pending,
    /// Whether a write or sync has failed (invariant 7).
    poisoned: bool,
    /// The size of the next spare. It doubles when a segment fills up, and shrinks on a full disk.
    segment_bytes: u64,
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
    /// Replacements for corrupt entries, until all have arrived.
    repaired: BTreeMap<Index, Entry>,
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
    /// Whether the directory contains a log, valid or not.
    ///
    /// # Errors
    /// If the directory belongs to another program, or the disk fails.
    pub fn exists(disk: &D) -> Result<bool, OpenError> {
        Ok(!segment_numbers(&disk.list()?)?.is_empty())
    }

    /// Creates an empty log, which is durable on return. An `identity` with incarnation 0 gets a
    /// random one.
    ///
    /// # Errors
    /// If there is a log already, the directory belongs to another program, or the disk fails.
    pub fn create(
        disk: D,
        options: Options,
        identity: Identity,
        configuration: Configuration,
    ) -> Result<(Wal<D>, Recovered), OpenError> {
        options.check().map_err(OpenError::Options)?;
        if Wal::exists(&disk)? {
            return Err(OpenError::Exists);
        }
        crate::newest::forget(&disk)?;
        let mut entropy = Entropy::new(options.seed);
        let mut identity = identity;
        if identity.incarnation == 0 {
            identity.incarnation = entropy.draw()?;
        }
        let hard_state = HardState::default();
        let state = LogState::new(LogId::default(), configuration, hard_state, Bytes::new());
        let leftovers: Vec<String> =
            disk.list()?.into_iter().filter(|name| is_spare(name)).collect();
        let beginning = SegmentChain {
            number: 1,
            start: LogId::default(),
            previous_end: 0,
            sequence: 1,
            previous_crc: 0,
        };
        let spare_number = leftovers.iter().filter_map(|name| spare_number(name)).max();
        let wal = Wal::begin(
            WalParts { disk, options, entropy, identity, spare_number: spare_number.unwrap_or(0) },
            state,
            Vec::new(),
            leftovers,
            &beginning,
            &[],
        )?;
        let recovered = wal.recovered(Report::default());
        Ok((wal, recovered))
    }

    /// Opens the log of a single member, or when only the applied index of its state machine is
    /// known. Checks the whole log before it changes any file. It then starts a segment with a copy
    /// of the last batch, which is durable on return.
    ///
    /// Corrupt entries up to the state machine's `durable_applied` are purged; later ones are an
    /// error.
    ///
    /// # Errors
    /// An error that says what is wrong with the log.
    pub fn open(
        disk: D,
        options: Options,
        durable_applied: Index,
    ) -> Result<(Wal<D>, Recovered), OpenError> {
        options.check().map_err(OpenError::Options)?;
        let survey = survey(&disk, Progress::Index(durable_applied))?;
        Wal::open_surveyed(disk, options, survey, None)
    }

    /// Opens the log of a cluster member, together with its state machine. Like [`Wal::open`], with
    /// two differences.
    ///
    /// The other members can replace corrupt entries that the state machine lacks. If their log IDs
    /// are known, they stay in the log and are [`Recovered::faulty`]. Otherwise the log ends before
    /// them, and is durably marked as [`Recovered::recovering`].
    ///
    /// A crash between a snapshot installation and [`Wal::reset_to_snapshot`] leaves a state
    /// machine that is ahead of the log. The log is then reset to start after the last applied
    /// entry.
    ///
    /// # Errors
    /// An error that says what is wrong with the log: [`OpenError::Alone`] if entries are lost and
    /// this member is the only voter.
    pub fn open_with_progress(
        disk: D,
        options: Options,
        last_applied: &LastApplied,
    ) -> Result<(Wal<D>, Recovered), OpenError> {
        options.check().map_err(OpenError::Options)?;
        let survey = survey(&disk, Progress::LastApplied(last_applied))?;
        Wal::open_surveyed(disk, options, survey, Some(last_applied))
    }

    /// Opens a log that has been read and checked, by starting a new segment. This is the first
    /// step of an opening that changes files.
    fn open_surveyed(
        disk: D,
        options: Options,
        mut survey: Survey,
        last_applied: Option<&LastApplied>,
    ) -> Result<(Wal<D>, Recovered), OpenError> {
        if survey.last_is_faulty {
            // It cannot be copied, so it must be durable in place.
            disk.open(&segment_name(survey.newest.number))?.sync()?;
        }
        let state = &survey.state;
        // A state machine that ends before the log's start has lost its state. The log is then all
        // there is.
        let lost = |last_applied: &&LastApplied| last_applied.applied.index < state.base.index;
        let ahead = last_applied.filter(|m| !state.holds(m.applied) && !lost(m));
        let (beginning, entries) = Wal::plan_next_segment(&disk, &mut survey, ahead)?;
        let Survey { identity, mut state, segments, leftovers, spare_number, mut report, .. } =
            survey;
        if leftovers.contains(&segment_name(beginning.number + 1)) {
            // The log now ends with a lower number, and the dropped segment is not missing.
            crate::newest::forget(&disk)?;
        }
        report.faulty = state.faulty().len() as u64;
        state.truncate(beginning.start.index);
        let entropy = Entropy::new(options.seed);
        let parts = WalParts { disk, options, entropy, identity, spare_number };
        let mut wal = Wal::begin(parts, state, segments, leftovers, &beginning, &entries)?;
        if ahead.is_some() {
            wal.release_first(wal.segments.len() - 1).map_err(to_open_error)?;
        }
        let recovered = wal.recovered(report);
        Ok((wal, recovered))
    }

    /// Decides where the segment of an opening starts, and which entries its first batch repeats.
    ///
    /// The last batch may be readable and yet not durable, if the process ended before or during
    /// its sync. It is therefore written again. If the state machine is `ahead` of the log, the
    /// segment starts after the last applied entry instead.
    fn plan_next_segment(
        disk: &D,
        survey: &mut Survey,
        ahead: Option<&LastApplied>,
    ) -> Result<(SegmentChain, Vec<Entry>), OpenError> {
        let Survey { state, segments, newest, sequence, crc, last_batch, report, .. } = survey;
        let mut entries = Vec::new();
        let end = segments.last().expect("there is a segment").end;
        let behind = |start: LogId| SegmentChain {
            number: newest.number + 1,
            start,
            previous_end: end,
            sequence: *sequence,
            previous_crc: *crc,
        };
        let beginning = match (ahead, last_batch.as_ref(), &newest.header) {
            (Some(last_applied), _, _) => {
                let LastApplied { applied, configuration } = last_applied;
                state.reset(*applied, configuration.clone());
                if state.hard_state.term < applied.term {
                    state.hard_state = HardState { term: applied.term, vote: None };
                }
                report.reset = Some(*applied);
                behind(*applied)
            }
            // The segment holds only this batch, so a copy replaces it.
            (None, Some(last), Some(newest)) if last.lsn.offset == newest.opening_bytes() => {
                entries = copy_of(disk, state, last)?;
                segments.pop();
                SegmentChain {
                    number: newest.number,
                    start: newest.start,
                    previous_end: newest.previous_end,
                    sequence: newest.sequence,
                    previous_crc: newest.previous_crc,
                }
            }
            (None, Some(last), _) => {
                entries = copy_of(disk, state, last)?;
                segments.last_mut().expect("there is a segment").end = last.lsn.offset;
                SegmentChain {
                    number: newest.number + 1,
                    start: last.after,
                    previous_end: last.lsn.offset,
                    sequence: last.sequence,
                    previous_crc: last.previous_crc,
                }
            }
            (None, None, _) => behind(state.last_log_id()),
        };
        Ok((beginning, entries))
    }

    fn recovered(&self, report: Report) -> Recovered {
        Recovered {
            identity: self.identity,
            hard_state: self.state.hard_state,
            metadata: self.state.metadata.clone(),
            configuration: self.state.configuration_at(self.state.last).clone(),
            base_configuration: self.state.base_configuration().clone(),
            configurations: self.state.configurations().cloned().collect(),
            range: self.state.range(),
            faulty: self.faulty(),
            recovering: self.state.recovering,
            report,
        }
    }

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
        self.usable()?;
        assert!(self.pending == Pending::Nothing, "log invariant 1");
        self.check(batch);
        if priority == BatchPriority::Ordinary && self.only_reserve_left() {
            return Err(WalError::Reserved);
        }
        self.check_metadata(batch.metadata.as_ref())?;
        let mut header = self.batch_header(batch);
        let bytes = header.batch_bytes();
        if bytes > BATCH_BYTES_MAX || batch.entries.len() > BATCH_ENTRIES_MAX {
            return Err(WalError::BatchTooLarge { bytes, entries: batch.entries.len() });
        }
        let end = header.lsn.offset;
        if batch.after < self.state.last || end + bytes > self.capacity {
            return self.roll(batch, priority);
        }
        header.restate(&self.state.metadata);
        let next = end + header.batch_bytes();
        let zeros =
            &PADDING[..(next.next_multiple_of(BLOCK_BYTES).min(self.capacity) - next) as usize];
        if let Err(error) = write_batch(&self.file, end, &[], &mut header, batch.entries, zeros) {
            return Err(self.failed_write(error));
        }
        self.wrote(&header, batch.entries, Pending::Contents);
        Ok(())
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
        self.state.base
    }

    /// The index of the log's first entry, or of the next one when the log is empty.
    #[must_use]
    pub fn first_index(&self) -> Index {
        self.state.base.index.next()
    }

    /// The last entry's log ID.
    #[must_use]
    pub fn last_log_id(&self) -> LogId {
        self.state.last_log_id()
    }

    /// The written bytes of the segments in use.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.end).sum()
    }

    /// The lowest purge index that keeps at most `bytes` bytes of entries, at the granularity of
    /// batches. Takes time proportional to the number of kept batches.
    #[must_use]
    pub fn index_keeping(&self, bytes: u64) -> Index {
        let mut kept = 0;
        for batch in self.state.batches.iter().rev() {
            kept += batch.entries_bytes;
            if kept > bytes {
                return batch.last;
            }
        }
        self.state.base.index
    }

    /// The log ID of the entry at `index`, or of the base; `None` outside the log.
    #[must_use]
    pub fn log_id_at(&self, index: Index) -> Option<LogId> {
        self.state.term_at(index).map(|term| LogId { index, term })
    }

    /// Whether the member must recover before it votes or counts: see [`Recovered::recovering`].
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.state.recovering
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

    /// Asserts that a batch continues the log (invariants 2 and 3).
    fn check(&self, batch: &Batch<'_>) {
        assert!(self.state.base.index <= batch.after, "log invariant 2: after the base");
        assert!(batch.after <= self.state.last, "log invariant 2: no gap");
        self.check_hard_state(batch.hard_state);
        let mut before = self.state.log_id_at(batch.after);
        for entry in batch.entries {
            let log_id = entry.log_id();
            assert!(log_id.index == before.index.next(), "log invariant 2: contiguous");
            assert!(before.term <= log_id.term, "log invariant 2: terms never fall");
            let group = u64_at(entry.bytes(), 16);
            assert!(group == self.identity.group, "an entry of the log's own group");
            before = log_id;
        }
        let entry_term = batch.entries.last().map_or(batch.hard_state.term, |_| before.term);
        assert!(entry_term <= batch.hard_state.term, "log invariant 2: the term in force");
    }

    fn check_hard_state(&self, next: HardState) {
        let HardState { term, vote } = self.state.hard_state;
        let same_term = term == next.term && (vote.is_none() || vote == next.vote);
        assert!(term < next.term || same_term, "log invariant 3");
    }

    fn check_metadata(&self, metadata: Option<&Bytes>) -> Result<(), WalError> {
        match metadata.map_or(0, Bytes::len) {
            bytes if bytes > METADATA_BYTES_MAX => Err(WalError::MetadataTooLarge { bytes }),
            _ => Ok(()),
        }
    }

    /// The header for `batch` at the end of the active segment.
    fn batch_header(&self, batch: &Batch<'_>) -> BatchHeader {
        let lsn = Lsn { segment: self.active().number, offset: self.active().end };
        BatchHeader {
            salt: self.salt,
            lsn,
            sequence: self.sequence,
            previous_crc: self.crc,
            crc: 0,
            durable: lsn,
            hard_state: batch.hard_state,
            after: self.state.log_id_at(batch.after),
            metadata: batch.metadata.clone(),
            entries: batch.entries.iter().map(Summary::of).collect(),
        }
    }

    /// Updates the in-memory state after a batch was written.
    fn wrote(&mut self, header: &BatchHeader, entries: &[Entry], pending: Pending) {
        self.state.append(header, header.lsn.offset, configurations_of(entries));
        let end = header.lsn.offset + header.batch_bytes();
        self.segments.last_mut().expect("a segment is active").end = end;
        self.sequence = header.sequence + 1;
        self.crc = header.crc;
        self.pending = pending;
        self.batches_until_retry = self.batches_until_retry.saturating_sub(1);
    }
}

fn to_open_error(error: WalError) -> OpenError {
    match error {
        WalError::Io(error) => OpenError::Io(error),
        other => OpenError::Io(io::Error::other(other.to_string())),
    }
}

fn configurations_of(entries: &[Entry]) -> Vec<(Index, Configuration)> {
    let is_configuration = |entry: &&Entry| entry.bytes()[12] == EntryType::Configuration as u8;
    let configuration = |entry: &Entry| {
        let configuration = decode_configuration(entry.payload());
        (entry.log_id().index, configuration.expect("an entry is checked before it is written"))
    };
    entries.iter().filter(is_configuration).map(configuration).collect()
}

/// Writes `opening` and then the batch at `offset`. The entries are written from their own buffers.
fn write_batch<F: File>(
    file: &F,
    offset: u64,
    opening: &[u8],
    header: &mut BatchHeader,
    entries: &[Entry],
    zeros: &[u8],
) -> io::Result<()> {
    let list = header.encode();
    let padding = |bytes: u64| {
        let rest = usize::try_from(sectors(bytes) - bytes).expect("less than a sector");
        &PADDING[..rest]
    };
    let mut slices: Vec<&[u8]> = Vec::with_capacity(entries.len() + 6);
    if !opening.is_empty() {
        slices.push(opening);
    }
    slices.push(&list);
    slices.extend(entries.iter().map(|entry| &entry.bytes()[..]));
    slices.push(padding(header.header_bytes() + header.entries_bytes()));
    slices.push(&list);
    slices.push(padding(header.header_bytes()));
    slices.push(zeros);
    file.write_at(offset, &slices)?;
    crate::written::count_batch(slices.iter().map(|slice| slice.len() as u64).sum());
    Ok(())
}
