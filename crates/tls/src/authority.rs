//! A cluster's own certificate authorities (CAs), as files in one directory.
//!
//! There are two, because a peer can change all data: a client's certificate must not open the peer
//! port. Keys are ECDSA P-384, the default of rcgen.
//!
//! Invariants:
//! 1. A key is never replaced, and only its owner can read it.
//! 2. A renewal is one rename, so a running member never reads a certificate without its key.
//! 3. No certificate outlives its CA.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair as Key, KeyUsagePurpose,
};
use rustls::pki_types::ServerName;

use crate::error::TlsError;
use crate::files::{self, KeyPair};
use crate::protocol::Protocol;

/// Certificates start in the past, so that a host with a slow clock accepts them at once.
const BACKDATE: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The longest common name (RFC 5280, `ub-common-name`).
const NAME_BYTES_MAX: usize = 64;
/// Hosts that are added to every server certificate, because backups and health checks connect
/// from the member's own host.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// The file stem of the CA for the client port.
const CLIENT_CA: &str = "ca";
/// The file stem of the CA for the peer port.
const PEER_CA: &str = "peer-ca";

/// The directory of a cluster's CAs, and the terms on which they issue certificates.
#[derive(Clone, Debug)]
pub struct Authorities {
    /// Holds the CAs and all that they issue.
    pub directory: PathBuf,
    /// The validity of new certificates.
    pub days: u16,
    /// Whether to replace existing certificates, instead of creating new ones.
    pub renew: bool,
}

/// A new certificate.
#[derive(Clone, Debug)]
pub struct Issued {
    /// Where the certificate and its key are.
    pub files: KeyPair,
    /// The day on which it expires, as `YYYY-MM-DD` in UTC.
    pub expires: String,
}

/// A certificate that is not written yet. A request signs all before it writes any.
struct Signed {
    issued: Issued,
    certificate: String,
    key: Key,
}

impl Authorities {
    /// Creates the CA of the client port and that of the peer port.
    ///
    /// # Errors
    /// They exist already, or the directory cannot be written.
    pub fn create(&self) -> Result<Vec<Issued>, TlsError> {
        let sign = |ca| self.sign(ca, ca_params(ca), None);
        self.write([sign(CLIENT_CA)?, sign(PEER_CA)?])
    }

    /// Issues a member's certificates for the client port and for the peer port.
    ///
    /// # Errors
    /// The name or a host is invalid, a certificate exists already, or a CA cannot be used.
    pub fn member(&self, name: &str, hosts: &[String]) -> Result<Vec<Issued>, TlsError> {
        let mut with_loopback = hosts.to_vec();
        with_loopback.extend(LOOPBACK.map(String::from).into_iter().filter(|h| !hosts.contains(h)));
        let mut server = leaf_params(name, &with_loopback)?;
        // With `ClientAuth`, the member's name would count as a user's.
        server.extended_key_usages = vec![ServerAuth];
        let mut peer = leaf_params(name, hosts)?;
        peer.extended_key_usages = vec![ServerAuth, ClientAuth];
        self.write([
            self.sign(&format!("{name}-server"), server, Some(CLIENT_CA))?,
            self.sign(&format!("{name}-peer"), peer, Some(PEER_CA))?,
        ])
    }

    /// Issues a client certificate that identifies a user.
    ///
    /// # Errors
    /// The name is invalid, the certificate exists already, or the CA cannot be used.
    pub fn client(&self, user: &str) -> Result<Vec<Issued>, TlsError> {
        let mut params = leaf_params(user, &[])?;
        params.extended_key_usages = vec![ClientAuth];
        self.write([self.sign(&format!("{user}-client"), params, Some(CLIENT_CA))?])
    }

    fn files(&self, stem: &str) -> KeyPair {
        KeyPair {
            certificate: self.directory.join(format!("{stem}.pem")),
            key: self.directory.join(format!("{stem}-key.pem")),
        }
    }

