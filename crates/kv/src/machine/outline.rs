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
    /// A compaction forgets deletions, so the result is never below the compacted revision. It is
    /// thus equal on all members, and no change in the range is ever newer.
    #[must_use]
    pub fn last_change(&self, start: &[u8], end: &[u8], floor: i64) -> i64 {
        let bounds = (Bound::Included(start), Bound::Excluded(end));
        self.store().keys().last_change(bounds, floor.max(self.compact_revision()))
    }
}
