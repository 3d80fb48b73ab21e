//! Client connections: accepting, TLS, HTTP/1.1 and HTTP/2 on one port, and graceful shutdown.
//!
//! A flood of connections must not slow down consensus, so a separate runtime accepts them. A
//! connection moves to the member's runtime only once its client speaks HTTP, and from then on
//! small calls stay on one thread (`docs/adr/007-threads.md`).
//!
//! Invariants:
//! 1. Open connections never exceed the configured maximum, and one client cannot take all slots.
//! 2. A failed accept never stops the accept loop.
//! 3. A stalled TLS handshake delays no other client. At the limit, a new handshake replaces the
//!    oldest.
//! 4. A connection that does not begin to speak HTTP times out (`protocol.rs`).

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use jangada_http2::Limits;
use jangada_tls::{Certificate, Handshakes, Socket, Stream};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::api_service::{ApiService, Client};
use crate::connection_slots::{ConnectionSlot, ConnectionSlots};
use crate::context::Transport;
use crate::http_common::HttpBody;
use crate::member_api::MemberApi;
use crate::metered::{Meter, Metered};
use crate::protocol::{self, Protocol};
use crate::settings::Settings;

/// The initial flow-control window of a stream. It is HTTP/2's default, which a client may use
/// before it has read the server's settings. It grows once the memory budget allows a larger
/// message.
const STREAM_WINDOW_BYTES: u32 = 65_535;

/// The flow-control window of a connection: the bandwidth-delay product of a fast link around the
/// globe.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// The largest headers of a request: enough for a long authentication token.
const HEADER_BYTES_MAX: u32 = 64 << 10;

/// Encoded responses that a connection may buffer beyond the kernel's socket buffer. At this size
/// the buffer stays in the CPU's cache, and with its frame headers it fits into two TLS writes.
const UNSENT_BYTES_MAX: usize = 126 << 10;

/// The read buffer of HTTP/1.1, which limits headers to the same size as over HTTP/2.
const HTTP1_BYTES_MAX: usize = HEADER_BYTES_MAX as usize;

/// How long the headers of an HTTP/1.1 request may take, so that a silent client frees its slot.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The idle time before the first TCP keepalive probe, and the interval between probes. It is Go's
/// default.
const TCP_KEEPALIVE: Duration = Duration::from_secs(15);

/// How long to wait after `accept` has failed for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How long a TLS handshake may take: several round trips around the globe between loaded hosts.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Concurrent TLS handshakes per listener. Each takes some tens of KiB, and a client whose
/// handshake is aborted retries.
const HANDSHAKES_MAX: usize = 1024;

/// The first byte of every TLS handshake, and of no HTTP request.
const TLS_RECORD: u8 = 0x16;

/// Whether a listener's connections use TLS.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Security {
    /// No connection uses TLS.
    Plain,
    /// Every connection uses TLS.
    Tls(Arc<Handshakes>),
    /// The first byte decides, because an `http` and an `https` URL share the port.
    Either(Arc<Handshakes>),
}

/// A socket on which clients connect.
#[derive(Debug)]
#[non_exhaustive]
pub enum ClientListener {
    /// A TCP port.
    Tcp(TcpListener),
    /// A Unix domain socket.
    Unix(UnixListener),
}

impl ClientListener {
    /// Registers a listening, non-blocking socket with the current runtime.
    ///
    /// # Errors
    /// The socket is unusable.
    pub fn new(socket: socket2::Socket) -> io::Result<ClientListener> {
        match socket.local_addr()?.is_unix() {
            true => UnixListener::from_std(socket.into()).map(ClientListener::Unix),
            false => TcpListener::from_std(socket.into()).map(ClientListener::Tcp),
        }
    }

