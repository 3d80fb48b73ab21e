//! The readers' side of the state machine.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;

use super::defragment::DefragmentRequests;
use super::signal::Signal;
use crate::auth::{Access, Auth};
use crate::data::api::{
    KeyValue, KvError, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
};
use crate::data::auth::AuthInfo;
use crate::data::command::{Alarm, AlarmKind, MemberAttributes};
use crate::data::interval::Interval;
use crate::data::lease::Lease;
use crate::data::row::RowView;
use crate::data::validate::is_read_only;
use crate::engine::EngineError;
use crate::index::key_index::KeyIndex;
use crate::lease::LeaseChange;
use crate::snapshot::staging::Staging;
use crate::store::Store;
use crate::store::apply::{Branch, Check};
use crate::store::effects::Batch;
use crate::store::history::History;
use crate::store::lock::StoreLock;
use crate::store::range::{Fetched, Plan, ReadError, Slice, is_plain};
use crate::store::value_cache::ValueCache;
use crate::watch::{RangeWatch, StreamRegistry, WatchMetrics, WatchStream, WatchableStore};

/// One page for each of four tables. etcd reports a similar size for an empty store, and tools take
/// 0 for a missing field.
const EMPTY_BYTES: u64 = 4 * 4096;

/// The largest value that is encoded without copying it first: a few microseconds under the lock.
const LENT_BYTES_MAX: usize = 32 << 10;

/// The state, for readers on any thread. Clones share it.
///
/// The methods of this type do not wait for the disk while they hold the lock, except to compare an
/// evicted value (see [`ReadHandle::prefetch`]). Those of [`ReadGuard`] hold the lock until their
/// result is complete, even while they read from the engine.
#[derive(Clone)]
pub struct ReadHandle {
    inner: Arc<Inner>,
}

impl std::fmt::Debug for ReadHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadHandle").finish_non_exhaustive()
    }
}

struct Inner {
    /// Shared with the watch streams.
    watchable: Arc<WatchableStore>,
    gauges: Gauges,
    staging: Staging,
    defragment_requests: DefragmentRequests,
    /// Wakes the engine's thread.
    signal: Arc<Signal>,
}

/// Numbers that change with every batch and are read without the lock.
#[derive(Default)]
pub(crate) struct Gauges {
    pub(crate) log_durable: AtomicU64,
    /// The last index that the engine has persisted.
    pub(crate) durable: AtomicU64,
    /// The bytes of batches that the engine has not persisted.
    pub(crate) lag_bytes: AtomicU64,
    /// Whether the engine waits for disk space.
    pub(crate) no_space: AtomicBool,
    auth_version: AtomicU64,
    /// The engine should soon commit everything up to this index.
    pub(crate) wanted: AtomicU64,
    /// Each export from a read-only engine holds a clone.
    pub(crate) read_only_exports: Arc<()>,
    /// Whether the writer waits for these exports. No more begin meanwhile.
    pub(crate) awaits_exports: AtomicBool,
}

/// The use of the memory for the keys' newest values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueCacheMetrics {
    /// The size of the values in memory that count towards the limit.
    pub bytes: u64,
    /// [`Options::value_cache_bytes`](crate::Options).
    pub bytes_max: u64,
    /// How often a value was evicted, or was not loaded with its key.
    pub evictions: u64,
}

/// A consistent view of the state. Commands wait while it exists, so keep it only briefly.
pub struct ReadGuard<'a> {
    store: RwLockReadGuard<'a, Store>,
    reader: &'a ReadHandle,
}

impl std::fmt::Debug for ReadGuard<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadGuard").finish_non_exhaustive()
    }
}

impl ReadHandle {
    pub(crate) fn new(store: Store) -> ReadHandle {
        let gauges = Gauges::default();
        gauges.auth_version.store(store.auth().version(), Ordering::Release);
        let watchable = Arc::new(WatchableStore::new(store));
        let (staging, defragment_requests, signal) = Default::default();
        let inner = Inner { watchable, gauges, staging, defragment_requests, signal };
        ReadHandle { inner: Arc::new(inner) }
    }

