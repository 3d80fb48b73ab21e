//! Replaces corrupt entries, or drops them.
//!
//! Invariant: a crash leaves the old entries or a complete repaired set. Repairs are not in place,
//! because the page cache cannot write part of an unreadable region. The tail is copied to a new
//! segment, which is named once it is durable.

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

const COPY_BYTES: u64 = 8 << 20;

const COPY_ENTRIES: usize = 1 << 14;

/// Two headers without their lists, and four sectors of padding.
const BATCH_OVERHEAD_BYTES: u64 = 4096;

struct Copy<'a, F: File> {
    file: &'a F,
    opening: Vec<u8>,
    salt: u64,
    number: u64,
    end: u64,
    sequence: u64,
    previous_crc: u32,
}

impl<D: Disk> Wal<D> {
    /// The entries with corrupt payloads, in order.
    #[must_use]
    pub fn faulty(&self) -> Vec<LogId> {
        self.state.faulty().iter().map(|index| self.state.log_id_at(*index)).collect()
    }

    /// Replaces corrupt entries, durably once all replacements have arrived. Ignores other entries.
    /// Returns how many are missing.
    ///
    /// # Errors
    /// [`WalError::NotTheEntry`] and [`WalError::Full`] leave the log unchanged. Also
    /// [`WalError::Corruption`] and [`WalError::Io`].
    ///
    /// # Panics
    /// If a batch is not durable yet.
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

    /// Durably truncates the log before the first corrupt entry, and marks it as
    /// [`crate::Recovered::recovering`]. Returns the last entry.
    ///
    /// # Errors
    /// [`WalError::Full`] (the log is unchanged) or [`WalError::Io`].
    ///
    /// # Panics
    /// If a batch is not durable yet.
    pub fn give_up_faulty(&mut self) -> Result<LogId, WalError> {
        if let Some(first) = self.state.faulty().front().copied() {
            self.mark(true, first.previous())?;
        }
        Ok(self.state.last_log_id())
    }

    /// Durably clears the recovering mark. The member must durably hold all entries of a leader
    /// that has since confirmed its leadership.
    ///
    /// # Errors
    /// [`WalError::Full`] (the log is unchanged) or [`WalError::Io`].
    ///
    /// # Panics
    /// If a batch is not durable yet.
    pub fn end_recovering(&mut self) -> Result<(), WalError> {
        if !self.state.recovering {
            return self.usable();
        }
        self.mark(false, self.state.last)
    }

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
        let mut copy = Copy {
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
        let Copy { end, sequence, previous_crc, .. } = copy;
        let named = copied.and_then(|()| {
            file.sync()?;
            self.disk.rename(&spare.name, &segment_name(beginning.number))?;
            Ok(self.disk.sync_directory()?)
        });
        if let Err(error) = named {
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

    /// An upper bound.
    fn tail_bytes(&self, first: Index) -> u64 {
        let frames: u64 = self.state.batches_from(first).map(|batch| batch.entries_bytes).sum();
        let entries = self.state.last.0 - first.previous().0;
        let batches = frames / COPY_BYTES + entries / COPY_ENTRIES as u64 + 1;
        frames + 48 * entries + BATCH_OVERHEAD_BYTES * batches
    }

    fn copy_tail(
        &self,
        first: Index,
        copy: &mut Copy<'_, D::File>,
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

impl<F: File> Copy<'_, F> {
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
