//! The life cycle of a member.
//!
//! Resources open in this order and close in reverse: sockets, the log's lock, the store, the log,
//! the transport, the API. Sockets come first, so that a port in use changes nothing on disk.
//!
//! The main thread is the event thread: it runs consensus, talks to the peers and applies commands.
//! Clients have a runtime of their own, and the log and the storage engine have a thread each
//! (`docs/adr/007-threads.md`).

mod adopt;
mod backups;
mod clean_shutdown;
mod compaction;
mod consul;
mod first_start;
mod forced;
mod from_backups;
mod join;
mod joining;
mod layout;
mod machine;
mod process;
mod reload;
mod restore;
mod rollback;
mod root_user;
mod security;
mod serve;
mod start;
mod survivor;

#[cfg(test)]
mod power_cut_tests;
#[cfg(test)]
mod restore_tests;

use std::sync::Arc;
use std::time::Duration;

use jangada::identity::{LogStatus, StateRecord};
use jangada::raw::{NodeError, Options, StartError, StopReason};
use jangada_etcd::errors::ApiError;
use jangada_etcd::settings::Versions;
use jangada_etcd::{ApiService, Settings};
use jangada_kv::{EngineError, ReadHandle};
use jangada_listen::raise_open_files_limit;
use jangada_net::{MemberList, PeerListener, Security, TransportLimits};
use jangada_ops::audit::{AuditLog, Output};
use jangada_ops::joining::{ExitCause, Start, StopCause};
use jangada_ops::life_cycle::{FileSystem, LocalFiles, Phase};
use jangada_ops::traces::Tracer;
use jangada_ops::{LocalMemberOptions, Metrics, Startup, TokioRuntime, broken, names};
use jangada_raft::NodeId;
use jangada_store::{
    BeforeChange, IndexLimits, KvMachine, KvMember, LocalStore, LocalStoreOptions, Reporting,
};
use jangada_wal::{FileDisk, Identity, OpenError};
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;

use crate::config::{ClusterState, Config, ConfigError, Url, table};
pub(crate) use clean_shutdown::CleanShutdown;
use consul::ConsulFront;
use join::JoinError;
use joining::Outcome;
pub use joining::{InitOffer, read_secret};
use process::{Process, run_members};
pub use reload::Reloader;
pub use restore::{Restoration, Restored, restore};
pub use start::has_data;
pub use survivor::{FormerMember, StoppedMember};

