//! One key and its versions in memory.
//!
//! The newest value shares one allocation with the key. Older versions keep only their ID.
//!
//! Invariants:
//! 1. Revisions ascend from the oldest to the newest.
//! 2. A tombstone has neither value nor version, create revision or lease.
//! 3. An evicted value is never taken from here.

use bytes::{Buf, Bytes};

use super::cold_fields::ColdFields;
use crate::data::api::KeyValue;
use crate::data::row::{Revision, RowView, SUB_END};

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Content {
    pub(crate) create: i64,
    pub(crate) version: i64,
    pub(crate) value: Bytes,
    pub(crate) lease: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct VersionId {
    pub(crate) revision: Revision,
    pub(crate) tombstone: bool,
}

/// A key has at most 1 GiB, so this bit is free.
const EVICTED: u32 = 1 << 31;

#[derive(Debug, Default)]
pub(crate) struct KeyIndex {
    main: i64,
    create: i64,
    version: i64,
    /// The key, then the newest value or, if evicted, its length.
    pair: Bytes,
    /// The key's length, and the bit [`EVICTED`].
    key_bytes: u32,
    /// The sub-revision and the tombstone bit.
    sub: u32,
    cold: ColdFields,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Found<'a> {
    Newest(&'a KeyIndex),
    Evicted(&'a KeyIndex),
    Older(Revision),
}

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
        &self.pair[..(self.key_bytes & !EVICTED) as usize]
    }

    pub(crate) fn evicted(
        version_id: VersionId,
        row: &RowView<'_>,
        value_bytes: usize,
    ) -> KeyIndex {
        let length = length_bytes(value_bytes);
        let mut record = KeyIndex::new(version_id, &RowView { value: &length, ..*row });
        record.key_bytes |= EVICTED;
        record
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.key_bytes & EVICTED != 0
    }

    pub(crate) fn evict(&mut self) {
        let length = length_bytes(self.loaded_value().len());
        self.pair = [self.key(), &length].concat().into();
        self.key_bytes |= EVICTED;
    }

    pub(crate) fn load(&mut self, value: &[u8]) {
        assert!(self.is_evicted() && self.value_bytes() == value.len(), "record: another value");
        self.pair = [self.key(), value].concat().into();
        self.key_bytes &= !EVICTED;
    }

    pub(crate) fn value_bytes(&self) -> usize {
        let evicted = || self.pair.last_chunk().map_or(0, |length| u32::from_le_bytes(*length));
        self.value().map_or_else(|| evicted() as usize, <[u8]>::len)
    }

    pub(crate) fn newest(&self) -> VersionId {
        unpack(self.main, self.sub)
    }

    pub(crate) fn is_live(&self) -> bool {
        self.sub & SUB_END == 0
    }

    pub(crate) fn create(&self) -> i64 {
        self.create
    }

    pub(crate) fn version(&self) -> i64 {
        self.version
    }

    pub(crate) fn value(&self) -> Option<&[u8]> {
        (!self.is_evicted()).then(|| &self.pair[self.key_bytes as usize..])
    }

    fn loaded_value(&self) -> &[u8] {
        self.value().expect("record invariant 3")
    }

    pub(crate) fn lease(&self) -> i64 {
        self.cold.lease()
    }

    pub(crate) fn content(&self) -> Content {
        assert!(!self.is_evicted(), "record invariant 3");
        Content {
            create: self.create,
            version: self.version,
            value: self.pair.slice(self.key_bytes as usize..),
            lease: self.lease(),
        }
    }

    /// Returns the superseded content, without an evicted value.
    pub(crate) fn push(&mut self, version_id: VersionId, row: &RowView<'_>) -> Content {
        let (create, version, lease) = (self.create, self.version, self.lease());
        let mut value = std::mem::take(&mut self.pair);
        value.advance(if self.is_evicted() { value.len() } else { self.key_bytes as usize });
        self.overwrite(version_id, row);
        Content { create, version, value, lease }
    }

    pub(crate) fn overwrite(&mut self, version_id: VersionId, row: &RowView<'_>) {
        let newest = self.newest();
        assert!(newest.revision < version_id.revision, "record invariant 1");
        self.cold.push(newest);
        self.replace(version_id, row);
    }

    /// Like [`KeyIndex::overwrite`], but keeps only the value's length.
    pub(crate) fn overwrite_evicted(&mut self, version_id: VersionId, row: &RowView<'_>) {
        self.overwrite(version_id, &RowView { value: &length_bytes(row.value.len()), ..*row });
        self.key_bytes |= EVICTED;
    }

    pub(crate) fn delete(&mut self, version_id: VersionId) -> Content {
        let key = Bytes::copy_from_slice(self.key());
        self.push(version_id, &RowView { key: &key, ..RowView::default() })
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

    fn replace(&mut self, version_id: VersionId, row: &RowView<'_>) {
        let bare = row.create == 0 && row.version == 0 && row.lease == 0;
        assert!(!version_id.tombstone || (bare && row.value.is_empty()), "record invariant 2");
        self.main = version_id.revision.main;
        self.sub = pack_sub(version_id);
        self.create = row.create;
        self.version = row.version;
        self.pair = match std::mem::take(&mut self.pair).try_into_mut() {
            Ok(mut unshared) if unshared.len() == row.key.len() + row.value.len() => {
                unshared[row.key.len()..].copy_from_slice(row.value);
                unshared.freeze()
            }
            _ => [row.key, row.value].concat().into(),
        };
        self.key_bytes =
            i32::try_from(row.key.len()).expect("a key is shorter than a request").cast_unsigned();
        self.cold.set_lease(row.lease);
    }

    pub(crate) fn find(&self, revision: i64) -> Option<Found<'_>> {
        if self.main <= revision {
            let found = if self.is_evicted() { Found::Evicted(self) } else { Found::Newest(self) };
            return self.is_live().then_some(found);
        }
        let version_id = self.cold.at(revision)?;
        (!version_id.tombstone).then_some(Found::Older(version_id.revision))
    }

    pub(crate) fn version_ids(&self) -> impl Iterator<Item = VersionId> + '_ {
        self.cold.version_ids().chain(std::iter::once(self.newest()))
    }

    /// The version at or before `revision` that a compaction keeps.
    pub(crate) fn kept(&self, revision: i64) -> Option<VersionId> {
        let version_id = self
            .version_ids()
            .take_while(|version_id| version_id.revision.main <= revision)
            .last()?;
        (!version_id.tombstone || version_id.revision.main == revision).then_some(version_id)
    }

    /// A version exactly at `revision` stays even if its own transaction replaced it: a watcher may
    /// start there.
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
        let goes =
            |version_id: VersionId| version_id.revision.main < revision && Some(version_id) != kept;
        let before = removed.len();
        removed.extend(
            self.cold.version_ids().take_while(|version_id| goes(*version_id)).take(versions_max),
        );
        let forgotten = removed.len() - before;
        if forgotten == versions_max
            && goes(self.cold.version_ids().nth(forgotten).unwrap_or(self.newest()))
        {
            self.cold.forget(forgotten);
            return Remainder::More;
        }
        if goes(self.newest()) {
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

    /// The result pins the newest value in memory.
    pub(crate) fn shared_key(&self) -> Bytes {
        match self.is_evicted() {
            // Sharing allocates a counter, which would stay with every key that was ever listed.
            true => Bytes::copy_from_slice(self.key()),
            false => self.pair.slice(..self.key_bytes as usize),
        }
    }
}

fn length_bytes(length: usize) -> [u8; 4] {
    u32::try_from(length).expect("a value is shorter than a request").to_le_bytes()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Remainder {
    Some,
    /// More versions remain to be removed.
    More,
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
