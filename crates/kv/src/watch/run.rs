//! Events that a watcher has wanted, encoded once for all watchers.
//!
//! Each is a complete `events` field of etcd's `WatchResponse`, so a response only adds a header.
//! Events are encoded in small rounds of two steps, so that no disk is read while the store is
//! locked. Step one takes the rows that are in memory. Step two reads the others from the value
//! log, and needs a snapshot of the engine only for rows whose pointers are not cached.
//!
//! Invariants:
//! 1. The events of a run follow each other in the history, without a gap.
//! 2. An event has no previous value if it creates its key or if that value is compacted.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::event_log::Absent;
use super::part::Part;
use super::watchable::WatchableStore;
use crate::data::row::{
    ROW_CRC_BYTES, Revision, RowView, decode_message, put_varint, varint_bytes,
};
use crate::engine::value_log::{DiskAccess, StoredRow};
use crate::engine::{EngineError, FoundRow, Snapshot};
use crate::index::key_index::{Content, Found, VersionId};
use crate::store::Store;
use crate::store::history::Lookup;

/// The most events in a round. Finding them holds the store's lock for some tens of microseconds.
pub(super) const ROUND_EVENTS: usize = 64;

/// A round ends with the event that brings it to this size. That also bounds a run, which stays in
/// memory for as long as any slice of it waits for a client.
const ROUND_BYTES: usize = 128 << 10;

/// The protobuf tag of `WatchResponse.events`.
const EVENTS_TAG: u8 = 11 << 3 | 2;
/// The field `Event.type` with the value `DELETE`. A put omits the field.
const TYPE_DELETE: [u8; 2] = [1 << 3, 1];
/// The protobuf tag of `Event.kv`.
const KV_TAG: u8 = 2 << 3 | 2;
/// The protobuf tag of `Event.prev_kv`.
const PREV_KV_TAG: u8 = 3 << 3 | 2;

/// Whether an event includes the previous value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Form {
    Plain,
    WithPrevKv,
}

/// An event that a watcher needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Wanted {
    /// The position in its part.
    pub(super) at: usize,
    pub(super) form: Form,
}

/// Consecutive events of one form.
pub(super) struct Run {
    form: Form,
    /// For each event, its change and the offset in `bytes` at which it ends.
    events: Vec<(Revision, usize)>,
    bytes: Bytes,
}

impl std::fmt::Debug for Run {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Run").field("events", &self.len()).finish_non_exhaustive()
    }
}

impl Run {
    /// Encodes one round: the first of `wanted`, and as many of the following as are cheap. The
    /// first run begins with the first event.
    pub(super) fn encode(
        watchable: &WatchableStore,
        part: &Part,
        wanted: &[Wanted],
        access: DiskAccess,
    ) -> Result<Vec<Run>, Absent> {
        let failed = |error| Absent::Error(watchable.lock.fail(error));
        let mut round = Round::default();
        let snapshot = {
            let store = watchable.lock.read();
            if watchable.registry.generation() != part.generation() {
                return Err(Absent::Replaced);
            }
            round.plan(&store, part, wanted, access)?;
            let needs_table =
                round.events.iter().any(|event| round.unlocated(event).next().is_some());
            needs_table.then(|| store.history().snapshot())
        };
        if let Some(snapshot) = snapshot {
            snapshot.and_then(|snapshot| round.search(snapshot.as_ref())).map_err(failed)?;
        }
        match round.read_value_log(access) {
            Err(_) if access == DiskAccess::Forbidden => round.end_before_disk()?,
            read => read.map_err(failed)?,
        }
        let follows = |a: &Planned, b: &Planned| {
            b.wanted == Wanted { at: a.wanted.at + 1, form: a.wanted.form }
        };
        let runs = round.events.chunk_by(follows).map(|events| round.encode(events));
        runs.collect::<Result<_, _>>().map_err(failed)
    }

    /// Orders the runs in a cache.
    pub(super) fn key(&self) -> (Form, Revision) {
        (self.form, self.events[0].0)
    }

