//! The agent, which runs on each host where programs expect Consul (`docs/consul/agent.md`).
//!
//! It keeps the host's services, runs their checks, holds the lease of the host's node, and
//! forwards all other requests to a healthy member. An [`Agent`] reaches the world only through an
//! [`AgentIo`], a [`Prober`] and a [`Runtime`], so the simulator runs it too. [`serve`] runs it as
//! a process.
//!
//! The *registry* is the agent's own record of its services and checks, and the *catalog* is the
//! cluster's record of all nodes. A *renewal* is the periodic request that extends the lease. The
//! agent is *cut off* once half of the lease has passed since the last renewal that was answered.
//!
//! Invariants:
//! 1. The agent's registry decides what is on its node, and the catalog follows it.
//! 2. A registration is acknowledged only once it is saved.
//! 3. With authentication, only a member decides what a token may do. For reads and heartbeats, the
//!    agent remembers the decision for a while (`permissions.rs`).
//! 4. Nothing that a program on the host sends delays a renewal, or makes the agent leave a member
//!    that still renews its lease.

mod addresses;
mod config;
#[cfg(test)]
mod costs;
mod edits;
#[cfg(test)]
mod fake_io;
mod files;
mod hcl;
mod health;
mod link;
mod members;
mod permissions;
mod process;
mod reads;
mod registry;
mod requests;
mod system;
#[cfg(test)]
mod tests;
mod unused_settings;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use ipnet::IpNet;
use jangada_listen::{Limiter, ShutdownSignal};
use jangada_ops::{Runtime, Url};
use tokio::sync::{Notify, watch};

use crate::checks::{Lane, Prober, Runner};
use crate::error::Error;
use crate::http::HttpServer;
use crate::member::{Caller, Warnings};
use crate::metrics::Metrics;
use crate::settings::Settings;
use crate::state::agents::Expected;
use crate::state::agents::UnitId;
use crate::state::records::{Labels, Node, uuid};
use config::{Config, Tokens};
use link::NodeStatus;
use members::Members;
use permissions::Permissions;
pub use process::{ProcessOptions, serve};
use registry::Registry;
pub use system::Files;

/// The pause before a failed save is repeated.
const SAVE_RETRY: Duration = Duration::from_secs(1);

/// An agent's settings. They take precedence over those in its files.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The name of the host's node.
    pub node: String,
    /// The host's address, or `None` to keep the saved one.
    pub address: Option<IpAddr>,
    /// The node's metadata.
    pub meta: BTreeMap<String, String>,
    /// Where some members serve Consul's API. The agent learns of the others.
    pub endpoints: Vec<Url>,
    /// Whether all endpoints have TLS, and must show a certificate of the operator's authority.
    pub verifies_members: bool,
    /// Whether the files of services may have script checks.
    pub allows_scripts: bool,
    /// The times. The datacenter and the domain come from the members, and checks reach any
    /// network.
    pub settings: Settings,
}

/// The agent's network and disk.
pub trait AgentIo: Send + Sync + 'static {
    /// Returns the addresses of the host name in `url`. The future may never end.
    fn resolve<'a>(&'a self, url: &'a Url) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>>;

    /// Sends a request to a member, on a connection that only this `channel` uses. The future may
    /// never end. If the request has a limiter's `Share` as an extension, the memory for the
    /// response is charged to that share.
    fn send<'a>(
        &'a self,
        member: &'a Address,
        channel: &'a Channel,
        request: Request<Bytes>,
    ) -> BoxFuture<'a, Result<Response<Bytes>, SendError>>;

    /// Replaces the saved state, durably and at once. Calls do not overlap.
    fn save(&self, state: Vec<u8>) -> BoxFuture<'_, io::Result<()>>;

    /// Returns the name and the text of each configuration file.
    ///
    /// # Errors
    /// A file cannot be read.
    fn read_files(&self) -> Result<Vec<(String, String)>, AgentError>;

    /// Returns the token in the agent's token file, or `None` if the agent has no such file.
    ///
    /// # Errors
    /// The file cannot be read, or has no token.
    fn read_token(&self) -> Result<Option<String>, AgentError>;
}

/// One address of a member. A URL with a host name may have several.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Address {
    /// The URL, whose host a certificate must name.
    pub url: Url,
    /// Where to connect.
    pub socket: SocketAddr,
}

/// Whom a connection to a member serves. A member shares its connections between its clients, so
/// the agent keeps them apart too.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Channel {
    /// The renewals of the lease.
    Lease,
    /// The updates of the catalog.
    Updates,
    /// The programs with one token. The name is no secret.
    Client(Arc<str>),
}

