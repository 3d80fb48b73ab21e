//! How servers find out about each other before Raft connects them.
//!
//! ZooKeeper gives each server a second port, for elections. Raft needs none, so here a server
//! answers on it whether it has data, and a newcomer receives its admission. A visit is one line of
//! JSON in each direction.
//!
//! As in ZooKeeper, whoever reaches these ports is trusted, unless `sslQuorum` demands a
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

/// The version of the conversation.
const VERSION: u32 = 1;

/// How long a visit may take, with the lookup of the name and a handshake.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest line: an admission into the largest ensemble.
const LINE_BYTES_MAX: u64 = 512 << 10;

/// The most visitors at a time. A further one displaces the oldest, so that idle connections cannot
/// keep the leader out.
const CONNECTIONS_MAX: usize = 32;

/// The pause after `accept` has failed, which it does for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// What a new cluster could begin with. The highest one among its founders wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Source {
    Empty,
    ZooKeeper(Position),
    /// The server was started with `--restore-from`.
    Backup,
}

/// Whether a server has data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ServerState {
    Newcomer {
        /// Names this wait, so that an admission which was meant for an earlier one is void.
        ticket: u64,
        source: Source,
        /// Whether it has set a removed member's data aside.
        has_former_data: bool,
    },
    Member {
        cluster: u64,
    },
}

/// What a server says about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(crate) id: ServerId,
    /// The servers in its file.
    pub(crate) declared: Ensemble,
    #[serde(rename = "standing")]
    pub(crate) state: ServerState,
}

/// The identity that a newcomer is given.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Admission {
    /// The cluster and its members, and which of them the newcomer is.
    #[serde(with = "member_list")]
    pub(crate) members: MemberList,
    /// Whether these members are the cluster's first configuration.
    pub(crate) is_founder: bool,
    /// Whether its own [`Source`] is the one that the cluster begins with.
    pub(crate) has_first_tree: bool,
    pub(crate) ensemble: Ensemble,
    /// The zxid at which that ensemble was set; -1 before the cluster has its first tree.
    pub(crate) ensemble_zxid: i64,
}

#[derive(Serialize, Deserialize)]
struct Request {
    version: u32,
    /// For the newcomer with this ticket.
    admission: Option<(u64, Admission)>,
}

/// Visits other servers, with or without TLS.
pub(crate) struct Census {
    security: Arc<PeerSecurity>,
}

impl Census {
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

    /// The same TLS, for the library's transport.
    pub(crate) fn security(&self) -> Arc<dyn Security> {
        self.security.clone()
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.security.acceptor.is_some()
    }

    /// A server's address for the library, in which the scheme asks for TLS.
    pub(crate) fn peer_address(&self, server: &Server) -> String {
        format!("{}://{}", if self.has_tls() { "https" } else { "http" }, server.peer_address())
    }

    /// Asks these servers at the same time. Returns the answers of those that give one.
    pub(crate) async fn ask<'a>(
        &self,
        servers: impl IntoIterator<Item = (&'a ServerId, &'a Server)>,
    ) -> BTreeMap<ServerId, Answer> {
        let requests: Vec<_> =
            servers.into_iter().map(|(id, server)| self.ask_one(*id, server, None)).collect();
        join_all(requests).await.into_iter().flatten().map(|answer| (answer.id, answer)).collect()
    }

    /// Asks one server, and offers an admission to the newcomer with this ticket.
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

    /// Answers visitors, until it is dropped.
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

/// This server's side of all visits.
pub(crate) struct Listener {
    answer: RefCell<Answer>,
    admitted: RefCell<Option<oneshot::Sender<Admission>>>,
}

impl Listener {
    /// A door, and where its admission arrives.
    pub(crate) fn new(answer: Answer) -> (Rc<Listener>, oneshot::Receiver<Admission>) {
        let (sender, receiver) = oneshot::channel();
        (Rc::new(Listener { answer: answer.into(), admitted: Some(sender).into() }), receiver)
    }

    pub(crate) fn answer(&self) -> Answer {
        self.answer.borrow().clone()
    }

    /// Accepts an admission, if it is the first for this wait (member invariant 2).
    pub(crate) fn admit(&self, ticket: u64, admission: Admission) -> bool {
        let mut own = self.answer.borrow_mut();
        let is_awaited =
            matches!(own.state, ServerState::Newcomer { ticket: awaited, .. } if awaited == ticket);
        let is_accepted =
            is_awaited && admission.members.member.map(super::server_of) == Some(own.id);
        if is_accepted {
            own.state = ServerState::Member { cluster: admission.members.cluster };
            if let Some(sender) = self.admitted.take() {
                // Nobody waits for it if the server is stopping.
                let _ = sender.send(admission);
            }
        }
        is_accepted
    }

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

/// A member list in the library's own encoding, as Base64.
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
