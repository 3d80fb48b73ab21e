//! `Range` at any revision that is not compacted.
//!
//! Step one visits the keys under the lock. Step two reads missing values from the engine, filters
//! and sorts, without the lock.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::Store;
use super::history::Lookup;
use crate::data::api::{KeyValue, KvError, RangeRequest, RangeResponse, SortOrder, SortTarget};
use crate::data::interval::Interval;
use crate::data::row::{Revision, decode_message};
use crate::engine::value_log::StoredRow;
use crate::engine::{EngineError, FoundRow, Snapshot};
use crate::index::key_index::{Content, Found, KeyIndex};

pub(crate) struct Plan {
    kvs: Vec<KeyValue>,
    count: i64,
    /// Positions in `kvs` to fill from the engine.
    pending: Vec<(usize, Revision)>,
    snapshot: Option<Box<dyn Snapshot>>,
    /// The cache generation, if fetched values should be cached.
    pub(crate) caches_in: Option<u64>,
}

pub(crate) enum ListedRow {
    Loaded(KeyValue),
    Stored(StoredRow),
}

/// A transaction may request the same version thousands of times, and must hold it only once.
#[derive(Default)]
pub(crate) struct Fetched(BTreeMap<Revision, Content>);

impl Fetched {
    fn fetch(&mut self, snapshot: &dyn Snapshot, at: Revision) -> Result<Content, EngineError> {
        if let Some(content) = self.0.get(&at) {
            return Ok(content.clone());
        }
        let content = fetch(snapshot, at)?;
        self.0.insert(at, content.clone());
        Ok(content)
    }

    fn lookup(&mut self, store: &Store, at: Revision) -> Lookup {
        if let Some(content) = self.0.get(&at) {
            return Lookup::Here(content.clone());
        }
        let found = store.lookup(at);
        if let Lookup::Here(content) = &found {
            self.0.insert(at, content.clone());
        }
        found
    }
}

/// Small, so that a slice does not delay heartbeats.
const SLICE_KEYS: usize = 512;

const SLICE_RECORDS: usize = 4 * SLICE_KEYS;

pub(crate) const SLICE_BYTES: usize = 512 << 10;

pub(crate) struct Slice {
    pub(crate) plan: Plan,
    pub(crate) next: Option<Bytes>,
}

#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Forward,
    Backward,
}

impl Store {
    pub(crate) fn plan(
        &self,
        range: &RangeRequest,
        current: i64,
        fetched: Option<&mut Fetched>,
    ) -> Result<Plan, ReadError> {
        self.plan_among(range, current, fetched, |_| true)
    }

    /// The count may include invisible keys.
    pub(super) fn plan_among(
        &self,
        range: &RangeRequest,
        current: i64,
        fetched: Option<&mut Fetched>,
        is_visible: impl Fn(&KeyIndex) -> bool,
    ) -> Result<Plan, ReadError> {
        let mut walk = Walk { fetched, ..self.walk(range, current, collect_max(range))? };
        let interval = Interval::new(&range.key, &range.range_end);
        if let Interval::One(key) = interval {
            if let Some(record) = self.keys().get(key).filter(|it| is_visible(it)) {
                walk.visit(record);
            }
        } else if let Some(bounds) = interval.bounds() {
            let records = self.keys().range(bounds);
            let complete = match direction(range) {
                Direction::Forward => walk.over(records, is_visible),
                Direction::Backward => walk.over(records.rev(), is_visible),
            };
            if !complete {
                walk.plan.count = self.keys().count(bounds, walk.revision) as i64;
            }
        }
        walk.end()
    }

    pub(crate) fn plan_slice(
        &self,
        range: &RangeRequest,
        current: i64,
        keys_max: usize,
        fetched: Option<&mut Fetched>,
    ) -> Result<Slice, ReadError> {
        let mut walk = Walk { fetched, ..self.walk(range, current, keys_max.min(SLICE_KEYS))? };
        let mut next = None;
        if let Some(bounds) = Interval::new(&range.key, &range.range_end).bounds() {
            let records = self.keys().range(bounds);
            next = match direction(range) {
                Direction::Forward => walk.slice(records),
                Direction::Backward => walk.slice(records.rev()),
            };
        }
        Ok(Slice { plan: walk.end()?, next })
    }

    fn walk<'a>(
        &'a self,
        range: &'a RangeRequest,
        current: i64,
        collect_max: usize,
    ) -> Result<Walk<'a>, ReadError> {
        let revision = if range.revision <= 0 { current } else { range.revision };
        if current < revision {
            return Err(ReadError::Kv(KvError::FutureRevision));
        }
        if revision < self.compact_revision() {
            return Err(ReadError::Kv(KvError::Compacted));
        }
        let plan = Plan {
            kvs: Vec::new(),
            count: 0,
            pending: Vec::new(),
            snapshot: None,
            caches_in: None,
        };
        Ok(Walk {
            store: self,
            range,
            revision,
            plan,
            collect_max,
            evicted_bytes: 0,
            fetched: None,
        })
    }
}

