//! Files of certificates, keys and revocation lists: PEM, or Java's key stores.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, InconsistentKeys};
use x509_parser::asn1_rs::{Any, FromDer};

use crate::certificate::Certificate;
use crate::error::TlsError;
use crate::forms::{RefusedForm, has_short_key};
use crate::key_store::{KeyStore, Passwords};
use crate::pem::Pem;
use crate::protocol::Protocol;
use crate::trust_anchors::{Purpose, Refusal, TrustAnchors};

/// The labels of PEM's blocks.
const CERTIFICATES: &[&str] = &["CERTIFICATE"];
const PRIVATE_KEYS: &[&str] = &["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"];
const REVOCATION_LISTS: &[&str] = &["X509 CRL"];

/// The blocks that OpenSSL writes beside a key. They hold nothing that TLS needs here.
const PARAMETERS: &[&str] = &["EC PARAMETERS", "DH PARAMETERS"];

/// A certificate chain and its private key. Both paths may instead name one key store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyPair {
    /// PEM file with the certificates, beginning with the own one.
    pub certificate: PathBuf,
    /// PEM file with the private key.
    pub key: PathBuf,
}

impl KeyPair {
    /// Reads the common name of the own certificate, which is empty if there is none.
    ///
    /// # Errors
    /// A file cannot be read, is malformed or needs a password.
    pub fn common_name(&self) -> Result<String, TlsError> {
        let (chain, _) = self.read("")?;
        let own =
            chain.first().ok_or_else(|| self.refused(&CertificateError::BadEncoding.into()))?;
        Ok(Certificate::read(own).map_err(TlsError::Refused)?.common_name)
    }

    /// Checks that other members would not refuse the certificate for its form, such as a short
    /// key. Its issuer, its dates and its names are theirs to judge. `trusted` may have its
    /// authority, whose form then counts too.
    ///
    /// # Errors
    /// The form and its remedy, or why a file cannot be used.
    pub fn check_form(
        &self,
        trusted: Option<&Path>,
        passwords: &Passwords,
    ) -> Result<(), TlsError> {
        let (chain, _) = self.read(&passwords.own)?;
        let owner = self.certificate.display().to_string();
        check_form(&owner, &chain, trusted.map(|path| (path, &*passwords.trusted)))
    }

    /// Reads the files, and checks that the key is the certificate's. The check of rustls itself
    /// would refuse a certificate of version 1, which the other side may well accept.
    pub(crate) fn load(
        &self,
        password: &str,
        provider: &CryptoProvider,
    ) -> Result<Arc<SingleCertAndKey>, TlsError> {
        let (chain, key) = self.read(password)?;
        let own = chain.first().and_then(|own| x509_parser::parse_x509_certificate(own).ok());
        let Some((_, own)) = own else {
            return Err(self.refused(&CertificateError::BadEncoding.into()));
        };
        if has_short_key(&own) {
            let (file, form) = (self.certificate.display(), RefusedForm::ShortRsaKey);
            return Err(TlsError::Refused(format!("{file}: {form}")));
        }
        let completed = with_public_key(&key, &own.public_key().subject_public_key.data);
        let load = |key| provider.key_provider.load_private_key(key);
        let key = load(key).or_else(|error| completed.and_then(|key| load(key).ok()).ok_or(error));
        let key = key.map_err(|error| self.refused(&error))?;
        if key.public_key().is_some_and(|public| *public != *own.public_key().raw) {
            return Err(self.refused(&InconsistentKeys::KeyMismatch.into()));
        }
        Ok(Arc::new(CertifiedKey::new(chain, key).into()))
    }

