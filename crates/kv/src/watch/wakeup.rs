//! Finds the streams to wake when a key changes: possibly too many, never too few.
//!
//! A range is registered under a prefix that all its keys share. Prefixes have few lengths, so a
//! key takes few lookups.
//!
//! Invariants:
//! 1. A key in a watched range begins with the prefix under which the range is registered.
//! 2. A range's prefix depends only on the range.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::watched::Watched;

/// Up to this length, a prefix can have any length.
const EXACT_BYTES: usize = 16;

/// The lengths of longer prefixes are multiples of this.
const STEP_BYTES: usize = 4;

/// The longest prefix. With the two limits above, a key is looked up under at most 29 prefixes.
const PREFIX_BYTES_MAX: usize = 64;

/// The slots of streams, by the single keys and the prefixes that they watch.
#[derive(Default)]
pub(super) struct Wakeup {
    keys: BTreeMap<Arc<[u8]>, Streams>,
    prefixes: BTreeMap<Arc<[u8]>, Streams>,
    /// How many prefixes there are of each length.
    lengths: BTreeMap<usize, usize>,
}

/// The streams that are registered under one key or prefix. Most keys have one, for which a map
/// would take ten times the memory.
enum Streams {
    One { slot: u32, watchers: u32 },
    Many(Box<ManyStreams>),
}

struct ManyStreams {
    /// How many such watchers each stream has, by its slot.
    slots: BTreeMap<u32, u32>,
    /// The number of the last search that found them.
    found_at: u64,
}

impl Wakeup {
    pub(super) fn add(&mut self, watched: &Watched, slot: u32) {
        let first = || Streams::One { slot, watchers: 0 };
        let streams = match watched.single_key() {
            Some(key) => self.keys.entry(Arc::clone(key)).or_insert_with(first),
            None => self.prefixes.entry(prefix(watched).into()).or_insert_with(|| {
                *self.lengths.entry(prefix(watched).len()).or_default() += 1;
                first()
            }),
        };
        streams.add(slot);
    }

    pub(super) fn remove(&mut self, watched: &Watched, slot: u32) {
        if let Some(key) = watched.single_key() {
            if self.keys.get_mut(key).expect("wakeup invariant 2").remove(slot) {
                self.keys.remove(key);
            }
            return;
        }
        let prefix = prefix(watched);
        if !self.prefixes.get_mut(prefix).expect("wakeup invariant 2").remove(slot) {
            return;
        }
        self.prefixes.remove(prefix);
        let count = self.lengths.get_mut(&prefix.len()).expect("wakeup: each length is counted");
        *count -= 1;
        if *count == 0 {
            self.lengths.remove(&prefix.len());
        }
    }

    /// Calls `hit` with each stream that may watch `key`, for as long as it returns true. Returns
    /// whether that was all of them. `search` numbers the search, from 1, so that it visits a long
    /// list of streams only once.
    pub(super) fn find(
        &mut self,
        search: u64,
        key: &[u8],
        hit: &mut impl FnMut(u32) -> bool,
    ) -> bool {
        self.keys.get_mut(key).is_none_or(|streams| streams.found(search, hit))
            && self.lengths.range(..=key.len()).all(|(length, _)| {
                let streams = self.prefixes.get_mut(&key[..*length]);
                streams.is_none_or(|streams| streams.found(search, hit))
            })
    }
}

impl Streams {
    fn add(&mut self, added: u32) {
        match self {
            Streams::One { slot, watchers } if *slot == added => *watchers += 1,
            Streams::One { slot, watchers } => {
                let slots = BTreeMap::from([(*slot, *watchers), (added, 1)]);
                *self = Streams::Many(Box::new(ManyStreams { slots, found_at: 0 }));
            }
            Streams::Many(many) => *many.slots.entry(added).or_default() += 1,
        }
    }

