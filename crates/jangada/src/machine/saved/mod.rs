//! The files with the saved states of state machines that persist nothing.
//!
//! A file is named `state-` and its index in 16 hexadecimal digits. Numbers are little-endian, and
//! checksums are CRC-32C:
//!
//! | bytes | field |
//! |---|---|
//! | 0..8 | magic: `jngstate` |
//! | 8..10 | version: 1 |
//! | 10..16 | zero |
//! | 16..24 | the index of the last entry covered |
//! | 24..32 | length of the record |
//! | 32..40 | length of the state |
//! | 40..44 | checksum of the record and the state |
//! | 44..48 | checksum of bytes 0..44 |
//! | 48.. | the member's applied state, then the state machine's state |
//!
//! A state may be as large as memory, so it is only ever streamed: from a view into the file, and
//! from the file to the state machine or to a peer. The file is also the snapshot that peers
//! receive ([`transfer`]).
//!
//! A file is synced under a temporary name and then renamed, so a crash leaves the old state or the
//! new one ([`jobs`]).
//!
//! A corrupted file is reported and never skipped: the log may begin after an older file's state.

pub(crate) mod jobs;
#[cfg(test)]
mod tests;
pub(crate) mod transfer;

use std::io::{self, BufReader, Read, Write};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use jangada_raft::Index;
use jangada_wal::{Disk, File};

use crate::machine::snapshot::{CHUNK_BYTES_MAX, SnapshotError};

const MAGIC: &[u8; 8] = b"jngstate";
const VERSION: u16 = 1;
const HEADER_BYTES: usize = 48;
const PREFIX: &str = "state-";
/// The name of a file while this member writes it.
pub(crate) const UNFINISHED: &str = "state-unfinished";
/// The name of a file while it is received, until the state machine has accepted it.
const RECEIVED: &str = "state-received";

/// How much of a file is read or written at once: enough to make the system call negligible.
const BUFFER_BYTES: usize = 256 << 10;

/// A file is synced whenever it has grown by this much. A single sync of gigabytes would hold up
/// the syncs of the log for seconds, whereas a disk writes this much in some tens of milliseconds.
const SYNC_BYTES: u64 = 8 << 20;

/// A state as of an applied entry, in an open file. It stays readable after a newer state has
/// replaced the file, and clones share the file.
#[derive(Clone)]
pub struct SavedState {
    /// The last entry covered.
    pub applied: Index,
    /// The member's applied state as of that entry.
    pub record: Bytes,
    state_bytes: u64,
    /// The checksum of the record and the state.
    checksum: u32,
    file: Arc<OpenFile>,
}

/// Why a saved state cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SavedError {
    /// The disk failed.
    #[error("the saved state cannot be read: {0}")]
    Io(#[from] io::Error),
    /// The file is corrupted.
    #[error(
        "the saved state in {name} is corrupted ({what}): check the disk, then remove the member \
         and add it again with an empty data directory"
    )]
    Corrupted {
        /// The file's name.
        name: String,
        /// What is wrong with it.
        what: &'static str,
    },
    /// The file's version is not supported.
    #[error(
        "the saved state in {name} has version {version}, which this program does not support; \
         start a program that is at least as new as the program that wrote it"
    )]
    Version {
        /// The file's name.
        name: String,
        /// The version.
        version: u16,
    },
}

/// Why a file was not written.
#[derive(Debug)]
pub(crate) enum WriteError {
    /// The disk is full, or has failed.
    Disk(io::Error),
    /// What should have provided the state has failed.
    Source(io::Error),
}

impl SavedState {
    /// As [`SavedState::load`], for the start of a member: also removes the files that a crash has
    /// left behind, each of which may be as large as the state.
    ///
    /// # Errors
    /// As [`SavedState::load`].
    pub fn recover<D: Disk>(disk: &D) -> Result<Option<SavedState>, SavedError> {
        remove_temporary(disk, UNFINISHED)?;
        remove_temporary(disk, RECEIVED)?;
        let newest = SavedState::load(disk)?;
        if let Some(newest) = &newest
            && !newest.older_names(disk)?.is_empty()
        {
            newest.remove_older(disk)?;
        }
        Ok(newest)
    }

