//! What a directory holds, as far as a listing shows: its timelines, and their chains.
//!
//! A *timeline* has the backups of one history of a cluster. A full backup counts only with its
//! *manifest*, a second object with its checksum and its *lineage*, the cluster's record of where
//! it comes from and of its backups.
//!
//! A restored cluster *ends* the timelines that it finds, at the states that they have reached. A
//! timeline is *active* unless it was ended at its newest state. A restore takes the active one.
//!
//! For example, production has reached the index 70 when a rehearsal is restored from its directory
//! and writes there too. The rehearsal ends production's timeline at 70. Production's next backup
//! has the index 75, so both timelines are active, and a restore has to be told which to take.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::name::INCREMENTALS;
use super::repository::MANIFEST_ENDING;
use super::{
    Backup, BackupError, BackupKind, BackupName, Lineage, Repository, TimelineId, TimelinePosition,
};

/// The backups in a directory.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The timelines, each after those that it has ended.
    pub timelines: Vec<Timeline>,
    /// The manual backups of clusters without a schedule, by revision.
    pub without_timeline: Vec<Backup>,
    /// The objects of unfinished uploads and deletions, each with the backup that it belongs to.
    pub leftovers: Vec<(String, Backup)>,
    /// What is named like a backup, but was not written with the repository's key.
    pub foreign: BTreeSet<BackupName>,
    /// Whether there are manifests of objects that are not named like backups. A restore then does
    /// not take the directory for an empty one.
    pub(super) has_unknown: bool,
}

/// The backups of one history.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    /// Its ID.
    pub id: TimelineId,
    /// Its incremental backups, and its full backups that have a manifest, in order. In a catalog,
    /// it is never empty.
    pub backups: Vec<Backup>,
    /// What the newest valid manifest says.
    pub lineage: Option<Lineage>,
}

/// A full backup, and the states after it that can be restored from it.
#[derive(Debug)]
pub struct Chain {
    /// The full backup.
    pub full: Backup,
    /// The incremental backups that build on it, in order.
    pub incrementals: Vec<Backup>,
}

impl Catalog {
    /// Lists all backups. It reads one manifest of each timeline, and no backup.
    ///
    /// # Errors
    /// The store fails, or the directory does not exist.
    pub fn of(repository: &Repository) -> io::Result<Catalog> {
        Catalog::list(repository, |_| 0)
    }

    /// Lists the incremental backups only from `start` on, and in each other timeline only from its
    /// newest full backup on.
    pub(super) fn since(
        repository: &Repository,
        start: Option<TimelinePosition>,
    ) -> io::Result<Catalog> {
        Catalog::list(repository, |newest_full| match start {
            Some(start) if start.timeline == newest_full.timeline => start.index,
            _ => newest_full.index,
        })
    }

    /// Lists all full backups, and the incremental backups of each timeline from some index on.
    /// `first_index` returns that index, given the position of the timeline's newest full backup.
    fn list(
        repository: &Repository,
        first_index: impl Fn(TimelinePosition) -> u64,
    ) -> io::Result<Catalog> {
        let mut catalog = Catalog::default();
        let mut fulls_by_timeline = BTreeMap::<_, Vec<_>>::new();
        let objects = repository.bucket.list("", "")?;

        // Each subdirectory of incremental backups stands for a timeline. One whose full backups
        // are lost must not vanish from the catalog, or its parent would be restored in its stead.
        if objects.iter().any(|(name, _)| name == INCREMENTALS.trim_end_matches('/')) {
            for (directory, _) in repository.bucket.list(INCREMENTALS, "")? {
                if let Some(id) = directory.strip_prefix(INCREMENTALS).and_then(TimelineId::parse) {
                    fulls_by_timeline.insert(id, Vec::new());
                }
            }
        }

        // The full backups of all timelines lie together at the top.
        for full in catalog.sort_out(repository, objects) {
            match full.name.timeline() {
                Some(id) => fulls_by_timeline.entry(id).or_default().push(full),
                None => catalog.without_timeline.push(full),
            }
        }

        // Add each timeline's lineage and incremental backups.
        for (id, mut backups) in fulls_by_timeline {
            let lineage = newest_lineage(repository, &backups)?;

            let index = backups.last().map_or(0, |full| full.name.index());
            let newest_full = TimelinePosition { timeline: id, index };
            let start = TimelinePosition { timeline: id, index: first_index(newest_full) };
            let incrementals = repository.bucket.list(&id.directory(), &start.prefix())?;
            backups.extend(catalog.sort_out(repository, incrementals));
            backups.sort_unstable();

            if !backups.is_empty() {
                catalog.timelines.push(Timeline { id, backups, lineage });
            }
        }

        // A restored cluster ends all timelines that it finds, so a later one has more ends.
        catalog
            .timelines
            .sort_by_key(|timeline| (timeline.ends().len(), timeline.newest().revision));
        Ok(catalog)
    }

