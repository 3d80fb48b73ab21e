//! The sockets on which clients and operators reach a server.

mod admin;
mod connection;
mod input;
mod page;
mod status;
mod words;

use std::io;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use connection::CONNECTION_BYTES;
use jangada_listen::{Connection, Front, Limiter, ShutdownSignal};
pub use status::VERSION;

use crate::member::Context;

/// How long a stopping server waits for its last replies to be sent.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// What a port serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protocol {
    /// ZooKeeper's client protocol, and the four-letter words.
    Clients,
    /// The admin server's commands, the metrics and the web UI.
    Admin,
    /// Only the metrics.
    Metrics,
}

/// Serves the connections of one port with one protocol.
#[derive(Clone)]
pub(crate) struct ZooKeeperFront {
    pub(crate) protocol: Protocol,
    pub(crate) context: Arc<Context>,
    pub(crate) limiter: Limiter,
    pub(crate) shutdown: ShutdownSignal,
}

impl Front for ZooKeeperFront {
    fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    fn stop_timeout(&self) -> Duration {
        STOP_TIMEOUT
    }

    fn shutdown(&self) -> &ShutdownSignal {
        &self.shutdown
    }

    async fn serve(self, connection: Connection) -> io::Result<()> {
        match self.protocol {
            Protocol::Clients => connection::serve(&self.context, connection).await,
            Protocol::Admin | Protocol::Metrics => Box::pin(admin::serve(self, connection)).await,
        }
    }
}