    /// Opens the newest state, if there is one, and reads it once to verify its checksum.
    ///
    /// # Errors
    /// If the file is corrupted, cannot be read, or has an unknown version.
    pub fn load<D: Disk>(disk: &D) -> Result<Option<SavedState>, SavedError> {
        let names = disk.list()?;
        let newest = names.iter().filter_map(|name| Some((index_of(name)?, name))).max();
        let Some((applied, name)) = newest else { return Ok(None) };
        let state = SavedState::open(OpenFile::new(disk.open(name)?), applied)?;
        let mut scan = Scan::new(state.clone());
        while !scan.read(BUFFER_BYTES, &mut Vec::new())? {}
        Ok(Some(state))
    }

    /// The size of the state machine's state in bytes.
    #[must_use]
    pub fn state_bytes(&self) -> u64 {
        self.state_bytes
    }

    /// Passes the state machine's state to `load`, as a buffered stream.
    ///
    /// A failing disk is not the state machine's fault, so the result is then
    /// [`SnapshotError::Unavailable`]. But if `load` has taken the failure for the end of the
    /// state, it has loaded a wrong one, and the result is [`SnapshotError::Broken`].
    pub(crate) fn read_with(
        &self,
        load: impl FnOnce(&mut dyn Read) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        let capacity = self.part_bytes(0, BUFFER_BYTES);
        let mut reader = StateReader { state: self, at: 0, error: None };
        let loaded = load(&mut BufReader::with_capacity(capacity, &mut reader));
        let Some(error) = reader.error else { return loaded };
        if loaded.is_ok() {
            let description = format!("the saved state cannot be read; check the disk: {error}");
            return Err(SnapshotError::Broken(description));
        }
        tracing::error!(%error, "cannot read the saved state; check the disk");
        Err(SnapshotError::Unavailable)
    }