    /// The index of an event of `part`, if the run has it.
    pub(super) fn find(&self, part: &Part, wanted: Wanted) -> Option<usize> {
        let change = part.version_id(wanted.at).revision;
        let index = self.events.binary_search_by_key(&change, |(change, _)| *change).ok();
        index.filter(|_| self.form == wanted.form)
    }

    pub(super) fn len(&self) -> usize {
        self.events.len()
    }

    pub(super) fn revision(&self, index: usize) -> i64 {
        self.events[index].0.main
    }

    /// All the encoded events.
    pub(super) fn buffer(&self) -> &Bytes {
        &self.bytes
    }

    /// Where some events are in the [buffer](Run::buffer).
    pub(super) fn byte_range(&self, events: Range<usize>) -> Range<usize> {
        self.start(events.start)..self.start(events.end)
    }

    /// A run of only these events, which does not keep the others in memory.
    pub(super) fn copy_of(&self, events: Range<usize>) -> Run {
        let range = self.byte_range(events.clone());
        let events = self.events[events].iter().map(|(change, end)| (*change, end - range.start));
        let events = events.collect();
        Run { form: self.form, events, bytes: Bytes::copy_from_slice(&self.bytes[range]) }
    }

    pub(super) fn byte_length(&self, events: Range<usize>) -> usize {
        self.start(events.end) - self.start(events.start)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Run>() + size_of_val(&*self.events) + self.bytes.len()
    }

    fn start(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |before| self.events[before].1)
    }
}

/// Events whose rows are being collected.
#[derive(Default)]
struct Round {
    events: Vec<Planned>,
    /// The messages of the rows that step one has found.
    copied: Vec<u8>,
    /// The rows that step two must read from the value log.
    located: BTreeMap<Revision, StoredRow>,
    /// The messages of the rows that step two has read.
    read: BTreeMap<Revision, Bytes>,
}

struct Planned {
    wanted: Wanted,
    version_id: VersionId,
    kv: Source,
    prev_kv: Option<Source>,
}

/// Where the message of a row is.
enum Source {
    /// In [`Round::copied`].
    Copied(Range<usize>),
    /// A large row, which is shared with its batch so that it is not copied under the lock.
    Shared(Bytes),
    Disk(Revision),
}

impl Planned {
    fn on_disk(&self) -> impl Iterator<Item = Revision> {
        std::iter::once(&self.kv).chain(&self.prev_kv).filter_map(|source| match source {
            Source::Copied(_) | Source::Shared(_) => None,
            Source::Disk(revision) => Some(*revision),
        })
    }
}

impl Round {
    /// Step one. It fails only for the first event. A later one just ends the round.
    fn plan(
        &mut self,
        store: &Store,
        part: &Part,
        wanted: &[Wanted],
        access: DiskAccess,
    ) -> Result<(), Absent> {
        let mut uncopied_bytes = 0;
        for &wanted in wanted {
            let event = match self.plan_event(store, part, wanted, access) {
                Ok(event) => event,
                Err(absent) if self.events.is_empty() => return Err(absent),
                Err(_) => break,
            };
            if !matches!(event.kv, Source::Copied(_)) {
                uncopied_bytes += part.row_bytes(wanted.at);
            }
            self.events.push(event);
            if self.copied.len() + uncopied_bytes >= ROUND_BYTES {
                break;
            }
        }
        Ok(())
    }

    fn plan_event(
        &mut self,
        store: &Store,
        part: &Part,
        wanted: Wanted,
        access: DiskAccess,
    ) -> Result<Planned, Absent> {
        let (version_id, key) = (part.version_id(wanted.at), part.key(wanted.at));
        let kv = self.find_kv(store, key, version_id)?;
        let prev_kv = match wanted.form {
            Form::Plain => None,
            Form::WithPrevKv => self.find_prev_kv(store, key, version_id.revision),
        };
        let event = Planned { wanted, version_id, kv, prev_kv };
        if self.unlocated(&event).next().is_some() {
            access.require()?;
        }
        Ok(event)
    }

