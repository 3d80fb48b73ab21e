//! Chooses what a restore takes, from a listing of the directory.
//!
//! A restore first chooses a timeline, and in it the [`Target`]: the backup with the wanted state.
//! The [`RestorePlan`] is the *chain* that leads to that backup: a full backup, and the incremental
//! backups after it. A restore must never go back further than was asked without saying so. So it
//! refuses if a missing or foreign object may hold a later state, and leaves the decision to the
//! operator. An object is *foreign* if it was not written with this key.

use std::str::FromStr;

use jiff::Timestamp;

use super::{Backup, BackupError, BackupName, Catalog, Chain, Repository, Timeline, TimelineId};
use crate::revisions::{RevisionScale, date_of};

/// How the refusal begins if the backups do not cover the revision or the time that was asked for.
const NO_SUCH_MOMENT: &str = "no backup has that moment";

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
    /// The incremental backups after it, in order.
    pub incrementals: Vec<Backup>,
    /// The revision within the last incremental backup after which changes are left out.
    pub stop: Option<u64>,
    /// The highest revision in the directory, whichever timeline has it.
    pub revision_max: u64,
    /// Whether a cluster was already restored from the timeline or the moment that was named. A
    /// server then refuses to restore automatically, because it would drop that cluster's writes.
    pub is_repeated: bool,
    /// What the operator should know about the choice.
    pub warnings: Vec<String>,
    /// What is wrong with each damaged object that the plan gets around.
    pub bypassed: Vec<String>,
}

/// The state that a restore aims at.
pub(super) struct Target {
    /// The backups among which it lies.
    pub(super) timeline: Timeline,
    /// The backup with that state, or the one within which `plan.stop` lies, or else the last one
    /// before the state.
    pub(super) last: Backup,
    /// Why the restore must fail even if `last` is intact.
    pub(super) refusal: Option<BackupError>,
    /// The plan, still without its backups.
    pub(super) plan: RestorePlan,
}

impl Moment {
    /// Whether the state of this backup lies at or before the moment.
    fn includes(self, name: BackupName) -> bool {
        match self {
            Moment::Newest => true,
            Moment::Revision(revision) => name.revision <= revision,
            Moment::Time(time_ms) => name.taken_ms <= time_ms,
        }
    }
}

impl FromStr for Moment {
    type Err = BackupError;

    fn from_str(text: &str) -> Result<Moment, BackupError> {
        if text == "newest" {
            return Ok(Moment::Newest);
        }
        if let Ok(revision) = text.parse() {
            return Ok(Moment::Revision(revision));
        }
        if let Ok(time) = text.parse::<Timestamp>()
            && let Ok(time_ms) = time.as_millisecond().try_into()
        {
            return Ok(Moment::Time(time_ms));
        }
        Err(BackupError::Setting(
            "write newest, a revision, or a time with its zone, such as 2027-01-31T10:41:00Z"
                .to_owned(),
        ))
    }
}

impl Target {
    /// Aims at the state of `last`.
    pub(super) fn at(timeline: Timeline, last: Backup) -> Target {
        Target { timeline, last, refusal: None, plan: RestorePlan::default() }
    }

    /// Finds the state at `moment` in a repository's directory, or in the timeline that its
    /// location names. `None` if the directory has no backup at all.
    pub(super) fn of(repository: &Repository, moment: Moment) -> Result<Option<Self>, BackupError> {
        let catalog = Catalog::of(repository)?;
        let named = repository.location().object().and_then(TimelineId::parse);
        let mut target = match chosen_timeline(repository, &catalog, named)? {
            Some(timeline) => Target::in_timeline(&catalog, timeline, moment)?,
            None => match Target::without_timeline(repository, &catalog, moment)? {
                Some(target) => target,
                None => return Ok(None),
            },
        };

        // A revision names its state exactly, so no other object can be a better match.
        if !matches!(moment, Moment::Revision(_)) {
            target.check_for_later_states(&catalog, named, moment);
        }
        target.plan.revision_max = revision_max(&catalog);
        Ok(Some(target))
    }

