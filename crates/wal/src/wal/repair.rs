//! Replaces corrupt entries, or drops them.
//!
//! Invariant: at any crash point, the log has either the old entries, with the log IDs of the
//! corrupt ones, or a complete set of valid ones. Repairs do not happen in place: an unreadable
//! sector makes its neighbours unreadable, too, and the page cache cannot write part of it.
//! Instead, all entries from the first corrupt one on are copied to a new segment, which gets its
//! file name once it is durable.

use jangada_entry::Entry;
use jangada_raft::{Index, LogId};

use super::roll::{SegmentChain, segment_header};
use super::{Batch, BatchPriority, Pending, Wal, configurations_of, write_batch};
use crate::batch::{BatchHeader, Summary};
use crate::disk::{Disk, File};
use crate::error::WalError;
use crate::layout::{Lsn, segment_name};
use crate::recover::SegmentLocation;
use crate::state::LogState;

/// The bytes of entries at which a copied batch ends. It bounds the memory for copying the tail.
const COPY_BYTES: u64 = 8 << 20;

/// The most entries in a copied batch, which bounds the size of its header.
const COPY_ENTRIES: usize = 1 << 14;

/// Disk space of a batch in addition to its entries and 48 bytes for each: two headers without
/// their lists, and the padding of four sectors.
const BATCH_OVERHEAD_BYTES: u64 = 4096;

/// A segment that is being written and has no file name yet.
struct TailCopy<'a, F: File> {
    file: &'a F,
    opening: Vec<u8>,
    salt: u64,
    number: u64,
    end: u64,
    sequence: u64,
    previous_crc: u32,
}

impl<D: Disk> Wal<D> {
    /// The entries with corrupt payloads, in order. [`Wal::read`] does not return them.
    #[must_use]
    pub fn faulty(&self) -> Vec<LogId> {
        self.state.faulty().iter().map(|index| self.state.log_id_at(*index)).collect()
    }

    /// Replaces corrupt entries by the given ones, and ignores others. Once the last replacement
    /// has arrived, the log is written, and is valid and durable on return. Until then,
    /// replacements are held in memory. Returns the number of missing entries.
    ///
    /// # Errors
    /// [`WalError::NotTheEntry`] if an entry differs from the lost one. [`WalError::Full`] if there
    /// is no space for the copy, which the next call tries again. Both leave the log unchanged.
    /// [`WalError::Corruption`] if more entries turn out to be corrupt. [`WalError::Io`] if the
    /// disk fails.
    ///
    /// # Panics
    /// If a batch is not durable yet (log invariant 1).
    pub fn repair(&mut self, entries: &[Entry]) -> Result<usize, WalError> {
        self.usable()?;
        assert!(self.pending == Pending::Nothing, "log invariant 1");
        for entry in entries {
            let log_id = entry.log_id();
            if self.state.first_faulty_from(log_id.index) != Some(log_id.index) {
                continue;
            }
            if Summary::of(entry) != self.summary_of(log_id.index)? {
                return Err(WalError::NotTheEntry { log_id });
            }
            self.repaired.insert(log_id.index, entry.clone());
        }
        let faulty = self.state.faulty();
        self.repaired.retain(|index, _| faulty.binary_search(index).is_ok());
        let missing = faulty.len() - self.repaired.len();
        if missing == 0 && !faulty.is_empty() {
            self.rewrite_tail()?;
            self.repaired.clear();
        }
        Ok(missing)
    }

    /// Drops the corrupt entries: the log ends before the first of them. The member must recover
    /// the entries that it may have acknowledged ([`crate::Recovered::recovering`]). Durable on
    /// return. Returns the log's last entry.
    ///
    /// # Errors
    /// [`WalError::Full`] if there is no space for a segment; the log is then unchanged.
    /// [`WalError::Io`] if the disk fails.
    ///
    /// # Panics
    /// If a batch is not durable yet (log invariant 1).
    pub fn truncate_faulty(&mut self) -> Result<LogId, WalError> {
        if let Some(first) = self.state.faulty().front().copied() {
            self.mark(true, first.previous())?;
        }
        Ok(self.state.last_log_id())
    }

    /// The member has recovered: it durably holds all entries of a leader that has confirmed its
    /// leadership since. Removes the log's mark, durably on return.
    ///
    /// # Errors
    /// [`WalError::Full`] if there is no space for a segment; the log is then unchanged.
    /// [`WalError::Io`] if the disk fails.
    ///
    /// # Panics
    /// If a batch is not durable yet (log invariant 1).
    pub fn end_recovering(&mut self) -> Result<(), WalError> {
        if !self.state.recovering {
            return self.usable();
        }
        self.mark(false, self.state.last)
    }