    fn find_kv(&mut self, store: &Store, key: &[u8], id: VersionId) -> Result<Source, Absent> {
        let change = id.revision;
        if id.tombstone {
            // A deletion's row lacks the revision, which the event needs.
            return Ok(self.copy(RowView { key, main: change.main, ..RowView::default() }));
        }
        let batch = store.closed_batch(change.main);
        if let Some(sealed) = batch.and_then(|batch| batch.large_row(change)) {
            return Ok(Source::Shared(sealed.slice(..sealed.len() - ROW_CRC_BYTES)));
        }
        if let Some(row) = batch.and_then(|batch| batch.whole_row(change)) {
            return Ok(self.copy(row));
        }
        if change.main < store.compact_revision() {
            return Err(Absent::Compacted(store.compact_revision()));
        }
        Ok(match store.keys().get(key) {
            Some(record) if record.newest() == id && !record.is_out_of_line() => {
                self.copy(record.row())
            }
            _ => self.look_up(store, key, change),
        })
    }

    /// As in etcd, the previous value is the one before the whole revision.
    fn find_prev_kv(&mut self, store: &Store, key: &[u8], change: Revision) -> Option<Source> {
        if let Some(kept) =
            store.closed_batch(change.main).and_then(|batch| batch.replaced_by(change))
        {
            return Some(self.copy_content(key, kept.revision, &kept.content));
        }
        // Invariant 2.
        if change.main <= store.compact_revision() {
            return None;
        }
        Some(match store.keys().get(key)?.find(Revision::end_of(change.main - 1))? {
            Found::Newest(record) => self.copy(record.row()),
            Found::OutOfLine(record) => self.look_up(store, key, record.newest().revision),
            Found::Older(revision) => self.look_up(store, key, revision),
        })
    }

    fn look_up(&mut self, store: &Store, key: &[u8], revision: Revision) -> Source {
        match store.lookup(revision) {
            Lookup::Here(content) => self.copy_content(key, revision.main, &content),
            Lookup::Engine => {
                self.located.extend(store.history().locate(revision).map(|row| (revision, row)));
                Source::Disk(revision)
            }
        }
    }

    fn copy_content(&mut self, key: &[u8], main: i64, content: &Content) -> Source {
        let version_id = VersionId { revision: Revision { main, sub: 0 }, tombstone: false };
        self.copy(content.row(key, version_id))
    }

    fn copy(&mut self, row: RowView<'_>) -> Source {
        let start = self.copied.len();
        row.encode(&mut self.copied);
        Source::Copied(start..self.copied.len())
    }

    /// The rows of an event that only the engine's table can find.
    fn unlocated(&self, event: &Planned) -> impl Iterator<Item = Revision> {
        event.on_disk().filter(|revision| !self.located.contains_key(revision))
    }

    /// Looks those rows up.
    fn search(&mut self, snapshot: &dyn Snapshot) -> Result<(), EngineError> {
        let revisions: Vec<_> =
            self.events.iter().flat_map(|event| self.unlocated(event)).collect();
        let found = snapshot.find(&mut revisions.iter().copied())?;
        for (revision, row) in revisions.into_iter().zip(found) {
            match row {
                FoundRow::Message(message) => _ = self.read.insert(revision, message.into()),
                FoundRow::Stored(row, _) => _ = self.located.insert(revision, row),
            }
        }
        Ok(())
    }

    /// Keeps the first events that need no read. Fails if there are none.
    fn end_before_disk(&mut self) -> Result<(), Absent> {
        let count = self.events.iter().take_while(|event| event.on_disk().next().is_none()).count();
        self.events.truncate(count);
        if count == 0 { Err(Absent::NeedsRead) } else { Ok(()) }
    }

    /// Takes the rows that the round reads. Previous values may be far larger than step one has
    /// counted, so the round may end early.
    fn take_located(&mut self) -> BTreeMap<Revision, StoredRow> {
        let (mut rows, mut bytes, mut count) = (BTreeMap::new(), 0, 0);
        while count < self.events.len() && bytes < ROUND_BYTES {
            for revision in self.events[count].on_disk() {
                rows.extend(self.located.remove_entry(&revision));
                bytes += rows.get(&revision).map_or(0, StoredRow::message_bytes);
            }
            count += 1;
        }
        self.events.truncate(count);
        rows
    }