    async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            ClientListener::Tcp(tcp) => {
                tcp.accept().await.inspect(|(stream, _)| tune_socket(stream))
            }
            // Both kinds of stream need the same system calls from here on. Unix clients share the
            // loopback address's limits.
            ClientListener::Unix(unix) => {
                let stream = OwnedFd::from(unix.accept().await?.0.into_std()?);
                Ok((TcpStream::from_std(stream.into())?, (Ipv4Addr::LOCALHOST, 0).into()))
            }
        }
    }
}

/// What all connections of a listener share.
#[derive(Clone)]
struct Shared {
    limits: Limits,
    /// The runtime that serves requests.
    calls: Handle,
    /// Signals shutdown. The server waits until all receivers are dropped.
    ends: watch::Receiver<bool>,
}

/// Serves clients on `listener` until `stop` resolves, then waits for requests in flight for at
/// most [`Settings::stop_timeout`](crate::Settings::stop_timeout).
///
/// It accepts connections on the current runtime, and serves their requests on `calls`.
pub async fn serve_secured<B: MemberApi>(
    service: ApiService<B>,
    listener: ClientListener,
    security: Security,
    calls: Handle,
    stop: impl Future<Output = ()>,
) {
    let settings = service.settings().clone();
    let slots = Arc::clone(service.slots());
    let (end, ends) = watch::channel(false);
    let shared = Shared { limits: limits(&settings), calls, ends };
    let mut handshakes = VecDeque::new();
    let rejections = Arc::new(Rejections::default());
    let mut stop = std::pin::pin!(stop);
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stop => break,
            accepted = accept(&listener, &slots) => accepted,
        };
        let (stream, address, slot) = match accepted {
            Ok(accepted) => accepted,
            Err(error) if concerns_one_connection(&error) => continue,
            Err(error) => {
                tracing::warn!(%error, "rejected connection on client endpoint");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let remote = Some(address);
        let Some(slot) = slot else {
            rejections.report(remote, &"too many connections from this address");
            continue;
        };
        let service = service.for_connection(remote.as_ref());
        let shared = shared.clone();
        let acceptor = match &security {
            Security::Plain => {
                let (transport, common_name) = (Transport::Plain, None);
                let client = Client { transport, common_name, remote };
                let stream = Stream::Plain(stream.into());
                tokio::spawn(detect_and_hand_over(service, stream, client, slot, shared));
                continue;
            }
            Security::Tls(acceptor) => (Arc::clone(acceptor), true),
            Security::Either(acceptor) => (Arc::clone(acceptor), false),
        };
        evict_oldest_handshake(&mut handshakes);
        let finished = Handshake::default();
        let task = {
            let (finished, rejections) = (finished.clone(), Arc::clone(&rejections));
            let handshakes = Arc::clone(&acceptor.0);
            tokio::spawn(async move {
                let secured = slot.hold(secure(stream, address, acceptor, &rejections)).await;
                finished.0.store(true, Ordering::Relaxed);
                if let Some((stream, certificate)) = secured.flatten() {
                    let transport = match stream {
                        Stream::Plain(_) => Transport::Plain,
                        Stream::Tls(_) => Transport::Tls,
                    };
                    let name =
                        certificate.as_ref().map(|presented| Arc::from(&*presented.common_name));
                    let common_name = name.filter(|name: &Arc<str>| !name.is_empty());
                    if let Some(certificate) = certificate {
                        let revoked = handshakes.until_revoked(certificate);
                        slot.end_after(async move {
                            revoked.await;
                            let remote = remote.map(|remote| remote.to_string());
                            let remote = remote.unwrap_or_default();
                            tracing::info!(remote, "closed a connection: certificate revoked");
                        });
                    }
                    let client = Client { transport, common_name, remote };
                    detect_and_hand_over(service, stream, client, slot, shared).await;
                }
            })
        };
        handshakes.push_back((finished, task.abort_handle()));
    }
    drop(listener);
    // Makes the clients of open streams fail over.
    service.shutdown().stop();
    drop(shared);
    end.send_replace(true);
    if tokio::time::timeout(settings.stop_timeout, end.closed()).await.is_err() {
        tracing::debug!("requests were still in flight when the server stopped");
    }
}