    /// Streams what `write` produces into a synced file with the name [`UNFINISHED`]. After an
    /// error, the caller removes that file.
    pub(crate) fn write<D: Disk>(
        disk: &D,
        applied: Index,
        record: Bytes,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<SavedState, WriteError> {
        let file = Appender::create(disk, UNFINISHED).map_err(WriteError::Disk)?;
        // The header holds the length and the checksum, so it is filled in last.
        let buffer = [&[0; HEADER_BYTES][..], &record].concat();
        let (state_starts, checksum) = (buffer.len(), crc32c::crc32c(&record));
        let mut writer = StateWriter { file, buffer, summed: state_starts, checksum, error: None };
        let written = write(&mut writer).and_then(|()| writer.flush());
        // The disk's error counts even if `write` has wrapped or ignored it.
        if let Some(error) = writer.error {
            return Err(WriteError::Disk(error));
        }
        written.map_err(WriteError::Source)?;
        let StateWriter { file: Appender { file, length, .. }, checksum, .. } = writer;
        let state_bytes = length - state_starts as u64;
        let state = SavedState { applied, record, state_bytes, checksum, file };
        let finish = |file: &dyn File| {
            file.write_at(0, &[&state.header()])?;
            file.sync()
        };
        state.file.with(finish).map_err(WriteError::Disk)?;
        Ok(state)
    }

    /// Makes this state, whose synced file has the name `temporary`, the one that a start finds.
    /// Returns `false`, and changes nothing, if the disk has no space for the new name.
    pub(crate) fn publish<D: Disk>(&self, disk: &D, temporary: &str) -> io::Result<bool> {
        match disk.rename(temporary, &name_of(self.applied)) {
            Err(error) if is_full(&error) => return Ok(false),
            renamed => renamed?,
        }
        self.remove_older(disk)?;
        Ok(true)
    }

    /// Makes this state's name durable, and only then removes the older states.
    fn remove_older<D: Disk>(&self, disk: &D) -> io::Result<()> {
        disk.sync_directory()?;
        for name in self.older_names(disk)? {
            disk.remove(&name)?;
        }
        disk.sync_directory()
    }

    fn older_names<D: Disk>(&self, disk: &D) -> io::Result<Vec<String>> {
        let mut names = disk.list()?;
        names.retain(|name| index_of(name).is_some_and(|index| index < self.applied));
        Ok(names)
    }

    /// Reads the header and the record of a file that should hold the state as of `applied`. Only a
    /// [`Scan`] verifies the content.
    fn open(file: Arc<OpenFile>, applied: Index) -> Result<SavedState, SavedError> {
        let corrupted = |what| SavedError::Corrupted { name: name_of(applied), what };
        let length = file.with(|file| file.length())?;
        if length < HEADER_BYTES as u64 {
            return Err(corrupted("it has no whole header"));
        }
        let mut header = [0; HEADER_BYTES];
        file.with(|file| file.read_at(0, &mut header))?;
        if crc32c::crc32c(&header[..44]) != word(&header, 44) || &header[..8] != MAGIC {
            return Err(corrupted("its header does not pass its check"));
        }
        let version = u16::from_le_bytes([header[8], header[9]]);
        if version != VERSION {
            return Err(SavedError::Version { name: name_of(applied), version });
        }
        let (record_bytes, state_bytes) = (long(&header, 24), long(&header, 32));
        let whole = record_bytes.checked_add(state_bytes).and_then(|n| n.checked_add(48));
        let fits = whole == Some(length) && record_bytes <= CHUNK_BYTES_MAX as u64;
        if !fits || long(&header, 16) != applied.0 {
            return Err(corrupted("its header is another file's"));
        }
        let mut record = vec![0; usize::try_from(record_bytes).expect("the record is small")];
        file.with(|file| file.read_at(HEADER_BYTES as u64, &mut record))?;
        let checksum = word(&header, 40);
        Ok(SavedState { applied, record: record.into(), state_bytes, checksum, file })
    }

    /// How many bytes the state has from its byte `at` on, but at most `bytes_max`.
    fn part_bytes(&self, at: u64, bytes_max: usize) -> usize {
        usize::try_from(self.state_bytes - at).map_or(bytes_max, |rest| rest.min(bytes_max))
    }

    /// Fills `buffer` from the state's byte `at`.
    fn read_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        if buffer.is_empty() {
            return Ok(());
        }
        let offset = (HEADER_BYTES + self.record.len()) as u64 + at;
        self.file.with(|file| file.read_at(offset, buffer))
    }

    fn header(&self) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        header[..8].copy_from_slice(MAGIC);
        header[8..10].copy_from_slice(&VERSION.to_le_bytes());
        header[16..24].copy_from_slice(&self.applied.0.to_le_bytes());
        header[24..32].copy_from_slice(&(self.record.len() as u64).to_le_bytes());
        header[32..40].copy_from_slice(&self.state_bytes.to_le_bytes());
        header[40..44].copy_from_slice(&self.checksum.to_le_bytes());
        let crc = crc32c::crc32c(&header[..44]);
        header[44..].copy_from_slice(&crc.to_le_bytes());
        header
    }
}

impl std::fmt::Debug for SavedState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SavedState({} bytes as of entry {})", self.state_bytes, self.applied)
    }
}

/// A file of any disk, which several threads may read. `None` only while it is dropped.
struct OpenFile(Mutex<Option<Box<dyn File>>>);

impl OpenFile {
    fn new(file: impl File) -> Arc<OpenFile> {
        Arc::new(OpenFile(Mutex::new(Some(Box::new(file)))))
    }

    fn with<T>(&self, act: impl FnOnce(&dyn File) -> T) -> T {
        let file = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        act(file.as_deref().expect("the file is open"))
    }
}

impl Drop for OpenFile {
    /// Whoever closes a removed file last waits until its pages and blocks are freed. For gigabytes
    /// that could take an election timeout, and the last one is often the member's thread. So a
    /// large file is closed by a thread of its own, or here if the host refuses one.
    fn drop(&mut self) {
        let file = self.0.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(file) =
            file.filter(|file| file.length().is_ok_and(|length| length > SYNC_BYTES))
        {
            let _ = std::thread::Builder::new().name("jangada-close".into()).spawn(|| drop(file));
        }
    }
}

