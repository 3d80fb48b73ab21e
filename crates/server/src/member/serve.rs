//! Serves clients until graceful shutdown.
//!
//! A leader first transfers leadership, while it still serves. Then the member drains its requests,
//! backs up the last changes, and stops its event loop and finally the storage engine. A second
//! signal exits at once, which the log and the storage engine tolerate like any crash.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use jangada::identity::StateRecord;
use jangada::raw::Handle;
use jangada_etcd::ApiService;
use jangada_kv::{Command, EngineThread};
use jangada_listen::{Security, Server};
use jangada_net::Security as PeerSecurity;
use jangada_ops::backup::Repository;
use jangada_ops::joining::{Joiner, answer_init_file, forget_joined_members, reconciler};
use jangada_ops::life_cycle::DataDirectory;
use jangada_ops::{
    BackgroundTask, Cluster, LeaderCallRouter, Monitored, Signals, Spawn, Startup, TokioRuntime,
    cluster_tasks,
};
use jangada_store::{KvMachine, KvMember, Lessor, LessorDriver, Store};
use jangada_tls::Handshakes;
use jangada_wal::FileDisk;
use tokio::runtime::Handle as Runtime;
use tokio::task::{JoinHandle, spawn_local};

use super::consul::{self, ConsulFront};
use super::joining::{follow_file, wait_until_shared};
use super::security::certificate_files;
use super::{CleanShutdown, RunError, backups, compaction, first_start, root_user, texts};
use crate::config::{Config, Listener, Listeners, MemberId, Scheme};

/// The exit status after a second signal, when requests in flight were not completed.
const FORCED_EXIT_STATUS: i32 = 1;

/// What the start has opened for serving.
pub(super) struct ServeResources {
    pub(super) listeners: Listeners,
    /// Consul's API, if it is on.
    pub(super) consul: Option<ConsulFront>,
    /// Accepts TLS connections, on listeners whose URLs use `https`.
    pub(super) acceptor: Option<Arc<Handshakes>>,
    pub(super) security: Arc<dyn PeerSecurity>,
    /// The runtime that serves clients.
    pub(super) clients: Runtime,
    pub(super) clean_shutdown: CleanShutdown,
    pub(super) joiner: Joiner,
    pub(super) directory: DataDirectory,
    /// Where scheduled backups go.
    pub(super) backups: Option<Repository>,
    /// The text of the file with the password of root, if this member enables authentication.
    pub(super) root_password: Option<String>,
}

