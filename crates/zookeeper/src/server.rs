//! Starts and stops a server.
//!
//! The main thread is the event thread: it runs consensus, applies commands, and runs the member's
//! tasks. Other threads serve the clients. The server opens its ports before it reads ZooKeeper's
//! files or creates a log, so that it fails early if ZooKeeper is still running.
//!
//! When a server is removed from the cluster, meets another cluster, or gets other ports for peers
//! from a reconfig, it closes everything and starts again in the same process. Each such pass is a
//! *run*.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use jangada::NodeId;
use jangada::backend::{Inbox, PeerTransport, QueueFull};
use jangada::raw::{self, Opened};
use jangada_listen::{ConnectionSlot, Limiter, Limits, Security, Server, ShutdownSignal};
use jangada_net::{ConnectionClass, Peer, PeerListener};
use jangada_ops::audit::AuditLog;
use jangada_ops::backup::{BackupWitness, Survivor};
use jangada_ops::joining::{ExitCause, IfRemoved, LocalData, Source, answer_init_file};
use jangada_ops::life_cycle::{self, Ending, Found, Phase};
use jangada_ops::revisions::RevisionScale;
use jangada_ops::{
    LeaderCallRouter, LocalMember, LocalMemberOptions, Metrics, Monitored, Signals, Spawn, Startup,
    TokioRuntime, cluster_tasks,
};
use jangada_tls::{Acceptor, Handshakes, PeerSecurity};
use socket2::{Domain, Socket, Type};
use tokio::task::{LocalSet, spawn_local};

use crate::config::{Address, Config, ServerFiles, Tls};
use crate::ensemble;
use crate::front::{CONNECTION_BYTES, Protocol, ZooKeeperFront};
use crate::import::{Files, LocalFiles};
use crate::machine::Machine;
use crate::member::first_tree::Restore;
use crate::member::folder::{Folder, Identity};
use crate::member::hand_back::Requests;
use crate::member::moving::{Mover, arrive};
use crate::member::roster::Roster;
use crate::member::servers::{self, Servers, name_of};
use crate::member::{Context, RunError, TreeApplication, first_tree, random, server_of, tasks};
use crate::service::{Shared, TAG_TOUCHES};
use crate::state::{FirstTree, Origin};

/// How many connections may wait to be accepted. The number is large because all clients of a
/// failed server reconnect at once.
const BACKLOG: i32 = 4096;

/// The most connections to the ports for HTTP. A browser keeps up to six.
const HTTP_CONNECTIONS: usize = 64;

/// How many heartbeats a leader sends per election timeout, so that a few lost ones cause no
/// election.
const HEARTBEATS: u64 = 10;

/// What outlives the runs of a server.
struct Process {
    folder: Folder,
    files: ServerFiles,
    /// ZooKeeper's folders `version-2`.
    zookeeper: Files,
    servers: Servers,
    security: Arc<PeerSecurity>,
    audit_log: Option<AuditLog>,
    /// The runtime that serves the clients, and their limits.
    clients: tokio::runtime::Handle,
    limits: Limits,
}

/// The server's part in the life cycle.
struct Runs<'a> {
    process: &'a Process,
    /// The configuration of the next run.
    config: Config,
    runtime: &'a tokio::runtime::Runtime,
    signals: Signals,
    /// Whether the last run has found that its member has handed the tree back.
    is_retired: bool,
}

impl life_cycle::Server for Runs<'_> {
    type Error = RunError;

    fn look(&mut self) -> Result<Found, RunError> {
        Ok(match self.process.folder.identity()? {
            Some(_) if std::mem::take(&mut self.is_retired) => Found::Retired,
            Some(_) => Found::Member,
            None => Found::Nothing,
        })
    }

    fn holds_data(&mut self) -> Result<bool, RunError> {
        self.process.folder.holds_data()
    }

    /// As in ZooKeeper, a server that was removed does not exit, but waits to be added again.
    fn if_removed(&mut self) -> IfRemoved {
        IfRemoved::Rejoin
    }

    async fn run(&mut self, phase: Phase) -> Result<Ending, RunError> {
        // Dropping the `LocalSet` drops the run's tasks, which closes their ports.
        let runtime = self.runtime;
        let ending = LocalSet::new().block_on(runtime, run_once(self, phase))?;
        self.config.force_new_cluster = false;
        self.config.ensemble = self.process.files.ensemble();
        Ok(ending)
    }
}

