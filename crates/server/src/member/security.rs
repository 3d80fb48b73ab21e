//! TLS for a running member's listeners and its peer transport.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use jangada_net::Security;
use jangada_ops::health::{Installation, Protections};
use jangada_tls::{
    Acceptor, AcceptorSettings, Dialer, DialerSettings, Handshakes, KeyPair, PeerSecurity,
    TlsError, Trust, self_signed,
};

use crate::config::{ClusterState, Config, ConfigError, Scheme, TlsSide, Url};

/// The folder for self-signed certificates in the data directory, as in etcd.
const FIXTURES: &str = "fixtures";

/// The application protocols offered to clients (ALPN).
const CLIENT_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

fn fixtures(config: &Config, name: &str) -> PathBuf {
    config.data_dir.join(FIXTURES).join(name)
}

fn self_signed_certificate(config: &Config, name: &str) -> PathBuf {
    fixtures(config, name).join(jangada_tls::SELF_SIGNED_CERTIFICATE)
}

/// The TLS files of one side, clients or peers.
struct Files<'a> {
    config: &'a Config,
    side: &'a TlsSide,
    /// The configured certificate, or else a self-signed one if that is enabled and needed.
    own: Option<KeyPair>,
}

impl<'a> Files<'a> {
    fn open(
        config: &'a Config,
        side: &'a TlsSide,
        name: &str,
        urls: &[&[Url]],
    ) -> Result<Files<'a>, TlsError> {
        let secured = || urls.iter().copied().flatten().filter(|url| url.scheme() == Scheme::Https);
        let own = match &side.own {
            None if side.is_self_signed && secured().next().is_some() => {
                let folder = fixtures(config, name);
                let host =
                    |url: &Url| url.socket_path().map_or(url.host(), |_| "localhost").to_owned();
                let hosts: Vec<String> = secured().map(host).collect();
                Some(self_signed(&folder, &hosts, config.tls.self_signed_years)?)
            }
            own => own.clone(),
        };
        Ok(Files { config, side, own })
    }

    /// Starts the thread for incoming handshakes; `None` without a certificate.
    fn acceptor(&self, alpn_protocols: &[&[u8]]) -> Result<Option<Arc<Handshakes>>, TlsError> {
        let Some(own) = self.own.clone() else { return Ok(None) };
        let side = self.side;
        // As in etcd, a self-signed port asks for no certificate.
        let is_self_signed = side.own.is_none();
        let settings = AcceptorSettings {
            own,
            trusted: side.trusted.clone().filter(|_| !is_self_signed),
            admits_anonymous: false,
            passwords: jangada_tls::Passwords::default(),
            revoked: side.revoked.clone(),
            common_names: side.common_names.clone(),
            host_names: side.host_names.clone(),
            check_origin: side.check_origin,
            protocol: self.config.tls.protocol.clone(),
            alpn_protocols: alpn_protocols.iter().map(|name| name.to_vec()).collect(),
        };
        let acceptor = Acceptor::open(settings)?;
        // The limit concerns only peers. Clients shake hands on their own threads.
        let started = Handshakes::start(acceptor, PeerSecurity::HANDSHAKES_MAX);
        let refused = |error| TlsError::Refused(format!("no thread for its handshakes: {error}"));
        Ok(Some(Arc::new(started.map_err(refused)?)))
    }

    fn dialer(&self) -> Result<Dialer, TlsError> {
        let side = self.side;
        let trust = match &side.trusted {
            _ if side.own.is_none() && side.is_self_signed => Trust::Any,
            Some(path) => Trust::File(path.clone()),
            None => Trust::System,
        };
        // As in etcd, DNS discovery needs certificates for its domain, unless the flags name
        // authorities.
        let discovery = self.config.discovery.as_ref().filter(|_| side.trusted.is_none());
        Dialer::open(DialerSettings {
            passwords: jangada_tls::Passwords::default(),
            server_name: discovery.map(|discovery| discovery.domain.clone()),
            own: side.dialling.clone().or_else(|| self.own.clone()),
            trust,
            protocol: self.config.tls.protocol.clone(),
            alpn_protocols: Vec::new(),
        })
    }
}

/// The acceptor for the client ports; `None` without a certificate.
pub(super) fn of_clients(config: &Config) -> Result<Option<Arc<Handshakes>>, ConfigError> {
    client_acceptor(config, &CLIENT_PROTOCOLS)
}

/// The same for a front that speaks only HTTP/1.1, such as Consul's.
pub(super) fn of_http1_clients(config: &Config) -> Result<Option<Arc<Handshakes>>, ConfigError> {
    client_acceptor(config, &[b"http/1.1"])
}

fn client_acceptor(
    config: &Config,
    protocols: &[&[u8]],
) -> Result<Option<Arc<Handshakes>>, ConfigError> {
    let urls = [
        &*config.listen_client_urls,
        &*config.listen_client_http_urls,
        &*config.listen_metrics_urls,
        config.consul.as_ref().map_or(&[], |consul| &consul.listen_urls),
    ];
    let files = Files::open(config, &config.tls.client, "client", &urls);
    let acceptor = |files: Files<'_>| files.acceptor(protocols);
    files.and_then(acceptor).map_err(ConfigError::Tls)
}

