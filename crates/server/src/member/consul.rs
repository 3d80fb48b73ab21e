//! Starts Consul's API beside etcd's.

use std::io;
use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use jangada_consul::{CallLeader, Consul, NetworkProber, REPEATED_PROBES_TAG, Resources, Settings};
use jangada_listen::{Limiter, Limits, Security, Server};
use jangada_ops::audit::AuditLog;
use jangada_ops::{Cluster, LeaderCallRouter, Metrics};
use jangada_store::{KvMember, Store};
use jangada_tls::Handshakes;
use tokio::runtime::{Builder, Handle as Runtime};
use tokio::task::{JoinHandle, spawn_local};

use super::serve::security_of;
use super::{STOP_TIMEOUT, security};
use crate::config::{Config, ConfigError, ConsulConfig, ConsulListeners, Scheme, Url};

/// The cache of answers takes at most one part in this many of the memory for clients.
const CACHE_DIVISOR: usize = 8;

/// How often a leader without the API looks whether other members rely on it.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Consul's API of a member, before it serves.
pub(super) struct ConsulFront {
    consul: Consul<KvMember>,
    prober: Arc<NetworkProber>,
    clients: Runtime,
    /// Unlike that of etcd's API, it does not offer HTTP/2.
    acceptor: Option<Arc<Handshakes>>,
}

impl ConsulFront {
    /// `None` unless `config` gives the API an address.
    pub(super) fn new(
        config: &Config,
        api: &KvMember,
        (clients, limits): (Runtime, &Limits),
        audit_log: Option<AuditLog>,
        metrics: &Metrics,
    ) -> Result<Option<ConsulFront>, ConfigError> {
        let Some(ConsulConfig { datacenter, domain, check_networks, turns_on_compaction, .. }) =
            config.consul.clone()
        else {
            return Ok(None);
        };
        if turns_on_compaction {
            tracing::warn!(
                "Consul's API turns on automatic compaction: all keys, also those of etcd's \
                 clients, keep five minutes of history; choose with --auto-compaction-retention"
            );
        }
        let defaults = Settings::default();
        let settings = Settings {
            datacenter,
            domain,
            check_networks,
            own_address: own_address(config),
            own_urls: own_urls(config),
            browsers: config.browsers.clone(),
            cache_bytes: defaults.cache_bytes.min((limits.memory_bytes / CACHE_DIVISOR) as u64),
            stop_timeout: STOP_TIMEOUT,
            ..defaults
        };
        let (runtime, own_metrics) =
            (clients.clone(), Arc::new(jangada_consul::Metrics::default()));
        metrics.include(own_metrics.clone());
        let spawn = Box::new(move |task| drop(runtime.spawn(task)));
        let resources = Resources { spawn, audit_log, metrics: own_metrics };
        let prober = Arc::new(NetworkProber::new(settings.clone()));
        let consul = Consul::new(api.clone(), settings, resources);
        Ok(Some(ConsulFront {
            consul,
            prober,
            clients,
            acceptor: security::of_http1_clients(config)?,
        }))
    }

    /// Answers the members that repeat this one's failed probes while it leads.
    pub(super) fn route(&self, router: &mut LeaderCallRouter) {
        let consul = self.consul.clone();
        router.route(REPEATED_PROBES_TAG, move |_, call| {
            std::future::ready(consul.answer_leader_call(&call))
        });
    }

    /// Starts what the member does while it leads. The probes get a thread of their own, so that a
    /// busy member does not make them time out. It ends with the last of the returned tasks.
    pub(super) fn spawn_duties(&self, api: &KvMember) -> io::Result<[JoinHandle<()>; 2]> {
        let (running, stopped) = tokio::sync::oneshot::channel::<()>();
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = api.handle().clone();
        let call_leader: CallLeader = Box::new(move |call| {
            let response = handle.call_leader(call);
            Box::pin(async { response.await.ok() })
        });
        let probing = self.consul.clone().probe(self.prober.clone(), call_leader);
        std::thread::Builder::new().name("jangada-checks".to_owned()).spawn(move || {
            runtime.spawn(probing);
            drop(runtime.block_on(stopped));
            runtime.shutdown_background();
        })?;
        let keep_running = async move {
            let _running = running;
            std::future::pending().await
        };
        Ok([self.clients.spawn(self.consul.clone().expire()), spawn_local(keep_running)])
    }

