//! The agent, which runs on each host where programs expect Consul (`docs/consul/agent.md`).
//!
//! It keeps the host's services, runs their checks, holds the lease of the host's node, and
//! forwards all other requests to a healthy member. An [`Agent`] reaches the world only through a
//! [`Host`], a [`Prober`] and a [`Runtime`], so the simulator runs it too. [`serve`] runs it as a
//! process.
//!
//! Invariants:
//! 1. The agent's registry decides what is on its node, and the catalog follows it.
//! 2. A registration is acknowledged only once it is saved.
//! 3. With authentication, only a member decides what a token may do. But the token that has
//!    registered a service may send its heartbeats and remove it, and while no member answers,
//!    the last sender of a heartbeat may go on.

mod files;
mod hcl;
mod health;
mod link;
mod process;
mod registry;
mod requests;
mod system;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use ipnet::IpNet;
use jangada_listen::{Limiter, ShutdownSignal, Upstreams};
use jangada_ops::Runtime;
use tokio::sync::{Notify, watch};

use crate::checks::{Prober, Runner};
use crate::error::Error;
use crate::http::HttpServer;
use crate::member::{Caller, Warnings};
use crate::metrics::Metrics;
use crate::settings::Settings;
use crate::state::agents::UnitId;
use crate::state::records::{Node, uuid};
pub use process::{ProcessOptions, serve};
use registry::Registry;
pub use system::Endpoint;

/// The pause before a failed save is repeated.
const SAVE_RETRY: Duration = Duration::from_secs(1);

/// An agent's settings.
#[derive(Clone)]
pub struct Options {
    /// The name of the host's node.
    pub node: String,
    /// The host's address, or `None` to keep the saved one.
    pub address: Option<IpAddr>,
    /// The node's metadata.
    pub meta: BTreeMap<String, String>,
    /// The members' names for the log, in the order in which [`Host::send`] numbers them.
    pub members: Vec<String>,
    /// The agent's own token.
    pub token: Option<String>,
    /// Whether the files of services may have script checks.
    pub allows_scripts: bool,
    /// The times. The datacenter and the domain come from the members, and checks reach any
    /// network.
    pub settings: Settings,
}

impl std::fmt::Debug for Options {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Options").field("node", &self.node).finish_non_exhaustive()
    }
}

/// The agent's network and disk.
pub trait Host: Send + Sync + 'static {
    /// Sends a request to the member with this number. The future may never end. If the request
    /// has a limiter's `Share` as an extension, that pays for the response.
    fn send(
        &self,
        member: usize,
        request: Request<Bytes>,
    ) -> BoxFuture<'_, Result<Response<Bytes>, SendError>>;

    /// Replaces the saved state, durably and at once. Calls do not overlap.
    fn save(&self, state: Vec<u8>) -> BoxFuture<'_, io::Result<()>>;

    /// Returns the name and the text of each file of services.
    ///
    /// # Errors
    /// A file cannot be read.
    fn read_files(&self) -> Result<Vec<(String, String)>, AgentError>;
}

/// Why a member has not responded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SendError {
    /// The request was not sent, so another member may get it.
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
    host: Arc<dyn Host>,
    options: Options,
    runner: Runner<R>,
    metrics: Arc<Metrics>,
    upstreams: Upstreams,
    state: Mutex<State>,
    /// Held while an update is in flight, so that updates arrive in order.
    updating: tokio::sync::Mutex<()>,
    /// The last change that a save has tried to include, and the result of that save.
    saved: watch::Sender<(u64, Result<(), String>)>,
    must_save: Notify,
    must_update: Notify,
    must_renew: Notify,
    /// Notified when a member has renewed the lease, or all have failed to.
    has_tried: Notify,
    /// Ends the forwarded requests while the lease is in danger.
    cut_off: Notify,
    failed_renewals: Warnings,
    failed_updates: Warnings,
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
    /// The number of the member in use.
    member: usize,
    /// The digests of the units in the catalog, or `None` unless the last renewal has succeeded.
    catalog: Option<BTreeMap<UnitId, u64>>,
    standing: link::Standing,
    /// Whether no member has served for half of the lease.
    is_cut_off: bool,
}

