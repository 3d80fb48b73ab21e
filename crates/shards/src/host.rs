//! Runs a host: its node, its agent, and its port for clients.

use std::io;
use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use jangada::driver::Clock;
use jangada::replica::{decode_value, encode_value};
use jangada::{
    ConfigBuilder, ConfigError, Durable, DurableStateMachine, IntoReplica, Node, NodeExit, NodeId,
    StorageError,
};
use jangada_listen::{Limiter, Limits, Security, Server, ShutdownSignal, Usage};
use tokio::task::JoinSet;

use crate::agent::run_agent;
use crate::balancer::ShardSettings;
use crate::client::Client;
use crate::directory::Directory;
use crate::error::HostStartError;
use crate::health::expose;
use crate::limits::ClientLimits;
use crate::machine::{MemoryShard, Shard};
use crate::net::{Connector, Network, ShardFront};
use crate::protocol::{Request, Response, check_name};
use crate::range::Range;
use crate::router::{Router, RouterStart};
use crate::runtime::{Runtime, blocking};
use crate::scratch::DiskScratch;

/// The file in the data directory that holds a recent copy of the shard directory.
const SAVED_DIRECTORY: &str = "routes";

/// One server of a sharded service. Dropping it stops it, and blocks until its files are closed.
pub struct ShardHost<S: Shard> {
    /// Comes first, so that the agent ends before the node.
    tasks: JoinSet<()>,
    server: Server,
    node: Node<Directory>,
    router: Arc<Router<S>>,
    limiter: Limiter,
    client: Client<S>,
}

/// The settings of a [`ShardHost`].
#[derive(Debug)]
#[must_use = "call `start`"]
pub struct ShardHostBuilder {
    peers: ConfigBuilder,
    address: String,
    listener: Option<TcpListener>,
    zone: String,
    settings: ShardSettings,
    limits: ClientLimits,
    pub(crate) tls: Option<Box<dyn HostTls>>,
}

/// The certificates of a host. Only the feature `tls` provides them.
pub(crate) trait HostTls: std::fmt::Debug + Send + Sync {
    /// Reads the files, which blocks, and returns what secures the port for clients.
    fn security(&self) -> Result<Security, HostStartError>;

    /// What secures this host's connections to the ports of the others.
    fn connector(&self) -> Arc<dyn Connector>;
}

impl ShardHostBuilder {
    /// `peers` has the host's ID, its data directory and its peers. `address` is the `host:port` at
    /// which clients and the other hosts reach it with requests.
    pub fn new(peers: ConfigBuilder, address: impl Into<String>) -> ShardHostBuilder {
        ShardHostBuilder {
            peers,
            address: address.into(),
            listener: None,
            zone: String::new(),
            settings: ShardSettings::default(),
            limits: ClientLimits::default(),
            tls: None,
        }
    }

    /// Names the hosts that may fail together with this one, such as a rack or a data centre. The
    /// replicas of a range go to as many zones as possible. By default all hosts share one.
    pub fn zone(self, zone: impl Into<String>) -> ShardHostBuilder {
        ShardHostBuilder { zone: zone.into(), ..self }
    }

    /// Sets how shards are placed and split.
    pub fn settings(self, settings: ShardSettings) -> ShardHostBuilder {
        ShardHostBuilder { settings, ..self }
    }

    /// Sets what all clients may use together. By default that is a quarter of the memory.
    pub fn limits(self, limits: ClientLimits) -> ShardHostBuilder {
        ShardHostBuilder { limits, ..self }
    }

    /// Accepts clients on this socket, such as one on `0.0.0.0`. By default the host binds its
    /// address.
    pub fn listener(self, listener: TcpListener) -> ShardHostBuilder {
        ShardHostBuilder { listener: Some(listener), ..self }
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
    ) -> Result<ShardHost<S>, HostStartError> {
        self.start_with(move |_| Range::in_memory(machine(), S::PLACEMENT)).await
    }

    /// As [`ShardHostBuilder::start`], for shards on disk. `open` is what [`Durable::new`] takes,
    /// and receives a directory for each replica.
    pub async fn start_durable<S: Shard + DurableStateMachine>(
        self,
        open: impl Fn(&Path) -> Result<S, StorageError> + Clone + Send + Sync + 'static,
    ) -> Result<ShardHost<S>, HostStartError> {
        let open = move |folder: &Path| Range::durable(open(folder)?);
        self.start_with(move |folder| Durable::new(folder, open.clone())).await
    }