/// The file beside `myid` that allows a first start in spite of `db.autocreate=false`.
const INITIALIZE: &str = "initialize";

/// Runs a server until SIGTERM or SIGINT.
///
/// # Errors
/// If the server cannot start, or has to stop. No data is lost.
pub fn run(config: Config) -> Result<(), RunError> {
    std::panic::set_hook(Box::new(|panic| jangada_ops::broken(panic)));
    jangada_listen::raise_open_files_limit();
    config.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    let folder = Folder::open(&config.data_dir, &config.log_dir)?;
    if folder.identity()?.is_none() {
        config.check_restore()?;
    }
    let name = name_of(config.id);
    let audit_log = config.audit.clone().map(|settings| AuditLog::open(settings, &name));
    let audit_log = audit_log.transpose().map_err(RunError::AuditLog)?;
    let mut limits = Limits::for_connections_of(CONNECTION_BYTES, config.memory_limit);
    if let Some(sessions) = config.connections_max {
        limits.connections = sessions.saturating_add(ConnectionSlot::SPARE);
    }
    let clients = jangada_listen::client_runtime(limits.threads)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let signals = runtime.block_on(async { Signals::open() })?;
    let security = Arc::new(servers::security(config.peer_tls.as_ref())?);
    let (data_dir, log_dir) = (config.data_dir.canonicalize()?, config.log_dir.canonicalize()?);
    let process = Process {
        folder,
        files: ServerFiles::of(&config),
        zookeeper: Files::new(LocalFiles, &data_dir, &log_dir, config.trust),
        servers: Servers::over_tcp(&config, &security, audit_log.clone()),
        security,
        audit_log: audit_log.clone(),
        clients: clients.handle().clone(),
        limits,
    };
    let mut runs =
        Runs { process: &process, config, runtime: &runtime, signals, is_retired: false };
    let directory = process.folder.directory();
    let life = life_cycle::live(&mut runs, &process.servers.joiner, &directory).now_or_never();
    let ended = match life.expect("each run blocks on the runtime") {
        Ok(None) => Ok(()),
        Ok(Some(cause)) => Err(cause.into()),
        Err(error) => Err(error),
    };
    drop(runs);
    // Exit without waiting for blocking work, such as a DNS lookup.
    clients.shutdown_background();
    runtime.shutdown_background();
    audit_log.inspect(AuditLog::close);
    ended.inspect(|()| tracing::info!("stopped"))
}