#[derive(Debug)]
pub(crate) enum ReadError {
    Kv(KvError),
    Engine(EngineError),
}

struct Walk<'a> {
    store: &'a Store,
    range: &'a RangeRequest,
    revision: i64,
    plan: Plan,
    collect_max: usize,
    evicted_bytes: usize,
    fetched: Option<&'a mut Fetched>,
}

impl Walk<'_> {
    /// Returns whether all keys were visited.
    fn over<'a>(
        &mut self,
        mut records: impl Iterator<Item = &'a KeyIndex>,
        is_visible: impl Fn(&KeyIndex) -> bool,
    ) -> bool {
        while self.plan.kvs.len() < self.collect_max {
            let Some(record) = records.next() else {
                return true;
            };
            if is_visible(record) {
                self.visit(record);
            }
        }
        false
    }

    /// Returns the first key after the slice.
    fn slice<'a>(&mut self, records: impl Iterator<Item = &'a KeyIndex>) -> Option<Bytes> {
        let mut bytes = 0;
        for (seen, record) in records.enumerate() {
            let collected = self.plan.kvs.len();
            let is_full = SLICE_BYTES <= bytes + self.evicted_bytes;
            if seen == SLICE_RECORDS || collected == self.collect_max || is_full {
                return Some(Bytes::copy_from_slice(record.key()));
            }
            self.visit(record);
            let added = self.plan.kvs[collected..].iter();
            bytes += added.map(|kv| kv.key.len() + kv.value.len()).sum::<usize>();
        }
        None
    }

    fn end(self) -> Result<Plan, ReadError> {
        let mut plan = self.plan;
        if !plan.pending.is_empty() {
            let snapshot = self.store.history().snapshot();
            plan.snapshot = Some(snapshot.map_err(ReadError::Engine)?);
            // A scan takes only free room, so that it does not displace the values in use.
            let (range, cache) = (self.range, &self.store.cache);
            let fits = range.range_end.is_empty() || cache.has_room_for(self.evicted_bytes as u64);
            let caches = 0 < self.evicted_bytes && !range.keys_only && fits;
            plan.caches_in = caches.then_some(cache.generation);
        }
        Ok(plan)
    }

    fn visit(&mut self, record: &KeyIndex) {
        let Some(found) = record.find(self.revision) else {
            return;
        };
        self.plan.count += 1;
        if self.plan.kvs.len() >= self.collect_max {
            return;
        }
        let kv = match found {
            Found::Newest(record) => record.key_value(),
            Found::Evicted(record) => self.evicted(record),
            Found::Older(revision) => self
                .look_up(revision)
                .unwrap_or_default()
                .key_value(record.shared_key(), revision.main),
        };
        self.plan.kvs.push(kv);
    }

    #[cold]
    fn evicted(&mut self, record: &KeyIndex) -> KeyValue {
        let mut kv = record.key_without_value();
        if needs_values(self.range) && passes(self.range, &kv) {
            match self.look_up(record.newest().revision) {
                Some(content) => kv.value = content.value,
                None => self.evicted_bytes += record.value_bytes(),
            }
        }
        kv
    }

    fn look_up(&mut self, revision: Revision) -> Option<Content> {
        let found = match &mut self.fetched {
            Some(fetched) => fetched.lookup(self.store, revision),
            None => self.store.lookup(revision),
        };
        match found {
            Lookup::Here(content) => Some(content),
            Lookup::Engine => {
                self.plan.pending.push((self.plan.kvs.len(), revision));
                None
            }
        }
    }
}

impl Plan {
    pub(crate) fn count(&self) -> i64 {
        self.count
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.kvs.iter().map(|kv| &kv.key[..])
    }

    pub(crate) fn cold_rows(&self) -> impl Iterator<Item = Revision> {
        self.pending.iter().map(|(_, revision)| *revision)
    }

