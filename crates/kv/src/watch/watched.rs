//! The keys that a watcher watches.

use std::sync::Arc;

/// One key or a range of keys. It has one allocation of its own, because a slice of the request
/// would keep the whole receive buffer in memory.
#[derive(Clone, Debug)]
pub(super) struct Watched {
    /// The first key, followed by the end if there is one.
    bytes: Arc<[u8]>,
    start_bytes: u32,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    One,
    Bounded,
    Unbounded,
}

impl Watched {
    pub(super) fn one(key: &[u8]) -> Watched {
        Watched::new(key, b"", Kind::One)
    }

    /// The end is exclusive; `None` means no end.
    pub(super) fn span(start: &[u8], end: Option<&[u8]>) -> Watched {
        match end {
            Some(end) => Watched::new(start, end, Kind::Bounded),
            None => Watched::new(start, b"", Kind::Unbounded),
        }
    }

    fn new(start: &[u8], end: &[u8], kind: Kind) -> Watched {
        let start_bytes = u32::try_from(start.len()).expect("a key is shorter than a request");
        Watched { bytes: [start, end].concat().into(), start_bytes, kind }
    }

    pub(super) fn start(&self) -> &[u8] {
        &self.bytes[..self.start_bytes as usize]
    }

    /// The exclusive end of a range that has one.
    pub(super) fn end(&self) -> Option<&[u8]> {
        (self.kind == Kind::Bounded).then(|| &self.bytes[self.start_bytes as usize..])
    }

    /// The key, unless this is a range.
    pub(super) fn single_key(&self) -> Option<&Arc<[u8]>> {
        (self.kind == Kind::One).then_some(&self.bytes)
    }

    /// The range end as a request names it.
    pub(super) fn range_end(&self) -> &[u8] {
        if self.kind == Kind::Unbounded { b"\0" } else { self.end().unwrap_or_default() }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.start() <= key && self.reaches(key)
    }

    /// Whether the key does not lie beyond the watched keys.
    pub(super) fn reaches(&self, key: &[u8]) -> bool {
        match self.kind {
            Kind::One => key <= self.start(),
            Kind::Bounded | Kind::Unbounded => self.end().is_none_or(|end| key < end),
        }
    }

    /// Whether this [reaches](Watched::reaches) every key that `other` does.
    pub(super) fn reaches_as_far_as(&self, other: &Watched) -> bool {
        match other.kind {
            Kind::One => self.reaches(other.start()),
            Kind::Bounded if self.kind == Kind::One => other.range_end() <= self.start(),
            Kind::Bounded => self.end().is_none_or(|end| other.range_end() <= end),
            Kind::Unbounded => self.kind == Kind::Unbounded,
        }
    }

    /// The length of the key and of the range's end.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.len()
    }
}
