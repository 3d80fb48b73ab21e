//! Key intervals.

use std::ops::Bound;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Interval<'a> {
    One(&'a [u8]),
    /// The end is exclusive; `None` means no end.
    Span(&'a [u8], Option<&'a [u8]>),
    Empty,
}

pub(crate) type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

impl<'a> Interval<'a> {
    pub(crate) fn new(key: &'a [u8], range_end: &'a [u8]) -> Interval<'a> {
        match range_end {
            [] => Interval::One(key),
            [0] => Interval::Span(key, None),
            end if end <= key => Interval::Empty,
            end => Interval::Span(key, Some(end)),
        }
    }

    pub(crate) fn bounds(self) -> Option<Bounds<'a>> {
        match self {
            Interval::One(key) => Some((Bound::Included(key), Bound::Included(key))),
            Interval::Span(key, None) => Some((Bound::Included(key), Bound::Unbounded)),
            Interval::Span(key, Some(end)) => Some((Bound::Included(key), Bound::Excluded(end))),
            Interval::Empty => None,
        }
    }
}
