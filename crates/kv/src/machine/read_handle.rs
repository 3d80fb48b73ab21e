//! The readers' side of the state machine.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, RwLockReadGuard, RwLockWriteGuard};
use std::task::Waker;

use bytes::Bytes;

use super::defragment::DefragmentRequests;
use super::signal::Signal;
use crate::auth::{Access, Auth};
use crate::data::api::{KvError, RangeRequest, TxnRequest};
use crate::data::auth::AuthInfo;
use crate::data::command::{Alarm, AlarmKind, MemberAttributes};
use crate::data::lease::Lease;
use crate::data::prefix_quota::PrefixQuota;
use crate::data::row::{RowView, decode_message};
use crate::engine::EngineError;
use crate::engine::value_log::{self, DiskAccess};
use crate::index::key_index::KeyIndex;
use crate::lease::LeaseChange;
use crate::snapshot::staging::Staging;
use crate::store::Store;
use crate::store::effects::Batch;
use crate::store::history::History;
use crate::store::lock::StoreLock;
use crate::store::range::{ReadError, is_plain};
use crate::store::value_cache::ValueCacheMetrics;
use crate::watch::{RangeWatch, StreamRegistry, WatchMetrics, WatchStream, WatchableStore};

/// The size in use of an empty store: one page for each of four tables. etcd reports a similar
/// size, and tools take 0 for a missing field.
const EMPTY_BYTES: u64 = 4 * 4096;

/// The largest value that [`ReadHandle::with_latest`] lends out. The caller encodes it under the
/// lock, so a larger one would delay commands.
const LENT_BYTES_MAX: usize = 32 << 10;

/// How many leases [`ReadHandle::leases_in_steps`] copies under the lock: some microseconds.
const LEASES_AT_ONCE: usize = 1024;

/// A shared handle for readers on any thread.
///
/// It reads the disk without the store's lock, except to compare a value.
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
    watchable: Arc<WatchableStore>,
    gauges: Gauges,
    staging: Staging,
    defragment_requests: DefragmentRequests,
    signal: Arc<Signal>,
}

/// Numbers that the threads of a store exchange without its lock.
#[derive(Default)]
pub(crate) struct Gauges {
    /// The last index that this member's log holds durably.
    pub(crate) log_durable: AtomicU64,
    /// The last index that the engine has persisted.
    pub(crate) durable: AtomicU64,
    /// The bytes of the batches that the engine has not persisted.
    pub(crate) lag_bytes: AtomicU64,
    /// Whether the engine waits for disk space.
    pub(crate) no_space: AtomicBool,
    /// See [`ReadHandle::apply_bytes_peak`].
    pub(crate) apply_bytes_peak: AtomicU64,
    /// See [`ReadHandle::auth_version`].
    auth_version: AtomicU64,
    /// See [`ReadHandle::auth_changes`].
    auth_changes: AtomicU64,
    /// The engine should commit up to this index without waiting for more.
    pub(crate) wanted: AtomicU64,
    /// Counts the exports from a read-only engine, each of which holds a clone.
    pub(crate) read_only_exports: Arc<()>,
    /// Whether the writer waits for those exports to reopen the file. No new one begins meanwhile.
    pub(crate) awaits_exports: AtomicBool,
}

