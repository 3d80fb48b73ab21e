//! Compares the directory with what the cluster remembers.
//!
//! A *survey* is one listing of the directory, and its comparison with the cluster's [`Lineage`].
//! Each member makes one once a minute, and after each full backup. So wrong credentials and
//! missing mounts show before the member has a duty. The *writer*, the member that takes the
//! backups, uploads nothing before a survey has shown that the directory holds its own history.
//!
//! The lineage is replicated. It names the cluster's *timeline*, which has the backups of one
//! history, its newest full backup, and the *tip*, its newest recorded backup of any kind.

use std::cell::Cell;
use std::time::Duration;

use super::{Schedule, Step, StepResult};
use crate::backup::lineage::Holder;
use crate::backup::{
    BackupError, BackupKind, BackupName, Catalog, Consensus, Lineage, Link, Subject, Timeline,
    TimelineId,
};
use crate::runtime::Runtime;

/// How often a member lists the directory while nothing else calls for it.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);

/// A member whose listing takes this long gives up its duties. A share that hangs reports no error.
const LISTING_TIME_MAX: Duration = Duration::from_secs(60);

/// The parts of a lineage for which a survey holds. A change in any of them calls for a new one.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Scope {
    timeline: Option<TimelineId>,
    full: Option<BackupName>,
    writer: Option<Holder>,
}

impl Scope {
    fn of(lineage: &Lineage) -> Scope {
        let full = lineage.full.as_ref().map(|full| full.name);
        Scope { timeline: lineage.timeline, full, writer: lineage.writer }
    }
}

/// What a member knows from its surveys.
#[derive(Default)]
pub(super) struct Surveys {
    /// The scope and the time of the last survey, unless anything has failed since.
    last: Cell<Option<(Scope, Duration)>>,
    /// When the listing began that is running now.
    listing_since: Cell<Option<Duration>>,
    /// Whether the directory lacked the cluster's newest full backup.
    pub(super) lacks_full: Cell<bool>,
    /// The timeline's newest full backup that the directory had. An upload looks for it, in order
    /// to notice if another directory has taken this one's place since the survey.
    pub(super) landmark: Cell<Option<BackupName>>,
    /// A full backup is due until there is one with at least this index.
    pub(super) full_index_min: Cell<u64>,
}

impl Surveys {
    /// Calls for a new survey before any further work.
    pub(super) fn forget(&self) {
        self.last.set(None);
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.last.get().is_some()
    }

    /// Whether the last survey holds for `lineage`.
    pub(super) fn covers(&self, lineage: &Lineage) -> bool {
        self.last.get().is_some_and(|(scope, _)| scope == Scope::of(lineage))
    }

    pub(super) fn is_stuck(&self, now: Duration) -> bool {
        self.listing_since.get().is_some_and(|since| now >= since + LISTING_TIME_MAX)
    }
}

impl<C: Consensus, S: Subject, R: Runtime> Schedule<C, S, R> {
    /// Whether this member's key fits the newest backups.
    pub(super) fn has_key(&self, lineage: &Lineage) -> bool {
        lineage.full.iter().chain(&lineage.tip).all(|link| self.repository.is_own(link.name))
    }

    /// Whether this member can read the newest chain, as far as it knows.
    pub(super) fn knows_chain(&self, lineage: &Lineage) -> bool {
        !self.surveys.lacks_full.get() && self.has_key(lineage)
    }

    /// Makes a survey, unless a recent one still holds.
    pub(super) async fn survey_if_due(&self) -> StepResult {
        let lineage = self.lineage();
        let now = self.runtime.now();
        let interval = SURVEY_INTERVAL.min(self.settings.interval);
        let is_recent = self.surveys.last.get().is_some_and(|(_, at)| now < at + interval);
        if is_recent && self.surveys.covers(&lineage) {
            return Ok(Step::Idle);
        }

        // A writer cannot finish its survey without the cluster. Listings cost money, so it does
        // not begin one while it is cut off.
        if self.holds(lineage.writer) {
            let Ok(()) = self.member.catch_up().await else { return Ok(Step::Idle) };
        }

        // Of the incremental backups, only those from the newest full backup on matter here.
        let start = lineage.position_at(lineage.full.as_ref().map_or(0, |full| full.name.index()));
        self.surveys.listing_since.set(Some(self.runtime.now()));
        let listed = self.blocking(move |repository| Catalog::since(repository, start)).await;
        self.surveys.listing_since.set(None);
        let catalog = listed?;

        self.report_strangers(&catalog, &lineage);
        self.check_directory(&catalog, &lineage)?;
        if self.holds(lineage.writer) {
            let step = self.reconcile(&catalog, &lineage).await?;
            if step == Step::Idle {
                return Ok(Step::Idle);
            }
        }
        self.surveys.last.set(Some((Scope::of(&lineage), now)));
        Ok(Step::Done)
    }

