//! The files that hold checkpoints of the index (`docs/internals/store-format.md`).
//!
//! A checkpoint saves a start from reading every row to rebuild the index. `machine/checkpoint.rs`
//! decides when one is written.
//!
//! Invariants:
//! 1. A file and its name are durable before a commit names it.
//! 2. A start without the file reads all rows instead. So removing it is always safe.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Buf, Bytes};

use super::file::failed_sync;
use super::value_log::{BLOCK_BYTES, ValueDirectory, ValueFile};
use super::written::FileKind;
use super::{EngineError, io_error};

/// The beginning of a checkpoint's file name. Its number follows in hexadecimal.
pub(super) const PREFIX: &str = "index-";

/// A complete file, as the metadata name it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Checkpoint {
    pub(crate) number: u64,
    /// The file has the versions up to this revision.
    pub(crate) revision: i64,
    pub(crate) bytes: u64,
    crc: u32,
}

impl Checkpoint {
    pub(crate) fn file_name(self) -> String {
        name_of(self.number)
    }

    /// The entry in the metadata. It also holds the store's commit count, and the size of its rows.
    pub(super) fn encode(self, commits: u64, row_bytes: u64) -> Vec<u8> {
        let Checkpoint { number, revision, bytes, crc } = self;
        let numbers = [commits, row_bytes, number, revision as u64, bytes, crc.into()];
        numbers.map(u64::to_le_bytes).concat()
    }

    /// Returns the checkpoint and the size of the rows. `None` if the entry is malformed, or was
    /// not written by commit number `commits`, so that it may be out of date.
    pub(super) fn decode(mut stored: &[u8], commits: u64) -> Option<(Checkpoint, u64)> {
        let [noted, row_bytes, number, revision, bytes, crc] =
            [(); 6].map(|()| stored.try_get_u64_le().ok());
        let (revision, crc) = (revision? as i64, crc? as u32);
        let checkpoint = Checkpoint { number: number?, revision, bytes: bytes?, crc };
        (noted? == commits && stored.is_empty()).then_some((checkpoint, row_bytes?))
    }
}

/// The checkpoints in a store's folder.
pub(crate) struct CheckpointFiles {
    folder: Arc<dyn ValueDirectory>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    files: BTreeMap<u64, File>,
    last_number: u64,
    /// Whether the store has shown corruption or an I/O error. No checkpoint is kept from then on.
    is_suspect: bool,
}

#[derive(Clone)]
struct File {
    /// Stays open, so that removing it does not wait until its space is free.
    handle: Arc<dyn ValueFile>,
    bytes: u64,
}

/// A file that is being written.
pub(crate) struct CheckpointFile {
    handle: Arc<dyn ValueFile>,
    pub(crate) checkpoint: Checkpoint,
}

fn name_of(number: u64) -> String {
    format!("{PREFIX}{number:016x}")
}

impl CheckpointFiles {
    pub(super) fn open(
        folder: Arc<dyn ValueDirectory>,
        names: &[String],
    ) -> io::Result<CheckpointFiles> {
        let mut state = State::default();
        for name in names {
            let number =
                name.strip_prefix(PREFIX).and_then(|hex| u64::from_str_radix(hex, 16).ok());
            let Some(number) = number.filter(|number| name_of(*number) == *name) else { continue };
            let handle: Arc<dyn ValueFile> = folder.open(name)?.into();
            state.files.insert(number, File { bytes: handle.len()?, handle });
            state.last_number = state.last_number.max(number);
        }
        Ok(CheckpointFiles { folder, state: Mutex::new(state) })
    }

    /// The length of all complete files.
    pub(crate) fn bytes(&self) -> u64 {
        self.lock().files.values().map(|file| file.bytes).sum()
    }

    /// A checkpoint's bytes; `None` if its file is missing, unreadable or corrupt (invariant 2).
    pub(crate) fn read(&self, checkpoint: Checkpoint) -> Option<Bytes> {
        let file = self.lock().files.get(&checkpoint.number).cloned();
        let file = file.filter(|file| file.bytes == checkpoint.bytes)?;
        let mut bytes = vec![0; usize::try_from(file.bytes).ok()?];
        file.handle.read(0, &mut bytes).ok()?;
        (crc32c::crc32c(&bytes) == checkpoint.crc).then(|| bytes.into())
    }

    /// Whether a file of up to `bytes` fits, and would be kept.
    pub(crate) fn accepts(&self, bytes: u64) -> bool {
        !self.lock().is_suspect && self.folder.has_room_for(bytes)
    }

    pub(crate) fn create(&self, revision: i64) -> Result<CheckpointFile, EngineError> {
        let number = self.lock().last_number + 1;
        self.lock().last_number = number;
        let handle = self.folder.create(&name_of(number)).map_err(io_error)?.into();
        self.lock().files.insert(number, File { handle: Arc::clone(&handle), bytes: 0 });
        Ok(CheckpointFile { handle, checkpoint: Checkpoint { number, revision, bytes: 0, crc: 0 } })
    }

    /// Appends the last bytes, and syncs (invariant 1).
    pub(crate) fn finish(&self, file: &mut CheckpointFile, last: &[u8]) -> Result<(), EngineError> {
        file.write(last)?;
        file.handle.sync_data().map_err(failed_sync).map_err(io_error)?;
        let Checkpoint { number, bytes, .. } = file.checkpoint;
        self.lock().files.entry(number).and_modify(|file| file.bytes = bytes);
        self.retain(|_| true);
        Ok(())
    }

    /// Removes the files that are not used, or all once the store has shown corruption or an I/O
    /// error.
    pub(crate) fn retain(&self, is_used: impl Fn(u64) -> bool) {
        let mut state = self.lock();
        let is_intact = !state.is_suspect;
        let files = std::mem::take(&mut state.files).into_iter();
        let unused;
        (state.files, unused) = files.partition(|(number, _)| is_intact && is_used(*number));
        drop(state);
        unused.keys().for_each(|number| self.folder.remove(&name_of(*number)));
    }

    /// Removes all checkpoints after corruption or an I/O error. The next start then verifies all
    /// pages and rows, and so can repair the member.
    pub(crate) fn remove_if_suspect(&self, error: &EngineError) {
        // An unreadable sector would otherwise stop the member soon after every start.
        if error.is_corruption() || matches!(error, EngineError::Io(_)) {
            self.lock().is_suspect = true;
            self.retain(|_| false);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CheckpointFile {
    /// Writes as many whole disk blocks as the buffer has, and leaves the rest in it.
    pub(crate) fn append(&mut self, buffer: &mut impl Buf) -> Result<(), EngineError> {
        let bytes = buffer.chunk().len() / BLOCK_BYTES as usize * BLOCK_BYTES as usize;
        self.write(&buffer.chunk()[..bytes])?;
        buffer.advance(bytes);
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), EngineError> {
        if !bytes.is_empty() {
            self.handle.write(self.checkpoint.bytes, bytes).map_err(io_error)?;
            FileKind::Checkpoint.count_write(bytes.len());
        }
        self.checkpoint.bytes += bytes.len() as u64;
        self.checkpoint.crc = crc32c::crc32c_append(self.checkpoint.crc, bytes);
        Ok(())
    }
}