/// Serves clients until a termination signal arrives or the member stops by itself.
pub(super) async fn serve(
    config: Config,
    opened: jangada::raw::Opened<KvMachine>,
    engine: EngineThread,
    api: KvMember,
    service: ApiService<KvMember>,
    resources: ServeResources,
) -> Result<(), RunError> {
    let (handle, record) = (opened.handle(), opened.record());
    let election_timeout = config.election_timeout;
    let ServeResources { listeners, acceptor, security, clients, clean_shutdown, .. } = resources;
    let ServeResources { joiner, directory, backups, root_password, consul, .. } = resources;
    let (server, joiner) = (joiner.clone(), config.joining.is_some().then_some(joiner));
    let witness = backups::witness(&config)?;
    // Whoever has had a response may stop the member, and expects an orderly shutdown.
    let mut signals = Signals::open()?;
    wake_watches_on(&api, clients.clone());
    let mut clients = Server::new(clients);
    accept(&mut clients, &service.for_metrics(), listeners.metrics, &acceptor, "metrics")?;
    let ids = api.status();
    tracing::info!(
        local_member_id = %MemberId(ids.member_id),
        cluster_id = %format!("{:x}", ids.cluster_id),
        "started the member"
    );
    let (mut background, reconciler) = spawn_cluster_tasks(&api, joiner.clone(), consul.as_ref());
    background.extend(joiner.iter().map(|joiner| spawn_local(follow_file(&config, joiner))));
    let orders = answer_init_file(config.data_dir.clone(), Arc::clone(server.visit_handler()));
    background.push(spawn_local(orders));
    let mut member = spawn_local(opened.run());
    background.extend(spawn_tasks(&config, &api, service.settings().has_page(), security)?);
    let backups = backups::schedule(&config, &api, backups).map(Rc::new);
    background
        .extend(backups.clone().map(|backups| spawn_local(async move { backups.run().await })));
    match &consul {
        Some(consul) => background.extend(consul.spawn_duties(&api)?),
        None => background.push(spawn_local(consul::warn_if_needed(api.clone()))),
    }
    let watched = api.clone();
    let watching = async {
        match &joiner {
            Some(joiner) => joiner.watch(&watched).await,
            None => {
                match first_start::watch(&config, (&server, &directory), &handle, &witness).await {}
            }
        }
    };
    let serving = async {
        if let Some(joiner) = &joiner {
            joiner.check_start(&api).await?;
        }
        background.extend(reconciler.map(spawn_local));
        // This comes first, so that a new cluster has it before a second member serves.
        if let Some(password) = &root_password {
            root_user::enable_authentication(&api, &service, password).await?;
        }
        if let Some(joiner) = &joiner {
            wait_until_shared(&api, joiner).await;
        }
        accept(&mut clients, &service, listeners.client, &acceptor, "client requests")?;
        accept(&mut clients, &service.without_grpc(), listeners.http, &acceptor, "HTTP requests")?;
        if let Some(consul) = &consul {
            background.extend(consul.listen(
                &mut clients,
                listeners.consul,
                service.client_limiter(),
            )?);
        }
        publish(api.clone(), config.clone(), record).await;
        server.visit_handler().set_serving();
        if config.external_backups.is_some() {
            backups::begin_timeline(&api).await;
        }
        backups::draw_origin(api.clone()).await;
        std::future::pending::<Result<Infallible, RunError>>().await
    };
    let (ended, stop_cause) = tokio::select! {
        biased;
        Err(error) = serving => match error {
            RunError::MustStop(stop_cause) => (None, Some(stop_cause)),
            error => return Err(error),
        },
        stop_cause = watching => (None, Some(stop_cause)),
        () = signals.stop() => (None, None),
        ended = &mut member => (Some(ended), None),
    };
    tracing::info!(by_itself = ended.is_some() || stop_cause.is_some(), "stopping");
    let orderly = async {
        let mut has_transferred = false;
        if stop_cause.is_some() {
            // It must acknowledge no further write.
            handle.stop();
        } else if ended.is_none() {
            has_transferred = transfer_leadership(&handle, election_timeout).await;
        }
        background.iter().for_each(JoinHandle::abort);
        jangada_ops::save_last_events(&api, &config.member_dir()).await;
        clients.stop().await?;
        let ended = match ended {
            Some(ended) => ended,
            None => {
                if let Some(backups) = backups.filter(|_| stop_cause.is_none()) {
                    backups.upload_last_changes().await;
                }
                if has_transferred {
                    // This stop waits for the followers that still forward commands here.
                    handle.transfer_leadership_and_stop();
                } else {
                    handle.stop();
                }
                member.await
            }
        };
        let ended = ended.map_err(std::io::Error::other)?;
        // This thread must still receive signals while a slow disk delays the stop.
        let stopped = tokio::task::spawn_blocking(|| engine.stop()).await;
        stopped.map_err(std::io::Error::other)??;
        record_clean_shutdown(&clean_shutdown, &handle, &api);
        ended?;
        stop_cause.map_or(Ok(()), |stop_cause| Err(stop_cause.into()))
    };
    tokio::select! {
        ended = orderly => ended,
        () = signals.stop() => {
            tracing::warn!("received second termination signal; exiting without graceful shutdown");
            crate::config::flush_log();
            std::process::exit(FORCED_EXIT_STATUS)
        }
    }
}

/// Has `runtime` wake the watch streams. One write may concern thousands, and the event thread must
/// not spend its time on them.
fn wake_watches_on(api: &KvMember, runtime: Runtime) {
    api.store().offload_wakeups(move |wakers| {
        runtime.spawn(async { wakers.into_iter().for_each(Waker::wake) });
    });
}

