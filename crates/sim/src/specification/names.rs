//! The specification's logs. They share no code with the module, so as not to repeat its errors.

use jangada_raft::{Index, LogId, LogIdRange, Term};

/// A log ID, ordered as in §5.4.1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Name {
    /// The term.
    pub term: Term,
    /// The index.
    pub index: Index,
}

/// A range of entries.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Splice {
    /// The entry before the first one.
    pub prev: Name,
    /// The last index; `prev.index` if empty.
    pub last: Index,
    first_term: Term,
    more: Vec<(Term, Index)>,
}

/// A whole log, as each term's last index.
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
    pub(crate) fn last(&self) -> Name {
        let last = self.runs.last().copied().unwrap_or_default();
        Name { term: last.0, index: last.1 }
    }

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

    pub(crate) fn holds_all(&self, splice: &Splice) -> bool {
        // Terms never decrease, so both ends of a run suffice.
        let held = |(term, first, last)| {
            self.holds(Name { term, index: first }) && self.holds(Name { term, index: last })
        };
        self.holds(splice.prev) && splice.runs().all(held)
    }

    pub(crate) fn agrees(&self, other: &Names, index: Index) -> bool {
        let run = self.run_of(index);
        index == Index(0)
            || (self.term_at(index).is_some()
                && self.term_at(index) == other.term_at(index)
                && run == other.run_of(index)
                && self.runs[..run] == other.runs[..run])
    }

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
