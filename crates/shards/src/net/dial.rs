//! The client's side of the connections: one for each address, made when it is needed.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, SinkExt, StreamExt};
use jangada::driver::Clock;
use jangada::replica::{decode_value, encode_value};
use jangada_listen::{Resource, ResponseMemory, Share};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

use super::origin::{ORIGIN_HEADER, Origin};
use super::{ENVELOPE_BYTES, PATH, Piece, SILENCE_TIMEOUT, config, feed, next_piece, read_large};
use crate::error::Error;
use crate::lock;
use crate::protocol::{Blob, REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX, Request, Response, Served};
use crate::runtime::Runtime;

/// For how long requests to an address fail at once, after a connection could not be made.
const REDIAL_PAUSE: Duration = Duration::from_millis(200);

/// Limits the requests that wait to be written. Further callers keep theirs until there is room.
const QUEUED_MAX: usize = 1024;

/// After how long a host closes a connection on which it has had nothing to forward. Most clients
/// need one only until they have their own connection to the other host.
const FORWARDING_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Performs the client's side of TLS. Only the feature `tls` provides one.
pub(crate) trait Connector: Send + Sync {
    /// Secures `stream`, and checks that the other side has a certificate for `host`.
    fn connect<'a>(
        &'a self,
        host: &'a str,
        stream: TcpStream,
    ) -> BoxFuture<'a, io::Result<Box<dyn Socket>>>;
}

/// The real clock and network. Dropping it closes its connections.
pub(crate) struct Network {
    settings: Arc<Settings>,
    began: Instant,
    connections: Mutex<BTreeMap<String, Arc<Connection>>>,
}

/// What the connections of a [`Network`] have in common.
struct Settings {
    tls: Option<Arc<dyn Connector>>,
    /// On a host: pays for the large responses of other hosts.
    share: Option<Share>,
    forwarding: Option<Forwarding>,
}

/// The client for which a host forwards.
pub(crate) struct Forwarding {
    pub(crate) origin: Origin,
    /// The share of the client's own connection, which pays a slot for each further one.
    pub(crate) slots: Share,
}

type Queued = (Request, oneshot::Sender<Response>);

struct Connection {
    queue: mpsc::Sender<Queued>,
    began: Instant,
    state: Arc<State>,
    task: AbortHandle,
}

/// A task that waits for a host to read would otherwise keep its queue, for which nobody pays.
impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// What a connection's task shares with its callers.
#[derive(Default)]
struct State {
    /// How the handshake has ended.
    dialled: std::sync::OnceLock<Result<(), String>>,
    has_dialled: Notify,
}

pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

impl Network {
    pub(crate) fn new(tls: Option<Arc<dyn Connector>>, share: Option<Share>) -> Network {
        Network::with(Settings { tls, share, forwarding: None })
    }

    /// The connections on which a host forwards for one connection of a client.
    pub(crate) fn forwarding(
        tls: Option<Arc<dyn Connector>>,
        share: Share,
        forwarding: Forwarding,
    ) -> Network {
        Network::with(Settings { tls, share: Some(share), forwarding: Some(forwarding) })
    }

    fn with(settings: Settings) -> Network {
        Network {
            settings: Arc::new(settings),
            began: Instant::now(),
            connections: Mutex::default(),
        }
    }

    fn connection(&self, address: &str) -> Arc<Connection> {
        let mut connections = lock(&self.connections);
        if let Some(open) = connections.get(address).filter(|own| !own.queue.is_closed()) {
            return open.clone();
        }
        connections.retain(|_, connection| !connection.queue.is_closed());
        let (queue, queued) = mpsc::channel(QUEUED_MAX);
        let state = Arc::<State>::default();
        let running = run(address.to_owned(), self.settings.clone(), queued, state.clone());
        let task = tokio::spawn(running).abort_handle();
        let connection = Arc::new(Connection { queue, began: Instant::now(), state, task });
        connections.insert(address.to_owned(), connection.clone());
        connection
    }
}

impl Clock for Network {
    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        sleep(time).boxed()
    }
}

impl Runtime for Network {
    fn is_connected(&self, address: &str) -> bool {
        self.connection(address).state.dialled.get().is_some_and(Result::is_ok)
    }

    fn reconnect(&self, address: &str) {
        let is_new = |connection: &Connection| connection.began.elapsed() < SILENCE_TIMEOUT;
        lock(&self.connections).retain(|own, connection| own != address || is_new(connection));
    }

    fn send(&self, address: &str, request: Request) -> BoxFuture<'static, Response> {
        let connection = self.connection(address);
        Box::pin(async move {
            let Connection { queue, state, .. } = &*connection;
            let has_dialled = state.has_dialled.notified();
            if state.dialled.get().is_none() {
                has_dialled.await;
            }
            if let Some(Err(reason)) = state.dialled.get() {
                return Error::unavailable(reason).into();
            }
            let (responder, response) = oneshot::channel();
            if queue.send((request, responder)).await.is_err() {
                return Error::unavailable("the connection to a host has broken").into();
            }
            let broken = |_| Error::in_doubt("the connection to a host has broken").into();
            response.await.unwrap_or_else(broken)
        })
    }
}

