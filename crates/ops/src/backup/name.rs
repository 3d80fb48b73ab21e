//! The names of backups, such as `20261231T013000.250Z-r4711-8e9e05c52164694d-1f3a9c07.db`.

use std::fmt;

use chrono::{DateTime, NaiveDateTime};

/// The basic format of ISO 8601, so that the order of names is that of time.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// Stands for the series of a backup that an operator has saved.
const MANUAL: &str = "manual";

/// The scheduled backups of one cluster.
///
/// The cluster ID does not suffice, because it follows from the flags. A cluster that is founded
/// again after a loss of all disks has the same ID, and must not delete its predecessor's backups.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Series {
    /// The cluster ID.
    pub cluster: u64,
    /// A random number, which the cluster draws for its first backup.
    pub number: u32,
}

/// What the name of a backup says. The order is that of time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BackupName {
    /// When the state was read, in Unix milliseconds.
    pub taken_ms: u64,
    /// The revision of that state.
    pub revision: u64,
    /// `None` if an operator has saved it. No schedule deletes such a backup.
    pub series: Option<Series>,
    /// Whether it is encrypted.
    pub is_encrypted: bool,
}

impl BackupName {
    /// Reads a name; `None` if it is not that of a backup.
    #[must_use]
    pub fn parse(text: &str) -> Option<BackupName> {
        let plain = text.strip_suffix(".age");
        let parts: Vec<&str> = plain.unwrap_or(text).strip_suffix(".db")?.split('-').collect();
        let series = match parts.get(2..)? {
            [MANUAL] => None,
            [cluster, number] => Some(Series {
                cluster: u64::from_str_radix(cluster, 16).ok()?,
                number: u32::from_str_radix(number, 16).ok()?,
            }),
            _ => return None,
        };
        let taken = NaiveDateTime::parse_from_str(parts[0], TIME_FORMAT).ok()?;
        let name = BackupName {
            taken_ms: taken.and_utc().timestamp_millis().try_into().ok()?,
            revision: parts[1].strip_prefix('r')?.parse().ok()?,
            series,
            is_encrypted: plain.is_some(),
        };
        // Another spelling would name another object.
        Some(name).filter(|name| name.to_string() == text)
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let taken = i64::try_from(self.taken_ms).ok().and_then(DateTime::from_timestamp_millis);
        write!(f, "{}-r{}-", taken.unwrap_or_default().format(TIME_FORMAT), self.revision)?;
        match self.series {
            Some(Series { cluster, number }) => write!(f, "{cluster:x}-{number:08x}")?,
            None => f.write_str(MANUAL)?,
        }
        f.write_str(if self.is_encrypted { ".db.age" } else { ".db" })
    }
}
