//! What a directory holds, as far as a listing shows: its timelines, and their chains.
//!
//! A restored cluster *ends* the timelines that it finds, at the states that they have reached. A
//! timeline is *active* unless it was ended at its newest state.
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
    /// Each after those that it has ended.
    pub timelines: Vec<Timeline>,
    /// The manual backups of clusters without a schedule, by revision.
    pub without_timeline: Vec<Backup>,
    /// The objects of unfinished uploads and deletions, each with the backup that it belongs to.
    pub leftovers: Vec<(String, Backup)>,
    /// What is named like a backup, but was not written with the repository's key.
    pub foreign: BTreeSet<BackupName>,
    /// Whether there are manifests under other names.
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
        Catalog::list(repository, |newest| {
            start.filter(|start| start.timeline == newest.timeline).unwrap_or(newest).index
        })
    }

    /// `from` gets the state of a timeline's newest full backup, and returns an index.
    fn list(
        repository: &Repository,
        from: impl Fn(TimelinePosition) -> u64,
    ) -> io::Result<Catalog> {
        let mut catalog = Catalog::default();
        let mut fulls_by_timeline = BTreeMap::<_, Vec<_>>::new();
        let objects = repository.bucket.list("", "")?;

        // A timeline whose full backups are lost must not vanish, or its parent would be restored.
        if objects.iter().any(|(name, _)| name == INCREMENTALS.trim_end_matches('/')) {
            for (directory, _) in repository.bucket.list(INCREMENTALS, "")? {
                let id = directory.strip_prefix(INCREMENTALS).and_then(TimelineId::parse);
                fulls_by_timeline.extend(id.map(|id| (id, Vec::new())));
            }
        }
        for full in catalog.sort_out(repository, objects) {
            match full.name.timeline() {
                Some(id) => fulls_by_timeline.entry(id).or_default().push(full),
                None => catalog.without_timeline.push(full),
            }
        }

        for (id, mut backups) in fulls_by_timeline {
            let newest = backups.last().map_or(0, |full| full.name.index());
            let start = TimelinePosition {
                timeline: id,
                index: from(TimelinePosition { timeline: id, index: newest }),
            };
            let lineage = newest_lineage(repository, &backups)?;
            let incrementals = repository.bucket.list(&id.directory(), &start.prefix())?;
            backups.extend(catalog.sort_out(repository, incrementals));
            backups.sort_unstable();
            if !backups.is_empty() {
                catalog.timelines.push(Timeline { id, backups, lineage });
            }
        }
        catalog
            .timelines
            .sort_by_key(|timeline| (timeline.ends().len(), timeline.newest().revision));
        Ok(catalog)
    }

    /// Returns the complete backups among `objects` in order, and keeps the other objects.
    fn sort_out(&mut self, repository: &Repository, objects: Vec<(String, u64)>) -> Vec<Backup> {
        let (objects, mut complete) = (BTreeMap::from_iter(objects), Vec::new());
        for (object, &bytes) in &objects {
            let (stem, is_draft) =
                object.split_once('#').map_or((&**object, false), |(stem, _)| (stem, true));
            let stem = stem.strip_suffix(MANIFEST_ENDING).unwrap_or(stem);
            let Some(name) = BackupName::parse(stem) else {
                self.has_unknown |= object.ends_with(MANIFEST_ENDING);
                continue;
            };

            let has = |ending| objects.contains_key(&format!("{stem}{ending}"));
            let lacks_manifest = name.after().is_none() && !has(MANIFEST_ENDING);
            if repository.is_foreign(name) {
                self.foreign.extend((!is_draft).then_some(name));
            } else if is_draft || !has("") || lacks_manifest {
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

    /// Whether no other timeline has ended this one at its newest state.
    #[must_use]
    pub fn is_active(&self, timeline: &Timeline) -> bool {
        !self.is_ended_at(TimelinePosition {
            timeline: timeline.id,
            index: timeline.newest().index(),
        })
    }

    /// Whether a restored cluster has succeeded this state, or a later one of its timeline.
    pub(super) fn is_ended_at(&self, position: TimelinePosition) -> bool {
        let mut ends = self.timelines.iter().flat_map(Timeline::ends);
        ends.any(|end| end.timeline == position.timeline && end.index >= position.index)
    }

    /// The active timelines.
    pub fn active(&self) -> impl Iterator<Item = &Timeline> {
        self.timelines.iter().filter(|timeline| self.is_active(timeline))
    }

    /// The newest state of each timeline, whoever has written it.
    pub(super) fn last_positions(&self) -> Vec<TimelinePosition> {
        let names = self.timelines.iter().map(Timeline::newest).chain(self.foreign.clone());
        let positions: BTreeSet<_> = names.filter_map(|name| name.position).collect();
        let last: BTreeMap<_, _> =
            positions.into_iter().map(|last| (last.timeline, last)).collect();
        last.into_values().collect()
    }

    /// The full backups of which only the manifest is left.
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

    fn ends(&self) -> &[TimelinePosition] {
        self.lineage.as_ref().and_then(|lineage| lineage.ends.as_deref()).unwrap_or_default()
    }

    /// The full backups, scheduled or manual, the newest first.
    pub(super) fn fulls(&self) -> impl Iterator<Item = &Backup> {
        self.backups.iter().rev().filter(|backup| backup.name.after().is_none())
    }

    /// The scheduled backups of the state at `index`, the best first.
    pub(super) fn at(&self, index: u64) -> impl Iterator<Item = Backup> {
        let end = self.backups.partition_point(|backup| backup.name.index() <= index);
        let backups = self.backups[..end].iter().rev().copied();
        let backups = backups.take_while(move |backup| backup.name.index() == index);
        backups.filter(|backup| backup.name.kind != BackupKind::Manual)
    }

    /// The backup that `backup` builds on; `None` if it is a full backup.
    pub(super) fn predecessor(&self, backup: BackupName) -> Result<Option<Backup>, BackupError> {
        let Some(index) = backup.after() else { return Ok(None) };
        let missing = || {
            let name = format!("{}-*", TimelinePosition { timeline: self.id, index }.prefix());
            let before = backup.moment();
            BackupError::damaged(name, format!("or its full backup is missing before {before}"))
        };
        self.at(index).next().ok_or_else(missing).map(Some)
    }

    /// An error for each state that cannot be restored because the backup before it is missing.
    pub fn gaps(&self) -> impl Iterator<Item = BackupError> {
        let is_best = |backup: &&Backup| self.at(backup.name.index()).next() == Some(**backup);
        self.backups.iter().filter(is_best).filter_map(|backup| self.predecessor(backup.name).err())
    }

    /// What it takes to restore the state of `last`.
    pub(super) fn chain(&self, last: Backup) -> Result<Chain, BackupError> {
        let mut span = Chain { full: last, incrementals: Vec::new() };
        while let Some(predecessor) = self.predecessor(span.full.name)? {
            span.incrementals.push(std::mem::replace(&mut span.full, predecessor));
        }
        span.incrementals.reverse();
        Ok(span)
    }

    /// All that can be restored, in order. The backups after a missing one are in no span.
    #[must_use]
    pub fn chains(&self) -> Vec<Chain> {
        let (mut spans, mut span_of) = (Vec::<Chain>::new(), BTreeMap::new());
        for backup @ Backup { name, .. } in self.backups.iter().copied() {
            let Some(after) = name.after() else {
                span_of
                    .extend((name.kind == BackupKind::Full).then(|| (name.index(), spans.len())));
                spans.push(Chain { full: backup, incrementals: Vec::new() });
                continue;
            };
            if let Some(&at) = span_of.get(&after) {
                span_of.insert(name.index(), at);
                spans[at].incrementals.push(backup);
            }
        }
        spans
    }
}

impl Chain {
    /// Its backups, in order.
    pub fn backups(&self) -> impl Iterator<Item = Backup> {
        [self.full].into_iter().chain(self.incrementals.iter().copied())
    }
}
