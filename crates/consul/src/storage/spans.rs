//! Describes the ranges of keys that an answer was computed from, and tells whether they have
//! changed.

use bytes::Bytes;
use jangada_kv::{RangeRequest, RangeWatch, ReadGuard, ReadHandle};

use super::key_of;

/// The keys from `start` up to, but not including, `end`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Span {
    pub(super) start: Bytes,
    pub(super) end: Bytes,
}

impl Span {
    /// Returns the span that holds only `key`.
    pub(super) fn of_key(key: Bytes) -> Span {
        Span { end: [&key[..], b"\0"].concat().into(), start: key }
    }

    /// Returns the span of the keys whose paths begin with `prefix`.
    pub(crate) fn below(prefix: &str) -> Span {
        let start = key_of(prefix);
        let mut end = start.to_vec();
        // The addition cannot overflow, because UTF-8 never contains the byte 0xff.
        *end.last_mut().expect("the root is not empty") += 1;
        Span { start, end: end.into() }
    }

    /// Returns the request that reads the span.
    pub(super) fn request(&self) -> RangeRequest {
        let (key, range_end) = (self.start.clone(), self.end.clone());
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && *key < *self.end
    }

    /// Whether a key in the span may have changed after `revision`. The answer can be a false yes
    /// if the store is compacted beyond `revision`.
    pub(crate) fn has_changed(&self, store: &ReadGuard<'_>, revision: i64) -> bool {
        store.last_change(&self.start, &self.end, revision) > revision
    }
}

/// Spans in ascending order, of which none overlaps another.
#[derive(Clone, Debug)]
pub(crate) struct Spans(Vec<Span>);

impl Spans {
    /// Sorts the spans, and merges those that overlap.
    pub(super) fn new(mut spans: Vec<Span>) -> Spans {
        spans.sort_unstable();
        spans.dedup_by(|later, earlier| {
            let overlaps = later.start < earlier.end;
            if overlaps && earlier.end < later.end {
                earlier.end = later.end.clone();
            }
            overlaps
        });
        Spans(spans)
    }

    /// Returns the newest revision that has put or deleted a key in the spans. The result is at
    /// least 1, and may be too high if keys near the spans were deleted and compacted.
    pub(crate) fn last_change(&self, store: &ReadHandle) -> i64 {
        let newer = |floor, span: &Span| store.read().last_change(&span.start, &span.end, floor);
        self.0.iter().fold(1, newer)
    }

    /// Whether a key in any of the spans may have changed after `revision`.
    pub(crate) fn have_changed(&self, store: &ReadGuard<'_>, revision: i64) -> bool {
        have_changed(&self.0, store, revision)
    }

    /// Returns a watch for each span. The watches are not armed yet.
    pub(crate) fn watch(&self, store: &ReadHandle) -> Vec<RangeWatch> {
        self.0.iter().map(|span| RangeWatch::new(store, &span.start, &span.end)).collect()
    }

    /// Estimates the memory that the spans take, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.0.iter().map(|span| size_of::<Span>() + 2 * span.end.len()).sum()
    }
}

/// Whether a key in any of the sorted `spans` may have changed after `revision`.
///
/// The answer about a large service has spans for each of its nodes, and clients ask for it all the
/// time, so one lookup for each span would be slow. This function first looks at the one range that
/// covers all spans. Only if that range has changed does it look at each half of the spans in the
/// same way.
fn have_changed(spans: &[Span], store: &ReadGuard<'_>, revision: i64) -> bool {
    let (Some(first), Some(last)) = (spans.first(), spans.last()) else { return false };
    let (low, high) = spans.split_at(spans.len() / 2);
    store.last_change(&first.start, &last.end, revision) > revision
        && (low.is_empty()
            || have_changed(low, store, revision)
            || have_changed(high, store, revision))
}
