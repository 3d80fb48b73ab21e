//! Serves clients until graceful shutdown.
//!
//! A leader first transfers leadership. Then the member drains its requests, and stops its event
//! loop and storage engine. A second signal exits at once.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use jangada::net::Security as PeerSecurity;
use jangada::wal::FileDisk;
use jangada::{Handle, NodeError, StopReason};
use jangada_api::machine::KvMachine;
use jangada_api::serving::{Security, Server, Traffic};
use jangada_api::{LocalMember, MemberApi, Monitored, Startup, spawn_monitors};
use jangada_kv::{Command, EngineThread};
use jangada_tls::Handshakes;
use tokio::runtime::Handle as Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::{JoinHandle, spawn_local};

use super::security::certificate_files;
use super::{CleanShutdown, RunError, compaction, texts};
use crate::config::{Config, Listener, Listeners, MemberId, Scheme};

const STOPPED_AT_ONCE: i32 = 1;

pub(super) struct ServeResources {
    pub(super) listeners: Listeners,
    pub(super) acceptor: Option<Arc<Handshakes>>,
    pub(super) security: Arc<dyn PeerSecurity>,
    pub(super) accepting: Runtime,
    pub(super) clean_shutdown: CleanShutdown,
}

pub(super) async fn serve(
    config: Config,
    opened: jangada::Opened<KvMachine>,
    engine: EngineThread,
    api: LocalMember,
    mut server: Server,
    outside: ServeResources,
) -> Result<(), RunError> {
    let handle = opened.handle();
    let election_timeout = config.election_timeout;
    let ServeResources { listeners, acceptor, security, accepting, clean_shutdown } = outside;
    accept_clients(&mut server, listeners, &acceptor, &accepting)?;
    let ids = api.status();
    tracing::info!(
        local_member_id = %MemberId(ids.member_id),
        cluster_id = %format!("{:x}", ids.cluster_id),
        "started the member"
    );
    let lessor = server.spawn_lessor();
    let mut member = jangada_runtime::spawn_node(opened);
    let mut background = spawn_tasks(config, &api, &server, security)?;
    background.push(lessor);
    let mut signals = Signals::open()?;
    let ended = tokio::select! {
        () = signals.stop() => None,
        ended = &mut member => Some(ended),
    };
    tracing::info!(by_itself = ended.is_some(), "stopping");
    let orderly = async {
        if ended.is_none() {
            transfer_leadership(&handle, election_timeout).await;
        }
        background.iter().for_each(JoinHandle::abort);
        server.stop().await?;
        let ended = match ended {
            Some(ended) => ended,
            None => {
                handle.stop();
                member.await
            }
        };
        let ended = ended.map_err(std::io::Error::other)?;
        // This thread must still receive signals while a slow disk delays the stop.
        let stopped = tokio::task::spawn_blocking(|| engine.stop()).await;
        stopped.map_err(std::io::Error::other)??;
        record_clean_shutdown(&clean_shutdown, &handle, &api);
        run_result(ended)
    };
    tokio::select! {
        ended = orderly => ended,
        () = signals.stop() => {
            tracing::warn!("received second termination signal; exiting without graceful shutdown");
            std::process::exit(STOPPED_AT_ONCE)
        }
    }
}

fn accept_clients(
    server: &mut Server,
    listeners: Listeners,
    acceptor: &Option<Arc<Handshakes>>,
    accepting: &Runtime,
) -> io::Result<()> {
    for (listeners, traffic, what) in [
        (listeners.client, Traffic::All, "client requests"),
        (listeners.http, Traffic::Http, "HTTP requests"),
        (listeners.metrics, Traffic::Metrics, "metrics"),
    ] {
        for listener in listeners {
            tracing::info!("listening for {what} on {}", listener.url.authority());
            let security = security_of(&listener, acceptor.clone())?;
            server.listen(listener.socket, traffic, security, accepting)?;
        }
    }
    Ok(())
}

fn spawn_tasks(
    config: Config,
    api: &LocalMember,
    server: &Server,
    security: Arc<dyn PeerSecurity>,
) -> io::Result<Vec<JoinHandle<()>>> {
    let (data, log) =
        (FileDisk::read_only(config.store_dir())?, FileDisk::read_only(&config.wal_dir)?);
    let monitored = Monitored { data, log, certificates: certificate_files(&config), security };
    let mut tasks = spawn_monitors(server.service(), monitored);
    if let Some(settings) = config.auto_compaction {
        tasks.push(spawn_local(compaction::tick(settings, api.clone())));
    }
    tasks.push(spawn_local(publish(api.clone(), config)));
    Ok(tasks)
}

