//! TLS between members, for the transport of the crate `jangada-net`.

use std::io::{self, IoSlice, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use jangada_net::{Accepting, Duplex, Secured, Security};
use rustls::ClientConnection;
use tokio::net::TcpStream;

use crate::accept::{Acceptor, AcceptorSettings};
use crate::dial::{Dialer, DialerSettings, Trust};
use crate::error::TlsError;
use crate::files::KeyPair;
use crate::handshakes::Handshakes;
use crate::protocol::Protocol;
use crate::stream::Stream;

/// Secures the connections to and from addresses that begin with `https://`.
#[derive(Debug)]
pub struct PeerSecurity {
    /// Does the handshakes of incoming connections. Without it, they are refused.
    pub acceptor: Option<Arc<Handshakes>>,
    /// Begins outgoing connections.
    pub dialer: Dialer,
    /// The address to dial from; `None` lets the system choose.
    pub source: Option<IpAddr>,
}

impl PeerSecurity {
    /// The most concurrent handshakes from one address: each member has three connections to
    /// another, and the transport allows 64 unauthenticated ones in total.
    pub const HANDSHAKES_MAX: usize = 16;

    /// Mutual TLS: both sides show a certificate that an authority in the PEM file `trusted` has
    /// signed for their host. Changed files take effect without a restart. Starts one thread for
    /// handshakes.
    ///
    /// # Errors
    /// A file cannot be read or used, or the system refuses a thread.
    pub fn mutual(own: KeyPair, trusted: &Path) -> Result<PeerSecurity, TlsError> {
        let acceptor = Acceptor::open(AcceptorSettings {
            own: own.clone(),
            trusted: Some(trusted.to_owned()),
            revoked: None,
            common_names: Vec::new(),
            host_names: Vec::new(),
            check_origin: true,
            protocol: Protocol::default(),
            spoken: Vec::new(),
        })?;
        let dialer = Dialer::open(DialerSettings {
            own: Some(own),
            trust: Trust::File(trusted.to_owned()),
            server_name: None,
            protocol: Protocol::default(),
            spoken: Vec::new(),
        })?;
        let handshakes = Handshakes::start(acceptor, 1, PeerSecurity::HANDSHAKES_MAX, || ())
            .map_err(|error| TlsError::Refused(format!("no thread for its handshakes: {error}")))?;
        Ok(PeerSecurity { acceptor: Some(Arc::new(handshakes)), dialer, source: None })
    }
}

impl Security for PeerSecurity {
    fn accept(&self, stream: TcpStream, remote: SocketAddr) -> Accepting<'_> {
        Box::pin(async move {
            let acceptor = self.acceptor.as_ref().ok_or_else(|| {
                io::Error::other("this member has no certificate; set --peer-cert-file")
            })?;
            let (stream, _) = acceptor.accept(stream, remote).await?;
            Ok(Box::new(Stream::Tls(Box::new(stream))) as Box<dyn Duplex>)
        })
    }

    fn source_address(&self) -> Option<IpAddr> {
        self.source
    }

    fn dial(&self, host: &str) -> io::Result<Box<dyn Secured>> {
        Ok(Box::new(Dialled(self.dialer.begin(host)?)))
    }
}

/// An outgoing connection to another member.
struct Dialled(ClientConnection);

impl Secured for Dialled {
    fn is_handshaking(&self) -> bool {
        self.0.is_handshaking()
    }

    fn wants_write(&self) -> bool {
        self.0.wants_write()
    }

    fn write_secured(&mut self, mut socket: &mut dyn Write) -> io::Result<usize> {
        self.0.write_tls(&mut socket)
    }

    fn read_secured(&mut self, mut socket: &mut dyn Read) -> io::Result<usize> {
        let count = self.0.read_tls(&mut socket)?;
        let processed = self.0.process_new_packets();
        processed.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(count)
    }

    fn readable(&mut self) -> usize {
        // The next read returns the error.
        self.0.process_new_packets().map_or(0, |state| state.plaintext_bytes_to_read())
    }

    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.0.reader().read(bytes)
    }

    fn write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.writer().write_vectored(slices)
    }
}
