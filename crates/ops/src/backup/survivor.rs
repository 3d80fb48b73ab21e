//! Compares the member that remains after a loss of quorum with its cluster's backups.
//!
//! A member that was down or cut off may lack writes that the others have acknowledged and backed
//! up. A forced recovery on that member would give them up, although a restore can keep them.

use jangada::identity::{ForceCheck, LogEnd};

use super::schedule::{has_newest_full, has_other_history};
use super::{BackupError, BackupName, Catalog, Lineage, Repository, Timeline};
use crate::revisions::RevisionScale;

/// By how much the clock of a backup's writer may be ahead of the cluster time.
const CLOCK_SKEW_MS_MAX: u64 = 1_000;

/// What is known of a member that may have to continue alone.
#[derive(Clone, Debug, Default)]
pub struct Survivor {
    /// Its cluster ID.
    pub cluster: u64,
    /// The lineage that it has once it has applied its whole log; the default if that is unknown.
    pub lineage: Lineage,
    /// Its last index, if the names of the backups have log indexes.
    pub last: Option<u64>,
    /// The cluster time of its last entry, in Unix milliseconds.
    pub time_ms: u64,
}

/// What a directory has of a survivor's history, and of those that were restored from it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Comparison {
    /// The backup with the highest revision.
    pub newest: Option<BackupName>,
    /// The same among the backups that have changes which the survivor lacks.
    pub newer: Option<BackupName>,
    /// Whether the directory lacks the last backups that the survivor knows of. Newer ones may then
    /// lie elsewhere, as on a share that is not mounted.
    pub lacks_known: bool,
}

impl Survivor {
    /// Compares the survivor with a listing of the directory.
    ///
    /// # Errors
    /// The directory cannot be listed, or has a newer backup under another key.
    pub fn compare(&self, repository: &Repository) -> Result<Comparison, BackupError> {
        let repository = repository.whole_directory().with_deleted()?;
        let catalog = Catalog::since(&repository, None)?;
        let is_own =
            |name: &BackupName| name.timeline().is_some_and(|id| id.cluster == self.cluster);
        if let Some(name) = catalog.foreign.iter().rfind(|name| is_own(name) && self.lacks(**name))
        {
            return Err(BackupError::Foreign(name.to_string()));
        }

        let related = || catalog.timelines.iter().filter(|it| self.is_related(&catalog, it));
        let by_revision = |name: &BackupName| (name.revision, name.taken_ms);
        let newer = related().filter(|timeline| self.is_behind(timeline));
        Ok(Comparison {
            newest: related().map(Timeline::newest).max_by_key(by_revision),
            newer: newer.map(Timeline::newest).max_by_key(by_revision),
            lacks_known: !has_newest_full(&catalog, &self.lineage),
        })
    }

    /// Why directories that [lack the known backups](Comparison::lacks_known) prove nothing.
    #[must_use]
    pub fn backups_elsewhere(&self) -> String {
        format!(
            "the cluster's last backups, which it wrote to {}, were not found",
            self.lineage.url
        )
    }

    /// The check that keeps a forced start from going on behind the backups in `repositories`.
    /// `advice` says how to restore those instead; `None` if the operator has overruled them.
    pub fn force_check(
        self,
        repositories: Vec<Repository>,
        scale: RevisionScale,
        advice: Option<String>,
    ) -> ForceCheck {
        Box::new(move |LogEnd { time_ms, .. }| {
            let survivor = Survivor { time_ms, ..self.clone() };
            let (mut revision_max, mut problems) = (0, Vec::new());
            let mut lacks_known = !repositories.is_empty();
            for repository in &repositories {
                let location = repository.location();
                tracing::info!(%location, "comparing the log with the backups");
                match survivor.compare(repository) {
                    Ok(compared) => {
                        revision_max =
                            revision_max.max(compared.newest.map_or(0, |it| it.revision));
                        lacks_known &= compared.lacks_known;
                        problems.extend(compared.newer.map(|newer| format!(
                            "the backups in {location} are newer than this member's log, up to {}",
                            newer.moment()
                        )));
                    }
                    Err(error) => problems.push(format!(
                        "the backups in {location} may be newer than this member's log, and cannot \
                         be read ({error})"
                    )),
                }
            }
            problems.extend(lacks_known.then(|| survivor.backups_elsewhere()));

            match (problems.first(), &advice) {
                (None, _) => {}
                (Some(problem), None) => tracing::warn!("{problem}; going on, as ordered"),
                (Some(problem), Some(advice)) => {
                    return Err(format!(
                        "{problem}; to keep their writes, {advice}; to give those up, add \
                         --ignore-backups"
                    ));
                }
            }
            Ok(scale.time_above(revision_max))
        })
    }

    /// Whether `timeline` is of the survivor's cluster, or descends from one that is.
    fn is_related(&self, catalog: &Catalog, timeline: &Timeline) -> bool {
        let parent_of = |id| Some(catalog.timeline(id)?.parent()?.timeline);
        // The limit ends the search even if the manifests name their parents in a circle.
        let ancestry = std::iter::successors(Some(timeline.id), |id| parent_of(*id));
        ancestry.take(catalog.timelines.len() + 1).any(|id| id.cluster == self.cluster)
    }

    /// Whether `timeline` has changes that the survivor lacks. A deposed leader's log may be longer
    /// than the backups, and yet lack the records of the latest ones.
    fn is_behind(&self, timeline: &Timeline) -> bool {
        let is_own = self.lineage.timeline == Some(timeline.id);
        self.lacks(timeline.newest()) || is_own && has_other_history(timeline, &self.lineage)
    }

    /// Whether the state of this backup lies beyond the survivor's log. Only within one timeline
    /// can the indexes tell that, and otherwise the times must.
    fn lacks(&self, backup: BackupName) -> bool {
        let has_higher_index = self.last.is_some_and(|last| backup.index() > last);
        let is_later = backup.taken_ms > self.time_ms.saturating_add(CLOCK_SKEW_MS_MAX);
        match (self.lineage.timeline, backup.timeline()) {
            (Some(own), Some(other)) if own == other => has_higher_index,
            // The survivor may have missed the beginning of its cluster's timeline.
            (None, Some(other)) if other.cluster == self.cluster => has_higher_index || is_later,
            _ => is_later,
        }
    }
}
