//! One run of a query or a change against a revision of the store.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Deref};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use jangada_kv::{KeyValue, RangeRequest, RangeSlices, ReadHandle};
use jangada_listen::{NoRoom, ResponseMemory};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::index::Indexes;
use super::json::count_json_values;
use super::plan::{Plan, Read, Write};
use super::spans::Span;
use super::{ROOT, key_of};
use crate::error::{Error, Need, Result};

/// The placeholder for the revision of a transaction's own writes, which is not known until they
/// are applied.
pub(crate) const UNCOMMITTED: i64 = i64::MAX;

/// How many bytes a transaction may read on a thread that serves connections. Parsing and rendering
/// them takes about half a millisecond.
pub(crate) const INLINE_BYTES_MAX: usize = 64 << 10;

/// The overhead, in bytes, that is charged for each key that is read and for each lookup, so that
/// many small reads also use up the budget.
const KEY_BYTES: usize = 128;

/// How many bytes of memory count for each byte of a key and its overhead. A key is copied into the
/// row, the record of the read, the comparison and what the caller makes of it.
const MEMORY_FACTOR: usize = 4;

/// The memory of a value in a record's JSON once it is parsed, without its text.
const VALUE_BYTES: usize = 64;

/// How many bytes a request may take for each byte of the distinct keys that it reads, beyond the
/// limiter's total for responses. That is enough to show each key once, so only a request that
/// repeats keys can be too large: a transaction that lists one prefix many times, or the health of
/// many instances on a node with many checks.
const PROPORTION_MAX: usize = 2 * MEMORY_FACTOR;

/// The memory at which a removal of many records commits what it has done, and goes on in another
/// transaction. That is some hundred records, and a command of about half a megabyte.
const STEP_BYTES: usize = 4 << 20;

/// The resources that a transaction may use. A transaction that needs more fails with
/// [`Error::Needs`].
#[derive(Debug)]
pub(crate) struct Budget {
    /// Whether the transaction runs on a thread that may block, and not on a connection's thread.
    pub(crate) has_thread: bool,
    /// The memory for the transaction's reads and its answer.
    pub(crate) memory: ResponseMemory,
    /// Whether the transaction is refused if it takes too much of that memory. A client can ask for
    /// less at once, but the member's own work cannot.
    pub(crate) is_limited: bool,
    /// The cluster time in Unix milliseconds, or `None` until the transaction has asked for it.
    pub(crate) time_ms: Option<u64>,
    /// The ages of the revisions, or `None` until the transaction has asked for one.
    pub(crate) ages: Option<Box<super::Ages>>,
    pub(crate) indexes: Arc<Indexes>,
}

/// A value that is stored as JSON.
pub(crate) trait Record: DeserializeOwned {
    /// The path at which the record belongs, if its fields name one.
    fn own_path(&self) -> Option<String> {
        None
    }

    /// Whether queries treat the record as missing.
    fn is_hidden(&self) -> bool {
        false
    }
}

impl Record for u64 {}

/// A key with its unparsed value.
pub(crate) type Row = Stored<Bytes>;

/// A value with its key and its revisions.
#[derive(Clone, Debug)]
pub(crate) struct Stored<T> {
    key: Bytes,
    pub(crate) value: T,
    /// The key's create revision, which is Consul's `CreateIndex`.
    pub(crate) create_index: i64,
    /// The key's mod revision, which is Consul's `ModifyIndex`.
    pub(crate) modify_index: i64,
    /// The ID of the key's lease, or 0 for none.
    pub(crate) lease: i64,
}

impl<T> Deref for Stored<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Stored<T> {
    /// Wraps a value that is not in the store. Its indexes are 0.
    pub(crate) fn unstored(value: T) -> Stored<T> {
        Stored { key: Bytes::new(), value, create_index: 0, modify_index: 0, lease: 0 }
    }

    /// Returns the key's path without `prefix`, with which the path must begin. For the key
    /// `/consul/kv/app/a` and the prefix `kv/`, the result is `app/a`.
    pub(crate) fn path_after(&self, prefix: &str) -> String {
        String::from_utf8_lossy(&self.key[ROOT.len() + prefix.len()..]).into_owned()
    }

