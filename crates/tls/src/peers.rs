//! TLS between members, for the transport of the crate `jangada-net`.
//!
//! A member sends its entries on the connections that it dials. So the acceptor's revocation list
//! and allowed names apply to those, too.

use std::io::{self, IoSlice, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use jangada_net::{Accepting, Duplex, Proven, Secured, Security};
use rustls::ClientConnection;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::accept::{Acceptor, AcceptorSettings};
use crate::certificate::is_only_for_servers;
use crate::dial::{Dialer, DialerSettings, Trust};
use crate::error::TlsError;
use crate::files::KeyPair;
use crate::handshakes::{Handshakes, Socket};
use crate::protocol::Protocol;
use crate::stream::Stream;
use crate::verify::{AllowedNames, Revoked, check_unrevoked};

/// Secures the connections to and from addresses that begin with `https://`.
#[derive(Debug)]
pub struct PeerSecurity {
    /// Does the handshakes of incoming connections. Without it, they are refused.
    pub acceptor: Option<Arc<Handshakes>>,
    /// Begins outgoing connections.
    pub dialer: Dialer,
    /// The address to dial from; `None` lets the system choose.
    pub source: Option<IpAddr>,
    /// Whether members listen and dial with the same certificate. A dialled member must then have
    /// a name that the acceptor allows.
    pub has_one_certificate: bool,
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
    /// A file cannot be read or used, other members would refuse the certificate's form, or the
    /// system refuses a thread.
    pub fn mutual(own: KeyPair, trusted: &Path) -> Result<PeerSecurity, TlsError> {
        own.check_form(Some(trusted), &crate::Passwords::default())?;
        let acceptor = Acceptor::open(AcceptorSettings {
            own: own.clone(),
            trusted: Some(trusted.to_owned()),
            admits_anonymous: false,
            passwords: crate::Passwords::default(),
            revoked: None,
            common_names: Vec::new(),
            host_names: Vec::new(),
            check_origin: true,
            protocol: Protocol::default(),
            alpn_protocols: Vec::new(),
        })?;
        let dialer = Dialer::open(DialerSettings {
            own: Some(own),
            trust: Trust::File(trusted.to_owned()),
            passwords: crate::Passwords::default(),
            server_name: None,
            protocol: Protocol::default(),
            alpn_protocols: Vec::new(),
        })?;
        let handshakes = Handshakes::start(acceptor, PeerSecurity::HANDSHAKES_MAX)
            .map_err(|error| TlsError::Refused(format!("no thread for its handshakes: {error}")))?;
        let acceptor = Some(Arc::new(handshakes));
        Ok(PeerSecurity { acceptor, dialer, source: None, has_one_certificate: true })
    }
}

impl Security for PeerSecurity {
    fn accept(&self, stream: TcpStream, remote: SocketAddr) -> Accepting<'_> {
        Box::pin(async move { Ok(self.accept_with_proof(stream, remote).await?.0) })
    }

    fn accept_with_proof(&self, stream: TcpStream, remote: SocketAddr) -> Accepting<'_, Proven> {
        Box::pin(async move {
            let acceptor = self.acceptor.as_ref().ok_or_else(|| {
                io::Error::other("this member has no certificate; set --peer-cert-file")
            })?;
            let (stream, certificate) = acceptor.accept(stream, remote).await?;
            let stream = Stream::Tls(Box::new(stream));
            let Some(certificate) = certificate else {
                return Ok((Box::new(stream) as Box<dyn Duplex>, false));
            };
            // A certificate that names no host passes the check of its origin.
            let names_host =
                !certificate.host_names.is_empty() || !certificate.addresses.is_empty();
            let is_proven = acceptor.acceptor.check_origin && names_host;

            let revoked = acceptor.until_revoked(certificate);
            let revocation = Box::pin(async move {
                revoked.await;
                tracing::warn!(%remote, "closed a peer's connection: certificate revoked");
            });
            Ok((Box::new(Accepted { stream, revocation: Some(revocation) }), is_proven))
        })
    }

    fn source_address(&self) -> Option<IpAddr> {
        self.source
    }

    fn dial(&self, host: &str) -> io::Result<Box<dyn Secured>> {
        let connection = self.dialer.begin(host)?;
        let rules = self.acceptor.as_ref().map(|handshakes| {
            let mut revoked = handshakes.revoked.clone();
            revoked.mark_changed();
            let names = self.has_one_certificate.then(|| handshakes.acceptor.names.clone());
            ListenerRules { revoked, names }
        });
        Ok(Box::new(Dialled { connection, rules }))
    }
}

