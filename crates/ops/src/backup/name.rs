//! The names of backups, which say all that is needed to put them in order.
//!
//! ```text
//! 20261231T013000.250Z-r4711-8e9e05c52164694d-1f3a9c07-i5200.db
//! changes/8e9e05c52164694d-1f3a9c07/00000000000000005230-after5200-r4739-20261231T013005.250Z
//! ```

use std::fmt;

use chrono::{DateTime, NaiveDateTime};
use serde::{Deserialize, Serialize};

/// The basic format of ISO 8601.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// The folder that has a folder of pieces for each series.
pub(super) const PIECES: &str = "changes/";

/// The backups of one history, from a cluster's founding or restore on.
///
/// The cluster ID does not suffice, because it may follow from the flags.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Series {
    /// The cluster ID.
    pub cluster: u64,
    /// A random number.
    pub number: u32,
}

/// One committed state of a series.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Place {
    /// The series.
    pub series: Series,
    /// The state's log index, or another number that rises with it.
    pub index: u64,
}

/// What a backup holds. Of several with one state, a restore prefers the last kind.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum BackupKind {
    /// The changes since another state of its series.
    Piece {
        /// The index of that state.
        after: u64,
    },
    /// The whole state, saved by an operator. No schedule deletes it, or builds on it.
    Manual,
    /// The whole state.
    Full,
}

/// What the name of a backup says. Within a series, the order is that of the states.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BackupName {
    /// `None` for a manual backup of a cluster without a schedule.
    pub place: Option<Place>,
    /// What it holds.
    pub kind: BackupKind,
    /// The revision of its state.
    pub revision: u64,
    /// When that state was read, in Unix milliseconds by the reader's clock.
    pub taken_ms: u64,
    /// Whether it is encrypted.
    pub is_encrypted: bool,
}

impl Series {
    /// Reads a series as it is displayed.
    #[must_use]
    pub fn parse(text: &str) -> Option<Series> {
        let (cluster, number) = text.split_once('-')?;
        let cluster = u64::from_str_radix(cluster, 16).ok()?;
        let series = Series { cluster, number: u32::from_str_radix(number, 16).ok()? };
        Some(series).filter(|series| series.to_string() == text)
    }

    /// The folder of its pieces.
    pub(super) fn folder(self) -> String {
        format!("{PIECES}{self}/")
    }
}

impl Place {
    /// How the names of the pieces with this state begin. Their order is that of the indexes.
    pub(super) fn prefix(self) -> String {
        format!("{}{:020}", self.series.folder(), self.index)
    }
}

impl BackupName {
    /// Reads a name; `None` if it is not that of a backup.
    #[must_use]
    pub fn parse(text: &str) -> Option<BackupName> {
        let number = |part: &str, prefix| part.strip_prefix(prefix)?.parse::<u64>().ok();
        let stem = text.trim_end_matches(".age").trim_end_matches(".db");
        let (taken, revision, place, kind) = match stem.split(['-', '/']).collect::<Vec<_>>()[..] {
            [taken, revision, "manual"] => (taken, revision, None, BackupKind::Manual),
            ["changes", cluster, random, index, after, revision, taken] => {
                let kind = BackupKind::Piece { after: number(after, "after")? };
                (taken, revision, Some((cluster, random, number(index, "")?)), kind)
            }
            [taken, revision, cluster, random, index, ref rest @ ..] => {
                let kind = if rest.is_empty() { BackupKind::Full } else { BackupKind::Manual };
                (taken, revision, Some((cluster, random, number(index, "i")?)), kind)
            }
            _ => return None,
        };
        let place = place.and_then(|(cluster, random, index)| {
            Some(Place { series: Series::parse(&format!("{cluster}-{random}"))?, index })
        });
        let taken = NaiveDateTime::parse_from_str(taken, TIME_FORMAT).ok()?;
        let name = BackupName {
            place,
            kind,
            revision: number(revision, "r")?,
            taken_ms: taken.and_utc().timestamp_millis().try_into().ok()?,
            is_encrypted: text.ends_with(".age"),
        };
        // Another spelling would name another object.
        (name.to_string() == text && name.after() < Some(name.index())).then_some(name)
    }

    /// The index of its state; 0 without a series.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.place.map_or(0, |place| place.index)
    }

    /// The index of its predecessor, if it is a piece.
    #[must_use]
    pub fn after(&self) -> Option<u64> {
        match self.kind {
            BackupKind::Piece { after } => Some(after),
            BackupKind::Manual | BackupKind::Full => None,
        }
    }

    /// Its time in the format of RFC 3339.
    #[must_use]
    pub fn time(&self) -> String {
        let mut text = String::new();
        crate::timestamp::append_ms(&mut text, self.taken_ms);
        text
    }

    /// Its revision and time, for people.
    #[must_use]
    pub fn moment(&self) -> String {
        format!("revision {} of {}", self.revision, self.time())
    }
}

impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:08x}", self.cluster, self.number)
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let taken = i64::try_from(self.taken_ms).ok().and_then(DateTime::from_timestamp_millis);
        let (taken, revision) = (taken.unwrap_or_default().format(TIME_FORMAT), self.revision);
        match (self.place, self.kind) {
            (None, _) => write!(f, "{taken}-r{revision}-manual.db")?,
            (Some(place), BackupKind::Piece { after }) => {
                write!(f, "{}-after{after}-r{revision}-{taken}", place.prefix())?;
            }
            (Some(Place { series, index }), kind) => {
                let mark = if kind == BackupKind::Manual { "-manual" } else { "" };
                write!(f, "{taken}-r{revision}-{series}-i{index}{mark}.db")?;
            }
        }
        f.write_str(if self.is_encrypted { ".age" } else { "" })
    }
}
