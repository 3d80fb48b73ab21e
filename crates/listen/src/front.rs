//! The interface between the accept loop and a client protocol.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use jangada_tls::{Socket, Stream};
use tokio::sync::watch;

use crate::admission::Share;
use crate::connection_slots::ConnectionSlot;
use crate::limits::Limits;
use crate::shutdown::ShutdownSignal;

/// A client protocol, such as etcd's. Each connection gets a clone.
pub trait Front: Clone + Send + Sync + 'static {
    /// What [`Front::open`] has learnt, such as the protocol's version and the bytes read so far.
    type Opening: Send + 'static;

    /// The limits for this front's clients. Fronts that hold clones of one [`Limits`] share them.
    fn limits(&self) -> &Limits;

    /// The signal that ends this front's streams. A listener that stops raises it.
    fn shutdown(&self) -> &ShutdownSignal;

    /// Reads the client's first bytes. It runs on the accepting runtime, so that connections that
    /// never say anything cost the member no time. It must time out, because the connection holds
    /// a slot meanwhile.
    ///
    /// # Errors
    /// The connection broke or timed out. It is closed.
    fn open(
        &self,
        stream: &mut Stream<Socket>,
    ) -> impl Future<Output = io::Result<Self::Opening>> + Send;

    /// Serves a connection until it closes, on the runtime that serves requests. The future is
    /// dropped if the connection loses its slot, or if its certificate is revoked.
    ///
    /// # Errors
    /// Why the connection broke, for the debug log.
    fn serve(
        self,
        connection: Connection,
        opening: Self::Opening,
    ) -> impl Future<Output = io::Result<()>> + Send;
}

/// A connection that has a slot, and has finished its TLS handshake if it has one.
pub struct Connection {
    /// The bytes from and to the client.
    pub stream: Stream<Socket>,
    /// Who is at the other end.
    pub client: Client,
    /// The client's part of the admission limits.
    pub share: Share,
    /// The connection's slot. A task that outlives [`Front::serve`] must keep a clone.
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
    /// The common name of its verified client certificate.
    pub common_name: Option<Arc<str>>,
    /// Its address. Clients on a Unix socket have the loopback address.
    pub remote: Option<SocketAddr>,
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