/// Runs the server once: opens the ports, waits for an admission if the server has no data, and
/// then runs the member until it stops. A member that is blocked only waits.
async fn run_once(runs: &mut Runs<'_>, phase: Phase) -> Result<Ending, RunError> {
    let Runs { process, config, signals, is_retired, .. } = runs;
    let (process, mut config) = (*process, config.clone());
    let Process { folder, servers, .. } = process;
    let identity = folder.identity()?;
    identity.iter().for_each(|identity| take_reassigned_ports(&mut config, identity));
    let context = Arc::new(Context {
        service: Shared::new(config.service.clone(), random()?),
        servers: servers.clone(),
        security: Arc::clone(&process.security),
        is_checked: AtomicBool::new(false),
        has_moved_in: AtomicBool::new(false),
        limiter: Limiter::new(&process.limits),
        metrics: Arc::new(Metrics::default()),
        audit_log: process.audit_log.clone(),
        member: OnceLock::new(),
        node_metrics: OnceLock::new(),
        config,
    });
    context.metrics.journal.get_or_init(|| Arc::clone(servers.joiner.visit_handler().journal()));
    let config = &context.config;
    // Check that the peer port is free, but close it again until this server is a member. Otherwise
    // the others could mistake a newcomer for the member that used to run here.
    drop(bind_own(config, |own| own.peer_port)?);
    let election_port = bind_own(config, |own| own.election_port)?;
    let mut ports = Ports::open(&context, &process.clients)?;
    *is_retired = has_handed_back(config, process, identity.as_ref())?;
    if *is_retired {
        ports.listeners.stop().await?;
        return Ok(Ending::Again);
    }
    spawn(&context, async |context| tasks::follow_health(&context).await);
    let handler = Arc::clone(servers.joiner.visit_handler());
    spawn_local(answer_init_file(config.data_dir.clone(), handler));

    let listener =
        |socket: Socket| PeerListener { socket: socket.into(), secured: servers.has_tls };
    let copy = election_port.as_ref().map(Socket::try_clone).transpose()?;
    let visits = servers.joiner.visits();
    let waiting = async {
        match (&phase, identity) {
            (Phase::Blocked(blocker), _) => {
                servers.joiner.wait_out(blocker, &folder.directory()).await;
            }
            (_, Some(identity)) => return Ok(Some((identity, None))),
            (_, None) => return join(config, process).await.map(Some),
        }
        Ok(None)
    };
    let identity = tokio::select! {
        biased;
        identity = waiting => Some(identity?),
        Err(error) = visits.listen(copy.map(listener).into_iter().collect()) => return Err(error.into()),
        () = signals.stop() => None,
    };
    let next = match identity {
        Some(Some(identity)) => {
            run_member(&mut ports, process, identity, election_port.map(listener), signals).await
        }
        Some(None) => Ok(Ending::Again),
        None => Ok(Ending::Signal),
    };
    ports.listeners.stop().await?;
    next
}

/// Waits as a newcomer until this server is admitted or has bootstrapped a cluster, and saves its
/// identity. Returns what [`arrive`] does.
async fn join(
    config: &Config,
    Process { folder, files, zookeeper, servers, .. }: &Process,
) -> Result<(Identity, Option<FirstTree>), RunError> {
    let directory = folder.directory();
    let backups =
        config.backup.iter().map(|backup| first_tree::repository(config, &backup.location));
    let witness = BackupWitness::new(backups.collect::<Result<Vec<_>, _>>()?);
    let local_data = || LocalData {
        source: if config.restore_from.is_some() { Source::Backup } else { Source::Empty },
        is_reading: false,
        has_old_data: directory.has_former(),
        backups: witness.answer(),
        // A fence shows that this server has had data.
        never_starts_empty: (!config.may_start_empty || zookeeper.is_fenced())
            && !config.data_dir.join(INITIALIZE).exists(),
    };
    let (identity, tree) = tokio::select! {
        arrived = arrive(servers, &config.ensemble, zookeeper, local_data) => arrived?,
        never = witness.ask() => match never {},
    };
    if !identity.terms.is_initial_member
        && servers.follows_reconfigs(&config.ensemble, identity.ensemble())
    {
        files.update(config.id, identity.ensemble());
    }
    directory.discard().map_err(|error| folder.unusable(error))?;
    folder.save(&identity)?;
    Ok((identity, tree))
}

/// Whether the member of `identity` has handed the tree back. Fails if the data does not fit the
/// configuration, or if ZooKeeper has written more since Jangada took over.
fn has_handed_back(
    config: &Config,
    Process { folder, zookeeper, .. }: &Process,
    identity: Option<&Identity>,
) -> Result<bool, RunError> {
    let Some(identity) = identity else {
        return match config.force_new_cluster {
            true => Err(folder.unusable("--force-new-cluster needs a server that has data")),
            false => Ok(false),
        };
    };
    if let Some(owner) =
        identity.admission.members.member.map(server_of).filter(|server| *server != config.id)
    {
        return Err(folder
            .unusable(format!("it holds the data of server.{owner}, but myid is {}", config.id)));
    }
    if !identity.is_retired(zookeeper)? {
        return Ok(false);
    }
    if config.force_new_cluster {
        return Err(folder.unusable("its tree was handed back; leave --force-new-cluster out"));
    }
    tracing::warn!("this server has handed its tree back to ZooKeeper, and now moves in again");
    Ok(true)
}

