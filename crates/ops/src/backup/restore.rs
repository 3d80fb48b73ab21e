//! Carries out a restore, and gets around damaged objects where it can.
//!
//! A *chain* is a full backup with the incremental backups that continue it. The first attempt
//! chooses a chain by the objects' names alone. If an object turns out to be unusable, the restore
//! reads the other candidates until it has found the newest chain that is intact. If that chain
//! leads to the same state, as when it passes by a damaged full backup, the restore takes it.
//! Otherwise the restore fails, and its error says where that chain ends: going back further is the
//! operator's decision.

use std::collections::BTreeMap;
use std::io;

use super::plan::Target;
use super::{
    Backup, BackupError, BackupName, Catalog, Digest, Moment, Repository, RestorePlan, Timeline,
};

/// Restores the state at `moment` from a repository's location, which names a directory, a timeline
/// in it, or one full backup. `attempt` fetches the objects of a plan, and may be called a second
/// time with another. Returns `None` if the directory has no backup at all.
///
/// # Errors
/// Those of [`RestorePlan::of`] and of `attempt`. If the backups are at fault, the error is
/// [`BackupError::Unrestorable`].
pub fn restore<T>(
    repository: &Repository,
    moment: Moment,
    mut attempt: impl FnMut(&RestorePlan) -> Result<T, BackupError>,
) -> Result<Option<(RestorePlan, T)>, BackupError> {
    if let Some(plan) = RestorePlan::of_object(repository, moment)? {
        let restored =
            attempt(&plan).map_err(|cause| with_alternative(repository, &plan, cause))?;
        return Ok(Some((plan, restored)));
    }

    let Some(target) = Target::of(repository, moment)? else { return Ok(None) };
    restore_target(repository, target, moment, attempt).map(Some)
}

/// Restores `target` with `attempt`, by another chain if the first one is damaged. Returns the plan
/// that has worked. If there is none, or the target has a refusal, the error names the newest state
/// that can be restored instead. A *refusal* is a reason, known before any attempt, why the restore
/// must fail even if the target's chain is intact.
pub(super) fn restore_target<T>(
    repository: &Repository,
    mut target: Target,
    moment: Moment,
    mut attempt: impl FnMut(&RestorePlan) -> Result<T, BackupError>,
) -> Result<(RestorePlan, T), BackupError> {
    let mut carry_out = |plan: RestorePlan| attempt(&plan).map(|restored| (plan, restored));

    // Try the chain that the names suggest. Unless it is damaged, its result is final.
    let is_refused = target.refusal.is_some();
    let mut cause = match target.refusal.take() {
        Some(refusal) => refusal,
        None => match target.plan_for(target.last).and_then(&mut carry_out) {
            Err(error) if error.is_damage() => error,
            result => return result,
        },
    };

    // Search the other backups for an intact chain. An object with the right checksum may still
    // fail to apply. The next round then leaves that object out too, so the loop ends.
    leave_out_later_states(&mut target);
    let mut search = Search::new(repository);
    loop {
        search.leave_out(&mut target.timeline, &cause);
        let newest = search.newest_intact(&mut target.timeline)?;
        let alternative = newest.map(|newest| newest.name);

        // After a refusal, the search only serves to advise the operator.
        if is_refused {
            return Err(unrestorable(cause, alternative));
        }
        // To go back further than was asked is the operator's decision.
        let last = match newest {
            Some(last) if has_wanted_state(last.name, &target, moment) => last,
            _ => return Err(unrestorable(search.newest_damage(cause), alternative)),
        };

        let bypassed = search.damage.iter().map(BackupError::to_string).collect();
        let plan = RestorePlan { bypassed, ..target.plan_for(last)? };
        match carry_out(plan) {
            Err(error) if names_one_of(&target.timeline, &error) => cause = error,
            result => return result,
        }
    }
}

/// Removes the backups from the target's timeline that would restore a later state than is wanted.
fn leave_out_later_states(target: &mut Target) {
    let wanted_index = target.last.name.index();
    target.timeline.backups.retain(|backup| backup.name.index() <= wanted_index);

    // The restore is to stop within an incremental backup. A full backup of the same state cannot
    // replace that, because it cannot be applied in part.
    if let Some(stop) = target.plan.stop {
        let may_serve = |name: BackupName| name.is_incremental() || name.revision <= stop;
        target.timeline.backups.retain(|backup| may_serve(backup.name));
    }
}

/// Whether the backup `name` has the state of the target, or just the revision that was asked for.
fn has_wanted_state(name: BackupName, target: &Target, moment: Moment) -> bool {
    // Backups at the same position in a timeline have the same state. Manual backups of a cluster
    // without a schedule all have no position, so an older one would pass for the wanted state if
    // `None` counted as equal.
    let is_same_state = name.position.is_some() && name.position == target.last.name.position;
    is_same_state || moment == Moment::Revision(name.revision)
}

/// Adds what else the directory offers to the failure of the one backup that an operator has named.
fn with_alternative(
    repository: &Repository,
    plan: &RestorePlan,
    cause: BackupError,
) -> BackupError {
    if !cause.is_damage() && !matches!(cause, BackupError::NotAuthentic(_)) {
        return cause;
    }

    // The advice is optional, so any failure to find it leaves the error as it is.
    let newest = || {
        let directory = repository.whole_directory();
        let catalog = Catalog::of(&directory).ok()?;
        let mut timeline = catalog.timeline(plan.last()?.timeline()?)?.clone();
        Search::new(&directory).newest_intact(&mut timeline).ok()?
    };
    match newest() {
        Some(newest) => unrestorable(cause, Some(newest.name)),
        None => cause,
    }
}

