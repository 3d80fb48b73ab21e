//! Decides which backups stay, and deletes the others.
//!
//! The rules apply twice: counted back from the newest full backup, and from the newest verified
//! one. So backups that nobody can read displace no good ones, and both kinds stay bounded.

use std::collections::BTreeSet;
use std::io;

use super::{Backup, BackupKind, BackupName, Catalog, Lineage, Repository, Timeline};

const DAY_MS: u64 = 86_400_000;

/// After so many refusals in a row, the incremental backups up to the next full backup are taken to
/// be locked too. A long lock would otherwise cost a request for each of them, at every pruning.
const REFUSALS_MAX: usize = 3;

/// Which of a cluster's full backups stay. One that either rule names does.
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

        // Names suffice to see that nothing has expired. But only an intact backup displaces one.
        let scheduled = own.fulls().filter(|full| full.name.kind == BackupKind::Full);
        let mut fulls: Vec<Backup> = scheduled.copied().collect();
        if !self.expired(own, &fulls, lineage).is_empty() {
            fulls = with_valid_manifest(repository, fulls)?;
        }
        let undeleted = delete_all(repository, &self.expired(own, &fulls, lineage));

        for (object, Backup { name, .. }) in &catalog.leftovers {
            let is_own = name.kind != BackupKind::Manual && name.timeline() == Some(own.id);
            if is_own && name.index() < newest.index() {
                // It may be locked, and then goes at a later pruning.
                let _ = repository.bucket.delete(object);
            }
        }
        Ok(undeleted)
    }

    /// The scheduled backups that do not stay, the oldest first. `fulls` are those that count, the
    /// newest first.
    fn expired(self, timeline: &Timeline, fulls: &[Backup], lineage: &Lineage) -> Vec<BackupName> {
        let mut kept = BTreeSet::new();
        if let Some(full) = &lineage.full {
            kept.extend(self.kept(timeline, fulls, full.name, u64::MAX));
        }
        if let Some(full) = &lineage.verified_full {
            // After damage, nothing is known but that the earlier backups once were intact.
            let end = lineage.verified.as_ref().map_or(lineage.broken_at, |last| last.name.index());
            kept.extend(self.kept(timeline, fulls, full.name, end.max(full.name.index())));
        }

        let names = timeline.backups.iter().map(|backup| backup.name);
        names.filter(|name| name.kind != BackupKind::Manual && !kept.contains(name)).collect()
    }

    /// The backups up to the index `end` that stay, if the rules count back from `newest`.
    fn kept(
        self,
        timeline: &Timeline,
        fulls: &[Backup],
        newest: BackupName,
        end: u64,
    ) -> Vec<BackupName> {
        let counted = fulls.iter().map(|full| full.name).filter(|full| *full <= newest);
        let start = counted.clone().nth(self.last.max(1) - 1).map_or(0, |oldest| oldest.index());
        let mut kept = self.last_of_each_day(counted, newest);

        // A backup may build on one from before `start`, if its writer did not know of that one.
        let mut needed = BTreeSet::new();
        let has_full: BTreeSet<_> = fulls.iter().map(|full| full.name.index()).collect();
        for Backup { name, .. } in timeline.backups.iter().rev() {
            let index = name.index();
            if !(start..=end).contains(&index) && !needed.contains(&index) {
                continue;
            }
            kept.push(*name);
            if !has_full.contains(&index) {
                needed.extend(name.after());
            }
        }
        kept
    }

    fn last_of_each_day(
        self,
        fulls: impl Iterator<Item = BackupName>,
        newest: BackupName,
    ) -> Vec<BackupName> {
        // Days after today were written by a wrong clock, or today was. Neither displaces the
        // other.
        let mut days = [BTreeSet::new(), BTreeSet::new()];
        let is_last_of_a_day = |full: &BackupName| {
            let day = full.taken_ms / DAY_MS;
            let days = &mut days[usize::from(day > newest.taken_ms / DAY_MS)];
            days.len() < self.daily && days.insert(day)
        };
        fulls.filter(is_last_of_a_day).collect()
    }
}

/// The full backups whose manifest is authentic, and has their size.
fn with_valid_manifest(repository: &Repository, fulls: Vec<Backup>) -> io::Result<Vec<Backup>> {
    let mut valid = Vec::new();
    for full in fulls {
        let manifest = repository.manifest(&full.name.to_string())?;
        valid.extend(manifest.filter(|manifest| manifest.bytes == full.bytes).map(|_| full));
    }
    Ok(valid)
}

/// Deletes backups, and goes on after one that is locked. Returns how many are left.
fn delete_all(repository: &Repository, expired: &[BackupName]) -> usize {
    let (mut left, mut refusals, mut last_error) = (expired.len(), 0, None);
    for name in expired {
        let is_full = name.after().is_none();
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