    /// Refuses the restore, or warns, if an unusable object seems to hold a state that is later
    /// than the target and still within `moment`. If a timeline is `named`, only that one matters.
    fn check_for_later_states(
        &mut self,
        catalog: &Catalog,
        named: Option<TimelineId>,
        moment: Moment,
    ) {
        let may_be_wanted = |name: &BackupName| {
            let is_in_scope = named.is_none() || name.timeline() == named;
            is_in_scope && moment.includes(*name) && self.would_lose(catalog, *name)
        };
        let foreign = catalog.foreign.iter().copied().rfind(may_be_wanted);
        let lost = catalog.lost().find(may_be_wanted);
        let unfinished = catalog.leftovers.iter().find(|(_, backup)| may_be_wanted(&backup.name));

        if let Some(name) = foreign {
            // It may be a real backup under a key that this restore lacks.
            self.refusal = Some(BackupError::Foreign(name.to_string()));
        } else if let Some(name) = lost {
            // Its manifest shows that it once was complete.
            let problem = "is missing; bring it back, or move its manifest away too";
            self.refusal = Some(BackupError::damaged(name, problem));
        } else if let Some((object, _)) = unfinished {
            // It does not count as a backup, so a warning suffices.
            self.plan.warnings.push(format!("{object} is newer, but its upload has not ended"));
        }
    }

    /// Whether restoring the target would lose the state that a backup with this name has.
    fn would_lose(&self, catalog: &Catalog, name: BackupName) -> bool {
        match name.position {
            // Without a timeline, only the revisions can be compared.
            None => name.revision > self.last.name.revision,
            Some(position) if position.timeline == self.timeline.id => {
                position.index > self.last.name.index()
            }
            // Another timeline's state matters unless a restored cluster has found and replaced it.
            Some(position) => !catalog.is_ended_at(position),
        }
    }

    /// Takes the newest manual backup of a cluster without a schedule. `None` if the directory has
    /// no trace of any backup.
    fn without_timeline(
        repository: &Repository,
        catalog: &Catalog,
        moment: Moment,
    ) -> Result<Option<Target>, BackupError> {
        let location = repository.location();
        let refuse = |problem: String| Err(BackupError::Setting(format!("{location} {problem}")));
        if let Some(newest) = catalog.without_timeline.last() {
            if moment != Moment::Newest {
                return refuse("has only manual backups; name one".to_owned());
            }
            let timeline =
                Timeline { backups: catalog.without_timeline.clone(), ..Timeline::default() };
            return Ok(Some(Target::at(timeline, *newest)));
        }

        // A directory that only looks empty must not start an empty cluster.
        if let Some(name) = catalog.foreign.last() {
            return refuse(format!(
                "has only backups that were not written with this key, such as {name}; check \
                 --backup-key-file"
            ));
        }
        if let Some((object, _)) = catalog.leftovers.last() {
            let example = location.with_object(object);
            return refuse(format!("has no complete backup; name one anyway, such as {example}"));
        }
        if catalog.has_unknown {
            // A full backup that is named alone lacks the incremental backups after it.
            return refuse(
                "has backups of another version; to migrate them whole, restore this directory \
                 with the version that wrote it, start that server, save a snapshot, and restore \
                 that with this version; with --bump-revision=0, both restores keep the revisions"
                    .to_owned(),
            );
        }
        Ok(None)
    }

    /// Looks for the moment in `chosen`, and then in the timelines from which that descends.
    fn in_timeline(
        catalog: &Catalog,
        chosen: &Timeline,
        moment: Moment,
    ) -> Result<Target, BackupError> {
        let (timeline, at) = last_backup_within(catalog, chosen, moment)?;
        let mut target = Target::at(timeline.clone(), timeline.backups[at]);

        // The moment may lie between that backup and the next one.
        let next = backup_after(timeline, at);
        match moment {
            Moment::Newest => {}
            Moment::Revision(revision) => target.extend_to_revision(revision, next),
            Moment::Time(time_ms) => target.check_is_last_by(time_ms, next),
        }

        // The backups are in the order of their states, so all earlier ones should be included too.
        if !timeline.backups[..at].iter().all(|earlier| moment.includes(earlier.name)) {
            target.warn("an older backup has a later time, so a clock was wrong; check the result");
        }

        target.plan.is_repeated = match moment {
            Moment::Newest => !catalog.is_active(chosen),
            _ => catalog.timelines.iter().any(|child| child.parent() == target.last.name.position),
        };
        Ok(target)
    }

