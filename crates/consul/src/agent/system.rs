//! An agent's real sockets and files.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::uri::Authority;
use http::{Request, Response, header};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use jangada_listen::{ResponseMemory, Share};
use jangada_tls::Dialer;
use tokio::net::{TcpStream, UdpSocket};

use super::{AgentError, Host, SendError};
use crate::checks::Stream;

/// The file in the data directory. It holds tokens, so only its owner may read it.
const STATE_FILE: &str = "agent.json";

/// The port of an endpoint that names none.
const PORT_DEFAULT: u16 = 8500;

/// How long a member may take to accept a connection. It allows for one lost packet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The most unused connections to a member, so that a burst of DNS queries can reuse them.
const IDLE_MAX: usize = 256;

/// An unused connection is closed after this time, so an idle agent keeps only one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

type Sender = SendRequest<Full<Bytes>>;

/// Where a member serves Consul's API.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The host, and the port unless that is 8500.
    pub authority: Authority,
    /// `None` for plain HTTP.
    pub tls: Option<Arc<Dialer>>,
}

impl Endpoint {
    fn host_and_port(&self) -> (&str, u16) {
        (
            self.authority.host().trim_matches(['[', ']']),
            self.authority.port_u16().unwrap_or(PORT_DEFAULT),
        )
    }

    /// Returns the address from which this host reaches the member. Nothing is sent.
    pub(super) async fn own_address(&self) -> Option<IpAddr> {
        let member = tokio::net::lookup_host(self.host_and_port())
            .await
            .ok()?
            .min_by_key(|own| own.is_ipv6())?;
        let socket =
            UdpSocket::bind(if member.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await.ok()?;
        socket.connect(member).await.ok()?;
        Some(socket.local_addr().ok()?.ip())
    }

    async fn connect(&self) -> io::Result<Sender> {
        let stream = TcpStream::connect(self.host_and_port()).await?;
        jangada_listen::tune_socket(&stream);
        let stream: Box<dyn Stream> = match &self.tls {
            Some(dialer) => Box::new(dialer.connect(self.host_and_port().0, stream).await?),
            None => Box::new(stream),
        };
        let (sender, connection) =
            handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        Ok(sender)
    }
}

pub(super) struct System {
    endpoints: Vec<Endpoint>,
    /// The unused connections with their members' numbers, the most recently used last.
    idle: Mutex<Vec<(usize, Sender, Instant)>>,
    data_dir: PathBuf,
    /// The data directory, which is locked for as long as it is open.
    _lock: File,
    /// Files of services, and folders of such files.
    config_paths: Vec<PathBuf>,
}

impl System {
    /// Locks the data directory, and returns the state that is saved there.
    pub(super) fn open(
        endpoints: Vec<Endpoint>,
        data_dir: PathBuf,
        config_paths: Vec<PathBuf>,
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
        Ok((
            System { endpoints, idle: Mutex::default(), data_dir, _lock: lock, config_paths },
            saved,
        ))
    }

    async fn exchange(
        &self,
        member: usize,
        mut request: Request<Bytes>,
    ) -> Result<Response<Bytes>, SendError> {
        let endpoint = &self.endpoints[member];
        let host = endpoint.authority.as_str().parse().expect("an authority is a valid header");
        request.headers_mut().insert(header::HOST, host);
        let mut sender = self
            .connection_to(member)
            .await
            .map_err(|error| SendError::NotSent(error.to_string()))?;
        let share = request.extensions_mut().remove::<Share>();
        let sent = sender.try_send_request(request.map(Full::new)).await;
        let response = sent.map_err(|mut error| match error.take_message() {
            Some(_) => SendError::NotSent(error.into_error().to_string()),
            None if error.error().is_parse() => {
                SendError::InDoubt("the response is not HTTP; try https://".to_owned())
            }
            None => SendError::InDoubt(error.into_error().to_string()),
        })?;
        let (head, body) = response.into_parts();
        let body =
            read_body(body, share).await.map_err(|error| SendError::InDoubt(error.to_string()))?;
        let mut idle = self.idle();
        if idle.len() < IDLE_MAX {
            idle.push((member, sender, Instant::now()));
        }
        Ok(Response::from_parts(head, body))
    }

    async fn connection_to(&self, member: usize) -> io::Result<Sender> {
        while let Some(mut sender) = self.take_idle(member) {
            if sender.ready().await.is_ok() {
                return Ok(sender);
            }
        }
        tokio::time::timeout(CONNECT_TIMEOUT, Box::pin(self.endpoints[member].connect())).await?
    }

    fn take_idle(&self, member: usize) -> Option<Sender> {
        let (mut idle, now) = (self.idle(), Instant::now());
        idle.retain(|(_, _, since)| now < *since + IDLE_TIMEOUT);
        let at = idle.iter().rposition(|(own, ..)| *own == member)?;
        Some(idle.remove(at).1)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(usize, Sender, Instant)>> {
        self.idle.lock().expect("nothing panics under the lock")
    }
}

impl Host for System {
    fn send(
        &self,
        member: usize,
        request: Request<Bytes>,
    ) -> BoxFuture<'_, Result<Response<Bytes>, SendError>> {
        Box::pin(self.exchange(member, request))
    }

    fn save(&self, state: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        let folder = self.data_dir.clone();
        let write = move || {
            let next = folder.join(STATE_FILE).with_extension("new");
            let mut file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&next)?;
            file.write_all(&state)?;
            file.sync_all()?;
            std::fs::rename(next, folder.join(STATE_FILE))?;
            File::open(folder)?.sync_all()
        };
        Box::pin(async { tokio::task::spawn_blocking(write).await? })
    }

    fn read_files(&self) -> Result<Vec<(String, String)>, AgentError> {
        let unreadable =
            |path: &Path, error| AgentError(format!("cannot read {}: {error}", path.display()));
        let mut files = Vec::new();
        for path in &self.config_paths {
            for file in files_at(path).map_err(|error| unreadable(path, error))? {
                let text =
                    std::fs::read_to_string(&file).map_err(|error| unreadable(&file, error))?;
                files.push((file.display().to_string(), text));
            }
        }
        Ok(files)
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

/// Returns the file at `path`, or the files of JSON and HCL in that folder, sorted by name.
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
