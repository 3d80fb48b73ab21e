//! Keys, and the spans into which a shard's keys are divided.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The longest key. Any key may become the border of a range, which every host keeps in memory.
pub const KEY_BYTES_MAX: usize = 1 << 10;

/// The place of a command or a query within its shard. Keys are ordered by their bytes, which is
/// also the order of the strings and of the numbers that they are made from.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(pub Vec<u8>);

impl Key {
    /// The key's text, if it was made from a string. The border of a range is always the empty key
    /// or one that your state machine has returned.
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        str::from_utf8(&self.0).ok()
    }

    /// The key's number, if it was made from a `u64`.
    #[must_use]
    pub fn as_u64(&self) -> Option<u64> {
        self.0.as_slice().try_into().ok().map(u64::from_be_bytes)
    }
}

impl<T: AsRef<[u8]> + ?Sized> From<&T> for Key {
    fn from(bytes: &T) -> Key {
        Key(bytes.as_ref().to_vec())
    }
}

impl From<String> for Key {
    fn from(text: String) -> Key {
        Key(text.into())
    }
}

impl From<u64> for Key {
    fn from(number: u64) -> Key {
        Key(number.to_be_bytes().into())
    }
}

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // No text begins with a zero, but nearly every number does.
        match self.as_u64().filter(|_| self.0[0] == 0) {
            Some(number) => write!(f, "{number}"),
            None => write!(f, "\"{}\"", self.0.escape_ascii()),
        }
    }
}

/// Writes a text if the key is one, and otherwise bytes.
impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.as_str() {
            Some(text) => serializer.serialize_str(text),
            None => serializer.serialize_bytes(&self.0),
        }
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Key, D::Error> {
        deserializer.deserialize_bytes(BytesVisitor).map(Key)
    }
}

pub(crate) struct BytesVisitor;

impl<'de> de::Visitor<'de> for BytesVisitor {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes or a text")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
        Ok(bytes.to_vec())
    }

    fn visit_str<E>(self, text: &str) -> Result<Vec<u8>, E> {
        Ok(text.into())
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut items: A) -> Result<Vec<u8>, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose()).collect::<Result<Vec<u8>, _>>()
    }
}

/// The keys from `start` up to, but without, `end`. The default is all keys.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The first key.
    pub start: Key,
    /// The first key beyond the span, if there is one.
    pub end: Option<Key>,
}

impl Span {
    /// Whether the key is in the span.
    pub fn contains(&self, key: impl Into<Key>) -> bool {
        self.has(&key.into())
    }

    /// Whether no key is in the span.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.has(&self.start)
    }

    /// The keys that are in both spans.
    #[must_use]
    pub fn intersect(&self, other: &Span) -> Span {
        let start = (&self.start).max(&other.start).clone();
        Span { start, end: self.end.iter().chain(&other.end).min().cloned() }
    }

    /// All keys below `key`, and all others.
    #[must_use]
    pub fn sides_of(key: &Key) -> [Span; 2] {
        let left = Span { start: Key::default(), end: Some(key.clone()) };
        [left, Span { start: key.clone(), end: None }]
    }

    pub(crate) fn has(&self, key: &Key) -> bool {
        self.start <= *key && self.end.as_ref().is_none_or(|end| key < end)
    }
}

impl fmt::Debug for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}..", self.start)?;
        self.end.iter().try_for_each(|end| end.fmt(f))
    }
}

/// The keys that none of the spans holds. The spans must be in the order of their first keys.
pub(crate) fn gaps<'a>(spans: impl IntoIterator<Item = &'a Span>) -> Vec<Span> {
    let mut gaps = Vec::new();
    let mut rest = Span::default();
    for span in spans.into_iter().filter(|span| !span.is_empty()) {
        let gap = Span { start: rest.start.clone(), end: Some(span.start.clone()) };
        gaps.extend((!gap.is_empty()).then_some(gap));
        let Some(end) = &span.end else { return gaps };
        rest.start = rest.start.max(end.clone());
    }
    gaps.push(rest);
    gaps
}

/// Whether the spans, in this order, hold each key exactly once.
pub fn covers_all_keys<'a>(spans: impl IntoIterator<Item = &'a Span>) -> bool {
    let first = Key::default();
    let mut next = Some(&first);
    for span in spans {
        if next != Some(&span.start) {
            return false;
        }
        next = span.end.as_ref();
    }
    next.is_none()
}
