//! What a member tells `jangada doctor` and `jangada setup` about itself.

mod findings;

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::overview::Report;
pub use findings::{Finding, findings};

/// The path at which a member serves its [`Health`].
pub const HEALTH_PATH: &str = "/jangada/health";

/// A member's state and settings. Unknown fields are ignored, so that versions may differ.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// The member's name.
    pub name: String,
    pub(crate) report: Report,
    pub(crate) can_serve: bool,
    pub(crate) holds_version: bool,
    /// The names of the members, as this one knows them.
    pub(crate) voters: Vec<String>,
    pub(crate) learners: Vec<String>,
    pub(crate) alarms: Vec<String>,
    /// The mean duration of a sync of the log since the start.
    pub(crate) sync_mean_ms: f64,
    /// Whether authentication is enabled.
    pub has_authentication: bool,
    /// Whether the history has ever been compacted.
    pub was_compacted: bool,
    pub(crate) protections: Protections,
    /// The free space of the data directory's file system.
    pub(crate) free_bytes: Option<u64>,
    /// What the files of certificates hold now, by the flag that names the file.
    pub certificates: BTreeMap<String, Vec<CertificateSummary>>,
}

/// What a member's flags protect it with.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a setting of its own")]
pub struct Protections {
    /// Whether all client ports that other machines can reach use TLS.
    pub has_client_tls: bool,
    /// Whether peers must show a certificate.
    pub has_peer_certificates: bool,
    /// Whether the member compacts automatically.
    pub compacts: bool,
    /// Whether its backups are encrypted.
    pub encrypts_backups: bool,
    /// Whether a job outside the server saves snapshots, as the flags tell.
    pub has_external_backups: bool,
}

/// One certificate of a file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CertificateSummary {
    /// Its serial number in hexadecimal.
    pub serial: String,
    /// Seconds until it expires, by the member's clock; negative after that.
    pub left_s: i64,
}

/// What a server knows of itself from its flags.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Installation {
    /// What protects it.
    pub protections: Protections,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Its files of certificates, by the flags that name them.
    pub certificates: BTreeMap<String, PathBuf>,
}

impl Health {
    /// Adds what the server's flags and files tell. This reads the disk.
    #[must_use]
    pub fn with_installation(self, installation: &Installation) -> Health {
        let now_s = (crate::timestamp::unix_ms() / 1000).cast_signed();
        let summary = |expiry: jangada_tls::Expiry| CertificateSummary {
            serial: expiry.serial,
            left_s: expiry.not_after - now_s,
        };
        let of_file = |(flag, path): (&String, &PathBuf)| {
            let found = jangada_tls::expiries(path).unwrap_or_default();
            (flag.clone(), found.into_iter().map(summary).collect())
        };
        let disk = rustix::fs::statvfs(&installation.data_dir).ok();
        Health {
            protections: installation.protections,
            free_bytes: disk.map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)),
            certificates: installation.certificates.iter().map(of_file).collect(),
            ..self
        }
    }
}