    async fn start_with<S: Shard, I: IntoReplica<Machine = Range<S>>>(
        self,
        open: impl Fn(&Path) -> I + Send + Sync + 'static,
    ) -> Result<ShardHost<S>, HostStartError> {
        self.check()?;
        let ShardHostBuilder { peers, address, listener, zone, settings, limits, tls } = self;
        let connector = tls.as_ref().map(|tls| tls.connector());
        let opening = {
            let address = address.clone();
            blocking(move || Port::open(&address, listener, tls.as_deref(), limits))
        };
        let Port { listener, security, limits } = opening.await??;

        // Start the node, whose root group holds the shard directory.
        let mut data_directory = PathBuf::new();
        let mut is_forced = false;
        let peers = peers.advanced(|raw| {
            (data_directory, is_forced) = (raw.log_directory.join(".."), raw.force_new_cluster);
        });
        if is_forced {
            let reason = "with `force_new_cluster`, the shard directory could forget shards and \
                          remove them; start all remaining hosts without it, and call \
                          `force_ranges`";
            return Err(ConfigError::invalid(reason).into());
        }
        // The balancer places leaders by their load, and the library would even out their number.
        let config = peers.balance_leaders(false).build()?;
        let (node, groups) =
            Node::start_with_groups(config, Directory::default(), move |_, folder| open(folder))
                .await?;

        // The router begins with the routes that the last run has saved.
        let path = data_directory.join(SAVED_DIRECTORY);
        let reading = {
            let path = path.clone();
            blocking(move || read_saved(&path))
        };
        let saved = reading.await?;
        let forwards =
            Limiter::new(&Limits { memory_bytes: limits.memory_bytes / 2, ..limits.clone() });
        let router = Router::new(RouterStart {
            root: node.handle().clone(),
            groups,
            runtime: Arc::new(Network::new(connector.clone(), Some(forwards.local_share()))),
            settings,
            address: address.clone(),
            zone,
            scratch: Arc::new(DiskScratch(data_directory)),
            random: getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?,
            saved: Arc::new(saved),
        });

        let limiter = Limiter::new(&limits);
        let shutdown = ShutdownSignal::default();
        let front = ShardFront {
            router: router.clone(),
            limiter: limiter.clone(),
            forwards,
            tls: connector,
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
        Ok(ShardHost { tasks, server, node, router, limiter, client })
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

impl<S: Shard> ShardHost<S> {
    /// The host's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.router.groups.host_id()
    }

    /// A client for this process, such as for an HTTP interface. It calls this host without a
    /// connection, and so outside the host's [limits](ShardHostBuilder::limits). It may do all
    /// that an [operator](crate::AccessRole::Operator) may.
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

    /// Resolves once the host has stopped without a call of `stop`, for example after its removal,
    /// and says why.
    pub async fn stopped(&self) -> NodeExit {
        self.node.stopped().await
    }

    /// Stops the host. Resolves once its port and its files are closed.
    ///
    /// # Errors
    /// If the host had stopped already, for another reason than its removal.
    pub async fn stop(mut self) -> Result<(), NodeExit> {
        drop(self.server.stop().await);
        let stopped = self.node.stop().await;
        self.tasks.shutdown().await;
        stopped
    }
}

#[cfg(test)]
impl<S: Shard> ShardHost<S> {
    pub(crate) fn router(&self) -> &Arc<Router<S>> {
        &self.router
    }

    pub(crate) fn limiter(&self) -> &Limiter {
        &self.limiter
    }
}

impl<S: Shard> std::fmt::Debug for ShardHost<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShardHost").field("id", &self.id()).finish_non_exhaustive()
    }
}

/// Stops the node if the agent panics. A host without an agent would serve, but repair nothing.
struct StopOnDrop(jangada::Handle<Directory>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// A host's port for clients, before it accepts any.
struct Port {
    listener: TcpListener,
    security: Security,
    limits: Limits,
}

impl Port {
    /// Loads the certificates, binds the address unless there is a `listener`, and finds out what
    /// the machine allows. All of that blocks.
    fn open(
        address: &str,
        listener: Option<TcpListener>,
        tls: Option<&dyn HostTls>,
        limits: ClientLimits,
    ) -> Result<Port, HostStartError> {
        let security = match tls {
            Some(tls) => tls.security()?,
            None => Security::Plain,
        };

        let listener = match listener {
            Some(listener) => listener,
            None => TcpListener::bind(address).map_err(|error| {
                io::Error::new(error.kind(), format!("cannot listen on {address}: {error}"))
            })?,
        };
        listener.set_nonblocking(true)?;

        Ok(Port { listener, security, limits: limits.on_this_machine() })
    }
}

/// Reads the copy of the shard directory that [`keep_saving`] has written. This blocks. A missing
/// or damaged copy counts as an empty one.
fn read_saved(path: &Path) -> Directory {
    let saved = std::fs::read(path).and_then(|bytes| decode_value::<(u64, Directory)>(&bytes));
    match saved {
        Ok((digest, copy)) if digest == jangada::digest(&copy) => copy,
        _ => Directory::default(),
    }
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
            // The bounds of ranges are keys of the application.
            let mut options = std::fs::File::options();
            let mut file =
                options.write(true).create(true).truncate(true).mode(0o600).open(&staged)?;
            file.write_all(&encode_value(&(jangada::digest(&*copy), &*copy))?)?;
            file.sync_all()?;
            std::fs::rename(staged, path).map(|()| copy)
        });
        match saving.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(copy) => saved = copy,
            Err(error) => tracing::debug!(%error, "cannot save the copy of the shard directory"),
        }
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
