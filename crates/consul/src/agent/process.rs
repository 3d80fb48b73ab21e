//! Runs an agent as a process: with listeners, a data directory and signals.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jangada_listen::{Front, Limiter, Limits, Security, Server};
use jangada_ops::{Signals, TokioRuntime};
use tokio::net::UdpSocket;
use tokio::signal::unix::{SignalKind, signal};

use super::system::{Endpoint, System};
use super::{Agent, AgentError, Options, all_networks};
use crate::checks::NetworkProber;
use crate::dns::{self, DnsFront};
use crate::http::HttpFront;
use crate::settings::Settings;

/// How long a stop waits for requests in flight. Blocking queries would take minutes.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// The most memory for the requests and responses of the host's programs.
const CLIENT_MEMORY_BYTES: usize = 128 << 20;

/// The settings of an agent's process.
#[derive(Clone, Debug)]
pub struct ProcessOptions {
    /// The agent's own. Without an address, it gets the one from which it reaches a member.
    pub agent: Options,
    /// The members, in the order of [`Options::members`].
    pub endpoints: Vec<Endpoint>,
    /// The folder in which the agent keeps its ID and the registrations.
    pub data_dir: PathBuf,
    /// Files of services, and folders of such files.
    pub config_paths: Vec<PathBuf>,
    /// The addresses for HTTP.
    pub listen_http: Vec<SocketAddr>,
    /// The addresses for DNS, over UDP and TCP.
    pub listen_dns: Vec<SocketAddr>,
}

/// Runs an agent on the current tokio runtime until SIGTERM or SIGINT. SIGHUP makes it read its
/// files again. Its node stays alive for the rest of its lease, so a restart goes unnoticed.
///
/// # Errors
/// The agent cannot start, or the members refuse it.
pub async fn serve(options: ProcessOptions) -> Result<(), AgentError> {
    let no_signals = |error| AgentError(format!("cannot receive signals: {error}"));
    let mut signals = Signals::open().map_err(no_signals)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(no_signals)?;
    // An agent that cannot listen must not take the node.
    let sockets = Sockets::bind(&options).await?;
    let agent = open(options).await?;
    let mut running = tokio::spawn(Arc::clone(&agent).run());
    let mut server = Server::new(tokio::runtime::Handle::current());
    let serving = async {
        // The first requests usually need the node, so they wait for it for a moment.
        drop(tokio::time::timeout(agent.interval(), agent.has_tried.notified()).await);
        if let Err(error) = sockets.serve(&agent, &mut server) {
            return AgentError(format!("cannot accept connections: {error}"));
        }
        loop {
            hangup.recv().await;
            match agent.reload() {
                Ok(()) => tracing::info!("read the files of services again"),
                Err(error) => tracing::error!(%error, "kept the services as they were"),
            }
        }
    };
    tokio::select! {
        error = &mut running => return Err(error.expect("the agent does not panic")),
        error = serving => return Err(error),
        () = signals.stop() => drop(server.stop().await),
    }
    agent.until_saved().await.map_err(|error| AgentError(error.to_string()))
}

async fn open(options: ProcessOptions) -> Result<Arc<Agent<TokioRuntime>>, AgentError> {
    let ProcessOptions { mut agent, endpoints, data_dir, config_paths, .. } = options;
    if agent.address.is_none() {
        let own = join_all(endpoints.iter().map(Endpoint::own_address)).await;
        agent.address = own.into_iter().flatten().min_by_key(IpAddr::is_loopback);
        if agent.address.is_some_and(|own| own.is_loopback()) {
            tracing::warn!("the node gets a loopback address; for other hosts, give --advertise");
        }
    }
    agent.settings.stop_timeout = STOP_TIMEOUT;
    let unusable =
        |error| AgentError(format!("cannot use {}: {error}; check --data-dir", data_dir.display()));
    let (system, saved) =
        System::open(endpoints, data_dir.clone(), config_paths).map_err(unusable)?;
    let mut prober =
        NetworkProber::new(Settings { check_networks: all_networks(), ..Settings::default() });
    prober.runs_scripts = agent.allows_scripts;
    Agent::open(TokioRuntime, Arc::new(system), Arc::new(prober), agent, saved.as_deref())
}

struct Sockets {
    http: Vec<TcpListener>,
    dns: Vec<(TcpListener, UdpSocket)>,
}

impl Sockets {
    async fn bind(options: &ProcessOptions) -> Result<Sockets, AgentError> {
        let taken = |address, flag| {
            move |error| AgentError(format!("cannot listen on {address}: {error}; check {flag}"))
        };
        let mut sockets = Sockets { http: Vec::new(), dns: Vec::new() };
        for &address in &options.listen_http {
            sockets.http.push(TcpListener::bind(address).map_err(taken(address, "--listen-http"))?);
        }
        for &address in &options.listen_dns {
            let taken = taken(address, "--listen-dns");
            sockets.dns.push((
                TcpListener::bind(address).map_err(taken)?,
                UdpSocket::bind(address).await.map_err(taken)?,
            ));
        }
        Ok(sockets)
    }

    fn serve(self, agent: &Arc<Agent<TokioRuntime>>, server: &mut Server) -> io::Result<()> {
        fn listen(server: &mut Server, front: impl Front, listener: TcpListener) -> io::Result<()> {
            listener.set_nonblocking(true)?;
            server.listen(front, listener.into(), Security::Plain)
        }
        // A forwarded request takes a second connection.
        let limits = Limits::default();
        let (memory_bytes, connections) =
            (limits.memory_bytes.min(CLIENT_MEMORY_BYTES), limits.connections / 2);
        let limiter = Limiter::new(&Limits { memory_bytes, connections, ..limits });
        for (tcp, udp) in self.dns {
            tracing::info!("listening for DNS queries on {}", udp.local_addr()?);
            let (agent, limiter) = (Arc::clone(agent), limiter.clone());
            listen(server, DnsFront { server: Arc::clone(&agent), limiter: limiter.clone() }, tcp)?;
            tokio::spawn(async move { dns::serve_udp(&agent, udp, &limiter).await });
        }
        for tcp in self.http {
            tracing::info!("listening for Consul's clients on {}", tcp.local_addr()?);
            listen(server, HttpFront { server: Arc::clone(agent), limiter: limiter.clone() }, tcp)?;
        }
        Ok(())
    }
}
