//! Events, encoded once for all watchers.
//!
//! Each is a complete `events` field of etcd's `WatchResponse`, so a response only adds a header.
//!
//! Invariants:
//! 1. Events ascend by revision, and all events of the covered revisions are present.
//! 2. An event has no previous value if it creates its key or if that value is compacted.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;

use super::event_log::EngineAccess;
use super::watchable::WatchableStore;
use crate::data::api::KvError;
use crate::data::row::{
    ROW_CRC_BYTES, Revision, RowError, RowView, decode_message, put_varint, varint_bytes,
};
use crate::engine::{EngineError, Snapshot};
use crate::index::key_index::{Content, Found, VersionId};
use crate::store::effects::{Batch, Replaced};
use crate::store::history::Lookup;
use crate::store::range::fetch_all;

/// The protobuf tag of `WatchResponse.events`.
const EVENTS_TAG: u8 = 11 << 3 | 2;
/// The field `Event.type` with the value `DELETE`. A put omits the field.
const TYPE_DELETE: [u8; 2] = [1 << 3, 1];
/// The protobuf tag of `Event.kv`.
const KV_TAG: u8 = 2 << 3 | 2;
/// The protobuf tag of `Event.prev_kv`.
const PREV_KV_TAG: u8 = 3 << 3 | 2;

/// The most that the tags, lengths and numbers of a previous value take.
const FRAMING_BYTES: usize = 64;

/// What happened to a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EventKind {
    /// It was written.
    Put,
    /// It was deleted.
    Delete,
}

/// The events of some revisions.
pub struct Events {
    first: i64,
    last: i64,
    entries: Vec<Entry>,
    /// The encoded events without previous values, one after the other.
    bytes: Bytes,
    /// The previous values that the batches kept. The others are looked up when they are needed.
    replaced: Vec<Replaced>,
    replaced_bytes: usize,
    /// The same events with their previous values, encoded when a watcher first wants them.
    with_prev_kv: OnceLock<WithPrevKv>,
}

/// Where an event lies in the encoded bytes, and what watchers filter it by.
struct Entry {
    revision: i64,
    /// The offset of the event's own message, after its tag and length.
    body: usize,
    key: Range<usize>,
    end: usize,
    kind: EventKind,
    /// Whether the key existed before.
    replaces: bool,
}

/// Events with their previous values, and the offset at which each ends.
struct WithPrevKv {
    bytes: Bytes,
    ends: Vec<usize>,
}

/// Encodes rows as [`Events`].
#[derive(Default)]
pub(super) struct Builder {
    entries: Vec<Entry>,
    bytes: Vec<u8>,
    replaced: Vec<Replaced>,
    replaced_bytes: usize,
}

impl Builder {
    pub(super) fn bytes(&self) -> usize {
        self.bytes.len() + self.replaced_bytes
    }

    pub(super) fn last(&self) -> Option<i64> {
        self.entries.last().map(|entry| entry.revision)
    }

    /// Adds the events after the revision `after`. The batch must have no copies.
    pub(super) fn batch(&mut self, batch: &Batch, after: i64) {
        self.read_batch(batch, after, None).expect("events: only copies need the engine");
    }

    /// Like [`Builder::batch`], but reads the values of copies from `snapshot`.
    pub(super) fn read_batch(
        &mut self,
        batch: &Batch,
        after: i64,
        snapshot: Option<&dyn Snapshot>,
    ) -> Result<(), EngineError> {
        let (start, offset) = (batch.position_after(after), self.entries.len());
        for at in start..batch.len() {
            let sealed = batch.row(at).1.read(snapshot)?;
            self.row(batch.version_id(at), &sealed[..sealed.len() - ROW_CRC_BYTES])
                .expect("effects: a row is what it was encoded as");
        }
        for kept in batch.replaced().iter().filter(|kept| start <= kept.at) {
            self.replaced_bytes += kept.content.value.len() + size_of::<Replaced>();
            self.replaced.push(Replaced { at: kept.at - start + offset, ..kept.clone() });
        }
        Ok(())
    }

