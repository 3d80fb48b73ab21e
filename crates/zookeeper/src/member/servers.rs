//! Lets `jangada_ops::joining` work with ZooKeeper's servers.
//!
//! ZooKeeper gives each server a second port, for elections. Raft does not need that port, so the
//! servers receive each other's visits there. As in ZooKeeper, whoever can reach it is trusted,
//! unless the servers have a secret, or `sslQuorum` demands a certificate.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jangada::raw::InitialClusterState;
use jangada_net::MemberList;
use jangada_net::visit::Credentials;
use jangada_ops::audit::AuditLog;
use jangada_ops::joining::{
    BootstrapQuorum, Declaration, Declared, Joiner, Journal, Policy, Start, TcpVisitTransport,
    VisitHandler, VisitResponse, VisitTransport,
};
use jangada_ops::{Runtime, TokioRuntime};
use jangada_tls::{Acceptor, Dialer, DialerSettings, Handshakes, PeerSecurity, Protocol, Trust};

use super::RunError;
use super::bootstrap::Terms;
use crate::config::{Config, Tls};
use crate::ensemble::{Ensemble, Server, ServerId};

/// How long each step of a four-letter word may take.
const WORD_TIMEOUT: Duration = Duration::from_secs(2);

/// The most bytes of a word's answer that are read, in case another program has the port.
const ANSWER_BYTES_MAX: u64 = 4096;

/// A majority moves or restores an ensemble, and as in ZooKeeper a first start needs no order. A
/// server's own line only says where it listens, and a reconfig must not wait for the members to be
/// healthy for a while.
pub const POLICY: Policy = Policy {
    bootstrap_quorum: BootstrapQuorum::Majority,
    needs_init: false,
    knows_own_address: false,
    is_strict: false,
    member_id: |server, random| super::member_id(id_of(&server.name).unwrap_or(0), random),
    guide: "docs/zookeeper/guide.md",
};

/// One server's way to the other servers. It outlives the server's members.
#[derive(Clone, Debug)]
pub struct Servers<S = TcpVisitTransport, R = TokioRuntime> {
    /// The mechanism, with the [`POLICY`].
    pub joiner: Joiner<S, R>,
    /// The number in this server's `myid`.
    pub own: ServerId,
    /// Whether the servers use TLS among each other (`sslQuorum`).
    pub has_tls: bool,
    /// Whether clients may change the ensemble (`reconfigEnabled`).
    pub has_reconfig: bool,
}

impl Servers {
    pub(crate) fn over_tcp(
        config: &Config,
        security: &Arc<PeerSecurity>,
        audit_log: Option<AuditLog>,
    ) -> Servers {
        let journal = Journal::new(audit_log);
        let handler = VisitHandler::new(name_of(config.id), POLICY, journal, TokioRuntime);
        let transport = visit_transport(config, security);

        Servers {
            joiner: Joiner::new(Arc::new(handler), transport, TokioRuntime),
            own: config.id,
            has_tls: security.acceptor.is_some(),
            has_reconfig: config.service.rules.has_reconfig,
        }
    }
}

impl<S: VisitTransport, R: Runtime> Servers<S, R> {
    /// Whether only a reconfig changes the `present` ensemble, and the server's `file` then follows
    /// it. If not, the ensemble follows the files.
    pub fn follows_reconfigs(&self, file: &Ensemble, present: &Ensemble) -> bool {
        self.has_reconfig && !present.servers.is_empty() && !file.servers.is_empty()
    }

    /// Declares the servers of a member that starts with this `file`, and has `stored` an ensemble.
    /// A file that follows reconfigs is newer if only the data has returned from an older image.
    pub fn declare_at_start(&self, file: &Ensemble, stored: &Ensemble) {
        let stored_is_current =
            self.follows_reconfigs(file, stored) && file.version <= stored.version;
        self.declare(if stored_is_current { stored } else { file });
    }

