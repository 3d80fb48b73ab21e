//! Chooses what a restore takes.

use std::io;
use std::str::FromStr;

use chrono::DateTime;

use super::{Backup, BackupError, BackupName, Catalog, Line, Repository, Series, Span};

/// The time from which a restored cluster's revision is counted: 2026-01-01, in Unix milliseconds.
const REVISION_EPOCH_MS: u64 = 1_767_225_600_000;

/// How fast that count rises. No cluster keeps this up on average from its start, so its revision
/// never overtakes the count. A higher rate would soon exceed the 14 digits that Lua prints.
const REVISIONS_PER_MS: u64 = 250;

/// More revisions than the pieces after one full backup can have.
const CHAIN_REVISIONS_MAX: u64 = 100_000_000_000;

/// The state to restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Moment {
    /// The newest.
    #[default]
    Newest,
    /// That with this revision.
    Revision(u64),
    /// The last one that was backed up by this time, in Unix milliseconds.
    Time(u64),
}

/// What a restore has to fetch.
#[derive(Clone, Debug, Default)]
pub struct RestorePlan {
    /// The name of the full backup.
    pub full: String,
    /// The pieces after it, in order.
    pub pieces: Vec<Backup>,
    /// The revision within the last piece after which changes are left out.
    pub stop: Option<u64>,
    /// The highest revision in the folder, whichever line has it.
    pub revision_max: u64,
    /// Whether a cluster has already gone on from the series or the moment that was named.
    pub is_repeated: bool,
    /// What the operator should know about the choice.
    pub warning: Option<&'static str>,
}

impl FromStr for Moment {
    type Err = BackupError;

    fn from_str(text: &str) -> Result<Moment, BackupError> {
        let time = DateTime::parse_from_rfc3339(text).ok();
        match (text.parse(), time.and_then(|time| time.timestamp_millis().try_into().ok())) {
            _ if text == "newest" => Ok(Moment::Newest),
            (Ok(revision), _) => Ok(Moment::Revision(revision)),
            (_, Some(time_ms)) => Ok(Moment::Time(time_ms)),
            _ => Err(BackupError::Setting(
                "write newest, a revision, or a time with its zone, such as 2027-01-31T10:41:00Z"
                    .to_owned(),
            )),
        }
    }
}

impl RestorePlan {
    /// Plans the restore of a repository's location, which names a folder, a series in it, or one
    /// full backup. `None` if the folder has no backup at all.
    ///
    /// # Errors
    /// The store fails, several lines are living, a piece is missing, or no backup has that moment.
    pub fn of(repository: &Repository, moment: Moment) -> Result<Option<RestorePlan>, BackupError> {
        let location = repository.location();
        let series = location.object().and_then(Series::parse);
        if let (Some(object), None) = (location.object(), series) {
            return RestorePlan::of_object(repository, object, moment).map(Some);
        }
        let catalog = Catalog::of(repository)?;
        let refuse = |problem: String| Err(BackupError::Setting(format!("{location} {problem}")));
        if let Some(lost) = catalog.lost().filter(|_| series.is_none()) {
            return refuse(format!("lacks {lost}; bring it back, or move its receipt away too"));
        }
        let lines: Vec<_> = match series {
            Some(series) => catalog.line(series).into_iter().collect(),
            None => catalog.living().collect(),
        };
        let describe = |line: &&Line| {
            let (url, newest) = (location.with_object(&line.series.to_string()), line.newest());
            let parent = line.parent().map(|it| format!(", restored from {}", it.series));
            format!("{url} (up to {}{})", newest.moment(), parent.unwrap_or_default())
        };
        let plan = match (&lines[..], catalog.loose.last(), catalog.leftovers.last()) {
            // A cluster without a schedule may have gone on from that line.
            ([line], Some(saved), _)
                if series.is_none() && saved.name.revision > line.newest().revision =>
            {
                let saved = location.with_object(&saved.name.to_string()).to_string();
                return Err(BackupError::Ambiguous(vec![describe(line), saved]));
            }
            ([line], ..) => RestorePlan::of_line(&catalog, line, moment)?,
            ([], ..) if series.is_some() || !catalog.lines.is_empty() => {
                return refuse("leads to no series; see 'jangada snapshot list'".to_owned());
            }
            ([], Some(newest), _) if moment == Moment::Newest => {
                RestorePlan { full: newest.name.to_string(), ..RestorePlan::default() }
            }
            ([], Some(_), _) => return refuse("has only manual backups; name one".to_owned()),
            ([], None, Some((object, _))) => {
                let example = location.with_object(object);
                return refuse(format!(
                    "has no backup that has a receipt; name one without, such as {example}"
                ));
            }
            ([], None, None) if catalog.has_unknown => {
                return refuse("has backups with unknown names; name one of them".to_owned());
            }
            ([], None, None) => return Ok(None),
            _ => {
                return Err(BackupError::Ambiguous(lines.iter().map(describe).collect()));
            }
        };
        Ok(Some(RestorePlan { revision_max: revision_max(repository, &catalog)?, ..plan }))
    }