/// Why a member has not responded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SendError {
    /// Nothing accepts a connection at that address, so another member may get the request.
    #[error("{0}")]
    Unreachable(String),
    /// The connection has ended before the request was sent, as at a member that has too many.
    #[error("{0}")]
    NotSent(String),
    /// The request may have taken effect.
    #[error("{0}")]
    InDoubt(String),
}

/// Why an agent cannot run, and what to do about that.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct AgentError(String);

/// The agent of one host.
pub struct Agent<R> {
    runtime: R,
    io: Arc<dyn AgentIo>,
    options: Options,
    runner: Runner<R>,
    metrics: Arc<Metrics>,
    state: Mutex<State>,
    /// The member that has last answered a renewal. Each answer counts as a change.
    renewed_by: watch::Sender<Option<SocketAddr>>,
    /// The turns of the requests that wait until a member has a connection for them.
    retries: Lane,
    /// Held while a renewal is in flight, so that none follows the node's removal.
    renewing: tokio::sync::Mutex<()>,
    /// Held while an update is in flight, so that updates arrive in order.
    updating: tokio::sync::Mutex<()>,
    /// Held by the one program that waits for `updating`.
    publishing_edit: tokio::sync::Mutex<()>,
    /// The value of `State::changes` that the last save has tried to include, and the result of
    /// that save.
    saved: watch::Sender<(u64, Result<(), String>)>,
    must_save: Notify,
    must_update: Notify,
    must_renew: Notify,
    must_resolve: Notify,
    has_resolved: Notify,
    has_left: Notify,
    /// Notified when a member has renewed the lease, or all have failed to.
    has_tried: Notify,
    /// Ends the forwarded requests that need a quorum, while the agent is cut off.
    cut_off: Notify,
    failed_renewals: Warnings,
    failed_updates: Warnings,
    refused_token: Warnings,
    unusable_token_file: Warnings,
    shutdown: ShutdownSignal,
}

impl<R> std::fmt::Debug for Agent<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Agent").field("options", &self.options).finish_non_exhaustive()
    }
}

#[derive(Default)]
struct State {
    registry: Registry,
    /// Counts the changes of the registry.
    changes: u64,
    /// The checks by their IDs.
    running: BTreeMap<String, health::Running>,
    members: Members,
    permissions: Permissions,
    /// The digests of the units in the catalog, or `None` unless the last renewal has succeeded. A
    /// *unit* is a service instance with its checks, or one check of the node.
    catalog: Option<BTreeMap<UnitId, u64>>,
    status: NodeStatus,
    /// Whether the members refuse the agent's token.
    is_token_refused: bool,
    started_at: Duration,
    /// When the last renewal was sent that a member with a quorum has granted or refused.
    contact_at: Option<Duration>,
    /// The token in the token file, and those in the configuration files.
    own_token: Option<String>,
    tokens: Tokens,
    /// What the files count on. The agent does not join a cluster that differs.
    expected: Expected,
    /// How many definitions in the files the agent cannot serve.
    left_out: usize,
}

impl State {
    /// Returns the agent's own token. As in Consul, the default token stands in for it.
    fn agent_token(&self) -> Option<String> {
        let Tokens { agent, default, .. } = &self.tokens;
        self.own_token.as_ref().or(agent.as_ref()).or(default.as_ref()).cloned()
    }
}

