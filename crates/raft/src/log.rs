//! The log as the consensus module sees it: only the term of each index. It holds no payloads, and
//! does not know what is durable (`stable.rs`) or committed.
//!
//! Terms never decrease along a log, so the index where each term starts describes it. A log of a
//! million entries written under one leader has one [`TermStart`]:
//!
//! ```text
//! index   3  4  5  6  7  8  9          start       = (3, term 1)
//! term    1  2  2  2  2  5  5          term_starts = [2 from 4] [5 from 8]
//! ```
//!
//! Invariants:
//!
//! 1. The first term starts right after `start`, and each term has at least one entry.
//! 2. Terms and first indexes increase strictly, and no term is below `start.term`.
//! 3. `term_starts` is empty exactly when no entry follows `start`.

use crate::contract::{Index, LogId, LogIdRange, Term, TermStart};

/// The log IDs of the entries after `start`, up to `last`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Log {
    start: LogId,
    term_starts: Vec<TermStart>,
    last: Index,
}

impl Log {
    pub(crate) fn new(range: &LogIdRange) -> Log {
        let mut log = Log { start: range.prev, term_starts: Vec::new(), last: range.prev.index };
        log.append(range);
        log
    }

    /// The entry before the first retained one. Its term is known, its content is not.
    pub(crate) fn start(&self) -> LogId {
        self.start
    }

    pub(crate) fn last_index(&self) -> Index {
        self.last
    }

    pub(crate) fn last_log_id(&self) -> LogId {
        let term = self.term_starts.last().map_or(self.start.term, |start| start.term);
        LogId { index: self.last, term }
    }

    /// The term of the entry at `index`; `None` if the index is outside the log.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index < self.start.index || self.last < index {
            return None;
        }
        let later = self.term_starts.partition_point(|start| start.first <= index);
        Some(if later == 0 { self.start.term } else { self.term_starts[later - 1].term })
    }

    /// Whether the log holds this entry and thus, by Log Matching, all earlier ones (§5.3).
    pub(crate) fn holds(&self, log_id: LogId) -> bool {
        self.term_at(log_id.index) == Some(log_id.term)
    }

    /// Whether a log that ends in `other` is at least as up to date as this one: the later last
    /// term wins, and for equal terms the longer log (§5.4.1).
    pub(crate) fn is_up_to_date(&self, other: LogId) -> bool {
        let own = self.last_log_id();
        (own.term, own.index) <= (other.term, other.index)
    }

    /// The first index of `range` at which this log has a different entry or none; `None` when it
    /// holds all. The caller has checked that the log holds `range.prev`.
    pub(crate) fn first_difference(&self, range: &LogIdRange) -> Option<Index> {
        assert!(self.holds(range.prev), "a range is compared where it joins the log");
        let mut first = range.first();
        while first <= range.last {
            let term = range.term_at(first).expect("first lies within the range");
            if self.term_at(first) != Some(term) {
                return Some(first);
            }
            // Both logs have an entry of this term here, so they agree up to the shorter end of the
            // term.
            let theirs =
                range.term_starts.iter().map(|start| start.first).find(|next| first < *next);
            let theirs = theirs.map_or(range.last, Index::previous);
            first = theirs.min(self.end_of_term_at(first)).next();
        }
        None
    }

    /// The last entry at or before `limit.index` whose term is at most `limit.term`. It is the best
    /// guess at the last common entry of two logs, from either side (see `replication.rs`). If
    /// there is none, the log's start.
    pub(crate) fn find_conflict_by_term(&self, limit: LogId) -> LogId {
        let mut index = limit.index.min(self.last);
        while self.start.index < index {
            let at = self.term_starts.partition_point(|start| start.first <= index) - 1;
            if self.term_starts[at].term <= limit.term {
                return LogId { index, term: self.term_starts[at].term };
            }
            index = self.term_starts[at].first.previous();
        }
        self.start
    }

    /// Ends before `last` if there are more than `runs_max` later terms.
    pub(crate) fn range(&self, prev: Index, last: Index, runs_max: usize) -> LogIdRange {
        let term = self.term_at(prev).expect("a range starts within the log");
        let prev = LogId { index: prev, term };
        if last <= prev.index {
            return LogIdRange::empty(prev);
        }
        let first = prev.index.next();
        let at = self.term_starts.partition_point(|start| start.first <= first);
        let later = &self.term_starts[at..];
        let term_starts =
            later.iter().copied().take_while(|start| start.first <= last).take(runs_max);
        let last = later.get(runs_max).map_or(last, |start| last.min(start.first.previous()));
        LogIdRange {
            prev,
            last,
            first_term: self.term_starts[at - 1].term,
            term_starts: term_starts.collect(),
        }
    }

    /// Drops everything after `range.prev`, which the log holds, and appends the range.
    pub(crate) fn splice(&mut self, range: &LogIdRange) {
        assert!(self.holds(range.prev), "a range is spliced where it joins the log");
        self.last = range.prev.index;
        self.term_starts.retain(|start| start.first <= range.prev.index);
        self.append(range);
    }

    /// Forgets the log IDs before `up_to`, which becomes the log's start.
    pub(crate) fn purge(&mut self, up_to: LogId) {
        assert!(self.holds(up_to), "a log is purged up to an entry that it holds");
        if up_to.index == self.start.index {
            return;
        }
        let at = self.term_starts.partition_point(|start| start.first <= up_to.index) - 1;
        if self.end_of_term_at(up_to.index) == up_to.index {
            self.term_starts.drain(..=at);
        } else {
            self.term_starts[at].first = up_to.index.next();
            self.term_starts.drain(..at);
        }
        self.start = up_to;
    }

    /// Whether the invariants above hold; called by `invariants.rs`.
    pub(crate) fn is_well_formed(&self) -> bool {
        let starts =
            self.term_starts.first().is_none_or(|start| start.first == self.start.index.next());
        let rises =
            |pair: &[TermStart]| pair[0].term < pair[1].term && pair[0].first < pair[1].first;
        let ends = self
            .term_starts
            .last()
            .map_or(self.last == self.start.index, |start| start.first <= self.last);
        let terms = self.term_starts.first().is_none_or(|start| self.start.term <= start.term);
        starts && terms && ends && self.term_starts.windows(2).all(rises)
    }

    fn append(&mut self, range: &LogIdRange) {
        if range.is_empty() {
            return;
        }
        self.open_term(TermStart { term: range.first_term, first: range.first() });
        for start in &range.term_starts {
            self.open_term(*start);
        }
        self.last = range.last;
    }

    fn open_term(&mut self, start: TermStart) {
        let before = self.term_starts.last().map(|last| last.term);
        assert!(before.unwrap_or(self.start.term) <= start.term, "log invariant 2");
        if before != Some(start.term) {
            self.term_starts.push(start);
        }
    }

    fn end_of_term_at(&self, index: Index) -> Index {
        let later = self.term_starts.partition_point(|start| start.first <= index);
        self.term_starts.get(later).map_or(self.last, |start| start.first.previous())
    }
}

#[cfg(test)]
#[path = "log_tests.rs"]
mod tests;
