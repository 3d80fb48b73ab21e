//! Walks over the index of keys without reading a value, for searches and statistics.

use std::ops::Bound;

use super::read_handle::{ReadGuard, ReadHandle};
use crate::data::api::KvError;
use crate::data::row::{Revision, decode_message};
use crate::engine::{FoundRow, Snapshot};
use crate::index::key_index::KeyIndex;
use crate::store::history::Lookup;
use crate::store::range::ReadError;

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

    /// The revision of each of its versions, and whether that is a deletion, the newest first.
    pub fn versions(self) -> impl Iterator<Item = (i64, bool)> {
        self.0.version_ids().rev().map(|version| (version.revision.main, version.tombstone))
    }

    /// Those of its earlier versions that have a value and outlast a compaction at `compacted`, the
    /// oldest first.
    pub fn older_puts(self, compacted: i64) -> impl Iterator<Item = Revision> {
        let with_successor = self.0.version_ids().zip(self.0.version_ids().skip(1));
        with_successor
            .filter(move |(version, next)| !version.tombstone && next.revision.main > compacted)
            .map(|(version, _)| version.revision)
    }

    /// How often it was put or deleted after `revision`, as far as the history goes back. This
    /// takes time in proportion to the result.
    #[must_use]
    pub fn changes_after(self, revision: i64) -> usize {
        self.0.version_ids().rev().take_while(|version| revision < version.revision.main).count()
    }
}

/// The lengths of some versions' values. Memory does not have them, so they are looked up in the
/// engine's table once the store's lock is released.
pub struct ValueLengths {
    /// Each version's length, or its revision if only the engine has it.
    versions: Vec<Result<usize, Revision>>,
    snapshot: Option<Box<dyn Snapshot>>,
}

impl std::fmt::Debug for ValueLengths {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ValueLengths").finish_non_exhaustive()
    }
}

impl ValueLengths {
    /// Returns the lengths, in the order of the versions. This may wait for the disk, but reads no
    /// large value. The length of a large one includes its key.
    ///
    /// # Errors
    /// The engine cannot be read.
    pub fn read(self, reader: &ReadHandle) -> Result<Vec<usize>, KvError> {
        let mut stored = self.versions.iter().filter_map(|version| version.err());
        let found = self.snapshot.as_ref().map(|snapshot| snapshot.find(&mut stored));
        let mut found =
            found.transpose().map_err(|error| reader.fail(error))?.into_iter().flatten();
        let mut next_stored = || match found.next().expect("the engine finds each row") {
            FoundRow::Message(message) => decode_message(&message).map_or(0, |row| row.value.len()),
            FoundRow::Stored(row, _) => row.message_bytes(),
        };
        Ok(self.versions.iter().map(|version| version.unwrap_or_else(|_| next_stored())).collect())
    }
}

impl ReadGuard<'_> {
    /// Prepares to find out how long the values of these [older puts](KeyOutline::older_puts) are.
    /// They must have been listed under this guard, for its compacted revision.
    ///
    /// # Errors
    /// The engine cannot be read.
    pub fn value_lengths(&self, puts: &[Revision]) -> Result<ValueLengths, KvError> {
        let store = self.store();
        let length = |revision: &Revision| match store.lookup(*revision) {
            Lookup::Here(content) => Ok(content.value.len()),
            Lookup::Engine => Err(*revision),
        };
        let versions: Vec<_> = puts.iter().map(length).collect();
        let snapshot = versions.iter().any(Result::is_err).then(|| store.history().snapshot());
        let snapshot =
            snapshot.transpose().map_err(|error| self.refusal(ReadError::Engine(error)))?;
        Ok(ValueLengths { versions, snapshot })
    }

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

    /// The keys from `start` up to, but not including, `end` that were put or deleted after
    /// `revision`. `None` if a compaction may have removed one of them.
    pub fn changed_after<'a>(
        &'a self,
        start: &'a [u8],
        end: &'a [u8],
        revision: i64,
    ) -> Option<impl Iterator<Item = &'a [u8]>> {
        let bounds = (Bound::Included(start), Bound::Excluded(end));
        let compacted = self.compact_revision();
        let is_complete = compacted <= revision
            || self.store().deletions.compacted_in(start, end, compacted) <= revision;
        is_complete.then(|| self.store().keys().changed_after(bounds, revision).map(KeyIndex::key))
    }

    /// A number that changes whenever a snapshot replaces the state.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.store().generation
    }

    /// A number that changes whenever [`ReadGuard::last_change`] may rise for a range that has not
    /// changed, as at a compaction.
    #[must_use]
    pub fn compaction_generation(&self) -> u64 {
        self.store().deletions.generation
    }
}
