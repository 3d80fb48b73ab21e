//! The *census*: lets servers learn each other's state before Raft connects them.
//!
//! ZooKeeper gives each server a second port, for elections. Raft does not need that port, so
//! Jangada uses it for servers that are not members yet. A caller connects and sends one line of
//! JSON, and the server answers with one line: its ID, the servers in its file, and whether it has
//! data. The request may also carry an admission for a newcomer:
//!
//! ```text
//! server 1 -> server 2   a request without an admission
//! server 2 -> server 1   newcomer, ticket 77
//! server 1 -> server 2   an admission into cluster 9, for ticket 77
//! server 2 -> server 1   member of cluster 9
//! ```
//!
//! Server 2 refuses any further admission. If it had restarted after its first answer, it would
//! have a new ticket, and would refuse this admission too.
//!
//! As in ZooKeeper, whoever can reach the election port is trusted, unless `sslQuorum` demands a
//! certificate.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use jangada::net::{MemberList, Security};
use jangada_tls::{Acceptor, Dialer, DialerSettings, Handshakes, PeerSecurity, Protocol, Trust};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};

use super::RunError;
use crate::config::Tls;
use crate::ensemble::{Ensemble, Server, ServerId};
use crate::import::Position;

/// The version of this protocol. A server does not answer requests of another version.
const VERSION: u32 = 1;

/// How long a request and its answer may take, including the DNS lookup and the TLS handshake.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Limits a line of JSON. The longest line is an admission into the largest ensemble.
const LINE_BYTES_MAX: u64 = 512 << 10;

/// The most incoming connections at a time. A further connection evicts the oldest, so that idle
/// connections cannot keep the leader out.
const CONNECTIONS_MAX: usize = 32;

/// The pause after `accept` has failed, for example because the process has no file descriptors
/// left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The data from which a newcomer could make a new cluster's first tree. The variants are ordered,
/// and the cluster begins with the highest source among its founders.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Source {
    /// The server has no data at all.
    Empty,
    /// The server has ZooKeeper's files, which end at this position.
    ZooKeeper(Position),
    /// The server was started with `--restore-from`.
    Backup,
}

/// Whether a server is a member of a cluster, or is waiting to become one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ServerState {
    Newcomer {
        /// A random number that the server draws each time it starts as a newcomer. An admission
        /// must repeat the ticket, so one that was meant for an earlier start is refused.
        ticket: u64,
        source: Source,
        /// Whether the server keeps the data of a removed member in `member.former`.
        has_former_data: bool,
    },
    Member {
        cluster: u64,
    },
}

/// A server's answer to every request on its election port.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(crate) id: ServerId,
    /// The ensemble that the server's own configuration lists.
    pub(crate) declared: Ensemble,
    /// Whether the server is a newcomer or a member.
    #[serde(rename = "standing")]
    pub(crate) state: ServerState,
}

/// Makes a newcomer a member: tells the newcomer its cluster, its member ID and its peers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Admission {
    /// The cluster and its members, and which of them the newcomer is.
    #[serde(with = "member_list")]
    pub(crate) members: MemberList,
    /// Whether these members are the cluster's first configuration.
    pub(crate) is_founder: bool,
    /// Whether the newcomer has the highest [`Source`], and so may send the first tree.
    pub(crate) has_first_tree: bool,
    pub(crate) ensemble: Ensemble,
    /// The zxid at which `ensemble` was set; -1 before the cluster has its first tree.
    pub(crate) ensemble_zxid: i64,
}

/// The line that a caller sends to an election port.
#[derive(Serialize, Deserialize)]
struct Request {
    version: u32,
    /// An admission, with the ticket of the newcomer that it is meant for.
    admission: Option<(u64, Admission)>,
}

/// Makes and accepts connections on election ports, with TLS if `sslQuorum` is set.
pub(crate) struct Census {
    security: Arc<PeerSecurity>,
}

impl Census {
    /// Loads the key stores of `tls`, if there are any.
    pub(crate) fn new(tls: Option<&Tls>) -> Result<Census, RunError> {
        let settings = tls.map(|tls| &tls.acceptor);
        let trusted = settings.and_then(|settings| settings.trusted.clone());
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
        let acceptor = settings.cloned().map(Acceptor::open).transpose()?;
        let acceptor = acceptor
            .map(|acceptor| Handshakes::start(acceptor, PeerSecurity::HANDSHAKES_MAX))
            .transpose()?;
        let acceptor = acceptor.map(Arc::new);
        Ok(Census {
            security: Arc::new(PeerSecurity {
                acceptor,
                dialer,
                source: None,
                has_one_certificate: true,
            }),
        })
    }

    /// Returns the TLS settings for the library's transport, which are those of the election port.
    pub(crate) fn security(&self) -> Arc<dyn Security> {
        self.security.clone()
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.security.acceptor.is_some()
    }

    /// Returns the URL at which the library reaches `server`. The scheme `https` selects TLS.
    pub(crate) fn peer_address(&self, server: &Server) -> String {
        format!("{}://{}", if self.has_tls() { "https" } else { "http" }, server.peer_address())
    }

