//! One slice of a `Range`, at any point of the history that is not compacted.
//!
//! A slice is read in two steps, so that no disk is read while the store is locked. Step one visits
//! the keys under the lock, and takes the values that are in memory. Step two gets the others from
//! the value log, and needs a snapshot of the engine only for rows whose pointers are not cached.
//! `machine/slices.rs` joins the slices to a whole range.

use std::sync::Arc;

use bytes::Bytes;

use super::Store;
use super::history::Lookup;
use super::value_cache::ValueCache;
use crate::data::api::{KeyValue, KvError, RangeRequest, SortOrder, SortTarget};
use crate::data::deferred::Pin;
use crate::data::interval::Interval;
use crate::data::row::{Revision, decode_message};
use crate::engine::value_log::{DiskAccess, StoredRow};
use crate::engine::{EngineError, FoundRow, Snapshot};
use crate::index::key_index::{Content, Found, KeyIndex, VersionId};

/// The most keys in a slice. Small, so that a slice does not delay heartbeats.
const SLICE_KEYS: usize = 512;

/// The most records that a slice visits. Deleted keys count, so a slice can end up empty.
const SLICE_RECORDS: usize = 4 * SLICE_KEYS;

/// A slice ends with the value that brings it to this size.
pub(crate) const SLICE_BYTES: usize = 512 << 10;

/// A slice after step one.
#[derive(Default)]
pub(crate) struct Slice {
    kvs: Vec<KeyValue>,
    /// Positions in `kvs` to fill from the value log, in ascending order.
    located: Vec<(usize, StoredValue)>,
    /// Positions in `kvs` to look up in the engine's table.
    pending: Vec<Pending>,
    snapshot: Option<Box<dyn Snapshot>>,
    /// The cache of the store that the snapshot belongs to.
    cache: Option<Arc<ValueCache>>,
    /// The first key after the slice; `None` at the end of the range.
    next: Option<Bytes>,
}

/// A version that step two must read.
#[derive(Clone, Copy)]
struct Pending {
    position: usize,
    revision: Revision,
    /// Only a key's newest version is offered to the cache.
    is_newest: bool,
}

/// A value that is still in the value log.
pub(crate) struct StoredValue {
    pub(crate) row: StoredRow,
    /// The cache to which it is offered once it is read.
    cache: Option<Arc<ValueCache>>,
}

impl StoredValue {
    /// Offers the row's message, which was read from the value log, to the cache.
    pub(crate) fn offer(&self, message: &[u8], access: DiskAccess) {
        if let Some(cache) = &self.cache
            && let Ok(row) = decode_message(message)
        {
            cache.offer(self.row.revision(), &row, access);
        }
    }
}

/// A slice after step two.
pub(crate) struct SliceRows<R> {
    /// The keys that pass the range's filters.
    pub(crate) rows: Vec<R>,
    /// The number of keys before filtering.
    pub(crate) count: usize,
    /// The first key after the slice; `None` at the end of the range.
    pub(crate) next: Option<Bytes>,
}

/// A key of a list, whose value may still be in the value log.
pub(crate) enum ListedRow {
    Loaded(KeyValue),
    Stored(StoredValue),
}

#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Forward,
    Backward,
}

/// Why a read failed: through the request, or through the engine.
#[derive(Debug)]
pub(crate) enum ReadError {
    Kv(KvError),
    Engine(EngineError),
}

impl Store {
    /// The value of a version that only the engine has, if its pointer is cached.
    pub(crate) fn locate(&self, revision: Revision, is_newest: bool) -> Option<StoredValue> {
        let row = self.history.locate(revision)?;
        Some(StoredValue { row, cache: is_newest.then(|| Arc::clone(&self.cache)) })
    }

    /// Checks that the state after the change `at` can be read.
    pub(crate) fn check_readable(&self, at: Revision, pin: Option<&Pin>) -> Result<(), KvError> {
        if at.main > self.revision {
            return Err(KvError::FutureRevision);
        }
        let is_compacted = at < Revision::end_of(self.compact_revision);
        if is_compacted && !pin.is_some_and(|pin| self.pins.protect(pin)) {
            return Err(KvError::Compacted);
        }
        Ok(())
    }