    /// If `last` ends before `revision`, aims at the part of the `next` backup up to there.
    fn extend_to_revision(&mut self, revision: u64, next: Option<Backup>) {
        if self.last.name.revision >= revision {
            return;
        }

        // Only an incremental backup can be applied in part.
        match next {
            Some(next) if next.name.is_incremental() => {
                self.last = next;
                self.plan.stop = Some(revision);
            }
            _ => self.refusal = Some(BackupError::Setting(NO_SUCH_MOMENT.to_owned())),
        }
    }

    /// Refuses the restore if a backup is missing between `last` and `next`, because the missing
    /// one may have been the last by `time_ms`.
    fn check_is_last_by(&mut self, time_ms: u64, next: Option<Backup>) {
        let Some(next) = next else {
            self.warn("the timeline has no backup after that time, so this is its newest state");
            return;
        };

        let is_exact = self.last.name.taken_ms == time_ms;
        if !is_exact && !covers_changes_after(next, self.last) {
            self.refusal = self.timeline.predecessor(next.name).err();
        }
    }

    fn warn(&mut self, warning: &str) {
        self.plan.warnings.push(warning.to_owned());
    }

    /// The plan that restores the state of `last`.
    pub(super) fn plan_for(&self, last: Backup) -> Result<RestorePlan, BackupError> {
        let Chain { full, incrementals } = self.timeline.chain(last)?;
        Ok(RestorePlan { full: full.name.to_string(), incrementals, ..self.plan.clone() })
    }
}

/// Finds the last backup that lies within `moment`, in `chosen` or else in its nearest ancestor
/// that has one. Returns that timeline, and the backup's offset in its `backups`.
fn last_backup_within<'a>(
    catalog: &'a Catalog,
    chosen: &'a Timeline,
    moment: Moment,
) -> Result<(&'a Timeline, usize), BackupError> {
    // The limit ends the search even if the manifests name their parents in a circle.
    let ancestry =
        std::iter::successors(Some(chosen), |child| catalog.timeline(child.parent()?.timeline));
    for timeline in ancestry.take(catalog.timelines.len()) {
        if let Some(at) = timeline.backups.iter().rposition(|backup| moment.includes(backup.name)) {
            return Ok((timeline, at));
        }
    }

    let oldest = chosen.backups[0].name.moment();
    let newest = chosen.newest().moment();
    Err(BackupError::Setting(format!(
        "{NO_SUCH_MOMENT}; the timeline goes from {oldest} to {newest}"
    )))
}

/// The backup that follows `timeline.backups[at]`; `None` if that is the last one.
fn backup_after(timeline: &Timeline, at: usize) -> Option<Backup> {
    // Manual backups and the late uploads of former writers lie beside the chain, so the
    // incremental backup with the next changes need not be the next in the list.
    let later = &timeline.backups[at + 1..];
    if let Some(next) = later.iter().find(|next| covers_changes_after(**next, timeline.backups[at]))
    {
        return Some(*next);
    }

    // The chain ends here, so take the best backup of the next state that has any.
    let next = *later.first()?;
    Some(timeline.best_at(next.name.index()).unwrap_or(next))
}

/// Whether `later` is an incremental backup that begins at or before the state of `earlier`.
fn covers_changes_after(later: Backup, earlier: Backup) -> bool {
    later.name.after().is_some_and(|after| after <= earlier.name.index())
}