    fn of_object(
        repository: &Repository,
        object: &str,
        moment: Moment,
    ) -> Result<RestorePlan, BackupError> {
        let problem = if moment != Moment::Newest {
            "is one backup; for a revision or a time, name a folder, whose URL ends in /"
        } else if !repository.bucket.contains(object)? {
            "does not exist; the URL of a folder ends in /"
        } else {
            let is_valid = repository.receipt(object)?.is_some_and(|receipt| receipt.is_valid);
            return Ok(RestorePlan {
                full: object.to_owned(),
                // The credentials may allow no more than to read this object.
                revision_max: Catalog::of(repository)
                    .and_then(|it| revision_max(repository, &it))
                    .unwrap_or(0),
                warning: (repository.encrypts() && !is_valid).then_some(
                    "the key does not authenticate this backup; taking it as it is named",
                ),
                ..RestorePlan::default()
            });
        };
        Err(BackupError::Setting(format!("{} {problem}", repository.location())))
    }

    /// Looks for the moment in `chosen`, and then in the lines from which that descends.
    fn of_line(catalog: &Catalog, chosen: &Line, moment: Moment) -> Result<Self, BackupError> {
        let is_reached = |Backup { name, .. }: &Backup| match moment {
            Moment::Newest => true,
            Moment::Revision(revision) => name.revision <= revision,
            Moment::Time(time_ms) => name.taken_ms <= time_ms,
        };
        let absent = |nearest: String| {
            BackupError::Setting(format!(
                "no backup has that moment{nearest}; 'jangada snapshot list' shows the spans"
            ))
        };
        let (line, at) =
            std::iter::successors(Some(chosen), |it| catalog.line(it.parent()?.series))
                .take(catalog.lines.len())
                .find_map(|line| Some((line, line.backups.iter().rposition(is_reached)?)))
                .ok_or_else(|| absent(String::new()))?;
        let (reached, later) = (line.backups[at], &line.backups[at + 1..]);
        // The chain passes by the full backups of operators and of deposed leaders.
        let leads_on = |it: &&Backup| it.name.after().is_some_and(|at| at <= reached.name.index());
        let next = later.iter().find(leads_on).or(later.first()).copied();
        let (last, stop) = match (moment, next) {
            (Moment::Revision(revision), _) if reached.name.revision < revision => {
                let piece = next.filter(|next| next.name.after().is_some());
                let nearest =
                    || absent(format!(", and the last before is {}", reached.name.moment()));
                (piece.ok_or_else(nearest)?, Some(revision))
            }
            // A missing piece may have been the last one by that time.
            (Moment::Time(_), Some(next)) => (line.predecessor(next.name).map(|_| reached)?, None),
            _ => (reached, None),
        };
        let Span { full, pieces } = line.chain(last)?;
        let warning = if !line.backups[..at].iter().all(is_reached) {
            Some("an older backup has a later time, so a clock was wrong; check the restored data")
        } else {
            (matches!(moment, Moment::Time(_)) && next.is_none())
                .then_some("the series has no backup after that time, so this is its newest state")
        };
        Ok(RestorePlan {
            full: full.name.to_string(),
            pieces,
            stop,
            revision_max: 0,
            is_repeated: match moment {
                Moment::Newest => !catalog.is_living(chosen),
                _ => catalog.lines.iter().any(|line| line.parent() == last.name.place),
            },
            warning,
        })
    }

    /// The last backup to fetch, unless that is an object with a name of its own.
    #[must_use]
    pub fn last(&self) -> Option<BackupName> {
        self.pieces.last().map(|piece| piece.name).or_else(|| BackupName::parse(&self.full))
    }

    /// The least first revision of members that are restored one by one, each with `bump` added to
    /// the backup's revision. They must agree on it, so it hardly depends on what the old cluster
    /// uploads meanwhile, and is 0 where that addition leaves room enough.
    #[must_use]
    pub fn common_revision(&self, bump: u64) -> u64 {
        let own = self.stop.or(self.last().map(|last| last.revision)).unwrap_or(0);
        match self.revision_max.checked_div(bump) {
            Some(bumps) if self.revision_max.saturating_sub(own) > bump / 2 => {
                bumps.saturating_add(2).saturating_mul(bump)
            }
            _ => 0,
        }
    }

    /// A first revision for the restored cluster that is `bump` above all in the folder. It also
    /// rises with the clock, for the sake of restored clusters that are lost before their first
    /// backup.
    #[must_use]
    pub fn fresh_revision(&self, bump: u64, unix_ms: u64) -> u64 {
        let count = unix_ms.saturating_sub(REVISION_EPOCH_MS) * REVISIONS_PER_MS;
        let lacking = self.revision_max.saturating_add(bump).saturating_sub(count);
        count.saturating_add(lacking.div_ceil(bump).saturating_mul(bump))
    }
}

/// Whoever can write to the folder can make up names, so only valid receipts are believed in full.
fn revision_max(repository: &Repository, catalog: &Catalog) -> io::Result<u64> {
    let of_line = |line: &Line| {
        let full = line.fulls().next().filter(|_| line.lineage.is_some())?.name.revision;
        Some(line.newest().revision.min(full.saturating_add(CHAIN_REVISIONS_MAX)))
    };
    let highest = catalog.lines.iter().filter_map(of_line).max().unwrap_or(0);
    let Some(Backup { name, .. }) = catalog.loose.last() else { return Ok(highest) };
    let is_valid = repository.receipt(&name.to_string())?.is_some_and(|receipt| receipt.is_valid);
    Ok(if is_valid { highest.max(name.revision) } else { highest })
}

impl std::fmt::Display for RestorePlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.full)?;
        let Some(last) = self.pieces.last() else { return Ok(()) };
        let end = self.stop.map_or_else(|| last.name.moment(), |stop| format!("revision {stop}"));
        write!(f, " and {} pieces, up to {end}", self.pieces.len())
    }
}