impl<R: Runtime> Agent<R> {
    /// Creates an agent from what it has `saved` before, and from its files.
    ///
    /// # Errors
    /// An option, a file or the saved state is invalid.
    pub fn open(
        runtime: R,
        io: Arc<dyn AgentIo>,
        prober: Arc<dyn Prober>,
        mut options: Options,
        saved: Option<&[u8]>,
    ) -> Result<Arc<Agent<R>>, AgentError> {
        options.settings.check_networks = all_networks();
        let mut random = [0; 16];
        runtime.draw_secret(&mut random).map_err(|error| AgentError(error.to_string()))?;
        let mut registry = match saved {
            Some(saved) => Registry::decode(saved)?,
            None => Registry::with_secret(uuid(u128::from_be_bytes(random))),
        };
        registry.set_node(options.node_with(&registry, &Labels::new())?);
        registry.membership.configure(&options.endpoints);

        let restored =
            registry.checks().map(|check| (check.id.clone(), health::Running::restored()));
        let state = State {
            running: restored.collect(),
            members: Members::new(&options.endpoints, &registry.membership, random[0].into()),
            permissions: Permissions::of_registrations(&registry, runtime.now()),
            own_token: io.read_token()?,
            started_at: runtime.now(),
            registry,
            ..State::default()
        };

        let metrics = Arc::<Metrics>::default();
        let agent = Arc::new(Agent {
            runner: Runner::new(runtime.clone(), prober, Arc::clone(&metrics)),
            state: Mutex::new(state),
            renewed_by: watch::Sender::new(None),
            retries: Lane::new(members::RETRIES_AT_ONCE),
            renewing: tokio::sync::Mutex::default(),
            updating: tokio::sync::Mutex::default(),
            publishing_edit: tokio::sync::Mutex::default(),
            saved: watch::Sender::new((0, Ok(()))),
            must_save: Notify::new(),
            must_update: Notify::new(),
            must_renew: Notify::new(),
            must_resolve: Notify::new(),
            has_resolved: Notify::new(),
            has_left: Notify::new(),
            has_tried: Notify::new(),
            cut_off: Notify::new(),
            failed_renewals: Warnings::default(),
            failed_updates: Warnings::default(),
            refused_token: Warnings::default(),
            unusable_token_file: Warnings::default(),
            shutdown: ShutdownSignal::default(),
            runtime,
            io,
            options,
            metrics,
        });

        agent.reload()?;
        Ok(agent)
    }

    /// Does the agent's background work, until the host has left the cluster.
    ///
    /// # Errors
    /// The agent's first state cannot be saved, or the members keep refusing it from its start on.
    pub async fn run(self: Arc<Self>) -> Result<(), AgentError> {
        let saved =
            async || self.until_saved().await.map_err(|error| AgentError(error.to_string()));
        let renew = async {
            // The node's ID follows from the agent's random secret. If a crash lost the secret
            // after the first renewal, the members would refuse the restarted agent as a second one
            // for the same node.
            let has_joined = self.state().registry.cluster.is_some();
            if !has_joined {
                saved().await?;
            }
            Err(self.keep_renewing().await)
        };
        let leave = async {
            self.has_left.notified().await;
            saved().await
        };

        // The agent stops once it has left and has saved its state, or once `renew` gives up. The
        // other tasks never end.
        tokio::select! {
            biased;
            result = leave => result,
            result = renew => result,
            never = self.keep_saving() => match never {},
            never = self.keep_updating() => match never {},
            never = self.keep_resolving() => match never {},
            never = self.keep_confirming() => match never {},
            never = self.keep_time() => match never {},
        }
    }

    /// Answers one HTTP request of a program on the host, without a connection.
    pub fn call(
        self: Arc<Self>,
        request: Request<Bytes>,
        limiter: &Limiter,
    ) -> BoxFuture<'static, Response<Bytes>> {
        let (head, body) = request.into_parts();
        Box::pin(self.answer(
            Caller::new((Ipv4Addr::LOCALHOST, 0).into(), limiter.local_share()),
            head,
            body,
        ))
    }

    /// Takes the services, the labels and the tokens from the files. Returns why each definition
    /// that is left out cannot be served. After an error, nothing has changed.
    fn reload(self: &Arc<Self>) -> Result<Vec<String>, AgentError> {
        let config = Config::parse(&self.io.read_files()?)?;
        config.require_verified_members(self.options.verifies_members)?;
        for (file, setting, reason) in &config.ignored {
            tracing::warn!(file, setting, reason, "ignored a setting that has no effect");
        }
        let definitions = files::parse(&config, &self.options);

        let state = &mut *self.state();
        let node = self.options.node_with(&state.registry, &config.meta)?;
        state.registry.set_node(node);
        let left_out = state.registry.replace_files(definitions);
        for problem in &left_out {
            tracing::error!(problem, "left out a service or a check; fix it, and send SIGHUP");
        }
        state.left_out = left_out.len();
        state.tokens = config.tokens;
        state.expected = config.expected;

        self.changed(state);
        self.tick(state);
        Ok(left_out)
    }

    /// Reads the token file again, and also the tokens in the other files while the agent's own is
    /// refused. A file that is half written leaves the tokens as they were.
    fn reload_tokens(&self) {
        let read = || {
            let own_token = self.io.read_token()?;
            self.state().own_token = own_token;
            if self.state().is_token_refused {
                let config = Config::parse(&self.io.read_files()?)?;
                self.state().tokens = config.tokens;
            }
            Ok::<_, AgentError>(())
        };
        let Err(error) = read() else { return };
        if self.unusable_token_file.is_due(self.runtime.now()) {
            tracing::error!(%error, "kept the agent's token as it was");
        }
    }

    /// Wakes the tasks that save the registry and send it to the catalog, after a change.
    fn changed(&self, state: &mut State) {
        state.changes += 1;
        self.must_save.notify_one();
        self.must_update.notify_one();
    }

    async fn keep_saving(&self) -> std::convert::Infallible {
        let warnings = Warnings::default();
        loop {
            self.must_save.notified().await;
            let (changes, bytes) = {
                let state = self.state();
                (state.changes, state.registry.encode())
            };
            let result = self.io.save(bytes).await.map_err(|error| error.to_string());
            drop(self.saved.send_replace((changes, result.clone())));

            // A full disk must not fail the host's services. The next save writes everything anew.
            if let Err(error) = result {
                if warnings.is_due(self.runtime.now()) {
                    tracing::error!(error, "cannot save the registrations; check --data-dir");
                }
                self.runtime.pause(SAVE_RETRY).await;
                self.must_save.notify_one();
            }
        }
    }

    /// Waits until all changes so far are saved (invariant 2).
    async fn until_saved(&self) -> Result<(), Error> {
        let changes = self.state().changes;
        let mut saved = self.saved.subscribe();
        let last =
            saved.wait_for(|(tried, _)| *tried >= changes).await.expect("the agent has the sender");
        let (_, result) = last.clone();
        result.map_err(|error| Error::failed(format!("The agent cannot save its state: {error}")))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics under the lock")
    }
}

