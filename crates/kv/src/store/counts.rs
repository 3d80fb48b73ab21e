//! Counts the keys of a range that has a limit.
//!
//! Each page of a list reports how many keys remain. At an older revision, counting them may have
//! to visit every one, so a whole list would cost the square of its length. The store therefore
//! remembers recent counts, and the next page only subtracts the keys that it has left behind.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::Store;
use super::range::{Direction, direction};
use crate::data::api::RangeRequest;
use crate::data::interval::Interval;
use crate::data::row::Revision;

/// How many counts are remembered: one for each list that is in progress.
const REMEMBERED_MAX: usize = 64;

/// Fewer keys are counted again, which takes some ten microseconds.
const REMEMBERED_KEYS_MIN: u64 = 4096;

/// A range with longer keys is not remembered, which bounds the memory.
const KEY_BYTES_MAX: usize = 1024;

/// The recent counts, the oldest first.
#[derive(Default)]
pub(crate) struct RecentCounts(Mutex<VecDeque<Counted>>);

struct Counted {
    at: Revision,
    span: Span,
    keys: u64,
}

#[derive(Clone)]
struct Span {
    start: Bytes,
    end: Bound<Bytes>,
}

/// A count in progress.
pub(crate) struct Count {
    at: Revision,
    asked: Span,
    /// The count of an earlier page. If there is one, the visited keys are subtracted from it.
    previous: Option<u64>,
    unvisited: Span,
    visited_keys: u64,
}

impl Store {
    /// Begins to count the keys in the range's interval, whatever its limit and filters.
    pub(crate) fn begin_count(&self, range: &RangeRequest, at: Revision) -> Count {
        let asked = Span::of(range);
        let (previous, unvisited) = match self.counts.take_previous(&asked, at, direction(range)) {
            Some((keys, passed)) => (Some(keys), passed),
            None => (None, asked.clone()),
        };
        Count { at, asked, previous, unvisited, visited_keys: 0 }
    }

    /// Counts the next part, in about 0.1 ms. Returns the result after the last.
    pub(crate) fn count_part(&self, count: &mut Count) -> Option<u64> {
        let Span { start, end } = &count.unvisited;
        let bounds = (Bound::Included(&start[..]), end.as_ref().map(|end| &end[..]));
        let (keys, next) = self.keys.count(bounds, count.at);
        count.visited_keys += keys;
        if let Some(next) = next {
            count.unvisited.start = Bytes::copy_from_slice(next);
            return None;
        }

        let visited = count.visited_keys;
        let keys = count.previous.map_or(visited, |previous| previous.saturating_sub(visited));
        self.counts.remember(&count.asked, count.at, keys);
        Some(keys)
    }
}

impl RecentCounts {
    /// Takes the count of the nearest earlier page. Also returns the keys between the two pages.
    fn take_previous(&self, asked: &Span, at: Revision, to: Direction) -> Option<(u64, Span)> {
        let mut counts = self.lock();
        let same_revision = counts.iter().enumerate().filter(|(_, counted)| counted.at == at);
        let earlier = same_revision.filter_map(|(place, counted)| {
            Some((place, counted.keys, counted.span.passed_by(asked, to)?))
        });
        let (place, keys, passed) = earlier.min_by_key(|(_, keys, _)| *keys)?;
        counts.remove(place);
        Some((keys, passed))
    }

    fn remember(&self, span: &Span, at: Revision, keys: u64) {
        let is_long = |key: &Bytes| key.len() > KEY_BYTES_MAX;
        let has_long_end = matches!(&span.end, Bound::Excluded(end) if is_long(end));
        if keys < REMEMBERED_KEYS_MIN || is_long(&span.start) || has_long_end {
            return;
        }

        // The request's keys are parts of a larger buffer.
        let copy = |key: &Bytes| Bytes::copy_from_slice(key);
        let span = Span { start: copy(&span.start), end: span.end.as_ref().map(copy) };
        let mut counts = self.lock();
        if counts.len() == REMEMBERED_MAX {
            counts.pop_front();
        }
        counts.push_back(Counted { at, span, keys });
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Counted>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Span {
    fn of(range: &RangeRequest) -> Span {
        let end = match Interval::new(&range.key, &range.range_end) {
            Interval::One(_) => Bound::Included(range.key.clone()),
            Interval::Span(_, Some(_)) => Bound::Excluded(range.range_end.clone()),
            Interval::Span(_, None) => Bound::Unbounded,
            Interval::Empty => Bound::Excluded(range.key.clone()),
        };
        Span { start: range.key.clone(), end }
    }

    /// The keys that `next` lacks, if it is a later page of this span.
    fn passed_by(&self, next: &Span, to: Direction) -> Option<Span> {
        match (to, &next.end) {
            (Direction::Forward, _) if self.end == next.end && self.start <= next.start => {
                Some(Span { start: self.start.clone(), end: Bound::Excluded(next.start.clone()) })
            }
            (Direction::Backward, Bound::Excluded(end)) if self.start == next.start => {
                let is_shorter = !matches!(&self.end, Bound::Excluded(own) if own < end);
                is_shorter.then(|| Span { start: end.clone(), end: self.end.clone() })
            }
            _ => None,
        }
    }
}
