//! Decides which backups stay, and deletes the others.
//!
//! The rules apply twice: counted back from the newest full backup, and from the newest *verified*
//! one, which a member has read back. So backups that nobody can read displace no good ones, and
//! the numbers of both stay bounded. The cluster's [`Lineage`] names those two backups.

use std::collections::BTreeSet;
use std::io;

use super::{Backup, BackupKind, BackupName, Catalog, Lineage, Repository, Timeline};

const DAY_MS: u64 = 86_400_000;

/// After so many refusals in a row, the incremental backups up to the next full backup are taken to
/// be under the bucket's object lock too. A long lock would otherwise cost a request for each of
/// them, at every pruning.
const REFUSALS_MAX: usize = 3;

/// Which of a cluster's full backups stay. A backup stays if either rule names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// The newest ones, at least one. All incremental backups after the oldest of them stay too.
    pub last: usize,
    /// The last one of a day in UTC, for this many of the latest days that have one.
    pub daily: usize,
}

/// What a pruning could not free.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Pruned {
    /// The expired backups that the store has refused to delete.
    pub undeleted: usize,
    /// Whether deleted backups stay in the bucket as versions, which nothing is known to remove.
    pub leaves_versions: bool,
}

impl Pruned {
    /// What to tell the operator if a pruning [leaves versions](Pruned::leaves_versions).
    pub const LIFECYCLE_ADVICE: &str = "the bucket keeps versions, so deleting expired backups \
        frees nothing; give it a lifecycle rule that expires noncurrent versions";
}

/// The outcome of an attempt to delete some backups.
#[derive(Default)]
struct Deletion {
    left: usize,
    last_error: Option<io::Error>,
}

impl Retention {
    /// What must stay even in a full bucket: the newest chain, and the newest verified one.
    const MIN: Retention = Retention { last: 1, daily: 0 };

    /// Deletes the expired backups and the leftovers of the lineage's timeline.
    pub(super) fn prune(self, repository: &Repository, lineage: &Lineage) -> io::Result<Pruned> {
        let Some(newest) = lineage.full.as_ref().map(|full| full.name) else {
            return Ok(Pruned::default());
        };
        free(repository, |view| {
            let catalog = Catalog::since(view, lineage.position_at(0))?;
            let deletion = delete_all(view, &self.expired_in(&catalog, repository, lineage)?);

            // Remove what failed uploads and deletions have left. An object from the newest full
            // backup's state on stays, because its upload may still be running.
            for (object, Backup { name, .. }) in &catalog.leftovers {
                let is_own =
                    name.kind != BackupKind::Manual && name.timeline() == newest.timeline();
                if is_own && name.index() < newest.index() {
                    // It may be locked, and then goes at a later pruning.
                    let _ = view.bucket.delete(object);
                }
            }
            Ok(deletion)
        })
    }

    /// Deletes the oldest chain although it has not expired, because the store is full. Returns its
    /// first backup, or `None` if nothing may go or can be freed.
    pub(super) fn make_room(
        repository: &Repository,
        lineage: &Lineage,
    ) -> io::Result<Option<BackupName>> {
        let keeps_versions = repository.bucket.keeps_versions();
        let view = if keeps_versions { repository.revealed()? } else { Some(repository.clone()) };
        let Some(view) = view else { return Ok(None) };

        let catalog = Catalog::since(&view, lineage.position_at(0))?;
        let spare = Retention::MIN.expired_in(&catalog, repository, lineage)?;
        let Some(chain) = spare.chunk_by(|_, next| next.is_incremental()).next() else {
            return Ok(None);
        };
        Ok((delete_all(&view, chain).left < chain.len()).then_some(chain[0]))
    }