/// Whether a TLS handshake has finished.
#[derive(Clone, Default)]
struct Handshake(Arc<AtomicBool>);

/// Aborts the oldest unfinished handshake if the limit is reached (invariant 3).
fn evict_oldest_handshake(handshakes: &mut VecDeque<(Handshake, AbortHandle)>) {
    if handshakes.len() < HANDSHAKES_MAX {
        return;
    }
    handshakes.retain(|(handshake, _)| !handshake.0.load(Ordering::Relaxed));
    if handshakes.len() >= HANDSHAKES_MAX
        && let Some((_, oldest)) = handshakes.pop_front()
    {
        oldest.abort();
    }
}

/// Logs rejected connections at a limited rate, so that a flood cannot fill the disk.
#[derive(Default)]
struct Rejections(Mutex<RejectionWindow>);

/// The rejections of the current second.
#[derive(Default)]
struct RejectionWindow {
    since: Option<Instant>,
    count: usize,
}

/// The most rejected connections that are logged per second. The rest are only counted.
const REJECTIONS_REPORTED_MAX: usize = 10;

impl Rejections {
    fn report(&self, remote: Option<SocketAddr>, error: &dyn std::fmt::Display) {
        let mut state = self.0.lock().expect("nothing panics under the lock");
        let RejectionWindow { since, count } = &mut *state;
        if since.is_none_or(|since| since.elapsed() >= Duration::from_secs(1)) {
            let unreported = count.saturating_sub(REJECTIONS_REPORTED_MAX);
            if unreported > 0 {
                tracing::warn!(unreported, "rejected more connections on client endpoint");
            }
            (*since, *count) = (Some(Instant::now()), 0);
        }
        *count += 1;
        if *count <= REJECTIONS_REPORTED_MAX {
            let remote = remote.map(|remote| remote.to_string()).unwrap_or_default();
            tracing::warn!(remote, %error, "rejected connection on client endpoint");
        }
    }
}

/// Performs the TLS handshake, unless TLS is optional and the client begins without it. Returns
/// `None` if the connection was rejected.
async fn secure(
    stream: TcpStream,
    remote: SocketAddr,
    (acceptor, requires_tls): (Arc<Handshakes>, bool),
    rejections: &Rejections,
) -> Option<(Stream<Socket>, Option<Certificate>)> {
    let handshake = async {
        let mut first = [0];
        if !requires_tls && (stream.peek(&mut first).await? == 0 || first[0] != TLS_RECORD) {
            return Ok((Stream::Plain(stream.into()), None));
        }
        let (stream, certificate) = acceptor.accept(stream, remote).await?;
        Ok::<_, io::Error>((Stream::Tls(Box::new(stream)), certificate))
    };
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(secured)) => Some(secured),
        Ok(Err(error)) => {
            rejections.report(Some(remote), &error);
            None
        }
        Err(_) => {
            rejections.report(Some(remote), &"TLS handshake timed out");
            None
        }
    }
}

/// Waits until the client begins to speak HTTP, then moves the connection to the runtime that
/// serves requests.
async fn detect_and_hand_over<B: MemberApi>(
    service: ApiService<B>,
    mut stream: Stream<Socket>,
    client: Client,
    slot: ConnectionSlot,
    shared: Shared,
) {
    let opened = async {
        let opened = protocol::detect(&mut stream).await?;
        stream.socket_mut().detach()?;
        Ok(opened)
    };
    match slot.hold(opened).await {
        Some(Ok(opened)) => {
            let calls = shared.calls.clone();
            calls.spawn(async move {
                slot.hold(serve_connection(service, stream, opened, client, slot.clone(), shared))
                    .await
            });
        }
        Some(Err(error)) => log_connection_error(&error),
        None => {}
    }
}

fn log_connection_error(error: &io::Error) {
    tracing::debug!(%error, "a client's connection ended");
}

