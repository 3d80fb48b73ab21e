//! Holds rows with large values in append-only segments (`docs/adr/018-value-log.md`).
//!
//! In the B-tree, a large row would take up to twice its size, because page sizes are powers of
//! two, and every start and defragmentation would read it. So the tree holds only a pointer.
//!
//! Invariants:
//! 1. A row and its segment's name are durable before a commit points to them.
//! 2. No block is written again once a commit points into it.
//! 3. A segment is removed only after a commit without a pointer into it. Readers keep it open.
//! 4. Each read is verified. After a failed one, the next start reads all rows. A read that may not
//!    wait for the disk does not count: its caller repeats it as one that may.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use redb::StorageBackend;

use super::checkpoint::CheckpointFiles;
use super::file::failed_sync;
use super::pointer::Location;
use super::written::FileKind;
use super::{EngineError, io_error};
use crate::data::row::{ROW_CRC_BYTES, Revision, RowError, RowKey, checksum, unseal};

/// The empty file that asks the next start to read all rows.
pub(super) const SUSPECT: &str = "verify";

/// Each commit is padded to a multiple of this size, because a power failure may destroy the whole
/// block that is being written (invariant 2).
pub(super) const BLOCK_BYTES: u64 = 4096;

/// Appended rows are buffered up to this size, so that they share a system call.
const WRITE_BYTES: usize = 128 << 10;

/// The longest read of a scan. Longer ones would save few system calls, and not fit the CPU's
/// cache.
const READ_AHEAD_BYTES_MAX: usize = 128 << 10;

/// A scan counts as sequential across this much garbage, which costs less to copy than to skip.
const GAP_BYTES_MAX: u64 = 8 << 10;

/// A segment ends at the log's size divided by this number. So segments grow with the log, and few
/// files are open.
const SEGMENT_PART: u64 = 32;

/// No segment takes further rows beyond this size, which keeps offsets well within 32 bits.
const SEGMENT_BYTES_MAX: u64 = 256 << 20;

/// Whether a read may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum DiskAccess {
    #[default]
    Allowed,
    /// An *inline* read, on a thread that serves clients. Its errors mean nothing (invariant 4).
    Forbidden,
}

/// A file of a [`ValueDirectory`].
pub trait ValueFile: StorageBackend {
    /// Fills `out` from `offset` on, if the system has these bytes in memory. Returns false if it
    /// has not, cannot tell, or fails. `out` may then hold anything.
    fn try_read(&self, offset: u64, out: &mut [u8]) -> bool;
}

/// The files of the value log, and the index's checkpoints. Writing past a file's end extends it.
pub trait ValueDirectory: Send + Sync {
    /// The files' names.
    ///
    /// # Errors
    /// The disk fails.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates an empty file, and makes its name durable.
    ///
    /// # Errors
    /// The disk fails. [`io::ErrorKind::StorageFull`] only if no file was created.
    fn create(&self, name: &str) -> io::Result<Box<dyn ValueFile>>;

    /// Opens a file.
    ///
    /// # Errors
    /// The disk fails.
    fn open(&self, name: &str) -> io::Result<Box<dyn ValueFile>>;

    /// Removes a file, ignoring errors. It stays readable while it is open.
    fn remove(&self, name: &str);

    /// Starts to read `bytes` into the system's cache, without waiting. Errors are ignored.
    fn read_ahead(&self, _name: &str, _offset: u64, _bytes: u64) {}

    /// Whether `bytes` more leave enough space for the Raft log. Only optional files ask.
    fn has_room_for(&self, _bytes: u64) -> bool {
        true
    }
}

/// Which rows go to the value log, and how it is divided.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueLogOptions {
    /// Shorter values stay in the engine's file, from where no read is inline. So it should equal
    /// [`Options::out_of_line_bytes_min`](crate::Options).
    pub value_bytes_min: usize,
    /// The length at which a small log starts another segment, in bytes.
    pub segment_bytes_min: u64,
}

impl ValueLogOptions {
    /// The defaults.
    pub const DEFAULT: ValueLogOptions =
        ValueLogOptions { value_bytes_min: 128, segment_bytes_min: 8 << 20 };
}

