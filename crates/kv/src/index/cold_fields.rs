//! Fields that few keys have: a lease and older versions.
//!
//! They are packed into one allocation of 32-bit words, so that a key without them pays only for a
//! pointer.
//!
//! ```text
//!  lease: two words | number of IDs | high word, or WIDE | an ID | ... | room
//! ```
//!
//! A *wide* ID has three words: the main revision's high and low word, and the sub-revision. Most
//! versions are the only put of their revision. While all are, an ID is just the low word.
//!
//! Invariants:
//! 1. There are no words, or they are laid out as above.

use super::footprint::allocation;
use super::key_index::{VersionId, pack_sub, unpack};
use crate::data::row::Revision;

/// The number of words before the first version ID.
const HEAD: usize = 4;

/// The position of the word that counts the version IDs.
const COUNT: usize = 2;

/// The position of the high word that all narrow IDs share, or of [`WIDE`].
const HIGH: usize = 3;

/// Marks a list of wide IDs. No revision has this high word, since none is negative.
const WIDE: u32 = u32::MAX;

const WIDE_WORDS: usize = 3;

/// A [`VersionId`] in its wide form.
type Packed = [u32; WIDE_WORDS];

/// A key's lease, and the IDs of its older versions.
#[derive(Debug, Default)]
pub(crate) struct ColdFields {
    words: Box<[u32]>,
}

impl ColdFields {
    /// The ID of the key's lease, or 0.
    pub(crate) fn lease(&self) -> i64 {
        if self.words.is_empty() { 0 } else { join(self.words[0], self.words[1]) }
    }

    pub(crate) fn set_lease(&mut self, lease: i64) {
        if lease == 0 && self.words.is_empty() {
            return;
        }
        if self.words.is_empty() {
            self.resize(0);
        }
        (self.words[0], self.words[1]) = halves(lease);
    }

    /// The memory of the allocation.
    pub(crate) fn footprint(&self) -> u64 {
        allocation(size_of_val(&*self.words))
    }

    /// The older versions, the oldest first.
    pub(crate) fn version_ids(&self) -> impl DoubleEndedIterator<Item = VersionId> + '_ {
        (0..self.count()).map(|at| version_id(self.packed(at)))
    }

    /// The last version up to the change `revision`.
    pub(crate) fn at(&self, revision: Revision) -> Option<VersionId> {
        let ids = &self.words.get(HEAD..)?[..self.count() * self.width()];
        let end = match self.words[HIGH] {
            WIDE => ids.as_chunks().0.partition_point(|id| version_id(*id).revision <= revision),
            high => ids.partition_point(|low| join(high, *low) <= revision.main),
        };
        Some(version_id(self.packed(end.checked_sub(1)?)))
    }

    /// Appends an ID, which must be newer than all others.
    pub(crate) fn push(&mut self, version_id: VersionId) {
        let (count, sub) = (self.count(), pack_sub(version_id));
        let (high, low) = halves(version_id.revision.main);
        if count == 0 {
            self.resize(1);
            self.words[HIGH] = high;
        }
        if self.words[HIGH] != WIDE && (self.words[HIGH], 0) != (high, sub) {
            self.widen();
        }
        let end = HEAD + count * self.width();
        if self.words.len() < end + self.width() {
            // Grows slowly, since most keys have few versions.
            self.resize(count + 1 + count / 4);
        }
        match self.words[HIGH] {
            WIDE => self.words[end..end + WIDE_WORDS].copy_from_slice(&[high, low, sub]),
            _ => self.words[end] = low,
        }
        self.words[COUNT] += 1;
    }

    /// Removes this many IDs, the oldest first.
    pub(crate) fn forget(&mut self, version_ids: usize) {
        if version_ids == 0 {
            return;
        }
        let left = self.count() - version_ids;
        if left == 0 && self.lease() == 0 {
            self.words = Box::default();
            return;
        }
        let first = HEAD + version_ids * self.width();
        self.words.copy_within(first.., HEAD);
        self.words[COUNT] = u32::try_from(left).expect("fewer than before");
        self.resize(left);
    }

    pub(crate) fn count(&self) -> usize {
        self.words.get(COUNT).map_or(0, |count| *count as usize)
    }

    /// The number of words that each ID takes.
    fn width(&self) -> usize {
        if self.words.get(HIGH) == Some(&WIDE) { WIDE_WORDS } else { 1 }
    }

    fn packed(&self, at: usize) -> Packed {
        match self.words[HIGH] {
            WIDE => self.words[HEAD..].as_chunks().0[at],
            high => [high, self.words[HEAD + at], 0],
        }
    }

    /// Converts all IDs to the wide form.
    fn widen(&mut self) {
        let ids = (0..self.count()).flat_map(|at| self.packed(at));
        self.words = self.words[..HIGH].iter().copied().chain([WIDE]).chain(ids).collect();
    }

    /// Makes room for exactly this many IDs.
    fn resize(&mut self, version_ids: usize) {
        let length = HEAD + version_ids * self.width();
        let mut words = std::mem::take(&mut self.words).into_vec();
        words.reserve_exact(length.saturating_sub(words.len()));
        words.resize(length, 0);
        self.words = words.into_boxed_slice();
    }
}