/// Runs the member and its tasks until a signal arrives, the member fails or must not go on, its
/// ports for peers change, or its admission turns out to have failed.
async fn run_member(
    ports: &mut Ports,
    process: &Process,
    (identity, tree): (Identity, Option<FirstTree>),
    election_port: Option<PeerListener>,
    signals: &mut Signals,
) -> Result<Ending, RunError> {
    let Process { folder, servers, .. } = process;
    let context = &Arc::clone(&ports.context);
    let config = &context.config;
    servers.declare_at_start(&config.ensemble, identity.ensemble());
    let opened = match open(context, folder, &identity, election_port) {
        Err(RunError::Stopped(cause)) => return Ok(Ending::Member(cause)),
        opened => opened?,
    };
    if identity.terms.is_initial_member && identity.terms.origin == Origin::Empty {
        servers.joiner.visit_handler().set_began_empty();
    }
    let handle = opened.handle();
    let mut member = spawn_local(opened.run());
    spawn_tasks(context, folder)?;
    let duties = async {
        if let Err(stop_cause) = servers.joiner.check_start(context.member()).await {
            return Ok(Some(stop_cause));
        }
        context.is_checked.store(true, Ordering::Relaxed);
        spawn(context, async |context| {
            let Context { servers, config, .. } = &*context;
            Roster { member: context.member(), servers, file: &config.ensemble }.run().await;
        });
        serve(ports, process, &identity, tree).await.map(|()| None)
    };
    let (mut stop_cause, mut next) = (None, Ok(Ending::Again));
    let mut ended = None;
    tokio::select! {
        stopped = &mut member => ended = Some(stopped),
        () = signals.stop() => next = Ok(Ending::Signal),
        done = duties => match done {
            Ok(found) => stop_cause = found,
            Err(error) => next = Err(error),
        },
        found = servers.joiner.watch(context.member()) => stop_cause = Some(found),
        found = servers.joiner.await_failed_admission(context.member()) => stop_cause = Some(found),
    }
    match stop_cause {
        // It must acknowledge no further write.
        Some(_) => handle.stop(),
        None => handle.transfer_leadership_and_stop(),
    }
    let ended = match ended {
        Some(ended) => ended,
        None => member.await,
    };
    jangada_ops::save_last_events(context.member(), &folder.directory().member()).await;
    match (ended.map_err(io::Error::other)?, stop_cause) {
        (Err(error), _) => Ok(Ending::Member(error.into())),
        (Ok(()), Some(stop_cause)) => Ok(Ending::Member(stop_cause.into())),
        (Ok(()), None) => next,
    }
}

/// Moves the member in, and then follows its ensemble until the tree is handed back. Returns only
/// if a reconfig has changed this server's ports for peers.
async fn serve(
    ports: &mut Ports,
    Process { folder, files, zookeeper, servers, .. }: &Process,
    identity: &Identity,
    tree: Option<FirstTree>,
) -> Result<(), RunError> {
    let context = &Arc::clone(&ports.context);
    let config = &context.config;
    let restore = config.restore_from.clone().map(|location| -> Restore {
        let (config, scratch) = (config.clone(), folder.path().join("restoring"));
        Arc::new(move || {
            first_tree::download(&first_tree::repository(&config, &location)?, &scratch)
        })
    });
    let mover = Mover { member: context.member(), servers, files: zookeeper, identity, restore };
    let requests = Requests::open(config, &mover);
    mover.move_in(tree).await?;
    context.has_moved_in.store(true, Ordering::Relaxed);
    servers.joiner.visit_handler().set_serving();
    // As in ZooKeeper, the file allows one first start. Most servers have none.
    let _ = std::fs::remove_file(config.data_dir.join(INITIALIZE));
    let listen = |address: &Address| ports.listen_for_clients(address);
    let mut identity = identity.clone();
    let zxid = tokio::select! {
        () = tasks::follow_ensemble(context, (folder, files), &mut identity, listen) => return Ok(()),
        zxid = requests.serve_until_closed() => zxid,
    };
    identity.closed_at = Some(zxid);
    folder.save(&identity)?;
    tokio::join!(mover.hand_back(), requests.report());
    Ok(())
}

