//! TLS on the port for clients. This module has all code that needs the feature `tls`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use jangada::ConfigError;
use jangada_listen::Security;
use jangada_tls::{
    Acceptor, AcceptorSettings, Dialer, DialerSettings, Handshakes, KeyPair, Passwords,
    PeerSecurity, Protocol, TlsError, Trust,
};
use tokio::net::TcpStream;

use crate::client::Client;
use crate::error::HostStartError;
use crate::host::{HostTls, ShardHostBuilder};
use crate::machine::Shard;
use crate::net::dial::Socket;
use crate::net::{Connector, Network};
use crate::role::AccessRole;
use crate::runtime::blocking;

/// A client's certificate, and the authorities that it trusts. The files are read again when they
/// change. Needs the feature `tls`.
#[derive(Clone, Debug)]
pub struct ClientTls {
    dialer: Arc<Dialer>,
    own: KeyPair,
    trusted: PathBuf,
}

impl ClientTls {
    /// Presents `own` to the hosts, and accepts those whose certificate is for the dialled name and
    /// is signed by an authority in the PEM file `trusted`.
    ///
    /// # Errors
    /// If a file cannot be read or used.
    pub async fn open(own: KeyPair, trusted: impl AsRef<Path>) -> Result<ClientTls, TlsError> {
        let path = trusted.as_ref().to_owned();
        let trusted = path.clone();
        let reading = blocking(move || ClientTls::read(own, trusted));
        reading.await.map_err(|error| TlsError::File { path, error })?
    }

    /// As [`ClientTls::open`], but blocks.
    pub(crate) fn read(own: KeyPair, trusted: PathBuf) -> Result<ClientTls, TlsError> {
        let dialer = Dialer::open(DialerSettings {
            own: Some(own.clone()),
            trust: Trust::File(trusted.clone()),
            passwords: Passwords::default(),
            server_name: None,
            protocol: Protocol::default(),
            alpn_protocols: Vec::new(),
        })?;
        Ok(ClientTls { dialer: Arc::new(dialer), own, trusted })
    }

    pub(crate) fn connector(&self) -> Arc<dyn Connector> {
        self.dialer.clone()
    }
}

impl<S: Shard> Client<S> {
    /// As [`Client::new`], for hosts with TLS. Needs the feature `tls`.
    pub fn with_tls(
        addresses: impl IntoIterator<Item = impl Into<String>>,
        tls: ClientTls,
    ) -> Client<S> {
        Client::on(Arc::new(Network::new(Some(tls.connector()), None)), addresses)
    }
}

impl ShardHostBuilder {
    /// Serves clients with the certificate `server`, and admits only those with a certificate from
    /// the authorities of `client`. The host is itself that client when it calls another host, so
    /// that certificate must have the role [`AccessRole::Host`]. Needs the feature `tls`.
    ///
    /// [`ConfigBuilder::tls`](jangada::ConfigBuilder::tls) secures the connections between peers.
    pub fn tls(mut self, server: KeyPair, client: ClientTls) -> ShardHostBuilder {
        self.tls = Some(Box::new(HostCertificates { server, client }));
        self
    }
}

/// What a host presents to its clients, and what it presents as a client of the other hosts.
#[derive(Debug)]
struct HostCertificates {
    server: KeyPair,
    client: ClientTls,
}

impl HostTls for HostCertificates {
    fn security(&self) -> Result<Security, HostStartError> {
        // With a lower role, the other hosts would refuse this host's surveys and whatever it
        // forwards.
        let name = self.client.own.common_name()?;
        if AccessRole::of(Some(&name)) != AccessRole::Host {
            return Err(HostStartError::Config(ConfigError::invalid(format!(
                "the host's client certificate {} has the common name {name:?}; use one whose name \
                 begins with {:?}",
                self.client.own.certificate.display(),
                AccessRole::Host.prefix()
            ))));
        }

        // Every client needs a certificate, but any name is admitted, because the name only decides
        // the role.
        let acceptor = Acceptor::open(AcceptorSettings {
            own: self.server.clone(),
            trusted: Some(self.client.trusted.clone()),
            admits_anonymous: false,
            passwords: Passwords::default(),
            revoked: None,
            common_names: Vec::new(),
            host_names: Vec::new(),
            check_origin: false,
            protocol: Protocol::default(),
            alpn_protocols: Vec::new(),
        })?;
        Ok(Security::Tls(Arc::new(Handshakes::start(acceptor, PeerSecurity::HANDSHAKES_MAX)?)))
    }

    fn connector(&self) -> Arc<dyn Connector> {
        self.client.connector()
    }
}

impl Connector for Dialer {
    fn connect<'a>(
        &'a self,
        host: &'a str,
        stream: TcpStream,
    ) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let secured: Box<dyn Socket> = Box::new(Dialer::connect(self, host, stream).await?);
            Ok(secured)
        })
    }
}