/// An open file of the value log, and its length.
pub(crate) struct Segment {
    file: Box<dyn ValueFile>,
    bytes: AtomicU64,
}

impl Segment {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn read(&self, access: DiskAccess, offset: u64, out: &mut [u8]) -> io::Result<()> {
        match access {
            DiskAccess::Allowed => Ok(self.file.read(offset, out)?),
            DiskAccess::Forbidden if self.file.try_read(offset, out) => Ok(()),
            DiskAccess::Forbidden => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

/// Joins the reads of a scan. Its window doubles while the rows follow each other.
///
/// Use it only for rows that were committed before its first read (invariant 2).
#[derive(Default)]
pub(crate) struct ReadAhead {
    access: DiskAccess,
    segment: u64,
    /// The bytes of the last read. If it was for a single row, `filled` is 0.
    span: Range<u64>,
    /// The buffer. It never shrinks, so that it is zeroed only once.
    window: Vec<u8>,
    /// How many bytes of `window` are valid.
    filled: usize,
}

impl ReadAhead {
    fn read(&mut self, segment: &Segment, location: Location, out: &mut [u8]) -> io::Result<()> {
        let (start, is_same) = (u64::from(location.offset), self.segment == location.segment);
        let follows = is_same && (self.span.start..=self.span.end + GAP_BYTES_MAX).contains(&start);
        if follows
            && let Some(rest) = self.window.get((start - self.span.start) as usize..self.filled)
            && let Some(row) = rest.get(..out.len())
        {
            out.copy_from_slice(row);
            return Ok(());
        }
        let doubled = if follows { 2 * (self.span.end - self.span.start) } else { 0 };
        let left = segment.bytes().saturating_sub(start);
        let bytes = doubled.min(left).min(READ_AHEAD_BYTES_MAX as u64);
        if self.fill(segment, location, bytes) {
            out.copy_from_slice(&self.window[..out.len()]);
            return Ok(());
        }
        self.span.end = start + out.len() as u64;
        segment.read(self.access, start, out)
    }

    /// Reads `bytes` from the row at `first` on, if that is more than the row. Returns no error,
    /// because a bad sector after the row must not fail its read.
    fn fill(&mut self, segment: &Segment, first: Location, bytes: u64) -> bool {
        let start = u64::from(first.offset);
        (self.segment, self.span) = (first.segment, start..start);
        if bytes <= u64::from(first.bytes) {
            self.filled = 0;
            return false;
        }
        self.window.resize(self.window.len().max(bytes as usize), 0);
        let is_read = segment.read(self.access, start, &mut self.window[..bytes as usize]).is_ok();
        self.filled = if is_read { bytes as usize } else { 0 };
        self.span.end += self.filled as u64;
        is_read
    }
}

/// A row that can be read without the engine, even after its segment was removed.
pub(crate) struct StoredRow {
    log: Arc<ValueLog>,
    segment: Option<Arc<Segment>>,
    row_key: RowKey,
    location: Location,
    crc: u32,
}

impl StoredRow {
    pub(crate) fn new(
        log: &Arc<ValueLog>,
        segment: Option<Arc<Segment>>,
        row_key: RowKey,
        (location, crc): (Location, u32),
    ) -> StoredRow {
        StoredRow { log: Arc::clone(log), segment, row_key, location, crc }
    }

    pub(crate) fn revision(&self) -> Revision {
        RowKey::decode(self.row_key.as_bytes()).expect("row: a key is what it was made as").0
    }

    pub(crate) fn message_bytes(&self) -> usize {
        (self.location.bytes as usize).saturating_sub(ROW_CRC_BYTES)
    }

    pub(crate) fn read_ahead(&self) {
        let Location { segment, offset, bytes } = self.location;
        self.log.folder.read_ahead(&name_of(segment), offset.into(), bytes.into());
    }

    /// Whether this row lies so closely after `earlier` that [`ReadAhead`] joins their reads.
    pub(crate) fn follows(&self, earlier: &StoredRow) -> bool {
        let end = earlier.location.end();
        self.location.segment == earlier.location.segment
            && (end..=end + GAP_BYTES_MAX).contains(&self.location.offset.into())
    }

    /// Reads and verifies the row. `sealed` must have the row's length.
    pub(crate) fn read(&self, ahead: &mut ReadAhead, sealed: &mut [u8]) -> Result<(), EngineError> {
        let StoredRow { log, segment, row_key, location, crc } = self;
        log.read(segment.as_ref(), row_key.as_bytes(), (*location, *crc), ahead, sealed)
    }

    pub(crate) fn message(&self, access: DiskAccess) -> Result<Vec<u8>, EngineError> {
        self.message_through(&mut ReadAhead { access, ..ReadAhead::default() })
    }

    fn message_through(&self, ahead: &mut ReadAhead) -> Result<Vec<u8>, EngineError> {
        let mut sealed = vec![0; self.location.bytes as usize];
        self.read(ahead, &mut sealed)?;
        sealed.truncate(self.message_bytes());
        Ok(sealed)
    }

    /// The rows' messages, each in a buffer of its own.
    pub(crate) fn messages<'a>(
        rows: impl Iterator<Item = &'a StoredRow>,
        access: DiskAccess,
    ) -> Result<Vec<Vec<u8>>, EngineError> {
        let mut rows: Vec<_> = rows.zip(0..).collect();
        let mut messages = vec![Vec::new(); rows.len()];
        StoredRow::read_joined(&mut rows, access, |row, at, ahead| {
            row.message_through(ahead).map(|message| messages[at] = message)
        })?;
        Ok(messages)
    }

    /// Reads each row's message to its offset in `buffer`.
    pub(crate) fn read_messages(
        rows: &mut [(&StoredRow, usize)],
        buffer: &mut Vec<u8>,
        access: DiskAccess,
    ) -> Result<(), EngineError> {
        buffer.extend([0; ROW_CRC_BYTES]);
        StoredRow::read_joined(rows, access, |row, offset, ahead| {
            // The row's checksum briefly replaces the bytes after its message.
            let (place, end) = (&mut buffer[offset..], row.message_bytes());
            let after: [u8; ROW_CRC_BYTES] = std::array::from_fn(|at| place[end + at]);
            row.read(ahead, &mut place[..row.location.bytes as usize])?;
            place[end..][..ROW_CRC_BYTES].copy_from_slice(&after);
            Ok(())
        })?;
        buffer.truncate(buffer.len() - ROW_CRC_BYTES);
        Ok(())
    }

    /// Calls `read` with each row and its number. Adjacent rows take one read of the file, in
    /// whatever order they are listed.
    fn read_joined(
        rows: &mut [(&StoredRow, usize)],
        access: DiskAccess,
        mut read: impl FnMut(&StoredRow, usize, &mut ReadAhead) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        rows.sort_unstable_by_key(|(row, _)| (row.location.segment, row.location.offset));
        let window_of = |row: &StoredRow| row.location.offset as usize / READ_AHEAD_BYTES_MAX;
        let ahead = &mut ReadAhead { access, ..ReadAhead::default() };
        for run in rows.chunk_by(|(a, _), (b, _)| b.follows(a) && window_of(a) == window_of(b)) {
            let (first, end) = (run[0].0, run[run.len() - 1].0.location.end());
            if let Some(segment) = &first.segment {
                ahead.fill(segment, first.location, end - u64::from(first.location.offset));
            }
            run.iter().try_for_each(|&(row, number)| read(row, number, ahead))?;
        }
        Ok(())
    }
}

/// The open segments by number.
pub(crate) type Segments = Arc<BTreeMap<u64, Arc<Segment>>>;

/// The segments of a store. All its engines share them: the current one, its copy, and those that
/// were replaced.
pub(crate) struct ValueLog {
    folder: Arc<dyn ValueDirectory>,
    /// The index's checkpoints, which are in the same folder.
    pub(crate) checkpoints: CheckpointFiles,
    pub(crate) options: ValueLogOptions,
    /// The limit of each engine's pointer cache, which the writer sets.
    pub(crate) pointer_cache_bytes_max: AtomicU64,
    segments: Mutex<Segments>,
    /// Segments that are removed, but still open. Freeing a file takes long, so the writer closes
    /// them and no reader does.
    retired: Mutex<Vec<Arc<Segment>>>,
    /// The number of the newest segment.
    last_number: AtomicU64,
    bytes: AtomicU64,
    /// Whether a read has failed, now or before the start, so that [`SUSPECT`] should exist.
    is_suspect: AtomicBool,
}

pub(crate) fn name_of(number: u64) -> String {
    format!("{number:016x}")
}

impl ValueLog {
    pub(crate) fn open(
        folder: Box<dyn ValueDirectory>,
        options: ValueLogOptions,
    ) -> Result<Arc<ValueLog>, EngineError> {
        let (names, mut segments) = (folder.list().map_err(io_error)?, BTreeMap::new());
        for name in &names {
            let number =
                u64::from_str_radix(name, 16).ok().filter(|number| name_of(*number) == *name);
            let Some(number) = number else { continue };
            let file = folder.open(name).map_err(io_error)?;
            let bytes = file.len().map_err(io_error)?.into();
            segments.insert(number, Arc::new(Segment { file, bytes }));
        }
        let folder = Arc::from(folder);
        Ok(Arc::new(ValueLog {
            checkpoints: CheckpointFiles::open(Arc::clone(&folder), &names).map_err(io_error)?,
            folder,
            options,
            pointer_cache_bytes_max: 0.into(),
            last_number: segments.keys().next_back().copied().unwrap_or_default().into(),
            bytes: segments.values().map(|segment| segment.bytes()).sum::<u64>().into(),
            segments: Mutex::new(Arc::new(segments)),
            retired: Mutex::default(),
            is_suspect: names.iter().any(|name| name == SUSPECT).into(),
        }))
    }