    /// Returns `value` with the key, the revisions and the lease of `self`.
    pub(crate) fn with<U>(&self, value: U) -> Stored<U> {
        let Stored { create_index, modify_index, lease, .. } = *self;
        Stored { key: self.key.clone(), value, create_index, modify_index, lease }
    }
}

impl Row {
    fn of(KeyValue { key, value, create_revision, mod_revision, lease, .. }: KeyValue) -> Row {
        Stored { key, value, create_index: create_revision, modify_index: mod_revision, lease }
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    /// Parses the value as a JSON record. Returns `None` if the value is malformed, which can
    /// happen because etcd's clients can write these keys too.
    ///
    /// Roles give rights to keys, so a record that names another key than its own is malformed too.
    /// Otherwise a user could rewrite its own instance to name another's, and then deregister it.
    pub(super) fn parse<T: Record>(&self) -> Option<Stored<T>> {
        let record: T = serde_json::from_slice(&self.value).ok()?;
        let is_own = |path: String| self.key.strip_prefix(ROOT.as_bytes()) == Some(path.as_bytes());
        record.own_path().is_none_or(is_own).then(|| self.with(record))
    }
}

/// Reads the store at one revision, records those reads, and collects writes instead of making
/// them.
pub(crate) struct Transaction<'a> {
    pub(super) store: &'a ReadHandle,
    pub(super) plan: Plan,
    budget: &'a mut Budget,
    /// Whether [hidden](Record::is_hidden) records are skipped.
    pub(crate) is_query: bool,
    /// The bytes read so far, including [`KEY_BYTES`] for each key and each lookup.
    read_bytes: usize,
    /// The part of `read_bytes` for keys that had been read before.
    repeated_bytes: usize,
    /// The keys that were read, except by a transaction that is still small.
    seen: BTreeSet<Bytes>,
    /// The memory of the keys, the listed values, the records and the writes so far, in bytes.
    kept_bytes: usize,
    /// The memory of what exists only one at a time: the largest slice that was read, or
    /// the largest record while it is rendered.
    single_bytes: usize,
    /// The memory of the answer so far, in bytes.
    answer_bytes: usize,
}

