//! What rustls asks of the certificates of clients and servers: their chains, names and signatures.

use std::collections::HashSet;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};

use crate::certificate::{Certificate, serial};
use crate::forms::short_wildcards;
use crate::relaxed::{Place, Relaxed};
use crate::trust_anchors::{Purpose, TrustAnchors, parse};

/// The methods that the traits for both sides have alike. They check that the other side has the
/// key of its certificate.
macro_rules! verify_handshakes {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let Relaxed { copy, .. } = &Relaxed::new(certificate, Place::Leaf);
            verify_tls12_signature(message, copy, signed, &self.trusted.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let Relaxed { copy, .. } = &Relaxed::new(certificate, Place::Leaf);
            verify_tls13_signature(message, copy, signed, &self.trusted.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.trusted.algorithms.supported_schemes()
        }
    };
}

/// The serial numbers of revoked certificates.
pub(crate) type Revoked = Arc<HashSet<Vec<u8>>>;

/// Verifies client certificates: first their authority, then revocation and names.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) trusted: TrustAnchors,
    /// The trusted authorities, by which a client chooses its certificate.
    pub(crate) subjects: Vec<DistinguishedName>,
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
            let is_for = |name: &String| {
                ServerName::try_from(name.as_str())
                    .is_ok_and(|name| check_name(presented, &name).is_ok())
            };
            if !host_names.iter().any(is_for) {
                let allowed = host_names.join(", ");
                return refuse(format!("not for an allowed host name; allowed: {allowed}"));
            }
        }
        Ok(())
    }
}

/// Fails unless a certificate is for this host. webpki knows only wildcards before two labels or
/// more, because nobody may own `*.com`. A private authority may well issue `*.etcd`, as for the
/// pods of a StatefulSet, and Go accepts that.
fn check_name(presented: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    if let ServerName::DnsName(name) = name
        && let Some((_, domain)) = name.as_ref().trim_end_matches('.').split_once('.')
        && let Some(parsed) = parse(presented)
        && short_wildcards(&parsed).any(|own| own.eq_ignore_ascii_case(domain))
    {
        return Ok(());
    }
    let Relaxed { copy, .. } = &Relaxed::new(presented, Place::Leaf);
    rustls::client::verify_server_name(&ParsedCertificate::try_from(copy)?, name)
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
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.trusted.verify(end_entity, intermediates, now, Purpose::Client)?;
        check_unrevoked(&self.revoked, std::iter::once(end_entity).chain(intermediates))?;
        self.names.check(end_entity)?;
        Ok(ClientCertVerified::assertion())
    }

    verify_handshakes!();
}

/// Verifies server certificates: their authority, and then their name.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    pub(crate) trusted: TrustAnchors,
    /// Whether the certificate must be for the dialled host.
    pub(crate) checks_host: bool,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.trusted.verify(end_entity, intermediates, now, Purpose::Server)?;
        if self.checks_host {
            check_name(end_entity, server_name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_handshakes!();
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
