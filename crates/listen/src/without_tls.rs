//! Takes the place of `security.rs` in a build without the feature `tls`.

use std::io;
use std::net::SocketAddr;

use tokio::net::TcpStream;

use crate::front::{Client, Route};
use crate::limiter::ConnectionSlot;

/// Whether a listener's connections use TLS. The other choices need the feature `tls`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Security {
    /// No connection uses TLS.
    Plain,
}

/// Returns the connection as it is, with an anonymous client.
pub(crate) async fn secure(
    stream: TcpStream,
    (remote, route): (SocketAddr, Route),
    _: &Security,
    _: &ConnectionSlot,
) -> io::Result<(TcpStream, Client)> {
    Ok((stream, Client::plain(remote, route)))
}