    /// Removes one watcher of a stream. Returns whether no stream is left.
    fn remove(&mut self, removed: u32) -> bool {
        match self {
            Streams::One { slot, watchers } => {
                assert!(*slot == removed, "wakeup invariant 2");
                *watchers -= 1;
                *watchers == 0
            }
            Streams::Many(many) => {
                let watchers = many.slots.get_mut(&removed).expect("wakeup invariant 2");
                *watchers -= 1;
                if *watchers == 0 {
                    many.slots.remove(&removed);
                }
                many.slots.is_empty()
            }
        }
    }

    fn found(&mut self, search: u64, hit: &mut impl FnMut(u32) -> bool) -> bool {
        match self {
            Streams::One { slot, .. } => hit(*slot),
            Streams::Many(many) => {
                std::mem::replace(&mut many.found_at, search) == search
                    || many.slots.keys().copied().all(hit)
            }
        }
    }
}

fn prefix(range: &Watched) -> &[u8] {
    &range.start()[..prefix_bytes(range.start(), range.end())]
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

    fn found(wakeup: &mut Wakeup, search: u64, key: &[u8]) -> Vec<u32> {
        let mut found = Vec::new();
        wakeup.find(search, key, &mut |slot| {
            found.push(slot);
            true
        });
        found
    }

    fn span(start: &str, end: &str) -> Watched {
        Watched::span(start.as_bytes(), (!end.is_empty()).then_some(end.as_bytes()))
    }

    #[test]
    fn a_change_wakes_only_the_watchers_of_its_key() {
        let mut wakeup = Wakeup::default();
        wakeup.add(&span("foo", "fop"), 1);
        wakeup.add(&span("bar", "bas"), 2);
        wakeup.add(&Watched::one(b"foo/1"), 3);
        wakeup.add(&span("x", ""), 4);
        wakeup.add(&span("y", ""), 5);
        assert_eq!(found(&mut wakeup, 1, b"foo/1"), [3, 4, 5, 1]);
        assert_eq!(found(&mut wakeup, 2, b"foo/2"), [4, 5, 1]);
        assert_eq!(found(&mut wakeup, 2, b"bar"), [2]);
        wakeup.remove(&span("x", ""), 4);
        wakeup.remove(&span("y", ""), 5);
        wakeup.remove(&span("foo", "fop"), 1);
        assert_eq!(found(&mut wakeup, 3, b"foo/2"), Vec::<u32>::new());
    }

    proptest! {
        #[test]
        fn every_watcher_of_a_key_is_found(
            spans in prop::collection::vec(
                (prop::collection::vec(any::<u8>(), 0..70),
                 prop::collection::vec(any::<u8>(), 0..70), 0..70usize, 0..4u8),
                1..20,
            ),
            tail in prop::collection::vec(any::<u8>(), 0..4),
        ) {
            let mut wakeup = Wakeup::default();
            let mut watched = Vec::new();
            for (slot, (start, other, shared, kind)) in (0..).zip(&spans) {
                let end: Option<Vec<u8>> = match kind {
                    0 => None,
                    1 => Some(other.clone()),
                    2 => Some([&start[..start.len().min(*shared)], &other[..]].concat()),
                    _ => {
                        let mut end = start.to_vec();
                        match end.last_mut() {
                            Some(last) => *last = last.saturating_add(1),
                            None => end.push(1),
                        }
                        Some(end)
                    }
                };
                if end.as_ref().is_some_and(|end| end <= start) {
                    continue;
                }
                let span = Watched::span(start, end.as_deref());
                wakeup.add(&span, slot);
                watched.push((span, slot));
            }
            let mut search = 0;
            for (start, other, ..) in &spans {
                for key in [start, other, &[&start[..], &tail[..]].concat()] {
                    search += 1;
                    let hits = found(&mut wakeup, search, key);
                    for (span, slot) in &watched {
                        prop_assert!(!span.contains(key) || hits.contains(slot));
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
