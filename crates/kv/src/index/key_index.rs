//! One key and its versions in memory.
//!
//! A short newest value is *inline*: it shares one allocation with the key. Of a longer one, which
//! is *out of line*, the record keeps only the length. Older versions keep only their ID.
//!
//! Invariants:
//! 1. Revisions ascend from the oldest to the newest.
//! 2. A tombstone has neither value nor version, create revision or lease.
//! 3. An out-of-line value is never taken from here.

use bytes::Bytes;

use super::cold_fields::ColdFields;
use super::footprint::{LEASE_SLOT_BYTES, SHARING_BYTES, SLOT_BYTES, allocation};
use crate::data::api::KeyValue;
use crate::data::row::{Revision, RowView, SUB_END};

/// What a version of a key holds, apart from the key and its revision.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Content {
    pub(crate) create: i64,
    pub(crate) version: i64,
    pub(crate) value: Bytes,
    pub(crate) lease: i64,
}

/// Identifies a version: its revision, and whether it is a deletion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct VersionId {
    pub(crate) revision: Revision,
    pub(crate) tombstone: bool,
}

/// One key with its newest version, and the IDs of its older ones. `store/history.rs` finds the
/// content of those.
#[derive(Debug, Default)]
pub(crate) struct KeyIndex {
    /// The main revision of the newest version.
    main: i64,
    /// The key's create revision.
    create: i64,
    version: i64,
    pair: Pair,
    /// The length of the newest value, even if it is out of line.
    value_bytes: u32,
    /// The sub-revision and the tombstone bit.
    sub: u32,
    cold: ColdFields,
}

#[derive(Debug)]
enum Pair {
    /// The key followed by the newest value, in one allocation.
    Inline(Bytes),
    /// The key of an out-of-line value.
    Key(Box<[u8]>),
}

impl Default for Pair {
    fn default() -> Pair {
        Pair::Inline(Bytes::new())
    }
}

impl Pair {
    fn loaded(&self) -> Option<&Bytes> {
        match self {
            Pair::Inline(pair) => Some(pair),
            Pair::Key(_) => None,
        }
    }
}