/// Why a member failed to start, or stopped on its own.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The configuration is invalid, or names an unusable resource.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The store cannot be opened.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The library could not open or run the member.
    #[error("{}", with_commands(.0))]
    Node(#[from] NodeError),
    /// The member cannot join the cluster.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The backups cannot be restored.
    #[error("{0}")]
    Restore(Box<dyn std::error::Error + Send + Sync>),
    /// A declared server has shown that the member must not go on.
    #[error(transparent)]
    MustStop(#[from] StopCause),
    /// The operating system refused a resource.
    #[error("the operating system refused a resource: {0}")]
    System(#[from] std::io::Error),
}

impl From<ExitCause> for RunError {
    fn from(cause: ExitCause) -> RunError {
        match cause {
            ExitCause::Node(error) => RunError::Node(error),
            ExitCause::Server(stop_cause) => RunError::MustStop(stop_cause),
        }
    }
}

/// The text of an error of the library. Its advice must suit any application, so this adds the
/// server's commands and flags that carry it out.
fn with_commands(error: &NodeError) -> String {
    const ADD: &str = "jangada member add, then start it with --initial-cluster-state existing; \
                       with --initial-cluster-state auto, only declare it again";
    match error {
        NodeError::Ended(StopReason::Removed(_)) | NodeError::Start(StartError::Removed(_)) => {
            format!("{error} ({ADD})")
        }
        NodeError::Ended(StopReason::Wiped { id, .. }) => {
            format!(
                "{error} (jangada member replace {id}, then start it with --initial-cluster-state \
                 existing); but if its volume is only not mounted, mount that instead"
            )
        }
        NodeError::Ended(StopReason::ClonedDirectory { id, .. }) => format!(
            "{error} (to remove it: jangada member remove {id}; to force a new cluster: start one \
             member with --force-new-cluster)"
        ),
        _ => error.to_string(),
    }
}

/// Runs a member until SIGTERM, SIGINT or its removal from the cluster.
///
/// # Errors
/// Why the member could not run. No data is lost.
pub fn run(config: Config, reloader: Reloader) -> Result<(), RunError> {
    std::panic::set_hook(Box::new(|panic| broken(panic)));
    security::check_authorities(&config)?;
    security::check_peer_certificates(&config)?;
    create_audit_directory(&config)?;
    let audit_log = config.audit.clone().map(|settings| AuditLog::open(settings, &config.name));
    let audit_log = audit_log.transpose().map_err(ConfigError::AuditLog)?;
    let tracer = config.traces.as_ref().map(Tracer::start).transpose();
    let tracer =
        tracer.map_err(|error| ConfigError::unusable("enable-distributed-tracing", &error))?;
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    let ended = run_members(config, reloader, audit_log.clone(), tracer.clone());
    audit_log.inspect(AuditLog::close);
    tracer.inspect(Tracer::stop);
    ended
}

/// Creates the directory of the audit log if it is also on the way to the data directory. Any other
/// that is missing may be a volume that is not mounted.
fn create_audit_directory(config: &Config) -> std::io::Result<()> {
    let Some(Output::File { path, .. }) = config.audit.as_ref().map(|audit| &audit.output) else {
        return Ok(());
    };
    match path.parent().filter(|folder| folder.is_absolute() && config.data_dir.starts_with(folder))
    {
        Some(folder) => LocalFiles.create_private_folder(folder),
        None => Ok(()),
    }
}

/// Opens the ports and runs a member until it stops. A newcomer first finds out which that is.
fn run_member(process: &Process, phase: &Phase) -> Result<(), RunError> {
    let Process { joiner, directory, audit_log, tracer, reloader, .. } = process;
    let mut config = process.config.clone();
    let joins = config.joining.is_some();
    let mut has_log = *phase == Phase::Member;
    if !has_log {
        config.discover()?;
    }
    start::check_flags(&config, has_log)?;
    raise_open_files_limit();
    let mut listeners = config.listen()?;
    let backups =
        config.backup.as_ref().map(|backup| backups::open(&config, "backup-url", &backup.location));
    let backups = backups.transpose()?;
    let root_password = config.root_password_file.as_deref().map(root_user::read_password_file);
    let root_password = root_password.transpose()?;
    let mut arranged = None;
    if joins && !has_log {
        match joining::wait(&config, &listeners, joiner, directory)? {
            Outcome::Admitted(start, member_list) => arranged = Some((start, Some(member_list))),
            Outcome::Bootstrap(start) => arranged = Some((start, None)),
            Outcome::Restored => has_log = true,
            Outcome::Stopped => return Ok(()),
        }
        config.read_members_file()?;
    }
    // Scripts take the folders for data, so a server that fails to join must not create them.
    let has_folders = config.member_dir().exists() || config.wal_dir.exists();
    let existing = has_folders.then(|| config.open_directories()).transpose()?;
    config.check_restored()?;
    let (engine_options, index_limits) = engine_options(&config);
    if let Some(directories) = &existing {
        rollback::resolve(&LocalFiles, &config, &directories.log, engine_options)?;
    }
    let with_log = existing.as_ref().filter(|_| has_log);
    let record =
        with_log.map(|directories| open_record(&config, &directories.log, has_log)).transpose()?;
    let forced = forced::Forced::decide(&mut config, record)?;
    let acceptor = security::of_clients(&config)?;
    let peer_security = security::of_peers(&config)?;
    let owner = existing
        .as_ref()
        .map(|directories| jangada_wal::owner(&directories.log))
        .transpose()?
        .flatten();
    let (mut start, member_list) =
        arranged.map_or_else(|| find_start(&config, owner, has_log, &*peer_security), Ok)?;
    // Holds the locks until the member has stopped.
    let directories = existing.map_or_else(|| config.open_directories(), Ok)?;
    let disk = directories.log.clone();
    // The library opens the record again, so this instance must not outlive the statement.
    start.keep_joined_members(&open_record(&config, &disk, has_log)?, member_list)?;
    let metrics = Arc::new(Metrics::new(config.warning_unary_request, config.warning_apply));
    let store_metrics = Arc::new(jangada_store::Metrics::default());
    let others = || !config.force_new_cluster && start::others_hold_the_state(&disk, start.member);
    if has_log {
        machine::report_if_lost(&config.store_dir());
    }
    LocalFiles.create_private_folder(&config.store_dir())?;
    let (machine, engine) =
        machine::open(&config.store_dir(), engine_options, store_metrics.clone(), others)?;
    let error_text = |error| ApiError::from(error).text();
    let machine = machine.reporting(Reporting { metrics: Arc::clone(&metrics), error_text });
    let store = machine.reader().clone();
    start::check_restore(&config, &start, &store)?;
    start::check_owner(&config, start.member, &store)?;
    let clean_shutdown = CleanShutdown::in_directory(LocalFiles, &config.member_dir());
    let machine = machine.before_change(removal_of(clean_shutdown.clone()));
    names::learn(config.initial.members.iter().map(|member| (member.id.0, &*member.name)));
    names::learn(store.read().members().iter().map(|member| (member.id, &*member.name)));
    let peer_listeners = listeners.peer.drain(..).map(PeerListener::from).collect();
    let ids = (start.cluster, start.member);
    let security = Arc::clone(&peer_security);
    let witnesses = first_start::witnesses(&config, &start, &store);
    let applied_state = jangada::raw::StateMachine::recovered(&machine);
    let check = || forced::check(&config, &disk, &store, applied_state.as_deref());
    let force_check = config.force_new_cluster.then(check).transpose()?;
    let mut node = node_config(&config, start, disk, peer_listeners, peer_security, &metrics);
    node.known_applied = clean_shutdown.recorded().unwrap_or_default().index;
    node.witnesses = witnesses;
    node.force_check = force_check;
    node.visits = joins.then(|| joiner.visits());
    let opened = jangada::raw::open(node, machine)?;
    let (handle, handler) = (opened.handle(), joiner.visit_handler());
    metrics.journal.get_or_init(|| Arc::clone(handler.journal()));
    if joins {
        handler.host(ids.0, opened.handle());
    }
    if config.force_new_cluster {
        handler.journal().record_force();
    }
    forced.record(&opened.record())?;
    layout::guard_log(&config);
    tracing::info!(found = opened.recovered(), "opened the log");
    rollback::warn_if_behind(&clean_shutdown, &opened.handle().status());
    let applied = opened.handle().status().applied_state.applied;
    let startup = clean_shutdown.startup(applied, has_log)?;
    warn_of_crash(startup);
    let member = member_options(&config, &opened, Arc::clone(&metrics), ids, startup);
    let store =
        LocalStore::new(store_options(&config, store, index_limits, Arc::clone(&store_metrics)));
    let api = KvMember::new(member, store, TokioRuntime);
    let etcd_metrics = Arc::new(etcd_metrics(&config, Arc::clone(&metrics), store_metrics));
    let service = ApiService::new(api.clone(), settings(&config), etcd_metrics);
    let service = service.with_audit_log(audit_log.clone()).with_tracer(tracer.clone());
    reloader.apply_to(service.client_limiter());
    let client_runtime = jangada_listen::client_runtime(service.settings().limits.threads)?;
    let clients = client_runtime.handle().clone();
    let for_clients = (clients.clone(), &service.settings().limits);
    let outside = serve::ServeResources {
        consul: ConsulFront::new(&config, &api, for_clients, audit_log.clone(), &metrics)?,
        listeners,
        acceptor,
        security,
        clients,
        clean_shutdown,
        joiner: joiner.clone(),
        directory: directory.clone(),
        backups,
        root_password,
    };
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let serving = serve::serve(config.clone(), opened, engine, api, service, outside);
    let ended = run_locally(&runtime, serving)?;
    // Does not wait for blocking work, such as a DNS lookup.
    client_runtime.shutdown_background();
    runtime.shutdown_background();
    if let Err(RunError::Node(NodeError::Ended(StopReason::Wiped { .. }))) = ended
        && let Err(error) = layout::remove_unused_files(&LocalFiles, &config, &directories.log)
    {
        tracing::warn!(%error, "cannot remove the empty store and log of this rejected start");
    }
    match ended {
        Err(RunError::Node(error)) => Err(ExitCause::of_stopped(error, &handle.status()).into()),
        ended => ended,
    }
}

/// Reads the record of the member's own state, before the library opens the member.
fn open_record(
    config: &Config,
    log: &FileDisk,
    has_log: bool,
) -> Result<StateRecord<FileDisk>, NodeError> {
    let status =
        if has_log { LogStatus::of_existing(config.force_new_cluster) } else { LogStatus::Absent };
    StateRecord::open(log.clone(), status)
        .map_err(|error| NodeError::OwnState { directory: config.wal_dir.clone(), error })
}

/// Determines this member's identity: from its log, from the flags of a new cluster, or by asking
/// an existing cluster. In the last case it also returns the member list.
fn find_start(
    config: &Config,
    owner: Option<Identity>,
    has_log: bool,
    security: &dyn Security,
) -> Result<(Start, Option<MemberList>), RunError> {
    match owner {
        Some(found) if has_log => Ok((start::of_log(config, found), None)),
        _ if config.cluster_state == ClusterState::New => Ok((start::first(config)?, None)),
        unused => join::join(config, security, unused),
    }
}

/// The store's options and the limits on its index, which follow from the member's memory.
fn engine_options(config: &Config) -> (jangada_kv::Options, Option<IndexLimits>) {
    let memory_limit = config.memory_limit;
    let memory_budget =
        config.memory_budget.unwrap_or_else(|| jangada_store::default_memory_budget(memory_limit));
    let quota_bytes = config.limits.quota_backend_bytes.unwrap_or(u64::MAX);
    let options = jangada_kv::Options { quota_bytes, ..jangada_kv::Options::within(memory_budget) };
    let buffer_bytes = memory_budget - options.value_cache_bytes;
    let index_limits = memory_limit.map(|bytes| IndexLimits::within(bytes, buffer_bytes));
    let index_limit_bytes = index_limits.map(|limits| limits.growth_bytes_max);
    let cache_bytes_max = index_limits.map_or(u64::MAX, IndexLimits::cache_bytes_max);
    let value_cache_bytes = options.value_cache_bytes.min(cache_bytes_max);
    tracing::info!(
        memory_limit,
        memory_budget,
        value_cache_bytes,
        index_limit_bytes,
        "limited the store's memory"
    );
    if let Some(memory_limit) = memory_limit.filter(|limit| *limit < memory_budget) {
        tracing::warn!(
            memory_budget,
            memory_limit,
            "the memory budget exceeds the memory of this member, so the system may kill it; \
             lower --memory-budget"
        );
    }
    if let Some((memory_limit, available)) = memory_limit.zip(jangada_listen::memory_limit())
        && memory_limit > available
    {
        tracing::warn!(
            memory_limit,
            available,
            "--memory-limit exceeds the memory of this machine or cgroup, so the system may kill \
             the member before it refuses growth; lower the flag, or leave it out"
        );
    }
    let index_bytes_max = index_limits.map_or(u64::MAX, |limits| limits.bytes_max);
    (jangada_kv::Options { index_bytes_max, value_cache_bytes, ..options }, index_limits)
}

fn etcd_metrics(
    config: &Config,
    ops: Arc<Metrics>,
    store: Arc<jangada_store::Metrics>,
) -> jangada_etcd::Metrics {
    let metrics = jangada_etcd::Metrics::new(ops, store);
    if config.metrics_extensive { metrics.extensive() } else { metrics }
}

/// A callback that removes the record of the clean shutdown before the state first changes.
fn removal_of(clean_shutdown: CleanShutdown) -> BeforeChange {
    Box::new(move || clean_shutdown.remove().unwrap_or_else(|error| broken(&error)))
}

fn warn_of_crash(startup: Startup) {
    if startup == Startup::Crashed {
        tracing::warn!(
            "restarted after a crash, a stop with a full disk, or the loss of the store; local \
             reads are refused until a leader confirms the state"
        );
    }
}

fn member_options(
    config: &Config,
    opened: &jangada::raw::Opened<KvMachine>,
    metrics: Arc<Metrics>,
    (cluster_id, member_id): (u64, u64),
    startup: Startup,
) -> LocalMemberOptions<KvMachine> {
    LocalMemberOptions {
        startup,
        handle: opened.handle(),
        node_metrics: opened.metrics(),
        metrics,
        cluster_id,
        member_id,
        election_timeout: config.election_timeout,
        request_timeout: request_timeout(config),
        retry_bytes_max: RETRY_BYTES_MAX,
    }
}

fn store_options(
    config: &Config,
    store: ReadHandle,
    index_limits: Option<IndexLimits>,
    metrics: Arc<jangada_store::Metrics>,
) -> LocalStoreOptions {
    LocalStoreOptions {
        store,
        metrics,
        quota_bytes: config.limits.quota_backend_bytes.unwrap_or(0),
        index_limits,
        lease_ttl_min: jangada_store::lease_ttl_min(
            config.heartbeat_interval,
            config.election_timeout,
        ),
    }
}

/// Runs `main` and the local tasks that it spawns, and drops those tasks when `main` has ended.
fn run_locally<T: 'static>(
    runtime: &Runtime,
    main: impl Future<Output = T> + 'static,
) -> std::io::Result<T> {
    let local = LocalSet::new();
    // As a task of its own, `main` is not polled whenever another task wakes.
    let main = local.spawn_local(main);
    local.block_on(runtime, main).map_err(std::io::Error::other)
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

/// The request timeout: 5 s plus two election timeouts, as in etcd.
fn request_timeout(config: &Config) -> Duration {
    Duration::from_secs(5) + 2 * config.election_timeout
}

fn node_config(
    config: &Config,
    start: Start,
    disk: FileDisk,
    listeners: Vec<PeerListener>,
    security: Arc<dyn Security>,
    metrics: &Arc<Metrics>,
) -> jangada::raw::Config {
    let micros = |duration: Duration| u64::try_from(duration.as_micros()).expect("bounded by etcd");
    let metrics = Arc::clone(metrics);
    jangada::raw::Config {
        cluster: start.cluster,
        group: 0,
        id: NodeId(start.member),
        members: start.members,
        seeds: start.seeds,
        initial_cluster_state: start.initial_cluster_state,
        witnesses: None,
        force_new_cluster: config.force_new_cluster,
        force_check: None,
        known_applied: Default::default(),
        earlier_restores: 0,
        advertised: start.advertised,
        log_directory: config.wal_dir.clone(),
        log_disk: Some(disk),
        log_store: None,
        transport: None,
        sync_observer: Some(Box::new(move |took, bytes| metrics.note_sync(took, bytes))),
        listeners,
        security: Some(security),
        peer_keys: start.peer_keys,
        demand_proof: config.peer_proof,
        visits: None,
        options: Options {
            heartbeat_interval_us: micros(config.heartbeat_interval),
            election_timeout_us: micros(config.election_timeout),
            leader_wait_us: micros(request_timeout(config)),
            priority: config.leader_priority,
            trusted_at: config.trusted_at.map(jangada::Index),
            holds_version: config.holds_cluster_version,
            trailing_bytes_max: config.snapshot_catchup_bytes,
            ..Options::within(config.memory_limit)
        },
        log_options: jangada_wal::Options::default(),
        transport_limits: TransportLimits::default(),
        groups_directory: None,
        event_threads: 1,
        balance_leaders: false,
    }
}

/// The totals for clients: those that are configured, and otherwise those for this machine.
fn client_limits(config: &Config) -> jangada_listen::Limits {
    let (configured, machine) =
        (&config.client_limits, jangada_listen::Limits::within(config.memory_limit));
    let memory_bytes = configured.memory_bytes.unwrap_or(machine.memory_bytes);
    let threads = configured.threads.unwrap_or(machine.threads);
    let connections = configured.connections.unwrap_or(machine.connections);
    let rates = configured.rates.clone();
    tracing::info!(memory_bytes, threads, connections, ?rates, "limited what clients may use");
    if connections > machine.connections {
        tracing::warn!(
            connections,
            fitting = machine.connections,
            "that many clients could use up the open files or the memory; lower --client-connections"
        );
    }
    jangada_listen::Limits { memory_bytes, threads, connections, rates, ..machine }
}

fn settings(config: &Config) -> Settings {
    let limits = &config.limits;
    let defaults = Settings::default();
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    Settings {
        command_line: table::without_secrets(words),
        version: Versions::compatible_with(&config.reported_version),
        max_request_bytes: limits.request_bytes_max,
        limits: client_limits(config),
        max_txn_ops: limits.transaction_operations_max,
        max_concurrent_streams: limits.concurrent_streams_max,
        keepalive_interval: limits.keepalive_interval.unwrap_or(NEVER),
        keepalive_timeout: limits.keepalive_timeout,
        keepalive_interval_min: limits.keepalive_interval_min,
        browsers: config.browsers.clone(),
        auth: config.auth.clone(),
        stop_timeout: STOP_TIMEOUT,
        strict_reconfig: config.strict_reconfig,
        learners_max: limits.learners_max,
        grpc_gateway: config.grpc_gateway,
        ui: config.ui,
        catalog: Some(jangada_etcd::settings::CatalogSummaries {
            services: jangada_consul::summaries::services,
            locks: jangada_consul::summaries::locks,
        }),
        installation: security::installation(config),
        watch_progress_interval: limits.watch_progress_interval,
        election_timeout: config.election_timeout,
        ..defaults
    }
}

/// The largest command that is copied for a retry. Copying this much takes less than a microsecond.
const RETRY_BYTES_MAX: usize = 16 << 10;

/// How long a shutdown waits for requests in flight. They take milliseconds, only streams last
/// longer, and operators expect an exit within a second or two.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// Stands for a disabled timer: longer than any connection lives, but safe to add to a time.
const NEVER: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);
