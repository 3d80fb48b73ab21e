//! Takes the place of `security.rs` in a build without the feature `tls`.

use std::io;
use std::net::SocketAddr;

use tokio::net::TcpStream;

use crate::front::{Client, Transport};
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
    remote: SocketAddr,
    _: &Security,
    _: &ConnectionSlot,
) -> io::Result<(TcpStream, Client)> {
    Ok((stream, Client { transport: Transport::Plain, common_name: None, remote: Some(remote) }))
}