/// Appends to a new file, and syncs it every [`SYNC_BYTES`].
struct Appender {
    file: Arc<OpenFile>,
    length: u64,
    synced: u64,
}

impl Appender {
    fn create<D: Disk>(disk: &D, name: &str) -> io::Result<Appender> {
        remove_temporary(disk, name)?;
        Ok(Appender { file: OpenFile::new(disk.create(name)?), length: 0, synced: 0 })
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        self.file.with(|file| file.write_at(self.length, &[bytes]))?;
        self.length += bytes.len() as u64;
        if self.length - self.synced >= SYNC_BYTES {
            self.file.with(|file| file.sync())?;
            self.synced = self.length;
        }
        Ok(())
    }
}

/// What a view writes to. It computes the checksum on the way.
struct StateWriter {
    file: Appender,
    buffer: Vec<u8>,
    /// How many bytes at the start of the buffer need not be added to the checksum.
    summed: usize,
    checksum: u32,
    /// The disk's first error, after which nothing more is written.
    error: Option<io::Error>,
}

impl Write for StateWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush()?;
        }
        let count = bytes.len().min(BUFFER_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.error.is_none() {
            self.error = self.file.append(&self.buffer).err();
        }
        if let Some(error) = &self.error {
            return Err(copy_of(error));
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &self.buffer[self.summed..]);
        self.summed = 0;
        self.buffer.clear();
        Ok(())
    }
}

/// What a state machine loads from.
struct StateReader<'a> {
    state: &'a SavedState,
    at: u64,
    /// The disk's last error.
    error: Option<io::Error>,
}

impl Read for StateReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.state.part_bytes(self.at, buffer.len());
        if let Err(error) = self.state.read_at(self.at, &mut buffer[..count]) {
            return Err(copy_of(self.error.insert(error)));
        }
        self.at += count as u64;
        Ok(count)
    }
}

/// Reads a state piece by piece, and verifies its checksum at the end.
struct Scan {
    state: SavedState,
    /// The next byte of the state.
    at: u64,
    /// The checksum so far; `None` if the scan has skipped the beginning.
    checksum: Option<u32>,
}

impl Scan {
    fn new(state: SavedState) -> Scan {
        Scan { at: 0, checksum: Some(crc32c::crc32c(&state.record)), state }
    }

    /// Appends at most `bytes_max` further bytes to `out`. Returns whether they are the last.
    fn read(&mut self, bytes_max: usize, out: &mut Vec<u8>) -> Result<bool, SavedError> {
        let (start, count) = (out.len(), self.state.part_bytes(self.at, bytes_max));
        out.resize(start + count, 0);
        self.state.read_at(self.at, &mut out[start..])?;
        self.at += count as u64;
        self.checksum = self.checksum.map(|so_far| crc32c::crc32c_append(so_far, &out[start..]));
        let is_last = self.at == self.state.state_bytes;
        if is_last && self.checksum.is_some_and(|checksum| checksum != self.state.checksum) {
            let (name, what) = (name_of(self.state.applied), "its content does not pass its check");
            return Err(SavedError::Corrupted { name, what });
        }
        Ok(is_last)
    }
}

/// Removes a temporary file durably, if there is one. Otherwise a power failure could keep a later
/// renaming but undo the removal, and so give the remains of this file the name of a state.
pub(crate) fn remove_temporary<D: Disk>(disk: &D, name: &str) -> io::Result<()> {
    if disk.list()?.iter().any(|other| other == name) {
        disk.remove(name)?;
        disk.sync_directory()?;
    }
    Ok(())
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn copy_of(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

fn name_of(applied: Index) -> String {
    format!("{PREFIX}{:016x}", applied.0)
}

fn index_of(name: &str) -> Option<Index> {
    let digits = name.strip_prefix(PREFIX).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok().map(Index)
}

fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn long(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
