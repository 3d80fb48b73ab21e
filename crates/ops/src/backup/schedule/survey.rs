//! Compares the directory with what the cluster remembers.
//!
//! Each member lists the directory once a minute, and after each full backup. So wrong credentials
//! and missing mounts show before the member has a duty. A writer uploads nothing before a survey
//! has shown that the directory holds its own history.

use std::cell::Cell;
use std::time::Duration;

use super::{Schedule, Step, StepResult};
use crate::backup::lineage::{Holder, index_of};
use crate::backup::{
    BackupError, BackupKind, BackupName, Catalog, Consensus, Lineage, Subject, Timeline, TimelineId,
};
use crate::runtime::Runtime;

/// How often a member lists the directory while nothing else calls for it.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);

/// A member whose listing takes this long gives up its duties. A share that hangs reports no error.
const LISTING_TIME_MAX: Duration = Duration::from_secs(60);

/// The parts of a lineage for which a survey holds.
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
    listing_since: Cell<Option<Duration>>,
    /// Whether the directory lacked the cluster's newest full backup.
    pub(super) lacks_full: Cell<bool>,
    /// The newest full backup of the timeline in the directory, by which that can be recognised.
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

    pub(super) async fn survey_if_due(&self) -> StepResult {
        let (lineage, now) = (self.lineage(), self.runtime.now());
        let interval = SURVEY_INTERVAL.min(self.settings.interval);
        let is_recent = self.surveys.last.get().is_some_and(|(_, at)| now < at + interval);
        if is_recent && self.surveys.covers(&lineage) {
            return Ok(Step::Idle);
        }
        // A writer's survey needs the cluster, and listings cost money.
        if self.holds(lineage.writer) && self.member.catch_up().await.is_err() {
            return Ok(Step::Idle);
        }

        let start = lineage.position_at(index_of(lineage.full.as_ref()).unwrap_or(0));
        self.surveys.listing_since.set(Some(self.runtime.now()));
        let listed = self.blocking(move |repository| Catalog::since(repository, start)).await;
        self.surveys.listing_since.set(None);
        let catalog = listed?;

        self.report_strangers(&catalog, &lineage);
        self.check_directory(&catalog, &lineage)?;
        if self.holds(lineage.writer) && self.reconcile(&catalog, &lineage).await? == Step::Idle {
            return Ok(Step::Idle);
        }
        self.surveys.last.set(Some((Scope::of(&lineage), now)));
        Ok(Step::Done)
    }

    /// Reports the backups of other clusters, and the objects of those who lack the key.
    fn report_strangers(&self, catalog: &Catalog, lineage: &Lineage) {
        let location = &self.settings.location;
        let has_own = lineage.timeline.is_some_and(|id| catalog.timeline(id).is_some());
        let others = catalog.active().filter(|other| has_own && Some(other.id) != lineage.timeline);
        let others: Vec<_> = others.map(|other| other.id.to_string()).collect();
        // With a wrong key all objects look foreign, and that has a report of its own.
        let foreign = if self.has_key(lineage) { catalog.foreign.len() } else { 0 };

        let before = self.status.figures();
        self.status.update(|figures| {
            figures.other_timelines = others.len();
            figures.foreign_objects = foreign;
        });
        if others.len() > before.other_timelines {
            tracing::error!(
                %location,
                own = lineage.timeline.map(|id| id.to_string()),
                others = others.join(", "),
                "another cluster has backups in this directory, so a restore will wait until it is \
                 told which to take; give that cluster a directory of its own, and move its backups"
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

    /// Fails if this member must not write to the directory. Under another URL than the last
    /// writer's, it may begin a new chain, because that is how an operator moves the backups.
    fn check_directory(&self, catalog: &Catalog, lineage: &Lineage) -> Result<(), BackupError> {
        let lacks_full = !has_newest_full(catalog, lineage);
        self.surveys.lacks_full.set(lacks_full);
        self.status.update(|figures| figures.has_wrong_directory = lacks_full);

        if lacks_full && lineage.url == self.settings.location.to_string() {
            return Err(BackupError::WrongDirectory);
        }
        let is_encrypted = lineage.full.as_ref().is_some_and(|full| full.name.is_encrypted);
        if !lacks_full && is_encrypted && !self.repository.encrypts() {
            return Err(BackupError::WouldBePlain);
        }

        // Only an accepted directory gives a landmark, since an upload may be about to begin.
        let own = lineage.timeline.and_then(|id| catalog.timeline(id));
        let newest = own.and_then(|own| own.fulls().next()).map(|full| full.name);
        let recorded = lineage.full.as_ref().map(|full| full.name);
        self.surveys.landmark.set(newest.max(recorded.filter(|full| catalog.mentions(*full))));
        Ok(())
    }

    /// Draws the writer's conclusions from a listing that was begun with the lineage `listed`.
    /// Returns [`Step::Idle`] if the survey has to be repeated.
    async fn reconcile(&self, catalog: &Catalog, listed: &Lineage) -> StepResult {
        if self.member.catch_up().await.is_err() {
            return Ok(Step::Idle);
        }
        let lineage = self.lineage();
        if Scope::of(&lineage) != Scope::of(listed) {
            return Ok(Step::Idle);
        }

        let own = lineage.timeline.and_then(|id| catalog.timeline(id));
        let is_ahead = |own: &Timeline| own.newest().index() > self.subject.index();
        if own.is_some_and(|own| is_ahead(own) || has_other_history(own, &lineage)) {
            tracing::error!(
                "the backups have a state that this cluster never had, so its data is a copy or \
                 was set back; beginning a new timeline"
            );
            self.begin_timeline(&lineage, false).await?;
            return Ok(Step::Idle);
        }

        if lineage.ends.is_none() {
            self.end_earlier_timelines(catalog, &lineage).await;
        }
        if self.knows_chain(listed) {
            self.check_chain(own, listed).await;
        }
        let Some(own) = own else { return Ok(Step::Done) };

        // An operator who saves a backup expects later ones not to depend on anything before it.
        let manual = own.fulls().find(|full| full.name.kind == BackupKind::Manual);
        let mut index_min = manual.map_or(0, |manual| manual.name.index());

        // A cluster that finds its timeline ended shows that it lives by a newer backup.
        if !catalog.is_active(own) {
            index_min = own.newest().index() + 1;
            let command = self.subject.lineage_command(self.subject.lineage(), lineage.encode());
            if self.subject.index() < index_min && self.member.commit(command).await.is_err() {
                return Ok(Step::Idle);
            }
        }
        self.surveys.full_index_min.set(index_min);
        Ok(Step::Done)
    }

    /// A restored cluster succeeds all that it finds in the directory from which it comes.
    async fn end_earlier_timelines(&self, catalog: &Catalog, listed: &Lineage) {
        let mut ends = catalog.last_positions();
        let is_heir = listed
            .parent
            .is_some_and(|parent| ends.iter().any(|end| end.timeline == parent.timeline));
        ends.retain(|end| is_heir && Some(end.timeline) != listed.timeline);
        self.update(|lineage| {
            if lineage.timeline == listed.timeline {
                lineage.ends.get_or_insert_with(|| ends.clone());
            }
        })
        .await;
    }

    /// Records damage if the listing lacks a backup of the newest chain.
    async fn check_chain(&self, own: Option<&Timeline>, listed: &Lineage) {
        let (Some(full), Some(tip)) = (&listed.full, &listed.tip) else { return };
        let check = || {
            let is_there = |own: &&Timeline| {
                [full, tip].iter().all(|link| own.backups.contains(&link.backup()))
            };
            let missing = || BackupError::damaged(tip.name, "or its full backup is missing or cut");
            let own = own.filter(is_there).ok_or_else(missing)?;
            own.chain(own.at(tip.name.index()).next().unwrap_or(tip.backup()))
        };
        // A verifier may already have found a new backup to be damaged, with the older ones intact.
        if let Err(error) = check()
            && !listed.is_damaged()
        {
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

/// Whether the directory has the cluster's newest full backup, or an authentic one with a later
/// state. The tip also proves that it is the right directory, and a missing full backup is then
/// damage.
pub(super) fn has_newest_full(catalog: &Catalog, lineage: &Lineage) -> bool {
    let Some(recorded) = &lineage.full else { return true };
    let own = lineage.timeline.and_then(|id| catalog.timeline(id));
    let newest = own.and_then(|own| own.fulls().next());
    [recorded].into_iter().chain(&lineage.tip).any(|link| catalog.mentions(link.name))
        || newest.is_some_and(|newest| newest.name.index() >= recorded.name.index())
}

/// Whether a backup builds on a tip that this cluster has never recorded. A writer continues only
/// recorded backups (backup invariant 1), so that one was recorded in another history of the log.
pub(super) fn has_other_history(own: &Timeline, lineage: &Lineage) -> bool {
    let in_manifest = own.lineage.as_ref().and_then(|theirs| index_of(theirs.tip.as_ref()));
    let continued = own.backups.iter().map(|backup| backup.name.after()).max().flatten();
    in_manifest.max(continued) > index_of(lineage.tip.as_ref())
}
