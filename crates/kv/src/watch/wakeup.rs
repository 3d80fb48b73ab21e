//! Finds the streams to wake when a key changes: possibly too many, never too few.
//!
//! A range is registered under a prefix that all its keys share. Prefixes have few lengths, so a
//! key takes few lookups.
//!
//! Invariants:
//! 1. A key in a watched range begins with the prefix under which the range is registered.
//! 2. A range's prefix depends only on the range.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::group::Watched;

/// Up to this length, a prefix can have any length.
const EXACT_BYTES: usize = 16;

/// The lengths of longer prefixes are multiples of this.
const STEP_BYTES: usize = 4;

/// The longest prefix. With the two limits above, a key is looked up under at most 29 prefixes.
const PREFIX_BYTES_MAX: usize = 64;

/// The slots of streams, by the single keys and the prefixes that they watch.
#[derive(Default)]
pub(super) struct Wakeup {
    keys: BTreeMap<Bytes, Sleepers>,
    prefixes: BTreeMap<Bytes, Sleepers>,
    /// How many prefixes there are of each length.
    lengths: BTreeMap<usize, usize>,
}

/// The streams that are registered under one key or prefix.
#[derive(Default)]
struct Sleepers {
    /// How many such watchers each stream has, by its slot.
    slots: BTreeMap<usize, u32>,
    /// The number of the last search that found them.
    found_at: u64,
}

impl Wakeup {
    pub(super) fn add(&mut self, watched: &Watched, slot: usize) {
        let sleepers = match watched {
            Watched::One(key) => self.keys.entry(key.clone()).or_default(),
            Watched::Span(start, end) => {
                let prefix = &start[..prefix_bytes(start, end.as_deref())];
                if !self.prefixes.contains_key(prefix) {
                    *self.lengths.entry(prefix.len()).or_default() += 1;
                    self.prefixes.insert(Bytes::copy_from_slice(prefix), Sleepers::default());
                }
                self.prefixes.get_mut(prefix).expect("wakeup: the prefix was just added")
            }
        };
        *sleepers.slots.entry(slot).or_default() += 1;
    }

    pub(super) fn remove(&mut self, watched: &Watched, slot: usize) {
        match watched {
            Watched::One(key) => {
                let sleepers = self.keys.get_mut(key).expect("wakeup invariant 2");
                if sleepers.remove(slot) {
                    self.keys.remove(key);
                }
            }
            Watched::Span(start, end) => {
                let prefix = &start[..prefix_bytes(start, end.as_deref())];
                let sleepers = self.prefixes.get_mut(prefix).expect("wakeup invariant 2");
                if !sleepers.remove(slot) {
                    return;
                }
                self.prefixes.remove(prefix);
                let count = self
                    .lengths
                    .get_mut(&prefix.len())
                    .expect("wakeup: each prefix's length is counted");
                *count -= 1;
                if *count == 0 {
                    self.lengths.remove(&prefix.len());
                }
            }
        }
    }

    /// Calls `hit` with each stream that may watch `key`. `search` numbers the search, from 1, so
    /// that each key or prefix matches only once in it.
    pub(super) fn find(&mut self, search: u64, key: &[u8], hit: &mut impl FnMut(usize)) {
        if let Some(sleepers) = self.keys.get_mut(key) {
            sleepers.found(search, hit);
        }
        for length in self.lengths.range(..=key.len()).map(|(length, _)| *length) {
            if let Some(sleepers) = self.prefixes.get_mut(&key[..length]) {
                sleepers.found(search, hit);
            }
        }
    }
}

impl Sleepers {
    /// Removes one watcher of a stream. Returns whether no stream is left.
    fn remove(&mut self, slot: usize) -> bool {
        let count = self.slots.get_mut(&slot).expect("wakeup invariant 2");
        *count -= 1;
        if *count == 0 {
            self.slots.remove(&slot);
        }
        self.slots.is_empty()
    }

    fn found(&mut self, search: u64, hit: &mut impl FnMut(usize)) {
        if std::mem::replace(&mut self.found_at, search) != search {
            self.slots.keys().copied().for_each(hit);
        }
    }
}

