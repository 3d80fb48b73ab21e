//! The log as a member sees it. [`jangada_wal::Wal`] survives a crash, and [`MemoryLog`] is for
//! members that end with their process.

pub(crate) mod forced;
pub(crate) mod requests;
pub(crate) mod shared;
pub(crate) mod store;

use std::collections::VecDeque;

use jangada_entry::Entry;
use jangada_raft::{Index, LogId};
use jangada_wal::{
    BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, Batch, Change, Disk, Recovered, Wal, WalError,
};

use crate::member::log::entry_cache::bytes_of;
use crate::member::{LogBatch, LogPurge, LogRead, RepairCommand, RepairResult};

/// A log, for a runtime that drives a [`Member`](crate::driver::Member) itself. A
/// [`Node`](crate::raw::Node) takes the simpler [`LogStore`](crate::backend::LogStore).
///
/// One thread makes all calls, in the order of the member's effects.
pub trait Log: Send + 'static {
    /// Persists a batch durably.
    ///
    /// # Errors
    /// If the log is full, which may be retried, or broken.
    fn append(&mut self, batch: &LogBatch) -> Result<(), WalError>;

    /// Reads at least the first requested entry, or none if that is purged or corrupted.
    ///
    /// # Errors
    /// If the log is broken.
    fn read(&mut self, read: &LogRead) -> Result<Vec<Entry>, WalError>;

    /// Purges as far as `purge` and the log's segments allow. Returns the log ID before the first
    /// retained entry.
    ///
    /// # Errors
    /// If the log is broken.
    fn purge(&mut self, purge: &LogPurge) -> Result<LogId, WalError>;

    /// Carries out a repair command.
    ///
    /// # Errors
    /// If the log is full, which may be retried, or broken.
    fn repair(&mut self, command: &RepairCommand) -> Result<RepairResult, WalError>;
}

impl<D: Disk> Log for Wal<D> {
    fn append(&mut self, batch: &LogBatch) -> Result<(), WalError> {
        append(self, self.identity().group, batch)
    }

    fn read(&mut self, request: &LogRead) -> Result<Vec<Entry>, WalError> {
        read(self, self.identity().group, request)
    }

    fn purge(&mut self, purge: &LogPurge) -> Result<LogId, WalError> {
        let trailing = self.index_keeping(purge.trailing_bytes);
        let index = up_to(purge, trailing, self.bytes(), || self.free_bytes());
        match self.log_id_at(index) {
            Some(log_id) => Wal::purge(self, log_id, &purge.configuration),
            None => Ok(self.base()),
        }
    }

    fn repair(&mut self, command: &RepairCommand) -> Result<RepairResult, WalError> {
        repair(self, self.identity().group, command)
    }
}

/// [`Log::append`] for any group. Splits a large batch into several batches of the log. A crash in
/// between leaves a prefix durable, of which nothing was acknowledged.
fn append<D: Disk>(wal: &mut Wal<D>, group: u64, batch: &LogBatch) -> Result<(), WalError> {
    let mut rest = batch.entries.as_slice();
    let (mut reset, mut metadata) = (batch.reset.as_deref(), batch.metadata.clone());
    let (hard_state, mut after) = (batch.hard_state, batch.after);
    loop {
        let (entries, later) = rest.split_at(batch_prefix_len(rest));
        let batch = Batch { hard_state, metadata: metadata.take(), after, entries };
        wal.append_changes(&[Change::Append { group, reset: reset.take(), batch }])?;
        if later.is_empty() {
            return Ok(());
        }
        after = entries.last().expect("a batch holds at least one entry").log_id().index;
        rest = later;
    }
}

/// [`Log::read`] for any group.
fn read<D: Disk>(wal: &Wal<D>, group: u64, read: &LogRead) -> Result<Vec<Entry>, WalError> {
    let log = wal.group(group).expect("the group has a member");
    if read.from <= log.base().index {
        return Ok(Vec::new());
    }
    match log.read(read.from, read.last, read.bytes_max) {
        Err(WalError::Faulty { .. }) => Ok(Vec::new()),
        read => read,
    }
}

/// [`Log::repair`] for any group.
fn repair<D: Disk>(
    wal: &mut Wal<D>,
    group: u64,
    command: &RepairCommand,
) -> Result<RepairResult, WalError> {
    match command {
        RepairCommand::Repair(entries) => match wal.repair_of(group, entries) {
            Err(WalError::NotTheEntry { .. }) => {
                let log = wal.group(group).expect("the group has a member");
                Ok(RepairResult::Missing(log.faulty_count()))
            }
            repaired => repaired.map(RepairResult::Missing),
        },
        RepairCommand::GiveUp => wal.truncate_faulty_of(group).map(RepairResult::GaveUp),
        RepairCommand::EndRecovering if group == wal.identity().group => {
            wal.end_recovering().map(|()| RepairResult::Recovered)
        }
        RepairCommand::EndRecovering => {
            wal.end_recovering_of(group).map(|()| RepairResult::Recovered)
        }
    }
}

