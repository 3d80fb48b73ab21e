//! A log in an application's own storage.
//!
//! The application implements [`LogStore`], a map from indexes to bytes with one record next to it.
//! [`StoredLog`] keeps the rules of the Raft log on top of that, so that the application need not
//! know them. `docs/internals/log-format.md` describes the record.
//!
//! Invariants:
//! 1. The store holds exactly the entries that its record names.
//! 2. The state in memory changes only after the store has accepted the write, so that it can be
//!    retried.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use jangada_entry::{Entry, EntryType, decode_configuration, encode_configuration};
use jangada_raft::{Configuration, HardState, Index, LogId, LogIdRange, NodeId, Term};
use jangada_wal::{Identity, LastApplied, Recovered, Report, WalError};

use crate::log::{Log, up_to};
use crate::member::{LogBatch, LogPurge, LogRead, RepairCommand, RepairResult};

/// Your own storage for the Raft log: see [`log_store`](crate::ConfigBuilder::log_store).
///
/// It holds entries by index, and one *record* with the term, the vote and the log's bounds. Both
/// are opaque, checksummed bytes.
///
/// # Contract
///
/// - A [`LogWrite`] is **atomic**: after a crash, the store shows all of it or none of it.
/// - It is **durable** when [`LogStore::write`] returns. Otherwise committed commands can be lost.
/// - Reads return what the last successful write has left.
/// - A store belongs to one member. Never restore an older copy. If it loses *everything*, add the
///   member as a new one.
///
/// One thread makes all calls. They may block without delaying heartbeats.
///
/// # Errors
///
/// A write that fails with [`ErrorKind::StorageFull`] or [`ErrorKind::QuotaExceeded`] must change
/// nothing, and is retried each second. At the start, any error is returned as
/// [`NodeErrorKind::Io`](crate::NodeErrorKind::Io). Afterwards, any other error or a corrupted
/// entry **ends the process**.
pub trait LogStore: Send + 'static {
    /// The record of the last write, if any.
    ///
    /// # Errors
    /// If the storage fails.
    fn record(&mut self) -> io::Result<Option<Bytes>>;

    /// The entry at this index, if any. All entries are read at the start, and later only uncached
    /// ones.
    ///
    /// # Errors
    /// If the storage fails.
    fn entry(&mut self, index: u64) -> io::Result<Option<Bytes>>;

    /// Removes entries, then inserts entries, and replaces the record: atomically and durably.
    ///
    /// # Errors
    /// If the storage is full or fails.
    fn write(&mut self, write: &LogWrite<'_>) -> io::Result<()>;
}

/// One atomic change of a [`LogStore`].
#[derive(Debug)]
pub struct LogWrite<'a> {
    remove: Range<u64>,
    entries: &'a [Entry],
    record: Bytes,
}

impl LogWrite<'_> {
    /// The indexes to remove first: a prefix or a suffix of the log, often empty.
    #[must_use]
    pub fn remove(&self) -> Range<u64> {
        self.remove.clone()
    }

    /// The entries to insert, with consecutive indexes after the last remaining entry. Each is at
    /// most 64 MiB.
    pub fn entries(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        self.entries.iter().map(|entry| (entry.log_id().index.0, entry.bytes()))
    }

    /// The new record, typically a few hundred bytes.
    #[must_use]
    pub fn record(&self) -> &Bytes {
        &self.record
    }
}

const RECORD_VERSION: u16 = 1;

/// Everything that a log holds in addition to its entries.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Record {
    identity: Identity,
    hard_state: HardState,
    /// The log ID before the first entry.
    base: LogId,
    last: Index,
    /// The encoded configuration in force at `base`.
    configuration: Bytes,
    metadata: Bytes,
}

impl Record {
    fn encode(&self) -> Bytes {
        let Record { identity, hard_state, base, last, configuration, metadata } = self;
        let Identity { cluster, member, incarnation, group } = *identity;
        let mut out = BytesMut::with_capacity(128 + configuration.len() + metadata.len());
        out.put_u16_le(RECORD_VERSION);
        out.put_u16_le(u16::from(hard_state.vote.is_some()));
        let (term, vote) = (hard_state.term.0, hard_state.vote.map_or(0, |vote| vote.0));
        let bounds = [base.index.0, base.term.0, last.0, configuration.len() as u64];
        for word in [cluster, member, incarnation, group, term, vote].into_iter().chain(bounds) {
            out.put_u64_le(word);
        }
        out.put_slice(configuration);
        out.put_slice(metadata);
        out.put_u32_le(crc32c::crc32c(&out));
        out.freeze()
    }

