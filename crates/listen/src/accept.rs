//! The accept loop of a listener: connection slots, TLS and graceful shutdown.
//!
//! A flood of connections must not slow down consensus, so a separate runtime accepts them. A
//! connection moves to the member's runtime only once its client begins to speak, and from then on
//! small calls stay on one thread (`docs/adr/007-threads.md`).
//!
//! Invariants:
//! 1. Open connections never exceed the configured maximum, and one client cannot take all slots.
//! 2. A failed accept never stops the accept loop.
//! 3. A stalled TLS handshake delays no other client. At the limit, a new handshake replaces the
//!    oldest.
//! 4. A connection that does not begin to speak times out ([`Front::open`]).

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use jangada_tls::{Certificate, Handshakes, Socket, Stream};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::connection_slots::{ConnectionSlot, ConnectionSlots};
use crate::front::{Client, Connection, Front, Stopping, Transport};
use crate::limits::Limits;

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

/// The first byte of every TLS handshake, and of no request in plain text.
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
    /// The runtime that serves requests.
    calls: Handle,
    /// Signals shutdown. The server waits until all receivers are dropped.
    ends: watch::Receiver<bool>,
}

/// Serves clients on `listener` until `stop` resolves, then waits for requests in flight for at
/// most [`Limits::stop_timeout`].
///
/// It accepts connections on the current runtime, and serves their requests on `calls`.
pub async fn serve_secured(
    front: impl Front,
    listener: ClientListener,
    security: Security,
    calls: Handle,
    stop: impl Future<Output = ()>,
) {
    let Limits { slots, admission, stop_timeout } = front.limits().clone();
    let (end, ends) = watch::channel(false);
    let shared = Shared { calls, ends };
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
        let share = admission.connection(remote.as_ref());
        let stopping = Stopping(shared.ends.clone());
        let (front, shared) = (front.clone(), shared.clone());
        let acceptor = match &security {
            Security::Plain => {
                let (transport, common_name) = (Transport::Plain, None);
                let client = Client { transport, common_name, remote };
                let stream = Stream::Plain(stream.into());
                let connection = Connection { stream, client, share, slot, stopping };
                tokio::spawn(open_and_hand_over(front, connection, shared));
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
                    let connection = Connection { stream, client, share, slot, stopping };
                    open_and_hand_over(front, connection, shared).await;
                }
            })
        };
        handshakes.push_back((finished, task.abort_handle()));
    }
    drop(listener);
    // Makes the clients of open streams fail over.
    front.shutdown().stop();
    drop(shared);
    end.send_replace(true);
    if tokio::time::timeout(stop_timeout, end.closed()).await.is_err() {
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

/// Waits until the client begins to speak, then moves the connection to the runtime that serves
/// requests.
async fn open_and_hand_over(
    front: impl Front,
    mut connection: Connection,
    Shared { calls, ends }: Shared,
) {
    let slot = connection.slot.clone();
    let opened = async {
        let opening = front.open(&mut connection.stream).await?;
        connection.stream.socket_mut().detach()?;
        Ok(opening)
    };
    let opening = match slot.hold(opened).await {
        Some(Ok(opening)) => opening,
        Some(Err(error)) => return log_connection_error(&error),
        None => return,
    };
    calls.spawn(async move {
        // A graceful shutdown waits until this is dropped.
        let _ends = ends;
        let serving = async move {
            connection.stream.socket_mut().attach()?;
            front.serve(connection, opening).await
        };
        if let Some(Err(error)) = slot.hold(serving).await {
            log_connection_error(&error);
        }
    });
}

fn log_connection_error(error: &io::Error) {
    tracing::debug!(%error, "a client's connection ended");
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
