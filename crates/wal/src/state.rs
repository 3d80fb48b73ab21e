//! The entries of one group as the log knows them in memory. It has one item per term and one per
//! place on disk, but none per entry.

use std::collections::{BTreeMap, VecDeque};

use jangada_raft::{Configuration, Index, LogId, LogIdRange, Term, TermStart};

use crate::layout::Lsn;
use crate::locations::Locations;
use crate::recover::Lost;
use crate::section::Summary;

/// A corrupt entry that awaits repair.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fault {
    /// What its replacement must match.
    pub(crate) summary: Summary,
    /// Its batch, and the entry before its section.
    pub(crate) batch: Lost,
}

/// What a log holds, and where: enough to answer any query about log IDs without reading.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogState {
    /// The entry before the log's first.
    pub(crate) base: LogId,
    pub(crate) last: Index,
    /// Where terms start after the base.
    term_starts: VecDeque<TermStart>,
    pub(crate) locations: Locations,
    /// The configuration in force at the base.
    pub(crate) base_configuration: Configuration,
    /// The configuration entries after the base, in order.
    pub(crate) configurations: VecDeque<(Index, Configuration)>,
    pub(crate) faulty: BTreeMap<Index, Fault>,
}

impl LogState {
    /// A log without entries that starts after `base`.
    pub(crate) fn new(base: LogId, base_configuration: Configuration) -> LogState {
        LogState { base, last: base.index, base_configuration, ..LogState::default() }
    }

    pub(crate) fn first_faulty_from(&self, from: Index) -> Option<Index> {
        self.faulty.range(from..).next().map(|(index, _)| *index)
    }

    pub(crate) fn faulty_log_ids(&self) -> Vec<LogId> {
        self.faulty.keys().map(|index| self.log_id_at(*index)).collect()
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
        let term = self.term_starts.back().map_or(self.base.term, |start| start.term);
        LogId { index: self.last, term }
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
        assert!(self.base.index <= after && after <= self.last, "log invariant 2");
        self.last = after;
        while self.term_starts.back().is_some_and(|start| after < start.first) {
            self.term_starts.pop_back();
        }
        while self.configurations.back().is_some_and(|(at, _)| after < *at) {
            self.configurations.pop_back();
        }
        self.locations.truncate(after);
        self.faulty.split_off(&after.next());
    }

    /// Adds entries after the last one. They are adjacent from `at` on, and there is at least one.
    /// The caller adds their configurations.
    pub(crate) fn append(&mut self, at: Lsn, entries: impl Iterator<Item = Summary>) {
        let mut newest = self.term_starts.back().map(|start| start.term);
        let (after, base_term) = (self.last, self.base.term);
        let lengths = entries.map(|Summary { term, length, .. }| {
            self.last = self.last.next();
            if newest != Some(term) {
                assert!(newest.unwrap_or(base_term) <= term, "log invariant 2");
                self.term_starts.push_back(TermStart { term, first: self.last });
                newest = Some(term);
            }
            length
        });
        self.locations.push(after, at, lengths);
    }

    /// Makes the log begin earlier, with the entries of `front`, which ends at this log's base.
    pub(crate) fn prepend(&mut self, front: LogState) {
        assert!(front.last_log_id() == self.base, "log invariant 2");
        let rest = std::mem::replace(self, front);
        let newest = self.term_starts.back().map(|start| start.term);
        self.term_starts.extend(rest.term_starts.iter().filter(|start| Some(start.term) != newest));
        self.last = rest.last;
        self.locations.append(rest.locations);
        self.configurations.extend(rest.configurations);
        self.faulty.extend(rest.faulty);
    }

    /// Notes intact copies of the entries after `after`, which are adjacent from `at` on. There is
    /// at least one.
    pub(crate) fn relocate(
        &mut self,
        after: Index,
        at: Lsn,
        entries: impl ExactSizeIterator<Item = Summary>,
    ) {
        let last = Index(after.0 + entries.len() as u64);
        assert!(self.base.index <= after && last <= self.last, "log invariant 4");
        self.locations.replace(after, at, entries.map(|summary| summary.length));
        while let Some(index) = self.first_faulty_from(after.next()).filter(|index| *index <= last)
        {
            self.faulty.remove(&index);
        }
    }

    /// Purges the entries up to `index`, which must be in the log or be the base.
    pub(crate) fn advance_base(&mut self, index: Index) {
        let base = self.log_id_at(index);
        while self.configurations.front().is_some_and(|(at, _)| *at <= index) {
            (_, self.base_configuration) = self.configurations.pop_front().expect("it was seen");
        }
        self.faulty = self.faulty.split_off(&index.next());
        self.locations.purge(index);
        while self.term_starts.len() > 1 && self.term_starts[1].first <= index.next() {
            self.term_starts.pop_front();
        }
        if self.last == index {
            self.term_starts.clear();
        } else if let Some(start) = self.term_starts.front_mut() {
            start.first = start.first.max(index.next());
        }
        self.base = base;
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
}
