//! Reads the engine's file while the disk is full.
//!
//! After a failed write, redb refuses reads, and reopening the file writes to it. So it is reopened
//! with all writes kept in memory.
//!
//! Invariants:
//! 1. The file is not written.
//! 2. Nothing is read after closing, because the next engine may reuse the pages.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use redb::{BackendError, StorageBackend};

/// Writes are kept in blocks of this size. The engine's pages are not smaller.
const BLOCK_BYTES: u64 = 4096;

/// The most blocks kept in memory. Opening writes only a header and the allocator's tables, which
/// are a few pages per gigabyte.
const BLOCKS_MAX: usize = 16 << 10;

/// A file whose writes stay in memory.
pub(crate) struct Overlay {
    file: Arc<dyn StorageBackend>,
    /// Whether the file may still be read. Each read holds the lock, so that closing waits for it.
    open: RwLock<bool>,
    changes: Mutex<Changes>,
}

struct Changes {
    length: u64,
    /// The written blocks by number, each of [`BLOCK_BYTES`].
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl Overlay {
    pub(crate) fn new(file: Arc<dyn StorageBackend>) -> io::Result<Overlay> {
        let changes = Changes { length: file.len()?, blocks: BTreeMap::new() };
        Ok(Overlay { file, open: RwLock::new(true), changes: Mutex::new(changes) })
    }

    /// Reads the file without the changes. Bytes past its end are zeros.
    fn read_file(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        if !*open {
            return Err(closed());
        }
        let there = self.file.len()?.saturating_sub(offset);
        let there = usize::try_from(there).map_or(out.len(), |there| there.min(out.len()));
        let (inside, behind) = out.split_at_mut(there);
        behind.fill(0);
        if inside.is_empty() { Ok(()) } else { Ok(self.file.read(offset, inside)?) }
    }
}

pub(crate) fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the file is closed")
}

pub(crate) fn is_closed(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotConnected
}

/// Splits a range into blocks. Yields each block's number, the offset within it, and its part of
/// the range.
fn parts(offset: u64, length: usize) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        if done == length {
            return None;
        }
        let at = offset + done as u64;
        let within = (at % BLOCK_BYTES) as usize;
        let end = length.min(done + BLOCK_BYTES as usize - within);
        let part = (at / BLOCK_BYTES, within, done..end);
        done = end;
        Some(part)
    })
}

impl fmt::Debug for Overlay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Overlay").field("file", &self.file).finish_non_exhaustive()
    }
}

impl StorageBackend for Overlay {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.changes.lock().unwrap_or_else(PoisonError::into_inner).length)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.read_file(offset, out)?;
        let changes = self.changes.lock().unwrap_or_else(PoisonError::into_inner);
        if changes.blocks.is_empty() {
            return Ok(());
        }
        for (number, within, part) in parts(offset, out.len()) {
            if let Some(block) = changes.blocks.get(&number) {
                out[part.clone()].copy_from_slice(&block[within..within + part.len()]);
            }
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner).length = length;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut changes = self.changes.lock().unwrap_or_else(PoisonError::into_inner);
        for (number, within, part) in parts(offset, data.len()) {
            if !changes.blocks.contains_key(&number) {
                if changes.blocks.len() == BLOCKS_MAX {
                    let error = io::Error::other("reading the store writes more than it should");
                    return Err(error.into());
                }
                let mut block = vec![0; BLOCK_BYTES as usize];
                self.read_file(number * BLOCK_BYTES, &mut block)?;
                changes.blocks.insert(number, block);
            }
            let block = changes.blocks.get_mut(&number).expect("aside: the block was just added");
            block[within..within + part.len()].copy_from_slice(&data[part]);
        }
        Ok(())
    }

    /// Waits for reads in progress (invariant 2).
    fn close(&self) -> Result<(), BackendError> {
        *self.open.write().unwrap_or_else(PoisonError::into_inner) = false;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use redb::backends::InMemoryBackend;

    use super::*;

    #[test]
    fn writes_are_read_back_and_the_file_stays() {
        let file: Arc<dyn StorageBackend> = Arc::new(InMemoryBackend::new());
        file.set_len(10_000).expect("memory has room");
        file.write(0, &[1; 10_000]).expect("memory has room");
        let overlay = Overlay::new(Arc::clone(&file)).expect("memory can be read");
        overlay.set_len(20_000).expect("nothing is set in the file");
        overlay.write(4_000, &[2; 5_000]).expect("memory has room");
        overlay.write(9_990, &[3; 20]).expect("memory has room");
        let mut found = vec![9; 20_000];
        overlay.read(0, &mut found).expect("it can be read");
        let expected = [vec![1; 4_000], vec![2; 5_000], vec![1; 990], vec![3; 20], vec![0; 9_990]];
        assert_eq!(found, expected.concat());
        assert_eq!((overlay.len().ok(), file.len().ok()), (Some(20_000), Some(10_000)));
        file.read(0, &mut found[..10_000]).expect("memory can be read");
        assert_eq!(found[..10_000], vec![1; 10_000]);
        overlay.close().expect("nothing to close");
        let error = overlay.read(0, &mut [0]).expect_err("it is closed").into();
        assert!(is_closed(&error), "{error}");
    }
}
