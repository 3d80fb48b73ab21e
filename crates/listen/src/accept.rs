//! The accept loop of a listener: connection slots, TLS and graceful shutdown.
//!
//! Invariants:
//! 1. A connection is served only while it has a slot of the limiter.
//! 2. A failed accept never stops the accept loop.
//! 3. A stalled TLS handshake delays no other client, and times out.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::watch;

use crate::front::{Connection, Front, Route, Stopping};
use crate::security::{Security, secure};

/// The idle time before the first TCP keepalive probe, and the interval between probes. It is Go's
/// default.
const TCP_KEEPALIVE: Duration = Duration::from_secs(15);

/// How long to wait after `accept` has failed for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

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

    async fn accept(&self) -> io::Result<(TcpStream, SocketAddr, Route)> {
        match self {
            ClientListener::Tcp(tcp) => {
                let (stream, remote) = tcp.accept().await?;
                tune_socket(&stream);
                // Linux also takes 0.0.0.0 for the loopback address, and then reports the latter.
                let is_network =
                    stream.local_addr().is_ok_and(|own| !own.ip().to_canonical().is_loopback());
                Ok((stream, remote, if is_network { Route::Network } else { Route::Loopback }))
            }
            // Both kinds of stream need the same system calls from here on. Unix clients share the
            // loopback address's limits.
            ClientListener::Unix(unix) => {
                let stream = OwnedFd::from(unix.accept().await?.0.into_std()?);
                let remote = (Ipv4Addr::LOCALHOST, 0).into();
                Ok((TcpStream::from_std(stream.into())?, remote, Route::UnixSocket))
            }
        }
    }
}

/// Serves clients on `listener` until `stop` resolves, then waits for requests in flight for at
/// most [`Front::stop_timeout`]. Each connection is a task on the current runtime.
pub async fn serve_secured(
    front: impl Front,
    listener: ClientListener,
    security: Security,
    stop: impl Future<Output = ()>,
) {
    let (end, ends) = watch::channel(false);
    let rejections = Arc::new(Rejections::default());
    let mut stop = std::pin::pin!(stop);
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stop => break,
            accepted = listener.accept() => accepted,
        };
        let (stream, remote, route) = match accepted {
            Ok(accepted) => accepted,
            Err(error) if concerns_one_connection(&error) => continue,
            Err(error) => {
                tracing::warn!(%error, "rejected connection on client endpoint");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some(slot) = front.limiter().connect(remote) else { continue };
        let (front, security, rejections) = (front.clone(), security.clone(), rejections.clone());
        let ends = ends.clone();
        tokio::spawn(async move {
            // Boxed, so that an open connection does not keep the memory of its handshake.
            let securing = Box::pin(secure(stream, (remote, route), &security, &slot));
            let (stream, client) = match slot.share().unless_closed(securing).await {
                Some(Ok(secured)) => secured,
                Some(Err(error)) => return rejections.report(remote, &error),
                None => return,
            };
            let stopping = Stopping(ends.clone());
            let connection = Connection { stream, client, slot: slot.clone(), stopping };
            // Boxed, because each `async fn` on the way would otherwise hold a copy.
            if let Some(Err(error)) = slot.hold(Box::pin(front.serve(connection))).await {
                tracing::debug!(%error, "a client's connection ended");
            }
            // A graceful shutdown waits until all receivers are dropped.
            drop(ends);
        });
    }
    drop(listener);
    // Makes the clients of open streams fail over.
    front.shutdown().stop();
    drop(ends);
    end.send_replace(true);
    if tokio::time::timeout(front.stop_timeout(), end.closed()).await.is_err() {
        tracing::debug!("requests were still in flight when the server stopped");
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
    fn report(&self, remote: SocketAddr, error: &io::Error) {
        if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) {
            return tracing::debug!(%remote, %error, "a client has hung up during its handshake");
        }
        let mut state = crate::lock(&self.0);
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
            tracing::warn!(%remote, %error, "rejected connection on client endpoint");
        }
    }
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
