//! The server side of TLS.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::NoServerSessionStorage;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::certificate::{Certificate, serial};
use crate::error::TlsError;
use crate::files::{self, KeyPair};
use crate::key_store::Passwords;
use crate::protocol::Protocol;
use crate::reload::Reload;
use crate::san_check::check_san;
use crate::trust_anchors::TrustAnchors;
use crate::verify::{AllowedNames, ClientVerifier, Revoked};

/// Linux passes on packets of up to 64 KiB. With rustls's default of 64 KiB, the headers cause a
/// second, tiny packet for each write.
const WRITE_BYTES_MAX: usize = 65_000;

/// Settings of an [`Acceptor`].
#[derive(Clone, Debug)]
pub struct AcceptorSettings {
    /// The server certificate and its key.
    pub own: KeyPair,
    /// The trusted certificate authorities. Without them, clients need no certificate.
    pub trusted: Option<PathBuf>,
    /// Whether a client may also come without a certificate, although there are authorities.
    pub admits_anonymous: bool,
    /// The passwords, if `own` or `trusted` is a key store.
    pub passwords: Passwords,
    /// The certificate revocation list.
    pub revoked: Option<PathBuf>,
    /// The allowed common names of client certificates; empty for any.
    pub common_names: Vec<String>,
    /// The allowed host names in client certificates; empty for any.
    pub host_names: Vec<String>,
    /// Whether a client's address must match its certificate ([`check_san`]).
    pub check_origin: bool,
    /// Protocol versions and cipher suites.
    pub protocol: Protocol,
    /// The supported application protocols (ALPN); empty for any.
    pub alpn_protocols: Vec<Vec<u8>>,
}

impl AcceptorSettings {
    fn names(&self) -> AllowedNames {
        AllowedNames {
            common_names: self.common_names.clone(),
            host_names: self.host_names.clone(),
        }
    }
}

/// Accepts TLS connections.
#[derive(Debug)]
pub struct Acceptor {
    files: Reload<Files>,
    pub(crate) check_origin: bool,
    pub(crate) names: AllowedNames,
}

/// What an acceptor has built from its files, and replaces as a whole when they change.
struct Files {
    config: Arc<ServerConfig>,
    revoked: Revoked,
}

impl Acceptor {
    /// Creates an acceptor, and reads its files.
    ///
    /// # Errors
    /// A file cannot be read or used.
    pub fn open(settings: AcceptorSettings) -> Result<Acceptor, TlsError> {
        let mut paths: Vec<PathBuf> = settings.own.paths().collect();
        paths.extend(settings.trusted.iter().chain(&settings.revoked).cloned());
        let own = settings.passwords.own.is_empty().then(|| settings.own.certificate.clone());
        let (check_origin, names) = (settings.check_origin, settings.names());
        let files = move || {
            let revoked = settings.revoked.as_deref().map(files::revoked).transpose()?;
            let revoked = Arc::new(revoked.unwrap_or_default().into_iter().collect());
            let config = Arc::new(config(&settings, &revoked)?);
            Ok(Files { config, revoked })
        };
        Ok(Acceptor { files: Reload::new(paths, files)?.presenting(own), check_origin, names })
    }

    pub(crate) fn revoked(&self) -> Revoked {
        self.files.current().map(|files| Arc::clone(&files.revoked)).unwrap_or_default()
    }

    /// Performs the handshake. Returns the stream and the client's certificate, if it has presented
    /// one.
    ///
    /// # Errors
    /// The handshake fails, or the client is rejected.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        remote: IpAddr,
    ) -> io::Result<(TlsStream<S>, Option<Certificate>)> {
        let files = self.files.current().map_err(io::Error::other)?;
        let mut stream = TlsAcceptor::from(Arc::clone(&files.config)).accept(stream).await?;
        stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES_MAX));
        let Some(chain @ [presented, ..]) = stream.get_ref().1.peer_certificates() else {
            return Ok((stream, None));
        };
        let mut certificate = Certificate::read(presented).map_err(io::Error::other)?;
        certificate.serials = chain.iter().filter_map(serial).collect();
        if self.check_origin {
            check_san(&certificate, remote).await.map_err(io::Error::other)?;
        }
        Ok((stream, Some(certificate)))
    }
}

/// Reads the certificate, the key and the trusted CAs into a rustls configuration.
fn config(settings: &AcceptorSettings, revoked: &Revoked) -> Result<ServerConfig, TlsError> {
    let provider = settings.protocol.provider();
    let own = settings.own.load(&settings.passwords.own, &provider)?;
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(settings.protocol.versions())
        .map_err(|error| TlsError::Refused(error.to_string()))?;
    let builder = match &settings.trusted {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let trusted = TrustAnchors::read(path, &settings.passwords.trusted, &provider)?;
            builder.with_client_cert_verifier(Arc::new(ClientVerifier {
                subjects: trusted.subjects(),
                trusted,
                revoked: Arc::clone(revoked),
                names: settings.names(),
                admits_anonymous: settings.admits_anonymous,
            }))
        }
    };
    let mut config = builder.with_cert_resolver(own);
    config.alpn_protocols = settings.alpn_protocols.clone();
    // A resumed session would skip verification against the current files (crate invariant 2).
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}