    fn decode(bytes: &[u8]) -> io::Result<Record> {
        let corrupted = || invalid("its record is corrupted".to_owned());
        let (mut rest, crc) = bytes.split_last_chunk().ok_or_else(corrupted)?;
        if crc32c::crc32c(rest) != u32::from_le_bytes(*crc) {
            return Err(corrupted());
        }
        let version = rest.try_get_u16_le().map_err(|_| corrupted())?;
        if version != RECORD_VERSION {
            return Err(io::Error::other(format!(
                "unsupported version {version} of the log store's record; run the program that \
                 wrote it"
            )));
        }
        let mut fixed = rest.split_off(..2 + 10 * 8).ok_or_else(corrupted)?;
        let has_voted = fixed.get_u16_le() != 0;
        let [cluster, member, incarnation, group, term, vote, index, base_term, last, length] =
            [(); 10].map(|()| fixed.get_u64_le());
        let length = usize::try_from(length).map_err(|_| corrupted())?;
        let configuration = rest.split_off(..length).ok_or_else(corrupted)?;
        Ok(Record {
            identity: Identity { cluster, member, incarnation, group },
            hard_state: HardState { term: Term(term), vote: has_voted.then_some(NodeId(vote)) },
            base: LogId { index: Index(index), term: Term(base_term) },
            last: Index(last),
            configuration: Bytes::copy_from_slice(configuration),
            metadata: Bytes::copy_from_slice(rest),
        })
    }

    /// The indexes of the entries after this one.
    fn after(&self, index: Index) -> Range<u64> {
        index.0 + 1..self.last.0 + 1
    }

    /// The record of the same log without entries, after a snapshot that ends at `base`.
    fn reset(&self, base: LogId, configuration: &Configuration) -> Record {
        let configuration = encode_configuration(configuration).into();
        Record { base, last: base.index, configuration, ..self.clone() }
    }
}

fn invalid(what: String) -> io::Error {
    let description = format!(
        "the log store is inconsistent: {what}; check that its writes are atomic and durable, then \
         remove this member and add it again with an empty store"
    );
    io::Error::new(ErrorKind::InvalidData, description)
}

fn read_entry(store: &mut dyn LogStore, index: u64) -> io::Result<Entry> {
    let bytes = store.entry(index)?;
    let mut bytes = bytes.ok_or_else(|| invalid(format!("entry {index} is missing")))?;
    let entry =
        Entry::decode(&mut bytes).map_err(|error| invalid(format!("entry {index}: {error}")))?;
    if entry.log_id().index.0 != index || !bytes.is_empty() {
        return Err(invalid(format!("it returns other bytes for entry {index}")));
    }
    Ok(entry)
}

/// A [`Log`] in a [`LogStore`].
pub(crate) struct StoredLog {
    store: Box<dyn LogStore>,
    record: Record,
    /// Each entry's term and size in bytes, so that a purge need not read any entry.
    entries: VecDeque<(Term, u64)>,
    bytes: u64,
    /// The encoded configurations among the entries.
    configurations: Vec<(Index, Bytes)>,
}

impl StoredLog {
    /// Whose log the store holds; `None` if it is empty.
    pub(crate) fn owner(store: &mut dyn LogStore) -> io::Result<Option<Identity>> {
        store.record()?.map(|bytes| Ok(Record::decode(&bytes)?.identity)).transpose()
    }

    /// Writes an empty log to an empty store.
    pub(crate) fn create(
        store: &mut dyn LogStore,
        identity: Identity,
        configuration: &Configuration,
    ) -> io::Result<()> {
        let record = Record {
            identity,
            hard_state: HardState::default(),
            base: LogId::default(),
            last: Index(0),
            configuration: encode_configuration(configuration).into(),
            metadata: Bytes::new(),
        };
        store.write(&LogWrite { remove: 0..0, entries: &[], record: record.encode() })
    }

    /// Reads and verifies the whole log. Also returns the cluster time of the last entry, or 0.
    pub(crate) fn open(
        mut store: Box<dyn LogStore>,
        last_applied: &LastApplied,
    ) -> io::Result<(StoredLog, Recovered, u64)> {
        let record = store.record()?.ok_or_else(|| invalid("its record is missing".to_owned()))?;
        let record = Record::decode(&record)?;
        let (entries, configurations) = Default::default();
        let mut log = StoredLog { store, record, entries, bytes: 0, configurations };
        let (mut recovered, mut time_ms) = log.scan()?;
        // A crash came between installing a snapshot and resetting the log.
        let LastApplied { applied, configuration } = last_applied;
        let holds = recovered.range.term_at(applied.index) == Some(applied.term);
        if !holds && log.record.base.index <= applied.index {
            let mut record = log.record.reset(*applied, configuration);
            if record.hard_state.term < applied.term {
                record.hard_state = HardState { term: applied.term, vote: None };
            }
            log.write(log.record.after(log.record.base.index), &[], record)?;
            (recovered, time_ms) = log.scan()?;
            recovered.report.reset = Some(*applied);
        }
        Ok((log, recovered, time_ms))
    }