    /// Plans the first slice of `range` in key order, with at most `keys_max` keys.
    pub(crate) fn plan_slice(
        &self,
        range: &RangeRequest,
        at: Revision,
        keys_max: usize,
    ) -> Result<Slice, EngineError> {
        let walk = Walk::new(self, range, at, keys_max);
        match Interval::new(&range.key, &range.range_end) {
            Interval::One(key) => walk.over(self.keys.get(key).into_iter()),
            interval => match (interval.bounds(), direction(range)) {
                (None, _) => Ok(Slice::default()),
                (Some(bounds), Direction::Forward) => walk.over(self.keys.range(bounds)),
                (Some(bounds), Direction::Backward) => walk.over(self.keys.range(bounds).rev()),
            },
        }
    }

    /// Plans a slice with the first of `keys`, in their order.
    pub(crate) fn plan_keys<'k>(
        &self,
        range: &RangeRequest,
        at: Revision,
        keys: impl Iterator<Item = &'k Bytes>,
    ) -> Result<Slice, EngineError> {
        Walk::new(self, range, at, SLICE_KEYS).over(keys.filter_map(|key| self.keys.get(key)))
    }
}

/// Step one.
struct Walk<'a> {
    store: &'a Store,
    range: &'a RangeRequest,
    at: Revision,
    keys_max: usize,
    slice: Slice,
    /// The keys and values in `slice`.
    loaded_bytes: usize,
    /// The newest values that step two will read. The sizes of older ones are not known yet.
    cold_bytes: usize,
}

impl<'a> Walk<'a> {
    fn new(store: &'a Store, range: &'a RangeRequest, at: Revision, keys_max: usize) -> Walk<'a> {
        let (keys_max, slice) = (keys_max.min(SLICE_KEYS), Slice::default());
        Walk { store, range, at, keys_max, slice, loaded_bytes: 0, cold_bytes: 0 }
    }

    /// Visits records until the slice is full, and takes a snapshot if step two needs the engine.
    fn over(mut self, records: impl Iterator<Item = &'a KeyIndex>) -> Result<Slice, EngineError> {
        for (seen, record) in records.enumerate() {
            let is_full = self.slice.kvs.len() == self.keys_max
                || self.loaded_bytes + self.cold_bytes >= SLICE_BYTES;
            if is_full || seen == SLICE_RECORDS {
                self.slice.next = Some(Bytes::copy_from_slice(record.key()));
                break;
            }
            self.visit(record);
        }
        let Walk { store, mut slice, .. } = self;
        if !slice.pending.is_empty() {
            slice.snapshot = Some(store.history().snapshot()?);
            slice.cache = Some(Arc::clone(&store.cache));
        }
        Ok(slice)
    }

    fn visit(&mut self, record: &KeyIndex) {
        let mut kv = match record.find(self.at) {
            None => return,
            Some(Found::Newest(record)) => record.key_value(),
            Some(Found::OutOfLine(record)) => self.out_of_line(record),
            Some(Found::Older(revision)) => {
                let content = self.look_up(revision, false).unwrap_or_default();
                content.key_value(record.shared_key(), revision.main)
            }
        };
        if !needs_values(self.range) {
            kv.value = Bytes::new();
        }
        self.loaded_bytes += kv.key.len() + kv.value.len();
        self.slice.kvs.push(kv);
    }

    /// The key of an out-of-line value. The value is left for step two, unless it is in memory.
    fn out_of_line(&mut self, record: &KeyIndex) -> KeyValue {
        let mut kv = record.key_without_value();
        if needs_values(self.range) && passes(self.range, &kv) {
            match self.look_up(record.newest().revision, true) {
                Some(content) => kv.value = content.value,
                None => self.cold_bytes += record.value_bytes(),
            }
        }
        kv
    }

    /// The content for the next key of the slice; `None` if it is left for step two.
    fn look_up(&mut self, revision: Revision, is_newest: bool) -> Option<Content> {
        if let Lookup::Here(content) = self.store.lookup(revision) {
            return Some(content);
        }
        let position = self.slice.kvs.len();
        // Otherwise the table's fields of an older version may make its value needless.
        let is_wanted = is_newest || (needs_values(self.range) && !has_filter(self.range));
        match is_wanted.then(|| self.store.locate(revision, is_newest)).flatten() {
            Some(stored) => self.slice.located.push((position, stored)),
            None => self.slice.pending.push(Pending { position, revision, is_newest }),
        }
        None
    }
}