    /// Serves clients. Returns the tasks for UDP, which the caller must abort to stop them.
    pub(super) fn listen(
        &self,
        server: &mut Server,
        listeners: ConsulListeners,
        limiter: &Limiter,
    ) -> io::Result<Vec<JoinHandle<()>>> {
        for listener in listeners.http {
            tracing::info!("listening for Consul's clients on {}", listener.url.authority());
            let security = security_of(&listener, self.acceptor.clone())?;
            server.listen(self.consul.http(limiter.clone()), listener.socket, security)?;
        }
        let mut tasks = Vec::new();
        for (tcp, udp) in listeners.dns {
            tracing::info!("listening for DNS queries on {}", udp.local_addr()?);
            server.listen(self.consul.dns_over_tcp(limiter.clone()), tcp, Security::Plain)?;
            let _entered = self.clients.enter();
            let udp = tokio::net::UdpSocket::from_std(udp)?;
            tasks.push(self.clients.spawn(self.consul.clone().dns_over_udp(udp, limiter.clone())));
        }
        Ok(tasks)
    }
}

/// The address that the peers know this member by; the loopback address if it has no other.
fn own_address(config: &Config) -> IpAddr {
    let urls = config.advertise_peer_urls.iter();
    let resolved = urls.filter_map(|url| (url.host(), url.port()).to_socket_addrs().ok()).flatten();
    let usable =
        resolved.map(|address| address.ip()).filter(|ip| !ip.is_loopback() && !ip.is_unspecified());
    usable.min_by_key(IpAddr::is_ipv6).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Returns the URLs at which agents reach this member. A listener on all addresses gets the host
/// that the member advertises to its clients, which its certificate names, or else to its peers.
fn own_urls(config: &Config) -> Vec<String> {
    let ip = |url: &Url| url.host().parse::<IpAddr>().ok();
    let is_local = |url: &Url| {
        matches!(url.host(), "" | "localhost") || ip(url).is_some_and(|ip| ip.is_loopback())
    };
    let is_any = |url: &Url| ip(url).is_some_and(|ip| ip.is_unspecified());
    let advertised = config.advertise_client_urls.iter().chain(&config.advertise_peer_urls);
    let advertised = advertised.filter(|url| !is_any(url)).min_by_key(|url| is_local(url));

    let mut urls = Vec::new();
    for listener in config.consul.iter().flat_map(|consul| &consul.listen_urls) {
        let Some(host) = (if is_any(listener) { advertised } else { Some(listener) }) else {
            continue;
        };
        let scheme = if listener.scheme() == Scheme::Https { "https" } else { "http" };
        let name = if host.host().contains(':') {
            format!("[{}]", host.host())
        } else {
            host.host().to_owned()
        };
        urls.push((is_local(host), format!("{scheme}://{name}:{}", listener.port())));
    }

    // A loopback address serves only the agents of a cluster on one machine.
    let are_all_local = urls.iter().all(|(is_local, _)| *is_local);
    urls.into_iter()
        .filter(|(is_local, _)| are_all_local || !is_local)
        .map(|(_, url)| url)
        .collect()
}

/// Warns while this member leads without the API, although the store has checks or sessions.
pub(super) async fn warn_if_needed(api: KvMember) {
    loop {
        tokio::time::sleep(WARNING_INTERVAL).await;
        let status = api.status();
        if status.leader == Some(status.member_id) && jangada_consul::is_in_use(api.store()) {
            tracing::warn!(
                "the leader does not serve Consul's API, so no check runs and no session expires; \
                 give every member --listen-consul-urls"
            );
        }
    }
}
