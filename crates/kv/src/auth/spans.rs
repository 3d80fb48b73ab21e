//! A normalised union of key ranges.
//!
//! A request may cover keys that different permissions grant, so a role's ranges are merged before
//! they are checked. A *range* is etcd's pair of `key` and `range_end`, where an empty end means
//! that key alone, and a zero byte means no end. A *span* has a plain start and end.
//!
//! Invariants:
//! 1. Spans ascend, are not empty, and do not touch.

use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};

use bytes::{BufMut, Bytes, BytesMut};

use crate::data::interval::Interval;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Spans(Vec<Span>);

/// A range of keys. `end` is exclusive, and `None` means no end.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Span {
    start: Bytes,
    end: Option<Bytes>,
}

impl Spans {
    pub(super) fn of<'a>(ranges: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> Spans {
        let mut spans: Vec<Span> =
            ranges.filter_map(|(key, range_end)| Span::of(key, range_end)).collect();
        spans.sort_by(|left, right| left.start.cmp(&right.start));
        let mut merged: Vec<Span> = Vec::with_capacity(spans.len());
        for span in spans {
            match merged.last_mut() {
                Some(last) if last.reaches(&span.start) => last.extend(span.end),
                _ => merged.push(span),
            }
        }
        merged.shrink_to_fit();
        Spans(merged)
    }

    fn containing(&self, key: &[u8]) -> Option<&Span> {
        let after = self.0.partition_point(|span| span.start[..] <= *key);
        let last = self.0.get(after.checked_sub(1)?)?;
        last.end.as_ref().is_none_or(|end| key < &end[..]).then_some(last)
    }
}

/// The spans of all roles of a user.
pub(super) struct Union<I>(pub(super) I);

impl<'a, I: Iterator<Item = &'a Spans> + Clone> Union<I> {
    /// Whether the spans contain every key of a range. A range that ends at or before `key` has no
    /// keys, and counts as `key` alone, as in etcd.
    pub(super) fn cover(&self, key: &[u8], range_end: &[u8]) -> bool {
        let mut next = key;
        while let Some(span) = self.containing(next) {
            let Some(span_end) = &span.end else { return true };
            match Interval::new(key, range_end) {
                Interval::One(_) | Interval::Empty => return true,
                Interval::Span(_, Some(range_end)) if range_end <= &span_end[..] => return true,
                // Another role may grant the rest.
                Interval::Span(..) => next = span_end,
            }
        }
        false
    }

    /// Whether the spans contain all these keys. There may be a million, so it looks only at the
    /// first one in each span.
    pub(super) fn cover_all(&self, keys: &BTreeSet<Bytes>) -> bool {
        let mut next = keys.first();
        while let Some(key) = next {
            let Some(span) = self.containing(key) else { return false };
            // A span without an end also contains all later keys.
            let Some(span_end) = &span.end else { return true };
            next = keys.range::<[u8], _>((Included(&span_end[..]), Unbounded)).next();
        }
        true
    }

    fn containing(&self, key: &[u8]) -> Option<&'a Span> {
        self.0.clone().find_map(|spans| spans.containing(key))
    }
}

impl Span {
    /// The span of a permission; `None` if it contains no key.
    fn of(key: &Bytes, range_end: &Bytes) -> Option<Span> {
        // Old etcd versions accepted permissions without a key, which permit nothing.
        if key.is_empty() {
            return None;
        }
        let end = match Interval::new(key, range_end) {
            Interval::One(_) => Some(successor(key)),
            Interval::Span(_, end) => end.map(|_| range_end.clone()),
            Interval::Empty => return None,
        };
        Some(Span { start: key.clone(), end })
    }

    /// Whether no key lies between this span and a later one that begins at `start`.
    fn reaches(&self, start: &Bytes) -> bool {
        self.end.as_ref().is_none_or(|end| start <= end)
    }

    fn extend(&mut self, end: Option<Bytes>) {
        match (&mut self.end, end) {
            (None, _) => {}
            (Some(_), None) => self.end = None,
            (Some(own), Some(end)) if *own < end => *own = end,
            (Some(_), Some(_)) => {}
        }
    }
}

