//! Implements [`Store`] over the member that runs in this process.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::BytesMut;
use jangada::raw::LeaderCallError;
use jangada_entry::EntryBuilder;
use jangada_kv::{
    AlarmKind, Command, FIRST_COMMAND_VERSION, KvError, MemberAttributes, ReadHandle, Reply,
};
use jangada_ops::membership::{self, Connection};
use jangada_ops::prometheus::{Exposition, Kind};
use jangada_ops::{
    Application, Cluster, LocalMember, Published, RequestError, Runtime, TokioRuntime, Usage,
    broken,
};
use tokio::sync::Semaphore;

use crate::lease::{LeaseInternalRequest, LeaseInternalResponse, Malformed};
use crate::machine::KvMachine;
use crate::member_api::{ExportError, Exported, Sizes, Store};
use crate::memory::{IndexLimits, IndexMonitor};
use crate::metrics::Metrics;

/// Concurrent scans of the whole store. Each takes a processor and keeps the storage engine from
/// reusing pages.
const OFFLOADED_MAX: usize = 2;

/// The delay before an export is retried on a full disk. The storage engine takes some milliseconds
/// to find out whether the disk is still full.
const EXPORT_PAUSE: Duration = Duration::from_millis(5);

/// The delay before a failed call to the lessor is retried: shorter than an election, and about as
/// long as a leadership transfer.
const LESSOR_PAUSE: Duration = Duration::from_millis(20);

/// A member whose application is the key-value store.
pub type KvMember<R = TokioRuntime> = LocalMember<LocalStore, R>;

/// A member's store and its settings.
pub struct LocalStoreOptions {
    /// The store.
    pub store: ReadHandle,
    /// Its metrics.
    pub metrics: Arc<Metrics>,
    /// The storage quota in bytes; 0 for none.
    pub quota_bytes: u64,
    /// The limits on the memory of the index; `None` if the member's memory is unknown.
    pub index_limits: Option<IndexLimits>,
    /// The minimum TTL of a lease, in seconds.
    pub lease_ttl_min: i64,
}

impl std::fmt::Debug for LocalStoreOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalStoreOptions").finish_non_exhaustive()
    }
}

/// The key-value store as the application of a [`KvMember`].
#[derive(Debug)]
pub struct LocalStore {
    options: LocalStoreOptions,
    /// Lease IDs generated since the start.
    lease_ids: AtomicU64,
    /// Limits concurrent long reads to [`OFFLOADED_MAX`].
    offloaded: Arc<Semaphore>,
    index_monitor: Option<Mutex<IndexMonitor>>,
}

impl LocalStore {
    /// Wraps an open store.
    #[must_use]
    pub fn new(options: LocalStoreOptions) -> LocalStore {
        let offloaded = Arc::new(Semaphore::new(OFFLOADED_MAX));
        let index_monitor = options.index_limits.map(IndexMonitor::new).map(Mutex::new);
        LocalStore { options, lease_ids: AtomicU64::new(0), offloaded, index_monitor }
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.options.metrics
    }

    fn sizes(&self) -> Sizes {
        let guard = self.options.store.read();
        Sizes {
            allocated: guard.size(),
            in_use: guard.size_in_use(),
            quota: self.options.quota_bytes,
        }
    }
}

impl Application for LocalStore {
    type Machine = KvMachine;

    fn published(&self) -> Vec<Published> {
        published(self.options.store.read().members())
    }

    fn unpublish_command(&self, member: u64) -> (BytesMut, u16) {
        let command = Command::RemoveMemberAttributes(member);
        (encoded(&command), command.version())
    }

    fn is_short_of_space(&self) -> bool {
        self.options.store.is_short_of_space()
    }

    fn check_memory(&self, now: Duration) -> u64 {
        let Some(monitor) = &self.index_monitor else { return u64::MAX };
        let index_bytes = self.options.store.index_bytes();
        let mut monitor = monitor.lock().expect("the monitor does not panic");
        monitor.check(now, index_bytes).unwrap_or_else(|error| broken(&error))
    }

    fn is_over_quota(&self) -> bool {
        self.options.store.read().is_raised(AlarmKind::NoSpace)
    }