/// Checks whether clients' certificates are also valid on the peer port.
///
/// Peer keys keep such a client out of Raft, so that is only worth a warning. But servers that join
/// automatically and have no secret trust the certificate alone. A client could then be admitted as
/// a member, or tell a member that it was removed.
pub(super) fn check_authorities(config: &Config) -> Result<(), ConfigError> {
    const PROBLEM: &str = "clients and peers trust the same CA, so every client can connect to the \
                           peer port; use a separate CA for peers (--peer-trusted-ca-file), or \
                           name their certificates with --peer-cert-allowed-cn or \
                           --peer-cert-allowed-hostname";
    let (clients, peers) = (&config.tls.client, &config.tls.peer);
    let is_secured = config.listen_peer_urls.iter().any(|url| url.scheme() == Scheme::Https);
    let names_any = !peers.common_names.is_empty() || !peers.host_names.is_empty();
    let authorities = |side: &TlsSide| {
        let trusted = side.trusted.as_deref().map(jangada_tls::certificates);
        trusted.and_then(Result::ok).unwrap_or_default()
    };
    let (of_clients, of_peers) = (authorities(clients), authorities(peers));
    if !is_secured || names_any || !of_clients.iter().any(|own| of_peers.contains(own)) {
        return Ok(());
    }

    if config.joining.as_ref().is_some_and(|joining| joining.secret_file.is_none()) {
        let problem = format!("{PROBLEM}, or give all members the same --cluster-secret-file");
        return Err(ConfigError::unusable("initial-cluster-state", &problem));
    }
    tracing::warn!("{PROBLEM}");
    Ok(())
}

/// Fails if the other members would refuse this one's certificates for their form. The member would
/// otherwise run, and never find a leader. One that names no other member only warns.
pub(super) fn check_peer_certificates(config: &Config) -> Result<(), ConfigError> {
    let side = &config.tls.peer;
    if !config.listen_peer_urls.iter().any(|url| url.scheme() == Scheme::Https) {
        return Ok(());
    }

    // Without authorities, members ask no dialler for its certificate.
    let dialling = side.dialling.iter().filter(|_| side.trusted.is_some());
    let check = |pair: &KeyPair| pair.check_form(side.trusted.as_deref(), &Default::default());
    let Err(error) = side.own.iter().chain(dialling).try_for_each(check) else { return Ok(()) };
    let has_peers = config.initial.members.len() > 1
        || config.cluster_state != ClusterState::New
        || config.discovery.is_some();
    if has_peers {
        return Err(ConfigError::Tls(error));
    }
    tracing::warn!(%error, "no other member can join this one");
    Ok(())
}

pub(super) fn of_peers(config: &Config) -> Result<Arc<dyn Security>, ConfigError> {
    let urls = [&*config.listen_peer_urls];
    let open = || {
        let files = Files::open(config, &config.tls.peer, "peer", &urls)?;
        Ok(PeerSecurity {
            acceptor: files.acceptor(&[])?,
            dialer: files.dialer()?,
            source: config.peer_source_address,
            has_one_certificate: has_one_certificate(&config.tls.peer),
        })
    };
    open().map(|peers| Arc::new(peers) as Arc<dyn Security>).map_err(ConfigError::Tls)
}

/// Whether one configured certificate serves for both accepting and dialling. A self-signed one
/// does not count, because it has no allowed name.
fn has_one_certificate(side: &TlsSide) -> bool {
    side.own.is_some() && (side.dialling.is_none() || side.dialling == side.own)
}

/// The files whose certificates are monitored for expiry.
pub(super) fn certificate_files(config: &Config) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = Vec::new();
    for (side, name) in [(&config.tls.client, "client"), (&config.tls.peer, "peer")] {
        let own = side.own.iter().chain(&side.dialling).map(|pair| pair.certificate.clone());
        files.extend(own.chain(side.trusted.clone()));
        if side.own.is_none() && side.is_self_signed {
            files.push(self_signed_certificate(config, name));
        }
    }
    files.sort();
    files.dedup();
    files
}

/// What `jangada doctor` and `jangada setup` check of this server's flags and files.
pub(super) fn installation(config: &Config) -> Installation {
    let (client, peer) = (&config.tls.client, &config.tls.peer);
    let is_protected = |url: &Url| {
        let is_loopback = url.host().parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        let is_local = url.socket_path().is_some() || url.host() == "localhost" || is_loopback;
        is_local || url.scheme() == Scheme::Https
    };
    let peers_use_tls = config.listen_peer_urls.iter().all(|url| url.scheme() == Scheme::Https);
    let mut client_urls = config.listen_client_urls.iter().chain(&config.listen_client_http_urls);
    let protections = Protections {
        has_client_tls: client_urls.all(is_protected),
        has_peer_certificates: peers_use_tls && peer.own.is_some() && peer.trusted.is_some(),
        compacts: config.auto_compaction.is_some(),
        encrypts_backups: config.backup_key_file.is_some(),
        has_external_backups: config.external_backups.is_some(),
    };

    let mut certificates = BTreeMap::new();
    for (prefix, side) in [("", client), ("peer-", peer)] {
        let own = side.own.as_ref().map(|pair| ("cert-file", pair.certificate.clone()));
        let trusted = side.trusted.clone().map(|path| ("trusted-ca-file", path));
        let files = own.into_iter().chain(trusted);
        certificates.extend(files.map(|(flag, path)| (format!("{prefix}{flag}"), path)));
    }
    Installation { protections, data_dir: config.data_dir.clone(), certificates }
}
