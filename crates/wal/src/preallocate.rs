//! Prepares segments in advance, so that no write waits for one.
//!
//! They are filled with zeros, so a sync changes no metadata (1.3 to 3 times faster). Recovery can
//! also tell unwritten sectors from corrupt ones.

use std::io;

use crate::disk::{Disk, File};
use crate::error::WalError;

/// A sync of the log waits for at most one piece.
pub(crate) const PIECE_BYTES_MAX: u64 = 1 << 20;

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// A job for a background thread. Pass its result to [`crate::Wal::prepared`].
#[derive(Debug)]
pub struct Preallocation {
    pub(crate) remove: Vec<String>,
    pub(crate) make: Option<SpareRequest>,
}

#[derive(Debug)]
pub(crate) struct SpareRequest {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    pub(crate) origin: SegmentSource,
    /// The zeros between two syncs.
    pub(crate) piece_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SegmentSource {
    New,
    Recycled,
}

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
    /// Runs the job, which writes a whole segment.
    #[must_use]
    pub fn run<D: Disk>(self, disk: &D) -> Prepared {
        Prepared { result: self.try_run(disk).map_err(WalError::from) }
    }

    fn try_run<D: Disk>(self, disk: &D) -> io::Result<Option<Spare>> {
        for name in &self.remove {
            match disk.remove(name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
        let Some(make) = self.make else { return Ok(None) };
        match make.run(disk) {
            Ok((spare, _)) => Ok(Some(spare)),
            Err(error) => {
                let _ = disk.remove(&make.name);
                Err(error)
            }
        }
    }
}

impl SpareRequest {
    pub(crate) fn run<D: Disk>(&self, disk: &D) -> io::Result<(Spare, D::File)> {
        let file = match self.origin {
            SegmentSource::New => disk.create(&self.name)?,
            SegmentSource::Recycled => match disk.open(&self.name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(&self.name)?,
                opened => opened?,
            },
        };
        let bytes = self.bytes.max(file.length()?);
        let mut at = 0;
        while at < bytes {
            let piece = (bytes - at).min(self.piece_bytes);
            fill(&file, at, piece)?;
            file.sync()?;
            at += piece;
        }
        disk.sync_directory()?;
        Ok((Spare { name: self.name.clone(), bytes }, file))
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
