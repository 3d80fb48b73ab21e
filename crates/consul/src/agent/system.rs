//! An agent's real sockets and files.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response, header};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use jangada_listen::{ResponseMemory, Share};
use jangada_ops::{Scheme, Url};
use jangada_tls::Dialer;
use tokio::net::{TcpStream, UdpSocket};

use super::{Address, AgentError, AgentIo, Channel, SendError};
use crate::checks::Stream;

/// The file in the data directory. It holds tokens, so only its owner may read it.
const STATE_FILE: &str = "agent.json";

/// How long a member may take to accept a connection. It allows for one lost packet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The most unused connections of programs, so that a burst of DNS queries can reuse them.
const IDLE_MAX: usize = 256;

/// An unused connection is closed after this time, so an idle agent keeps only one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

type Sender = SendRequest<Full<Bytes>>;

/// An unused connection.
struct Idle {
    member: SocketAddr,
    channel: Channel,
    sender: Sender,
    since: Instant,
}

/// The files that an agent reads.
#[derive(Clone, Debug, Default)]
pub struct Files {
    /// Configuration files, and directories of such files.
    pub config_paths: Vec<PathBuf>,
    /// The file with the agent's token.
    pub token_file: Option<PathBuf>,
}

impl Files {
    pub(super) fn read_config(&self) -> Result<Vec<(String, String)>, AgentError> {
        let unreadable =
            |path: &Path, error| AgentError(format!("cannot read {}: {error}", path.display()));
        let mut files = Vec::new();
        for path in &self.config_paths {
            for file in files_at(path).map_err(|error| unreadable(path, error))? {
                let text = jangada_text::read(&file).map_err(|error| unreadable(&file, error))?;
                files.push((file.display().to_string(), text));
            }
        }
        Ok(files)
    }
}

/// How an agent connects to members.
pub(super) struct Connector {
    /// For the URLs with `https`. It reads its certificates again when they change.
    pub(super) tls: Option<Arc<Dialer>>,
    pub(super) endpoints: Vec<Url>,
}

impl Connector {
    async fn connect(&self, member: &Address) -> Result<Sender, SendError> {
        let stream: Box<dyn Stream> = match member.url.scheme() {
            Scheme::Http => Box::new(connect_tcp(member).await?),
            Scheme::Https => self.connect_tls(member).await?,
        };
        let handshake = handshake(TokioIo::new(stream)).await;
        let (sender, connection) =
            handshake.map_err(|error| SendError::NotSent(error.to_string()))?;
        tokio::spawn(connection);
        Ok(sender)
    }

    /// A certificate must name the host of its URL. That of a learnt member may name a configured
    /// host instead, because members often share one name, and have none for their addresses.
    async fn connect_tls(&self, member: &Address) -> Result<Box<dyn Stream>, SendError> {
        let dialer = self.tls.as_ref().expect("an agent with an endpoint of https has a dialer");
        let mut names = vec![member.url.host()];
        if !self.endpoints.contains(&member.url) {
            let hosts = self.endpoints.iter().map(Url::host);
            names.extend(hosts.filter(|host| host.parse::<IpAddr>().is_err()).take(1));
        }

        let mut problem = String::new();
        for name in names {
            let handshake = dialer.connect(name, connect_tcp(member).await?);
            match tokio::time::timeout(CONNECT_TIMEOUT, handshake).await {
                Ok(Ok(stream)) => return Ok(Box::new(stream)),
                // TLS itself has failed, and not the connection below it.
                Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    problem = error.to_string()
                }
                Ok(Err(error)) => return Err(SendError::NotSent(error.to_string())),
                Err(_) => return Err(SendError::NotSent("the TLS handshake timed out".to_owned())),
            }
        }
        Err(SendError::Unreachable(problem))
    }
}

async fn connect_tcp(member: &Address) -> Result<TcpStream, SendError> {
    let connecting = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(member.socket));
    let stream = connecting.await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    stream
        .inspect(jangada_listen::tune_socket)
        .map_err(|error| SendError::Unreachable(error.to_string()))
}