impl Slice {
    /// Whether step two must search the engine's table, which may wait for the disk.
    pub(crate) fn needs_table(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Whether step two has nothing to read.
    pub(crate) fn is_loaded(&self) -> bool {
        !self.needs_table() && self.located.is_empty()
    }

    /// Reads the values if that takes no wait for the disk, and returns whether it has. Those after
    /// the first `limit` keys of the response stay empty.
    pub(crate) fn try_read(&mut self, range: &RangeRequest, limit: Option<usize>) -> bool {
        if self.needs_table() {
            return false;
        }
        let mut passing = (0..self.kvs.len()).filter(|at| passes(range, &self.kvs[*at]));
        if let Some(end) = limit.and_then(|limit| passing.nth(limit)) {
            self.located.retain(|(position, _)| *position < end);
        }
        self.read_located(DiskAccess::Forbidden).is_ok()
    }

    /// Fills in what the value log has. Older versions may be larger than step one could know, so
    /// the slice may end early. After an error, it can be called again.
    fn read_located(&mut self, access: DiskAccess) -> Result<(), EngineError> {
        let mut bytes = 0;
        let beyond = self.located.iter().position(|(_, stored)| {
            let is_full = bytes >= SLICE_BYTES;
            bytes += stored.row.message_bytes();
            is_full
        });
        if let Some(at) = beyond {
            self.next = self.kvs.drain(self.located[at].0..).next().map(|kv| kv.key);
            self.located.truncate(at);
        }
        let messages =
            StoredRow::messages(self.located.iter().map(|(_, value)| &value.row), access)?;
        for ((position, stored), message) in self.located.iter().zip(messages) {
            stored.offer(&message, access);
            let (kv, revision) = (&mut self.kvs[*position], stored.row.revision());
            *kv = content(message, revision)?.key_value(std::mem::take(&mut kv.key), revision.main);
        }
        self.located.clear();
        Ok(())
    }

    /// Step two, with all values.
    pub(crate) fn load(mut self, range: &RangeRequest) -> Result<SliceRows<KeyValue>, EngineError> {
        self.find_pending(range)?;
        self.read_located(DiskAccess::Allowed)?;
        let (count, mut rows) = (self.kvs.len(), self.kvs);
        if has_filter(range) {
            rows.retain(|kv| passes(range, kv));
        }
        Ok(SliceRows { rows, count, next: self.next })
    }

    /// Step two, without reading the value log.
    pub(crate) fn list(
        mut self,
        range: &RangeRequest,
    ) -> Result<SliceRows<ListedRow>, EngineError> {
        self.find_pending(range)?;
        let mut in_log = self.located.into_iter().peekable();
        let count = self.kvs.len();
        let passing = self.kvs.into_iter().enumerate().filter(|(_, kv)| passes(range, kv));
        let rows = passing.map(|(position, kv)| match in_log.next_if(|(at, _)| *at == position) {
            Some((_, stored)) => ListedRow::Stored(stored),
            None => ListedRow::Loaded(kv),
        });
        Ok(SliceRows { rows: rows.collect(), count, next: self.next })
    }

    /// Fills in what the engine's table has, and locates the other values that the range needs.
    fn find_pending(&mut self, range: &RangeRequest) -> Result<(), EngineError> {
        let Some(snapshot) = self.snapshot.take() else { return Ok(()) };
        let found = snapshot.find(&mut self.pending.iter().map(|pending| pending.revision))?;
        for (&Pending { position, revision, is_newest }, found) in self.pending.iter().zip(found) {
            let cache = self.cache.as_ref().filter(|_| is_newest);
            let (mut content, stored) = match found {
                FoundRow::Message(message) => (content(message, revision)?, None),
                FoundRow::Stored(stored, content) => (content, Some(stored)),
            };
            if let Some(cache) = cache.filter(|_| stored.is_none()) {
                let row = content.row(&[], VersionId { revision, tombstone: false });
                cache.offer(revision, &row, DiskAccess::Allowed);
            }
            if !needs_values(range) {
                content.value = Bytes::new();
            }
            let kv = &mut self.kvs[position];
            *kv = content.key_value(std::mem::take(&mut kv.key), revision.main);
            if needs_values(range) && passes(range, kv) {
                self.located.extend(
                    stored.map(|row| (position, StoredValue { row, cache: cache.cloned() })),
                );
            }
        }
        self.located.sort_by_key(|(position, _)| *position);
        Ok(())
    }
}

/// Reads one version from the engine.
pub(crate) fn fetch(snapshot: &dyn Snapshot, revision: Revision) -> Result<Content, EngineError> {
    let found = snapshot.find(&mut std::iter::once(revision))?.pop();
    read(found.expect("range: a row is found or missing"), revision)
}

/// Reads versions from the engine, each when the iterator reaches it. All are announced to the
/// disk at once, so that it can work on them side by side.
pub(crate) fn fetch_all(
    snapshot: &dyn Snapshot,
    revisions: &[Revision],
) -> Result<impl Iterator<Item = Result<Content, EngineError>>, EngineError> {
    let found = snapshot.find(&mut revisions.iter().copied())?;
    for row in found.iter().skip(1) {
        if let FoundRow::Stored(stored, _) = row {
            stored.read_ahead();
        }
    }
    Ok(found.into_iter().zip(revisions).map(|(row, revision)| read(row, *revision)))
}

fn read(found: FoundRow, revision: Revision) -> Result<Content, EngineError> {
    match found {
        FoundRow::Message(message) => content(message, revision),
        FoundRow::Stored(stored, _) => content(stored.message(DiskAccess::Allowed)?, revision),
    }
}

fn content(message: Vec<u8>, revision: Revision) -> Result<Content, EngineError> {
    let message = Bytes::from(message);
    let row = decode_message(&message).map_err(|error| EngineError::corrupted(revision, error))?;
    let value = message.slice_ref(row.value);
    Ok(Content { create: row.create, version: row.version, value, lease: row.lease })
}

/// Sorting by key is done by visiting the keys in that order.
pub(crate) fn direction(range: &RangeRequest) -> Direction {
    match (range.sort_target, range.sort_order) {
        (SortTarget::Key, SortOrder::Descend) => Direction::Backward,
        _ => Direction::Forward,
    }
}

pub(crate) fn needs_sort(range: &RangeRequest) -> bool {
    range.sort_target != SortTarget::Key
}

pub(crate) fn needs_values(range: &RangeRequest) -> bool {
    !range.keys_only || range.sort_target == SortTarget::Value
}

pub(crate) fn has_filter(range: &RangeRequest) -> bool {
    range.min_mod_revision != 0
        || range.max_mod_revision != 0
        || range.min_create_revision != 0
        || range.max_create_revision != 0
}

/// Whether the range asks for nothing but the newest version of one key.
pub(crate) fn is_plain(range: &RangeRequest) -> bool {
    let is_whole = !range.count_only && !range.keys_only && !has_filter(range);
    range.range_end.is_empty() && range.revision <= 0 && is_whole
}

/// Whether a key passes the range's revision filters.
fn passes(range: &RangeRequest, kv: &KeyValue) -> bool {
    let within = |min: i64, number: i64, max: i64| {
        (min == 0 || min <= number) && (max == 0 || number <= max)
    };
    within(range.min_mod_revision, kv.mod_revision, range.max_mod_revision)
        && within(range.min_create_revision, kv.create_revision, range.max_create_revision)
}
