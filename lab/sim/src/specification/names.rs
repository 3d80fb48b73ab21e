//! Logs as the specification sees them: the term of each index. They share no code with the
//! module's log, so as not to repeat its errors.

use jangada_raft::{Index, LogId, LogIdRange, Term};

/// Identifies an entry. The order is that of §5.4.1: the later term is more up to date, and within
/// a term the higher index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Name {
    /// The entry's term.
    pub term: Term,
    /// The entry's index.
    pub index: Index,
}

/// A range of entries and the entry before it, as in a write or an append request.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Splice {
    /// The entry before the first one.
    pub prev: Name,
    /// The last entry's index; `prev.index` if the range is empty.
    pub last: Index,
    first_term: Term,
    /// Where later terms start.
    more: Vec<(Term, Index)>,
}

/// A log that is never purged, as the term and last index of each run.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct Names {
    runs: Vec<(Term, Index)>,
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of term {}", self.index, self.term)
    }
}

impl From<LogId> for Name {
    fn from(log_id: LogId) -> Name {
        Name { term: log_id.term, index: log_id.index }
    }
}

impl From<&LogIdRange> for Splice {
    fn from(range: &LogIdRange) -> Splice {
        let more = range.term_starts.iter().map(|start| (start.term, start.first)).collect();
        Splice { prev: range.prev.into(), last: range.last, first_term: range.first_term, more }
    }
}

impl Splice {
    pub(crate) fn first(&self) -> Option<Name> {
        let name = Name { term: self.first_term, index: self.prev.index.next() };
        (self.prev.index < self.last).then_some(name)
    }

    /// Each run's term, first index and last index.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (Term, Index, Index)> + '_ {
        let first = self.first().map(|first| (first.term, first.index));
        let starts = first.into_iter().chain(self.more.iter().copied());
        starts.enumerate().map(|(place, (term, first))| {
            let last = self.more.get(place).map_or(self.last, |(_, next)| next.previous());
            (term, first, last)
        })
    }
}

impl Names {
    /// Index 0 if the log is empty.
    pub(crate) fn last(&self) -> Name {
        let last = self.runs.last().copied().unwrap_or_default();
        Name { term: last.0, index: last.1 }
    }

    /// Each run after `start`: its term, first index and last index.
    pub(crate) fn runs_after(
        &self,
        start: Index,
    ) -> impl Iterator<Item = (Term, Index, Index)> + '_ {
        let mut before = start;
        self.runs[self.run_of(start.next())..].iter().map(move |(term, last)| {
            let first = before.next();
            before = *last;
            (*term, first, *last)
        })
    }

    /// 0 for index 0; `None` after the last entry.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index == Index(0) {
            return Some(Term(0));
        }
        self.runs.get(self.run_of(index)).map(|(term, _)| *term)
    }

    pub(crate) fn holds(&self, name: Name) -> bool {
        self.term_at(name.index) == Some(name.term)
    }

    /// Whether the log holds all these entries and the one before them.
    pub(crate) fn holds_all(&self, splice: &Splice) -> bool {
        // Terms never decrease along a log, so checking both ends of a run suffices.
        let held = |(term, first, last)| {
            self.holds(Name { term, index: first }) && self.holds(Name { term, index: last })
        };
        self.holds(splice.prev) && splice.runs().all(held)
    }

    /// Whether both logs reach `index` and are equal up to it.
    pub(crate) fn agrees(&self, other: &Names, index: Index) -> bool {
        let run = self.run_of(index);
        index == Index(0)
            || (self.term_at(index).is_some()
                && self.term_at(index) == other.term_at(index)
                && run == other.run_of(index)
                && self.runs[..run] == other.runs[..run])
    }

    /// Truncates the log after `splice.prev`, then appends the entries.
    pub(crate) fn splice(&mut self, splice: &Splice) {
        self.truncate(splice.prev.index);
        for (term, _, last) in splice.runs() {
            match self.runs.last_mut() {
                Some(run) if run.0 == term => run.1 = last,
                _ => self.runs.push((term, last)),
            }
        }
    }

    pub(crate) fn truncate(&mut self, index: Index) {
        if self.last().index <= index {
            return;
        }
        let run = self.run_of(index);
        self.runs.truncate(run + 1);
        if let Some(last) = self.runs.last_mut().filter(|_| index != Index(0)) {
            last.1 = index;
        } else {
            self.runs.clear();
        }
    }

    fn run_of(&self, index: Index) -> usize {
        self.runs.partition_point(|(_, last)| *last < index)
    }
}

#[cfg(test)]
#[path = "names_tests.rs"]
mod tests;