/// The version that a key had at some revision.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Found<'a> {
    /// The newest version, whose value is inline.
    Newest(&'a KeyIndex),
    /// The newest version, whose value must be looked up.
    OutOfLine(&'a KeyIndex),
    /// An older version, whose whole content must be looked up.
    Older(Revision),
}

/// Packs the sub-revision and the tombstone bit into one word.
pub(crate) fn pack_sub(version_id: VersionId) -> u32 {
    assert!(version_id.revision.sub < SUB_END, "record: a revision has fewer than 2^31 changes");
    version_id.revision.sub | if version_id.tombstone { SUB_END } else { 0 }
}

pub(crate) fn unpack(main: i64, sub: u32) -> VersionId {
    VersionId { revision: Revision { main, sub: sub & !SUB_END }, tombstone: sub & SUB_END != 0 }
}

impl KeyIndex {
    pub(crate) fn new(version_id: VersionId, row: &RowView<'_>) -> KeyIndex {
        let mut record = KeyIndex::default();
        record.replace(version_id, row);
        record
    }

    pub(crate) fn key(&self) -> &[u8] {
        match &self.pair {
            Pair::Inline(pair) => &pair[..pair.len() - self.value_bytes()],
            Pair::Key(key) => key,
        }
    }

    /// A record whose value, of `value_bytes` bytes, is out of line.
    pub(crate) fn out_of_line(
        version_id: VersionId,
        row: &RowView<'_>,
        value_bytes: usize,
    ) -> KeyIndex {
        let mut record = KeyIndex { pair: Pair::Key(row.key.into()), ..KeyIndex::default() };
        record.set_fields(version_id, row, value_bytes);
        record
    }

    /// A record for a value of `value_bytes` bytes. The value is inline if `row` has it, and it is
    /// shorter than `out_of_line_bytes_min`.
    pub(crate) fn sized(
        version_id: VersionId,
        row: &RowView<'_>,
        value_bytes: usize,
        out_of_line_bytes_min: usize,
    ) -> KeyIndex {
        match row.value.len() == value_bytes && value_bytes < out_of_line_bytes_min {
            true => KeyIndex::new(version_id, row),
            false => KeyIndex::out_of_line(version_id, row, value_bytes),
        }
    }

    /// Gives a new record its older versions, which must ascend.
    pub(crate) fn after(mut self, older: impl Iterator<Item = VersionId>) -> KeyIndex {
        older.for_each(|version_id| self.cold.push(version_id));
        self
    }

    pub(crate) fn is_out_of_line(&self) -> bool {
        self.pair.loaded().is_none()
    }

    /// The memory that this key takes, in bytes. It includes the copy that its lease holds.
    pub(crate) fn footprint(&self) -> u64 {
        let pair = match &self.pair {
            Pair::Inline(pair) => allocation(pair.len()) + SHARING_BYTES,
            Pair::Key(key) => allocation(key.len()),
        };
        let in_lease = match self.lease() {
            0 => 0,
            _ => LEASE_SLOT_BYTES + allocation(self.key().len()),
        };
        SLOT_BYTES + pair + self.cold.footprint() + in_lease
    }

    pub(crate) fn value_bytes(&self) -> usize {
        self.value_bytes as usize
    }

    pub(crate) fn newest(&self) -> VersionId {
        unpack(self.main, self.sub)
    }

    /// Whether the key exists at the newest revision.
    pub(crate) fn is_live(&self) -> bool {
        self.sub & SUB_END == 0
    }

    pub(crate) fn create(&self) -> i64 {
        self.create
    }

    pub(crate) fn version(&self) -> i64 {
        self.version
    }

    /// The newest value; `None` if it is out of line.
    pub(crate) fn value(&self) -> Option<&[u8]> {
        self.pair.loaded().map(|pair| &pair[pair.len() - self.value_bytes()..])
    }

    /// Whether the newest version has the row's content. An out-of-line value has only a length.
    pub(crate) fn matches(&self, row: &RowView<'_>) -> bool {
        (self.create, self.version, self.lease()) == (row.create, row.version, row.lease)
            && self.value_bytes() == row.value.len()
            && self.value().is_none_or(|value| value == row.value)
    }

    fn loaded_value(&self) -> &[u8] {
        self.value().expect("record invariant 3")
    }

    pub(crate) fn lease(&self) -> i64 {
        self.cold.lease()
    }

    pub(crate) fn content(&self) -> Content {
        let pair = self.pair.loaded().expect("record invariant 3");
        Content {
            create: self.create,
            version: self.version,
            value: pair.slice(pair.len() - self.value_bytes()..),
            lease: self.lease(),
        }
    }

    /// The content that the next version will supersede, without its value if that is out of line.
    pub(crate) fn superseded(&self) -> Content {
        if !self.is_out_of_line() {
            return self.content();
        }
        let KeyIndex { create, version, .. } = *self;
        Content { create, version, value: Bytes::new(), lease: self.lease() }
    }

    /// Adds a version with an inline value.
    pub(crate) fn overwrite(&mut self, version_id: VersionId, row: &RowView<'_>) {
        self.supersede(version_id);
        self.replace(version_id, row);
    }

    /// Like [`KeyIndex::overwrite`], but keeps only the value's length.
    pub(crate) fn overwrite_out_of_line(&mut self, version_id: VersionId, row: &RowView<'_>) {
        self.supersede(version_id);
        if !self.is_out_of_line() {
            self.pair = Pair::Key(row.key.into());
        }
        self.set_fields(version_id, row, row.value.len());
    }

    /// Like [`KeyIndex::overwrite`], and returns the superseded content.
    #[cfg(test)]
    pub(crate) fn push(&mut self, version_id: VersionId, row: &RowView<'_>) -> Content {
        let before = self.superseded();
        self.overwrite(version_id, row);
        before
    }

    fn supersede(&mut self, by: VersionId) {
        let newest = self.newest();
        assert!(newest.revision < by.revision, "record invariant 1");
        self.cold.push(newest);
    }

    /// Adds a tombstone. Returns the [superseded](KeyIndex::superseded) content.
    pub(crate) fn delete(&mut self, version_id: VersionId) -> Content {
        let key = Bytes::copy_from_slice(self.key());
        let before = self.superseded();
        self.supersede(version_id);
        self.set_fields(version_id, &RowView::default(), 0);
        self.pair = Pair::Inline(key);
        before
    }

    /// Appends the versions of `later`, all of which must be newer.
    pub(crate) fn append(&mut self, mut later: KeyIndex) {
        let newest = self.newest();
        let first = later.version_ids().next().expect("record: there is a newest version");
        assert!(newest.revision < first.revision, "record invariant 1");
        let of_later = std::mem::take(&mut later.cold);
        let mut cold = std::mem::take(&mut self.cold);
        cold.push(newest);
        of_later.version_ids().for_each(|version_id| cold.push(version_id));
        cold.set_lease(of_later.lease());
        *self = KeyIndex { cold, ..later };
    }

    /// Sets the newest version. Reuses the buffer if its length fits and no reader shares it.
    fn replace(&mut self, version_id: VersionId, row: &RowView<'_>) {
        self.set_fields(version_id, row, row.value.len());
        let old = match std::mem::take(&mut self.pair) {
            Pair::Inline(pair) => pair.try_into_mut().ok(),
            Pair::Key(_) => None,
        };
        self.pair = Pair::Inline(match old {
            Some(mut unshared) if unshared.len() == row.key.len() + row.value.len() => {
                unshared[row.key.len()..].copy_from_slice(row.value);
                unshared.freeze()
            }
            _ => [row.key, row.value].concat().into(),
        });
    }

    fn set_fields(&mut self, version_id: VersionId, row: &RowView<'_>, value_bytes: usize) {
        let bare = row.create == 0 && row.version == 0 && row.lease == 0;
        assert!(!version_id.tombstone || (bare && value_bytes == 0), "record invariant 2");
        self.main = version_id.revision.main;
        self.sub = pack_sub(version_id);
        self.create = row.create;
        self.version = row.version;
        self.value_bytes = u32::try_from(value_bytes).expect("a value is shorter than a request");
        self.cold.set_lease(row.lease);
    }

    /// The key's version after the change `revision`; `None` if the key did not exist then.
    pub(crate) fn find(&self, revision: Revision) -> Option<Found<'_>> {
        if self.newest().revision <= revision {
            let found =
                if self.is_out_of_line() { Found::OutOfLine(self) } else { Found::Newest(self) };
            return self.is_live().then_some(found);
        }
        let version_id = self.cold.at(revision)?;
        (!version_id.tombstone).then_some(Found::Older(version_id.revision))
    }

    /// All versions, the oldest first.
    pub(crate) fn version_ids(&self) -> impl DoubleEndedIterator<Item = VersionId> + '_ {
        self.cold.version_ids().chain(std::iter::once(self.newest()))
    }

    /// The number of versions before the newest.
    pub(crate) fn older_versions(&self) -> usize {
        self.cold.count()
    }

    /// The version at or before `revision` that a compaction keeps: the newest one, but a deletion
    /// only if it is exactly at `revision`.
    pub(crate) fn kept(&self, revision: i64) -> Option<VersionId> {
        let version_id = self
            .version_ids()
            .take_while(|version_id| version_id.revision.main <= revision)
            .last()?;
        (!version_id.tombstone || version_id.revision.main == revision).then_some(version_id)
    }

    /// Removes the versions that a compaction at `revision` does not keep: the oldest first, and at
    /// most `versions_max`. Appends their IDs to `removed`, and returns what is left of the key.
    ///
    /// A version exactly at `revision` stays even if its own transaction replaced it, because a
    /// watcher may start at this revision and must receive it.
    pub(crate) fn compact(
        &mut self,
        revision: i64,
        versions_max: usize,
        removed: &mut Vec<VersionId>,
    ) -> Remainder {
        if self.is_live() && self.cold.version_ids().next().is_none() {
            return Remainder::Some;
        }
        let kept = self.kept(revision);
        let is_removed =
            |version_id: VersionId| version_id.revision.main < revision && Some(version_id) != kept;
        let before = removed.len();
        removed.extend(
            self.cold
                .version_ids()
                .take_while(|version_id| is_removed(*version_id))
                .take(versions_max),
        );
        let forgotten = removed.len() - before;
        if forgotten == versions_max
            && is_removed(self.cold.version_ids().nth(forgotten).unwrap_or(self.newest()))
        {
            self.cold.forget(forgotten);
            return Remainder::More;
        }
        if is_removed(self.newest()) {
            removed.push(self.newest());
            return Remainder::Nothing;
        }
        self.cold.forget(forgotten);
        Remainder::Some
    }

    pub(crate) fn row(&self) -> RowView<'_> {
        let version_id = self.newest();
        row_view(
            self.key(),
            version_id,
            self.create,
            self.version,
            self.loaded_value(),
            self.lease(),
        )
    }

    pub(crate) fn key_value(&self) -> KeyValue {
        self.content().key_value(self.shared_key(), self.main)
    }

    pub(crate) fn key_without_value(&self) -> KeyValue {
        let KeyIndex { create, version, .. } = *self;
        let content = Content { create, version, value: Bytes::new(), lease: self.lease() };
        content.key_value(self.shared_key(), self.main)
    }

    /// The key without a copy. The result keeps the newest value in memory, so copy it to keep it
    /// long.
    pub(crate) fn shared_key(&self) -> Bytes {
        match self.pair.loaded() {
            Some(pair) => pair.slice(..pair.len() - self.value_bytes()),
            None => Bytes::copy_from_slice(self.key()),
        }
    }
}