    /// Returns the complete backups among `objects`, in order. Notes the other objects in
    /// `foreign`, `leftovers` or `has_unknown`.
    fn sort_out(&mut self, repository: &Repository, objects: Vec<(String, u64)>) -> Vec<Backup> {
        let objects = BTreeMap::from_iter(objects);
        let mut complete = Vec::new();
        for (object, &bytes) in &objects {
            // An object is a backup `STEM`, or its manifest `STEM.sha256`. While either is being
            // written to a local directory, it is a draft, whose name ends in `#NUMBER`.
            let (final_name, is_draft) = match object.split_once('#') {
                Some((final_name, _)) => (final_name, true),
                None => (object.as_str(), false),
            };
            let stem = final_name.strip_suffix(MANIFEST_ENDING).unwrap_or(final_name);
            let Some(name) = BackupName::parse(stem) else {
                self.has_unknown |= object.ends_with(MANIFEST_ENDING);
                continue;
            };

            if repository.is_foreign(name) {
                if !is_draft {
                    self.foreign.insert(name);
                }
                continue;
            }

            // A full backup and its manifest count only together. They then make one backup, which
            // is listed with the size of the object `STEM`.
            let has_manifest = || objects.contains_key(&format!("{stem}{MANIFEST_ENDING}"));
            let is_whole = objects.contains_key(stem) && (name.is_incremental() || has_manifest());
            if is_draft || !is_whole {
                self.leftovers.push((object.clone(), Backup { name, bytes }));
            } else if stem == object {
                complete.push(Backup { name, bytes });
            }
        }
        complete.sort_unstable();
        complete
    }

    /// The timeline with this ID.
    #[must_use]
    pub fn timeline(&self, id: TimelineId) -> Option<&Timeline> {
        self.timelines.iter().find(|timeline| timeline.id == id)
    }

    /// The timeline of the cluster that has this lineage.
    pub(super) fn timeline_of(&self, lineage: &Lineage) -> Option<&Timeline> {
        self.timeline(lineage.timeline?)
    }

    /// Whether no other timeline has ended this one at its newest state.
    #[must_use]
    pub fn is_active(&self, timeline: &Timeline) -> bool {
        !self.is_ended_at(TimelinePosition {
            timeline: timeline.id,
            index: timeline.newest().index(),
        })
    }

    /// Whether a restored cluster has ended the timeline of `position` at that state or a later
    /// one.
    pub(super) fn is_ended_at(&self, position: TimelinePosition) -> bool {
        let mut ends = self.timelines.iter().flat_map(Timeline::ends);
        ends.any(|end| end.timeline == position.timeline && end.index >= position.index)
    }

    /// The active timelines.
    pub fn active(&self) -> impl Iterator<Item = &Timeline> {
        self.timelines.iter().filter(|timeline| self.is_active(timeline))
    }

    /// The newest state of each timeline, including those of foreign objects. A restored cluster
    /// ends them too, or they would stop every later restore.
    pub(super) fn last_positions(&self) -> Vec<TimelinePosition> {
        let names = self.timelines.iter().map(Timeline::newest).chain(self.foreign.clone());
        let positions: BTreeSet<_> = names.filter_map(|name| name.position).collect();
        // The positions are in order, so the last one of each timeline replaces the others.
        let last: BTreeMap<_, _> =
            positions.into_iter().map(|last| (last.timeline, last)).collect();
        last.into_values().collect()
    }

    /// The full backups of which only the manifest is left. An upload stores the manifest last, and
    /// a deletion removes it first, so neither can have caused that.
    pub(super) fn lost(&self) -> impl Iterator<Item = BackupName> {
        let leftovers = self.leftovers.iter();
        leftovers.filter(|(object, _)| object.ends_with(MANIFEST_ENDING)).map(|(_, full)| full.name)
    }

    /// Whether any object has the name of this backup, or of its manifest.
    pub(super) fn mentions(&self, name: BackupName) -> bool {
        let complete = self.timelines.iter().flat_map(|timeline| &timeline.backups);
        let mut own = complete.chain(self.leftovers.iter().map(|(_, backup)| backup));
        self.foreign.contains(&name) || own.any(|backup| backup.name == name)
    }
}

