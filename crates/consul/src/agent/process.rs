//! Runs an agent as a process: with listeners, a data directory and signals.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jangada_listen::{Front, Limiter, Limits, Security, Server};
use jangada_ops::{Scheme, Signals, TokioRuntime};
use jangada_tls::Dialer;
use tokio::net::UdpSocket;
use tokio::signal::unix::{SignalKind, signal};

use super::addresses::Interfaces;
use super::config::Config;
use super::system::{Connector, Files, System, own_address};
use super::{Agent, AgentError, Options, all_networks};
use crate::checks::NetworkProber;
use crate::dns::{self, DnsFront};
use crate::http::HttpFront;
use crate::settings::Settings;

/// How long a stop waits for requests in flight. Blocking queries would take minutes.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// The most memory for the requests and responses of the host's programs.
const CLIENT_MEMORY_BYTES: usize = 128 << 20;

/// The settings of an agent's process. Where one is missing or empty, its files decide.
#[derive(Clone, Debug)]
pub struct ProcessOptions {
    /// The agent's own. Without an address, it gets the one from which it reaches a member.
    pub agent: Options,
    /// The name of the node if neither the options nor the files give one.
    pub host_name: String,
    /// Required if an endpoint has `https`. With it, the servers of `retry_join` get that scheme.
    pub tls: Option<Arc<Dialer>>,
    /// The directory in which the agent keeps its secret, the members and the registrations.
    pub data_dir: Option<PathBuf>,
    /// The configuration files, and the token file.
    pub files: Files,
    /// The addresses for HTTP.
    pub listen_http: Vec<SocketAddr>,
    /// The addresses for DNS, over UDP and TCP.
    pub listen_dns: Vec<SocketAddr>,
    /// Whether a signal that stops the agent also removes its node.
    pub leaves_on_terminate: bool,
    /// The memory from which the limits on programs follow, in bytes; `None` for that of the
    /// machine or the cgroup.
    pub memory_bytes: Option<u64>,
}

impl ProcessOptions {
    /// Fills in what the options leave to the files. These settings take effect only at the start.
    fn complete(&mut self, config: Config) -> Result<(), AgentError> {
        // A sandbox may hide them, which matters only if a setting has a template.
        let host = &Interfaces::of_host().unwrap_or_default();
        let agent = &mut self.agent;
        if agent.endpoints.is_empty() {
            let scheme = if self.tls.is_some() { Scheme::Https } else { Scheme::Http };
            agent.endpoints = config.endpoints(scheme);
        }
        if self.listen_http.is_empty() {
            self.listen_http = config.listen_http(host)?;
        }
        if self.listen_dns.is_empty() {
            self.listen_dns = config.listen_dns(host)?;
        }
        if agent.address.is_none() {
            agent.address = config.address(host)?;
        }
        if agent.node.is_empty() {
            agent.node = config.node.unwrap_or_else(|| self.host_name.clone());
        }
        agent.allows_scripts |= config.allows_scripts;
        self.leaves_on_terminate |= config.leaves_on_terminate;
        self.data_dir = self.data_dir.take().or(config.data_dir);
        Ok(())
    }
}

/// Runs an agent on the current tokio runtime until SIGTERM or SIGINT, or until a program tells it
/// to leave. SIGHUP makes it read its files again. Unless the agent leaves, its node stays alive
/// for the rest of its lease, so a restart goes unnoticed.
///
/// # Errors
/// The agent cannot start, the members refuse it, or it cannot leave.
pub async fn serve(mut options: ProcessOptions) -> Result<(), AgentError> {
    let no_signals = |error| AgentError(format!("cannot receive signals: {error}"));
    let mut signals = Signals::open().map_err(no_signals)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(no_signals)?;
    options.complete(Config::parse(&options.files.read_config()?)?)?;
    let (leaves, memory_bytes) = (options.leaves_on_terminate, options.memory_bytes);

    // An agent that cannot listen must not take the node.
    let sockets = Sockets::bind(&options).await?;
    let agent = open(options).await?;
    let mut running = tokio::spawn(Arc::clone(&agent).run());
    let mut server = Server::new(tokio::runtime::Handle::current());
    let serving = async {
        // The first requests usually need the node, so they wait for it for a moment.
        drop(tokio::time::timeout(agent.interval(), agent.has_tried.notified()).await);
        if let Err(error) = sockets.serve(&agent, &mut server, &limits(memory_bytes)) {
            return AgentError(format!("cannot accept connections: {error}"));
        }
        loop {
            hangup.recv().await;
            match agent.reload() {
                Ok(_) => tracing::info!("read the configuration files again"),
                Err(error) => tracing::error!(%error, "kept the services as they were"),
            }
        }
    };
    let ended = tokio::select! {
        ended = &mut running => Some(ended.expect("the agent does not panic")),
        error = serving => return Err(error),
        () = signals.stop() => None,
    };

    // The program that has told the agent to leave still gets its response.
    drop(server.stop().await);
    if let Some(result) = ended {
        return result;
    }
    agent.until_saved().await.map_err(|error| AgentError(error.to_string()))?;
    if leaves {
        let token = agent.state().agent_token();
        let left = agent.leave(token.as_deref()).await;
        left.map_err(|error| {
            AgentError(format!("cannot leave, so the node fails instead: {error}"))
        })?;
    }
    Ok(())
}

async fn open(options: ProcessOptions) -> Result<Arc<Agent<TokioRuntime>>, AgentError> {
    let ProcessOptions { mut agent, tls, data_dir, files, .. } = options;
    if agent.address.is_none() {
        let own = join_all(agent.endpoints.iter().map(own_address)).await;
        agent.address = own.into_iter().flatten().min_by_key(IpAddr::is_loopback);
        if agent.address.is_some_and(|own| own.is_loopback()) {
            tracing::warn!("the node gets a loopback address; for other hosts, give --advertise");
        }
    }
    agent.settings.stop_timeout = STOP_TIMEOUT;

    let data_dir =
        data_dir.ok_or_else(|| AgentError("give a directory with --data-dir".to_owned()))?;
    let unusable =
        |error| AgentError(format!("cannot use {}: {error}; check --data-dir", data_dir.display()));
    let connector = Connector { tls, endpoints: agent.endpoints.clone() };
    let (system, saved) = System::open(connector, data_dir.clone(), files).map_err(unusable)?;
    let mut prober =
        NetworkProber::new(Settings { check_networks: all_networks(), ..Settings::default() });
    prober.runs_scripts = agent.allows_scripts;
    Agent::open(TokioRuntime, Arc::new(system), Arc::new(prober), agent, saved.as_deref())
}

/// Returns the limits on the host's programs.
fn limits(memory_bytes: Option<u64>) -> Limits {
    let limits = Limits::within(memory_bytes.or_else(jangada_listen::memory_limit));
    Limits {
        memory_bytes: limits.memory_bytes.min(CLIENT_MEMORY_BYTES),
        // A forwarded request takes a second connection.
        connections: limits.connections / 2,
        // The host's processors belong to its services.
        threads: 1,
        ..limits
    }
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

    fn serve(
        self,
        agent: &Arc<Agent<TokioRuntime>>,
        server: &mut Server,
        limits: &Limits,
    ) -> io::Result<()> {
        fn listen(server: &mut Server, front: impl Front, listener: TcpListener) -> io::Result<()> {
            listener.set_nonblocking(true)?;
            server.listen(front, listener.into(), Security::Plain)
        }
        let limiter = Limiter::new(limits);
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
