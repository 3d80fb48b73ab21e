//! Verifies the pages that redb reads for the first time, or while it opens, commits or closes.
//!
//! redb trusts its pages. A corrupt free list would make a commit free live pages, or abort the
//! process with a double panic.
//!
//! Other reads are not verified: rows have their own checksums, and a rejected page would hide its
//! intact rows too.

use std::cell::Cell;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::merkle_tree::MerkleTree;

/// redb's smallest page.
const PAGE_BYTES: usize = 4096;

/// Why this thread reads pages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It commits, or opens or closes the file. Every page is verified.
    Commit,
    /// It reads through a snapshot. An error must not reach redb.
    Snapshot,
    Other,
}

thread_local! {
    static PURPOSE: Cell<Purpose> = const { Cell::new(Purpose::Other) };
}

/// Runs `act` with this purpose for the thread's reads. `act` must not unwind.
pub(super) fn reading_for<T>(purpose: Purpose, act: impl FnOnce() -> T) -> T {
    let outer = PURPOSE.replace(purpose);
    let result = act();
    PURPOSE.set(outer);
    result
}

/// Keeps a snapshot's read error from redb, which refuses all further I/O after an error. The error
/// unwinds past redb to the snapshot's guard. Any other error is returned.
pub(super) fn unwind_in_snapshot(error: io::Error) -> io::Error {
    if PURPOSE.get() == Purpose::Snapshot {
        std::panic::resume_unwind(Box::new(super::io_error(error)));
    }
    error
}

/// Each page's checksum, as last written or first verified. It takes 1 MiB per GiB of the file.
#[derive(Default)]
pub(crate) struct PageChecksums {
    by_page: Mutex<Vec<u32>>,
    tree: Mutex<MerkleTree>,
}

/// Stands for a page that was neither written nor verified. No checksum has this value.
const UNKNOWN: u32 = 0;

fn checksum(page: &[u8]) -> u32 {
    crc32c::crc32c(page).max(UNKNOWN + 1)
}

impl PageChecksums {
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if a page has changed on the disk.
    pub(crate) fn read(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let is_first = self.tree().read(offset, bytes)?;
        let is_verifying = is_first || PURPOSE.get() == Purpose::Commit;
        let Some(first) = first_page(offset, bytes).filter(|_| is_verifying) else {
            return Ok(());
        };
        let mut by_page = self.covering(offset, bytes);
        for (number, page) in (first..).zip(bytes.chunks(PAGE_BYTES)) {
            let found = checksum(page);
            if ![UNKNOWN, found].contains(&by_page[number]) {
                let text = format!("the page at byte {} has changed", number * PAGE_BYTES);
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
            by_page[number] = found;
        }
        Ok(())
    }

    /// Records the checksums of written pages. It may precede the write, because redb never reads
    /// back a page that it failed to write.
    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) {
        self.tree().write(offset..offset + bytes.len() as u64);
        let mut by_page = self.covering(offset, bytes);
        let Some(first) = first_page(offset, bytes) else {
            // redb's header is shorter than a page.
            return by_page[offset as usize / PAGE_BYTES..end_page(offset, bytes)].fill(UNKNOWN);
        };
        for (number, page) in (first..).zip(bytes.chunks(PAGE_BYTES)) {
            by_page[number] = checksum(page);
        }
    }

    pub(crate) fn set_len(&self, len: u64) {
        self.lock().truncate(len as usize / PAGE_BYTES);
    }

    pub(crate) fn verifies_first_reads(&self) -> bool {
        self.tree().has_roots()
    }

    fn tree(&self) -> MutexGuard<'_, MerkleTree> {
        self.tree.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the list of checksums, and extends it to include these bytes.
    fn covering(&self, offset: u64, bytes: &[u8]) -> MutexGuard<'_, Vec<u32>> {
        let mut by_page = self.lock();
        let pages = by_page.len().max(end_page(offset, bytes));
        by_page.resize(pages, UNKNOWN);
        by_page
    }

    fn lock(&self) -> MutexGuard<'_, Vec<u32>> {
        self.by_page.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The number of the first page; `None` unless the bytes are whole pages.
fn first_page(offset: u64, bytes: &[u8]) -> Option<usize> {
    let offset = offset as usize;
    let is_whole = offset.is_multiple_of(PAGE_BYTES) && bytes.len().is_multiple_of(PAGE_BYTES);
    is_whole.then_some(offset / PAGE_BYTES)
}

fn end_page(offset: u64, bytes: &[u8]) -> usize {
    (offset as usize + bytes.len()).div_ceil(PAGE_BYTES)
}