    fn scan(&mut self) -> io::Result<(Recovered, u64)> {
        let decode = |bytes: &[u8]| decode_configuration(bytes).map_err(|e| invalid(e.to_string()));
        let Record { identity, hard_state, base, .. } = self.record;
        let base_configuration = decode(&self.record.configuration)?;
        let (mut range, mut configurations, mut time_ms) = (LogIdRange::empty(base), Vec::new(), 0);
        for index in self.record.after(base.index) {
            let entry = read_entry(&mut *self.store, index)?;
            let term = entry.log_id().term;
            if term < range.last_log_id().term || hard_state.term < term {
                return Err(invalid(format!("entry {index} has the impossible term {term}")));
            }
            range.push(term);
            if entry.kind() == EntryType::Configuration {
                configurations.push((Index(index), decode(entry.payload())?));
            }
            time_ms = entry.header().time_ms;
            self.push(&entry);
        }
        let newest = configurations.last().map_or(&base_configuration, |(_, newest)| newest);
        let recovered = Recovered {
            identity,
            hard_state,
            metadata: self.record.metadata.clone(),
            configuration: newest.clone(),
            base_configuration,
            configurations,
            range,
            faulty: Vec::new(),
            recovering: false,
            recovered_at: Index(0),
            report: Report::default(),
        };
        Ok((recovered, time_ms))
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes to the store, and then updates the state in memory (invariant 2).
    fn write(&mut self, remove: Range<u64>, entries: &[Entry], record: Record) -> io::Result<()> {
        let write = LogWrite { remove, entries, record: record.encode() };
        self.store.write(&write)?;
        let removed = self.position(write.remove.start)..self.position(write.remove.end);
        self.bytes -= self.entries.drain(removed).map(|(_, bytes)| bytes).sum::<u64>();
        self.configurations.retain(|(at, _)| !write.remove.contains(&at.0));
        entries.iter().for_each(|entry| self.push(entry));
        self.record = record;
        let count = self.record.last.0 - self.record.base.index.0;
        assert!(self.entries.len() as u64 == count, "log store invariant 1");
        Ok(())
    }

    fn push(&mut self, entry: &Entry) {
        let bytes = entry.bytes().len() as u64;
        self.entries.push_back((entry.log_id().term, bytes));
        self.bytes += bytes;
        if entry.kind() == EntryType::Configuration {
            let configuration = Bytes::copy_from_slice(entry.payload());
            self.configurations.push((entry.log_id().index, configuration));
        }
    }

    fn position(&self, index: u64) -> usize {
        let place =
            index.checked_sub(self.record.base.index.0 + 1).expect("the index is not purged");
        usize::try_from(place).expect("each entry has a place in memory")
    }
}

impl Log for StoredLog {
    fn append(&mut self, batch: &LogBatch) -> Result<(), WalError> {
        let (mut record, kept) = match &batch.reset {
            Some(reset) => (self.record.reset(reset.0, &reset.1), self.record.base.index),
            None => (self.record.clone(), batch.after),
        };
        (record.hard_state, record.last) = (batch.hard_state, batch.last.index);
        if let Some(metadata) = &batch.metadata {
            record.metadata = metadata.clone();
        }
        Ok(self.write(self.record.after(kept), &batch.entries, record)?)
    }

    fn read(&mut self, read: &LogRead) -> Result<Vec<Entry>, WalError> {
        let mut entries = Vec::new();
        if read.from <= self.record.base.index {
            return Ok(entries);
        }
        let mut bytes = 0;
        for index in read.from.0..=read.last.min(self.record.last).0 {
            bytes += self.entries[self.position(index)].1;
            if bytes > read.bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(read_entry(&mut *self.store, index).map_err(WalError::Io)?);
        }
        Ok(entries)
    }

    fn purge(&mut self, purge: &LogPurge) -> Result<LogId, WalError> {
        let mut bytes = 0;
        let trailing = self.entries.iter().rev().take_while(|(_, size)| {
            bytes += size;
            bytes <= purge.trailing_bytes
        });
        let trailing = Index(self.record.last.0 - trailing.count() as u64);
        let (base, index) = (self.record.base, up_to(purge, trailing, self.bytes, || None));
        if index <= base.index {
            return Ok(base);
        }
        let purged = LogId { index, term: self.entries[self.position(index.0)].0 };
        let mut record = Record { base: purged, ..self.record.clone() };
        // `purge.configuration` may come from an entry that stays.
        if let Some((_, newest)) = self.configurations.iter().rfind(|(at, _)| *at <= index) {
            record.configuration = newest.clone();
        }
        self.write(base.index.0 + 1..index.0 + 1, &[], record)?;
        Ok(purged)
    }

    fn repair(&mut self, _: &RepairCommand) -> Result<RepairResult, WalError> {
        unreachable!("a log store opens only without corrupted entries")
    }
}

#[cfg(test)]
#[path = "store_tests.rs"]
mod tests;