impl Options {
    /// Returns the agent's node. The `registry` has its secret, and its earlier address.
    fn node_with(&self, registry: &Registry, file_meta: &Labels) -> Result<Node, AgentError> {
        let refuse = |text: &str| Err(AgentError(text.to_owned()));
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_host_name =
            (1..=253).contains(&self.node.len()) && self.node.bytes().all(is_allowed);
        if !is_host_name {
            return refuse("the node's name must be a host name; give one with --node");
        }
        if self.endpoints.is_empty() {
            return refuse(
                "give the members' addresses for Consul's API, as in --endpoints 10.0.0.1:8500",
            );
        }

        let saved_address = registry.sender.node.address.parse().ok();
        let address = self.address.or(saved_address);
        let Some(address) = address.filter(|address| !address.is_unspecified()) else {
            return refuse(
                "the host's address is not known; give --advertise one that others reach",
            );
        };

        let mut node = Node {
            node: self.node.clone(),
            id: registry.sender.id(),
            is_implicit: false,
            ..Node::of_agent(address)
        };
        // The options come last, so they replace the files' labels of the same name.
        let meta = node.meta.get_or_insert_default();
        meta.extend(file_meta.clone());
        meta.extend(self.meta.clone());
        Ok(node)
    }
}

/// A check on an agent reaches nothing that the programs on its host could not reach themselves.
fn all_networks() -> Vec<IpNet> {
    let all = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    all.map(|address| IpNet::new_assert(address, 0)).into()
}

/// Parses arbitrary bytes as an agent's files, as its saved state, and as a member's response.
/// Returns whether they are any of these.
#[cfg(feature = "fuzz")]
#[must_use]
pub fn fuzz_agent(bytes: &[u8]) -> bool {
    let options = Options { allows_scripts: true, ..Options::default() };
    let mut registry = Registry::with_secret(String::new());
    let node = Node::of_agent(Ipv4Addr::LOCALHOST.into());
    registry.set_node(Node { is_implicit: false, ..node.clone() });

    let mut is_valid = false;
    for name in ["a.hcl", "a.json"] {
        let file = (name.to_owned(), String::from_utf8_lossy(bytes).into_owned());
        if let Ok(config) = Config::parse(&[file]) {
            is_valid |= registry.replace_files(files::parse(&config, &options)).is_empty();
            assert!(Registry::decode(&registry.encode()).is_ok(), "an agent reads what it saves");
        }
    }
    if let Ok(mut saved) = Registry::decode(bytes) {
        saved.set_node(node);
        Members::new(&[], &saved.membership, 0);
        is_valid = true;
    }
    if let Ok(crate::state::agents::Renewed { members, .. }) = serde_json::from_slice(bytes) {
        registry.membership.learn(members);
        Members::new(&[], &registry.membership, 0);
        is_valid = true;
    }
    is_valid
}