    /// Step two. Adjacent rows take one read. If it may wait, the others are announced to the disk
    /// first, so that it can work on them side by side.
    fn read_value_log(&mut self, access: DiskAccess) -> Result<(), EngineError> {
        if self.located.is_empty() {
            return Ok(());
        }
        let rows = self.take_located();
        let (mut places, mut bytes) = (Vec::<(&StoredRow, usize)>::new(), 0);
        for row in rows.values() {
            let is_apart = places.last().is_some_and(|(earlier, _)| !row.follows(earlier));
            if is_apart && access == DiskAccess::Allowed {
                row.read_ahead();
            }
            places.push((row, bytes));
            bytes += row.message_bytes();
        }
        let mut buffer = Vec::with_capacity(bytes + ROW_CRC_BYTES);
        buffer.resize(bytes, 0);
        StoredRow::read_messages(&mut places, &mut buffer, access)?;
        let mut buffer = Bytes::from(buffer);
        for (revision, row) in rows {
            self.read.insert(revision, buffer.split_to(row.message_bytes()));
        }
        Ok(())
    }

    fn encode(&self, planned: &[Planned]) -> Result<Run, EngineError> {
        let fields: Vec<_> =
            planned.iter().map(|change| self.fields(change)).collect::<Result<_, _>>()?;
        let length = fields.iter().map(|fields| field_bytes(fields.bytes())).sum();
        let (mut bytes, mut events) =
            (Vec::with_capacity(length), Vec::with_capacity(fields.len()));
        for (event, fields) in planned.iter().zip(fields) {
            bytes.push(EVENTS_TAG);
            put_varint(&mut bytes, fields.bytes() as u64);
            bytes.extend_from_slice(fields.kind);
            put_field(&mut bytes, KV_TAG, fields.kv);
            if let Some(prev_kv) = fields.prev_kv {
                put_field(&mut bytes, PREV_KV_TAG, prev_kv);
            }
            events.push((event.version_id.revision, bytes.len()));
        }
        Ok(Run { form: planned[0].wanted.form, events, bytes: bytes.into() })
    }

    fn fields<'a>(&'a self, event: &'a Planned) -> Result<Fields<'a>, EngineError> {
        let message = |source: &'a Source| match source {
            Source::Copied(range) => &self.copied[range.clone()],
            Source::Shared(message) => &message[..],
            Source::Disk(revision) => &self.read[revision][..],
        };
        let VersionId { revision, tombstone } = event.version_id;
        let (kv, mut prev_kv) = (message(&event.kv), event.prev_kv.as_ref().map(message));
        // A transaction may delete a key and create it again (invariant 2).
        if prev_kv.is_some() {
            let row =
                decode_message(kv).map_err(|error| EngineError::corrupted(revision, error))?;
            prev_kv = prev_kv.filter(|_| row.create != revision.main);
        }
        Ok(Fields { kind: if tombstone { &TYPE_DELETE } else { &[] }, kv, prev_kv })
    }
}

/// The fields of etcd's `Event`.
struct Fields<'a> {
    /// The whole field, with its tag.
    kind: &'static [u8],
    kv: &'a [u8],
    prev_kv: Option<&'a [u8]>,
}

impl Fields<'_> {
    fn bytes(&self) -> usize {
        let prev_kv = self.prev_kv.map_or(0, |prev_kv| field_bytes(prev_kv.len()));
        self.kind.len() + field_bytes(self.kv.len()) + prev_kv
    }
}

fn field_bytes(length: usize) -> usize {
    1 + varint_bytes(length as u64) + length
}

fn put_field(bytes: &mut Vec<u8>, tag: u8, message: &[u8]) {
    bytes.push(tag);
    put_varint(bytes, message.len() as u64);
    bytes.extend_from_slice(message);
}
