//! The in-memory state of the log. It has one item per batch and one per term, but none per entry.

use std::collections::VecDeque;

use bytes::Bytes;
use jangada_raft::{Configuration, HardState, Index, LogId, LogIdRange, Term, TermStart};

use crate::batch::BatchHeader;

/// Where the entries of one batch are on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchLocation {
    /// The first entry of the batch, even if the log no longer has it.
    pub(crate) first: Index,
    /// The last entry of the batch that is still in the log.
    pub(crate) last: Index,
    pub(crate) segment: u64,
    /// The offset of a valid copy of the batch header.
    pub(crate) list_at: u64,
    pub(crate) header_bytes: u32,
    /// The offset of the first entry in the segment's file.
    pub(crate) entries_at: u64,
    pub(crate) entries_bytes: u64,
}

/// What the log holds, and where: enough to answer any query about log IDs without reading.
#[derive(Clone, Debug)]
pub(crate) struct LogState {
    /// The entry before the log's first.
    pub(crate) base: LogId,
    pub(crate) last: Index,
    /// Where terms start after the base.
    term_starts: VecDeque<TermStart>,
    /// The batches that still have entries in the log, oldest first.
    pub(crate) batches: VecDeque<BatchLocation>,
    /// The configuration in force at the base.
    base_configuration: Configuration,
    /// The configuration entries after the base, in order.
    configurations: VecDeque<(Index, Configuration)>,
    /// The entries whose payloads are corrupt and await repair, in order.
    faulty: VecDeque<Index>,
    pub(crate) hard_state: HardState,
    pub(crate) metadata: Bytes,
    /// Durable entries may be lost without a known log ID.
    pub(crate) recovering: bool,
}

impl LogState {
    pub(crate) fn new(
        base: LogId,
        configuration: Configuration,
        hard_state: HardState,
        metadata: Bytes,
    ) -> LogState {
        LogState {
            base,
            last: base.index,
            term_starts: VecDeque::new(),
            batches: VecDeque::new(),
            base_configuration: configuration,
            configurations: VecDeque::new(),
            faulty: VecDeque::new(),
            hard_state,
            metadata,
            recovering: false,
        }
    }

    /// Drops all entries and starts after `base`. Term, vote and metadata stay.
    pub(crate) fn reset(&mut self, base: LogId, configuration: Configuration) {
        self.base = base;
        self.last = base.index;
        self.term_starts.clear();
        self.batches.clear();
        self.base_configuration = configuration;
        self.configurations.clear();
        self.faulty.clear();
    }

    /// Marks entries as corrupt. Must be called in index order.
    pub(crate) fn keep_faulty(&mut self, bad: &[LogId]) {
        self.faulty.extend(bad.iter().map(|log_id| log_id.index));
    }

    pub(crate) fn faulty(&self) -> &VecDeque<Index> {
        &self.faulty
    }

    pub(crate) fn first_faulty_from(&self, from: Index) -> Option<Index> {
        self.faulty.get(self.faulty.partition_point(|index| *index < from)).copied()
    }

