//! The flags of the audit log.

use jangada_ops::audit::{AuditSettings, Output, Prefixes, WhenFull};

use super::error::ConfigError;
use super::settings::Settings;

/// The settings of the audit log; `None` if there is to be none.
pub(super) fn from_settings(settings: &Settings) -> Result<Option<AuditSettings>, ConfigError> {
    let list = |name| settings.list(name).iter().map(|prefix| prefix.as_bytes().to_vec()).collect();
    let prefixes = Prefixes {
        included: list("audit-log-prefixes"),
        excluded: list("audit-log-exclude-prefixes"),
    };
    let refuses = settings.text("audit-log-when-full") == "refuse";
    let when_full = if refuses { WhenFull::Refuse } else { WhenFull::Drop };
    let Some(path) = settings.path("audit-log") else {
        // An operator who has set these counts on a log.
        let is_expected = refuses || prefixes != Prefixes::default();
        return if is_expected { Err(ConfigError::NoAuditLog) } else { Ok(None) };
    };
    let output = match path.to_str() {
        Some("stdout") => Output::Stdout,
        Some(value @ "stderr") => {
            return Err(ConfigError::InvalidValue {
                name: "audit-log",
                source: settings.source("audit-log"),
                value: value.to_owned(),
                expected: "a file or stdout, apart from the server's own log".to_owned(),
            });
        }
        _ => Output::File {
            path,
            bytes_max: settings.integer("audit-log-max-bytes").unsigned_abs(),
            rotated_max: u32::try_from(settings.integer("audit-log-max-backups"))
                .expect("the table checks the range"),
        },
    };
    Ok(Some(AuditSettings { output, prefixes, when_full }))
}