    fn alarms(&self) -> Vec<String> {
        let describe = |alarm: jangada_kv::Alarm| match alarm.kind {
            AlarmKind::NoSpace => "the alarm NOSPACE is raised".to_owned(),
            _ => {
                let member = jangada_ops::names::name_of(alarm.member);
                format!("the alarm CORRUPT is raised for {member}")
            }
        };
        self.options.store.read().alarms().into_iter().map(describe).collect()
    }

    fn lag_bytes(&self) -> u64 {
        self.options.store.engine_lag_bytes()
    }

    fn durable_index(&self) -> u64 {
        self.options.store.durable_index()
    }

    fn usage(&self) -> Usage {
        let LocalStoreOptions { store, metrics, .. } = &self.options;
        let (sizes, watches) = (self.sizes(), store.watch_metrics());
        Usage {
            file_bytes: sizes.allocated,
            in_use_bytes: sizes.in_use,
            quota_bytes: sizes.quota,
            watchers: watches.watchers,
            slow_watchers: watches.slow_watchers,
            writes: metrics.puts.get() + metrics.deletes.get(),
            reads: metrics.ranges.get(),
        }
    }

    fn expose(&self, exposition: &mut Exposition) {
        expose_written_bytes(exposition);
        let store = &self.options.store;
        exposition
            .family(
                "jangada_backend_lag_bytes",
                Kind::Gauge,
                "Bytes of applied changes that the storage engine has not persisted yet.",
            )
            .sample(&[], store.engine_lag_bytes());
        exposition
            .family("jangada_index_bytes", Kind::Gauge, "Memory of keys, leases, users and roles.")
            .sample(&[], store.index_bytes());
        exposition
            .family(
                "jangada_index_limit_bytes",
                Kind::Gauge,
                "The size of the index at which this member counts as full; 0 for no limit.",
            )
            .sample(&[], self.options.index_limits.map_or(0, |limits| limits.growth_bytes_max));
        let cache = store.read().value_cache();
        exposition
            .family("jangada_value_cache_bytes", Kind::Gauge, "The memory of the cached values.")
            .sample(&[], cache.bytes);
        exposition
            .family(
                "jangada_value_cache_limit_bytes",
                Kind::Gauge,
                "The part of the memory budget that the buffers and the index leave for values.",
            )
            .sample(&[], cache.bytes_max);
        exposition
            .family(
                "jangada_value_cache_misses_total",
                Kind::Counter,
                "Newest values that were read from the storage engine on a thread that may wait.",
            )
            .sample(&[], cache.misses);
        exposition
            .family(
                "jangada_value_inline_reads_total",
                Kind::Counter,
                "Newest values that were read from the page cache without a change of threads.",
            )
            .sample(&[], cache.inline_reads);
    }
}

fn expose_written_bytes(exposition: &mut Exposition) {
    use jangada_kv::FileKind;
    let log = jangada_wal::written_bytes();
    let mut family = exposition.family(
        "jangada_disk_written_bytes_total",
        Kind::Counter,
        "Bytes written to each kind of file.",
    );
    for (file, bytes) in [
        ("log", log.batches),
        ("log_zeros", log.zeros),
        ("value_log", FileKind::ValueLog.written_bytes()),
        ("value_log_copy", FileKind::ValueLogCopy.written_bytes()),
        ("table", FileKind::Table.written_bytes()),
        ("checkpoint", FileKind::Checkpoint.written_bytes()),
    ] {
        family.sample(&[("file", file)], bytes);
    }
}

impl<R: Runtime> Store for KvMember<R> {
    async fn propose(&self, command: Command) -> Result<Reply, RequestError> {
        self.propose_and_wait(encoded(&command), command.version()).await
    }

    fn propose_encoded(
        &self,
        buffer: BytesMut,
    ) -> impl Future<Output = Result<Reply, RequestError>> + Send {
        self.propose_and_wait(buffer, FIRST_COMMAND_VERSION)
    }

    fn store(&self) -> &ReadHandle {
        &self.application().options.store
    }

