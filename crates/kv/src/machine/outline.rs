//! Walks over the index of keys without reading a value, for searches and statistics.

use std::ops::Bound;

use super::read_handle::ReadGuard;
use crate::index::key_index::KeyIndex;

/// What memory holds of a key, which may be deleted but not yet compacted.
#[derive(Clone, Copy, Debug)]
pub struct KeyOutline<'a>(&'a KeyIndex);

impl<'a> KeyOutline<'a> {
    /// The key.
    #[must_use]
    pub fn key(self) -> &'a [u8] {
        self.0.key()
    }

    /// The length of its value; `None` if the key is deleted.
    #[must_use]
    pub fn value_bytes(self) -> Option<usize> {
        self.0.is_live().then(|| self.0.value_bytes())
    }

    /// How many earlier versions a compaction would remove.
    #[must_use]
    pub fn older_versions(self) -> usize {
        self.0.older_versions()
    }

    /// How often it was put or deleted after `revision`, as far as the history goes back. This
    /// takes time in proportion to the result.
    #[must_use]
    pub fn changes_after(self, revision: i64) -> usize {
        self.0.version_ids().rev().take_while(|version| revision < version.revision.main).count()
    }
}

impl ReadGuard<'_> {
    /// The keys from `first` on, in order. No command is applied while the guard lives, so take
    /// only some thousands at a time.
    pub fn outlines(&self, first: &[u8]) -> impl Iterator<Item = KeyOutline<'_>> {
        self.store().keys().range((Bound::Included(first), Bound::Unbounded)).map(KeyOutline)
    }

    /// The newest revision that has put or deleted a key from `start` up to, but not including,
    /// `end`; or `floor`, if that is higher. A higher floor makes the search cheaper.
    ///
    /// Deletions that are compacted are known only roughly, so the result may be too high, up to
    /// the compacted revision. It never falls, and is equal on all members.
    #[must_use]
    pub fn last_change(&self, start: &[u8], end: &[u8], floor: i64) -> i64 {
        let bounds = (Bound::Included(start), Bound::Excluded(end));
        let (keys, deletions) = (self.store().keys(), &self.store().deletions);
        let is_one_live_key = || {
            end.strip_prefix(start) == Some(&[0]) && keys.get(start).is_some_and(KeyIndex::is_live)
        };
        let deleted = match self.compact_revision() {
            compacted if compacted <= floor => floor,
            compacted if is_one_live_key() => deletions.floor(compacted),
            compacted => deletions.compacted_in(start, end, compacted),
        };
        keys.last_change(bounds, floor.max(deleted))
    }

    /// A number that changes whenever [`ReadGuard::last_change`] may rise for a range that has not
    /// changed, as at a compaction.
    #[must_use]
    pub fn compaction_generation(&self) -> u64 {
        self.store().deletions.generation
    }
}
