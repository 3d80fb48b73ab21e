//! Java's key stores: JKS and PKCS #12 (RFC 7292). A file's first bytes tell its format.
//! PKCS #12 needs the feature `pkcs12`.
//!
//! JKS is read here, because no maintained library does. It is a list of entries, followed by a
//! SHA-1 over the password and all that precedes. Only the private keys in it are encrypted.

use std::path::Path;

use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use x509_parser::der_parser::der::parse_der;

use crate::error::TlsError;

const JKS_MAGIC: [u8; 4] = [0xfe, 0xed, 0xfe, 0xed];

/// What JKS hashes between the password and the file.
const JKS_SALT: &[u8] = b"Mighty Aphrodite";

const SHA1_BYTES: usize = 20;

/// The passwords of key stores. Files in PEM need none.
#[derive(Clone, Default)]
pub struct Passwords {
    /// That of the store with the own certificate, and of the key in it.
    pub own: String,
    /// That of the store with the trusted certificates.
    pub trusted: String,
}

impl std::fmt::Debug for Passwords {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Passwords").finish_non_exhaustive()
    }
}

/// The content of a key store.
#[derive(Default)]
pub(crate) struct KeyStore {
    /// The first private key, with its certificate chain.
    pub(crate) own: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    /// The certificates that Java trusts: those without a key, and the first of each chain.
    pub(crate) trusted: Vec<CertificateDer<'static>>,
}

impl KeyStore {
    /// Decodes the `bytes` of the file `path`; `None` if they are no key store.
    pub(crate) fn decode(
        path: &Path,
        bytes: &[u8],
        password: &str,
    ) -> Result<Option<KeyStore>, TlsError> {
        let decoded = match bytes {
            _ if bytes.starts_with(&JKS_MAGIC) => jks(bytes, password),
            // A sequence of ASN.1 with a long or an indefinite length. No text begins like this.
            [0x30, 0x80..=0x84, ..] => pkcs12(bytes, password),
            _ => return Ok(None),
        };
        let unreadable =
            |problem| TlsError::content(path, "a key store with this password", problem);
        decoded.map(Some).map_err(unreadable)
    }

    fn add_key(&mut self, chain: Vec<CertificateDer<'static>>, key: Option<Vec<u8>>) {
        self.trusted.extend(chain.first().cloned());
        if let Some(key) = key.filter(|_| self.own.is_none()) {
            self.own = Some((chain, PrivatePkcs8KeyDer::from(key).into()));
        }
    }
}

#[cfg(not(feature = "pkcs12"))]
fn pkcs12(_bytes: &[u8], _password: &str) -> Result<KeyStore, String> {
    Err("PKCS #12 needs the feature `pkcs12` of jangada-tls; convert the file to PEM".to_owned())
}

#[cfg(feature = "pkcs12")]
fn pkcs12(bytes: &[u8], password: &str) -> Result<KeyStore, String> {
    use p12_keystore::{KeyStoreEntry, Pkcs12ImportPolicy};

    let decoded = p12_keystore::KeyStore::from_pkcs12(bytes, password, Pkcs12ImportPolicy::Strict);
    let decoded = decoded.map_err(|error| error.to_string())?;
    let certificate = |certificate: &p12_keystore::Certificate| {
        CertificateDer::from(certificate.as_der().to_vec())
    };
    let mut store = KeyStore::default();
    for (_, entry) in decoded.entries() {
        match entry {
            KeyStoreEntry::PrivateKeyChain(key_chain) => {
                let chain = key_chain.certs().iter().map(certificate).collect();
                store.add_key(chain, Some(key_chain.key().as_der().to_vec()));
            }
            KeyStoreEntry::Certificate(trusted) => store.trusted.push(certificate(trusted)),
            KeyStoreEntry::Secret(_) => {}
        }
    }
    Ok(store)
}

/// As in Java, a store can be read without a password, except for its keys.
fn jks(bytes: &[u8], password: &str) -> Result<KeyStore, String> {
    let password: Vec<u8> = password.encode_utf16().flat_map(u16::to_be_bytes).collect();
    let (content, checksum) = bytes.split_last_chunk::<SHA1_BYTES>().ok_or("it is truncated")?;
    if !password.is_empty() && sha1(&[&password, JKS_SALT, content]) != *checksum {
        return Err("the password is wrong, or the file is damaged".to_owned());
    }
    Entries(content).decode(&password).ok_or_else(|| "its entries are malformed".to_owned())
}

