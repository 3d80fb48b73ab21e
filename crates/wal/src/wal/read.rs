//! Reads entries, and verifies each against its checksums and its log ID.

use std::io;

use bytes::BytesMut;
use jangada_entry::Entry;
use jangada_raft::Index;

use super::Wal;
use crate::batch::{BatchHeader, Summary};
use crate::disk::{Disk, File};
use crate::error::{OpenError, WalError};
use crate::layout::{Lsn, segment_name};
use crate::state::{BatchLocation, LogState};

impl<D: Disk> Wal<D> {
    /// Reads and verifies entries from `from` up to `last`: as many as fit into `bytes_max`, but at
    /// least one. Stops before the first entry that is known to be corrupt.
    ///
    /// # Errors
    /// [`WalError::Faulty`] if the first entry is known to be corrupt. [`WalError::Corruption`] if
    /// an entry turns out to be corrupt. [`WalError::Io`] if the disk fails.
    ///
    /// # Panics
    /// If the log does not hold all of `from..=last`.
    pub fn read(&self, from: Index, last: Index, bytes_max: u64) -> Result<Vec<Entry>, WalError> {
        self.usable()?;
        assert!(self.state.base.index < from && from <= last, "the entries lie within the log");
        assert!(last <= self.state.last, "the entries lie within the log");
        let faulty = self.state.first_faulty_from(from);
        if faulty == Some(from) {
            return Err(WalError::Faulty { log_id: self.state.log_id_at(from) });
        }
        let last = faulty.map_or(last, |index| last.min(index.previous()));
        let mut entries = Vec::new();
        let mut bytes = 0;
        for location in self.state.batches_from(from) {
            let first = from.max(location.first);
            if last < first || (bytes >= bytes_max && !entries.is_empty()) {
                break;
            }
            let until = last.min(location.last);
            let rest = bytes_max.saturating_sub(bytes);
            let some = self.read_batch(location, first, until, rest, entries.is_empty())?;
            bytes += some.iter().map(|entry| entry.bytes().len() as u64).sum::<u64>();
            let whole = some.len() as u64 == until.0 - first.0 + 1;
            entries.extend(some);
            if !whole {
                break;
            }
        }
        assert!(!entries.is_empty(), "log invariant 2");
        Ok(entries)
    }

    /// `index` must be in the log.
    pub(super) fn summary_of(&self, index: Index) -> Result<Summary, WalError> {
        let location = self.state.batches_from(index).next().expect("the entry is in a batch");
        let list = if location.segment == self.active().number {
            read_header(&self.file, location)?
        } else {
            read_header(&self.disk.open(&segment_name(location.segment))?, location)?
        };
        let at = Lsn { segment: location.segment, offset: location.list_at };
        let list = list.ok_or(WalError::Corruption { lsn: at, index })?;
        Ok(list.entries[usize::try_from(index.0 - location.first.0).expect("within a batch")])
    }

    fn read_batch(
        &self,
        location: &BatchLocation,
        first: Index,
        last: Index,
        bytes_max: u64,
        one_at_least: bool,
    ) -> Result<Vec<Entry>, WalError> {
        let span = Span { first, last, bytes_max, one_at_least };
        if location.segment == self.active().number {
            return read_span(&self.file, location, &span, &self.state);
        }
        let file = self.disk.open(&segment_name(location.segment))?;
        read_span(&file, location, &span, &self.state)
    }
}

/// The entries to read from one batch.
struct Span {
    first: Index,
    last: Index,
    bytes_max: u64,
    /// Whether the first entry is read regardless of its size.
    one_at_least: bool,
}

/// Reads and verifies the entries of the last batch, to be written again.
pub(super) fn copy_of<D: Disk>(
    disk: &D,
    state: &LogState,
    last: &BatchHeader,
) -> Result<Vec<Entry>, OpenError> {
    if last.entries.is_empty() {
        return Ok(Vec::new());
    }
    let location = state.batches.back().expect("the last batch has entries");
    let file = disk.open(&segment_name(location.segment))?;
    let span = Span {
        first: location.first,
        last: location.last,
        bytes_max: u64::MAX,
        one_at_least: true,
    };
    read_span(&file, location, &span, state).map_err(|error| match error {
        WalError::Io(error) => OpenError::Io(error),
        _ => OpenError::Io(io::Error::other("the last batch changed while it was read")),
    })
}

/// Reads a batch header; `None` if it is corrupt.
fn read_header<F: File>(file: &F, location: &BatchLocation) -> io::Result<Option<BatchHeader>> {
    let mut list = vec![0; location.header_bytes as usize];
    file.read_at(location.list_at, &mut list)?;
    Ok(BatchHeader::decode(&list))
}

/// Reads and verifies a span of one batch, with one read for the header and one for the entries.
fn read_span<F: File>(
    file: &F,
    location: &BatchLocation,
    span: &Span,
    state: &LogState,
) -> Result<Vec<Entry>, WalError> {
    let corruption = |index: Index, offset: u64| WalError::Corruption {
        lsn: Lsn { segment: location.segment, offset },
        index,
    };
    let header =
        read_header(file, location)?.ok_or_else(|| corruption(span.first, location.list_at))?;
    let lengths = |from: Index, to: Index| {
        let at =
            |index: Index| usize::try_from(index.0 - location.first.0).expect("within a batch");
        header.entries[at(from)..at(to)].iter().map(|summary| u64::from(summary.length))
    };
    let start = location.entries_at + lengths(location.first, span.first).sum::<u64>();
    let mut bytes = 0;
    let mut count = 0;
    for length in lengths(span.first, span.last.next()) {
        let free = count == 0 && span.one_at_least;
        if bytes + length > span.bytes_max && !free {
            break;
        }
        bytes += length;
        count += 1;
    }
    let mut buffer = BytesMut::zeroed(usize::try_from(bytes).expect("a batch fits in memory"));
    file.read_at(start, &mut buffer)?;
    let mut buffer = buffer.freeze();
    let mut entries = Vec::with_capacity(count);
    let mut index = span.first;
    for _ in 0..count {
        let entry = Entry::decode(&mut buffer).map_err(|_| corruption(index, start))?;
        if Some(entry.log_id().term) != state.term_at(index) || entry.log_id().index != index {
            return Err(corruption(index, start));
        }
        entries.push(entry);
        index = index.next();
    }
    Ok(entries)
}