    fn read(
        &self,
        password: &str,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
        let chain = trusted(&self.certificate, password)?;
        let bytes = read(&self.key)?;
        if let Some(store) = KeyStore::decode(&self.key, &bytes, password)? {
            let problem = "none has the password of the store";
            return store.own.ok_or_else(|| TlsError::content(&self.key, "a private key", problem));
        }

        let unusable = |problem| TlsError::content(&self.key, "a private key in PEM", problem);
        let pem = Pem::split(&self.key, &bytes)?;
        if pem.has_encrypted_key() {
            return Err(unusable("the key has a passphrase; 'openssl pkey' writes it without"));
        }
        pem.warn_of_others(&[PRIVATE_KEYS, CERTIFICATES, PARAMETERS]);
        let mut keys = pem.decode(PRIVATE_KEYS)?.into_iter();
        let key = keys.next().ok_or_else(|| unusable("there is none"))?;
        if keys.next().is_some() {
            tracing::warn!(file = %self.key.display(), "only the first private key is used");
        }
        Ok((chain, key))
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = PathBuf> {
        [self.certificate.clone(), self.key.clone()].into_iter()
    }

    /// The error for a certificate and a key that rustls does not accept together.
    fn refused(&self, error: &rustls::Error) -> TlsError {
        let remedy = match error {
            rustls::Error::General(_) if !cfg!(feature = "aws-lc") => {
                "; keys on the curve P-521 and RSA keys above 4096 bits need a release, or a build \
                 with --features aws-lc"
            }
            _ => "",
        };
        TlsError::Refused(format!(
            "the certificate in {} and the key in {} cannot be used together: {error}{remedy}",
            self.certificate.display(),
            self.key.display()
        ))
    }
}

/// An elliptic-curve key together with its public point (RFC 5915); `None` for other keys. Java
/// leaves the point out, and `ring` needs it. `ring` checks that the two belong together.
fn with_public_key(key: &PrivateKeyDer<'_>, point: &[u8]) -> Option<PrivateKeyDer<'static>> {
    fn octets_at(sequence: &[u8], place: usize) -> Option<&[u8]> {
        let mut fields = Any::from_der(sequence).ok()?.1.data;
        for _ in 0..place {
            fields = Any::from_der(fields).ok()?.0;
        }
        <&[u8]>::from_der(fields).ok().map(|(_, octets)| octets)
    }
    let encode = |tag: u8, content: &[u8]| {
        let length = u8::try_from(content.len()).ok()?;
        let header: &[u8] = if length < 0x80 { &[tag, length] } else { &[tag, 0x81, length] };
        Some([header, content].concat())
    };
    let PrivateKeyDer::Pkcs8(key) = key else { return None };
    let scalar = octets_at(octets_at(key.secret_pkcs8_der(), 2)?, 1)?;
    let point = encode(0x03, &[&[0], point].concat())?;
    let fields = [encode(0x02, &[1])?, encode(0x04, scalar)?, encode(0xa1, &point)?];
    Some(PrivateKeyDer::Sec1(encode(0x30, &fields.concat())?.into()))
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| TlsError::File { path: path.to_owned(), error })
}

/// Fails if a member would refuse `chain` for its form. `owner` says whose chain it is, and
/// `trusted` is a file of authorities with its password.
///
/// # Errors
/// The form and its remedy, or why the file cannot be used.
pub fn check_form(
    owner: &str,
    chain: &[CertificateDer<'_>],
    trusted: Option<(&Path, &str)>,
) -> Result<(), TlsError> {
    let Some((leaf, intermediates)) = chain.split_first() else { return Ok(()) };
    let provider = Protocol::default().provider();
    let anchors = match trusted {
        Some((path, password)) => TrustAnchors::read(path, password, &provider)?,
        None => TrustAnchors::none(&provider),
    };

    // The check of the usage comes early, and could hide the form. One of the two passes it.
    for purpose in [Purpose::Server, Purpose::Client] {
        if let Err(Refusal::Form(form)) =
            anchors.verify(leaf, intermediates, UnixTime::now(), purpose)
        {
            return Err(TlsError::Refused(format!("members would refuse {owner}: {form}")));
        }
    }
    Ok(())
}

/// The certificates of a file that needs no password; at least one.
///
/// # Errors
/// The file cannot be read, is damaged, or has no certificate.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    Ok(read_certificates(path, "")?.0)
}

/// All certificates of a PEM file, or the trusted ones of a key store; at least one. Unlike
/// [`certificates`], which monitors call again and again, this warns of other blocks.
pub(crate) fn trusted(
    path: &Path,
    password: &str,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let (found, pem) = read_certificates(path, password)?;
    if let Some(pem) = pem {
        pem.warn_of_others(&[CERTIFICATES, PRIVATE_KEYS, PARAMETERS]);
    }
    Ok(found)
}

fn read_certificates<'a>(
    path: &'a Path,
    password: &str,
) -> Result<(Vec<CertificateDer<'static>>, Option<Pem<'a>>), TlsError> {
    let bytes = read(path)?;
    let (found, pem) = match KeyStore::decode(path, &bytes, password)? {
        Some(store) => (store.trusted, None),
        None => {
            let pem = Pem::split(path, &bytes)?;
            (pem.decode(CERTIFICATES)?, Some(pem))
        }
    };
    if found.is_empty() {
        return Err(TlsError::content(path, "certificates in PEM", "there is none"));
    }
    Ok((found, pem))
}

