//! Reads a whole file in pieces. An unreadable sector causes no error. It reads as a pattern that
//! is neither zero nor valid, so the caller treats it like any other corrupted sector.

use std::io;

use crate::disk::File;
use crate::layout::SECTOR;

/// The byte that fills an unreadable sector. It is not zero, so that the sector does not count as
/// unwritten.
const UNREADABLE: u8 = 0xdb;

/// The smallest read, so that a scan by sectors does not need a system call for each.
const WINDOW_BYTES: u64 = 256 << 10;

/// A buffered reader, which holds the bytes of the file from `start` on.
pub(crate) struct Window<'a, F: File> {
    file: &'a F,
    length: u64,
    start: u64,
    buffer: Vec<u8>,
}

impl<'a, F: File> Window<'a, F> {
    pub(crate) fn new(file: &'a F) -> io::Result<Window<'a, F>> {
        Ok(Window { file, length: file.length()?, start: 0, buffer: Vec::new() })
    }

    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    /// The `bytes` bytes at `offset`, or `None` if they reach past the end of the file.
    pub(crate) fn bytes(&mut self, offset: u64, bytes: u64) -> Option<&[u8]> {
        let end = offset.checked_add(bytes)?;
        if self.length < end {
            return None;
        }
        if offset < self.start || self.start + (self.buffer.len() as u64) < end {
            self.fill(offset, bytes);
        }
        let from = usize::try_from(offset - self.start).expect("the window is in memory");
        Some(&self.buffer[from..from + usize::try_from(bytes).expect("the window is in memory")])
    }

    pub(crate) fn sector(&mut self, offset: u64) -> Option<&[u8]> {
        self.bytes(offset, SECTOR as u64)
    }

    /// Whether the sector at `offset` holds only zeros, as after its preallocation. A sector that
    /// reaches past the end of the file counts as blank too.
    pub(crate) fn is_blank(&mut self, offset: u64) -> bool {
        self.sector(offset).is_none_or(|sector| sector.iter().all(|byte| *byte == 0))
    }

    /// Buffers at least `bytes` bytes from `offset`. If the read fails, it is repeated sector by
    /// sector.
    fn fill(&mut self, offset: u64, bytes: u64) {
        // Reads whole sectors, so that an unreadable one affects no other.
        let start = offset / SECTOR as u64 * SECTOR as u64;
        let bytes = (bytes + offset - start).max(WINDOW_BYTES).min(self.length - start);
        self.start = start;
        self.buffer.clear();
        self.buffer.resize(usize::try_from(bytes).expect("pieces fit in memory"), 0);
        if self.file.read_at(start, &mut self.buffer).is_ok() {
            return;
        }
        let mut at = start;
        for sector in self.buffer.chunks_mut(SECTOR) {
            if self.file.read_at(at, sector).is_err() {
                sector.fill(UNREADABLE);
            }
            at += sector.len() as u64;
        }
    }
}