/// Returns the address from which this host reaches a member. Nothing is sent.
pub(super) async fn own_address(member: &Url) -> Option<IpAddr> {
    let members = tokio::net::lookup_host((member.host(), member.port())).await.ok()?;
    let member = members.min_by_key(SocketAddr::is_ipv6)?;
    let socket =
        UdpSocket::bind(if member.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await.ok()?;
    socket.connect(member).await.ok()?;
    Some(socket.local_addr().ok()?.ip())
}

pub(super) struct System {
    connector: Connector,
    /// The most recently used connection comes last.
    idle: Mutex<Vec<Idle>>,
    data_dir: PathBuf,
    /// The data directory, which is locked for as long as it is open.
    _lock: File,
    files: Files,
}

impl System {
    /// Locks the data directory, and returns the state that is saved there.
    pub(super) fn open(
        connector: Connector,
        data_dir: PathBuf,
        files: Files,
    ) -> io::Result<(System, Option<Vec<u8>>)> {
        DirBuilder::new().recursive(true).mode(0o700).create(&data_dir)?;
        let lock = File::open(&data_dir)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another agent uses it"),
            TryLockError::Error(error) => error,
        })?;
        let saved = match std::fs::read(data_dir.join(STATE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => Some(read?),
        };
        Ok((System { connector, idle: Mutex::default(), data_dir, _lock: lock, files }, saved))
    }

    async fn exchange(
        &self,
        member: &Address,
        channel: &Channel,
        mut request: Request<Bytes>,
    ) -> Result<Response<Bytes>, SendError> {
        let host = member.url.authority().parse();
        let host =
            host.map_err(|_| SendError::Unreachable("the host name is invalid".to_owned()))?;
        request.headers_mut().insert(header::HOST, host);
        let mut sender = self.connection_to(member, channel).await?;
        let share = request.extensions_mut().remove::<Share>();
        let sent = sender.try_send_request(request.map(Full::new)).await;
        let response = sent.map_err(|mut error| match error.take_message() {
            Some(_) => SendError::NotSent(error.into_error().to_string()),
            None if error.error().is_parse() => {
                SendError::Unreachable("the response is not HTTP; try https://".to_owned())
            }
            None => SendError::InDoubt(error.into_error().to_string()),
        })?;

        let (head, body) = response.into_parts();
        let body =
            read_body(body, share).await.map_err(|error| SendError::InDoubt(error.to_string()))?;
        if !head.headers.contains_key(header::CONNECTION) {
            let (member, channel) = (member.socket, channel.clone());
            self.put_idle(Idle { member, channel, sender, since: Instant::now() });
        }
        Ok(Response::from_parts(head, body))
    }

    async fn connection_to(
        &self,
        member: &Address,
        channel: &Channel,
    ) -> Result<Sender, SendError> {
        while let Some(mut sender) = self.take_idle(member, channel) {
            if sender.ready().await.is_ok() {
                return Ok(sender);
            }
        }
        Box::pin(self.connector.connect(member)).await
    }

    fn take_idle(&self, member: &Address, channel: &Channel) -> Option<Sender> {
        let (mut idle, now) = (self.idle(), Instant::now());
        idle.retain(|own| now < own.since + IDLE_TIMEOUT);
        let at =
            idle.iter().rposition(|own| own.member == member.socket && own.channel == *channel)?;
        Some(idle.remove(at).sender)
    }

    /// Keeps a connection for later. If there are too many, the oldest of a program is closed.
    fn put_idle(&self, connection: Idle) {
        let mut idle = self.idle();
        if idle.len() >= IDLE_MAX
            && let Some(at) = idle.iter().position(|own| matches!(own.channel, Channel::Client(_)))
        {
            idle.remove(at);
        }
        idle.push(connection);
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Idle>> {
        self.idle.lock().expect("nothing panics under the lock")
    }
}

impl AgentIo for System {
    fn resolve<'a>(&'a self, url: &'a Url) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async { Ok(tokio::net::lookup_host((url.host(), url.port())).await?.collect()) })
    }

    fn send<'a>(
        &'a self,
        member: &'a Address,
        channel: &'a Channel,
        request: Request<Bytes>,
    ) -> BoxFuture<'a, Result<Response<Bytes>, SendError>> {
        Box::pin(self.exchange(member, channel, request))
    }

    fn save(&self, state: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        let directory = self.data_dir.clone();
        let write = move || {
            let next = directory.join(STATE_FILE).with_extension("new");
            let mut file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&next)?;
            file.write_all(&state)?;
            file.sync_all()?;
            std::fs::rename(next, directory.join(STATE_FILE))?;
            File::open(directory)?.sync_all()
        };
        Box::pin(async { tokio::task::spawn_blocking(write).await? })
    }

    fn read_files(&self) -> Result<Vec<(String, String)>, AgentError> {
        self.files.read_config()
    }

    fn read_token(&self) -> Result<Option<String>, AgentError> {
        let Some(path) = &self.files.token_file else { return Ok(None) };
        let problem = match jangada_text::read(path) {
            Ok(text) if text.trim().lines().count() == 1 => {
                return Ok(Some(text.trim().to_owned()));
            }
            Ok(_) => "it must have one line, with the token".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(AgentError(format!("cannot use --token-file {}: {problem}", path.display())))
    }
}

/// Reads a member's response. One for a program waits in the socket until the program's `share` has
/// the memory for it. A member always announces the length.
async fn read_body(mut body: Incoming, share: Option<Share>) -> io::Result<Bytes> {
    let length = body.size_hint().exact().and_then(|length| usize::try_from(length).ok());
    let length = length.ok_or_else(|| io::Error::other("the response has no Content-Length"))?;
    let memory = match share {
        Some(share) => Some(ResponseMemory::wait_for(&share, length).await),
        None => None,
    };
    let mut bytes = Vec::new();
    bytes.try_reserve_exact(length)?;
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame.map_err(io::Error::other)?.into_data().unwrap_or_default());
    }
    Ok(match memory {
        Some(mut memory) => memory.finish(bytes.into()),
        None => bytes.into(),
    })
}

/// Returns the file at `path`, or the files of JSON and HCL in that directory, sorted by name.
fn files_at(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files: Vec<_> =
        path.read_dir()?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
    files.retain(|file| file.extension().is_some_and(|own| own == "json" || own == "hcl"));
    files.sort();
    Ok(files)
}
