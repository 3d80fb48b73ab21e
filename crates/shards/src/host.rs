//! Runs a host: its node, its agent, and its port for clients.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use jangada::driver::Clock;
use jangada::replica::{decode_value, encode_value};
use jangada::{
    ConfigBuilder, ConfigError, Durable, DurableStateMachine, IntoReplica, Node, NodeExit, NodeId,
    StorageError,
};
use jangada_listen::{Limiter, Limits, Security, Server, ShutdownSignal, Usage};
use jangada_tls::{
    Acceptor, AcceptorSettings, Handshakes, KeyPair, Passwords, PeerSecurity, Protocol,
};
use tokio::task::JoinSet;

use crate::agent::run_agent;
use crate::balancer::Settings;
use crate::client::Client;
use crate::directory::Directory;
use crate::error::StartError;
use crate::health::expose;
use crate::machine::{MemoryShard, Shard};
use crate::net::{Network, ShardFront, Tls};
use crate::protocol::{Request, Response, check_name};
use crate::range::Range;
use crate::role::Role;
use crate::router::{Router, RouterStart};
use crate::runtime::{Runtime, Scratch, ScratchFile};

/// The file in the data directory that holds a recent copy of the directory.
const SAVED_DIRECTORY: &str = "routes";

/// One server of a sharded service. Dropping it stops it, and blocks until its files are closed.
pub struct Host<S: Shard> {
    /// Comes first, so that the agent ends before the node.
    tasks: JoinSet<()>,
    server: Server,
    node: Node<Directory>,
    router: Arc<Router<S>>,
    limiter: Limiter,
    client: Client<S>,
}

/// The settings of a [`Host`].
#[derive(Debug)]
#[must_use = "call `start`"]
pub struct HostBuilder {
    peers: ConfigBuilder,
    address: String,
    listener: Option<TcpListener>,
    zone: String,
    settings: Settings,
    limits: Limits,
    tls: Option<(KeyPair, Tls)>,
}

impl HostBuilder {
    /// `peers` has the host's ID, its data directory and its peers. `address` is the `host:port` at
    /// which clients and the other hosts reach it with requests.
    pub fn new(peers: ConfigBuilder, address: impl Into<String>) -> HostBuilder {
        HostBuilder {
            peers,
            address: address.into(),
            listener: None,
            zone: String::new(),
            settings: Settings::default(),
            limits: Limits::default(),
            tls: None,
        }
    }

    /// Names the hosts that may fail together with this one, such as a rack or a data centre. The
    /// replicas of a range go to as many zones as possible. By default all hosts share one.
    pub fn zone(self, zone: impl Into<String>) -> HostBuilder {
        HostBuilder { zone: zone.into(), ..self }
    }

    /// Sets how shards are placed and split.
    pub fn settings(self, settings: Settings) -> HostBuilder {
        HostBuilder { settings, ..self }
    }

    /// Sets what all clients may use together. By default that is a quarter of the memory.
    pub fn limits(self, limits: Limits) -> HostBuilder {
        HostBuilder { limits, ..self }
    }

    /// Accepts clients on this socket, such as one on `0.0.0.0`. By default the host binds its
    /// address.
    pub fn listener(self, listener: TcpListener) -> HostBuilder {
        HostBuilder { listener: Some(listener), ..self }
    }

    /// Serves clients with the certificate `server`, and admits only those with a certificate from
    /// the authorities of `client`. The host is itself that client when it calls another host, so
    /// that certificate must have the role [`Role::Host`].
    /// [`ConfigBuilder::tls`] secures the connections between peers.
    pub fn tls(self, server: KeyPair, client: Tls) -> HostBuilder {
        HostBuilder { tls: Some((server, client)), ..self }
    }

    /// Starts a host whose shards are in memory. `machine` returns the empty state. The same call
    /// serves the first start and all later ones. A host that joins waits until it is
    /// [added](Client::add_host).
    ///
    /// # Errors
    /// If a setting is invalid, or a port or the data directory cannot be used.
    pub async fn start<S: MemoryShard>(
        self,
        machine: impl Fn() -> S + Send + Sync + 'static,
    ) -> Result<Host<S>, StartError> {
        self.start_with(move |_| Range::in_memory(machine(), S::PLACEMENT)).await
    }

    /// As [`HostBuilder::start`], for shards on disk. `open` is what [`Durable::new`] takes, and
    /// receives a directory for each replica.
    pub async fn start_durable<S: Shard + DurableStateMachine>(
        self,
        open: impl Fn(&Path) -> Result<S, StorageError> + Clone + Send + Sync + 'static,
    ) -> Result<Host<S>, StartError> {
        let open = move |folder: &Path| Range::durable(open(folder)?);
        self.start_with(move |folder| Durable::new(folder, open.clone())).await
    }