/// Opens the member's log and its port for peers, and stores the member in `context`.
fn open(
    context: &Arc<Context>,
    folder: &Folder,
    identity: &Identity,
    election_port: Option<PeerListener>,
) -> Result<Opened<Machine>, RunError> {
    let Context { config, servers, .. } = &**context;
    let start = servers.start(&config.ensemble, &identity.admission.members, &identity.terms);
    let mut node = raw::Config {
        cluster: start.cluster,
        members: start.members,
        seeds: start.seeds,
        advertised: start.advertised,
        initial_cluster_state: start.initial_cluster_state,
        peer_keys: start.peer_keys,
        // The servers have asked the witnesses before they drew their members.
        witnesses: None,
        options: raw::Options::within(config.memory_limit),
        ..raw::Config::new(NodeId(start.member), [], folder.log())
    };
    match bind_own(config, |own| own.peer_port)? {
        Some(socket) => {
            let peer_port = PeerListener { socket: socket.into(), secured: servers.has_tls };
            node.listeners = [peer_port].into_iter().chain(election_port).collect();
            node.security = Some(context.security.clone());
            node.visits = Some(servers.joiner.visits());
        }
        // Only the built-in transport can ask whether the members that are given up still run.
        None if config.force_new_cluster => {
            let socket = bind(&("127.0.0.1".to_owned(), 0))?.into();
            node.listeners = vec![PeerListener { socket, secured: false }];
            node.security = Some(context.security.clone());
        }
        None => node.transport = Some(Box::new(NoPeers)),
    }
    node.force_new_cluster = config.force_new_cluster;
    node.options.trusted_at = config.trusted_at.map(jangada::Index);
    if let Some(backup) = config.backup.as_ref().filter(|_| config.force_new_cluster) {
        let repositories = vec![first_tree::repository(config, &backup.location)?];
        let advice = "move the folder member of dataDir away, and start with --restore-from";
        let advice = (!config.ignores_backups).then(|| advice.to_owned());
        let survivor = Survivor { cluster: node.cluster, ..Survivor::default() };
        node.force_check = Some(survivor.force_check(repositories, RevisionScale::ZXIDS, advice));
    }
    node.options.election_timeout_us =
        u64::try_from(config.election_timeout.as_micros()).unwrap_or(u64::MAX);
    node.options.heartbeat_interval_us = node.options.election_timeout_us / HEARTBEATS;
    node.options.leader_wait_us += 2 * node.options.election_timeout_us;
    node.options.holds_version = config.holds_cluster_version;
    let metrics = Arc::clone(&context.metrics);
    let syncs = context.service.with(|service| service.measurements.syncs.clone());
    node.sync_observer = Some(Box::new(move |took, bytes| {
        metrics.note_sync(took, bytes);
        syncs.observe_ms(took);
    }));
    let cluster_id = node.cluster;
    let id = node.id;
    let request_timeout = Duration::from_micros(node.options.leader_wait_us);

    let opened = raw::open(node, Machine::new(context.service.clone())).map_err(ExitCause::Node)?;
    if config.ensemble.servers.is_empty() && opened.handle().status().configuration.voters.len() > 1
    {
        return Err(folder.unusable(
            "it holds a member of an ensemble, but the configuration lists no other servers; list \
             them, or give them up with --force-new-cluster",
        ));
    }
    servers.joiner.visit_handler().host(cluster_id, opened.handle());
    if config.force_new_cluster {
        servers.joiner.visit_handler().journal().record_force();
    }
    tracing::info!(server = config.id, member = %id, found = opened.recovered(), "opened the log");
    let options = LocalMemberOptions {
        handle: opened.handle(),
        node_metrics: opened.metrics(),
        metrics: Arc::clone(&context.metrics),
        // The member need not wait to catch up, because it serves a client only after it has
        // applied the command that opens or moves that client's session.
        startup: Startup::CaughtUp,
        cluster_id,
        member_id: id.0,
        election_timeout: config.election_timeout,
        request_timeout,
        retry_bytes_max: 0,
    };
    let application =
        TreeApplication::new(context.service.clone(), opened.handle(), config.memory_limit);
    context.node_metrics.get_or_init(|| opened.metrics());
    context.member.get_or_init(|| LocalMember::new(options, application, TokioRuntime));
    Ok(opened)
}

