//! The names of backups, which say all that is needed to put them in order.
//!
//! ```text
//! TIME-r4711-tTAG-8e9e05c52164694d-1f3a9c07-i5200.db
//! changes/8e9e05c52164694d-1f3a9c07/00000000000000005230-after5200-r4739-tTAG-TIME
//! ```
//!
//! The first is a full backup of revision 4711, at the index 5200 of the timeline
//! `8e9e05c52164694d-1f3a9c07`. The second is an incremental backup that leads from there to the
//! index 5230. TIME is such as `20261231T013000.250Z`. TAG has 16 hexadecimal digits.
//!
//! A manual backup ends in `-manual.db`, and its name lacks the timeline and the index if the
//! cluster has no timeline. The name of any encrypted backup also ends in `.age`.

use std::fmt;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};

/// The basic format of ISO 8601.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// The directory that has a directory of incremental backups for each timeline.
pub(super) const INCREMENTALS: &str = "changes/";

/// Names a *backup timeline*: the backups of one history, from a cluster's bootstrap or restore on.
///
/// The cluster ID does not suffice, because it may follow from the flags, and a cluster that begins
/// anew with the same flags then has it too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct TimelineId {
    /// The cluster ID.
    pub cluster: u64,
    /// A random number.
    pub number: u32,
}

/// One committed state of a timeline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct TimelinePosition {
    /// The timeline.
    pub timeline: TimelineId,
    /// The state's log index, or another number that rises with it.
    pub index: u64,
}

/// What a backup holds. The order matters: of several backups with one state, a restore prefers the
/// kind that is listed last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum BackupKind {
    /// The changes since another state of its timeline.
    Incremental {
        /// The index of that state.
        after: u64,
    },
    /// The whole state, saved by an operator. No schedule deletes it, or builds on it.
    Manual,
    /// The whole state.
    Full,
}

/// What the name of a backup says. Within a timeline, the order is that of the states.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct BackupName {
    /// `None` for a manual backup of a cluster without a schedule.
    pub position: Option<TimelinePosition>,
    /// What it holds.
    pub kind: BackupKind,
    /// The revision of its state.
    pub revision: u64,
    /// When that state was read, in Unix milliseconds by the reader's clock.
    pub taken_ms: u64,
    /// Whether it is encrypted.
    pub is_encrypted: bool,
    /// Authenticates the rest of the name, so that a listing alone shows which objects are
    /// *foreign*: not written with the repository's key.
    /// [`Repository::name`](super::Repository::name) computes it.
    pub tag: u64,
}

impl TimelineId {
    /// Reads an ID as it is displayed.
    #[must_use]
    pub fn parse(text: &str) -> Option<TimelineId> {
        let (cluster, number) = text.split_once('-')?;
        let cluster = u64::from_str_radix(cluster, 16).ok()?;
        let id = TimelineId { cluster, number: u32::from_str_radix(number, 16).ok()? };
        // Another spelling would name another directory.
        (id.to_string() == text).then_some(id)
    }

    /// The directory of its incremental backups.
    pub(super) fn directory(self) -> String {
        format!("{INCREMENTALS}{self}/")
    }
}

impl TimelinePosition {
    /// How the names of the incremental backups with this state begin. The index is padded, so that
    /// the names sort by it, and a listing can begin at a given state.
    pub(super) fn prefix(self) -> String {
        format!("{}{:020}", self.timeline.directory(), self.index)
    }
}

impl BackupName {
    /// Reads a name; `None` if it is not that of a backup.
    #[must_use]
    pub fn parse(text: &str) -> Option<BackupName> {
        let number = |part: &str, prefix| part.strip_prefix(prefix)?.parse::<u64>().ok();
        let position = |cluster, random, index| {
            Some(TimelinePosition {
                timeline: TimelineId::parse(&format!("{cluster}-{random}"))?,
                index,
            })
        };

        let stem = text.trim_end_matches(".age").trim_end_matches(".db");
        let parts: Vec<_> = stem.split(['-', '/']).collect();
        let (taken, revision, tag, position, kind) = match parts[..] {
            [taken, revision, tag, "manual"] => (taken, revision, tag, None, BackupKind::Manual),
            ["changes", cluster, random, index, after, revision, tag, taken] => {
                let kind = BackupKind::Incremental { after: number(after, "after")? };
                (taken, revision, tag, Some(position(cluster, random, number(index, "")?)?), kind)
            }
            [taken, revision, tag, cluster, random, index, ref rest @ ..] => {
                let kind = if rest.is_empty() { BackupKind::Full } else { BackupKind::Manual };
                (taken, revision, tag, Some(position(cluster, random, number(index, "i")?)?), kind)
            }
            _ => return None,
        };

        let taken = Offset::UTC.to_timestamp(DateTime::strptime(TIME_FORMAT, taken).ok()?).ok()?;
        let name = BackupName {
            position,
            kind,
            revision: number(revision, "r")?,
            taken_ms: taken.as_millisecond().try_into().ok()?,
            is_encrypted: text.ends_with(".age"),
            tag: u64::from_str_radix(tag.strip_prefix('t')?, 16).ok()?,
        };

        // Another spelling, such as a leading zero, would name another object.
        if name.to_string() != text {
            return None;
        }
        // Each step back along a chain must lower the index, or the chain could be a loop.
        if name.after().is_some_and(|after| after >= name.index()) {
            return None;
        }
        Some(name)
    }

    /// Its timeline, if it has one.
    #[must_use]
    pub fn timeline(&self) -> Option<TimelineId> {
        self.position.map(|position| position.timeline)
    }

    /// The index of its state; 0 without a timeline.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.position.map_or(0, |position| position.index)
    }

    /// The index of its predecessor, if it is an incremental backup.
    #[must_use]
    pub fn after(&self) -> Option<u64> {
        match self.kind {
            BackupKind::Incremental { after } => Some(after),
            BackupKind::Manual | BackupKind::Full => None,
        }
    }

    /// Whether it holds only changes, and not the whole state.
    pub(super) fn is_incremental(&self) -> bool {
        matches!(self.kind, BackupKind::Incremental { .. })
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

impl From<BackupName> for String {
    fn from(name: BackupName) -> String {
        name.to_string()
    }
}

impl TryFrom<String> for BackupName {
    type Error = &'static str;

    fn try_from(text: String) -> Result<BackupName, &'static str> {
        BackupName::parse(&text).ok_or("this is not the name of a backup")
    }
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:08x}", self.cluster, self.number)
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BackupName { revision, tag, .. } = self;
        let taken =
            i64::try_from(self.taken_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let taken = taken.unwrap_or_default().strftime(TIME_FORMAT);
        match (self.position, self.kind) {
            (None, _) => write!(f, "{taken}-r{revision}-t{tag:016x}-manual.db")?,
            (Some(position), BackupKind::Incremental { after }) => {
                write!(f, "{}-after{after}-r{revision}-t{tag:016x}-{taken}", position.prefix())?;
            }
            (Some(TimelinePosition { timeline, index }), kind) => {
                let mark = if kind == BackupKind::Manual { "-manual" } else { "" };
                write!(f, "{taken}-r{revision}-t{tag:016x}-{timeline}-i{index}{mark}.db")?;
            }
        }
        f.write_str(if self.is_encrypted { ".age" } else { "" })
    }
}