impl<R: Runtime> Agent<R> {
    /// Creates an agent from what it has `saved` before, and from its files of services.
    ///
    /// # Errors
    /// An option, a file or the saved state is invalid.
    pub fn open(
        runtime: R,
        host: Arc<dyn Host>,
        prober: Arc<dyn Prober>,
        mut options: Options,
        saved: Option<&[u8]>,
    ) -> Result<Arc<Agent<R>>, AgentError> {
        options.settings.check_networks = all_networks();
        let mut random = [0; 16];
        runtime.draw_secret(&mut random).map_err(|error| AgentError(error.to_string()))?;
        let mut registry = saved.map_or_else(|| Ok(Registry::default()), Registry::decode)?;
        let id =
            saved.map_or_else(|| uuid(u128::from_be_bytes(random)), |_| registry.node.id.clone());
        registry.set_node(options.node_with(id, registry.node.address.parse().ok())?);
        let (member, metrics) =
            (usize::from(random[0]) % options.members.len(), Arc::<Metrics>::default());
        let running = registry
            .checks()
            .map(|check| (check.id.clone(), health::Running::restored()))
            .collect();
        let agent = Arc::new(Agent {
            runner: Runner::new(runtime.clone(), prober, Arc::clone(&metrics)),
            upstreams: Upstreams::new(options.members.len()),
            state: Mutex::new(State { registry, member, running, ..State::default() }),
            updating: tokio::sync::Mutex::default(),
            saved: watch::Sender::new((0, Ok(()))),
            must_save: Notify::new(),
            must_update: Notify::new(),
            must_renew: Notify::new(),
            has_tried: Notify::new(),
            cut_off: Notify::new(),
            failed_renewals: Warnings::default(),
            failed_updates: Warnings::default(),
            shutdown: ShutdownSignal::default(),
            runtime,
            host,
            options,
            metrics,
        });
        agent.reload().map(|()| agent)
    }

    /// Does the agent's background work. Returns only if its first state cannot be saved, or if the
    /// members keep refusing it from its start on.
    pub async fn run(self: Arc<Self>) -> AgentError {
        let renew = async {
            // After a crash, an agent that has not saved its ID would count as a second one.
            let has_joined = self.state().registry.cluster.is_some();
            if !has_joined && let Err(error) = self.until_saved().await {
                return AgentError(error.to_string());
            }
            self.keep_renewing().await
        };
        tokio::select! {
            biased;
            error = renew => error,
            never = self.keep_saving() => match never {},
            never = self.keep_updating() => match never {},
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

    /// Reads the files of services again. After an error, nothing has changed.
    fn reload(self: &Arc<Self>) -> Result<(), AgentError> {
        let definitions = files::parse(&self.host.read_files()?, &self.options)?;
        let mut state = self.state();
        state.registry = state.registry.with_files(definitions)?;
        self.changed(&mut state);
        self.tick(&mut state);
        Ok(())
    }

    /// Has a change of the registry saved and sent.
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
            let result = self.host.save(bytes).await.map_err(|error| error.to_string());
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
        let (changes, mut saved) = (self.state().changes, self.saved.subscribe());
        let last =
            saved.wait_for(|(tried, _)| *tried >= changes).await.expect("the agent has the sender");
        last.1
            .clone()
            .map_err(|error| Error::failed(format!("The agent cannot save its state: {error}")))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics under the lock")
    }
}

impl Options {
    fn node_with(&self, id: String, saved_address: Option<IpAddr>) -> Result<Node, AgentError> {
        let refuse = |text: &str| Err(AgentError(text.to_owned()));
        let is_of_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if !(1..=253).contains(&self.node.len()) || !self.node.bytes().all(is_of_name) {
            return refuse("the node's name must be a host name; give one with --node");
        }
        if self.members.is_empty() {
            return refuse("give the members' addresses for Consul's API with --endpoints");
        }
        let Some(address) = self.address.or(saved_address).filter(|own| !own.is_unspecified())
        else {
            return refuse(
                "the host's address is not known; give --advertise one that others reach",
            );
        };
        let mut node =
            Node { node: self.node.clone(), id, is_implicit: false, ..Node::of_agent(address) };
        node.meta.get_or_insert_default().extend(self.meta.clone());
        Ok(node)
    }
}

/// A check on an agent reaches nothing that the programs on its host could not reach themselves.
fn all_networks() -> Vec<IpNet> {
    let all = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    all.map(|address| IpNet::new_assert(address, 0)).into()
}