    pub(crate) fn needs_engine(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Like [`Plan::finish`] for a slice, but leaves the value log unread if no row is filtered.
    pub(crate) fn listed(self, range: &RangeRequest) -> Result<Vec<ListedRow>, EngineError> {
        let Some(snapshot) =
            self.snapshot.as_ref().filter(|_| !range.keys_only && !has_filter(range))
        else {
            return Ok(self.finish(range, None)?.kvs.into_iter().map(ListedRow::Loaded).collect());
        };
        let found = snapshot.find(&mut self.cold_rows())?;
        let mut rows: Vec<_> = self.kvs.into_iter().map(ListedRow::Loaded).collect();
        for ((at, revision), found) in self.pending.into_iter().zip(found) {
            match (found, &mut rows[at]) {
                (FoundRow::Stored(stored), row) => *row = ListedRow::Stored(stored),
                (found, ListedRow::Loaded(kv)) => fill(kv, content(found, revision)?),
                (_, ListedRow::Stored(_)) => unreachable!("range: a key is pending once"),
            }
        }
        Ok(rows)
    }

    pub(crate) fn finish(
        mut self,
        range: &RangeRequest,
        mut fetched: Option<&mut Fetched>,
    ) -> Result<RangeResponse, EngineError> {
        if let Some(snapshot) = self.snapshot {
            for (at, revision) in self.pending {
                let content = match &mut fetched {
                    Some(fetched) => fetched.fetch(snapshot.as_ref(), revision)?,
                    None => fetch(snapshot.as_ref(), revision)?,
                };
                fill(&mut self.kvs[at], content);
            }
        }
        let mut kvs = self.kvs;
        if has_filter(range) {
            kvs.retain(|kv| passes(range, kv));
        }
        if needs_sort(range) {
            sort(range, &mut kvs);
        }
        let limit = limit(range);
        let more = !range.count_only && kvs.len() > limit;
        kvs.truncate(limit);
        if range.keys_only {
            for kv in &mut kvs {
                kv.value = Bytes::new();
            }
        }
        Ok(RangeResponse { kvs, more, count: self.count })
    }
}

fn fill(kv: &mut KeyValue, content: Content) {
    *kv = content.key_value(std::mem::take(&mut kv.key), kv.mod_revision);
}

pub(crate) fn fetch(snapshot: &dyn Snapshot, revision: Revision) -> Result<Content, EngineError> {
    let found = snapshot.find(&mut std::iter::once(revision))?.pop();
    content(found.expect("range: a row is found or missing"), revision)
}

/// Lets the disk read the rows side by side, and not one after the other.
pub(crate) fn fetch_all(
    snapshot: &dyn Snapshot,
    revisions: &[Revision],
) -> Result<Vec<Content>, EngineError> {
    let found = snapshot.find(&mut revisions.iter().copied())?;
    for row in found.iter().skip(1) {
        if let FoundRow::Stored(stored) = row {
            stored.read_ahead();
        }
    }
    found.into_iter().zip(revisions).map(|(row, revision)| content(row, *revision)).collect()
}

fn content(found: FoundRow, revision: Revision) -> Result<Content, EngineError> {
    let message = Bytes::from(match found {
        FoundRow::Message(message) => message,
        FoundRow::Stored(stored) => stored.message()?,
    });
    let row = decode_message(&message).map_err(|error| EngineError::corrupted(revision, error))?;
    let value = message.slice_ref(row.value);
    Ok(Content { create: row.create, version: row.version, value, lease: row.lease })
}

pub(crate) fn limit(range: &RangeRequest) -> usize {
    match usize::try_from(range.limit) {
        Ok(0) | Err(_) => usize::MAX,
        Ok(limit) => limit,
    }
}

/// One extra key shows whether there are more. As in etcd, a sort target without an order sorts
/// only the keys within the limit.
fn collect_max(range: &RangeRequest) -> usize {
    if range.count_only {
        return 0;
    }
    let sorted_first = needs_sort(range) && range.sort_order != SortOrder::None;
    if has_filter(range) || sorted_first {
        return usize::MAX;
    }
    limit(range).saturating_add(1)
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

pub(crate) fn is_plain(range: &RangeRequest) -> bool {
    let is_whole = !range.count_only && !range.keys_only && !has_filter(range);
    range.range_end.is_empty() && range.revision <= 0 && is_whole
}

fn passes(range: &RangeRequest, kv: &KeyValue) -> bool {
    let within = |min: i64, number: i64, max: i64| {
        (min == 0 || min <= number) && (max == 0 || number <= max)
    };
    within(range.min_mod_revision, kv.mod_revision, range.max_mod_revision)
        && within(range.min_create_revision, kv.create_revision, range.max_create_revision)
}

/// Ties stay in key order, in either direction.
pub(crate) fn sort(range: &RangeRequest, kvs: &mut [KeyValue]) {
    let compare = |a: &KeyValue, b: &KeyValue| -> Ordering {
        match range.sort_target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        }
    };
    kvs.sort_by(|a, b| match range.sort_order {
        SortOrder::None | SortOrder::Ascend => compare(a, b),
        SortOrder::Descend => compare(b, a),
    });
}
