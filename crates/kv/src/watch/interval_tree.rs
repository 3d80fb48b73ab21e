//! Finds the key ranges that contain a key.
//!
//! The ranges are sorted by their starts, and form an implicit binary tree whose root is the middle
//! one. Each subtree records how far its ranges extend, so a search skips those that end too early.

use bytes::Bytes;

#[derive(Clone, PartialEq, Eq, Debug)]
struct Span {
    start: Bytes,
    /// The exclusive end; `None` for no end.
    end: Option<Bytes>,
    watcher: usize,
}

#[derive(Default, Debug)]
pub(super) struct IntervalTree {
    spans: Vec<Span>,
    /// For each subtree, the position of the range that extends furthest.
    furthest: Vec<usize>,
    is_sorted: bool,
}

impl IntervalTree {
    pub(super) fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    pub(super) fn watchers(&self) -> impl Iterator<Item = usize> + '_ {
        self.spans.iter().map(|span| span.watcher)
    }

    pub(super) fn add(&mut self, start: Bytes, end: Option<Bytes>, watcher: usize) {
        self.spans.push(Span { start, end, watcher });
        self.is_sorted = false;
    }

    pub(super) fn remove(&mut self, is_removed: impl Fn(usize) -> bool) {
        self.spans.retain(|span| !is_removed(span.watcher));
        self.is_sorted = false;
    }

    pub(super) fn append(&mut self, other: &mut IntervalTree) {
        self.spans.append(&mut other.spans);
        self.is_sorted = false;
    }

    /// Builds the tree, if the ranges have changed. Call this before a search.
    pub(super) fn sort(&mut self) {
        if std::mem::replace(&mut self.is_sorted, true) {
            return;
        }
        self.spans.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        self.furthest.clear();
        self.furthest.resize(self.spans.len(), 0);
        self.measure(0, self.spans.len());
    }

    /// Fills in `furthest` for the subtree of the positions `low..high`, and returns its entry.
    fn measure(&mut self, low: usize, high: usize) -> Option<usize> {
        if low == high {
            return None;
        }
        let middle = low + (high - low) / 2;
        let parts = [self.measure(low, middle), self.measure(middle + 1, high)];
        let furthest = parts
            .into_iter()
            .flatten()
            .fold(middle, |a, b| if reaches(&self.spans[a], &self.spans[b]) { b } else { a });
        self.furthest[middle] = furthest;
        Some(furthest)
    }

    pub(super) fn find(&self, key: &[u8], hit: &mut impl FnMut(usize)) {
        assert!(self.is_sorted, "spans: a search comes after the sort");
        self.search(0, self.spans.len(), key, hit);
    }

    fn search(&self, low: usize, high: usize, key: &[u8], hit: &mut impl FnMut(usize)) {
        if low == high {
            return;
        }
        let middle = low + (high - low) / 2;
        if !ends_after(&self.spans[self.furthest[middle]], key) {
            return;
        }
        self.search(low, middle, key, hit);
        let span = &self.spans[middle];
        if span.start[..] <= *key {
            if ends_after(span, key) {
                hit(span.watcher);
            }
            self.search(middle + 1, high, key, hit);
        }
    }
}

/// Whether the range extends beyond the key.
fn ends_after(span: &Span, key: &[u8]) -> bool {
    span.end.as_ref().is_none_or(|end| *key < end[..])
}

/// Whether `other` extends at least as far as `span`.
fn reaches(span: &Span, other: &Span) -> bool {
    match (&span.end, &other.end) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some(end), Some(further)) => end <= further,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(letter: u8) -> Bytes {
        Bytes::copy_from_slice(&[letter])
    }

    proptest! {
        #[test]
        fn a_search_matches_a_linear_scan(
            spans in proptest::collection::vec((0u8..20, proptest::option::of(0u8..20)), 0..30),
            removed in proptest::collection::vec(0usize..30, 0..5),
        ) {
            let mut index = IntervalTree::default();
            for (watcher, (start, end)) in spans.iter().enumerate() {
                index.add(key(*start), end.map(key), watcher);
            }
            index.sort();
            index.remove(|watcher| removed.contains(&watcher));
            index.sort();
            for probe in 0..20u8 {
                let mut found = Vec::new();
                index.find(&[probe], &mut |watcher| found.push(watcher));
                found.sort_unstable();
                let lies_in = |(at, (start, end)): (usize, &(u8, Option<u8>))| {
                    let within = *start <= probe && end.is_none_or(|end| probe < end);
                    (within && !removed.contains(&at)).then_some(at)
                };
                let expected: Vec<_> = spans.iter().enumerate().filter_map(lies_in).collect();
                prop_assert_eq!(found, expected);
            }
        }
    }
}