/// What a step of a compaction leaves of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Remainder {
    /// At least one version, and none that must be removed.
    Some,
    /// More versions remain to be removed.
    More,
    /// No version, so the key must leave the index.
    Nothing,
}

impl Content {
    pub(crate) fn row<'a>(&'a self, key: &'a [u8], version_id: VersionId) -> RowView<'a> {
        row_view(key, version_id, self.create, self.version, &self.value, self.lease)
    }

    pub(crate) fn key_value(self, key: Bytes, main: i64) -> KeyValue {
        KeyValue {
            key,
            create_revision: self.create,
            mod_revision: main,
            version: self.version,
            value: self.value,
            lease: self.lease,
        }
    }
}

/// The message of a deletion contains only the key, as in etcd.
fn row_view<'a>(
    key: &'a [u8],
    version_id: VersionId,
    create: i64,
    version: i64,
    value: &'a [u8],
    lease: i64,
) -> RowView<'a> {
    let main = if version_id.tombstone { 0 } else { version_id.revision.main };
    RowView { key, create, main, version, value, lease }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_may_change_between_inline_and_out_of_line() {
        assert_eq!(size_of::<Pair>(), size_of::<Bytes>(), "the second form costs no memory");
        let row = |value| RowView { key: b"key", value, version: 1, ..RowView::default() };
        let mut record = KeyIndex::new(unpack(2, 0), &row(b"first"));
        record.overwrite_out_of_line(unpack(3, 0), &row(b"second"));
        assert_eq!((record.key(), record.value(), record.value_bytes()), (&b"key"[..], None, 6));
        let place = record.key().as_ptr();
        record.overwrite_out_of_line(unpack(4, 0), &row(b"the third"));
        assert_eq!((record.key().as_ptr(), record.value_bytes()), (place, 9));
        record.overwrite(unpack(5, 0), &row(b"last"));
        assert_eq!((record.key(), record.value()), (&b"key"[..], Some(&b"last"[..])));
    }
}
