//! PEM files: certificates, keys and revocation lists.

use std::path::{Path, PathBuf};

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use crate::error::TlsError;

/// A certificate chain and its private key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyPair {
    /// PEM file with the certificates, beginning with the own one.
    pub certificate: PathBuf,
    /// PEM file with the private key.
    pub key: PathBuf,
}

impl KeyPair {
    pub(crate) fn read(
        &self,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
        let chain = certificates(&self.certificate)?;
        let bytes = read(&self.key)?;
        let key = PrivateKeyDer::from_pem_slice(&bytes)
            .map_err(|error| TlsError::content(&self.key, "a private key in PEM", error))?;
        Ok((chain, key))
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = PathBuf> {
        [self.certificate.clone(), self.key.clone()].into_iter()
    }

    /// The error for a certificate and a key that rustls does not accept together.
    pub(crate) fn refused(&self, error: &rustls::Error) -> TlsError {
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

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| TlsError::File { path: path.to_owned(), error })
}

/// Returns at least one certificate.
pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    const EXPECTED: &str = "certificates in PEM";
    let bytes = read(path)?;
    let found: Vec<_> = CertificateDer::pem_slice_iter(&bytes)
        .collect::<Result<_, _>>()
        .map_err(|error| TlsError::content(path, EXPECTED, error))?;
    match found.is_empty() {
        true => Err(TlsError::content(path, EXPECTED, "there is none")),
        false => Ok(found),
    }
}

pub(crate) fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    // Distributions may ship certificates that rustls cannot use. They are skipped.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// The serial numbers in a certificate revocation list, in PEM or DER. As in etcd, neither the
/// list's signature nor its age is checked, because the file is local.
pub(crate) fn revoked(path: &Path) -> Result<Vec<Vec<u8>>, TlsError> {
    let bytes = read(path)?;
    let mut lists: Vec<_> = CertificateRevocationListDer::pem_slice_iter(&bytes)
        .collect::<Result<_, _>>()
        .unwrap_or_default();
    if lists.is_empty() {
        lists.push(CertificateRevocationListDer::from(bytes));
    }
    let mut serials = Vec::new();
    for list in lists {
        let (_, list) = x509_parser::parse_x509_crl(&list).map_err(|error| {
            TlsError::content(path, "a list of revoked certificates in PEM or DER", error)
        })?;
        serials.extend(list.iter_revoked_certificates().map(|entry| entry.raw_serial().to_vec()));
    }
    Ok(serials)
}
