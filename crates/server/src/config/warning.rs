//! Warnings about settings that have no effect, or a surprising one.

use std::fmt;
use std::path::PathBuf;

use super::source::Source;
use super::value::size_text;

/// A warning to log at startup.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Warning {
    /// An ignored setting.
    NoEffect {
        /// The setting.
        name: &'static str,
        /// Where it was set.
        source: Source,
        /// Why it has no effect.
        why: &'static str,
    },
    /// A setting that the configuration file replaces.
    ReplacedByFile {
        /// The setting.
        name: &'static str,
        /// Where it was set.
        source: Source,
        /// The configuration file.
        path: PathBuf,
    },
    /// An unknown `ETCD_*` variable.
    UnknownVariable {
        /// The variable.
        variable: String,
        /// The most similar known variable.
        nearest: Option<String>,
    },
    /// An `http` URL although TLS files are configured.
    TlsIgnored {
        /// The setting with the URL.
        name: &'static str,
        /// The URL.
        url: String,
        /// The setting with the TLS files.
        files: &'static str,
    },
    /// Self-signed certificates are enabled although TLS files are configured.
    AutoTlsIgnored {
        /// The setting.
        name: &'static str,
        /// The setting with the TLS files.
        files: &'static str,
    },
    /// Settings demand certificates on a port without a certificate file.
    CertificatesUnchecked {
        /// The settings.
        names: Vec<&'static str>,
        /// The missing setting with the TLS files.
        files: &'static str,
    },
    /// Configured cipher suites that are not used.
    WeakCipherSuites(Vec<String>),
    /// Plain-text addresses that other hosts can reach.
    PlainText {
        /// The URLs.
        addresses: Vec<String>,
    },
    /// The quota exceeds etcd's recommended maximum.
    LargeQuota {
        /// The quota.
        bytes: u64,
        /// The recommended maximum, in bytes.
        suggested: u64,
    },
    /// The request size exceeds etcd's recommended maximum.
    LargeRequests {
        /// The request size.
        bytes: usize,
        /// The recommended maximum, in bytes.
        suggested: usize,
    },
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Warning::NoEffect { name, source, why } => {
                write!(f, "{} has no effect: {why}", source.label(name))
            }
            Warning::ReplacedByFile { name, source, path } => write!(
                f,
                "{} is ignored: the configuration file {} replaces flags and environment",
                source.label(name),
                path.display()
            ),
            Warning::UnknownVariable { variable, nearest } => {
                write!(f, "unrecognized environment variable {variable} is ignored")?;
                match nearest {
                    Some(nearest) => write!(f, "; did you mean {nearest}?"),
                    None => Ok(()),
                }
            }
            Warning::TlsIgnored { name, url, files } => write!(
                f,
                "the scheme of {url} in --{name} is http while --{files} is set: it carries plain \
                 text all the same, and needs no certificate; write https:// to secure it"
            ),
            Warning::AutoTlsIgnored { name, files } => {
                write!(f, "--{name} is ignored since --{files} is set")
            }
            Warning::CertificatesUnchecked { names, files } => write!(
                f,
                "NO CERTIFICATE CHECK: the port accepts connections without a certificate in spite \
                 of --{}; to check certificates, set --{files} and its key, and use https://",
                names.join(", --")
            ),
            Warning::WeakCipherSuites(names) => write!(
                f,
                "weak cipher suites are not used; remove them from --cipher-suites: {}",
                names.join(", ")
            ),
            Warning::PlainText { addresses } => write!(
                f,
                "PLAIN TEXT: {} can be reached from other machines, and an eavesdropper can read \
                 all keys, values and passwords; secure it with https:// and --cert-file, --key-file \
                 (--peer-cert-file, --peer-key-file), or see that only trusted machines reach it",
                addresses.join(", ")
            ),
            Warning::LargeQuota { bytes, suggested } => write!(
                f,
                "--quota-backend-bytes={} exceeds the recommended maximum of {}",
                size_text(*bytes),
                size_text(*suggested)
            ),
            Warning::LargeRequests { bytes, suggested } => write!(
                f,
                "--max-request-bytes={} exceeds the recommended maximum of {}",
                size_text(*bytes as u64),
                size_text(*suggested as u64)
            ),
        }
    }
}