/// Adds advice to `cause` on how to restore the `newest` intact backup instead.
fn unrestorable(cause: BackupError, newest: Option<BackupName>) -> BackupError {
    const INTRODUCTION: &str = "the newest point that can be restored instead is";
    let advice = match newest {
        // A manual backup of a cluster without a schedule has no position in a timeline.
        Some(name) if name.position.is_none() => format!("{INTRODUCTION} {name}: name that file"),
        Some(name) => format!(
            "{INTRODUCTION} {}: name the directory, and that revision in --to, --at or --restore-to",
            name.moment()
        ),
        None => "no earlier backup of this timeline can be restored".to_owned(),
    };
    BackupError::Unrestorable { cause: Box::new(cause), newest, advice }
}

/// The backup that `error` blames, if it names one.
fn damaged_name(error: &BackupError) -> Option<BackupName> {
    let BackupError::Damaged { name, .. } = error else { return None };
    BackupName::parse(name)
}

/// Whether `error` blames a backup that `timeline` still has.
fn names_one_of(timeline: &Timeline, error: &BackupError) -> bool {
    damaged_name(error).is_some_and(|name| timeline.backups.iter().any(|own| own.name == name))
}

/// A search for an intact chain, which reads each object at most once.
struct Search<'a> {
    repository: &'a Repository,
    /// The backups that were read, and are intact.
    read: BTreeMap<BackupName, Digests>,
    /// What is wrong with each backup that was found to be damaged.
    damage: Vec<BackupError>,
}

/// The states that an intact backup connects.
#[derive(Clone)]
struct Digests {
    /// The state that it restores.
    own: Digest,
    /// The state that it continues; `None` for a full backup.
    parent: Option<Digest>,
}

impl Search<'_> {
    fn new(repository: &Repository) -> Search<'_> {
        Search { repository, read: BTreeMap::new(), damage: Vec::new() }
    }

    /// Returns the newest backup whose whole chain is intact. It removes unusable backups from the
    /// timeline, so that [`Timeline::chain`] then gives that chain.
    fn newest_intact(&mut self, timeline: &mut Timeline) -> Result<Option<Backup>, BackupError> {
        loop {
            let chains = timeline.chains();
            let Some(last) = chains.iter().flat_map(super::Chain::backups).max() else {
                return Ok(None);
            };
            match self.first_unusable(timeline, last)? {
                Some(name) => timeline.backups.retain(|backup| backup.name != name),
                None => return Ok(Some(last)),
            }
        }
    }

    /// Reads the chain of `last` from its start, and returns a backup that the search must do
    /// without. `None` if the whole chain is intact.
    fn first_unusable(
        &mut self,
        timeline: &Timeline,
        last: Backup,
    ) -> Result<Option<BackupName>, BackupError> {
        // The best backup of a state may lack a predecessor that another one does not need. So walk
        // back to the backup whose predecessor is missing, and give up only that one.
        let Ok(chain) = timeline.chain(last) else {
            let mut orphan = last;
            while let Ok(Some(predecessor)) = timeline.predecessor(orphan.name) {
                orphan = predecessor;
            }
            return Ok(Some(orphan.name));
        };

        let mut before: Option<(BackupName, Digest)> = None;
        for backup in chain.backups() {
            let Some(digests) = self.digests(backup)? else {
                return Ok(Some(backup.name));
            };

            // Both backups are intact, but this one may continue another state. Two members may
            // have uploaded the predecessor's index, and then the other upload gets its turn.
            if let Some((predecessor, state)) = &before
                && digests.parent.as_ref() != Some(state)
            {
                let has_twin = timeline.at(predecessor.index()).count() > 1;
                return Ok(Some(if has_twin { *predecessor } else { backup.name }));
            }
            before = Some((backup.name, digests.own));
        }
        Ok(None)
    }

    /// Reads a backup, unless that was done before. `None` if it is damaged.
    fn digests(&mut self, backup: Backup) -> Result<Option<Digests>, BackupError> {
        if let Some(known) = self.read.get(&backup.name) {
            return Ok(Some(known.clone()));
        }

        let read = if backup.name.is_incremental() {
            let read = self.repository.read_incremental(backup, &mut io::sink());
            read.map(|(own, parent)| Digests { own, parent: Some(parent.digest) })
        } else {
            let read = self.repository.get_full(&backup.name.to_string(), &mut io::sink());
            read.map(|own| Digests { own, parent: None })
        };

        match read {
            Ok(digests) => {
                self.read.insert(backup.name, digests.clone());
                Ok(Some(digests))
            }
            Err(error) if error.is_damage() => {
                self.damage.push(error);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Chooses the error to report. An attempt has failed with `cause`, but another chain may get
    /// around that backup. So damage in a newer backup is reported instead, if there is any.
    fn newest_damage(self, cause: BackupError) -> BackupError {
        let Some(blamed) = damaged_name(&cause) else { return cause };
        match self.damage.into_iter().max_by_key(damaged_name) {
            Some(newest) if damaged_name(&newest).is_some_and(|name| name > blamed) => newest,
            _ => cause,
        }
    }

    /// Removes the backup that an attempt has found to be damaged.
    fn leave_out(&mut self, timeline: &mut Timeline, error: &BackupError) {
        if let BackupError::Damaged { name, problem } = error
            && names_one_of(timeline, error)
        {
            timeline.backups.retain(|backup| Some(backup.name) != damaged_name(error));
            self.damage.push(BackupError::damaged(name, problem));
        }
    }
}