    /// Asks all `servers` for their state at the same time. Servers that do not answer are missing
    /// from the result.
    pub(crate) async fn ask<'a>(
        &self,
        servers: impl IntoIterator<Item = (&'a ServerId, &'a Server)>,
    ) -> BTreeMap<ServerId, Answer> {
        let requests: Vec<_> =
            servers.into_iter().map(|(id, server)| self.ask_one(*id, server, None)).collect();
        join_all(requests).await.into_iter().flatten().map(|answer| (answer.id, answer)).collect()
    }

    /// Asks one server for its state, and offers it the `admission` for a ticket, if one is given.
    /// Returns `None` if the server does not answer in time, or if another server answers.
    pub(crate) async fn ask_one(
        &self,
        id: ServerId,
        server: &Server,
        admission: Option<(u64, Admission)>,
    ) -> Option<Answer> {
        let host = server.host.trim_matches(['[', ']']);
        let request = Request { version: VERSION, admission };
        let conversation = async {
            let stream = TcpStream::connect((host, server.election_port)).await?;
            match self.has_tls() {
                true => exchange(self.security.dialer.connect(host, stream).await?, &request).await,
                false => exchange(stream, &request).await,
            }
        };
        let answer = tokio::time::timeout(REQUEST_TIMEOUT, conversation).await;
        let problem = match answer.unwrap_or_else(|late| Err(late.into())) {
            Ok(answer) if answer.id == id => return Some(answer),
            Ok(answer) => format!("server.{} answers at its address", answer.id),
            Err(error) => error.to_string(),
        };
        tracing::debug!(server = id, problem, "a server does not answer on its election port");
        None
    }

    /// Accepts connections on the election port, and lets `listener` answer each. Never returns.
    pub(crate) async fn listen(&self, socket: TcpListener, listener: Rc<Listener>) {
        let mut connections = JoinSet::new();
        let mut order = std::collections::VecDeque::<AbortHandle>::new();
        loop {
            let Ok((stream, remote)) = socket.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            while connections.try_join_next().is_some() {}
            order.retain(|connection| !connection.is_finished());
            if order.len() >= CONNECTIONS_MAX {
                order.pop_front().inspect(AbortHandle::abort);
            }
            let answer =
                Rc::clone(&listener).receive(stream, remote, self.security.acceptor.clone());
            order.push_back(connections.spawn_local(tokio::time::timeout(REQUEST_TIMEOUT, answer)));
        }
    }
}

/// Answers the requests on this server's election port, and accepts at most one admission.
pub(crate) struct Listener {
    answer: RefCell<Answer>,
    /// Passes the accepted admission to the code that starts the member.
    admitted: RefCell<Option<oneshot::Sender<Admission>>>,
}

impl Listener {
    /// Returns a listener that gives `answer`, and the channel on which its admission will arrive.
    pub(crate) fn new(answer: Answer) -> (Rc<Listener>, oneshot::Receiver<Admission>) {
        let (sender, receiver) = oneshot::channel();
        (Rc::new(Listener { answer: answer.into(), admitted: Some(sender).into() }), receiver)
    }

    pub(crate) fn answer(&self) -> Answer {
        self.answer.borrow().clone()
    }

    /// Accepts an admission if this server is still the newcomer with this `ticket`, and if the
    /// admission names a member on this server. Returns whether the admission was accepted. The
    /// server then answers as a member, so it refuses all later admissions (member invariant 2).
    pub(crate) fn admit(&self, ticket: u64, admission: Admission) -> bool {
        let mut own = self.answer.borrow_mut();
        let is_awaited =
            matches!(own.state, ServerState::Newcomer { ticket: awaited, .. } if awaited == ticket);
        let is_accepted =
            is_awaited && admission.members.member.map(super::server_of) == Some(own.id);
        if is_accepted {
            own.state = ServerState::Member { cluster: admission.members.cluster };
            if let Some(sender) = self.admitted.take() {
                // The receiver is gone if the server is stopping.
                let _ = sender.send(admission);
            }
        }
        is_accepted
    }

    /// Serves one incoming connection, after a TLS handshake if `tls` is set.
    async fn receive(
        self: Rc<Listener>,
        stream: TcpStream,
        remote: SocketAddr,
        tls: Option<Arc<Handshakes>>,
    ) -> io::Result<()> {
        match tls {
            Some(handshakes) => self.respond(handshakes.accept(stream, remote).await?.0).await,
            None => self.respond(stream).await,
        }
    }

    /// Reads one request, considers its admission, and answers with the state that results.
    async fn respond(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
        let request: Request = read_line(&mut stream).await?;
        if request.version != VERSION {
            return Ok(());
        }
        if let Some((ticket, admission)) = request.admission {
            self.admit(ticket, admission);
        }
        write_line(&mut stream, &self.answer()).await
    }
}

/// Sends a request, and reads the answer.
async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &Request,
) -> io::Result<Answer> {
    write_line(&mut stream, request).await?;
    read_line(&mut stream).await
}

async fn write_line(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    stream.write_all(line.as_bytes()).await?;
    stream.flush().await
}

async fn read_line<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let mut line = Vec::new();
    BufReader::new(stream.take(LINE_BYTES_MAX)).read_until(b'\n', &mut line).await?;
    Ok(serde_json::from_slice(&line)?)
}

/// Serialises a member list as the Base64 of the library's own encoding.
mod member_list {
    use serde::de::Error;
    use serde::{Deserializer, Serializer};

    use super::{Deserialize, Engine, MemberList, STANDARD};

    pub(super) fn serialize<S: Serializer>(list: &MemberList, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&STANDARD.encode(list.encode()))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<MemberList, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(input)?).map_err(D::Error::custom)?;
        let list = MemberList::decode(&bytes).filter(|list| list.member.is_some());
        list.ok_or_else(|| D::Error::custom("the member list is damaged"))
    }
}
