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
//! A file is synced under a temporary name and then renamed, so a crash leaves the old state or the
//! new one.
//!
//! A corrupted file is reported and never skipped: the log may begin after an older file's state.

use std::io;

use bytes::Bytes;
use jangada_raft::Index;
use jangada_wal::{Disk, File};

use crate::machine::snapshot::WholeState;

const MAGIC: &[u8; 8] = b"jngstate";
const VERSION: u16 = 1;
const HEADER_BYTES: usize = 48;
const PREFIX: &str = "state-";
/// The name of a file until it is complete. After a crash, the next save replaces it.
const UNFINISHED: &str = "state-unfinished";

/// A state as of an applied entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedState {
    /// The last entry covered.
    pub applied: Index,
    /// The member's applied state as of that entry.
    pub record: Bytes,
    /// The bytes from [`crate::raw::StateMachine::save`].
    pub state: Bytes,
}

/// A state that may not be serialised yet.
#[derive(Debug)]
pub struct UnsavedState {
    /// The last entry covered.
    pub applied: Index,
    /// The member's applied state as of that entry.
    pub record: Bytes,
    /// The state machine's state.
    pub state: WholeState,
}

impl UnsavedState {
    /// Serialises the state. This may take long, so avoid the member's thread.
    #[must_use]
    pub fn write(self) -> SavedState {
        let UnsavedState { applied, record, state } = self;
        SavedState { applied, record, state: state.into_bytes() }
    }
}

/// A state was saved and is durable.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct StateSaved {
    /// The last entry covered.
    pub applied: Index,
    /// The state's size.
    pub bytes: u64,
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

impl SavedState {
    /// What the member receives once this is durable.
    #[must_use]
    pub fn saved_event(&self) -> StateSaved {
        StateSaved { applied: self.applied, bytes: self.state.len() as u64 }
    }

    /// Saves the state durably, and removes older files.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] keeps the previous state and may be retried. Any other error
    /// means a broken disk.
    pub fn save<D: Disk>(&self, disk: &D) -> io::Result<()> {
        match disk.remove(UNFINISHED) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = disk.create(UNFINISHED)?;
        let written = file.write_at(0, &[&self.header(), &self.record, &self.state]);
        if let Err(error) = written.and_then(|()| file.sync()) {
            // The log needs the space, too.
            drop(file);
            let _ = disk.remove(UNFINISHED);
            return Err(error);
        }
        drop(file);
        let name = name_of(self.applied);
        disk.rename(UNFINISHED, &name)?;
        disk.sync_directory()?;
        let older = disk.list()?.into_iter().filter_map(|other| Some((index_of(&other)?, other)));
        for (_, other) in older.filter(|(index, _)| *index < self.applied) {
            disk.remove(&other)?;
        }
        disk.sync_directory()
    }

    /// Reads the newest state, if there is one.
    ///
    /// # Errors
    /// If the file is corrupted, cannot be read, or has an unknown version.
    pub fn load<D: Disk>(disk: &D) -> Result<Option<SavedState>, SavedError> {
        let names = disk.list()?;
        let newest = names.iter().filter_map(|name| Some((index_of(name)?, name))).max();
        let Some((applied, name)) = newest else { return Ok(None) };
        let corrupted = |what| SavedError::Corrupted { name: name.clone(), what };
        let file = disk.open(name)?;
        let length = file.length()?;
        if length < HEADER_BYTES as u64 {
            return Err(corrupted("it has no whole header"));
        }
        let mut header = [0; HEADER_BYTES];
        file.read_at(0, &mut header)?;
        if crc32c::crc32c(&header[..44]) != word(&header, 44) || &header[..8] != MAGIC {
            return Err(corrupted("its header does not pass its check"));
        }
        let version = u16::from_le_bytes([header[8], header[9]]);
        if version != VERSION {
            return Err(SavedError::Version { name: name.clone(), version });
        }
        let (record_bytes, state_bytes) = (long(&header, 24), long(&header, 32));
        let whole = record_bytes.checked_add(state_bytes).and_then(|n| n.checked_add(48));
        if whole != Some(length) || long(&header, 16) != applied.0 {
            return Err(corrupted("its header is another file's"));
        }
        let too_large = |_| corrupted("it is larger than this host's memory can be");
        let rest = usize::try_from(length).map_err(too_large)? - HEADER_BYTES;
        let mut bytes = vec![0; rest];
        file.read_at(HEADER_BYTES as u64, &mut bytes)?;
        if crc32c::crc32c(&bytes) != word(&header, 40) {
            return Err(corrupted("its content does not pass its check"));
        }
        let mut record = Bytes::from(bytes);
        let state = record
            .split_off(usize::try_from(record_bytes).expect("the record is part of the file"));
        Ok(Some(SavedState { applied, record, state }))
    }

    fn header(&self) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        header[..8].copy_from_slice(MAGIC);
        header[8..10].copy_from_slice(&VERSION.to_le_bytes());
        header[16..24].copy_from_slice(&self.applied.0.to_le_bytes());
        header[24..32].copy_from_slice(&(self.record.len() as u64).to_le_bytes());
        header[32..40].copy_from_slice(&(self.state.len() as u64).to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&self.record), &self.state);
        header[40..44].copy_from_slice(&crc.to_le_bytes());
        let crc = crc32c::crc32c(&header[..44]);
        header[44..].copy_from_slice(&crc.to_le_bytes());
        header
    }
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

#[cfg(test)]
mod tests {
    use jangada_wal::MemoryDisk;

    use super::*;

    fn state(applied: u64) -> SavedState {
        let (record, state) = (Bytes::from_static(b"record"), Bytes::from(vec![7; 3000]));
        SavedState { applied: Index(applied), record, state }
    }

    #[test]
    fn load_returns_the_newest_state_and_save_removes_older_ones() {
        let disk = MemoryDisk::new();
        assert_eq!(SavedState::load(&disk).expect("a sound disk"), None);
        for applied in [3, 500] {
            state(applied).save(&disk).expect("a sound disk");
            assert_eq!(SavedState::load(&disk).expect("a sound disk"), Some(state(applied)));
        }
        assert_eq!(disk.list().expect("a sound disk"), [name_of(Index(500))]);
    }

    #[test]
    fn every_corrupted_byte_is_detected() {
        let disk = MemoryDisk::new();
        state(3).save(&disk).expect("a sound disk");
        let name = name_of(Index(3));
        for at in (0..60).chain([3000, 48 + 6 + 3000 - 1]) {
            let corrupted = disk.snapshot();
            let file = corrupted.open(&name).expect("a sound disk");
            let mut byte = [0];
            file.read_at(at, &mut byte).expect("a sound disk");
            file.write_at(at, &[&[byte[0] ^ 4]]).expect("a sound disk");
            let read = SavedState::load(&corrupted);
            assert!(matches!(read, Err(SavedError::Corrupted { .. })), "byte {at}: {read:?}");
        }
    }
}