    /// Locks the state for reading.
    #[must_use]
    pub fn read(&self) -> ReadGuard<'_> {
        ReadGuard { store: self.store_lock().read(), reader: self }
    }

    /// Reads keys. Also returns the newest revision for the response header. Releases the lock
    /// before it reads rows from the engine.
    ///
    /// # Errors
    /// [`KvError::FutureRevision`], [`KvError::Compacted`], [`KvError::Corrupt`].
    pub fn range(&self, range: &RangeRequest) -> (i64, Result<RangeResponse, KvError>) {
        let (revision, plan) = {
            let guard = self.read();
            (guard.revision(), guard.plan(range, None))
        };
        (revision, plan.and_then(|plan| self.answer(plan, range, None)))
    }

    /// Like [`ReadHandle::range`], but `None` if the read would wait for the disk.
    #[must_use]
    pub fn range_in_memory(
        &self,
        range: &RangeRequest,
    ) -> Option<(i64, Result<RangeResponse, KvError>)> {
        let (revision, plan) = {
            let guard = self.read();
            (guard.revision(), guard.plan(range, None))
        };
        if plan.as_ref().is_ok_and(Plan::needs_engine) {
            return None;
        }
        Some((revision, plan.and_then(|plan| self.answer(plan, range, None))))
    }

    /// Like [`ReadHandle::txn_read`], but `None` if the read would wait for the disk.
    ///
    /// # Panics
    /// If the transaction is not [read-only](crate::is_read_only).
    #[must_use]
    pub fn txn_in_memory(&self, txn: &TxnRequest) -> Option<(i64, Result<TxnResponse, KvError>)> {
        let (revision, plan) = {
            let guard = self.read();
            let is_evicted = |compare| guard.store.compares_evicted(compare);
            if guard.store.cache.has_evicted() && txn.compare.iter().any(is_evicted) {
                return None;
            }
            (guard.revision(), guard.plan_txn(txn))
        };
        if plan.as_ref().is_ok_and(|plan| plan.ranges.iter().any(|(_, plan)| plan.needs_engine())) {
            return None;
        }
        Some((revision, plan.and_then(|plan| self.finish_txn(plan))))
    }

    /// Reads evicted values back into memory, so that a command or a comparison need not wait for
    /// the disk under the lock. It is only a hint: the values may be evicted again at once.
    pub fn prefetch(&self, keys: Vec<Bytes>) {
        for key in keys {
            // The read that needs the value reports any error.
            drop(self.range(&RangeRequest { key, ..RangeRequest::default() }));
        }
    }

    /// Reads one key at the newest revision without copying it: calls `answer` with that revision
    /// and the key's row, if the key exists. Returns `None` without a call if the range requests
    /// anything else, if the value is evicted or so large that others would wait, or if reads are
    /// rejected. [`ReadHandle::range`] handles these cases.
    ///
    /// `answer` holds the lock, so it must be quick.
    pub fn with_latest<T>(
        &self,
        range: &RangeRequest,
        answer: impl FnOnce(i64, Option<RowView<'_>>) -> T,
    ) -> Option<T> {
        let guard = self.read();
        if !is_plain(range) || guard.refuse_while_unreadable().is_err() {
            return None;
        }
        let record = guard.store.keys().get(&range.key).filter(|record| record.is_live());
        if record.is_some_and(KeyIndex::is_evicted) {
            return None;
        }
        let row = record.map(KeyIndex::row);
        let is_small = row.is_none_or(|row| row.value.len() <= LENT_BYTES_MAX);
        is_small.then(|| answer(guard.revision(), row))
    }

    /// Runs a read-only transaction, otherwise like [`ReadHandle::range`].
    ///
    /// # Errors
    /// As [`ReadHandle::range`].
    ///
    /// # Panics
    /// If the transaction is not [read-only](crate::is_read_only).
    pub fn txn_read(&self, txn: &TxnRequest) -> (i64, Result<TxnResponse, KvError>) {
        let (revision, plan) = {
            let guard = self.read();
            (guard.revision(), guard.plan_txn(txn))
        };
        (revision, plan.and_then(|plan| self.finish_txn(plan)))
    }

    /// Returns the newest revision, and the branch that a read-only transaction takes at it.
    pub(crate) fn chosen(&self, txn: &TxnRequest) -> (i64, Result<Chosen, KvError>) {
        let guard = self.read();
        let revision = guard.revision();
        let branch = guard.choose_branch(txn);
        let chosen = branch.map(|branch| {
            let ranges = branch.of(txn).iter().filter_map(|op| match op {
                RequestOp::Range(range) => Some(range.clone()),
                _ => None,
            });
            Chosen { succeeded: branch == Branch::Success, ranges: ranges.collect() }
        });
        (revision, chosen)
    }

    /// The last index that the engine has persisted.
    #[must_use]
    pub fn durable_index(&self) -> u64 {
        self.inner.gauges.durable.load(Ordering::Acquire)
    }

    /// Asks the engine's writer to commit everything up to `index` without waiting for more, as
    /// soon as the log holds it durably. [`ReadHandle::durable_index`] tells when this is done.
    pub fn commit_soon(&self, index: u64) {
        self.inner.gauges.wanted.fetch_max(index, Ordering::AcqRel);
    }

    /// The bytes of effects that wait for the engine. Above
    /// [`Options::engine_lag_bytes_max`](crate::Options), proposals should be rejected as *busy*.
    #[must_use]
    pub fn engine_lag_bytes(&self) -> u64 {
        self.inner.gauges.lag_bytes.load(Ordering::Relaxed)
    }

    /// Whether the engine waits for disk space.
    #[must_use]
    pub fn is_short_of_space(&self) -> bool {
        self.inner.gauges.no_space.load(Ordering::Relaxed)
    }

    /// Whether authentication is enabled. Does not wait for a command that is being applied.
    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.auth_version() != 0
    }

    /// The auth revision while authentication is enabled, and 0 while it is disabled. Permissions
    /// can change only when this number does. It changes before any event of a later revision can
    /// be read, and every change wakes the watch streams that wait.
    #[must_use]
    pub fn auth_version(&self) -> u64 {
        self.inner.gauges.auth_version.load(Ordering::Acquire)
    }

    /// Metrics of the watch streams.
    #[must_use]
    pub fn watch_metrics(&self) -> WatchMetrics {
        self.watch_registry().metrics()
    }

    /// Why the engine could not be read, once that has happened. The member must stop.
    #[must_use]
    pub fn fault(&self) -> Option<EngineError> {
        self.store_lock().fault()
    }

    /// All leases, ordered by ID. Their changes are recorded from now on, for
    /// [`ReadHandle::lease_changes`].
    #[must_use]
    pub fn subscribe_to_leases(&self) -> Vec<Lease> {
        self.write().leases_mut().subscribe()
    }

    /// The changes of leases since the last call, in order. `None` if they are not known: the
    /// caller does not [follow](ReadHandle::subscribe_to_leases) the leases, there were too many
    /// changes, or the whole state was replaced.
    #[must_use]
    pub fn lease_changes(&self) -> Option<Vec<LeaseChange>> {
        self.write().leases_mut().take_changes()
    }

    /// Stops recording changes of leases.
    pub fn unsubscribe_from_leases(&self) {
        self.write().leases_mut().unsubscribe();
    }

    pub(crate) fn store_lock(&self) -> &StoreLock {
        &self.inner.watchable.lock
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Store> {
        self.store_lock().write()
    }

    /// Updates the auth version; the caller holds the write lock. Returns whether it has changed.
    /// The caller must then wake the watch streams once the lock is released.
    pub(crate) fn gauge_auth(&self, store: &Store) -> bool {
        let version = store.auth().version();
        self.inner.gauges.auth_version.swap(version, Ordering::AcqRel) != version
    }

    pub(crate) fn gauges(&self) -> &Gauges {
        &self.inner.gauges
    }

    pub(crate) fn staging(&self) -> &Staging {
        &self.inner.staging
    }

    pub(crate) fn defragment_requests(&self) -> &DefragmentRequests {
        &self.inner.defragment_requests
    }

    pub(crate) fn signal(&self) -> &Arc<Signal> {
        &self.inner.signal
    }

    pub(crate) fn watch_registry(&self) -> &StreamRegistry {
        &self.inner.watchable.registry
    }

    /// Replaces the present state and returns it. The caller must wake the watch streams once the
    /// lock is released.
    pub(crate) fn replace(&self, present: &mut Store, mut store: Store) -> Store {
        store.cache.succeed(&present.cache);
        store.set_interest(self.watch_registry().interest());
        self.watch_registry().replaced(store.last_closed());
        std::mem::replace(present, store)
    }

    pub(crate) fn fail(&self, error: EngineError) -> KvError {
        self.store_lock().fail(error)
    }

    pub(crate) fn finish(
        &self,
        plan: Plan,
        range: &RangeRequest,
        fetched: Option<&mut Fetched>,
    ) -> Result<Vec<KeyValue>, KvError> {
        Ok(self.answer(plan, range, fetched)?.kvs)
    }

    pub(crate) fn answer(
        &self,
        plan: Plan,
        range: &RangeRequest,
        fetched: Option<&mut Fetched>,
    ) -> Result<RangeResponse, KvError> {
        let caches_in = plan.caches_in;
        let response = plan.finish(range, fetched).map_err(|error| self.fail(error))?;
        // Caching is optional, so it does not wait for the lock, which the caller may even hold.
        if let Some(generation) = caches_in
            && let Some(mut store) = self.store_lock().try_write()
        {
            store.cache_values(generation, &response.kvs);
        }
        Ok(response)
    }

    fn finish_txn(&self, plan: TxnPlan<'_>) -> Result<TxnResponse, KvError> {
        let mut responses = Vec::with_capacity(plan.ranges.len());
        let mut fetched = plan.fetched;
        for (range, plan) in plan.ranges {
            responses.push(ResponseOp::Range(self.answer(plan, range, Some(&mut fetched))?));
        }
        Ok(TxnResponse { succeeded: plan.succeeded, responses })
    }
}