/// The index up to which the log is purged. `trailing` is where the part for lagging followers
/// begins, and `bytes` is the log's present size.
///
/// For the receiver of a snapshot, the log keeps no more than its disk has free. It thus stays far
/// from the reserve, and leaves room for the state machine.
pub(crate) fn up_to(
    purge: &LogPurge,
    trailing: Index,
    bytes: u64,
    free_bytes: impl FnOnce() -> Option<u64>,
) -> Index {
    let needed = purge.needed.filter(|(_, bytes_max)| bytes <= *bytes_max);
    let needed = needed.filter(|_| free_bytes().is_none_or(|free_bytes| bytes <= free_bytes));
    let needed = needed.map_or(purge.up_to.index, |(index, _)| index);
    purge.up_to.index.min(trailing).min(needed)
}

/// The time stamped on the last intact entry of a log, in milliseconds since the Unix epoch; 0 if
/// there is none. Corrupted entries after it bring their own time when they are repaired.
/// # Errors
/// If the log is broken.
///
/// # Panics
/// If `recovered` is not of a member of this log.
pub fn last_time_ms<D: Disk>(wal: &Wal<D>, recovered: &Recovered) -> Result<u64, WalError> {
    let faulty = |index: Index| recovered.faulty.iter().any(|entry| entry.index == index);
    let range = &recovered.range;
    let whole = (range.prev.index.0 + 1..=range.last.0).rev().map(Index).find(|at| !faulty(*at));
    let Some(last) = whole else { return Ok(0) };
    let log = wal.group(recovered.identity.group).expect("the group has a member");
    let entries = log.read(last, last, 1)?;
    Ok(entries.last().map_or(0, |entry| entry.header().time_ms))
}

/// How many of the entries fit into one batch of the log.
fn batch_prefix_len(entries: &[Entry]) -> usize {
    let mut bytes = 0;
    let fits = entries.iter().take(BATCH_ENTRIES_MAX).take_while(|entry| {
        bytes += entry.bytes().len() as u64;
        bytes <= BATCH_ENTRY_BYTES_MAX
    });
    fits.count()
}

/// Limits the bytes of entries in one batch of the log. It leaves room for the batch's headers, and
/// exceeds the largest entry.
const BATCH_ENTRY_BYTES_MAX: u64 = BATCH_BYTES_MAX / 4;

/// A log in memory, which ends with its process.
#[derive(Debug, Default)]
pub struct MemoryLog {
    /// The log ID before the first entry.
    begins: LogId,
    entries: VecDeque<Entry>,
    bytes: u64,
}

impl MemoryLog {
    /// The bytes of its entries.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn entries(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn begins(&self) -> LogId {
        self.begins
    }

    /// Purges the entries up to `index`, and returns the log ID of the last purged one.
    pub(crate) fn purge_through(&mut self, index: Index) -> LogId {
        if self.begins.index < index {
            let place = self.position(index.next());
            self.begins = self.entries[place - 1].log_id();
            self.bytes -= bytes_of(self.entries.drain(..place));
        }
        self.begins
    }

    /// Appends a batch without copying its entries.
    pub(crate) fn put(&mut self, batch: LogBatch) {
        if let Some(reset) = &batch.reset {
            *self = MemoryLog { begins: reset.0, ..MemoryLog::default() };
        }
        self.bytes -= bytes_of(self.entries.drain(self.position(batch.after.next())..));
        self.bytes += bytes_of(&batch.entries);
        self.entries.extend(batch.entries);
    }

    fn position(&self, index: Index) -> usize {
        let place = index.0.checked_sub(self.begins.index.0 + 1).expect("the log reaches so far");
        usize::try_from(place).expect("held in memory")
    }
}

impl Log for MemoryLog {
    fn append(&mut self, batch: &LogBatch) -> Result<(), WalError> {
        self.put(batch.clone());
        Ok(())
    }

    fn read(&mut self, read: &LogRead) -> Result<Vec<Entry>, WalError> {
        let mut bytes = 0;
        let mut entries = Vec::new();
        if read.from <= self.begins.index {
            return Ok(entries);
        }
        for entry in self.entries.range(self.position(read.from)..=self.position(read.last)) {
            bytes += entry.bytes().len() as u64;
            if bytes > read.bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn purge(&mut self, purge: &LogPurge) -> Result<LogId, WalError> {
        let mut kept = 0;
        let mut trailing = self.begins.index;
        for entry in self.entries.iter().rev() {
            kept += entry.bytes().len() as u64;
            if kept > purge.trailing_bytes {
                trailing = entry.log_id().index;
                break;
            }
        }
        Ok(self.purge_through(up_to(purge, trailing, self.bytes, || None)))
    }

    fn repair(&mut self, command: &RepairCommand) -> Result<RepairResult, WalError> {
        Ok(match command {
            RepairCommand::Repair(_) => RepairResult::Missing(0),
            RepairCommand::GiveUp => {
                RepairResult::GaveUp(self.entries.back().map_or(self.begins, Entry::log_id))
            }
            RepairCommand::EndRecovering => RepairResult::Recovered,
        })
    }
}
