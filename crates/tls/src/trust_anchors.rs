//! Trust anchors, and the verification of a chain against them.
//!
//! webpki verifies the chain. As in Go, a certificate also counts if the trusted file contains that
//! certificate itself, and the usage "any" allows each side of a connection.

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::{CertificateError, DistinguishedName, Error, OtherError, RootCertStore};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage};
use x509_parser::certificate::X509Certificate;
use x509_parser::time::ASN1Time;

use crate::error::TlsError;
use crate::files;
use crate::forms::{RefusedForm, has_short_key};
use crate::relaxed::{OverOriginals, Place, Relaxed};

/// `anyExtendedKeyUsage` in DER: 2.5.29.37.0.
const ANY_USAGE: KeyPurposeId<'static> = KeyPurposeId::new(&[0x55, 0x1d, 0x25, 0x00]);

/// The most presented certificates that are considered. webpki builds no longer chain, and each one
/// costs a parse.
const CHAIN_MAX: usize = 32;

/// The trusted certificates, both as roots for webpki and in their encoded form.
#[derive(Debug)]
pub(crate) struct TrustAnchors {
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
}

/// The side of a connection for which a certificate must be valid (extended key usage).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    Client,
    Server,
}

/// Why a chain is not trusted.
#[derive(Debug)]
pub(crate) enum Refusal {
    Form(RefusedForm),
    Other(Error),
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        match refusal {
            Refusal::Form(form) => Error::Other(OtherError(Arc::new(form))),
            Refusal::Other(error) => error,
        }
    }
}

impl TrustAnchors {
    pub(crate) fn read(
        path: &Path,
        password: &str,
        provider: &CryptoProvider,
    ) -> Result<TrustAnchors, TlsError> {
        let mut anchors = TrustAnchors::none(provider);
        anchors.certificates = files::trusted(path, password)?;
        for certificate in &anchors.certificates {
            let added = anchors.roots.add(certificate.clone());
            added.map_err(|error| TlsError::content(path, "certificates of authorities", error))?;
        }
        Ok(anchors)
    }

    /// The authorities that the operating system trusts.
    pub(crate) fn of_system(provider: &CryptoProvider) -> TrustAnchors {
        let mut anchors = TrustAnchors::none(provider);
        // Distributions may ship certificates that rustls cannot use. They are skipped.
        anchors.roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        anchors
    }

    pub(crate) fn none(provider: &CryptoProvider) -> TrustAnchors {
        let algorithms = provider.signature_verification_algorithms;
        TrustAnchors { roots: RootCertStore::empty(), certificates: Vec::new(), algorithms }
    }

    pub(crate) fn subjects(&self) -> Vec<DistinguishedName> {
        self.roots.subjects()
    }

    /// Verifies everything about a presented chain but its names and its revocation.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        purpose: Purpose,
    ) -> Result<(), Refusal> {
        if parse(leaf).is_some_and(|leaf| has_short_key(&leaf)) {
            return Err(Refusal::Form(RefusedForm::ShortRsaKey));
        }

        let intermediates = &intermediates[..intermediates.len().min(CHAIN_MAX)];
        let mut chain = vec![Relaxed::new(leaf, Place::Leaf)];
        chain.extend(intermediates.iter().map(|issuer| Relaxed::new(issuer, Place::Issuer)));
        let refuse = |error| self.explain(error, leaf, intermediates);
        let end_entity = EndEntityCert::try_from(&chain[0].copy).map_err(refuse)?;
        if self.trusts_directly(leaf, now, purpose).map_err(Refusal::Other)? {
            return Ok(());
        }

        let over_originals = |algorithm| OverOriginals { algorithm, chain: &chain };
        let algorithms = Vec::from_iter(self.algorithms.all.iter().copied().map(over_originals));
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
            algorithms.iter().map(|algorithm| algorithm as _).collect();
        let issuers = Vec::from_iter(chain[1..].iter().map(|issuer| issuer.copy.clone()));
        end_entity
            .verify_for_usage(&algorithms, &self.roots.roots, &issuers, now, purpose, None, None)
            .map(drop)
            .map_err(refuse)
    }

    /// Names the form of the chain if that is the cause of webpki's `error`.
    fn explain(
        &self,
        error: webpki::Error,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Refusal {
        let chain =
            Vec::from_iter(parse(leaf).into_iter().chain(intermediates.iter().filter_map(parse)));
        let mut authorities = Vec::from_iter(self.certificates.iter().filter_map(parse));
        authorities.retain(|trusted| chain.iter().any(|own| own.issuer() == trusted.subject()));
        match RefusedForm::behind(&error, &chain, &authorities) {
            Some(form) => Refusal::Form(form),
            None => Refusal::Other(as_in_rustls(error).into()),
        }
    }

    /// Whether the file contains the certificate itself. It then needs no authority's signature,
    /// but must be valid now and for this purpose.
    fn trusts_directly(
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

impl ExtendedKeyUsageValidator for Purpose {
    fn validate(&self, usages: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let required = match self {
            Purpose::Client => KeyUsage::client_auth(),
            Purpose::Server => KeyUsage::server_auth(),
        };
        let usages: Vec<_> = usages.collect::<Result<_, _>>()?;
        let present = Vec::from_iter(usages.iter().map(KeyPurposeId::to_decoded_oid));
        let is_named = present.iter().any(|usage| required.oid_values().eq(usage.iter().copied()));
        if usages.is_empty() || usages.contains(&ANY_USAGE) || is_named {
            return Ok(());
        }
        let context = webpki::RequiredEkuNotFoundContext { required, present };
        Err(webpki::Error::RequiredEkuNotFoundContext(context))
    }
}

pub(crate) fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    x509_parser::parse_x509_certificate(der).ok().map(|(_, parsed)| parsed)
}

/// The error for which rustls sends the fitting alert.
fn as_in_rustls(error: webpki::Error) -> CertificateError {
    use webpki::Error as E;
    match error {
        E::BadDer | E::BadDerTime | E::TrailingData(_) => CertificateError::BadEncoding,
        E::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        E::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        E::InvalidCertValidity => CertificateError::Expired,
        E::UnknownIssuer => CertificateError::UnknownIssuer,
        E::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        E::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair, date_time_ymd,
    };

    use rustls::client::danger::ServerCertVerifier;
    use rustls::pki_types::ServerName;

    use super::*;
    use crate::verify::ServerVerifier;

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
        let trusted = TrustAnchors::read(&path, "", &provider).expect("it holds certificates");
        let servers = ServerVerifier { trusted, checks_host: true };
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