fn record_clean_shutdown(
    clean_shutdown: &CleanShutdown,
    handle: &Handle<KvMachine>,
    api: &LocalMember,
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

/// Start scripts wait for etcd's log lines.
fn security_of(listener: &Listener, acceptor: Option<Arc<Handshakes>>) -> io::Result<Security> {
    let Listener { url, socket, also } = listener;
    let address = socket.local_addr()?.as_socket().map_or(url.authority(), |tcp| tcp.to_string());
    let schemes = [Some(url.scheme()), *also];
    let security = match acceptor.filter(|_| schemes.contains(&Some(Scheme::Https))) {
        None => Security::Plain,
        Some(acceptor) if schemes.contains(&Some(Scheme::Http)) => Security::Either(acceptor),
        Some(acceptor) => Security::Tls(acceptor),
    };
    if !matches!(security, Security::Plain) {
        tracing::info!(address, "serving client traffic securely");
    }
    if !matches!(security, Security::Tls(_)) {
        tracing::info!(address, "serving client traffic insecurely; this is strongly discouraged!");
    }
    Ok(security)
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn open() -> std::io::Result<Signals> {
        // The parent may have left SIGPIPE fatal. With a handler, the write returns an error.
        let _ = signal(SignalKind::pipe())?;
        let terminate = signal(SignalKind::terminate())?;
        Ok(Signals { terminate, interrupt: signal(SignalKind::interrupt())? })
    }

    async fn stop(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

async fn transfer_leadership(handle: &Handle<KvMachine>, election_timeout: Duration) {
    let standing = handle.status().soft_state;
    if standing.role != jangada::raft::RoleKind::Leader {
        return;
    }
    let handed = tokio::time::timeout(election_timeout, handle.transfer_leadership(None)).await;
    match handed {
        Ok(Ok(to)) => tracing::info!(to = %to, "transferred leadership"),
        Ok(Err(error)) => tracing::info!(%error, "stopping while leading"),
        Err(_) => tracing::info!("stopping while leading; the leadership transfer timed out"),
    }
}

fn run_result(ended: Result<(), NodeError>) -> Result<(), RunError> {
    match ended {
        Ok(()) => {
            tracing::info!("stopped");
            Ok(())
        }
        Err(NodeError::Ended(removed @ StopReason::Removed(_))) => {
            tracing::warn!("the member has been permanently removed from the cluster");
            eprintln!("jangada: {removed}");
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

const PUBLISH_RETRY: Duration = Duration::from_millis(500);

/// Without a leader, notifies the service manager after a timeout, because it may start the other
/// members only afterwards.
async fn publish(api: LocalMember, config: Config) {
    let (ready_timeout, supervisor) =
        (config.limits.ready_timeout, std::env::var_os("NOTIFY_SOCKET"));
    let published = publish_until_known(api, config);
    let mut published = std::pin::pin!(published);
    let in_time = tokio::time::timeout(ready_timeout, published.as_mut()).await.is_ok();
    if let Some(supervisor) = supervisor
        && let Err(error) = tell_ready(&supervisor)
    {
        tracing::warn!(%error, "cannot notify NOTIFY_SOCKET that this member is ready");
    }
    if !in_time {
        published.await;
    }
}

async fn publish_until_known(api: LocalMember, config: Config) {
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
    let member_dir = config.member_dir();
    tokio::spawn(async move {
        // Until the store persists the members, a corrupt log would lose them.
        let applied = api.status().applied_index;
        while api.store().durable_index() < applied {
            tokio::time::sleep(PUBLISH_RETRY).await;
        }
        super::joined_members::remove(&member_dir);
    });
    tracing::info!(
        name = config.name,
        client_urls = %own.client_urls.join(","),
        "published local member to cluster through raft"
    );
    tracing::info!("ready to serve client requests");
}

/// `sd_notify(3)`. A leading `@` means an abstract socket.
fn tell_ready(supervisor: &OsStr) -> io::Result<()> {
    let address = match supervisor.as_bytes().strip_prefix(b"@") {
        #[cfg(target_os = "linux")]
        Some(name) => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(supervisor)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address)?;
    Ok(())
}