fn version_id([high, low, sub]: Packed) -> VersionId {
    unpack(join(high, low), sub)
}

fn halves(number: i64) -> (u32, u32) {
    ((number as u64 >> 32) as u32, number as u32)
}

fn join(high: u32, low: u32) -> i64 {
    (u64::from(high) << 32 | u64::from(low)) as i64
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Push(u32, bool),
        Lease(i64),
        Forget(prop::sample::Index),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            8 => Just(Step::Push(0, false)),
            1 => (0..u32::MAX >> 1, any::<bool>()).prop_map(|(sub, gone)| Step::Push(sub, gone)),
            1 => prop_oneof![Just(0), any::<i64>()].prop_map(Step::Lease),
            1 => any::<prop::sample::Index>().prop_map(Step::Forget),
        ]
    }

    #[test]
    fn the_only_put_of_a_revision_takes_one_word() {
        let mut cold = ColdFields::default();
        for main in 1..=100 {
            cold.push(VersionId { revision: Revision { main, sub: 0 }, tombstone: false });
        }
        assert!(cold.words.len() <= HEAD + 125, "{} words", cold.words.len());
    }

    proptest! {
        #[test]
        fn cold_fields_match_a_plain_list_and_lease(
            first in prop_oneof![0i64..1 << 40, (1i64 << 32) - 40..1 << 32],
            steps in vec(step(), 0..60),
        ) {
            let (mut cold, mut version_ids, mut lease) = (ColdFields::default(), Vec::new(), 0);
            for (at, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Push(sub, tombstone) => {
                        let revision = Revision { main: first + 2 * at as i64, sub };
                        version_ids.push(VersionId { revision, tombstone });
                        cold.push(VersionId { revision, tombstone });
                    }
                    Step::Lease(id) => {
                        lease = id;
                        cold.set_lease(id);
                    }
                    Step::Forget(index) => {
                        let end = index.index(version_ids.len() + 1);
                        version_ids.drain(..end);
                        cold.forget(end);
                    }
                }
                prop_assert_eq!(cold.version_ids().collect::<Vec<_>>(), &version_ids[..]);
                prop_assert_eq!(cold.lease(), lease);
                for main in [first - 1, first + at as i64, first + 2 * at as i64, i64::MAX] {
                    for revision in [Revision { main, sub: 0 }, Revision::end_of(main)] {
                        let mut newest = version_ids.iter().rev();
                        let expected = newest.find(|version_id| version_id.revision <= revision);
                        prop_assert_eq!(cold.at(revision), expected.copied());
                    }
                }
            }
        }
    }
}