    /// Reports the backups of other clusters, and the objects of those who lack the key.
    fn report_strangers(&self, catalog: &Catalog, lineage: &Lineage) {
        let location = &self.settings.location;

        // Until this cluster has a backup, an active timeline may be the one that it succeeds.
        let mut others = Vec::new();
        if let Some(own) = catalog.timeline_of(lineage) {
            let active = catalog.active().filter(|other| other.id != own.id);
            others.extend(active.map(|other| other.id.to_string()));
        }
        // With a wrong key all objects look foreign, and that has a report of its own.
        let foreign = if self.has_key(lineage) { catalog.foreign.len() } else { 0 };

        let before = self.status.figures();
        self.status.update(|figures| {
            figures.other_timelines = others.len();
            figures.foreign_objects = foreign;
        });

        // Each finding is logged once, and not at every survey.
        if others.len() > before.other_timelines {
            tracing::error!(
                %location,
                own = lineage.timeline.map(|id| id.to_string()),
                others = others.join(", "),
                "another cluster or history has backups in this directory, so a restore will wait \
                 until it is told which to take; they may hold writes that this cluster lacks, so \
                 keep them; see 'Two clusters in one directory' in docs/operating/backup.md"
            );
        }
        if foreign > before.foreign_objects {
            tracing::warn!(
                %location,
                count = foreign,
                example = catalog.foreign.last().map(BackupName::to_string),
                "some objects are named like backups, but were not written with this key; they \
                 are never deleted, and one that looks newer stops a restore, so move them away"
            );
        }
    }

    /// Notes whether the directory has the cluster's backups, and fails if this member must not
    /// write to it.
    fn check_directory(&self, catalog: &Catalog, lineage: &Lineage) -> Result<(), BackupError> {
        let lacks_full = !has_newest_full(catalog, lineage);
        self.surveys.lacks_full.set(lacks_full);
        self.status.update(|figures| figures.has_wrong_directory = lacks_full);

        // Under the last writer's URL, missing backups mean that a share is not mounted, or that
        // the bucket is another one. Under a new URL they are expected, because that is how an
        // operator moves the backups, and a new chain may begin.
        if lacks_full && lineage.url == self.settings.location.to_string() {
            return Err(BackupError::WrongDirectory);
        }

        // A member that was started without the key must not add plain backups to encrypted ones.
        let is_encrypted = lineage.full.as_ref().is_some_and(|full| full.name.is_encrypted);
        if !lacks_full && is_encrypted && !self.repository.encrypts() {
            return Err(BackupError::WouldBePlain);
        }

        // Only an accepted directory gives a landmark, since an upload may be about to begin. The
        // recorded full backup serves as one even if the listing has only its object or only its
        // manifest.
        let listed = newest_listed_full(catalog, lineage);
        let recorded = lineage.full.as_ref().map(|full| full.name);
        let recorded = recorded.filter(|full| catalog.mentions(*full));
        self.surveys.landmark.set(listed.into_iter().chain(recorded).max());
        Ok(())
    }

    /// Draws the writer's conclusions from a listing that was begun with the lineage `listed`.
    /// Returns [`Step::Idle`] if the survey has to be repeated.
    async fn reconcile(&self, catalog: &Catalog, listed: &Lineage) -> StepResult {
        // A member that lags would take a former writer's last backups for another history. So it
        // first applies all that was committed by the end of the listing.
        let Ok(()) = self.member.catch_up().await else { return Ok(Step::Idle) };
        let lineage = self.lineage();
        if Scope::of(&lineage) != Scope::of(listed) {
            return Ok(Step::Idle);
        }

        // Two histories must not share a timeline, because a restore could not tell them apart.
        // This member has just caught up, so a backup beyond its index comes from another history.
        let own = catalog.timeline_of(&lineage);
        let is_ahead = |own: &Timeline| own.newest().index() > self.subject.index();
        if own.is_some_and(|own| is_ahead(own) || has_other_history(own, &lineage)) {
            tracing::error!(
                "the backups have a state that this cluster never had, so its data is a copy or \
                 was set back; beginning a new timeline"
            );
            self.begin_timeline(&lineage, None).await?;
            return Ok(Step::Idle);
        }

        // The next backup needs a higher index than all listed ones. The newest may be from a
        // history that the cluster has lost, and a restore could not tell which of the two to take.
        // An idle cluster raises its index by storing its lineage unchanged.
        if own.is_some_and(|own| own.newest().index() == self.subject.index()) {
            let (expected, unchanged) = self.lineage_with_bytes();
            let command = self.subject.lineage_command(expected, unchanged.encode());
            let Ok(()) = self.member.commit(command).await else { return Ok(Step::Idle) };
        }

        // This is the first listing by any writer of this timeline.
        if lineage.ends.is_none() {
            self.end_earlier_timelines(catalog, &lineage).await;
        }

        // The listing may lack backups that were recorded after it began, so the check is of the
        // chain in `listed`.
        if self.knows_chain(listed) {
            self.check_chain(own, listed).await;
        }

        if let Some(own) = own {
            self.surveys.full_index_min.set(full_index_min(catalog, own));
        }
        Ok(Step::Done)
    }