/// Serves a connection until it closes, or until its protocol is upgraded.
async fn serve_connection<B: MemberApi>(
    service: ApiService<B>,
    mut stream: Stream<Socket>,
    (protocol, prefix): (Protocol, Bytes),
    client: Client,
    slot: ConnectionSlot,
    Shared { limits, mut ends, .. }: Shared,
) {
    let stop = async {
        let _ = ends.wait_for(|ends| *ends).await;
    };
    let ended = match (stream.socket_mut().attach(), protocol) {
        (Ok(()), Protocol::Http2) => {
            let budget = service.budget().clone();
            let (service, client) = (&service, &client);
            let service = move |head, body| service.answer(head, body, client);
            jangada_http2::serve(stream, &prefix, limits, budget, stop, service).await
        }
        (Ok(()), Protocol::Http1) => {
            let budget = service.budget().clone();
            let meter = Meter::new(budget.clone());
            let stream = meter.watch(prefix, stream);
            let serving = serve_http1(service, stream, meter, client, slot, stop);
            jangada_http2::take_turns(&budget, serving).await
        }
        (Err(error), _) => Err(error),
    };
    if let Err(error) = ended {
        log_connection_error(&error);
    }
}

/// Serves HTTP/1.1. A request for an upgrade takes the slot and the meter along, because the
/// WebSocket outlives this function.
async fn serve_http1<B: MemberApi>(
    service: ApiService<B>,
    stream: Metered<Stream<Socket>>,
    meter: Meter,
    client: Client,
    slot: ConnectionSlot,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let service = service_fn(move |mut request: Request<Incoming>| {
        let (service, client) = (service.clone(), client.clone());
        if request.headers().contains_key(header::UPGRADE) {
            request.extensions_mut().insert(slot.clone());
            request.extensions_mut().insert(meter.clone());
        }
        let request = request.map(HttpBody::new);
        async move {
            // A client may pipeline thousands of requests, and must not starve others.
            tokio::task::yield_now().await;
            Ok::<_, Infallible>(service.answer_http(request, &client).await)
        }
    });
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HTTP1_BYTES_MAX);
    let connection = server.serve_connection(TokioIo::new(stream), service).with_upgrades();
    let mut connection = std::pin::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = stop => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    ended.map_err(io::Error::other)
}

/// Accepts a connection and waits for its slot. The slot is `None` if the connection must be
/// rejected (invariant 1).
async fn accept(
    listener: &ClientListener,
    slots: &Arc<ConnectionSlots>,
) -> io::Result<(TcpStream, SocketAddr, Option<ConnectionSlot>)> {
    let (stream, remote) = listener.accept().await?;
    let slot = slots.take(remote.ip()).await;
    Ok((stream, remote, slot))
}

/// Enables `TCP_NODELAY`, so that small responses leave at once, and keepalive, which detects
/// vanished clients. A failure of either is only logged.
pub fn tune_socket(stream: &TcpStream) {
    let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE).with_interval(TCP_KEEPALIVE);
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "a client's socket refused TCP_NODELAY");
    }
    if let Err(error) = SockRef::from(stream).set_tcp_keepalive(&keepalive) {
        tracing::debug!(%error, "a client's socket refused TCP keepalive");
    }
}

/// Whether the error is about one connection that broke before it was accepted (invariant 2).
fn concerns_one_connection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
    )
}

fn limits(settings: &Settings) -> Limits {
    Limits {
        streams_max: settings.max_concurrent_streams,
        stream_window_bytes: STREAM_WINDOW_BYTES,
        connection_window_bytes: CONNECTION_WINDOW_BYTES,
        head_bytes_max: HEADER_BYTES_MAX,
        unsent_bytes_max: UNSENT_BYTES_MAX,
        ping_interval: settings.keepalive_interval,
        ping_timeout: settings.keepalive_timeout,
        client_ping_interval_min: settings.keepalive_interval_min,
    }
}
