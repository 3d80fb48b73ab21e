//! Prepares segments in advance, so that no write waits for one.
//!
//! A prepared segment, new or reused, durably reads as zeros, so that recovery can tell an
//! unwritten sector from a corrupt one. [`Zeroing`] has the two ways to get there, and
//! `docs/adr/001-torn-write-or-corruption.md` their figures.

use std::io;

use crate::disk::{Disk, File};
use crate::error::{WalError, is_full};
use crate::written;

/// The most zeros between two syncs of a spare. A sync of the log may have to wait for one such
/// piece, so this bounds the delay that preallocation adds to a write.
pub(crate) const PIECE_BYTES_MAX: u64 = 1 << 20;

/// A released file is not reused for a spare if it is more than this many times as long. Otherwise
/// the files of one busy hour would stay for ever.
const OVERSIZE_FACTOR: u64 = 2;

/// The buffer from which spares are filled. One write refers to it several times.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// A job for a background thread. Call [`Preallocation::run`] with a handle to the log's disk, and
/// pass the result to [`crate::Wal::prepared`].
#[derive(Debug)]
pub struct Preallocation {
    /// Released files that are not needed for reuse.
    pub(crate) remove: Vec<String>,
    pub(crate) make: Option<SpareRequest>,
    /// For a new file in place of a released one that is too long; `None` reuses any.
    pub(crate) unused_name: Option<String>,
}

/// The description of a spare to make.
#[derive(Debug)]
pub(crate) struct SpareRequest {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    pub(crate) origin: SegmentSource,
    pub(crate) zeroing: Zeroing,
    /// How many bytes of zeros are written between two syncs.
    pub(crate) piece_bytes: u64,
}

/// How a spare comes to read as zeros.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Zeroing {
    /// The zeros are written. The disk takes every byte of the log twice, but the sync of a batch
    /// changes no metadata, and so is as fast as it can be.
    Write,
    /// The file system marks the blocks as unwritten. The sync of each batch must then also make
    /// the removal of that mark durable. Where the disk cannot allocate, the zeros are written.
    Allocate,
}

/// Whether a spare gets a new file or reuses one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SegmentSource {
    New,
    /// A file of a released segment.
    Recycled,
}

/// A file of `bytes` durable zeros, which can become a segment.
#[derive(Debug)]
pub(crate) struct Spare {
    pub(crate) name: String,
    pub(crate) bytes: u64,
}

/// The result of a [`Preallocation`].
#[derive(Debug)]
pub struct Prepared {
    pub(crate) result: Result<Option<Spare>, WalError>,
}

impl Preallocation {
    /// Runs the job. This can take as long as the disk needs to write a segment.
    #[must_use]
    pub fn run<D: Disk>(self, disk: &D) -> Prepared {
        Prepared { result: self.try_run(disk).map_err(WalError::from) }
    }

    fn try_run<D: Disk>(self, disk: &D) -> io::Result<Option<Spare>> {
        self.remove.iter().try_for_each(|name| remove(disk, name))?;
        let Some(make) = self.make else { return Ok(None) };
        if let Some(name) = self.unused_name
            && make.is_oversized(disk)?
        {
            let new = SpareRequest { name, origin: SegmentSource::New, ..make };
            match new.run_or_remove(disk) {
                Ok(spare) => return remove(disk, &make.name).map(|()| Some(spare)),
                // The released file needs no new space.
                Err(error) if is_full(&error) => {}
                Err(error) => return Err(error),
            }
        }
        make.run_or_remove(disk).map(Some)
    }
}

fn remove<D: Disk>(disk: &D, name: &str) -> io::Result<()> {
    match disk.remove(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

impl SpareRequest {
    fn is_oversized<D: Disk>(&self, disk: &D) -> io::Result<bool> {
        if self.origin == SegmentSource::New {
            return Ok(false);
        }
        match disk.open(&self.name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            opened => Ok(opened?.length()? > OVERSIZE_FACTOR * self.bytes),
        }
    }

    /// A partial file would use scarce space. If removing it fails, the next opening finds it.
    fn run_or_remove<D: Disk>(&self, disk: &D) -> io::Result<Spare> {
        self.run(disk).map(|(spare, _)| spare).inspect_err(|_| drop(disk.remove(&self.name)))
    }

    /// Creates or opens the file, makes it read as zeros, and makes both durable.
    pub(crate) fn run<D: Disk>(&self, disk: &D) -> io::Result<(Spare, D::File)> {
        let file = match self.origin {
            SegmentSource::New => disk.create(&self.name)?,
            SegmentSource::Recycled => match disk.open(&self.name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(&self.name)?,
                opened => opened?,
            },
        };
        file.disable_copy_on_write()?;
        let bytes = self.bytes.max(file.length()?);
        if self.zeroing == Zeroing::Allocate && file.allocate(bytes)? {
            // Otherwise a power failure could bring back the old batches of a recycled file.
            file.sync()?;
        } else {
            self.write_zeros(&file, bytes)?;
        }
        disk.sync_directory()?;
        Ok((Spare { name: self.name.clone(), bytes }, file))
    }

    fn write_zeros<F: File>(&self, file: &F, bytes: u64) -> io::Result<()> {
        let mut at = 0;
        while at < bytes {
            let piece = (bytes - at).min(self.piece_bytes);
            fill(file, at, piece)?;
            written::count_zeros(piece);
            file.sync()?;
            at += piece;
        }
        Ok(())
    }
}

fn fill<F: File>(file: &F, offset: u64, bytes: u64) -> io::Result<()> {
    let bytes = usize::try_from(bytes).expect("a piece is small");
    let mut slices = [&ZEROS[..]; PIECE_BYTES_MAX as usize / ZEROS.len()];
    let whole = bytes / ZEROS.len();
    let mut count = whole;
    if !bytes.is_multiple_of(ZEROS.len()) {
        slices[whole] = &ZEROS[..bytes % ZEROS.len()];
        count += 1;
    }
    file.write_at(offset, &slices[..count])
}