    /// Returns what the member of an admission with these `members` and `terms` is started with, at
    /// its first start and at each later one. `file` lists the server's ensemble.
    ///
    /// # Panics
    /// If `members` lacks the admitted member, which no accepted admission does.
    pub fn start(&self, file: &Ensemble, members: &MemberList, terms: &Terms) -> Start {
        let mut start = Start::admitted(members).expect("an admission names its member");
        if terms.is_initial_member {
            start.initial_cluster_state = InitialClusterState::Bootstrap;
        }

        // The others know this server by its line in the ensemble. Its own file may say `0.0.0.0`.
        let own = terms.ensemble.servers.get(&self.own).or(file.servers.get(&self.own));
        start.advertised = own.map(|own| self.peer_url(own)).into_iter().collect();

        let servers = file.servers.iter().chain(&terms.ensemble.servers);
        let others = servers.filter(|(id, _)| **id != self.own);
        start.seeds = others.map(|(_, server)| self.peer_url(server)).collect();
        start
    }

    /// Returns the URL at which the library reaches `server`.
    pub(crate) fn peer_url(&self, server: &Server) -> String {
        self.url(server, server.peer_port)
    }

    /// The scheme `https` selects TLS.
    fn url(&self, server: &Server, port: u16) -> String {
        format!("{}://{}:{port}", if self.has_tls { "https" } else { "http" }, server.host)
    }

    /// Returns the servers of `ensemble`, each with its line.
    pub fn declaration(&self, ensemble: &Ensemble) -> Declaration {
        let declared = ensemble.servers.iter().map(|(id, server)| Declared {
            name: name_of(*id),
            peer_urls: vec![self.peer_url(server)],
            visit_url: Some(self.url(server, server.election_port)),
            is_observer: server.is_observer,
            details: server.to_string(),
        });
        Declaration(declared.collect())
    }

    /// Makes `ensemble` what this server declares.
    pub fn declare(&self, ensemble: &Ensemble) {
        self.joiner.visit_handler().declare(self.declaration(ensemble));
    }

    /// Visits those servers of `ensemble` that `is_asked`, all at the same time. Returns the
    /// answers of those that are the server which was meant.
    pub(crate) async fn ask(
        &self,
        ensemble: &Ensemble,
        is_asked: impl Fn(ServerId) -> bool,
    ) -> Vec<VisitResponse> {
        let Declaration(servers) = self.declaration(ensemble);
        let asked = servers.iter().filter(|server| id_of(&server.name).is_some_and(&is_asked));
        let ask = async |server: &Declared| {
            let answer = self.joiner.visit(server, None).await.ok()?;
            if answer.name == server.name { Some(answer) } else { None }
        };
        let visits: Vec<_> = asked.map(ask).collect();
        join_all(visits).await.into_iter().flatten().collect()
    }
}

fn visit_transport(config: &Config, security: &Arc<PeerSecurity>) -> TcpVisitTransport {
    TcpVisitTransport {
        credentials: Credentials::new(Some(security.clone()), &config.secret.0),
        needs_tls: false,
        // TLS proves nothing here, because clients and servers often share their authority.
        admits_only_servers: !config.secret.0.is_empty(),
    }
}

/// Asks the server at `address` for its role, such as `leader`. Blocks for up to some seconds.
///
/// # Errors
/// Why it has none.
pub fn mode_of(address: &str) -> Result<String, String> {
    let ask = || -> io::Result<String> {
        let mut stream = connect(address)?;
        let mut answer = String::new();
        stream.set_read_timeout(Some(WORD_TIMEOUT))?;
        stream.write_all(b"srvr")?;
        stream.take(ANSWER_BYTES_MAX).read_to_string(&mut answer)?;
        Ok(answer)
    };
    let answer = ask().map_err(|error| format!("{address}: {error}"))?;

    let mode = answer.lines().find_map(|line| line.strip_prefix("Mode: "));
    mode.map(str::to_owned)
        .ok_or_else(|| format!("{address} serves no clients; it may lack a quorum"))
}