    /// Starts a segment that says whether the member must recover, and drops the entries after
    /// `after`.
    fn mark(&mut self, recovering: bool, after: Index) -> Result<(), WalError> {
        self.usable()?;
        assert!(self.pending == Pending::Nothing, "log invariant 1");
        let before = std::mem::replace(&mut self.state.recovering, recovering);
        let hard_state = self.state.hard_state;
        let batch = Batch { hard_state, metadata: None, after, entries: &[] };
        if let Err(error) = self.roll(&batch, BatchPriority::Essential) {
            self.state.recovering = before;
            return Err(error);
        }
        self.sync()
    }

    /// Copies the entries from the first corrupt one on to a new segment.
    fn rewrite_tail(&mut self) -> Result<(), WalError> {
        let first = *self.state.faulty().front().expect("an entry is corrupt");
        let beginning = SegmentChain {
            number: self.active().number + 1,
            start: self.state.log_id_at(first.previous()),
            previous_end: self.active().end,
            sequence: self.sequence,
            previous_crc: self.crc,
        };
        let salt = self.entropy.draw().map_err(|error| self.failed_write(error))?;
        let mut header = segment_header(&self.state, self.identity, salt, &beginning);
        let (spare, file) = self.take_spare(
            header.opening_bytes() + self.tail_bytes(first),
            BatchPriority::Essential,
        )?;
        header.capacity = spare.bytes;
        let mut copy = TailCopy {
            file: &file,
            opening: header.opening(),
            salt,
            number: beginning.number,
            end: 0,
            sequence: beginning.sequence,
            previous_crc: beginning.previous_crc,
        };
        let mut state = self.state.clone();
        state.truncate(beginning.start.index);
        let copied = self.copy_tail(first, &mut copy, &mut state);
        let TailCopy { end, sequence, previous_crc, .. } = copy;
        let named = copied.and_then(|()| {
            file.sync()?;
            self.disk.rename(&spare.name, &segment_name(beginning.number))?;
            Ok(self.disk.sync_directory()?)
        });
        if let Err(error) = named {
            // It is partly written, so it is no longer a prepared segment.
            self.recycled.push(spare.name);
            return Err(match error {
                WalError::Io(error) => self.poison(error),
                other => other,
            });
        }
        self.state = state;
        let SegmentChain { number, start, .. } = beginning;
        self.segments.push(SegmentLocation { number, start, end });
        self.file = file;
        self.salt = salt;
        self.capacity = spare.bytes;
        self.sequence = sequence;
        self.crc = previous_crc;
        Ok(())
    }

    /// An upper bound for the disk space of the entries from `first` on.
    fn tail_bytes(&self, first: Index) -> u64 {
        let entry_bytes: u64 =
            self.state.batches_from(first).map(|batch| batch.entries_bytes).sum();
        let entries = self.state.last.0 - first.previous().0;
        let batches = entry_bytes / COPY_BYTES + entries / COPY_ENTRIES as u64 + 1;
        entry_bytes + 48 * entries + BATCH_OVERHEAD_BYTES * batches
    }

    /// Copies the entries from `first` on, with the replacements.
    fn copy_tail(
        &self,
        first: Index,
        copy: &mut TailCopy<'_, D::File>,
        state: &mut LogState,
    ) -> Result<(), WalError> {
        let last = self.state.last;
        let mut index = first;
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        while index <= last {
            let some = match self.repaired.get(&index) {
                Some(entry) => vec![entry.clone()],
                None => self.read(index, last, COPY_BYTES - bytes.min(COPY_BYTES - 1))?,
            };
            for entry in some {
                bytes += entry.bytes().len() as u64;
                index = index.next();
                entries.push(entry);
                if bytes >= COPY_BYTES || entries.len() == COPY_ENTRIES {
                    copy.batch(&entries, state)?;
                    entries.clear();
                    bytes = 0;
                }
            }
        }
        if entries.is_empty() { Ok(()) } else { copy.batch(&entries, state) }
    }
}

impl<F: File> TailCopy<'_, F> {
    /// Writes `entries` as the next batch of the copy, and adds it to `state`.
    fn batch(&mut self, entries: &[Entry], state: &mut LogState) -> Result<(), WalError> {
        let opening = std::mem::take(&mut self.opening);
        let offset = self.end + opening.len() as u64;
        let lsn = Lsn { segment: self.number, offset };
        let mut header = BatchHeader {
            salt: self.salt,
            lsn,
            sequence: self.sequence,
            previous_crc: self.previous_crc,
            crc: 0,
            // The segment gets its name once all of it is durable.
            durable: lsn,
            hard_state: state.hard_state,
            after: state.last_log_id(),
            metadata: None,
            entries: entries.iter().map(Summary::of).collect(),
        };
        write_batch(self.file, self.end, &opening, &mut header, entries, &[])?;
        self.end = offset + header.batch_bytes();
        self.sequence += 1;
        self.previous_crc = header.crc;
        state.append(&header, offset, configurations_of(entries));
        Ok(())
    }
}
