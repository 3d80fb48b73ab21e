//! Fields that few keys have: a lease and older versions.
//!
//! ```text
//!  lease: two words | names: how many | a name: main revision in two, sub-revision | … | room
//! ```
//!
//! Invariants:
//! 1. There are no words, or they are laid out as above.

use super::key_index::{VersionId, pack_sub, unpack};

const HEAD: usize = 3;

const COUNT: usize = 2;

const VERSION_ID: usize = 3;

type Packed = [u32; VERSION_ID];

#[derive(Debug, Default)]
pub(crate) struct ColdFields {
    words: Box<[u32]>,
}

impl ColdFields {
    /// 0 for none.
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

    pub(crate) fn version_ids(&self) -> impl DoubleEndedIterator<Item = VersionId> + '_ {
        self.packed().iter().map(|packed| version_id(*packed))
    }

    pub(crate) fn at(&self, revision: i64) -> Option<VersionId> {
        let packed = self.packed();
        let end = packed.partition_point(|[high, low, _]| join(*high, *low) <= revision);
        Some(version_id(packed[end.checked_sub(1)?]))
    }

    /// The ID must be newer than all others.
    pub(crate) fn push(&mut self, version_id: VersionId) {
        let count = self.packed().len();
        let end = HEAD + count * VERSION_ID;
        if self.words.len() <= end {
            // Grows slowly, since most keys have few versions.
            self.resize(count + 1 + count / 4);
        }
        let (high, low) = halves(version_id.revision.main);
        self.words[end..end + VERSION_ID].copy_from_slice(&[high, low, pack_sub(version_id)]);
        self.words[COUNT] += 1;
    }

    pub(crate) fn forget(&mut self, version_ids: usize) {
        if version_ids == 0 {
            return;
        }
        let left = self.packed().len() - version_ids;
        if left == 0 && self.lease() == 0 {
            self.words = Box::default();
            return;
        }
        self.words.copy_within(HEAD + version_ids * VERSION_ID.., HEAD);
        self.words[COUNT] = u32::try_from(left).expect("fewer than before");
        self.resize(left);
    }

    fn packed(&self) -> &[Packed] {
        let count = self.words.get(COUNT).map_or(0, |count| *count as usize);
        let (version_ids, _) = self.words.get(HEAD..).unwrap_or_default().as_chunks();
        &version_ids[..count]
    }

    fn resize(&mut self, version_ids: usize) {
        let length = HEAD + version_ids * VERSION_ID;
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
    use crate::data::row::Revision;

    #[derive(Clone, Debug)]
    enum Step {
        Push(u32, bool),
        Lease(i64),
        Forget(prop::sample::Index),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => (0..u32::MAX >> 1, any::<bool>()).prop_map(|(sub, gone)| Step::Push(sub, gone)),
            1 => prop_oneof![Just(0), any::<i64>()].prop_map(Step::Lease),
            1 => any::<prop::sample::Index>().prop_map(Step::Forget),
        ]
    }

    proptest! {
        #[test]
        fn holds_what_a_list_and_a_number_hold(first in 0i64..1 << 40, steps in vec(step(), 0..60)) {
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
                for revision in [first - 1, first + at as i64, first + 2 * at as i64, i64::MAX] {
                    let mut newest = version_ids.iter().rev();
                    let expected = newest.find(|version_id| version_id.revision.main <= revision);
                    prop_assert_eq!(cold.at(revision), expected.copied());
                }
            }
        }
    }
}