    /// Covers the base, too; `None` outside the log.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        if index < self.base.index || self.last < index {
            return None;
        }
        let after = self.term_starts.partition_point(|start| start.first <= index);
        Some(self.term_starts[after - 1].term)
    }

    /// The base counts, too.
    pub(crate) fn holds(&self, log_id: LogId) -> bool {
        self.term_at(log_id.index) == Some(log_id.term)
    }

    /// `index` must be in the log or be the base.
    pub(crate) fn log_id_at(&self, index: Index) -> LogId {
        let term = self.term_at(index).expect("the index lies within the log");
        LogId { index, term }
    }

    pub(crate) fn last_log_id(&self) -> LogId {
        self.log_id_at(self.last)
    }

    /// The configuration in force once the log has the entry at `index` (§6).
    pub(crate) fn configuration_at(&self, index: Index) -> &Configuration {
        let after = self.configurations.partition_point(|(at, _)| *at <= index);
        match after.checked_sub(1) {
            Some(newest) => &self.configurations[newest].1,
            None => &self.base_configuration,
        }
    }

    /// Drops the entries after `after`, which must be in the log or be the base.
    pub(crate) fn truncate(&mut self, after: Index) {
        assert!(self.base.index <= after && after <= self.last, "log invariant 4");
        self.last = after;
        while self.term_starts.back().is_some_and(|start| after < start.first) {
            self.term_starts.pop_back();
        }
        while self.batches.back().is_some_and(|batch| after < batch.first) {
            self.batches.pop_back();
        }
        if let Some(batch) = self.batches.back_mut() {
            batch.last = batch.last.min(after);
        }
        while self.configurations.back().is_some_and(|(at, _)| after < *at) {
            self.configurations.pop_back();
        }
        while self.faulty.back().is_some_and(|index| after < *index) {
            self.faulty.pop_back();
        }
    }

    /// Adds a batch that follows the last entry. `list_at` is the offset of a valid copy of its
    /// header.
    pub(crate) fn append(
        &mut self,
        header: &BatchHeader,
        list_at: u64,
        configurations: Vec<(Index, Configuration)>,
    ) {
        assert!(header.after == self.last_log_id(), "log invariant 2");
        self.hard_state = header.hard_state;
        if let Some(metadata) = &header.metadata {
            self.metadata = metadata.clone();
        }
        if header.entries.is_empty() {
            return;
        }
        let mut term = header.after.term;
        let mut index = header.after.index;
        for summary in &header.entries {
            index = index.next();
            assert!(term <= summary.term, "log invariant 2");
            if term < summary.term || self.term_starts.is_empty() {
                self.term_starts.push_back(TermStart { term: summary.term, first: index });
            }
            term = summary.term;
        }
        self.batches.push_back(BatchLocation {
            first: header.after.index.next(),
            last: index,
            segment: header.lsn.segment,
            list_at,
            header_bytes: u32::try_from(header.header_bytes()).expect("headers are bounded"),
            entries_at: header.lsn.offset + header.entries_at(),
            entries_bytes: header.entries_bytes(),
        });
        self.last = index;
        self.configurations.extend(configurations);
    }

    /// Purges the entries up to `base`, which must be in the log.
    pub(crate) fn advance_base(&mut self, base: LogId) {
        assert!(self.term_at(base.index) == Some(base.term), "the new base lies within the log");
        self.base_configuration = self.configuration_at(base.index).clone();
        while self.configurations.front().is_some_and(|(at, _)| *at <= base.index) {
            self.configurations.pop_front();
        }
        while self.faulty.front().is_some_and(|index| *index <= base.index) {
            self.faulty.pop_front();
        }
        while self.batches.front().is_some_and(|batch| batch.last <= base.index) {
            self.batches.pop_front();
        }
        while self.term_starts.len() > 1 && self.term_starts[1].first <= base.index.next() {
            self.term_starts.pop_front();
        }
        if self.last == base.index {
            self.term_starts.clear();
        } else if let Some(start) = self.term_starts.front_mut() {
            start.first = start.first.max(base.index.next());
        }
        self.base = base;
    }

    pub(crate) fn base_configuration(&self) -> &Configuration {
        &self.base_configuration
    }

    pub(crate) fn configurations(&self) -> impl Iterator<Item = &(Index, Configuration)> {
        self.configurations.iter()
    }

    pub(crate) fn range(&self) -> LogIdRange {
        let Some(first) = self.term_starts.front() else { return LogIdRange::empty(self.base) };
        LogIdRange {
            prev: self.base,
            last: self.last,
            first_term: first.term,
            term_starts: self.term_starts.iter().skip(1).copied().collect(),
        }
    }

    pub(crate) fn batches_from(&self, from: Index) -> impl Iterator<Item = &BatchLocation> {
        let first = self.batches.partition_point(|batch| batch.last < from);
        self.batches.range(first..)
    }
}
