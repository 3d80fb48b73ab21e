//! A set of versions, as a sparse bitmap.
//!
//! Most revisions have few changes, so a word covers one sub-revision of 64 consecutive revisions.
//! But the deletion of a prefix is one revision with perhaps a million changes, which would take a
//! word each. So for high sub-revisions, a word covers 64 consecutive changes of one revision.

use std::collections::BTreeMap;

use crate::data::row::Revision;
use crate::index::key_index::{VersionId, pack_sub, unpack};

/// The first sub-revision that counts as high. A transaction has fewer changes by default.
const HIGH_SUB: u32 = 128;

#[derive(Default)]
pub(super) struct VersionSet {
    /// By the word's first main revision, and the packed sub-revision.
    low: BTreeMap<(i64, u32), u64>,
    /// By the main revision, the word's first sub-revision, and whether the versions are deletions.
    high: BTreeMap<(i64, u32, bool), u64>,
}

impl VersionSet {
    pub(super) fn insert(&mut self, version_id: VersionId) {
        if version_id.revision.sub < HIGH_SUB {
            let (key, bit) = low_position(version_id);
            *self.low.entry(key).or_default() |= bit;
        } else {
            let (key, bit) = high_position(version_id);
            *self.high.entry(key).or_default() |= bit;
        }
    }

    pub(super) fn contains(&self, version_id: VersionId) -> bool {
        if version_id.revision.sub < HIGH_SUB {
            let (key, bit) = low_position(version_id);
            return self.low.get(&key).is_some_and(|word| word & bit != 0);
        }
        let (key, bit) = high_position(version_id);
        self.high.get(&key).is_some_and(|word| word & bit != 0)
    }

    /// The number of words, each of which takes about 48 bytes.
    pub(super) fn words(&self) -> u64 {
        (self.low.len() + self.high.len()) as u64
    }

    /// Takes some of the oldest versions, in order. All that remain are newer.
    pub(super) fn pop_oldest(&mut self) -> Option<Vec<VersionId>> {
        let first_high = self.high.keys().next().map_or(i64::MAX, |(main, ..)| *main);
        let mut versions = self.pop_low(first_high);
        if versions.is_empty() {
            versions = self.pop_high();
        }
        versions.sort_unstable_by_key(|version_id| version_id.revision);
        (!versions.is_empty()).then_some(versions)
    }

    /// Takes the low versions of the oldest 64 revisions, but none after the revision `last`.
    fn pop_low(&mut self, last: i64) -> Vec<VersionId> {
        let mut versions = Vec::new();
        let Some(&(first, _)) = self.low.keys().next().filter(|(first, _)| *first <= last) else {
            return versions;
        };
        let wanted = u64::MAX >> (63 - (last - first).min(63));
        let emptied = self.low.extract_if(..=(first, u32::MAX), |(_, sub), word| {
            versions.extend(bits(*word & wanted).map(|bit| unpack(first + i64::from(bit), *sub)));
            *word &= !wanted;
            *word == 0
        });
        emptied.for_each(drop);
        versions
    }

    /// Takes the high versions among the oldest 64 changes.
    fn pop_high(&mut self) -> Vec<VersionId> {
        let mut versions = Vec::new();
        let Some(&(main, first, _)) = self.high.keys().next() else { return versions };
        for tombstone in [false, true] {
            let word = self.high.remove(&(main, first, tombstone)).unwrap_or_default();
            let revisions = bits(word).map(|bit| Revision { main, sub: first + bit });
            versions.extend(revisions.map(|revision| VersionId { revision, tombstone }));
        }
        versions
    }
}

fn low_position(version_id: VersionId) -> ((i64, u32), u64) {
    let main = version_id.revision.main;
    let bit = main.rem_euclid(u64::BITS.into());
    ((main - bit, pack_sub(version_id)), 1 << bit)
}

fn high_position(version_id: VersionId) -> ((i64, u32, bool), u64) {
    let Revision { main, sub } = version_id.revision;
    let bit = sub % u64::BITS;
    ((main, sub - bit, version_id.tombstone), 1 << bit)
}

/// The positions of the bits that are set.
fn bits(word: u64) -> impl Iterator<Item = u32> {
    (0..u64::BITS - word.leading_zeros()).filter(move |bit| word >> bit & 1 == 1)
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn versions_leave_the_set_in_revision_order(
            rows in btree_map((1i64..150, prop_oneof![0u32..4, 120u32..260]), any::<bool>(), 0..300),
        ) {
            let version_id = |((main, sub), tombstone)| VersionId {
                revision: Revision { main, sub },
                tombstone,
            };
            let sorted: Vec<_> = rows.into_iter().map(version_id).collect();
            let mut set = VersionSet::default();
            sorted.iter().rev().for_each(|version_id| set.insert(*version_id));
            for present in &sorted {
                let absent = VersionId { tombstone: !present.tombstone, ..*present };
                prop_assert!(set.contains(*present) && !set.contains(absent));
            }
            let popped: Vec<_> = std::iter::from_fn(|| set.pop_oldest()).flatten().collect();
            prop_assert_eq!(popped, sorted);
        }
    }

    #[test]
    fn the_deletion_of_a_large_prefix_takes_a_word_for_64_keys() {
        let mut set = VersionSet::default();
        for sub in 0..640_000 {
            set.insert(VersionId { revision: Revision { main: 7, sub }, tombstone: true });
        }
        assert!(set.words() < 10_200, "{}", set.words());
    }
}
