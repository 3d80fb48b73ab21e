//! Speeds up the search in a sorted list of keys.
//!
//! A binary search over scattered keys misses the cache at every step. So the eight bytes after the
//! shared prefix are stored contiguously and searched first.
//!
//! Invariants:
//! 1. There is one word for each key, in the order of the keys, and words never decrease.
//! 2. Every key begins with `prefix`.

/// How many words are compared one by one to find equal ones: as many as fit into a cache line.
const NEARBY: usize = 8;

/// The step of the first pass of a search: the square root of the number of keys in a full chunk.
const STRIDE: usize = 16;

/// One word for each key of a sorted list. The owner holds the keys themselves.
#[derive(Default)]
pub(crate) struct Hints {
    prefix: Box<[u8]>,
    words: Vec<u64>,
}

/// The eight bytes of a key after its first `skip`, padded with zeros. If a key is not above
/// another, neither is its word.
pub(crate) fn word(key: &[u8], skip: usize) -> u64 {
    let rest = &key[skip..];
    match rest.first_chunk() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => rest.iter().rfold(0, |word, byte| word >> 8 | u64::from(*byte) << 56),
    }
}

/// Counts the ascending words below `word`. Each step of a binary search waits for its own cache
/// miss. The loads of each of these two passes are independent, so their misses overlap.
fn count_below(words: &[u64], word: u64) -> usize {
    if words.len() > STRIDE * STRIDE {
        return words.partition_point(|other| *other < word);
    }
    let (whole, _) = words.as_chunks::<STRIDE>();
    let strides = whole.iter().filter(|stride| stride[STRIDE - 1] < word).count();
    let rest = words[strides * STRIDE..].iter().take(STRIDE);
    strides * STRIDE + rest.filter(|other| **other < word).count()
}

/// The length of the common prefix.
pub(crate) fn shared(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl Hints {
    /// Builds the hints for keys in ascending order.
    pub(crate) fn of<'a>(mut keys: impl DoubleEndedIterator<Item = &'a [u8]> + Clone) -> Hints {
        let all = keys.clone();
        let Some(first) = keys.next() else { return Hints::default() };
        let skip = keys.next_back().map_or(first.len(), |last| shared(first, last));
        Hints { prefix: first[..skip].into(), words: all.map(|key| word(key, skip)).collect() }
    }

    /// The position of a key, or where it would be inserted. `at` returns the key at a position.
    pub(crate) fn find<'a>(
        &self,
        key: &[u8],
        at: impl Fn(usize) -> &'a [u8],
    ) -> Result<usize, usize> {
        let skip = self.prefix.len();
        let head = &key[..skip.min(key.len())];
        if *head != *self.prefix {
            return Err(if *head < *self.prefix { 0 } else { self.words.len() });
        }
        let word = word(key, skip);
        let mut low = count_below(&self.words, word);
        let rest = &self.words[low..];
        let nearby = rest.iter().take(NEARBY).take_while(|other| **other == word).count();
        let same =
            if nearby < NEARBY { nearby } else { rest.partition_point(|other| *other == word) };
        let mut high = low + same;
        while low < high {
            let middle = low + (high - low) / 2;
            match at(middle).cmp(key) {
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Adds the word of a new key. Returns `false` if there are no words yet or the key lacks the
    /// shared prefix. The caller must then rebuild the hints.
    #[must_use]
    pub(crate) fn insert(&mut self, place: usize, key: &[u8]) -> bool {
        if self.words.is_empty() || !key.starts_with(&self.prefix) {
            return false;
        }
        self.words.insert(place, word(key, self.prefix.len()));
        true
    }

    pub(crate) fn remove(&mut self, place: usize) {
        self.words.remove(place);
    }

    pub(crate) fn len(&self) -> usize {
        self.words.len()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        let tail = vec(prop_oneof![Just(0u8), Just(1), Just(255)], 0..12);
        (prop_oneof![Just("shared/"), Just("shared"), Just("")], tail)
            .prop_map(|(head, tail)| [head.as_bytes(), &tail].concat())
    }

    #[test]
    fn sequentially_inserted_keys_get_distinct_words() {
        let keys: Vec<String> =
            (0..256).map(|number| format!("a/long/prefix/{number:08}")).collect();
        let mut hints = Hints::default();
        for (at, key) in keys.iter().enumerate() {
            if !hints.insert(at, key.as_bytes()) {
                hints = Hints::of(keys[..=at].iter().map(|key| key.as_bytes()));
            }
        }
        assert!(hints.words.is_sorted_by(|a, b| a < b), "each key has a word of its own");
    }

    proptest! {
        #[test]
        fn counts_as_a_binary_search_does(mut words in vec(0..400u64, 0..300), word in 0..401u64) {
            words.sort_unstable();
            let expected = words.partition_point(|other| *other < word);
            prop_assert_eq!(count_below(&words, word), expected);
        }

        #[test]
        fn finds_as_a_plain_search_does(
            keys in btree_set(key(), 0..40),
            added in vec(key(), 0..20),
            sought in vec(key(), 0..40),
        ) {
            let mut keys: Vec<Vec<u8>> = keys.into_iter().collect();
            let of = |keys: &[Vec<u8>]| {
                Hints::of(keys.to_vec().iter().map(Vec::as_slice))
            };
            let mut hints = of(&keys);
            for key in added {
                let Err(place) = keys.binary_search(&key) else { continue };
                keys.insert(place, key.clone());
                if !hints.insert(place, &key) {
                    hints = of(&keys);
                }
            }
            prop_assert_eq!(hints.len(), keys.len());
            let present: BTreeSet<Vec<u8>> = keys.iter().cloned().collect();
            for key in sought.iter().chain(&present) {
                let found = hints.find(key, |at| &keys[at]);
                prop_assert_eq!(found, keys.binary_search(key));
            }
        }
    }
}