    /// The length of all segments.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn segments(&self) -> Segments {
        Arc::clone(&self.lock())
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.is_suspect.load(Ordering::Relaxed)
    }

    pub(crate) fn clear_suspicion(&self) {
        if self.is_suspect.swap(false, Ordering::Relaxed) {
            self.folder.remove(SUSPECT);
        }
    }

    /// Fails if a segment is missing, or ends before `end`.
    pub(crate) fn check_length(&self, number: u64, end: u64) -> Result<(), EngineError> {
        match self.lock().get(&number) {
            Some(segment) if end <= segment.bytes() => Ok(()),
            _ => Err(incomplete(number)),
        }
    }

    /// Reads a row, and verifies it against its own checksum and the pointer's. `sealed` must have
    /// the row's length.
    pub(crate) fn read(
        &self,
        segment: Option<&Arc<Segment>>,
        row_key: &[u8],
        (location, crc): (Location, u32),
        ahead: &mut ReadAhead,
        sealed: &mut [u8],
    ) -> Result<(), EngineError> {
        let segment = segment.ok_or_else(|| incomplete(location.segment));
        let read = segment.and_then(|segment| {
            ahead.read(segment, location, sealed).map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => incomplete(location.segment),
                _ => io_error(error),
            })?;
            if checksum(sealed) != crc || unseal(row_key, sealed).is_err() {
                return Err(EngineError::corrupted_at(row_key, RowError::Checksum));
            }
            Ok(())
        });
        let has_failed = read.is_err() && ahead.access == DiskAccess::Allowed;
        if has_failed && !self.is_suspect.swap(true, Ordering::Relaxed) {
            // Invariant 4. Without the file, the member fails at this row again, and retries.
            drop(self.folder.create(SUSPECT));
        }
        read
    }

    /// Removes the segments that are not used. Readers keep them open (invariant 3).
    pub(crate) fn retain(&self, is_used: impl Fn(u64) -> bool) {
        for (&number, segment) in self.segments().iter().filter(|(number, _)| !is_used(**number)) {
            Arc::make_mut(&mut self.lock()).remove(&number);
            self.bytes.fetch_sub(segment.bytes(), Ordering::Relaxed);
            self.folder.remove(&name_of(number));
            self.retired().push(Arc::clone(segment));
        }
    }

    /// Closes the removed segments that no reader holds any more.
    pub(crate) fn close_retired(&self) {
        self.retired().retain(|segment| Arc::strong_count(segment) > 1);
    }

    pub(crate) fn has_retired(&self) -> bool {
        !self.retired().is_empty()
    }

    fn retired(&self) -> MutexGuard<'_, Vec<Arc<Segment>>> {
        self.retired.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn create_segment(&self) -> Result<(u64, Arc<Segment>), EngineError> {
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        let file = self.folder.create(&name_of(number)).map_err(io_error)?;
        let segment = Arc::new(Segment { file, bytes: 0.into() });
        Arc::make_mut(&mut self.lock()).insert(number, Arc::clone(&segment));
        Ok((number, segment))
    }

    /// The length at which the next segment begins.
    fn segment_bytes(&self) -> u64 {
        (self.bytes() / SEGMENT_PART).max(self.options.segment_bytes_min).min(SEGMENT_BYTES_MAX)
    }

    fn lock(&self) -> MutexGuard<'_, Segments> {
        self.segments.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn incomplete(number: u64) -> EngineError {
    EngineError::Corrupted(format!(
        "values/{} is missing, too short, or in values.damaged",
        name_of(number)
    ))
}

