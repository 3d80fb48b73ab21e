//! One run of a query or a change against a revision of the store.

use std::ops::Deref;

use bytes::Bytes;
use jangada_kv::{KeyValue, RangeRequest, RangeSlices, ReadHandle};
use jangada_listen::{Grant, SMALL_BYTES};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::plan::{Plan, Read, Write};
use super::spans::Span;
use super::{ROOT, key_of};
use crate::error::{Error, Need, Result};

/// The revision of a transaction's own writes, which is not known before they are applied.
pub(crate) const UNCOMMITTED: i64 = i64::MAX;

/// How many bytes a transaction may read on a thread that serves connections. Parsing and rendering
/// them takes about half a millisecond.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// What a key counts besides its bytes, and what a search for one does.
const KEY_BYTES: usize = 128;

/// The memory for each byte that is read: the byte itself, its record, and its JSON.
const MEMORY_FACTOR: usize = 4;

/// What a transaction may use. If it needs more, it fails with [`Error::Needs`].
#[derive(Debug)]
pub(crate) struct Means {
    /// Whether it has a thread that may wait.
    pub(crate) has_thread: bool,
    /// The memory for what it reads, which grows while there is room.
    pub(crate) memory: Grant,
    /// The cluster's time in Unix milliseconds.
    pub(crate) time_ms: Option<u64>,
}

/// A key with its value.
pub(crate) type Row = Stored<Bytes>;

/// A value with its key and its revisions.
#[derive(Clone, Debug)]
pub(crate) struct Stored<T> {
    key: Bytes,
    pub(crate) value: T,
    pub(crate) create_index: i64,
    pub(crate) modify_index: i64,
    pub(crate) lease: i64,
}

impl<T> Deref for Stored<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Stored<T> {
    /// The path behind `prefix`.
    pub(crate) fn path_after(&self, prefix: &str) -> String {
        String::from_utf8_lossy(&self.key[ROOT.len() + prefix.len()..]).into_owned()
    }

    /// Another value in the same place.
    pub(crate) fn with<U>(&self, value: U) -> Stored<U> {
        let Stored { create_index, modify_index, lease, .. } = *self;
        Stored { key: self.key.clone(), value, create_index, modify_index, lease }
    }
}

impl Row {
    fn of(KeyValue { key, value, create_revision, mod_revision, lease, .. }: KeyValue) -> Row {
        Stored { key, value, create_index: create_revision, modify_index: mod_revision, lease }
    }

    /// The record in this row. Any client of the store can write here, so it may be malformed.
    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Option<Stored<T>> {
        serde_json::from_slice(&self.value).ok().map(|record| self.with(record))
    }
}

/// A view of the store at one revision, which collects writes instead of making them.
pub(crate) struct Transaction<'a> {
    pub(super) store: &'a ReadHandle,
    pub(super) plan: Plan,
    means: &'a mut Means,
    read_bytes: usize,
}