/// An incoming connection from another member. Reads fail once its certificate is revoked.
struct Accepted {
    stream: Stream<Socket>,
    /// `None` once it has resolved.
    revocation: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.revocation.take_if(|revocation| revocation.as_mut().poll(context).is_ready());
        if self.revocation.is_none() {
            return Poll::Ready(Err(io::Error::other("certificate revoked")));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl AsFd for Accepted {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// An outgoing connection to another member.
struct Dialled {
    connection: ClientConnection,
    rules: Option<ListenerRules>,
}

/// What the certificate of a dialled member must satisfy, in addition to having a trusted CA.
struct ListenerRules {
    /// Marked as changed until the listener has passed the check with this list.
    revoked: watch::Receiver<Revoked>,
    names: Option<AllowedNames>,
}

impl Dialled {
    /// Checks the listener's certificate in the handshake, and after each change of the list.
    fn check_listener(&mut self) -> io::Result<()> {
        let (Some(ListenerRules { revoked, names }), Some(chain @ [presented, ..])) =
            (&mut self.rules, self.connection.peer_certificates())
        else {
            return Ok(());
        };
        if !revoked.has_changed().unwrap_or(true) {
            return Ok(());
        }
        // The allowed names are those of dialers. A member that cannot dial with this certificate
        // has a second one, perhaps with another name.
        let names = names.as_ref().filter(|_| !is_only_for_servers(presented));
        let list = Arc::clone(&revoked.borrow_and_update());
        check_unrevoked(&list, chain)
            .and_then(|()| names.map_or(Ok(()), |names| names.check(presented)))
            .inspect_err(|_| revoked.mark_changed())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}

impl Secured for Dialled {
    fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    fn wants_write(&self) -> bool {
        self.connection.wants_write()
    }

    fn write_secured(&mut self, mut socket: &mut dyn Write) -> io::Result<usize> {
        self.connection.write_tls(&mut socket)
    }

    fn read_secured(&mut self, mut socket: &mut dyn Read) -> io::Result<usize> {
        let count = self.connection.read_tls(&mut socket)?;
        let processed = self.connection.process_new_packets();
        processed.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        self.check_listener()?;
        Ok(count)
    }

    fn readable(&mut self) -> usize {
        // The next read returns the error.
        self.connection.process_new_packets().map_or(0, |state| state.plaintext_bytes_to_read())
    }

    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.connection.reader().read(bytes)
    }

    fn write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.check_listener()?;
        self.connection.writer().write_vectored(slices)
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
    use rcgen::{
        BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer,
        KeyIdMethod, KeyPair as Key, RevokedCertParams, date_time_ymd,
    };
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    /// An authority whose members allow the common name `member`.
    struct Authority {
        folder: tempfile::TempDir,
        issuer: Issuer<'static, Key>,
    }

    impl Authority {
        fn new() -> Authority {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let key = Key::generate().expect("there is randomness");
            let pem = params.self_signed(&key).expect("it is whole").pem();
            let authority = Authority { folder, issuer: Issuer::new(params, key) };
            authority.write("ca", &pem);
            authority.revoke(99);
            authority
        }

        fn write(&self, name: &str, text: &str) -> PathBuf {
            let [part, path] = ["part", name].map(|name| self.folder.path().join(name));
            std::fs::write(&part, text).expect("a file can be written");
            std::fs::rename(part, &path).expect("a file can be moved");
            path
        }

        fn issue(&self, serial: u64, name: &str, purposes: &[ExtendedKeyUsagePurpose]) -> KeyPair {
            let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("a host");
            params.distinguished_name.push(DnType::CommonName, name);
            params.serial_number = Some(serial.into());
            params.extended_key_usages = purposes.to_vec();
            let key = Key::generate().expect("there is randomness");
            let pem = params.signed_by(&key, &self.issuer).expect("it is whole").pem();
            KeyPair {
                certificate: self.write(&format!("{serial}.pem"), &pem),
                key: self.write(&format!("{serial}.key"), &key.serialize_pem()),
            }
        }

        fn revoke(&self, serial: u64) {
            let list = CertificateRevocationListParams {
                this_update: date_time_ymd(2026, 1, 1),
                next_update: date_time_ymd(2027, 1, 1),
                crl_number: serial.into(),
                issuing_distribution_point: None,
                revoked_certs: vec![RevokedCertParams {
                    serial_number: serial.into(),
                    revocation_time: date_time_ymd(2026, 1, 1),
                    reason_code: None,
                    invalidity_date: None,
                }],
                key_identifier_method: KeyIdMethod::Sha256,
            };
            let list = list.signed_by(&self.issuer).expect("it is whole");
            self.write("crl", &list.pem().expect("it is whole"));
        }

        /// A member without a revocation list and without allowed names.
        fn lenient(&self, own: KeyPair) -> PeerSecurity {
            PeerSecurity::mutual(own, &self.folder.path().join("ca")).expect("the files are good")
        }

        fn member(&self) -> PeerSecurity {
            let own = self.issue(1, "member", &[]);
            let acceptor = Acceptor::open(AcceptorSettings {
                own: own.clone(),
                trusted: Some(self.folder.path().join("ca")),
                admits_anonymous: false,
                passwords: crate::Passwords::default(),
                revoked: Some(self.folder.path().join("crl")),
                common_names: vec!["member".to_owned()],
                host_names: Vec::new(),
                check_origin: true,
                protocol: Protocol::default(),
                alpn_protocols: Vec::new(),
            });
            let handshakes = Handshakes::start(acceptor.expect("the files are good"), 4);
            let acceptor = Some(Arc::new(handshakes.expect("there is a thread")));
            PeerSecurity { acceptor, ..self.lenient(own) }
        }
    }

    /// The dialer's socket stays open as long as the first value.
    async fn connect(
        dialer: &PeerSecurity,
        listener: &PeerSecurity,
    ) -> (io::Result<(Box<dyn Secured>, std::net::TcpStream)>, io::Result<Box<dyn Duplex>>) {
        let port = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = port.local_addr().expect("it is bound");
        let mut socket = std::net::TcpStream::connect(address).expect("the port is open");
        socket.set_nonblocking(true).expect("it is a socket");
        let (stream, remote) = port.accept().await.expect("the dialer has connected");
        let dial = async move {
            let mut secured = dialer.dial("127.0.0.1")?;
            while secured.is_handshaking() || secured.wants_write() {
                let step = match secured.wants_write() {
                    true => secured.write_secured(&mut socket),
                    false => secured.read_secured(&mut socket),
                };
                match step {
                    Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                    Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                    _ => tokio::task::yield_now().await,
                }
            }
            Ok((secured, socket))
        };
        tokio::join!(dial, listener.accept(stream, remote))
    }

    async fn dial_error(dialer: &PeerSecurity, listener: PeerSecurity) -> String {
        connect(dialer, &listener).await.0.err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[tokio::test]
    async fn a_dialer_rejects_a_revoked_listener_and_a_name_that_is_not_allowed() {
        let authority = Authority::new();
        let member = authority.member();
        let listener = |serial, name| authority.lenient(authority.issue(serial, name, &[]));
        assert_eq!(dial_error(&member, listener(2, "member")).await, "");
        let error = dial_error(&member, listener(99, "member")).await;
        assert!(error.contains("Revoked"), "{error}");
        let error = dial_error(&member, listener(3, "ann")).await;
        assert!(error.contains("common name ann is not allowed"), "{error}");
    }

    #[tokio::test]
    async fn a_separate_server_certificate_may_have_any_name_but_must_not_be_revoked() {
        let authority = Authority::new();
        let listener =
            |serial, purposes| authority.lenient(authority.issue(serial, "server", purposes));
        let mut member = authority.member();
        assert_eq!(dial_error(&member, listener(2, &[ServerAuth])).await, "");
        assert_ne!(dial_error(&member, listener(3, &[ServerAuth, ClientAuth])).await, "");
        member.has_one_certificate = false;
        assert_eq!(dial_error(&member, listener(4, &[ServerAuth, ClientAuth])).await, "");
        let error = dial_error(&member, listener(99, &[ServerAuth])).await;
        assert!(error.contains("Revoked"), "{error}");
    }

    #[tokio::test]
    async fn the_error_of_a_listener_names_the_rejected_common_name() {
        let authority = Authority::new();
        let client = authority.lenient(authority.issue(2, "ann", &[]));
        let (_dialled, accepted) = connect(&client, &authority.member()).await;
        let error = accepted.err().expect("the name is not allowed").to_string();
        assert!(error.contains("common name ann is not allowed; allowed: member"), "{error}");
    }

    #[tokio::test]
    async fn a_revocation_ends_open_connections_in_both_directions() {
        let authority = Authority::new();
        let member = authority.member();
        let peer = authority.lenient(authority.issue(2, "member", &[]));
        let (outgoing, _at_peer) = connect(&member, &peer).await;
        let (_from_peer, incoming) = connect(&peer, &member).await;
        let (mut outgoing, _socket) = outgoing.expect("the peer is trusted");
        let mut incoming = incoming.expect("the peer is trusted");
        let entry = [IoSlice::new(b"entry")];
        outgoing.write(&entry).expect("the peer is trusted");

        authority.revoke(2);
        let hang_guard = std::time::Duration::from_secs(120);
        for _ in 0..2 {
            let read = tokio::time::timeout(hang_guard, incoming.read_u8()).await;
            let error = read.expect("the read ends").expect_err("the peer has sent nothing");
            assert_eq!(error.to_string(), "certificate revoked");
            let error = outgoing.write(&entry).expect_err("the peer is revoked").to_string();
            assert!(error.contains("Revoked"), "{error}");
        }
    }
}
