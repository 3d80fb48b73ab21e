//! The ranges of keys that an answer was made from.

use bytes::Bytes;
use jangada_kv::{RangeWatch, ReadGuard, ReadHandle};

use super::key_of;

/// The keys from `start` up to, but not including, `end`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Span {
    pub(super) start: Bytes,
    pub(super) end: Bytes,
}

impl Span {
    pub(super) fn of_key(key: Bytes) -> Span {
        Span { end: [&key[..], b"\0"].concat().into(), start: key }
    }

    /// The keys whose paths begin with `prefix`.
    pub(crate) fn below(prefix: &str) -> Span {
        let start = key_of(prefix);
        let mut end = start.to_vec();
        // No byte of UTF-8 is 0xff.
        *end.last_mut().expect("the root is not empty") += 1;
        Span { start, end: end.into() }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && *key < *self.end
    }

    /// Whether a key may have changed after `revision`.
    pub(crate) fn has_changed(&self, store: &ReadGuard<'_>, revision: i64) -> bool {
        store.last_change(&self.start, &self.end, revision) > revision
    }
}

/// Spans in ascending order, of which none overlaps another.
#[derive(Clone, Debug)]
pub(crate) struct Spans(Vec<Span>);

impl Spans {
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

    /// The newest revision that has changed a key, or may have; at least 1.
    pub(crate) fn last_change(&self, store: &ReadHandle) -> i64 {
        let newer = |floor, span: &Span| store.read().last_change(&span.start, &span.end, floor);
        self.0.iter().fold(1, newer)
    }

    /// Whether a key may have changed after `revision`.
    pub(crate) fn have_changed(&self, store: &ReadGuard<'_>, revision: i64) -> bool {
        have_changed(&self.0, store, revision)
    }

    pub(crate) fn watch(&self, store: &ReadHandle) -> Vec<RangeWatch> {
        self.0.iter().map(|span| RangeWatch::new(store, &span.start, &span.end)).collect()
    }

    /// About the memory that the spans take, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.0.iter().map(|span| size_of::<Span>() + 2 * span.end.len()).sum()
    }
}

/// The answer about a large service has a span for each node, and is asked for all the time. So
/// this looks at the range around all spans first, and at its halves only if that has changed.
fn have_changed(spans: &[Span], store: &ReadGuard<'_>, revision: i64) -> bool {
    let (Some(first), Some(last)) = (spans.first(), spans.last()) else { return false };
    let (low, high) = spans.split_at(spans.len() / 2);
    store.last_change(&first.start, &last.end, revision) > revision
        && (low.is_empty()
            || have_changed(low, store, revision)
            || have_changed(high, store, revision))
}