/// Appends the rows of one transaction.
pub(crate) struct Appender {
    log: Arc<ValueLog>,
    /// The segment that is being filled, and its number.
    head: Option<(u64, Arc<Segment>)>,
    /// Where `buffer` goes in the head segment.
    offset: u64,
    buffer: Vec<u8>,
    /// Whether rows were appended since the last sync.
    is_dirty: bool,
    /// What the written bytes count as.
    kind: FileKind,
}

impl Appender {
    /// Continues the segment `head`, if it still exists.
    pub(crate) fn new(log: Arc<ValueLog>, head: Option<u64>, kind: FileKind) -> Appender {
        let head = head.and_then(|number| Some((number, Arc::clone(log.lock().get(&number)?))));
        let end = head.as_ref().map_or(0, |(_, segment)| segment.bytes());
        let offset = end.next_multiple_of(BLOCK_BYTES);
        Appender { log, head, offset, buffer: Vec::new(), is_dirty: false, kind }
    }

    pub(crate) fn head(&self) -> Option<u64> {
        self.head.as_ref().map(|(number, _)| *number)
    }

    pub(crate) fn append(&mut self, sealed: &[u8]) -> Result<Location, EngineError> {
        let segment = match self.head() {
            Some(number) if self.end() < self.log.segment_bytes() => number,
            _ => {
                self.sync()?;
                self.offset = 0;
                self.head.insert(self.log.create_segment()?).0
            }
        };
        let offset = u32::try_from(self.end()).expect("a segment is shorter than 4 GiB");
        let bytes = u32::try_from(sealed.len()).expect("a row is shorter than 4 GiB");
        self.buffer.extend_from_slice(sealed);
        self.is_dirty = true;
        if self.buffer.len() >= WRITE_BYTES {
            // Whole blocks, so that a sync in between does not write the last one twice.
            self.write(self.buffer.len() - (self.end() % BLOCK_BYTES) as usize)?;
        }
        Ok(Location { segment, offset, bytes })
    }

    /// Pads the appended rows to a whole block, and makes them durable (invariants 1 and 2).
    pub(crate) fn sync(&mut self) -> Result<(), EngineError> {
        if !std::mem::take(&mut self.is_dirty) {
            return Ok(());
        }
        self.buffer.resize(self.buffer.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        self.write(self.buffer.len())?;
        self.segment().file.sync_data().map_err(failed_sync).map_err(io_error)
    }

    fn write(&mut self, bytes: usize) -> Result<(), EngineError> {
        let (segment, end) = (self.segment(), self.offset + bytes as u64);
        segment.file.write(self.offset, &self.buffer[..bytes]).map_err(io_error)?;
        self.kind.count_write(bytes);
        let grown = end - segment.bytes.swap(end, Ordering::Relaxed);
        self.log.bytes.fetch_add(grown, Ordering::Relaxed);
        self.buffer.drain(..bytes);
        self.offset = end;
        Ok(())
    }

    fn segment(&self) -> &Segment {
        &self.head.as_ref().expect("value log: a row was appended").1
    }

    fn end(&self) -> u64 {
        self.offset + self.buffer.len() as u64
    }
}
