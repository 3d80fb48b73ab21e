//! Verifies the pages that redb reads while it opens, commits or closes.
//!
//! redb trusts its pages. A corrupt free list would make a commit free live pages, or abort the
//! process with a double panic.
//!
//! Other reads are not verified: rows have their own checksums, and a failed read would make redb
//! refuse the intact rows too.

use std::cell::Cell;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// redb's smallest page.
const PAGE_BYTES: usize = 4096;

thread_local! {
    static IS_VERIFYING: Cell<bool> = const { Cell::new(false) };
}

/// Verifies the pages that `act` reads. `act` must not unwind.
pub(crate) fn verifying<T>(act: impl FnOnce() -> T) -> T {
    let outer = IS_VERIFYING.replace(true);
    let result = act();
    IS_VERIFYING.set(outer);
    result
}

/// Each page's checksum, as last written or first verified: 1 MiB per GiB.
#[derive(Default)]
pub(crate) struct PageChecksums {
    by_page: Mutex<Vec<u32>>,
}

const UNKNOWN: u32 = 0;

fn checksum(page: &[u8]) -> u32 {
    crc32c::crc32c(page).max(UNKNOWN + 1)
}

impl PageChecksums {
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if a page has changed on the disk.
    pub(crate) fn read(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let Some(first) = first_page(offset, bytes).filter(|_| IS_VERIFYING.get()) else {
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

    /// May precede the write: redb never reads back a page that it failed to write.
    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) {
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

fn first_page(offset: u64, bytes: &[u8]) -> Option<usize> {
    let offset = offset as usize;
    let is_whole = offset.is_multiple_of(PAGE_BYTES) && bytes.len().is_multiple_of(PAGE_BYTES);
    is_whole.then_some(offset / PAGE_BYTES)
}

fn end_page(offset: u64, bytes: &[u8]) -> usize {
    (offset as usize + bytes.len()).div_ceil(PAGE_BYTES)
}