    async fn start_with<S: Shard, I: IntoReplica<Machine = Range<S>>>(
        self,
        open: impl Fn(&Path) -> I + Send + Sync + 'static,
    ) -> Result<Host<S>, StartError> {
        self.check()?;
        let HostBuilder { peers, address, listener, zone, settings, limits, tls } = self;
        let security = tls.as_ref().map_or(Ok(Security::Plain), security)?;
        let listener =
            listener.map_or_else(|| TcpListener::bind(&address), Ok).map_err(|error| {
                io::Error::new(error.kind(), format!("cannot listen on {address}: {error}"))
            })?;
        listener.set_nonblocking(true)?;
        let (mut folder, mut is_forced) = (PathBuf::new(), false);
        let peers = peers.advanced(|raw| {
            (folder, is_forced) = (raw.log_directory.join(".."), raw.force_new_cluster);
        });
        if is_forced {
            let reason = "with `force_new_cluster`, the directory could forget shards and remove \
                          them; start all remaining hosts without it, and call `force_ranges`";
            return Err(ConfigError::invalid(reason).into());
        }
        // The balancer places leaders by their load, and the library would even out their number.
        let config = peers.balance_leaders(false).build()?;
        let (node, groups) =
            Node::start_with_groups(config, Directory::default(), move |_, folder| open(folder))
                .await?;
        let path = folder.join(SAVED_DIRECTORY);
        let saved = std::fs::read(&path).and_then(|bytes| decode_value(&bytes)).ok();
        let saved =
            saved.filter(|(digest, copy): &(u64, Directory)| *digest == jangada::digest(copy));
        let forwards =
            Limiter::new(&Limits { memory_bytes: limits.memory_bytes / 2, ..limits.clone() });
        let tls = tls.map(|(_, client)| client);
        let router = Router::new(RouterStart {
            root: node.handle().clone(),
            groups,
            runtime: Arc::new(Network::new(tls.clone(), Some(forwards.local_share()))),
            settings,
            address: address.clone(),
            zone,
            scratch: Arc::new(Folder(folder)),
            random: getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?,
            saved: Arc::new(saved.unwrap_or_default().1),
        });
        let limiter = Limiter::new(&limits);
        let shutdown = ShutdownSignal::default();
        let front = ShardFront {
            router: router.clone(),
            limiter: limiter.clone(),
            forwards,
            tls,
            shutdown,
        };
        let mut server = Server::new(tokio::runtime::Handle::current());
        server.listen(front, listener.into(), security)?;
        let mut tasks = JoinSet::new();
        let guard = StopOnDrop(node.handle().clone());
        let agent = run_agent(router.clone());
        tasks.spawn(async move {
            agent.await;
            drop(guard);
        });
        tasks.spawn(keep_saving(router.clone(), path));
        tracing::info!(address, "serving the clients of the shards");
        let client = Client::on(Arc::new(InProcess(router.clone())), [address]);
        Ok(Host { tasks, server, node, router, limiter, client })
    }

    fn check(&self) -> Result<(), ConfigError> {
        self.settings.check().map_err(ConfigError::invalid)?;
        if !self.zone.is_empty() {
            check_name(&self.zone)
                .map_err(|error| ConfigError::invalid(format!("`zone`: {error}")))?;
        }
        let address = self.address.clone();
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        let is_wildcard = address.parse().is_ok_and(|own: SocketAddr| own.ip().is_unspecified());
        if port.unwrap_or(0) == 0 || address.contains('/') || is_wildcard {
            let reason = "write it as the host:port that others dial; `listener` can bind another";
            return Err(ConfigError::address(&address, reason));
        }
        Ok(())
    }
}

impl<S: Shard> Host<S> {
    /// The host's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.router.groups.host_id()
    }

    /// A client for this process, such as for an HTTP interface. It calls this host without a
    /// connection, and so outside the host's [limits](HostBuilder::limits). It may do all that an
    /// [operator](Role::Operator) may.
    #[must_use]
    pub fn client(&self) -> Client<S> {
        self.client.clone()
    }

    /// This host's own metrics in the Prometheus text format 0.0.4: those of its
    /// [node](jangada::Metrics), its requests and its limits. Those of the whole cluster are in
    /// [`Health::to_prometheus`](crate::Health::to_prometheus).
    #[must_use]
    pub fn metrics(&self) -> String {
        let mut text = self.node.metrics().to_prometheus();
        let counters = &self.router.counters;
        for (name, help, counter) in [
            ("requests_total", "Requests received.", &counters.requests),
            ("forwarded_total", "Requests sent on to another host.", &counters.forwarded),
            ("actions_total", "Splits, moves and transfers begun.", &counters.actions),
            ("failed_actions_total", "Those that were given up.", &counters.failed_actions),
        ] {
            expose(&mut text, name, help, [(String::new(), counter.load(Ordering::Relaxed))]);
        }
        let usage = self.limiter.usage();
        let mut add = |name, help, value: fn(&Usage) -> u64| {
            let series =
                |own: &Usage| (format!("{{resource=\"{}\"}}", own.resource.name()), value(own));
            expose(&mut text, name, help, usage.iter().map(series));
        };
        add("limit", "What all clients may use.", |usage| usage.total as u64);
        add("limit_used", "What they use.", |usage| usage.used as u64);
        add("limit_waits_total", "Requests that have waited.", |usage| usage.waited);
        text
    }

    /// Resolves once the host has stopped by itself, for example after its removal, and says why.
    pub async fn stopped(&self) -> NodeExit {
        self.node.stopped().await
    }

    /// Stops the host. Resolves once its port and its files are closed.
    ///
    /// # Errors
    /// If the host had stopped by itself, for another reason than its removal.
    pub async fn stop(mut self) -> Result<(), NodeExit> {
        drop(self.server.stop().await);
        let stopped = self.node.stop().await;
        self.tasks.shutdown().await;
        stopped
    }
}

