//! The interface between the accept loop and a client protocol.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::limiter::{ConnectionSlot, Limiter};
use crate::shutdown::ShutdownSignal;

#[cfg(feature = "tls")]
type Stream = jangada_tls::Stream<TcpStream>;
#[cfg(not(feature = "tls"))]
type Stream = TcpStream;

/// A client protocol, such as etcd's. Each connection gets a clone.
pub trait Front: Clone + Send + Sync + 'static {
    /// The limiter for this front's clients. Fronts that hold clones of one limiter share it.
    fn limiter(&self) -> &Limiter;

    /// How long a graceful shutdown waits for requests in flight.
    fn stop_timeout(&self) -> Duration;

    /// The signal that ends this front's streams. A listener that stops raises it.
    fn shutdown(&self) -> &ShutdownSignal;

    /// Serves a connection until it closes. A client that never begins to speak must time out,
    /// because it holds a slot. The future is dropped if the limiter closes the connection, or if
    /// its certificate is revoked.
    ///
    /// # Errors
    /// Why the connection broke, for the debug log.
    fn serve(self, connection: Connection) -> impl Future<Output = io::Result<()>> + Send;
}

/// A connection that has a slot, and has finished its TLS handshake if it has one.
pub struct Connection {
    /// The bytes from and to the client.
    pub stream: Stream,
    /// Who is at the other end.
    pub client: Client,
    /// The connection's slot, with its share of the limiter. A task that outlives
    /// [`Front::serve`] must keep a clone.
    pub slot: ConnectionSlot,
    /// Tells when to finish the requests in flight and close.
    pub stopping: Stopping,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("client", &self.client).finish_non_exhaustive()
    }
}

/// What is known about the other end of a connection.
#[derive(Clone, Debug)]
pub struct Client {
    /// Whether it uses TLS.
    pub transport: Transport,
    /// The kind of address to which it has connected.
    pub route: Route,
    /// The common name of its verified client certificate.
    pub common_name: Option<Arc<str>>,
    /// Its address. Clients on a Unix socket have the loopback address.
    pub remote: Option<SocketAddr>,
}

impl Client {
    /// A client before any TLS handshake.
    pub(crate) fn plain(remote: SocketAddr, route: Route) -> Client {
        Client { transport: Transport::Plain, route, common_name: None, remote: Some(remote) }
    }
}

/// The server's end of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// A Unix socket, which no browser reaches.
    UnixSocket,
    /// A loopback address, even if the listener is on all addresses.
    Loopback,
    /// Any other address.
    Network,
}

/// How a connection is secured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    /// Not at all.
    Plain,
    /// With TLS.
    Tls,
}

/// A connection's notice of a graceful shutdown.
#[derive(Debug)]
pub struct Stopping(pub(crate) watch::Receiver<bool>);

impl Stopping {
    /// Resolves once the connection's listener has stopped.
    pub async fn wait(mut self) {
        let _ = self.0.wait_for(|is_stopping| *is_stopping).await;
    }
}