/// The timeline that is `named`, or else the only active one. `None` if the directory has none.
fn chosen_timeline<'a>(
    repository: &Repository,
    catalog: &'a Catalog,
    named: Option<TimelineId>,
) -> Result<Option<&'a Timeline>, BackupError> {
    let location = repository.location();
    let describe = |timeline: &&Timeline| {
        let url = location.with_object(&timeline.id.to_string());
        let parent = timeline.parent().map(|parent| format!(", restored from {}", parent.timeline));
        format!("{url} (up to {}{})", timeline.newest().moment(), parent.unwrap_or_default())
    };
    let candidates: Vec<_> = match named {
        Some(id) => catalog.timeline(id).into_iter().collect(),
        None => catalog.active().collect(),
    };

    match (&candidates[..], catalog.without_timeline.last()) {
        ([], _) if named.is_none() && catalog.timelines.is_empty() => Ok(None),
        ([], _) => Err(BackupError::Setting(format!(
            "{location} leads to no timeline; check the key, and see 'jangada snapshot list'"
        ))),
        // A manual backup is ahead of the only timeline. A cluster without a schedule may have gone
        // on from that timeline, so the operator has to choose.
        ([only], Some(saved))
            if named.is_none() && saved.name.revision > only.newest().revision =>
        {
            let saved = location.with_object(&saved.name.to_string()).to_string();
            Err(BackupError::Ambiguous(vec![describe(only), saved]))
        }
        ([only], _) => Ok(Some(only)),
        _ => Err(BackupError::Ambiguous(candidates.iter().map(describe).collect())),
    }
}

/// The highest revision of any backup that is not foreign.
fn revision_max(catalog: &Catalog) -> u64 {
    let newest = catalog.timelines.iter().map(Timeline::newest);
    let names = newest.chain(catalog.without_timeline.last().map(|saved| saved.name));
    names.map(|name| name.revision).max().unwrap_or(0)
}

impl RestorePlan {
    /// Plans the restore of a repository's location, which names a directory, a timeline in it, or
    /// one full backup. It reads no backup. `None` if the directory has no backup at all.
    ///
    /// # Errors
    /// The store fails, several timelines are active, a backup is missing, or none has that moment.
    pub fn of(repository: &Repository, moment: Moment) -> Result<Option<RestorePlan>, BackupError> {
        if let Some(plan) = RestorePlan::of_object(repository, moment)? {
            return Ok(Some(plan));
        }
        let Some(target) = Target::of(repository, moment)? else { return Ok(None) };
        if let Some(refusal) = target.refusal {
            return Err(refusal);
        }
        target.plan_for(target.last).map(Some)
    }

    /// The plan for a location that names one full backup; `None` for any other.
    pub(super) fn of_object(
        repository: &Repository,
        moment: Moment,
    ) -> Result<Option<RestorePlan>, BackupError> {
        let location = repository.location();
        let Some(object) = location.object() else { return Ok(None) };
        if TimelineId::parse(object).is_some() {
            return Ok(None);
        }

        let refuse = |problem| Err(BackupError::Setting(format!("{location} {problem}")));
        if moment != Moment::Newest {
            return refuse(
                "is one backup; for a revision or a time, name a directory, whose URL ends in /",
            );
        }
        if !repository.bucket.contains(object)? {
            return refuse("does not exist; the URL of a directory ends in /");
        }

        // A listing that fails is no error, because the credentials may allow only this object.
        let revision_max = Catalog::of(repository).map_or(0, |catalog| revision_max(&catalog));
        Ok(Some(RestorePlan { full: object.to_owned(), revision_max, ..RestorePlan::default() }))
    }

    /// The warnings, and a line for each damaged object that the plan gets around.
    pub fn notes(&self) -> impl Iterator<Item = String> {
        let bypassed = self.bypassed.iter().map(|problem| format!("{problem}; doing without it"));
        self.warnings.iter().cloned().chain(bypassed)
    }

    /// The last backup to fetch, unless that is an object with a name of its own.
    #[must_use]
    pub fn last(&self) -> Option<BackupName> {
        self.incrementals.last().map(|last| last.name).or_else(|| BackupName::parse(&self.full))
    }

    /// The revision that a restored store needs at least, at this Unix time in milliseconds. With a
    /// right clock it needs none, because its history will begin above all in the directory.
    #[must_use]
    pub fn revision_min(&self, unix_ms: u64) -> u64 {
        let scale = RevisionScale::STORE;
        let is_behind =
            self.revision_max > 0 && scale.is_behind(self.revision_max, date_of(unix_ms));
        if is_behind { scale.round_above(self.revision_max) } else { 0 }
    }
}

impl std::fmt::Display for RestorePlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.full)?;
        let Some(last) = self.incrementals.last() else { return Ok(()) };
        let end = match self.stop {
            Some(stop) => format!("revision {stop}"),
            None => last.name.moment(),
        };
        write!(f, " and {} incremental backups, up to {end}", self.incrementals.len())
    }
}