/// A consistent view of the state. It blocks commands, so keep it briefly.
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
        let inner = Inner {
            watchable,
            gauges,
            staging: Staging::default(),
            defragment_requests: DefragmentRequests::default(),
            signal: Arc::default(),
        };
        ReadHandle { inner: Arc::new(inner) }
    }

    /// Locks the state for reading.
    #[must_use]
    pub fn read(&self) -> ReadGuard<'_> {
        ReadGuard { store: self.store_lock().read(), reader: self }
    }

    /// Brings values into the system's page cache, so that the commands that need them, and all
    /// commands after those, need not wait for the disk.
    pub fn prefetch(&self, keys: Vec<Bytes>) {
        for key in keys {
            // The read that needs the value reports any error.
            drop(self.range(&RangeRequest { key, ..RangeRequest::default() }));
        }
    }

    /// Calls `answer` with the newest revision and one key's row, without waiting for the disk.
    /// `None` if the read needs [`ReadHandle::range`].
    ///
    /// `answer` may hold the lock, so it must be quick.
    pub fn with_latest<T>(
        &self,
        range: &RangeRequest,
        answer: impl FnOnce(i64, Option<RowView<'_>>) -> T,
    ) -> Option<T> {
        let guard = self.read();
        if !is_plain(range) || guard.check_no_fault().is_err() {
            return None;
        }
        let record = guard.store.keys().get(&range.key).filter(|record| record.is_live());
        let store = &*guard.store;
        let cached;
        let row = match record {
            Some(record) if record.value_bytes() > LENT_BYTES_MAX => return None,
            Some(record) if record.is_out_of_line() => {
                let newest = record.newest();
                cached = store.cache.get(newest.revision);
                let row = cached.as_ref().map(|entry| entry.content.row(record.key(), newest));
                let row = row.or_else(|| store.history().waiting_row(newest.revision));
                if row.is_none() {
                    let (revision, stored) =
                        (store.revision(), store.locate(newest.revision, true)?);
                    drop(guard);
                    let message = stored.row.message(DiskAccess::Forbidden).ok()?;
                    stored.offer(&message, DiskAccess::Forbidden);
                    return Some(answer(revision, Some(decode_message(&message).ok()?)));
                }
                row
            }
            record => record.map(KeyIndex::row),
        };
        Some(answer(guard.revision(), row))
    }

    /// Drops the cached values that nobody has read since the last call. Call it at intervals, on a
    /// thread that may take some milliseconds.
    pub fn expire_values(&self) {
        let cache = Arc::clone(&self.read().store.cache);
        cache.expire();
    }

    /// The last index that the engine has persisted.
    #[must_use]
    pub fn durable_index(&self) -> u64 {
        self.inner.gauges.durable.load(Ordering::Acquire)
    }

    /// Requests a commit up to `index` as soon as the log holds it durably.
    pub fn commit_soon(&self, index: u64) {
        self.inner.gauges.wanted.fetch_max(index, Ordering::AcqRel);
    }

    /// The bytes that wait for the engine.
    #[must_use]
    pub fn engine_lag_bytes(&self) -> u64 {
        self.inner.gauges.lag_bytes.load(Ordering::Relaxed)
    }

    /// The most memory that a run of commands has taken for stored values, in bytes: those that
    /// were prefetched or put into responses, less those that have left the cache. It
    /// never exceeds [`Options::prefetch_bytes_max`](crate::Options), which the simulator checks.
    #[must_use]
    pub fn apply_bytes_peak(&self) -> u64 {
        self.inner.gauges.apply_bytes_peak.load(Ordering::Relaxed)
    }

    /// About how much memory the index of keys, the leases, the users and the roles take, in bytes.
    /// It locks the state for a moment.
    #[must_use]
    pub fn index_bytes(&self) -> u64 {
        self.read().store.index_bytes()
    }

    /// Whether the engine waits for disk space.
    #[must_use]
    pub fn is_short_of_space(&self) -> bool {
        self.inner.gauges.no_space.load(Ordering::Relaxed)
    }

    /// Whether authentication is enabled. Lock-free.
    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.auth_version() != 0
    }

    /// The auth revision, or 0 while authentication is disabled. It changes before any later event
    /// can be read, and each change wakes the watch streams.
    #[must_use]
    pub fn auth_version(&self) -> u64 {
        self.inner.gauges.auth_version.load(Ordering::Acquire)
    }

    /// How often the [auth version](ReadHandle::auth_version) has changed in this process. Unlike
    /// that version, the count also shows that authentication was enabled and disabled again.
    #[must_use]
    pub fn auth_changes(&self) -> u64 {
        self.inner.gauges.auth_changes.load(Ordering::Acquire)
    }

    /// Metrics of the watch streams.
    #[must_use]
    pub fn watch_metrics(&self) -> WatchMetrics {
        self.watch_registry().metrics()
    }

    /// Lets another thread wake the watch streams. One write may concern very many of them, and
    /// waking them all would delay the next commands. `offload` must return quickly, and see to it
    /// that each waker is called. Only the first call has an effect.
    pub fn offload_wakeups(&self, offload: impl Fn(Vec<Waker>) + Send + Sync + 'static) {
        self.watch_registry().set_offload(Box::new(offload));
    }

    /// The engine's read error, if any. The member must then stop.
    #[must_use]
    pub fn fault(&self) -> Option<EngineError> {
        self.store_lock().fault()
    }

    /// All leases, ordered by ID. Unlike [`ReadGuard::leases`], it lets commands be applied
    /// meanwhile, so a lease that is granted or ends during the call may or may not be listed.
    #[must_use]
    pub fn leases_in_steps(&self) -> Vec<Lease> {
        let mut leases: Vec<Lease> = Vec::new();
        let mut from = Some(i64::MIN);
        while let Some(id) = from {
            // Growing may copy the whole list, so it comes before the lock.
            leases.reserve(LEASES_AT_ONCE);
            let guard = self.read();
            let mut rest = guard.store.leases().iter_from(id);
            leases.extend(rest.by_ref().take(LEASES_AT_ONCE));
            from = rest.next().map(|lease| lease.uid.id);
        }
        leases
    }

    /// Returns all leases and starts recording their changes.
    #[must_use]
    pub fn subscribe_to_leases(&self) -> Vec<Lease> {
        self.write().leases_mut().subscribe()
    }

    /// The changes since the last call. `None` without a subscription, after too many changes, or
    /// after a restore.
    #[must_use]
    pub fn lease_changes(&self) -> Option<Vec<LeaseChange>> {
        self.write().leases_mut().take_changes()
    }

    /// Stops recording lease changes.
    pub fn unsubscribe_from_leases(&self) {
        self.write().leases_mut().unsubscribe();
    }

    pub(crate) fn store_lock(&self) -> &StoreLock {
        &self.inner.watchable.lock
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Store> {
        self.store_lock().write()
    }

    /// Publishes the auth version, under the write lock. If it returns true, the version has
    /// changed, and the caller must wake the watch streams after unlocking.
    pub(crate) fn publish_auth_version(&self, store: &Store) -> bool {
        let version = store.auth().version();
        let has_changed = self.inner.gauges.auth_version.swap(version, Ordering::AcqRel) != version;
        // Whoever reads the new count must also read the new version.
        if has_changed {
            self.inner.gauges.auth_changes.fetch_add(1, Ordering::AcqRel);
        }
        has_changed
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

    /// Installs another store, and returns the old one. The caller must wake the watch streams
    /// after unlocking.
    pub(crate) fn replace(&self, present: &mut Store, mut store: Store) -> Store {
        store.generation = present.generation + 1;
        self.watch_registry().replaced(store.last_closed());
        std::mem::replace(present, store)
    }

    pub(crate) fn fail(&self, error: EngineError) -> KvError {
        self.store_lock().fail(error)
    }
}

impl ReadGuard<'_> {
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

    /// The active alarms.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        self.store.alarms().iter().copied().filter(Alarm::is_listed).collect()
    }

    /// `None` unless the store is a standby.
    #[must_use]
    pub fn standby_epoch(&self) -> Option<u64> {
        self.store.standby_epoch()
    }

    /// What a standby last learnt about its source, since this member started or installed a
    /// snapshot.
    #[must_use]
    pub fn source_report(&self) -> Option<crate::data::standby::SourceReport> {
        self.store.source_report
    }

    /// Whether any member has this alarm.
    #[must_use]
    pub fn is_raised(&self, kind: AlarmKind) -> bool {
        self.store.is_raised(kind)
    }

    /// What the cluster remembers of its backups.
    #[must_use]
    pub fn lineage(&self) -> bytes::Bytes {
        self.store.lineage.clone()
    }

    /// The members' attributes, ordered by ID.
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

    /// The number of leases.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.store.leases().len()
    }

    /// A lease's keys, in order, if it exists.
    #[must_use]
    pub fn lease_keys(&self, id: i64) -> Option<impl ExactSizeIterator<Item = &Bytes>> {
        self.store.leases().keys(id).map(|keys| keys.iter())
    }

    /// The quotas, ordered by prefix.
    #[must_use]
    pub fn quotas(&self) -> &[PrefixQuota] {
        self.store.quotas().all()
    }

    /// Says which prefix is full, for [`KvError::PrefixFull`] with this ID. `None` if its quota has
    /// been deleted since.
    #[must_use]
    pub fn describe_full_prefix(&self, id: u32) -> Option<String> {
        let quota = self.quotas().iter().find(|quota| quota.id() == id)?;
        Some(format!("the quota of the prefix \"{}\" is exceeded", quota.prefix.escape_ascii()))
    }

    /// Users and roles.
    #[must_use]
    pub fn auth(&self) -> &Auth {
        self.store.auth()
    }

    /// Authorises a read or a cluster operation. Writes are checked when applied.
    ///
    /// # Errors
    /// [`KvError::UserEmpty`], [`KvError::AuthOldRevision`], [`KvError::UserNotFound`],
    /// [`KvError::PermissionDenied`].
    pub fn permit(&self, auth_info: &AuthInfo, access: Access<'_>) -> Result<(), KvError> {
        self.store.access_control().admit(auth_info, access)
    }

    /// The bytes that count towards the quota. Equal on all members once compactions are complete.
    #[must_use]
    pub fn size_in_use(&self) -> u64 {
        EMPTY_BYTES + self.store.bytes() + self.store.leases().bytes()
    }

    /// The bytes of the engine's files or, without an engine, of the rows.
    #[must_use]
    pub fn size(&self) -> u64 {
        match self.store.history() {
            History::Memory(_) => self.store.bytes(),
            History::Engine { engine, .. } => engine.size(),
        }
    }

    /// The files that the store needs in its [value log](crate::VALUES_DIRECTORY).
    #[must_use]
    pub fn segment_names(&self) -> Vec<String> {
        let usage = self.store.history().engine().map(|engine| engine.usage());
        usage.unwrap_or_default().0.into_keys().map(value_log::name_of).collect()
    }

    /// The number of live keys.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.store.live()
    }

    /// Metrics of the value cache.
    #[must_use]
    pub fn value_cache(&self) -> ValueCacheMetrics {
        self.store.cache.metrics()
    }

    /// Whether only the engine has the key's newest value.
    #[must_use]
    pub fn is_cold(&self, key: &[u8]) -> bool {
        self.store.cold_rows_in(key, &[]).next().is_some()
    }

    /// The keys whose values a transaction would read from the engine to compare or keep them, at
    /// most one per interval.
    #[must_use]
    pub fn cold_keys(&self, txn: &TxnRequest) -> Vec<Bytes> {
        let mut keys = Vec::new();
        self.store.cold_keys(txn, &mut keys);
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

    /// Fails once a read of this member's engine has failed. The CORRUPT alarm alone does not
    /// reject reads, as in etcd: one member raises it for all, and most members have the right
    /// state.
    pub(super) fn check_no_fault(&self) -> Result<(), KvError> {
        if self.reader.store_lock().is_unreadable() { Err(KvError::Corrupt) } else { Ok(()) }
    }

    pub(super) fn refusal(&self, error: ReadError) -> KvError {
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
