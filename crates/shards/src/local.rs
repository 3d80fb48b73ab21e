//! A whole cluster in one process.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use jangada::{Config, DurableStateMachine, NodeId, StorageError};
use tempfile::TempDir;

use crate::balancer::ShardSettings;
use crate::client::Client;
use crate::error::{Error, HostStartError};
use crate::health::Health;
use crate::host::{ShardHost, ShardHostBuilder};
use crate::machine::{MemoryShard, Shard};
use crate::runtime::blocking;

/// How long [`LocalShardCluster::until`] waits. It is ample on a busy machine.
const PATIENCE: Duration = Duration::from_secs(300);

/// The first segments of the logs are this small, so that a test writes little to the disk.
const SNAPSHOT_AFTER_BYTES: u64 = 1 << 20;

type Start<S> = Box<
    dyn Fn(ShardHostBuilder) -> BoxFuture<'static, Result<ShardHost<S>, HostStartError>>
        + Send
        + Sync,
>;

/// Real hosts within this process, on free ports of the loopback interface and in a temporary
/// directory, for tests. Dropping the cluster stops the hosts and removes their files.
pub struct LocalShardCluster<S: Shard> {
    running: BTreeMap<NodeId, ShardHost<S>>,
    /// Each host's sockets for peers and for clients. They stay bound while it is stopped, so that
    /// no other test takes its ports.
    sockets: BTreeMap<NodeId, [TcpListener; 2]>,
    /// The hosts 1 to this number are the initial members, and all others have joined.
    initial_hosts: u64,
    settings: ShardSettings,
    start: Start<S>,
    folder: TempDir,
}

impl ShardSettings {
    /// Rounds of 100 ms, so that a test sees splits, moves and repairs within seconds.
    #[must_use]
    pub fn for_tests() -> ShardSettings {
        let round = Duration::from_millis(100);
        ShardSettings { round, down_after_rounds: 30, pause_rounds: 4, ..ShardSettings::default() }
    }
}

impl<S: Shard> LocalShardCluster<S> {
    /// Starts the hosts 1 to `size`, as [`ShardHostBuilder::start`] does.
    pub async fn start(
        size: u64,
        settings: ShardSettings,
        machine: impl Fn() -> S + Clone + Send + Sync + 'static,
    ) -> Result<LocalShardCluster<S>, HostStartError>
    where
        S: MemoryShard,
    {
        let start = move |host: ShardHostBuilder| host.start(machine.clone()).boxed();
        LocalShardCluster::bootstrap(size, settings, Box::new(start)).await
    }

    /// Starts the hosts 1 to `size`, as [`ShardHostBuilder::start_durable`] does.
    pub async fn start_durable(
        size: u64,
        settings: ShardSettings,
        open: impl Fn(&Path) -> Result<S, StorageError> + Clone + Send + Sync + 'static,
    ) -> Result<LocalShardCluster<S>, HostStartError>
    where
        S: DurableStateMachine,
    {
        let start = move |host: ShardHostBuilder| host.start_durable(open.clone()).boxed();
        LocalShardCluster::bootstrap(size, settings, Box::new(start)).await
    }

    async fn bootstrap(
        initial_hosts: u64,
        settings: ShardSettings,
        start: Start<S>,
    ) -> Result<Self, HostStartError> {
        let (running, sockets) = Default::default();
        let folder = blocking(tempfile::tempdir).await??;
        let mut cluster =
            LocalShardCluster { running, sockets, initial_hosts, settings, start, folder };
        for id in (0..initial_hosts).map(|_| cluster.bind()).collect::<io::Result<Vec<_>>>()? {
            cluster.start_host(id).await?;
        }
        Ok(cluster)
    }

    /// A new client, which knows no routes yet.
    #[must_use]
    pub fn client(&self) -> Client<S> {
        Client::new(self.sockets.keys().map(|id| self.address(*id)))
    }

    /// The address at which a host serves clients.
    ///
    /// # Panics
    /// If the cluster has never had this host.
    #[must_use]
    pub fn address(&self, id: NodeId) -> String {
        address_of(&self.sockets[&id][1])
    }

    /// The directory with a host's files.
    #[must_use]
    pub fn data_directory(&self, id: NodeId) -> PathBuf {
        self.folder.path().join(id.to_string())
    }

    /// A host, if it runs.
    #[must_use]
    pub fn host(&self, id: NodeId) -> Option<&ShardHost<S>> {
        self.running.get(&id)
    }

    /// Stops a host, if it runs. It keeps its data.
    pub async fn stop_host(&mut self, id: NodeId) {
        if let Some(host) = self.running.remove(&id) {
            drop(host.stop().await);
        }
    }

    /// Starts a stopped host again.
    ///
    /// # Panics
    /// If the cluster has never had this host.
    pub async fn start_host(&mut self, id: NodeId) -> Result<(), HostStartError> {
        let [for_peers, for_clients] = &self.sockets[&id];
        let all = self.sockets.iter().map(|(id, [socket, _])| (*id, address_of(socket)));
        let peers = Config::builder(id, self.data_directory(id))
            .listener(for_peers.try_clone()?)
            .snapshot_after_bytes(SNAPSHOT_AFTER_BYTES);
        let peers = match id.0 <= self.initial_hosts {
            true => peers.members(all.take(self.initial_hosts as usize)),
            false => {
                all.fold(peers.address(address_of(for_peers)), |peers, (_, at)| peers.join(at))
            }
        };
        let host =
            ShardHostBuilder::new(peers, self.address(id)).listener(for_clients.try_clone()?);
        self.running.insert(id, (self.start)(host.settings(self.settings)).await?);
        Ok(())
    }

    /// Adds and starts a host with the next ID.
    pub async fn add_host(&mut self) -> Result<NodeId, Error> {
        let client = self.client();
        let id = self.bind().map_err(Error::unavailable)?;
        client.add_host(id, &address_of(&self.sockets[&id][0])).await?;
        self.start_host(id).await.map(|()| id).map_err(Error::in_doubt)
    }

    /// Waits until the cluster's health satisfies `is_reached`, and returns that health.
    ///
    /// # Panics
    /// After five minutes, with the last health.
    pub async fn until(&self, is_reached: impl Fn(&Health) -> bool) -> Health {
        let client = Client::<S>::new(self.running.keys().map(|id| self.address(*id)));
        let deadline = tokio::time::Instant::now() + PATIENCE;
        loop {
            let health = client.health().await.expect("some host runs");
            if is_reached(&health) {
                return health;
            }
            assert!(tokio::time::Instant::now() < deadline, "the cluster stays at:\n{health}");
            tokio::time::sleep(self.settings.round).await;
        }
    }

    fn bind(&mut self) -> io::Result<NodeId> {
        let id = NodeId(self.sockets.len() as u64 + 1);
        let bind = || TcpListener::bind("127.0.0.1:0");
        self.sockets.insert(id, [bind()?, bind()?]);
        Ok(id)
    }
}

fn address_of(socket: &TcpListener) -> String {
    socket.local_addr().expect("the socket is bound").to_string()
}

impl<S: Shard> std::fmt::Debug for LocalShardCluster<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalShardCluster")
            .field("running", &self.running.keys())
            .finish_non_exhaustive()
    }
}