    /// Adds the event of one row.
    pub(super) fn row(&mut self, version_id: VersionId, message: &[u8]) -> Result<(), RowError> {
        let row = decode_message(message)?;
        let revision = version_id.revision.main;
        assert!(self.last().is_none_or(|last| last <= revision), "events invariant 1");
        if version_id.tombstone {
            // A deletion's row lacks the revision, which the event needs.
            let kv = RowView { key: row.key, main: revision, ..RowView::default() };
            let length = kv.encoded_bytes();
            let body = self.begin(TYPE_DELETE.len() + field_bytes(length));
            self.bytes.extend_from_slice(&TYPE_DELETE);
            self.bytes.push(KV_TAG);
            put_varint(&mut self.bytes, length as u64);
            let key = self.key_place(row.key);
            kv.encode(&mut self.bytes);
            self.end(revision, body, key, EventKind::Delete, true);
        } else {
            let body = self.begin(field_bytes(message.len()));
            self.bytes.push(KV_TAG);
            put_varint(&mut self.bytes, message.len() as u64);
            let key = self.key_place(row.key);
            self.bytes.extend_from_slice(message);
            self.end(revision, body, key, EventKind::Put, row.create != revision);
        }
        Ok(())
    }

    fn begin(&mut self, body_bytes: usize) -> usize {
        self.bytes.push(EVENTS_TAG);
        put_varint(&mut self.bytes, body_bytes as u64);
        self.bytes.len()
    }

    /// Where the key will lie. It is the first field of the message that is added next.
    fn key_place(&self, key: &[u8]) -> Range<usize> {
        let start = self.bytes.len() + 1 + varint_bytes(key.len() as u64);
        start..start + key.len()
    }

    fn end(
        &mut self,
        revision: i64,
        body: usize,
        key: Range<usize>,
        kind: EventKind,
        replaces: bool,
    ) {
        let end = self.bytes.len();
        self.entries.push(Entry { revision, body, key, end, kind, replaces });
    }

    pub(super) fn finish(self, first: i64, last: i64) -> Events {
        assert!(
            first <= last && self.last().is_none_or(|newest| newest <= last),
            "events invariant 1"
        );
        let Builder { entries, mut bytes, mut replaced, replaced_bytes } = self;
        bytes.shrink_to_fit();
        replaced.shrink_to_fit();
        let (bytes, with_prev_kv) = (Bytes::from(bytes), OnceLock::new());
        Events { first, last, entries, bytes, replaced, replaced_bytes, with_prev_kv }
    }
}

impl Events {
    /// The first revision covered.
    #[must_use]
    pub fn first(&self) -> i64 {
        self.first
    }

    /// The last revision covered.
    #[must_use]
    pub fn last(&self) -> i64 {
        self.last
    }

    /// The number of events.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no events.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The position of the first event at or after a revision.
    #[must_use]
    pub fn position_of(&self, revision: i64) -> usize {
        self.entries.partition_point(|entry| entry.revision < revision)
    }

    /// The revision of the event at a position.
    #[must_use]
    pub fn revision(&self, at: usize) -> i64 {
        self.entries[at].revision
    }

    /// The key of the event at a position.
    #[must_use]
    pub fn key(&self, at: usize) -> &[u8] {
        &self.bytes[self.entries[at].key.clone()]
    }

    /// The kind of the event at a position.
    #[must_use]
    pub fn kind(&self, at: usize) -> EventKind {
        self.entries[at].kind
    }

    /// The memory that it holds, which rises with [`Events::load_prev_kvs`].
    pub(super) fn weight(&self) -> usize {
        let with_prev_kv = self
            .with_prev_kv
            .get()
            .map_or(0, |events| events.bytes.len() + size_of_val(&*events.ends));
        let entries = self.entries.capacity() * size_of::<Entry>();
        size_of::<Events>() + entries + self.bytes.len() + self.replaced_bytes + with_prev_kv
    }