    async fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ReadHandle) -> T + Send + 'static,
    ) -> T {
        let offloaded = Arc::clone(&self.application().offloaded);
        let permit = offloaded.acquire_owned().await.expect("the semaphore is never closed");
        let store = self.store().clone();
        let work = move || {
            let _permit = permit;
            work(&store)
        };
        self.compute(work).await
    }

    fn sizes(&self) -> Sizes {
        self.application().sizes()
    }

    fn quota(&self) -> Option<u64> {
        Some(self.application().options.quota_bytes).filter(|quota| *quota > 0)
    }

    fn lease_ttl_min(&self) -> i64 {
        self.application().options.lease_ttl_min
    }

    async fn export(&self) -> Result<Exported, ExportError> {
        let until = self.now() + self.request_timeout();
        let mut state = loop {
            match self.offload(ReadHandle::export).await {
                Err(KvError::NoSpace) if self.now() > until => return Err(ExportError::DiskFull),
                Err(KvError::NoSpace) => self.pause(EXPORT_PAUSE).await,
                exported => break exported?,
            }
        };
        if !self.can_be_repaired() {
            state.tolerate_corruption();
        }
        // Only a store that has applied nothing has no record.
        let applied_state = match state.record() {
            record if record.is_empty() => jangada::driver::AppliedState::default(),
            record => jangada::driver::AppliedState::decode(record)
                .expect("the start has read this record, or this program has written it"),
        };
        let configuration = applied_state.membership.configuration();
        let unconnected = |_| Connection::None;
        let members = membership::members_of(
            configuration,
            &published(state.members().to_vec()),
            unconnected,
        );
        let removed = applied_state.membership.removed().iter().map(|id| id.0).collect();
        Ok(Exported { term: applied_state.applied.term.0, members, removed, state })
    }

    async fn renew_leases(&self, ids: Vec<i64>) -> Result<Vec<Option<i64>>, RequestError> {
        let count = ids.len();
        ask_lessor(self, &LeaseInternalRequest::Renew(ids), count).await
    }

    async fn leases_remaining(&self, ids: Vec<i64>) -> Result<Vec<Option<i64>>, RequestError> {
        let count = ids.len();
        ask_lessor(self, &LeaseInternalRequest::Remaining(ids), count).await
    }

    /// Hashes the member ID, the applied index and a counter. The applied index keeps IDs distinct
    /// across restarts.
    fn new_lease_id(&self) -> i64 {
        let number = self.application().lease_ids.fetch_add(1, Ordering::Relaxed);
        let place = self.handle().with_status(|status| status.applied_state.applied.index.0);
        let mut id = self.status().member_id;
        for word in [place, number] {
            id = (id ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            id ^= id >> 32;
        }
        i64::try_from(id >> 1).expect("the highest bit is clear").max(1)
    }
}

/// How often a request that waits for the lessor asks whether this member can still serve.
const AVAILABILITY_POLL: Duration = Duration::from_millis(250);

/// Sends a request about `count` leases to the leader, and retries until the request timeout.
/// That is safe because the requests are idempotent. A member that cannot serve gives up earlier,
/// so that the client can still renew through another one.
async fn ask_lessor(
    member: &KvMember<impl Runtime>,
    request: &LeaseInternalRequest,
    count: usize,
) -> Result<Vec<Option<i64>>, RequestError> {
    let bytes = request.encode();
    let answered = async {
        loop {
            match member.handle().call_leader(bytes.clone()).await {
                Ok(bytes) => match LeaseInternalResponse::decode(&bytes, count) {
                    Ok(response) => return Ok(response.0),
                    Err(Malformed) => return Err(RequestError::NotCapable),
                },
                Err(LeaderCallError::Stopped) => return Err(RequestError::Stopped),
                Err(LeaderCallError::TooLarge) => return Err(RequestError::TooLarge),
                Err(_) => member.pause(LESSOR_PAUSE).await,
            }
        }
    };
    let mut answered = std::pin::pin!(answered);
    let deadline = member.now() + member.request_timeout();
    loop {
        if let Some(answer) = member.within(AVAILABILITY_POLL, answered.as_mut()).await {
            return answer;
        }
        if member.status().is_unavailable() {
            return Err(RequestError::NoLeader);
        }
        if member.now() >= deadline {
            return Err(RequestError::Timeout);
        }
    }
}

fn encoded(command: &Command) -> BytesMut {
    let mut buffer = EntryBuilder::buffer(0);
    command.encode_into(&mut buffer);
    buffer
}

fn published(members: Vec<MemberAttributes>) -> Vec<Published> {
    let convert = |MemberAttributes { id, name, client_urls }| Published { id, name, client_urls };
    members.into_iter().map(convert).collect()
}