/// Accepts and serves connections on `listeners`. `what` names their purpose in the log.
fn accept(
    server: &mut Server,
    service: &ApiService<KvMember>,
    listeners: Vec<Listener>,
    acceptor: &Option<Arc<Handshakes>>,
    what: &str,
) -> io::Result<()> {
    for listener in listeners {
        tracing::info!("listening for {what} on {}", listener.url.authority());
        let security = security_of(&listener, acceptor.clone())?;
        server.listen(service.clone(), listener.socket, security)?;
    }
    Ok(())
}

/// Spawns the tasks that expire leases, react to full disks and answer leader calls. Also returns
/// the task that admits servers, which must not run yet.
fn spawn_cluster_tasks(
    api: &KvMember,
    joiner: Option<Joiner>,
    consul: Option<&ConsulFront>,
) -> (Vec<JoinHandle<()>>, Option<BackgroundTask>) {
    let spawn: Spawn = Rc::new(|task| drop(spawn_local(task)));
    let mut router = LeaderCallRouter::default();
    let mut tasks = cluster_tasks(api, &TokioRuntime, &spawn, &mut router);
    let lessor = Lessor::new(api.election_timeout());
    let lessor = LessorDriver::new(api.clone(), lessor, TokioRuntime, Rc::clone(&spawn));
    tasks.push(lessor.start(&mut router));
    let reconciler = joiner.map(|joiner| reconciler(api, joiner, &mut router));
    if let Some(consul) = consul {
        consul.route(&mut router);
    }
    tasks.push(router.into_task(api.handle().clone(), spawn));
    (tasks.into_iter().map(spawn_local).collect(), reconciler)
}

/// Spawns the monitors and the compactor.
fn spawn_tasks(
    config: &Config,
    api: &KvMember,
    has_page: bool,
    security: Arc<dyn PeerSecurity>,
) -> io::Result<Vec<JoinHandle<()>>> {
    let (data, log) =
        (FileDisk::read_only(config.store_dir())?, FileDisk::read_only(&config.wal_dir)?);
    let (folder, certificates) = (config.member_dir(), certificate_files(config));
    let monitored = Monitored { folder, certificates, security, has_page };
    let mut tasks = jangada_ops::spawn_monitors(api, monitored);
    tasks.extend(jangada_store::spawn_monitors(api, data, log));
    if let Some(settings) = config.auto_compaction {
        tasks.push(spawn_local(compaction::run_compactor(settings, api.clone())));
    }
    Ok(tasks)
}

/// Records the clean shutdown, if the store has persisted everything that clients may have seen.
fn record_clean_shutdown(
    clean_shutdown: &CleanShutdown,
    handle: &Handle<KvMachine>,
    api: &KvMember,
) {
    let applied = handle.status().applied_state.applied;
    // After a crash, the member may still lack state that clients have seen.
    let holds_all = match api.status().startup {
        Startup::CaughtUp | Startup::Complete => true,
        Startup::Joining | Startup::Crashed => false,
    };
    if holds_all
        && api.store().durable_index() == applied.index.0
        && let Err(error) = clean_shutdown.write(applied)
    {
        tracing::warn!(%error, "cannot record the clean shutdown; the next start needs a leader");
    }
}

/// Decides whether a listener uses TLS, and logs that in etcd's words, which start scripts wait
/// for.
pub(super) fn security_of(
    listener: &Listener,
    acceptor: Option<Arc<Handshakes>>,
) -> io::Result<Security> {
    let Listener { url, socket, .. } = listener;
    let address = socket.local_addr()?.as_socket().map_or(url.authority(), |tcp| tcp.to_string());
    let security = security_for(listener, acceptor);
    if !matches!(security, Security::Plain) {
        tracing::info!(address, "serving client traffic securely");
    }
    if !matches!(security, Security::Tls(_)) {
        tracing::info!(address, "serving client traffic insecurely; this is strongly discouraged!");
    }
    Ok(security)
}

