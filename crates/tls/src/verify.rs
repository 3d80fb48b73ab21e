//! Certificate verification: of clients, and of servers when any certificate is accepted.

use std::collections::HashSet;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};

use crate::certificate::{Certificate, serial};
use crate::trust_anchors::{Purpose, TrustAnchors};

/// The serial numbers of revoked certificates.
pub(crate) type Revoked = Arc<HashSet<Vec<u8>>>;

/// Verifies client certificates: first their authority, then revocation and names.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) trusted: TrustAnchors,
    pub(crate) by_authority: Arc<dyn ClientCertVerifier>,
    pub(crate) revoked: Revoked,
    pub(crate) names: AllowedNames,
    pub(crate) admits_anonymous: bool,
}

/// The names that a certificate may have. An empty list allows any name.
#[derive(Clone, Debug)]
pub(crate) struct AllowedNames {
    pub(crate) common_names: Vec<String>,
    pub(crate) host_names: Vec<String>,
}

impl AllowedNames {
    /// Logs nothing, since a stranger can repeat a handshake with a copy of any certificate. The
    /// listeners log the error at a limited rate.
    pub(crate) fn check(&self, presented: &CertificateDer<'_>) -> Result<(), Error> {
        let AllowedNames { common_names, host_names } = self;
        let refuse = |description: String| {
            let error: Box<dyn std::error::Error + Send + Sync> = description.into();
            Err(CertificateError::Other(OtherError(error.into())).into())
        };
        if !common_names.is_empty() {
            let name = Certificate::read(presented).map_err(Error::General)?.common_name;
            if !common_names.contains(&name) {
                let allowed = common_names.join(", ");
                return refuse(format!("common name {name} is not allowed; allowed: {allowed}"));
            }
        }
        if !host_names.is_empty() {
            let parsed = ParsedCertificate::try_from(presented)?;
            let is_for = |name: &String| {
                ServerName::try_from(name.as_str())
                    .is_ok_and(|name| rustls::client::verify_server_name(&parsed, &name).is_ok())
            };
            if !host_names.iter().any(is_for) {
                let allowed = host_names.join(", ");
                return refuse(format!("not for an allowed host name; allowed: {allowed}"));
            }
        }
        Ok(())
    }
}

/// Fails if a certificate of the chain is revoked. Unless the list is empty, a certificate that
/// cannot be parsed counts as revoked.
pub(crate) fn check_unrevoked<'a>(
    revoked: &Revoked,
    chain: impl IntoIterator<Item = &'a CertificateDer<'a>>,
) -> Result<(), Error> {
    let is_revoked = |presented| serial(presented).is_none_or(|serial| revoked.contains(&serial));
    match !revoked.is_empty() && chain.into_iter().any(is_revoked) {
        true => Err(CertificateError::Revoked.into()),
        false => Ok(()),
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.admits_anonymous
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.by_authority.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = if self.trusted.trusts_directly(end_entity, now, Purpose::Client)? {
            ClientCertVerified::assertion()
        } else {
            self.by_authority.verify_client_cert(end_entity, intermediates, now)?
        };
        check_unrevoked(&self.revoked, std::iter::once(end_entity).chain(intermediates))?;
        self.names.check(end_entity)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.by_authority.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.by_authority.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.by_authority.supported_verify_schemes()
    }
}

/// Accepts any server, as etcd does for certificates that members create themselves. This protects
/// from eavesdropping, but not from a man in the middle.
///
/// The handshake's signature is not verified either. Anybody can make a certificate, so it would
/// prove nothing, and verifying it would refuse old certificates and rare kinds of key.
#[derive(Debug)]
pub(crate) struct AnyServerVerifier(pub(crate) Arc<CryptoProvider>);

impl ServerCertVerifier for AnyServerVerifier {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = self.0.signature_verification_algorithms.supported_schemes();
        let rare = [SignatureScheme::ECDSA_NISTP521_SHA512, SignatureScheme::ED448];
        schemes.retain(|scheme| !rare.contains(scheme));
        schemes.extend(rare);
        schemes
    }
}