async fn run(
    address: String,
    settings: Arc<Settings>,
    queued: mpsc::Receiver<Queued>,
    state: Arc<State>,
) {
    let mut slot =
        settings.forwarding.as_ref().map(|own| own.slots.nothing_of(Resource::Connections));
    let dialled = match slot.as_mut().map(|slot| slot.claim(1)) {
        Some(false) => Ok(Err(io::Error::other("the forwarding host has too many connections"))),
        Some(true) | None => timeout(SILENCE_TIMEOUT, dial(&address, &settings)).await,
    };
    let dialled = dialled.unwrap_or_else(|late| Err(late.into()));
    let outcome =
        dialled.as_ref().map(drop).map_err(|error| format!("cannot reach {address}: {error}"));
    state.dialled.get_or_init(|| outcome);
    state.has_dialled.notify_waiters();
    match dialled {
        Ok(socket) => {
            if let Err(error) = converse(socket, queued, &settings).await {
                tracing::debug!(address, %error, "the connection to a host has ended");
            }
        }
        Err(_) => sleep(REDIAL_PAUSE).await,
    }
}

async fn dial(address: &str, settings: &Settings) -> io::Result<WebSocketStream<Box<dyn Socket>>> {
    let parts = address.rsplit_once(':').filter(|_| !address.contains('/'));
    let (host, _) = parts.ok_or_else(|| io::Error::other("write the address as host:port"))?;
    let stream = TcpStream::connect(address).await?;
    jangada_listen::tune_socket(&stream);
    let refused = |error: &dyn std::fmt::Display| {
        io::Error::other(format!("{error}; check that this is the port for clients, and its TLS"))
    };
    let stream: Box<dyn Socket> = match &settings.tls {
        Some(tls) => {
            let secured = tls.connect(host.trim_matches(['[', ']']), stream).await;
            secured.map_err(|error| refused(&error))?
        }
        None => Box::new(stream),
    };
    let url = format!("ws://{address}{PATH}");
    let mut handshake = url.into_client_request().map_err(io::Error::other)?;
    if let Some(Forwarding { origin, .. }) = &settings.forwarding {
        handshake.headers_mut().insert(ORIGIN_HEADER, origin.to_header());
    }
    let upgraded = client_async_with_config(handshake, stream, Some(config()));
    Ok(upgraded.await.map_err(|error| refused(&error))?.0)
}

/// Sends requests and hands out responses, until the connection breaks or nobody can use it.
async fn converse(
    socket: WebSocketStream<Box<dyn Socket>>,
    mut queued: mpsc::Receiver<Queued>,
    settings: &Settings,
) -> io::Result<()> {
    let has_heard = AtomicBool::new(false);
    let (mut sink, stream) = socket.split();
    let mut stream = stream.inspect(|_| has_heard.store(true, Ordering::Relaxed));
    let waiting = Mutex::new(HashMap::<u64, oneshot::Sender<Response>>::new());
    let writing = async {
        for number in 0_u64.. {
            let next = match settings.forwarding {
                Some(_) => next_unless_idle(&mut queued, || !lock(&waiting).is_empty()).await,
                None => queued.recv().await,
            };
            let Some((request, responder)) = next else { break };
            let message = encode_value(&(number, request))?;
            // The host would close the connection, which other requests share.
            if message.len() > REQUEST_BYTES_MAX + ENVELOPE_BYTES {
                drop(responder.send(Error::TooLarge("the request is too large".to_owned()).into()));
            } else if !responder.is_closed() {
                lock(&waiting).insert(number, responder);
                feed(&mut sink, message.into()).await?;
            }
            if queued.is_empty() {
                sink.flush().await.map_err(io::Error::other)?;
            }
        }
        Ok(())
    };
    let reading = async {
        loop {
            let mut memory = None;
            let message = match next_piece(&mut stream, RESPONSE_BYTES_MAX + ENVELOPE_BYTES).await?
            {
                Piece::Bytes(message) => message,
                Piece::Announced(length) => {
                    if let Some(share) = &settings.share {
                        memory = Some(ResponseMemory::wait_for(share, 2 * length).await);
                    }
                    read_large(&mut stream, length).await?
                }
            };
            let (number, mut response): (u64, Response) = decode_value(&message)?;
            if let (
                Some(mut memory),
                Ok(Served::Value(Blob(value)) | Served::Answer(Blob(value), _)),
            ) = (memory, &mut response.result)
            {
                *value = memory.finish(std::mem::take(value));
            }
            if let Some(responder) = lock(&waiting).remove(&number) {
                drop(responder.send(response));
            }
        }
    };
    let watching = async {
        loop {
            sleep(SILENCE_TIMEOUT).await;
            if !has_heard.swap(false, Ordering::Relaxed) {
                return Err::<Infallible, io::Error>(io::ErrorKind::TimedOut.into());
            }
        }
    };
    tokio::select! {
        biased;
        result = writing => result,
        result = reading => result,
        Err(error) = watching => Err(error),
    }
}

/// Returns the next request, or `None` once the connection has been idle for long enough.
async fn next_unless_idle(
    queued: &mut mpsc::Receiver<Queued>,
    awaits_responses: impl Fn() -> bool,
) -> Option<Queued> {
    loop {
        match timeout(FORWARDING_IDLE_TIMEOUT, queued.recv()).await {
            Ok(next) => return next,
            Err(_) if awaits_responses() => {}
            Err(_) => return None,
        }
    }
}