/// Starts the member's background tasks: those of `jangada-ops`, and those for sessions,
/// containers and backups.
fn spawn_tasks(context: &Arc<Context>, folder: &Folder) -> Result<(), RunError> {
    let member = context.member();
    let mut router = LeaderCallRouter::default();
    let spawner: Spawn = Rc::new(|task| drop(spawn_local(task)));
    cluster_tasks(member, &TokioRuntime, &spawner, &mut router).into_iter().for_each(&*spawner);
    let leader = Arc::clone(context);
    router.route(TAG_TOUCHES, move |_, call| tasks::accept_touches(Arc::clone(&leader), call));
    let successor = Arc::clone(context);
    router.route(jangada_ops::TAG_HANDOVER, move |_, call| {
        tasks::take_over(Arc::clone(&successor), call)
    });
    spawner(router.into_task(member.handle().clone(), Rc::clone(&spawner)));
    let (folder, security) = (folder.directory().member(), context.security.clone());
    let monitored = Monitored { folder, certificates: Vec::new(), security, has_page: false };
    drop(jangada_ops::spawn_monitors(member, monitored));

    spawn(context, async |context| tasks::follow_leaders(&context).await);
    spawn(context, async |context| tasks::send_touches(&context).await);
    spawn(context, async |context| tasks::expire_sessions(&context).await);
    spawn(context, async |context| tasks::collect(&context).await);
    if let Some(settings) = context.config.backup.clone() {
        let repository = first_tree::repository(&context.config, &settings.location)?;
        spawn(context, async move |context| tasks::back_up(&context, settings, repository).await);
    }
    Ok(())
}

/// Starts a task on the event thread. The task is dropped when this run of the server ends.
fn spawn<T: 'static>(
    context: &Arc<Context>,
    task: impl AsyncFnOnce(Arc<Context>) -> T + 'static,
) -> tokio::task::JoinHandle<T> {
    let context = Arc::clone(context);
    spawn_local(async move { task(context).await })
}

/// Overrides this server's ports in `config` with those that a reconfig has assigned.
///
/// The configuration files may be read-only, so the identity has the newer ports too.
fn take_reassigned_ports(config: &mut Config, identity: &Identity) {
    let newer = identity.ensemble().servers.get(&config.id).filter(|_| identity.is_reassigned);
    if let Some((own, newer)) = config.ensemble.servers.get_mut(&config.id).zip(newer) {
        own.peer_port = newer.peer_port;
        own.election_port = newer.election_port;
        config.client_address = newer.client.clone().or(config.client_address.take());
        // A port with TLS needs the key store, which is loaded only for one that the files name.
        if let Some(address) = &mut config.secure_address {
            newer.secure_client.iter().for_each(|newer| address.clone_from(newer));
        }
    }
}

/// Opens one of the ports in this server's line `server.N`. Returns `None` for a standalone server.
fn bind_own(
    config: &Config,
    port: fn(&ensemble::Server) -> u16,
) -> Result<Option<Socket>, RunError> {
    let Some(own) = config.ensemble.servers.get(&config.id) else { return Ok(None) };
    let host = if config.listens_on_all_addresses { "0.0.0.0" } else { &own.host };
    bind(&(host.to_owned(), port(own))).map(Some)
}

/// The ports for clients and for HTTP.
struct Ports {
    context: Arc<Context>,
    listeners: Server,
    /// The limiter of the ports for HTTP, so that clients cannot lock out an operator.
    http_limiter: Limiter,
    client_tls: Option<Arc<Handshakes>>,
}