#[cfg(test)]
impl<S: Shard> Host<S> {
    pub(crate) fn router(&self) -> &Arc<Router<S>> {
        &self.router
    }

    pub(crate) fn limiter(&self) -> &Limiter {
        &self.limiter
    }
}

impl<S: Shard> std::fmt::Debug for Host<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Host").field("id", &self.id()).finish_non_exhaustive()
    }
}

/// Stops the node if the agent panics. A host without an agent would serve, but repair nothing.
struct StopOnDrop(jangada::Handle<Directory>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop();
    }
}

fn security((server, client): &(KeyPair, Tls)) -> Result<Security, StartError> {
    // The other hosts would refuse this host's surveys and whatever it forwards.
    let name = client.own.common_name()?;
    if Role::of(Some(&name)) != Role::Host {
        return Err(StartError::Config(ConfigError::invalid(format!(
            "the host's client certificate {} has the common name {name:?}; use one whose name \
             begins with {:?}",
            client.own.certificate.display(),
            Role::Host.prefix()
        ))));
    }

    let acceptor = Acceptor::open(AcceptorSettings {
        own: server.clone(),
        trusted: Some(client.trusted.clone()),
        admits_anonymous: false,
        passwords: Passwords::default(),
        revoked: None,
        common_names: Vec::new(),
        host_names: Vec::new(),
        check_origin: false,
        protocol: Protocol::default(),
        alpn_protocols: Vec::new(),
    })?;
    Ok(Security::Tls(Arc::new(Handshakes::start(acceptor, PeerSecurity::HANDSHAKES_MAX)?)))
}

/// Saves the router's copy of the directory whenever a route in it has changed. The copy is only a
/// hint, so a damaged one is ignored.
async fn keep_saving<S: Shard>(router: Arc<Router<S>>, path: PathBuf) {
    let mut saved = router.directory();
    loop {
        tokio::time::sleep(router.settings.round / 2).await;
        let (copy, path) = (router.directory(), path.clone());
        if Arc::ptr_eq(&copy, &saved) || copy.has_routes_of(&saved) {
            saved = copy;
            continue;
        }
        let saving = tokio::task::spawn_blocking(move || {
            let staged = path.with_extension("new");
            std::fs::write(&staged, encode_value(&(jangada::digest(&*copy), &*copy))?)?;
            std::fs::File::open(&staged)?.sync_all()?;
            std::fs::rename(staged, path).map(|()| copy)
        });
        match saving.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(copy) => saved = copy,
            Err(error) => tracing::debug!(%error, "cannot save the copy of the directory"),
        }
    }
}

/// Keeps backups in this folder, and works on them on tokio's blocking threads.
struct Folder(PathBuf);

impl Scratch for Folder {
    fn create(&self) -> io::Result<Box<dyn ScratchFile>> {
        Ok(Box::new(tempfile::tempfile_in(&self.0)?))
    }

    fn run(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        tokio::task::spawn_blocking(work).map(drop).boxed()
    }
}

/// The host's network, except that the host itself is called directly.
struct InProcess<S: Shard>(Arc<Router<S>>);

impl<S: Shard> Clock for InProcess<S> {
    fn now(&self) -> Duration {
        self.0.runtime.now()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        self.0.runtime.sleep(time)
    }
}

impl<S: Shard> Runtime for InProcess<S> {
    fn is_connected(&self, address: &str) -> bool {
        address == self.0.address || self.0.runtime.is_connected(address)
    }

    fn send(&self, address: &str, request: Request) -> BoxFuture<'static, Response> {
        if address != self.0.address {
            return self.0.runtime.send(address, request);
        }
        let router = self.0.clone();
        Box::pin(async move { router.serve(request, None).await })
    }
}