/// The lineage in the last valid manifest of `fulls`.
fn newest_lineage(repository: &Repository, fulls: &[Backup]) -> io::Result<Option<Lineage>> {
    for full in fulls.iter().rev() {
        if let Some(manifest) = repository.manifest(&full.name.to_string())? {
            return Ok(Some(manifest.lineage));
        }
    }
    Ok(None)
}

impl Timeline {
    /// The backup with the newest state.
    #[must_use]
    pub fn newest(&self) -> BackupName {
        self.backups[self.backups.len() - 1].name
    }

    /// The state from which its cluster was restored.
    #[must_use]
    pub fn parent(&self) -> Option<TimelinePosition> {
        self.lineage.as_ref()?.parent
    }

    /// The timelines that this one has ended, each with the state that it had reached by then.
    fn ends(&self) -> &[TimelinePosition] {
        self.lineage.as_ref().and_then(|lineage| lineage.ends.as_deref()).unwrap_or_default()
    }

    /// The full backups, scheduled or manual, the newest first.
    pub(super) fn fulls(&self) -> impl Iterator<Item = &Backup> {
        self.backups.iter().rev().filter(|backup| !backup.name.is_incremental())
    }

    /// The scheduled backups of the state at `index`, the best first: a full backup comes before an
    /// incremental one, because it needs no other backup. Manual backups are left out, because no
    /// incremental backup builds on one.
    pub(super) fn at(&self, index: u64) -> impl Iterator<Item = Backup> {
        let end = self.backups.partition_point(|backup| backup.name.index() <= index);
        let backups = self.backups[..end].iter().rev().copied();
        let backups = backups.take_while(move |backup| backup.name.index() == index);
        backups.filter(|backup| backup.name.kind != BackupKind::Manual)
    }

    /// The scheduled backup from which a restore takes the state at `index`.
    pub(super) fn best_at(&self, index: u64) -> Option<Backup> {
        self.at(index).next()
    }

    /// The backup that `backup` builds on; `None` if `backup` is a full backup. Fails if the
    /// predecessor is missing.
    pub(super) fn predecessor(&self, backup: BackupName) -> Result<Option<Backup>, BackupError> {
        let Some(index) = backup.after() else { return Ok(None) };
        if let Some(predecessor) = self.best_at(index) {
            return Ok(Some(predecessor));
        }

        // Only the beginning of the missing backup's name is known.
        let name = format!("{}-*", TimelinePosition { timeline: self.id, index }.prefix());
        let before = backup.moment();
        Err(BackupError::damaged(name, format!("or its full backup is missing before {before}")))
    }

    /// An error for each state that cannot be restored because the backup before it is missing.
    pub fn gaps(&self) -> impl Iterator<Item = BackupError> {
        let is_best = |backup: &&Backup| self.best_at(backup.name.index()) == Some(**backup);
        self.backups.iter().filter(is_best).filter_map(|backup| self.predecessor(backup.name).err())
    }

    /// What it takes to restore the state of `last`. Fails if one of those backups is missing.
    pub(super) fn chain(&self, last: Backup) -> Result<Chain, BackupError> {
        // Walk back to the nearest full backup, which is the first without a predecessor.
        let mut incrementals = Vec::new();
        let mut current = last;
        while let Some(predecessor) = self.predecessor(current.name)? {
            incrementals.push(current);
            current = predecessor;
        }

        incrementals.reverse();
        Ok(Chain { full: current, incrementals })
    }

    /// All that can be restored, in order: one chain for each full backup. The backups after a
    /// missing one are in no chain.
    #[must_use]
    pub fn chains(&self) -> Vec<Chain> {
        let mut chains = Vec::<Chain>::new();
        // For the index of each state that can be continued, which of the `chains` leads to it.
        let mut chain_of = BTreeMap::new();
        for &backup in &self.backups {
            let index = backup.name.index();
            match backup.name.kind {
                // A full backup sorts after an incremental backup of the same state, so the later
                // ones go to the new chain, and not to the older one.
                BackupKind::Full => {
                    chain_of.insert(index, chains.len());
                    chains.push(Chain { full: backup, incrementals: Vec::new() });
                }
                // Nothing builds on a manual backup.
                BackupKind::Manual => chains.push(Chain { full: backup, incrementals: Vec::new() }),
                BackupKind::Incremental { after } => {
                    if let Some(&chain) = chain_of.get(&after) {
                        chain_of.insert(index, chain);
                        chains[chain].incrementals.push(backup);
                    }
                }
            }
        }
        chains
    }
}

impl Chain {
    /// Its backups, in order.
    pub fn backups(&self) -> impl Iterator<Item = Backup> {
        [self.full].into_iter().chain(self.incrementals.iter().copied())
    }
}
