//! The client side of TLS.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::error::TlsError;
use crate::files::KeyPair;
use crate::key_store::Passwords;
use crate::protocol::Protocol;
use crate::reload::Reload;
use crate::trust_anchors::TrustAnchors;
use crate::verify::{AnyServerVerifier, ServerVerifier};

/// Which server certificates to trust.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Trust {
    /// Those signed by the authorities in this file.
    File(PathBuf),
    /// As [`Trust::File`], whatever host they are for.
    FileForAnyHost(PathBuf),
    /// Those signed by the authorities that the operating system trusts.
    System,
    /// Any certificate: this protects from eavesdropping, but not from a man in the middle.
    Any,
}

/// Settings of a [`Dialer`].
#[derive(Clone, Debug)]
pub struct DialerSettings {
    /// The client certificate and its key.
    pub own: Option<KeyPair>,
    /// Which server certificates to trust.
    pub trust: Trust,
    /// The passwords, if `own` or `trust` names a key store.
    pub passwords: Passwords,
    /// The name that server certificates must be for, instead of the dialled host.
    pub server_name: Option<String>,
    /// Protocol versions and cipher suites.
    pub protocol: Protocol,
    /// The requested application protocols (ALPN).
    pub alpn_protocols: Vec<Vec<u8>>,
}

/// Opens TLS connections.
#[derive(Debug)]
pub struct Dialer {
    config: Reload<ClientConfig>,
    server_name: Option<String>,
}

impl Dialer {
    /// Creates a dialer, and reads its files.
    ///
    /// # Errors
    /// A file cannot be read or used.
    pub fn open(settings: DialerSettings) -> Result<Dialer, TlsError> {
        let mut paths: Vec<PathBuf> = settings.own.iter().flat_map(KeyPair::paths).collect();
        if let Trust::File(path) | Trust::FileForAnyHost(path) = &settings.trust {
            paths.push(path.clone());
        }
        let server_name = settings.server_name.clone();
        let own = settings.own.as_ref().map(|own| own.certificate.clone());
        let own = own.filter(|_| settings.passwords.own.is_empty());
        let config = Reload::new(paths, move || config(&settings))?.presenting(own);
        Ok(Dialer { config, server_name })
    }

    /// The initial state of a connection to `host`.
    ///
    /// # Errors
    /// The host is neither a name nor an IP address, or the files cannot be used.
    pub fn begin(&self, host: &str) -> io::Result<ClientConnection> {
        let config = self.config.current().map_err(io::Error::other)?;
        ClientConnection::new(config, self.name(host)?).map_err(io::Error::other)
    }

    /// Performs the handshake with `host` over a stream.
    ///
    /// # Errors
    /// The handshake fails, or the server's certificate is not trusted.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        stream: S,
    ) -> io::Result<TlsStream<S>> {
        let config = self.config.current().map_err(io::Error::other)?;
        TlsConnector::from(config).connect(self.name(host)?, stream).await
    }

    fn name(&self, host: &str) -> io::Result<ServerName<'static>> {
        let name = self.server_name.as_deref().unwrap_or(host);
        ServerName::try_from(name.to_owned()).map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("{name:?} is no host name"))
        })
    }
}

/// Reads the trusted CAs and any client certificate into a rustls configuration.
fn config(settings: &DialerSettings) -> Result<ClientConfig, TlsError> {
    let provider = settings.protocol.provider();
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(settings.protocol.versions())
        .map_err(|error| TlsError::Refused(error.to_string()))?;
    let checks_host = !matches!(settings.trust, Trust::FileForAnyHost(_));
    let verifier: Arc<dyn ServerCertVerifier> = match &settings.trust {
        Trust::File(path) | Trust::FileForAnyHost(path) => {
            let trusted = TrustAnchors::read(path, &settings.passwords.trusted, &provider)?;
            Arc::new(ServerVerifier { trusted, checks_host })
        }
        Trust::System => {
            Arc::new(ServerVerifier { trusted: TrustAnchors::of_system(&provider), checks_host })
        }
        Trust::Any => Arc::new(AnyServerVerifier(provider)),
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match &settings.own {
        None => builder.with_no_client_auth(),
        Some(own) => {
            let own = own.load(&settings.passwords.own, &settings.protocol.provider())?;
            builder.with_client_cert_resolver(own)
        }
    };
    config.alpn_protocols = settings.alpn_protocols.clone();
    // A resumed session would skip verification against the current files (crate invariant 2).
    config.resumption = Resumption::disabled();
    Ok(config)
}