/// The part of a JKS file that has not been read yet.
struct Entries<'a>(&'a [u8]);

impl<'a> Entries<'a> {
    fn decode(mut self, password: &[u8]) -> Option<KeyStore> {
        const PRIVATE_KEY: usize = 1;
        let mut store = KeyStore::default();
        let (_magic, _version @ 2) = (self.number(4)?, self.number(4)?) else { return None };
        for _ in 0..self.number(4)? {
            let (kind, _alias, _date) = (self.number(4)?, self.field(2)?, self.0.split_off(..8)?);
            if kind == PRIVATE_KEY {
                let key = decrypt(self.field(4)?, password);
                let chain = (0..self.number(4)?).map(|_| self.certificate());
                store.add_key(chain.collect::<Option<_>>()?, key);
            } else {
                store.trusted.push(self.certificate()?);
            }
        }
        Some(store)
    }

    fn certificate(&mut self) -> Option<CertificateDer<'static>> {
        let _type = self.field(2)?;
        Some(self.field(4)?.to_vec().into())
    }

    /// Bytes, after a length that is `width` bytes wide.
    fn field(&mut self, width: usize) -> Option<&'a [u8]> {
        let length = self.number(width)?;
        self.0.split_off(..length)
    }

    fn number(&mut self, width: usize) -> Option<usize> {
        Some(self.0.split_off(..width)?.iter().fold(0, |high, low| high << 8 | usize::from(*low)))
    }
}

/// Recovers a key from its `EncryptedPrivateKeyInfo`: a salt, the key XORed with a chain of hashes
/// that starts from the salt, and a hash of the key. `None` if the key has another password.
fn decrypt(info: &[u8], password: &[u8]) -> Option<Vec<u8>> {
    let (_, info) = parse_der(info).ok()?;
    let protected = info.as_sequence().ok()?.get(1)?.as_slice().ok()?;
    let (salt, rest) = protected.split_first_chunk::<SHA1_BYTES>()?;
    let (encrypted, checksum) = rest.split_last_chunk::<SHA1_BYTES>()?;
    let pads = std::iter::successors(Some(*salt), |pad| Some(sha1(&[password, pad]))).skip(1);
    let key: Vec<u8> = encrypted.iter().zip(pads.flatten()).map(|(byte, pad)| byte ^ pad).collect();
    (sha1(&[password, &key]) == *checksum).then_some(key)
}

fn sha1(parts: &[&[u8]]) -> [u8; SHA1_BYTES] {
    let mut context = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().try_into().expect("SHA-1 has 20 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Certificate;

    /// Made with `keytool`: one key for `CN=server,O=Example`, with the password `secret`.
    const STORES: &[&[u8]] = &[
        include_bytes!("../testdata/keys.jks"),
        #[cfg(feature = "pkcs12")]
        include_bytes!("../testdata/keys.p12"),
    ];

    fn decode(bytes: &[u8], password: &str) -> Result<Option<KeyStore>, TlsError> {
        KeyStore::decode(Path::new("store"), bytes, password)
    }

    #[test]
    fn a_store_of_keytool_gives_a_key_and_its_certificate() {
        for &bytes in STORES {
            let store = decode(bytes, "secret").expect("it is whole").expect("it is a store");
            let (chain, _key) = store.own.expect("it has a key");
            assert_eq!(store.trusted, chain);
            let subject = Certificate::read(&chain[0]).expect("it is a certificate").subject;
            assert_eq!(subject, "CN=server,O=Example");
        }
    }

    #[test]
    fn a_wrong_password_or_a_truncated_store_is_an_error() {
        for &bytes in STORES {
            assert!(decode(bytes, "wrong").is_err());
            assert!(decode(&bytes[..bytes.len() / 2], "secret").is_err());
        }
        assert!(decode(b"-----BEGIN CERTIFICATE-----", "").expect("it is text").is_none());
    }
}