/// The length of the prefix under which a range is registered (invariant 1).
fn prefix_bytes(start: &[u8], end: Option<&[u8]>) -> usize {
    let Some(end) = end else { return 0 };
    let common = start.iter().zip(end).take_while(|(a, b)| a == b).count();
    // All keys from `foo` up to `fop` begin with `foo`.
    let successor = start.get(common).and_then(|byte| byte.checked_add(1));
    let bounded = end.len() == common + 1 && successor == end.last().copied();
    allowed(if bounded { common + 1 } else { common })
}

/// The longest allowed length of a prefix that is not above `length`.
fn allowed(length: usize) -> usize {
    match length.min(PREFIX_BYTES_MAX) {
        length @ 0..=EXACT_BYTES => length,
        length => length - length % STEP_BYTES,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn found(wakeup: &mut Wakeup, search: u64, key: &[u8]) -> Vec<usize> {
        let mut found = Vec::new();
        wakeup.find(search, key, &mut |slot| found.push(slot));
        found
    }

    fn span(start: &str, end: &str) -> Watched {
        let end = (!end.is_empty()).then(|| Bytes::copy_from_slice(end.as_bytes()));
        Watched::Span(Bytes::copy_from_slice(start.as_bytes()), end)
    }

    #[test]
    fn a_change_wakes_only_the_watchers_of_its_key() {
        let mut wakeup = Wakeup::default();
        wakeup.add(&span("foo", "fop"), 1);
        wakeup.add(&span("bar", "bas"), 2);
        wakeup.add(&Watched::One(Bytes::from_static(b"foo/1")), 3);
        wakeup.add(&span("x", ""), 4);
        assert_eq!(found(&mut wakeup, 1, b"foo/1"), [3, 4, 1]);
        assert_eq!(found(&mut wakeup, 2, b"foo/2"), [4, 1]);
        assert_eq!(found(&mut wakeup, 2, b"bar"), [2]);
        wakeup.remove(&span("x", ""), 4);
        wakeup.remove(&span("foo", "fop"), 1);
        assert_eq!(found(&mut wakeup, 3, b"foo/2"), Vec::<usize>::new());
    }

    proptest! {
        #[test]
        fn every_watcher_of_a_key_is_found(
            spans in prop::collection::vec(
                (prop::collection::vec(any::<u8>(), 0..70), prop::collection::vec(any::<u8>(), 0..70),
                 0..70usize, 0..4u8),
                1..20,
            ),
            tail in prop::collection::vec(any::<u8>(), 0..4),
        ) {
            let mut wakeup = Wakeup::default();
            let mut watched = Vec::new();
            for (slot, (start, other, shared, kind)) in spans.iter().enumerate() {
                let start = Bytes::copy_from_slice(start);
                let end = match kind {
                    0 => None,
                    1 => Some(Bytes::copy_from_slice(other)),
                    2 => Some([&start[..start.len().min(*shared)], &other[..]].concat().into()),
                    _ => {
                        let mut end = start.to_vec();
                        match end.last_mut() {
                            Some(last) => *last = last.saturating_add(1),
                            None => end.push(1),
                        }
                        Some(end.into())
                    }
                };
                if end.as_ref().is_some_and(|end| *end <= start) {
                    continue;
                }
                let span = Watched::Span(start, end);
                wakeup.add(&span, slot);
                watched.push((span, slot));
            }
            let mut search = 0;
            for (start, other, ..) in &spans {
                for key in [start, other, &[&start[..], &tail[..]].concat()] {
                    search += 1;
                    let hits = found(&mut wakeup, search, key);
                    for (span, slot) in &watched {
                        let Watched::Span(start, end) = span else { unreachable!("all are spans") };
                        let within = start <= key && end.as_ref().is_none_or(|end| key < end);
                        prop_assert!(!within || hits.contains(slot));
                    }
                }
            }
            for (span, slot) in &watched {
                wakeup.remove(span, *slot);
            }
            prop_assert!(wakeup.prefixes.is_empty() && wakeup.lengths.is_empty());
        }
    }
}