    /// Deletes the expired manual backups of the store whose backup `newest` has just been saved
    /// and read back. Only the timeline identifies a store, because one that begins anew under the
    /// same flags has the same cluster ID. So nothing is deleted if `newest` has none.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn prune_saved(self, repository: &Repository, newest: BackupName) -> io::Result<Pruned> {
        free(repository, |view| {
            let catalog = Catalog::since(view, None)?;
            let Some(own) = newest.timeline().and_then(|id| catalog.timeline(id)) else {
                return Ok(Deletion::default());
            };

            // A backup that sorts after `newest` stays: the disk or the clock has been set back.
            let is_counted = |name: BackupName| name.kind == BackupKind::Manual && name <= newest;
            let saved = own.fulls().filter(|full| is_counted(full.name)).copied().collect();
            let saved = with_valid_manifest(view, saved)?;
            let names = saved.iter().map(|full| full.name);
            let daily = self.last_of_each_day(names.clone(), newest);
            let expired: Vec<_> =
                names.skip(self.last.max(1)).filter(|name| !daily.contains(name)).collect();
            let deletion = delete_all(view, &expired);

            // Remove what interrupted saves have left.
            for (object, Backup { name, .. }) in &catalog.leftovers {
                if is_counted(*name) && name.timeline() == Some(own.id) {
                    let _ = view.bucket.delete(object);
                }
            }
            Ok(deletion)
        })
    }

    /// The expired backups of the lineage's timeline in `catalog`, the oldest first. Only full
    /// backups that are visible in `repository` count towards those that stay.
    fn expired_in(
        self,
        catalog: &Catalog,
        repository: &Repository,
        lineage: &Lineage,
    ) -> io::Result<Vec<BackupName>> {
        let newest = lineage.full.as_ref().and_then(|full| full.name.timeline());
        let Some(own) = newest.and_then(|id| catalog.timeline(id)) else { return Ok(Vec::new()) };

        // The names suffice to see that nothing has expired. But before anything is deleted, read
        // the manifests, so that an emptied or forged backup does not displace a good one.
        let scheduled = own.fulls().filter(|full| full.name.kind == BackupKind::Full);
        let mut fulls: Vec<Backup> = scheduled.copied().collect();
        if !self.expired(own, &fulls, lineage).is_empty() {
            fulls = with_valid_manifest(repository, fulls)?;
        }
        Ok(self.expired(own, &fulls, lineage))
    }

    /// The scheduled backups that do not stay, the oldest first. `fulls` are those that count, the
    /// newest first.
    fn expired(self, timeline: &Timeline, fulls: &[Backup], lineage: &Lineage) -> Vec<BackupName> {
        let mut kept = BTreeSet::new();
        if let Some(full) = &lineage.full {
            kept.extend(self.kept(timeline, fulls, full.name, u64::MAX));
        }

        // Counted back from the newest verified full backup, the backups stay up to the last one
        // that is known to restore. Damage clears `verified`, and they then stay up to the break in
        // the chain, because they once were intact, and may still be the best that a restore can
        // get.
        if let Some(full) = &lineage.verified_full {
            let end = match &lineage.verified {
                Some(last) => last.name.index(),
                None => lineage.broken_at,
            };
            kept.extend(self.kept(timeline, fulls, full.name, end.max(full.name.index())));
        }

        let names = timeline.backups.iter().map(|backup| backup.name);
        names.filter(|name| name.kind != BackupKind::Manual && !kept.contains(name)).collect()
    }

    /// The backups that stay if the rules count back from the full backup `newest`: the daily full
    /// backups, every backup from the oldest of the `last` full backups up to the index `end`, and
    /// all that those build on. `fulls` are the full backups that count, the newest first.
    fn kept(
        self,
        timeline: &Timeline,
        fulls: &[Backup],
        newest: BackupName,
        end: u64,
    ) -> Vec<BackupName> {
        let counted = fulls.iter().map(|full| full.name).filter(|full| *full <= newest);
        let start = match counted.clone().nth(self.last.max(1) - 1) {
            Some(oldest) => oldest.index(),
            // There are fewer full backups than are to stay.
            None => 0,
        };
        let mut kept = self.last_of_each_day(counted, newest);

        // An incremental backup may build on one from before `start`, if its writer did not know of
        // the full backup there. So go from the newest backup to the oldest, and collect the states
        // that the kept ones need. A state that has a full backup needs no earlier one.
        let mut needed = BTreeSet::new();
        let full_indexes: BTreeSet<_> = fulls.iter().map(|full| full.name.index()).collect();
        for Backup { name, .. } in timeline.backups.iter().rev() {
            let index = name.index();
            if !(start..=end).contains(&index) && !needed.contains(&index) {
                continue;
            }
            kept.push(*name);
            if let Some(predecessor) = name.after()
                && !full_indexes.contains(&index)
            {
                needed.insert(predecessor);
            }
        }
        kept
    }

    /// The last full backup of each of the latest `daily` days. `fulls` begin with the newest.
    fn last_of_each_day(
        self,
        fulls: impl Iterator<Item = BackupName>,
        newest: BackupName,
    ) -> Vec<BackupName> {
        // If an older backup has a later day than `newest`, one of the two clocks was wrong, and
        // nobody knows which. So such days are counted apart, and neither kind displaces the other.
        let today = newest.taken_ms / DAY_MS;
        let mut past_days = BTreeSet::new();
        let mut future_days = BTreeSet::new();

        let mut kept = Vec::new();
        for full in fulls {
            let day = full.taken_ms / DAY_MS;
            let days = if day > today { &mut future_days } else { &mut past_days };
            if days.len() < self.daily && !days.contains(&day) {
                days.insert(day);
                kept.push(full);
            }
        }
        kept
    }
}