impl<'a> Transaction<'a> {
    pub(crate) fn begin(store: &'a ReadHandle, means: &'a mut Means) -> Transaction<'a> {
        let guard = store.read();
        let (revision, auth_version) = (guard.revision(), store.auth_version());
        let plan = Plan { revision, auth_version, ..Plan::default() };
        Transaction { store, plan, means, read_bytes: 0 }
    }

    pub(crate) fn finish(self) -> Plan {
        self.plan
    }

    /// The cluster's time in Unix milliseconds.
    pub(crate) fn time_ms(&self) -> Result<u64> {
        self.means.time_ms.ok_or(Error::Needs(Need::Time))
    }

    pub(crate) fn get(&mut self, path: &str) -> Result<Option<Row>> {
        self.read_key(key_of(path))
    }

    pub(super) fn read_key(&mut self, key: Bytes) -> Result<Option<Row>> {
        let stored = self.stored(&key)?;
        let revision = stored.as_ref().map_or(0, |row| row.modify_index);
        self.plan.reads.push(Read::Key(key.clone(), revision));
        Ok(self.with_own_write(key, stored))
    }

    /// As [`Transaction::get`], for a key that is about to be overwritten. The result counts only
    /// as far as the key's existence, so that writers of one key do not make each other run again.
    pub(crate) fn peek(&mut self, path: &str) -> Result<Option<Row>> {
        let key = key_of(path);
        let stored = self.stored(&key)?;
        let since = stored.as_ref().map_or(0, |row| row.create_index);
        self.plan.reads.push(Read::Existence(key.clone(), since));
        Ok(self.with_own_write(key, stored))
    }

    /// The record at `path`; `None` if it is missing or malformed.
    pub(crate) fn record<T: DeserializeOwned>(&mut self, path: &str) -> Result<Option<Stored<T>>> {
        Ok(self.get(path)?.and_then(|row| row.parse()))
    }

    /// The well-formed records whose paths begin with `prefix`, in the order of their paths.
    pub(crate) fn records<T: DeserializeOwned>(&mut self, prefix: &str) -> Result<Vec<Stored<T>>> {
        Ok(self.list(prefix)?.iter().filter_map(Row::parse).collect())
    }

    /// The rows whose paths begin with `prefix`, in order.
    pub(crate) fn list(&mut self, prefix: &str) -> Result<Vec<Row>> {
        self.list_as(prefix, RangeRequest::default())
    }

    /// As [`Transaction::list`], without the stored values.
    pub(crate) fn list_keys(&mut self, prefix: &str) -> Result<Vec<Row>> {
        self.list_as(prefix, RangeRequest { keys_only: true, ..RangeRequest::default() })
    }

    /// As [`Transaction::list`], but the transaction does not depend on the result.
    pub(crate) fn peek_list(&mut self, prefix: &str) -> Result<Vec<Row>> {
        let rows = self.list(prefix);
        self.plan.reads.pop();
        rows
    }

    /// Makes a query depend on the keys below `prefix`, without reading them.
    pub(crate) fn watch(&mut self, prefix: &str) {
        self.plan.reads.push(Read::Range(Span::below(prefix), Vec::new()));
    }

    pub(crate) fn put(&mut self, path: &str, value: impl Into<Bytes>) {
        self.plan.writes.insert(key_of(path), Write::Put(value.into()));
    }

    pub(crate) fn put_record(&mut self, path: &str, record: &impl Serialize) {
        self.put(path, serde_json::to_vec(record).expect("a record can be written as JSON"));
    }

    /// Writes a key that the store deletes after `ttl_seconds`, unless its lease is renewed.
    pub(crate) fn put_leased(&mut self, path: &str, ttl_seconds: i64) -> Result<()> {
        self.delete_leased(path)?;
        self.plan.writes.insert(key_of(path), Write::Leased(ttl_seconds));
        Ok(())
    }

    /// Gives a stored key a new revision, without sending its value through the log again. The
    /// transaction must not have written the key.
    pub(crate) fn touch(&mut self, path: &str) -> Result<()> {
        if self.peek(path)?.is_some() {
            self.plan.writes.insert(key_of(path), Write::Touch);
        }
        Ok(())
    }

    pub(crate) fn delete(&mut self, path: &str) {
        self.plan.writes.insert(key_of(path), Write::Delete);
    }

    /// Deletes a key if it exists, and gives up its lease.
    pub(crate) fn delete_leased(&mut self, path: &str) -> Result<()> {
        if let Some(row) = self.get(path)? {
            self.plan.unused_leases.extend(Some(row.lease).filter(|lease| *lease != 0));
            self.delete(path);
        }
        Ok(())
    }

    /// Deletes the keys whose paths begin with `prefix`.
    pub(crate) fn delete_all(&mut self, prefix: &str) {
        let span = Span::below(prefix);
        self.plan.writes.retain(|key, _| !span.contains(key));
        self.plan.cleared.push(span);
    }

    /// Forgets all writes.
    pub(crate) fn roll_back(&mut self) {
        self.plan.writes.clear();
        self.plan.cleared.clear();
        self.plan.unused_leases.clear();
    }

    fn stored(&mut self, key: &Bytes) -> Result<Option<Row>> {
        Ok(self.range(RangeRequest { key: key.clone(), ..RangeRequest::default() })?.pop())
    }

    fn list_as(&mut self, prefix: &str, request: RangeRequest) -> Result<Vec<Row>> {
        let span = Span::below(prefix);
        let (key, range_end) = (span.start.clone(), span.end.clone());
        let mut rows = self.range(RangeRequest { key, range_end, ..request })?;
        let keys = rows.iter().map(|row| row.key.clone()).collect();
        if self.plan.has_writes() {
            rows = self.with_own_writes(&span, rows);
        }
        self.plan.reads.push(Read::Range(span, keys));
        Ok(rows)
    }

    fn with_own_writes(&self, span: &Span, stored: Vec<Row>) -> Vec<Row> {
        let written = self.plan.writes.range(span.start.clone()..span.end.clone());
        let mut rows: std::collections::BTreeMap<_, _> =
            written.map(|(key, _)| (key.clone(), None)).collect();
        rows.extend(stored.into_iter().map(|row| (row.key.clone(), Some(row))));
        rows.into_iter().filter_map(|(key, row)| self.with_own_write(key, row)).collect()
    }

    /// What the transaction's writes have made of a stored key.
    fn with_own_write(&self, key: Bytes, stored: Option<Row>) -> Option<Row> {
        let value = match self.plan.writes.get(&key) {
            None if self.plan.cleared.iter().any(|span| span.contains(&key)) => return None,
            None | Some(Write::Touch) => return stored,
            Some(Write::Delete) => return None,
            Some(Write::Put(value)) => value.clone(),
            Some(Write::Leased(_)) => Bytes::new(),
        };
        let create_index = stored.map_or(UNCOMMITTED, |row| row.create_index);
        Some(Stored { key, value, create_index, modify_index: UNCOMMITTED, lease: 0 })
    }

    /// Reads a range in slices, for as long as the means allow.
    fn range(&mut self, request: RangeRequest) -> Result<Vec<Row>> {
        let mut slices = RangeSlices::new(RangeRequest { revision: self.plan.revision, ..request });
        let mut rows = Vec::new();
        loop {
            let slice = match self.means.has_thread {
                true => slices.next(self.store)?,
                false => slices.next_in_memory(self.store).ok_or(Error::Needs(Need::Thread))??,
            };
            let bytes = slice.iter().map(|kv| KEY_BYTES + kv.key.len() + kv.value.len());
            self.count(KEY_BYTES + bytes.sum::<usize>())?;
            rows.extend(slice.into_iter().map(Row::of));
            if slices.is_done() {
                return Ok(rows);
            }
            if !self.means.has_thread {
                return Err(Error::Needs(Need::Thread));
            }
        }
    }

    fn count(&mut self, bytes: usize) -> Result<()> {
        self.read_bytes += bytes;
        if self.read_bytes > INLINE_BYTES_MAX && !self.means.has_thread {
            return Err(Error::Needs(Need::Thread));
        }
        let memory = MEMORY_FACTOR * self.read_bytes;
        if self.read_bytes >= SMALL_BYTES && !self.means.memory.try_grow(memory) {
            // Twice as much, so that a long read starts again only a few times.
            return Err(Error::Needs(Need::Memory(2 * memory)));
        }
        Ok(())
    }
}