/// The serial numbers in certificate revocation lists, in PEM or DER. As in etcd, neither a list's
/// signature nor its age is checked, because the file is local.
pub(crate) fn revoked(path: &Path) -> Result<Vec<Vec<u8>>, TlsError> {
    let unusable = |problem: &dyn std::fmt::Display| {
        TlsError::content(path, "lists of revoked certificates in PEM or DER", problem)
    };
    let bytes = read(path)?;
    let pem = Pem::split(path, &bytes)?;
    pem.warn_of_others(&[REVOCATION_LISTS, CERTIFICATES]);
    let lists: Vec<CertificateRevocationListDer> = pem.decode(REVOCATION_LISTS)?;
    let der =
        if pem.is_empty() { bytes } else { lists.iter().flat_map(|list| list.to_vec()).collect() };
    if der.is_empty() {
        return Err(unusable(&"there is none"));
    }

    let mut serials = Vec::new();
    let mut rest = &der[..];
    while !rest.trim_ascii().is_empty() {
        let list;
        (rest, list) = x509_parser::parse_x509_crl(rest).map_err(|error| unusable(&error))?;
        serials.extend(list.iter_revoked_certificates().map(|entry| entry.raw_serial().to_vec()));
    }
    Ok(serials)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(store: &str) {
        let store = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(store);
        let own = KeyPair { certificate: store.clone(), key: store };
        own.load("secret", &crate::Protocol::default().provider()).expect("the key fits");
    }

    /// `openssl x509 -req` of OpenSSL 3.0 makes such certificates, and so do kazoo's tests.
    #[test]
    #[cfg(feature = "pkcs12")]
    fn an_own_certificate_may_have_version_1() {
        load("version-1.p12");
    }

    /// `keytool -keyalg EC` of Java 17 has made these.
    #[test]
    fn an_elliptic_curve_key_needs_no_public_point() {
        load("keys.jks");
        #[cfg(feature = "pkcs12")]
        load("keys.p12");
    }

    #[test]
    fn the_key_of_another_certificate_is_refused() {
        let folder = tempfile::tempdir().expect("a folder is made");
        let own = KeyPair { certificate: folder.path().join("c"), key: folder.path().join("k") };
        let [one, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed([]).expect("whole"));
        std::fs::write(&own.certificate, one.cert.pem()).expect("it can be written");
        std::fs::write(&own.key, other.signing_key.serialize_pem()).expect("it can be written");
        let error = own.load("", &crate::Protocol::default().provider()).expect_err("no pair");
        assert!(error.to_string().contains("cannot be used together"), "{error}");
    }
}