/// Runs `prune` on a view of the directory in which a deletion frees space. If the credentials may
/// not delete versions, it runs on the plain directory, so that a lifecycle rule can take over.
fn free(
    repository: &Repository,
    prune: impl Fn(&Repository) -> io::Result<Deletion>,
) -> io::Result<Pruned> {
    let bucket = &repository.bucket;
    let revealed = if bucket.keeps_versions() { repository.revealed()? } else { None };
    let is_denied = |deletion: &Deletion| {
        deletion.last_error.as_ref().is_some_and(|it| it.kind() == io::ErrorKind::PermissionDenied)
    };
    let by_version = revealed.as_ref().map(&prune).transpose()?.filter(|it| !is_denied(it));

    let has_rule = || bucket.versions().map_or(Ok(false), |versions| versions.expire_by_rule());
    let leaves_versions = by_version.is_none() && bucket.keeps_versions() && !has_rule()?;
    let Deletion { left, last_error } = by_version.map_or_else(|| prune(repository), Ok)?;
    match last_error {
        Some(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            tracing::info!(left, "some expired backups stay until their lock ends");
        }
        Some(error) => tracing::warn!(
            left,
            %error,
            "cannot delete some expired backups yet; unless they are locked, give the bucket a \
             lifecycle rule that expires them"
        ),
        None => {}
    }
    Ok(Pruned { undeleted: left, leaves_versions })
}

/// The full backups whose manifest is authentic, and has their size.
fn with_valid_manifest(repository: &Repository, fulls: Vec<Backup>) -> io::Result<Vec<Backup>> {
    let mut valid = Vec::new();
    for full in fulls {
        let manifest = repository.manifest(&full.name.to_string())?;
        if manifest.is_some_and(|manifest| manifest.bytes == full.bytes) {
            valid.push(full);
        }
    }
    Ok(valid)
}

/// Deletes backups, and goes on after one that is locked.
fn delete_all(repository: &Repository, expired: &[BackupName]) -> Deletion {
    let mut left = expired.len();
    let mut refusals = 0;
    let mut last_error = None;
    for name in expired {
        // Each full backup is tried. After too many refusals in a row, the incremental backups up
        // to the next one are skipped.
        let is_full = !name.is_incremental();
        if is_full {
            refusals = 0;
        } else if refusals >= REFUSALS_MAX {
            continue;
        }

        if let Err(error) = repository.delete(*name) {
            refusals += 1;
            last_error = Some(error);
            continue;
        }
        refusals = 0;
        left -= 1;
        if is_full {
            tracing::info!(%name, "deleted an expired backup");
        }
    }
    Deletion { left, last_error }
}
