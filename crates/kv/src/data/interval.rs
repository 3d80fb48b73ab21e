//! Intervals of keys, as requests name them.

use std::ops::Bound;

/// The keys that a request names by a key and a range end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Interval<'a> {
    One(&'a [u8]),
    /// The end is exclusive; `None` means no end.
    Span(&'a [u8], Option<&'a [u8]>),
    /// No key, because the end is not after the start.
    Empty,
}

pub(crate) type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

impl<'a> Interval<'a> {
    /// Follows etcd: an empty end names the key alone, and a single zero byte means that there is
    /// no end.
    pub(crate) fn new(key: &'a [u8], range_end: &'a [u8]) -> Interval<'a> {
        match range_end {
            [] => Interval::One(key),
            [0] => Interval::Span(key, None),
            end if end <= key => Interval::Empty,
            end => Interval::Span(key, Some(end)),
        }
    }

    /// The bounds for a search in an ordered map; `None` if the interval is empty.
    pub(crate) fn bounds(self) -> Option<Bounds<'a>> {
        match self {
            Interval::One(key) => Some((Bound::Included(key), Bound::Included(key))),
            Interval::Span(key, None) => Some((Bound::Included(key), Bound::Unbounded)),
            Interval::Span(key, Some(end)) => Some((Bound::Included(key), Bound::Excluded(end))),
            Interval::Empty => None,
        }
    }
}
