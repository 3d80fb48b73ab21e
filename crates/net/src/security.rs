//! The interface between the transport and TLS. Without a [`Security`], every connection is in
//! plain text.
//!
//! The dialling side is not a future, because [`crate::Transport::flush`] writes to it and must not
//! wait.

use std::future::Future;
use std::io::{self, IoSlice, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::pin::Pin;

use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

/// Secures connections between members.
pub trait Security: Send + Sync {
    /// Does the handshake on a connection accepted from `remote`. The transport limits the time.
    fn accept(&self, stream: TcpStream, remote: SocketAddr) -> Accepting<'_>;

    /// As [`Security::accept`], but also tells whether the dialer has shown a trusted certificate
    /// that names the host from which it dials. By default, none has.
    fn accept_with_proof(&self, stream: TcpStream, remote: SocketAddr) -> Accepting<'_, Proven> {
        Box::pin(async move { Ok((self.accept(stream, remote).await?, false)) })
    }

    /// The initial state of a connection to `host`.
    ///
    /// # Errors
    /// If no connection can be secured, with the reason.
    fn dial(&self, host: &str) -> io::Result<Box<dyn Secured>>;

    /// The address to dial from, for peers that compare it with this member's certificate. `None`
    /// lets the system choose.
    fn source_address(&self) -> Option<IpAddr> {
        None
    }
}

/// A socket for a connection to `target`, bound to the source address if that can reach it.
pub(crate) fn socket_to(target: SocketAddr, security: Option<&dyn Security>) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(target), Type::STREAM, None)?;
    if let Some(source) = security.and_then(Security::source_address)
        && source.is_ipv4() == target.is_ipv4()
        && (target.ip().is_loopback() || !source.is_loopback())
    {
        socket.bind(&SocketAddr::new(source, 0).into())?;
    }
    Ok(socket)
}

/// A handshake in progress on the accepting side.
pub type Accepting<'a, T = Box<dyn Duplex>> = Pin<Box<dyn Future<Output = io::Result<T>> + 'a>>;

/// An accepted connection, and whether its dialer has proven its host.
pub type Proven = (Box<dyn Duplex>, bool);

/// An accepted connection, plain or secured, that gives access to its socket.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + AsFd {}

impl<T: AsyncRead + AsyncWrite + Unpin + AsFd> Duplex for T {}

/// A dialled connection, with plain bytes on one side and secured bytes on the other.
pub trait Secured: Send {
    /// Whether the handshake is still in progress.
    fn is_handshaking(&self) -> bool;

    /// Whether secured bytes wait to be sent.
    fn wants_write(&self) -> bool;

    /// Writes secured bytes.
    ///
    /// # Errors
    /// Those of the socket.
    fn write_secured(&mut self, socket: &mut dyn Write) -> io::Result<usize>;

    /// Reads and processes secured bytes.
    ///
    /// # Errors
    /// Those of the socket, or [`io::ErrorKind::InvalidData`] if the received bytes are rejected.
    fn read_secured(&mut self, socket: &mut dyn Read) -> io::Result<usize>;

    /// The number of plain bytes that can be read.
    fn readable(&mut self) -> usize;

    /// Reads plain bytes; 0 after an orderly close.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] when there are none.
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize>;

    /// Accepts plain bytes, as many as there is room for.
    ///
    /// # Errors
    /// If the connection is broken.
    fn write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize>;
}

/// A listener for connections from other members.
#[derive(Debug)]
pub struct PeerListener {
    /// The socket.
    pub socket: std::net::TcpListener,
    /// Whether connections are secured.
    pub secured: bool,
}

impl PeerListener {
    pub(crate) fn into_async(self) -> io::Result<(TcpListener, bool)> {
        self.socket.set_nonblocking(true)?;
        Ok((TcpListener::from_std(self.socket)?, self.secured))
    }
}

impl From<std::net::TcpListener> for PeerListener {
    fn from(socket: std::net::TcpListener) -> PeerListener {
        PeerListener { socket, secured: false }
    }
}

/// Whether connections to an address are secured, according to its scheme.
#[must_use]
pub fn is_secured(address: &str) -> bool {
    address.starts_with("https://")
}

/// The host of `host:port`, without the brackets of an IPv6 address.
#[must_use]
pub fn host_of(address: &str) -> &str {
    let host = crate::host_port(address);
    let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

pub(crate) fn not_secured(address: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidInput,
        format!("{address} requires TLS, but this member was started without it"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_of_strips_the_port() {
        assert_eq!(host_of("https://a.b:2380"), "a.b");
        assert_eq!(host_of("http://[::1]:2380/"), "::1");
        assert_eq!(host_of("10.0.0.1:1"), "10.0.0.1");
        assert!(is_secured("https://a:1") && !is_secured("http://a:1") && !is_secured("a:1"));
    }
}