    /// Records which timelines this one *ends*, so that a restore passes over them. A cluster that
    /// was restored from this directory ends all others that it finds there. Any other cluster ends
    /// none, or one that was given this directory by mistake would hide the real backups.
    async fn end_earlier_timelines(&self, catalog: &Catalog, listed: &Lineage) {
        let mut ends = catalog.last_positions();
        let is_restored_from_here = listed
            .parent
            .is_some_and(|parent| ends.iter().any(|end| end.timeline == parent.timeline));
        if is_restored_from_here {
            ends.retain(|end| Some(end.timeline) != listed.timeline);
        } else {
            ends.clear();
        }

        self.update(|lineage| {
            if lineage.timeline == listed.timeline && lineage.ends.is_none() {
                lineage.ends = Some(ends.clone());
            }
        })
        .await;
    }

    /// Records damage if the listing lacks a backup of the newest chain.
    async fn check_chain(&self, own: Option<&Timeline>, listed: &Lineage) {
        let (Some(full), Some(tip)) = (&listed.full, &listed.tip) else { return };

        // A verifier may already have found a new backup to be damaged, with the older ones intact.
        // Those must stay verified, but `withdraw` below would void them too.
        if listed.is_damaged() {
            return;
        }

        if let Err(error) = check_is_listed(own, full, tip) {
            self.note_damage(&error);
            self.update(|lineage| lineage.withdraw(full, tip)).await;
        }
    }

    pub(super) fn note_damage(&self, error: &dyn std::fmt::Display) {
        let location = &self.settings.location;
        tracing::error!(%location, %error, "a backup is damaged; beginning a new chain");
        self.status.update(|figures| figures.damages += 1);
    }
}

/// The lowest index that the newest full backup of the `own` timeline may have. Below it, another
/// one is due before its time.
fn full_index_min(catalog: &Catalog, own: &Timeline) -> u64 {
    // A restored cluster has ended this timeline, so a restore would take that cluster's data. Only
    // a backup with a higher index shows that this cluster is still running.
    if !catalog.is_active(own) {
        return own.newest().index() + 1;
    }

    // An operator who saves a backup expects later ones not to depend on anything before it.
    let manual = own.fulls().find(|full| full.name.kind == BackupKind::Manual);
    manual.map_or(0, |manual| manual.name.index())
}

/// Fails unless the timeline `own` has `full` and `tip` with their recorded sizes, and all backups
/// that the tip builds on.
fn check_is_listed(own: Option<&Timeline>, full: &Link, tip: &Link) -> Result<(), BackupError> {
    let has_both = |own: &Timeline| {
        own.backups.contains(&full.backup()) && own.backups.contains(&tip.backup())
    };
    match own {
        Some(own) if has_both(own) => {
            let last = own.best_at(tip.name.index()).unwrap_or(tip.backup());
            own.chain(last).map(drop)
        }
        _ => Err(BackupError::damaged(tip.name, "or its full backup is missing or cut")),
    }
}

/// The newest complete full backup of the cluster's timeline, scheduled or manual.
fn newest_listed_full(catalog: &Catalog, lineage: &Lineage) -> Option<BackupName> {
    Some(catalog.timeline_of(lineage)?.fulls().next()?.name)
}

/// Whether the directory is the one with the cluster's newest full backup, or may take its place.
pub(crate) fn has_newest_full(catalog: &Catalog, lineage: &Lineage) -> bool {
    // Any directory will do for the first backup.
    let Some(recorded) = &lineage.full else { return true };
    if catalog.mentions(recorded.name) {
        return true;
    }

    // The tip also proves that this is the right directory. The missing full backup is then damage.
    if lineage.tip.as_ref().is_some_and(|tip| catalog.mentions(tip.name)) {
        return true;
    }

    // An authentic full backup that is at least as new replaces the recorded one. An operator
    // accepts an empty directory by saving one.
    newest_listed_full(catalog, lineage).is_some_and(|full| full.index() >= recorded.name.index())
}

/// Whether a backup builds on a tip that this cluster has never recorded. A writer continues only
/// recorded backups (backup invariant 1), so that one was recorded in another history of the log.
pub(crate) fn has_other_history(own: &Timeline, lineage: &Lineage) -> bool {
    // An incremental backup has its writer's tip in its name, and a full backup in its manifest.
    let in_names = own.backups.iter().filter_map(|backup| backup.name.after());
    let in_manifest = own.lineage.as_ref().and_then(|stored| stored.tip.as_ref());
    let Some(latest_tip) = in_names.chain(in_manifest.map(|tip| tip.name.index())).max() else {
        return false;
    };

    match &lineage.tip {
        Some(recorded) => latest_tip > recorded.name.index(),
        None => true,
    }
}