impl<'a> Transaction<'a> {
    pub(crate) fn begin(store: &'a ReadHandle, budget: &'a mut Budget) -> Transaction<'a> {
        let guard = store.read();
        let revision = guard.revision();
        let auth_version = store.auth_version();
        let plan = Plan { revision, auth_version, ..Plan::default() };
        let (read_bytes, repeated_bytes, seen, kept_bytes, single_bytes, answer_bytes) =
            Default::default();
        Transaction {
            store,
            plan,
            budget,
            is_query: false,
            read_bytes,
            repeated_bytes,
            seen,
            kept_bytes,
            single_bytes,
            answer_bytes,
        }
    }

    pub(crate) fn finish(self) -> Plan {
        self.plan
    }

    /// Returns the cluster time in Unix milliseconds. If the budget has no time yet, the
    /// transaction fails, and the member runs it again with the time.
    pub(crate) fn time_ms(&self) -> Result<u64> {
        self.budget.time_ms.ok_or(Error::Needs(Need::Time))
    }

    /// Returns how long ago `revision` was written, at least. If the budget cannot tell yet, the
    /// transaction fails, and the member runs it again with the ages.
    pub(crate) fn age_of(&self, revision: i64) -> Result<Duration> {
        let age = self.budget.ages.as_ref().and_then(|ages| ages.of(revision));
        age.ok_or(Error::Needs(Need::Ages { pause: Duration::ZERO }))
    }

    /// Lets the writes use the reserve above the quota. That is for changes of health and for ends
    /// of sessions, which must not depend on what other clients have stored.
    pub(crate) fn use_reserve(&mut self) {
        self.plan.uses_reserve = true;
    }

    /// As [`Transaction::use_reserve`], for the member's own work on behalf of `payer`.
    pub(crate) fn use_reserve_for(&mut self, payer: Option<String>) {
        self.use_reserve();
        self.plan.payer = payer;
    }

    /// Returns by how many bytes the [writes of a plan](Plan::new_sizes) would enlarge the store
    /// for good, that is, even after a compaction.
    pub(crate) fn growth_by(&mut self, sizes: &[(Bytes, Option<usize>)]) -> Result<u64> {
        let (mut added, mut freed) = (0, 0);
        for (key, size) in sizes {
            let key_bytes = jangada_kv::put_cost(key, &[]);
            if let Some(size) = size {
                added += key_bytes + *size as u64;
            }
            if let Some(old) = self.stored(key)? {
                freed += key_bytes + old.value.len() as u64;
            }
        }
        Ok(added.saturating_sub(freed))
    }

    /// Fails unless the transaction runs on a thread on which it may compute for long.
    pub(crate) fn require_thread(&self) -> Result<()> {
        self.budget.has_thread.then_some(()).ok_or(Error::Needs(Need::Thread))
    }

    /// Reads the key at `path`. The transaction then conflicts with any change of that key.
    pub(crate) fn get(&mut self, path: &str) -> Result<Option<Row>> {
        self.read_key(key_of(path))
    }

    /// As [`Transaction::get`], for a whole key, which may be outside `/consul/`.
    pub(super) fn read_key(&mut self, key: Bytes) -> Result<Option<Row>> {
        let stored = self.stored(&key)?;
        let revision = stored.as_ref().map_or(0, |row| row.modify_index);
        self.plan.reads.push(Read::Key(key.clone(), revision));
        Ok(self.with_own_write(key, stored))
    }

    /// As [`Transaction::get`], for a key that is about to be overwritten. The transaction
    /// conflicts only with the creation or deletion of the key, so clients that put the same key
    /// concurrently do not force each other to retry.
    pub(crate) fn peek(&mut self, path: &str) -> Result<Option<Row>> {
        let key = key_of(path);
        let stored = self.stored(&key)?;
        let since = stored.as_ref().map_or(0, |row| row.create_index);
        self.plan.reads.push(Read::Existence(key.clone(), since));
        Ok(self.with_own_write(key, stored))
    }

    /// Reads and parses the record at `path`. Returns `None` if it is missing or malformed.
    pub(crate) fn record<T: Record>(&mut self, path: &str) -> Result<Option<Stored<T>>> {
        self.get(path)?.map_or(Ok(None), |row| self.parse(&row))
    }

    /// Returns the well-formed records whose paths begin with `prefix`, in the order of their
    /// paths.
    pub(crate) fn records<T: Record>(&mut self, prefix: &str) -> Result<Vec<Stored<T>>> {
        self.list(prefix)?.iter().filter_map(|row| self.parse(row).transpose()).collect()
    }

    /// Takes the memory for the record in `row`, and parses it. Returns `None` if it is malformed.
    pub(crate) fn parse<T: Record>(&mut self, row: &Row) -> Result<Option<Stored<T>>> {
        self.kept_bytes += self.count_record(row);
        self.check_budget()?;
        Ok(row.parse::<T>().filter(|record| !(self.is_query && record.is_hidden())))
    }

    /// Calls `visit` for each record that [`Transaction::records`] would return, and keeps none.
    /// `visit` also gets the memory of the record, and returns how many bytes it keeps itself. This
    /// is only for queries.
    pub(crate) fn for_each_record<T: Record>(
        &mut self,
        prefix: &str,
        mut visit: impl FnMut(&mut Self, Stored<T>, usize) -> Result<usize>,
    ) -> Result<()> {
        self.watch(prefix);
        let visit_row =
            |txn: &mut Self, row| txn.visit_record(&row, &mut visit).map(ControlFlow::Continue);
        self.scan(Span::below(prefix).request(), visit_row).map(drop)
    }

    pub(super) fn visit_record<T: Record>(
        &mut self,
        row: &Row,
        visit: &mut impl FnMut(&mut Self, Stored<T>, usize) -> Result<usize>,
    ) -> Result<()> {
        let bytes = self.count_record(row);
        self.check_budget()?;
        let record = row.parse::<T>().filter(|record| !record.is_hidden());
        let kept_bytes = record.map_or(Ok(0), |record| visit(self, record, bytes))?;
        self.kept_bytes += kept_bytes;
        Ok(())
    }

    pub(super) fn indexes(&self) -> Arc<Indexes> {
        Arc::clone(&self.budget.indexes)
    }

    /// Calls `remove` for the stored rows below `prefix`, until the transaction has become
    /// [large](STEP_BYTES). Returns whether it has reached them all. If not, the transaction is
    /// [unfinished](Transaction::is_unfinished). `remove` must delete its row, so that the next
    /// transaction gets further.
    pub(crate) fn remove_in_steps(
        &mut self,
        prefix: &str,
        mut remove: impl FnMut(&mut Self, Row) -> Result<()>,
    ) -> Result<bool> {
        let (span, mut keys) = (Span::below(prefix), Vec::new());
        let scanned = self.scan(span.request(), |txn, row| {
            if txn.kept_bytes > STEP_BYTES && txn.plan.has_writes() {
                return Ok(ControlFlow::Break(()));
            }
            keys.push(row.key.clone());
            let own = txn.with_own_write(row.key.clone(), Some(row));
            own.map_or(Ok(()), |row| remove(txn, row)).map(ControlFlow::Continue)
        })?;
        self.plan.reads.push(Read::Range(span, keys));
        self.plan.is_unfinished |= scanned.is_break();
        Ok(scanned.is_continue())
    }

    /// Whether a removal has stopped early, so that another transaction has to go on with it.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.plan.is_unfinished
    }

    /// Returns how many keys are stored below `prefix`. The read is not recorded.
    #[cfg(test)]
    pub(crate) fn peek_count(&self, prefix: &str) -> Result<i64> {
        let count = RangeRequest { count_only: true, ..Span::below(prefix).request() };
        Ok(self.store.range(&count).1?.count)
    }

    /// Returns the rows whose paths begin with `prefix`, in the order of their paths.
    pub(crate) fn list(&mut self, prefix: &str) -> Result<Vec<Row>> {
        self.list_as(prefix, RangeRequest::default())
    }

    /// As [`Transaction::list`], without the stored values.
    pub(crate) fn list_keys(&mut self, prefix: &str) -> Result<Vec<Row>> {
        self.list_as(prefix, RangeRequest { keys_only: true, ..RangeRequest::default() })
    }

    /// As [`Transaction::list`], but the read is not recorded, so a later change of these keys
    /// causes no conflict.
    pub(crate) fn peek_list(&mut self, prefix: &str) -> Result<Vec<Row>> {
        let rows = self.list(prefix);
        self.plan.reads.pop();
        rows
    }

    /// Makes a query depend on the keys below `prefix` without reading them, so that a change of
    /// those keys wakes the query.
    pub(crate) fn watch(&mut self, prefix: &str) {
        self.plan.reads.push(Read::Range(Span::below(prefix), Vec::new()));
    }

    pub(crate) fn put(&mut self, path: &str, value: impl Into<Bytes>) {
        self.write(path, Write::Put(value.into()));
    }

    pub(crate) fn put_record(&mut self, path: &str, record: &impl Serialize) {
        let json = serde_json::to_vec(record).expect("a record can be written as JSON");
        self.kept_bytes += MEMORY_FACTOR * json.len();
        self.put(path, json);
    }

    /// Writes a key that the store deletes after `ttl_seconds`, unless its lease is renewed.
    pub(crate) fn put_leased(&mut self, path: &str, ttl_seconds: i64) -> Result<()> {
        self.delete_leased(path)?;
        self.write(path, Write::Leased(ttl_seconds));
        Ok(())
    }

    /// Gives a stored key a new revision, without sending its value through the log again. The
    /// transaction must not have written the key.
    pub(crate) fn touch(&mut self, path: &str) -> Result<()> {
        let key = key_of(path);
        let request = RangeRequest { key: key.clone(), keys_only: true, ..RangeRequest::default() };
        let since = self.range(request)?.pop().map_or(0, |row| row.create_index);
        self.plan.reads.push(Read::Existence(key, since));
        if since != 0 {
            self.write(path, Write::Touch);
        }
        Ok(())
    }

    pub(crate) fn delete(&mut self, path: &str) {
        self.write(path, Write::Delete);
    }

    /// Deletes a key if it exists, and marks its lease to be revoked after the commit.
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
        // Two prefixes are either apart, or one holds the other. The store visits each key once.
        if !self.plan.cleared.iter().any(|cleared| cleared.contains(&span.start)) {
            self.plan.cleared.retain(|cleared| !span.contains(&cleared.start));
            self.plan.cleared.push(span);
        }
    }

    /// Discards all writes. The reads stay recorded.
    pub(crate) fn roll_back(&mut self) {
        self.plan.writes.clear();
        self.plan.cleared.clear();
        self.plan.unused_leases.clear();
    }

    /// Writes the JSON of an answer, and takes the memory as it grows. A large `answer` should
    /// produce its parts only while it is serialised.
    pub(crate) fn render(&mut self, answer: &impl Serialize) -> Result<Vec<u8>> {
        super::json::render(answer, |bytes| self.count_answer(bytes))
    }

    /// Takes the memory for an answer that has grown to `bytes`.
    pub(crate) fn count_answer(&mut self, bytes: usize) -> Result<()> {
        self.answer_bytes = bytes;
        self.check_budget()
    }

    /// Takes `bytes` more of the memory for an answer that the caller writes after the commit.
    pub(crate) fn expect_answer(&mut self, bytes: usize) -> Result<()> {
        self.answer_bytes += bytes;
        self.check_budget()
    }

    fn write(&mut self, path: &str, write: Write) {
        // The key is also copied into the command, its entry in the log, and the store.
        self.kept_bytes += 2 * MEMORY_FACTOR * (KEY_BYTES + path.len());
        self.plan.writes.insert(key_of(path), write);
    }

    /// Reads a key from the store. It neither records the read nor sees the transaction's own
    /// writes.
    pub(super) fn stored(&mut self, key: &Bytes) -> Result<Option<Row>> {
        Ok(self.range(RangeRequest { key: key.clone(), ..RangeRequest::default() })?.pop())
    }

    /// Lists the keys below `prefix` with the options in `request`, and records the read.
    fn list_as(&mut self, prefix: &str, request: RangeRequest) -> Result<Vec<Row>> {
        let span = Span::below(prefix);
        let key = span.start.clone();
        let range_end = span.end.clone();
        let mut rows = self.range(RangeRequest { key, range_end, ..request })?;
        let keys = rows.iter().map(|row| row.key.clone()).collect();
        if self.plan.has_writes() {
            rows = self.with_own_writes(&span, rows);
        }
        self.plan.reads.push(Read::Range(span, keys));
        Ok(rows)
    }

    /// Applies the transaction's own writes to `stored`, the store's rows within `span`.
    fn with_own_writes(&self, span: &Span, stored: Vec<Row>) -> Vec<Row> {
        let written = self.plan.writes.range(span.start.clone()..span.end.clone());
        let mut rows: std::collections::BTreeMap<_, _> =
            written.map(|(key, _)| (key.clone(), None)).collect();
        rows.extend(stored.into_iter().map(|row| (row.key.clone(), Some(row))));
        rows.into_iter().filter_map(|(key, row)| self.with_own_write(key, row)).collect()
    }

    /// Returns a key as the transaction sees it after its own writes. `stored` is the key's row in
    /// the store.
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

    /// Reads the rows of a range at the transaction's revision.
    fn range(&mut self, request: RangeRequest) -> Result<Vec<Row>> {
        let (is_list, mut rows) = (!request.range_end.is_empty(), Vec::new());
        let _ = self.scan(request, |txn, row| {
            if is_list {
                txn.kept_bytes += MEMORY_FACTOR * (KEY_BYTES + row.key.len()) + row.value.len();
            }
            rows.push(row);
            Ok(ControlFlow::Continue(()))
        })?;
        self.check_budget().map(|()| rows)
    }

    /// Passes the rows of a range to `visit`, one slice at a time, until it breaks. On a
    /// connection's thread, the read fails with [`Need::Thread`] unless the range is a single slice
    /// that is in memory.
    pub(super) fn scan(
        &mut self,
        request: RangeRequest,
        mut visit: impl FnMut(&mut Self, Row) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        self.kept_bytes += MEMORY_FACTOR * (KEY_BYTES + request.key.len());
        let mut slices = RangeSlices::new(RangeRequest { revision: self.plan.revision, ..request });
        loop {
            let slice = match self.budget.has_thread {
                true => slices.next(self.store)?,
                false => slices.next_in_memory(self.store).ok_or(Error::Needs(Need::Thread))??,
            };
            self.count_slice(&slice);
            self.check_budget()?;
            for row in slice {
                if visit(self, Row::of(row))?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            if slices.is_done() {
                return Ok(ControlFlow::Continue(()));
            }
            if !self.budget.has_thread {
                return Err(Error::Needs(Need::Thread));
            }
        }
    }

    fn count_slice(&mut self, slice: &[KeyValue]) {
        let before = self.read_bytes;
        self.read_bytes += KEY_BYTES;
        for KeyValue { key, value, .. } in slice {
            let bytes = KEY_BYTES + key.len() + value.len();
            self.read_bytes += bytes;
            match self.read_bytes > INLINE_BYTES_MAX {
                true if self.seen.insert(key.clone()) => self.kept_bytes += KEY_BYTES,
                true => self.repeated_bytes += bytes,
                false => {}
            }
        }
        self.single_bytes = self.single_bytes.max(self.read_bytes - before);
    }

    /// Counts the record in `row` as one that exists for a moment. Returns the memory that it takes
    /// once it is parsed.
    pub(super) fn count_record(&mut self, row: &Row) -> usize {
        let bytes = row.value.len() + VALUE_BYTES * count_json_values(&row.value);
        self.single_bytes = self.single_bytes.max(MEMORY_FACTOR * bytes);
        bytes
    }

    /// Fails unless the budget covers what has been read, written and rendered.
    pub(crate) fn check_budget(&mut self) -> Result<()> {
        let memory_bytes = self.kept_bytes + self.single_bytes + self.answer_bytes;
        let work_bytes = self.read_bytes.max(memory_bytes / (2 * MEMORY_FACTOR));
        if work_bytes > INLINE_BYTES_MAX && !self.budget.has_thread {
            return Err(Error::Needs(Need::Thread));
        }
        let memory = &mut self.budget.memory;
        let own_bytes =
            self.single_bytes + PROPORTION_MAX * (self.read_bytes - self.repeated_bytes);
        let unrepeated_bytes = memory_bytes.saturating_sub(MEMORY_FACTOR * self.repeated_bytes);
        let (problem, bytes_max) = match self.budget.is_limited {
            true if memory_bytes.saturating_sub(own_bytes) > memory.total_bytes() => {
                ("repeats the same records, or reads very dense ones,", memory.total_bytes())
            }
            true if unrepeated_bytes > memory.bytes_max() => ("reads records", memory.bytes_max()),
            true if memory_bytes > memory.bytes_max() => {
                ("repeats the same records", memory.bytes_max())
            }
            _ => return memory.grow_to(memory_bytes).map_err(|NoRoom| Error::Needs(Need::Memory)),
        };
        let text = format!(
            "The request {problem} for more than {} MiB of the server's memory. Ask for less at \
             once, such as one prefix or one service, or raise --client-memory.",
            bytes_max >> 20
        );
        Err(Error::Refused(StatusCode::PAYLOAD_TOO_LARGE, text))
    }
}