    fn end(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |before| self.entries[before].end)
    }

    pub(super) fn bytes(&self, places: Range<usize>) -> Bytes {
        self.bytes.slice(self.end(places.start)..self.end(places.end))
    }

    pub(super) fn byte_length(&self, at: usize) -> usize {
        self.end(at + 1) - self.end(at)
    }

    /// The bytes of these events with their previous values. [`Events::load_prev_kvs`] must have
    /// succeeded.
    pub(super) fn bytes_with_prev_kv(&self, places: Range<usize>) -> Bytes {
        let events = self.with_prev_kv.get().expect("events: previous values are loaded first");
        events.bytes.slice(events.end(places.start)..events.end(places.end))
    }

    pub(super) fn byte_length_with_prev_kv(&self, at: usize) -> usize {
        let events = self.with_prev_kv.get().expect("events: previous values are loaded first");
        events.end(at + 1) - events.end(at)
    }

    /// Loads the previous values. Returns false if `access` forbids a necessary engine read.
    pub(super) fn load_prev_kvs(
        &self,
        watchable: &WatchableStore,
        access: EngineAccess,
    ) -> Result<bool, KvError> {
        if self.with_prev_kv.get().is_some() {
            return Ok(true);
        }
        let Some(replaced) = self.find_replaced(watchable, access)? else { return Ok(false) };
        // Another stream may have been faster, with the same result.
        let _ = self.with_prev_kv.set(self.with_replaced(replaced));
        watchable.events.recount(self.first);
        Ok(true)
    }

    /// Encodes the events again, with these previous values.
    fn with_replaced(&self, replaced: VecDeque<Replaced>) -> WithPrevKv {
        let (mut ends, mut replaced) = (Vec::with_capacity(self.len()), replaced);
        let added = |it: &Replaced| self.key(it.at).len() + it.content.value.len() + FRAMING_BYTES;
        let mut bytes =
            Vec::with_capacity(self.bytes.len() + replaced.iter().map(added).sum::<usize>());
        for (at, entry) in self.entries.iter().enumerate() {
            match replaced.front() {
                Some(before) if before.at == at => {
                    let Replaced { revision, content, .. } = before;
                    let version_id = VersionId {
                        revision: Revision { main: *revision, sub: 0 },
                        tombstone: false,
                    };
                    let row = content.row(self.key(at), version_id);
                    let (body, length) = (&self.bytes[entry.body..entry.end], row.encoded_bytes());
                    bytes.push(EVENTS_TAG);
                    put_varint(&mut bytes, (body.len() + field_bytes(length)) as u64);
                    bytes.extend_from_slice(body);
                    bytes.push(PREV_KV_TAG);
                    put_varint(&mut bytes, length as u64);
                    row.encode(&mut bytes);
                    replaced.pop_front();
                }
                _ => bytes.extend_from_slice(&self.bytes[self.end(at)..entry.end]),
            }
            ends.push(bytes.len());
        }
        WithPrevKv { bytes: Bytes::from(bytes), ends }
    }

    /// Finds the previous values: those that were kept, then the others in the store, and without
    /// its lock those in the engine. `None` if `access` forbids a necessary read of the engine.
    fn find_replaced(
        &self,
        watchable: &WatchableStore,
        access: EngineAccess,
    ) -> Result<Option<VecDeque<Replaced>>, KvError> {
        let mut kept = self.replaced.iter().peekable();
        let mut found = VecDeque::new();
        let (mut places, mut pending) = (Vec::new(), Vec::new());
        let mut snapshot: Option<Box<dyn Snapshot>> = None;
        {
            let store = watchable.lock.read();
            for (at, entry) in self.entries.iter().enumerate() {
                if kept.peek().is_some_and(|kept| kept.at == at) {
                    found.extend(kept.next().cloned());
                    continue;
                }
                // Invariant 2.
                if !entry.replaces || entry.revision <= store.compact_revision() {
                    continue;
                }
                let Some(record) = store.keys().get(self.key(at)) else { continue };
                let (revision, content) = match record.find(Revision::end_of(entry.revision - 1)) {
                    None => continue,
                    Some(Found::Newest(record)) => {
                        (record.newest().revision, Some(record.content()))
                    }
                    Some(Found::Evicted(record)) => (record.newest().revision, None),
                    Some(Found::Older(revision)) => (revision, None),
                };
                let content = match content.map_or_else(|| store.lookup(revision), Lookup::Here) {
                    Lookup::Here(content) => content,
                    Lookup::Engine if access == EngineAccess::None => return Ok(None),
                    Lookup::Engine => {
                        places.push(found.len());
                        pending.push(revision);
                        Content::default()
                    }
                };
                found.push_back(Replaced { at, revision: revision.main, content });
            }
            if !pending.is_empty() {
                let taken = store.history().snapshot();
                snapshot = Some(taken.map_err(|error| watchable.lock.fail(error))?);
            }
        }
        if let Some(snapshot) = snapshot {
            let contents: Result<Vec<_>, _> =
                fetch_all(snapshot.as_ref(), &pending).and_then(Iterator::collect);
            let contents = contents.map_err(|error| watchable.lock.fail(error))?;
            for (place, content) in places.into_iter().zip(contents) {
                found[place].content = content;
            }
        }
        Ok(Some(found))
    }
}

impl WithPrevKv {
    fn end(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |before| self.ends[before])
    }
}

fn field_bytes(length: usize) -> usize {
    1 + varint_bytes(length as u64) + length
}

impl std::fmt::Debug for Events {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Events({}..={}: {})", self.first, self.last, self.entries.len())
    }
}
