//! The TLS handshake of an accepted connection, and the name in the client's certificate.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use jangada_tls::{Certificate, Handshakes, Stream};
use tokio::net::TcpStream;

use crate::front::{Client, Route, Transport};
use crate::limiter::ConnectionSlot;

/// How long a TLS handshake may take: several round trips around the globe between loaded hosts.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Performs the TLS handshake, unless TLS is off, or optional and the client begins without it.
pub(crate) async fn secure(
    stream: TcpStream,
    (remote, route): (SocketAddr, Route),
    security: &Security,
    slot: &ConnectionSlot,
) -> io::Result<(Stream<TcpStream>, Client)> {
    let plain = Client::plain(remote, route);
    let (Security::Tls(handshakes) | Security::Either(handshakes)) = security else {
        return Ok((Stream::Plain(stream), plain));
    };
    let handshake = async {
        let mut first = [0];
        let is_tls = stream.peek(&mut first).await? > 0 && first[0] == TLS_RECORD;
        if !is_tls && matches!(security, Security::Either(_)) {
            return Ok((Stream::Plain(stream), plain));
        }
        let accepting = handshakes.accept_here(stream, remote);
        let (stream, certificate) = slot.share().in_turns(accepting).await?;
        let common_name =
            certificate.and_then(|certificate| identify(certificate, remote, handshakes, slot));
        let client = Client { transport: Transport::Tls, common_name, ..plain };
        Ok((Stream::Tls(Box::new(stream)), client))
    };
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timed out");
    tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(late)?
}

/// Counts a connection for its certificate's common name, which it returns, and arranges for the
/// connection to close if the certificate is revoked.
fn identify(
    certificate: Certificate,
    remote: SocketAddr,
    handshakes: &Handshakes,
    slot: &ConnectionSlot,
) -> Option<Arc<str>> {
    let name = Some(Arc::<str>::from(&*certificate.common_name)).filter(|name| !name.is_empty());
    name.iter().for_each(|name| slot.share().identify(name));
    let revoked = handshakes.until_revoked(certificate);
    slot.end_after(async move {
        revoked.await;
        tracing::info!(%remote, "closed a connection: certificate revoked");
    });
    name
}