impl Ports {
    /// Opens each configured port for clients, for metrics and for the admin server.
    fn open(context: &Arc<Context>, clients: &tokio::runtime::Handle) -> Result<Ports, RunError> {
        let config = &context.config;
        let mut ports = Ports {
            context: Arc::clone(context),
            listeners: Server::new(clients.clone()),
            http_limiter: Limiter::new(&Limits {
                connections: HTTP_CONNECTIONS,
                ..Limits::least()
            }),
            client_tls: config.client_tls.as_ref().map(handshakes).transpose()?,
        };
        if let Some(address) = &config.client_address {
            ports.listen_for_clients(address)?;
        }
        if let Some((address, tls)) = config.secure_address.as_ref().zip(ports.client_tls.clone()) {
            ports.listen(Protocol::Clients, address, Security::Tls(tls))?;
        }
        if let Some(address) = &config.metrics_address {
            ports.listen(Protocol::Metrics, address, Security::Plain)?;
        }
        if let Some(admin) = &config.admin {
            let secured = if admin.is_unified { Security::Either } else { Security::Tls };
            let tls = admin.tls.as_ref().map(handshakes).transpose()?;
            let security = tls.map_or(Security::Plain, secured);
            // Other programs often use the default port 8080, and the ensemble works without the
            // admin server, so a failure is only a warning.
            if let Err(error) = ports.listen(Protocol::Admin, &admin.address, security) {
                tracing::warn!(%error, "running without the admin server; set admin.serverPort");
            }
        }
        Ok(ports)
    }

    /// Opens a plain port for clients, which also accepts TLS if `client.portUnification` is set.
    fn listen_for_clients(&mut self, address: &Address) -> Result<(), RunError> {
        let unified = self.client_tls.clone().filter(|_| self.context.config.has_unified_port);
        self.listen(Protocol::Clients, address, unified.map_or(Security::Plain, Security::Either))
    }

    fn listen(
        &mut self,
        protocol: Protocol,
        address: &Address,
        security: Security,
    ) -> Result<(), RunError> {
        let context = Arc::clone(&self.context);
        let limiter = match protocol {
            Protocol::Clients => context.limiter.clone(),
            Protocol::Admin | Protocol::Metrics => self.http_limiter.clone(),
        };
        let front =
            ZooKeeperFront { protocol, context, limiter, shutdown: ShutdownSignal::default() };
        self.listeners.listen(front, bind(address)?, security)?;
        tracing::info!(?protocol, host = address.0, port = address.1, "listening");
        Ok(())
    }
}

/// Loads the key stores of `tls`, and prepares to accept TLS handshakes with them.
fn handshakes(tls: &Tls) -> Result<Arc<Handshakes>, RunError> {
    // No limit on handshakes is set here, because the limiter already bounds those of clients.
    Ok(Arc::new(Handshakes::start(Acceptor::open(tls.acceptor.clone())?, usize::MAX)?))
}

/// Listens at an address. As in Java, a wildcard address also accepts IPv6 if the machine has it.
fn bind((host, port): &Address) -> Result<Socket, RunError> {
    let bind = |address: SocketAddr| {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG).map(|()| socket)
    };
    let bound = (host.trim_matches(['[', ']']), *port).to_socket_addrs().and_then(|found| {
        // Java prefers IPv4 if a name has both kinds.
        let address = found.min_by_key(SocketAddr::is_ipv6).ok_or(io::ErrorKind::NotFound)?;
        match address.ip().is_unspecified() {
            true => bind((Ipv6Addr::UNSPECIFIED, *port).into()).or_else(|_| bind(address)),
            false => bind(address),
        }
    });
    bound.map_err(|error| RunError::Listen { address: format!("{host}:{port}"), error })
}

/// A transport that sends nothing, so that a standalone server need not open a port for peers.
struct NoPeers;

impl PeerTransport for NoPeers {
    fn start(&mut self, _: Inbox) -> io::Result<()> {
        Ok(())
    }

    fn send(&mut self, _: &Peer, _: ConnectionClass, _: Bytes) -> Result<(), QueueFull> {
        Ok(())
    }
}