/// Whether a listener uses TLS.
pub(super) fn security_for(listener: &Listener, acceptor: Option<Arc<Handshakes>>) -> Security {
    let schemes = [Some(listener.url.scheme()), listener.also];
    match acceptor.filter(|_| schemes.contains(&Some(Scheme::Https))) {
        None => Security::Plain,
        Some(acceptor) if schemes.contains(&Some(Scheme::Http)) => Security::Either(acceptor),
        Some(acceptor) => Security::Tls(acceptor),
    }
}

/// Transfers leadership to spare clients an election. It waits for at most an election timeout.
/// Returns whether a transfer has taken place.
async fn transfer_leadership(handle: &Handle<KvMachine>, election_timeout: Duration) -> bool {
    let (status, mut leadership) = (handle.status(), handle.leadership());
    // A follower's priority must not make it the leader while its clients finish.
    handle.prepare_to_stop();
    if status.soft_state.role != jangada_raft::RoleKind::Leader {
        return false;
    }
    if !status.connected.keys().any(|peer| status.configuration.is_voter(*peer)) {
        tracing::info!("stopping while leading; no other voter is connected");
        return false;
    }

    let successor = async {
        loop {
            if let Some(to) = leadership.changed().await?.leader.filter(|to| *to != status.id) {
                return Some(to);
            }
        }
    };
    let successor = tokio::time::timeout(election_timeout, successor).await.ok().flatten();
    match successor {
        Some(to) => tracing::info!(to = %to, "transferred leadership"),
        None => tracing::info!("stopping while leading; the leadership transfer timed out"),
    }
    successor.is_some()
}

/// The delay before the member's attributes are proposed again.
const PUBLISH_RETRY: Duration = Duration::from_millis(500);

/// How often a member that has published its attributes looks whether it can serve.
const READY_POLL: Duration = Duration::from_millis(10);

/// Publishes this member's name and client URLs, then notifies the service manager. Without a
/// leader it notifies after a timeout, because the manager may start the other members only
/// afterwards.
async fn publish(api: KvMember, config: Config, record: StateRecord<FileDisk>) {
    let (ready_timeout, supervisor) =
        (config.limits.ready_timeout, std::env::var_os("NOTIFY_SOCKET"));
    let published = publish_until_known(api, config, record);
    let mut published = std::pin::pin!(published);
    let in_time = tokio::time::timeout(ready_timeout, published.as_mut()).await.is_ok();
    if let Some(supervisor) = supervisor
        && let Err(error) = notify_ready(&supervisor)
    {
        tracing::warn!(%error, "cannot notify NOTIFY_SOCKET that this member is ready");
    }
    if !in_time {
        published.await;
    }
}

/// Proposes this member's attributes until the store has them.
async fn publish_until_known(api: KvMember, config: Config, record: StateRecord<FileDisk>) {
    let own = jangada_kv::MemberAttributes {
        id: api.status().member_id,
        name: config.name.clone(),
        client_urls: texts(&config.advertise_client_urls),
    };
    loop {
        let known = api.read_barrier().await.is_ok() && api.store().read().members().contains(&own);
        if known || api.propose(Command::Member(own.clone())).await.is_ok() {
            break;
        }
        tokio::time::sleep(PUBLISH_RETRY).await;
    }
    tokio::spawn(forget_joined_members(api.clone(), record));
    // The member answers for its health only once a ping has told it how far behind it is.
    while api.status().is_starting {
        tokio::time::sleep(READY_POLL).await;
    }
    tracing::info!(
        name = config.name,
        client_urls = %own.client_urls.join(","),
        "published local member to cluster through raft"
    );
    tracing::info!("ready to serve client requests");
}

/// Reports readiness as `sd_notify(3)` does. A leading `@` means an abstract socket, on Linux only.
fn notify_ready(supervisor: &OsStr) -> io::Result<()> {
    let address = match supervisor.as_bytes().strip_prefix(b"@") {
        #[cfg(target_os = "linux")]
        Some(name) => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(supervisor)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address)?;
    Ok(())
}