pub(crate) struct Chosen {
    pub(crate) succeeded: bool,
    pub(crate) ranges: Vec<RangeRequest>,
}

/// A read-only transaction whose keys have been found.
struct TxnPlan<'r> {
    succeeded: bool,
    ranges: Vec<(&'r RangeRequest, Plan)>,
    fetched: Fetched,
}

impl ReadGuard<'_> {
    /// Reads keys.
    ///
    /// # Errors
    /// [`KvError::FutureRevision`], [`KvError::Compacted`], [`KvError::Corrupt`].
    pub fn range(&self, range: &RangeRequest) -> Result<RangeResponse, KvError> {
        self.plan(range, None).and_then(|plan| self.reader.answer(plan, range, None))
    }

    /// Runs a read-only transaction.
    ///
    /// # Errors
    /// As [`ReadGuard::range`].
    ///
    /// # Panics
    /// If the transaction is not [read-only](crate::is_read_only).
    pub fn txn_read(&self, txn: &TxnRequest) -> Result<TxnResponse, KvError> {
        self.plan_txn(txn).and_then(|plan| self.reader.finish_txn(plan))
    }

    /// The newest revision.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.store.revision()
    }

    /// The oldest revision that can be read; -1 before any compaction, as in etcd.
    #[must_use]
    pub fn compact_revision(&self) -> i64 {
        self.store.compact_revision()
    }

    /// The alarms that are raised, by kind and member.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        self.store.alarms().iter().copied().filter(Alarm::is_listed).collect()
    }

    /// The epoch of a standby; `None` if the store accepts clients' writes.
    #[must_use]
    pub fn standby_epoch(&self) -> Option<u64> {
        self.store.standby_epoch()
    }

    /// Whether an alarm of this type is raised for any member.
    #[must_use]
    pub fn is_raised(&self, kind: AlarmKind) -> bool {
        self.store.is_raised(kind)
    }

    /// What the members have published, ordered by ID.
    #[must_use]
    pub fn members(&self) -> Vec<MemberAttributes> {
        self.store.members().values().cloned().collect()
    }

    /// The lease with this ID.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<Lease> {
        self.store.leases().get(id)
    }

    /// All leases, ordered by ID.
    #[must_use]
    pub fn leases(&self) -> Vec<Lease> {
        self.store.leases().iter().collect()
    }

    /// How many leases there are.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.store.leases().len()
    }

    /// The keys that hold a lease, in order; `None` if there is no such lease.
    #[must_use]
    pub fn lease_keys(&self, id: i64) -> Option<impl ExactSizeIterator<Item = &Bytes>> {
        self.store.leases().keys(id).map(|keys| keys.iter())
    }

    /// Users and roles.
    #[must_use]
    pub fn auth(&self) -> &Auth {
        self.store.auth()
    }

    /// Checks whether a caller may read something or manage the cluster. Commands that change the
    /// store are checked when they are applied.
    ///
    /// # Errors
    /// [`KvError::UserEmpty`], [`KvError::AuthOldRevision`], [`KvError::UserNotFound`],
    /// [`KvError::PermissionDenied`]; none while authentication is disabled.
    pub fn permit(&self, auth_info: &AuthInfo, access: Access<'_>) -> Result<(), KvError> {
        self.store.access_control().admit(auth_info, access)
    }

    /// The bytes of all rows that are not removed, of the leases, and of an empty store. The quota
    /// limits this number. It is the same on every member once compactions are complete.
    #[must_use]
    pub fn size_in_use(&self) -> u64 {
        EMPTY_BYTES + self.store.bytes() + self.store.leases().bytes()
    }

    /// The bytes that the store occupies: the engine's file or, without an engine, the rows.
    #[must_use]
    pub fn size(&self) -> u64 {
        match self.store.history() {
            History::Memory(_) => self.store.bytes(),
            History::Engine { engine, .. } => engine.size(),
        }
    }

    /// The number of keys that exist at the newest revision.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.store.live()
    }

    /// Without an engine nothing counts, and there is no limit.
    #[must_use]
    pub fn value_cache(&self) -> ValueCacheMetrics {
        let ValueCache { bytes, bytes_max, evictions, .. } = self.store.cache;
        ValueCacheMetrics { bytes, bytes_max, evictions }
    }

    /// Whether the key's newest value is only in the engine, or waits for it.
    #[must_use]
    pub fn is_evicted(&self, key: &[u8]) -> bool {
        self.store.cache.has_evicted()
            && self.store.keys().get(key).is_some_and(KeyIndex::is_evicted)
    }

    /// The keys whose evicted values a transaction would read if it ran now, for
    /// [`ReadHandle::prefetch`]. Of an interval it names at most the first key.
    #[must_use]
    pub fn evicted_keys(&self, txn: &TxnRequest) -> Vec<Bytes> {
        let mut keys = Vec::new();
        if self.store.cache.has_evicted() {
            self.store.evicted_keys(txn, &mut keys);
        }
        keys
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// The batches that the engine has not persisted, the oldest first.
    pub(crate) fn waiting_batches(&self) -> impl Iterator<Item = &Arc<Batch>> {
        let queue = match self.store.history() {
            History::Memory(_) => None,
            History::Engine { queue, .. } => Some(queue),
        };
        queue.into_iter().flatten()
    }

    /// The CORRUPT alarm does not reject reads, as in etcd: one member raises it for all, and most
    /// members have the right state.
    fn refuse_while_unreadable(&self) -> Result<(), KvError> {
        if self.reader.store_lock().is_unreadable() { Err(KvError::Corrupt) } else { Ok(()) }
    }

    pub(crate) fn plan(
        &self,
        range: &RangeRequest,
        fetched: Option<&mut Fetched>,
    ) -> Result<Plan, KvError> {
        self.refuse_while_unreadable()?;
        let plan = self.store.plan(range, self.store.revision(), fetched);
        plan.map_err(|error| self.refusal(error))
    }

    pub(crate) fn plan_slice(
        &self,
        range: &RangeRequest,
        keys_max: usize,
        fetched: Option<&mut Fetched>,
    ) -> Result<Slice, KvError> {
        self.refuse_while_unreadable()?;
        let slice = self.store.plan_slice(range, self.store.revision(), keys_max, fetched);
        slice.map_err(|error| self.refusal(error))
    }

    /// Ignores the range's options other than its revision.
    pub(crate) fn count(&self, range: &RangeRequest) -> i64 {
        let bounds = Interval::new(&range.key, &range.range_end).bounds();
        bounds.map_or(0, |bounds| self.store.keys().count(bounds, range.revision) as i64)
    }

    fn choose_branch(&self, txn: &TxnRequest) -> Result<Branch, KvError> {
        assert!(is_read_only(txn), "a transaction that writes goes through the log");
        self.refuse_while_unreadable()?;
        let mut path = Vec::new();
        self.store.choose(txn, &mut path).map_err(|error| self.reader.fail(error))?;
        self.store.check_branch(txn, &mut path.iter(), Check::Ranges)?;
        Ok(path[0])
    }

    fn plan_txn<'r>(&self, txn: &'r TxnRequest) -> Result<TxnPlan<'r>, KvError> {
        let branch = self.choose_branch(txn)?;
        let (mut ranges, mut fetched) = (Vec::new(), Fetched::default());
        for op in branch.of(txn) {
            if let RequestOp::Range(range) = op {
                let plan = self.store.plan(range, self.store.revision(), Some(&mut fetched));
                ranges.push((range, plan.map_err(|error| self.refusal(error))?));
            }
        }
        Ok(TxnPlan { succeeded: branch == Branch::Success, ranges, fetched })
    }

    fn refusal(&self, error: ReadError) -> KvError {
        match error {
            ReadError::Kv(error) => error,
            ReadError::Engine(error) => self.reader.fail(error),
        }
    }
}

impl WatchStream {
    /// A stream without watchers.
    #[must_use]
    pub fn new(reader: &ReadHandle) -> WatchStream {
        WatchStream::over(Arc::clone(&reader.inner.watchable))
    }
}

impl RangeWatch {
    /// Waits for changes of the keys from `start` up to, but not including, `end`.
    #[must_use]
    pub fn new(reader: &ReadHandle, start: &Bytes, end: &Bytes) -> RangeWatch {
        RangeWatch::over(Arc::clone(&reader.inner.watchable), start, end)
    }
}