/// The next key in byte order.
fn successor(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    type Range = (Bytes, Bytes);

    fn spans(ranges: &[Range]) -> Spans {
        Spans::of(ranges.iter().map(|(key, end)| (key, end)))
    }

    impl Spans {
        fn cover(&self, key: &[u8], range_end: &[u8]) -> bool {
            Union(std::iter::once(self)).cover(key, range_end)
        }
    }

    fn range(key: &[u8], end: &[u8]) -> Range {
        (Bytes::copy_from_slice(key), Bytes::copy_from_slice(end))
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let merged = spans(&[range(b"c", b"e"), range(b"a", b"c"), range(b"e", b"")]);
        assert_eq!(merged.0.len(), 1);
        assert!(merged.cover(b"a", b"e\0"));
        assert!(!merged.cover(b"a", b"e\0\0"));
        assert!(!merged.cover(b"a", b"f"));
    }

    #[test]
    fn a_range_without_an_end_needs_one_without_an_end() {
        let open = spans(&[range(b"m", b"\0")]);
        assert!(open.cover(b"m", b"\0") && open.cover(b"z", b"\0") && open.cover(b"x", b"z"));
        assert!(!open.cover(b"l", b"\0") && !open.cover(b"l", b"n"));
        assert!(!spans(&[range(b"a", b"z")]).cover(b"a", b"\0"));
    }

    #[test]
    fn a_range_without_keys_counts_as_its_first_key() {
        let some = spans(&[range(b"b", b"d")]);
        assert!(some.cover(b"c", b"a") && some.cover(b"b", b"b"));
        assert!(!some.cover(b"d", b"a") && !some.cover(b"a", b"a"));
    }

    const KEYS: [&[u8]; 14] = [
        b"\0", b"\0\0", b"\0a", b"a", b"a\0", b"aa", b"ab", b"b", b"b\0", b"ba", b"bb", b"c",
        b"c\0", b"ca",
    ];

    fn any_range() -> impl Strategy<Value = Range> {
        let key = prop::sample::select(KEYS.to_vec());
        let mut ends = KEYS.to_vec();
        ends.push(b"");
        (key, prop::sample::select(ends)).prop_map(|(key, end)| range(key, end))
    }

    fn holds(range: &Range, key: &[u8]) -> bool {
        match &range.1[..] {
            [] => range.0 == key,
            [0] => range.0 <= key,
            end => range.0 <= key && key < end,
        }
    }

    proptest! {
        #[test]
        fn the_union_covers_what_its_ranges_hold_key_by_key(
            ranges in vec(any_range(), 0..6),
            ranges_per_role in 1usize..6,
            asked in any_range(),
        ) {
            let roles: Vec<Spans> = ranges.chunks(ranges_per_role).map(spans).collect();
            let union = Union(roles.iter());
            let mut probes: Vec<Bytes> = Vec::new();
            for key in KEYS {
                probes.push(Bytes::copy_from_slice(key));
                probes.push([key, b"\0"].concat().into());
                probes.push([key, b"\0\0"].concat().into());
            }
            probes.push(Bytes::from_static(b"\xff\xff"));
            let in_one = |key: &[u8]| ranges.iter().any(|range| holds(range, key));
            let mut wanted: Vec<&Bytes> =
                probes.iter().filter(|key| holds(&asked, key)).collect();
            if wanted.is_empty() {
                wanted.push(&asked.0);
            }
            let naive = wanted.iter().all(|key| in_one(key));
            prop_assert_eq!(union.cover(&asked.0, &asked.1), naive);
            for from in 0..probes.len() {
                let keys: BTreeSet<Bytes> = probes[from..].iter().step_by(3).cloned().collect();
                let each = keys.iter().all(|key| union.cover(key, b""));
                prop_assert_eq!(union.cover_all(&keys), each, "{:?}", keys);
            }
            for pair in roles.iter().flat_map(|role| role.0.windows(2)) {
                let end = pair[0].end.as_ref().expect("only the last has no end");
                prop_assert!(end < &pair[1].start);
            }
        }
    }
}