    /// Signs the certificate for the files `stem`, without writing it. A renewal keeps the existing
    /// key. Without a `ca`, the certificate signs itself.
    fn sign(
        &self,
        stem: &str,
        mut params: CertificateParams,
        ca: Option<&str>,
    ) -> Result<Signed, TlsError> {
        let files = self.files(stem);
        if files.certificate.exists() && !self.renew {
            return Err(TlsError::Refused(format!(
                "{} exists; pass --renew to replace it, or choose another --dir",
                files.certificate.display()
            )));
        }
        if self.renew && !files.certificate.exists() && !files.key.exists() {
            return Err(TlsError::Refused(format!(
                "{} does not exist; check the name and --dir, or omit --renew to create it",
                files.certificate.display()
            )));
        }
        // A renewal without the key fails: a CA with a new key would disown its certificates.
        let key = match files.certificate.exists() || files.key.exists() {
            true => read_key(&files.key)?,
            false => Key::generate().map_err(unsigned)?,
        };
        // rcgen derives its default from the key, which a renewal keeps.
        let mut serial = vec![0; 16];
        let random = Protocol::default().provider().secure_random;
        random.fill(&mut serial).map_err(|_| unsigned("the system has no random numbers"))?;
        params.serial_number = Some(serial.into());
        let now = SystemTime::now();
        params.not_before = (now - BACKDATE).into();
        params.not_after = (now + u32::from(self.days) * DAY).into();
        let certificate = match ca {
            None => params.self_signed(&key),
            Some(ca) => {
                let (issuer, not_after) = self.open(ca)?;
                params.not_after = params.not_after.min(not_after.into());
                params.signed_by(&key, &issuer)
            }
        };
        let issued = Issued { files, expires: params.not_after.date().to_string() };
        Ok(Signed { issued, certificate: certificate.map_err(unsigned)?.pem(), key })
    }

    /// Reads a CA, and the time at which it expires.
    fn open(&self, ca: &str) -> Result<(Issuer<'static, Key>, SystemTime), TlsError> {
        let KeyPair { certificate: path, key } = self.files(ca);
        if !path.exists() {
            return Err(TlsError::Refused(format!(
                "{} does not exist; run 'jangada cert ca' first, or name its --dir",
                path.display()
            )));
        }
        let unusable = |problem: &str| TlsError::content(&path, "a usable CA", problem);
        let (chain, key) = (files::certificates(&path)?, read_key(&key)?);
        let (_, parsed) = x509_parser::parse_x509_certificate(&chain[0])
            .map_err(|error| unusable(&error.to_string()))?;
        if parsed.subject().to_string() != format!("CN={}", ca_name(ca)) {
            return Err(unusable("another tool created it; issue certificates with that tool"));
        }
        if *parsed.public_key().subject_public_key.data != *key.public_key_raw() {
            return Err(unusable("its key file belongs to another CA; restore the right one"));
        }
        if !parsed.validity().is_valid() {
            return Err(unusable("it is not valid now; run 'jangada cert ca --renew'"));
        }
        Ok((Issuer::new(ca_params(ca), key), parsed.validity().not_after.to_datetime().into()))
    }

    /// Writes the certificates, each after its key. An existing key file is left alone (invariant
    /// 1).
    fn write(&self, all: impl IntoIterator<Item = Signed>) -> Result<Vec<Issued>, TlsError> {
        let write = |Signed { issued, certificate, key }| {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
            if !issued.files.key.exists() {
                write_file(&issued.files.key, &key.serialize_pem(), 0o600)?;
            }
            write_file(&issued.files.certificate, &certificate, 0o644)?;
            Ok(issued)
        };
        let written: io::Result<_> = all.into_iter().map(write).collect();
        written.map_err(|error| TlsError::File { path: self.directory.clone(), error })
    }
}

fn ca_name(ca: &str) -> String {
    format!("jangada-{ca}")
}

fn ca_params(ca: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, ca_name(ca));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// The parameters of a member's or a user's certificate. Fails if the name or a host is invalid.
fn leaf_params(name: &str, hosts: &[String]) -> Result<CertificateParams, TlsError> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains('/') {
        return Err(TlsError::Setting(format!(
            "{name:?} cannot name a certificate; use 1 to {NAME_BYTES_MAX} bytes without '/'"
        )));
    }
    let is_host =
        |host: &str| ServerName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_ok();
    if let Some(host) = hosts.iter().find(|host| !is_host(host)) {
        return Err(TlsError::Setting(format!(
            "{host:?} is not a host; write a DNS name or an IP address, without scheme and port"
        )));
    }
    let mut params = CertificateParams::new(hosts).map_err(unsigned)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // OpenSSL's strict mode, the default of Python 3.13, requires it.
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn read_key(path: &Path) -> Result<Key, TlsError> {
    // The parser's error may quote the file (crate invariant 3).
    Key::from_pem(&String::from_utf8_lossy(&files::read(path)?))
        .map_err(|_| TlsError::content(path, "a private key in PKCS #8", "restore the file"))
}

/// Replaces a file by one rename, so that no reader sees a part of it (invariant 2).
fn write_file(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let part = path.with_extension("part");
    // An interrupted run may have left it. If it stays, the next line fails.
    let _ = fs::remove_file(&part);
    let mut file = File::options().write(true).create_new(true).mode(mode).open(&part)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(part, path)
}

fn unsigned(error: impl std::fmt::Display) -> TlsError {
    TlsError::Refused(format!("cannot create the certificate: {error}"))
}
