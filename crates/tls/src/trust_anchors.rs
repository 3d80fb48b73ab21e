//! Trust anchors: the authorities and self-signed certificates in a file.
//!
//! `openssl req -x509` marks its certificate as an authority's, which RFC 5280 does not allow for a
//! connection. Like Go and etcd, this module accepts it if the trusted file contains the
//! certificate itself.

use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::time::ASN1Time;

use crate::error::TlsError;
use crate::files;

/// The certificates of a trusted file, both as roots for rustls and in their encoded form.
#[derive(Debug)]
pub(crate) struct TrustAnchors {
    pub(crate) roots: Arc<RootCertStore>,
    certificates: Vec<CertificateDer<'static>>,
}

/// The side of a connection for which a certificate must be valid (extended key usage).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    Client,
    Server,
}

impl TrustAnchors {
    pub(crate) fn read(path: &Path, password: &str) -> Result<TrustAnchors, TlsError> {
        let certificates = files::trusted(path, password)?;
        let mut roots = RootCertStore::empty();
        for certificate in &certificates {
            roots
                .add(certificate.clone())
                .map_err(|error| TlsError::content(path, "certificates of authorities", error))?;
        }
        Ok(TrustAnchors { roots: Arc::new(roots), certificates })
    }

    /// Whether the file contains the certificate itself. It then needs no authority's signature,
    /// but must be valid now and for this purpose.
    pub(crate) fn trusts_directly(
        &self,
        presented: &CertificateDer<'_>,
        now: UnixTime,
        purpose: Purpose,
    ) -> Result<bool, Error> {
        if !self.certificates.contains(presented) {
            return Ok(false);
        }
        let unreadable = || Error::InvalidCertificate(CertificateError::BadEncoding);
        let (_, parsed) =
            x509_parser::parse_x509_certificate(presented).map_err(|_| unreadable())?;
        let now = i64::try_from(now.as_secs()).ok();
        let now = now.and_then(|now| ASN1Time::from_timestamp(now).ok()).ok_or_else(unreadable)?;
        let validity = parsed.validity();
        if now < validity.not_before {
            return Err(Error::InvalidCertificate(CertificateError::NotValidYet));
        }
        if validity.not_after < now {
            return Err(Error::InvalidCertificate(CertificateError::Expired));
        }
        let usage = parsed.extended_key_usage().map_err(|_| unreadable())?;
        let is_for = usage.is_none_or(|usage| {
            let named = match purpose {
                Purpose::Client => usage.value.client_auth,
                Purpose::Server => usage.value.server_auth,
            };
            usage.value.any || named
        });
        if is_for {
            Ok(true)
        } else {
            Err(Error::InvalidCertificate(CertificateError::InvalidPurpose))
        }
    }
}

/// Verifies server certificates: one in the trusted file itself, or one signed by a CA in it.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    trusted: TrustAnchors,
    by_authority: Arc<WebPkiServerVerifier>,
    /// Whether the certificate must be for the dialled host.
    pub(crate) checks_host: bool,
}

impl ServerVerifier {
    pub(crate) fn read(
        path: &Path,
        password: &str,
        provider: Arc<CryptoProvider>,
    ) -> Result<ServerVerifier, TlsError> {
        let trusted = TrustAnchors::read(path, password)?;
        let roots = Arc::clone(&trusted.roots);
        let by_authority = WebPkiServerVerifier::builder_with_provider(roots, provider)
            .build()
            .map_err(|error| TlsError::content(path, "certificates of authorities", error))?;
        Ok(ServerVerifier { trusted, by_authority, checks_host: true })
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        use CertificateError::{NotValidForName, NotValidForNameContext};
        let ServerVerifier { trusted, by_authority, checks_host } = self;
        let verified = if trusted.trusts_directly(end_entity, now, Purpose::Server)? {
            let parsed = ParsedCertificate::try_from(end_entity)?;
            rustls::client::verify_server_name(&parsed, server_name)
        } else {
            by_authority
                .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
                .map(drop)
        };
        match verified {
            // The name is checked last, so all else was in order.
            Err(Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }))
                if !checks_host => {}
            verified => verified?,
        }
        Ok(ServerCertVerified::assertion())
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair, date_time_ymd,
    };

    use super::*;

    /// A certificate like those of `openssl req -x509`, with these purposes, valid in 2026.
    fn certificate(purposes: &[ExtendedKeyUsagePurpose]) -> rcgen::Certificate {
        let mut params = CertificateParams::new(["db".to_owned()]).expect("it is a name");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.extended_key_usages = purposes.to_vec();
        (params.not_before, params.not_after) =
            (date_time_ymd(2026, 1, 1), date_time_ymd(2027, 1, 1));
        params.self_signed(&KeyPair::generate().expect("there is randomness")).expect("it is whole")
    }

    /// In seconds since the Unix epoch.
    const YEAR_2026: u64 = 1_767_225_600;

    fn at(seconds: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    }

    #[test]
    fn a_certificate_in_the_trusted_file_is_accepted_as_it_is() {
        let (own, other) = (certificate(&[]), certificate(&[]));
        let for_clients = certificate(&[ExtendedKeyUsagePurpose::ClientAuth]);
        let folder = tempfile::tempdir().expect("a folder is made");
        let path = folder.path().join("trusted.pem");
        std::fs::write(&path, own.pem() + &for_clients.pem()).expect("it can be written");
        let provider = crate::Protocol::default().provider();
        let servers = ServerVerifier::read(&path, "", provider).expect("it holds certificates");
        let name = |name: &'static str| ServerName::try_from(name).expect("it is a name");
        let judge = |presented: &rcgen::Certificate, host, seconds| {
            servers
                .verify_server_cert(presented.der(), &[], &name(host), &[], at(seconds))
                .map(|_| ())
        };
        let refused = |error| Err(Error::InvalidCertificate(error));
        assert_eq!(judge(&own, "db", YEAR_2026 + 1), Ok(()));
        assert!(judge(&own, "elsewhere", YEAR_2026 + 1).is_err());
        assert!(judge(&other, "db", YEAR_2026 + 1).is_err());
        assert_eq!(judge(&own, "db", YEAR_2026 - 1), refused(CertificateError::NotValidYet));
        let late = YEAR_2026 + 366 * 24 * 60 * 60;
        assert_eq!(judge(&own, "db", late), refused(CertificateError::Expired));
        let purpose = refused(CertificateError::InvalidPurpose);
        assert_eq!(judge(&for_clients, "db", YEAR_2026 + 1), purpose);
        let now = at(YEAR_2026 + 1);
        assert_eq!(
            servers.trusted.trusts_directly(for_clients.der(), now, Purpose::Client),
            Ok(true)
        );
    }
}