/// Connects to the first IP address of `address` that accepts. Otherwise returns the first error.
fn connect(address: &str) -> io::Result<TcpStream> {
    let mut first_error = None;
    for socket in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&socket, WORD_TIMEOUT) {
            Ok(stream) => return Ok(stream),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| io::ErrorKind::NotFound.into()))
}

/// Loads the key stores of `sslQuorum`, if there are any, for both ports for peers.
pub(crate) fn security(tls: Option<&Tls>) -> Result<PeerSecurity, RunError> {
    let settings = tls.map(|tls| &tls.acceptor);
    let trusted = settings.and_then(|settings| settings.trusted.clone());
    if let Some(settings) = settings {
        settings.own.check_form(trusted.as_deref(), &settings.passwords)?;
    }
    let dialer = Dialer::open(DialerSettings {
        own: settings.map(|settings| settings.own.clone()),
        trust: match (trusted, tls) {
            (Some(path), Some(Tls { checks_hosts: true, .. })) => Trust::File(path),
            (Some(path), _) => Trust::FileForAnyHost(path),
            (None, _) => Trust::System,
        },
        passwords: settings.map(|settings| settings.passwords.clone()).unwrap_or_default(),
        server_name: None,
        protocol: settings.map_or_else(Protocol::default, |settings| settings.protocol.clone()),
        alpn_protocols: Vec::new(),
    })?;

    let acceptor = match settings {
        Some(settings) => {
            let acceptor = Acceptor::open(settings.clone())?;
            Some(Arc::new(Handshakes::start(acceptor, PeerSecurity::HANDSHAKES_MAX)?))
        }
        None => None,
    };
    Ok(PeerSecurity { acceptor, dialer, source: None, has_one_certificate: true })
}

pub(crate) fn name_of(id: ServerId) -> String {
    format!("server.{id}")
}

pub(crate) fn id_of(name: &str) -> Option<ServerId> {
    name.strip_prefix("server.")?.parse().ok()
}

/// Returns the ensemble that a server has declared, without the lines that cannot be read.
pub(crate) fn ensemble_of(Declaration(servers): &Declaration) -> Ensemble {
    let line = |server: &Declared| Some((id_of(&server.name)?, server.details.parse().ok()?));
    Ensemble { servers: servers.iter().filter_map(line).collect(), version: 0 }
}

/// Returns the ensemble of the server `own`, but with that server's host taken from one of the
/// `others`. A server's own line only says where it listens, which may be `0.0.0.0`.
pub(crate) fn resolve(
    mut ensemble: Ensemble,
    own: ServerId,
    others: impl Iterator<Item = Ensemble>,
) -> Ensemble {
    let mut lines = others.filter_map(|mut other| other.servers.remove(&own));
    let known = lines.find(|server| !server.has_wildcard_host());
    if let Some(known) = known
        && let Some(server) = ensemble.servers.get_mut(&own)
    {
        server.host = known.host;
    }
    ensemble
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_visitor_counts_as_a_server_only_if_there_is_a_secret() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("zoo.cfg");
        let lines = format!("dataDir={}\nclientPort=1", directory.path().display());
        std::fs::write(&path, lines).expect("it is writable");
        let mut config = Config::read(&path, "").expect("it is valid");
        let security = Arc::new(security(None).expect("it reads no file"));
        assert!(!visit_transport(&config, &security).admits_only_servers());

        config.secret.0 = b"0123456789abcdef".to_vec();
        assert!(visit_transport(&config, &security).admits_only_servers());
    }

    #[test]
    fn a_server_that_names_itself_by_a_wildcard_gets_its_host_from_the_others() {
        let file_of = |own| -> Ensemble {
            let host = |id| if id == own { "0.0.0.0".to_owned() } else { format!("host{id}") };
            let lines = (1..=3).map(|id| format!("server.{id}={}:1:2\n", host(id)));
            lines.collect::<String>().parse().expect("it is valid")
        };
        assert_eq!(resolve(file_of(1), 1, [file_of(1), file_of(2)].into_iter()), file_of(0));
    }
}
