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

impl Retention {
    /// Deletes the expired backups and the leftovers of the lineage's timeline. Returns how many
    /// expired backups are still there, because the store has refused to delete them.
    pub(super) fn prune(self, repository: &Repository, lineage: &Lineage) -> io::Result<usize> {
        let Some(newest) = lineage.full.as_ref().map(|full| full.name) else { return Ok(0) };
        let catalog = Catalog::since(repository, lineage.position_at(0))?;
        let Some(own) = newest.timeline().and_then(|id| catalog.timeline(id)) else { return Ok(0) };

        // The names suffice to see that nothing has expired. But before anything is deleted, read
        // the manifests, so that an emptied or forged backup does not displace a good one.
        let scheduled = own.fulls().filter(|full| full.name.kind == BackupKind::Full);
        let mut fulls: Vec<Backup> = scheduled.copied().collect();
        if !self.expired(own, &fulls, lineage).is_empty() {
            fulls = with_valid_manifest(repository, fulls)?;
        }
        let undeleted = delete_all(repository, &self.expired(own, &fulls, lineage));

        // Remove what failed uploads and deletions have left. An object from the newest full
        // backup's state on stays, because its upload may still be running.
        for (object, Backup { name, .. }) in &catalog.leftovers {
            let is_own = name.kind != BackupKind::Manual && name.timeline() == Some(own.id);
            if is_own && name.index() < newest.index() {
                // It may be locked, and then goes at a later pruning.
                let _ = repository.bucket.delete(object);
            }
        }
        Ok(undeleted)
    }

    /// Deletes the expired manual backups of the store whose backup `newest` has just been saved
    /// and read back. Only the timeline identifies a store, because one that begins anew under the
    /// same flags has the same cluster ID. So nothing is deleted if `newest` has none.
    ///
    /// # Errors
    /// The directory cannot be listed, or an expired backup cannot be deleted.
    pub fn prune_saved(self, repository: &Repository, newest: BackupName) -> io::Result<()> {
        let catalog = Catalog::since(repository, None)?;
        let Some(own) = newest.timeline().and_then(|id| catalog.timeline(id)) else {
            return Ok(());
        };

        // A backup that sorts after `newest` stays: the disk or the clock has been set back since.
        let is_counted = |name: BackupName| name.kind == BackupKind::Manual && name <= newest;
        let saved = own.fulls().filter(|full| is_counted(full.name)).copied().collect();
        let saved = with_valid_manifest(repository, saved)?;
        let names = saved.iter().map(|full| full.name);
        let daily = self.last_of_each_day(names.clone(), newest);
        let expired: Vec<_> =
            names.skip(self.last.max(1)).filter(|name| !daily.contains(name)).collect();
        if delete_all(repository, &expired) > 0 {
            return Err(io::Error::other(
                "cannot delete all expired backups; check the permissions",
            ));
        }

        // Remove what interrupted saves have left.
        for (object, Backup { name, .. }) in &catalog.leftovers {
            if is_counted(*name) && name.timeline() == Some(own.id) {
                repository.bucket.delete(object)?;
            }
        }
        Ok(())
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

/// Deletes backups, and goes on after one that is locked. Returns how many are left.
fn delete_all(repository: &Repository, expired: &[BackupName]) -> usize {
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

    if let Some(error) = last_error {
        tracing::warn!(
            left,
            %error,
            "cannot delete some expired backups yet; unless they are locked, check the permissions"
        );
    }
    left
}
