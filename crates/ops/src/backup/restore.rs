//! Carries out a restore, and gets around damaged objects where it can.
//!
//! The first attempt follows the names. If an object turns out to be unusable, the restore reads
//! the other candidates until it has found the newest chain that is intact. If that chain leads to
//! the same state, as when it passes by a damaged full backup, the restore takes it. Otherwise the
//! restore fails and names it: going back further is the operator's decision.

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
    let target = Target::of(repository, moment)?;
    target.map(|target| restore_target(repository, target, moment, attempt)).transpose()
}

pub(super) fn restore_target<T>(
    repository: &Repository,
    mut target: Target,
    moment: Moment,
    mut attempt: impl FnMut(&RestorePlan) -> Result<T, BackupError>,
) -> Result<(RestorePlan, T), BackupError> {
    let mut carry_out = |plan: RestorePlan| attempt(&plan).map(|restored| (plan, restored));
    let is_refused = target.refusal.is_some();
    let mut cause = match target.refusal.take() {
        Some(refusal) => refusal,
        None => match target.plan_for(target.last).and_then(&mut carry_out) {
            Err(error) if error.is_damage() => error,
            result => return result,
        },
    };

    // A revision within an incremental backup cannot be had from a later full backup.
    let (wanted, stop) = (target.last.name, target.plan.stop);
    target.timeline.backups.retain(|Backup { name, .. }| {
        let is_too_late = stop.is_some_and(|stop| name.after().is_none() && name.revision > stop);
        name.index() <= wanted.index() && !is_too_late
    });

    // An intact object may still fail to apply. Each round leaves out one more, so this ends.
    let mut search = Search { repository, read: BTreeMap::new(), damage: Vec::new() };
    loop {
        search.leave_out(&mut target.timeline, &cause);
        let newest = search.newest_intact(&mut target.timeline)?;
        let has_wanted_state = |Backup { name, .. }: &Backup| {
            (name.position.is_some() && name.position == wanted.position)
                || moment == Moment::Revision(name.revision)
        };
        let Some(last) = newest.filter(|last| !is_refused && has_wanted_state(last)) else {
            // The first damage that was met may be one that the chain gets around.
            let blocking = search.damage.into_iter().max_by_key(damaged_name);
            let is_later = |other: &BackupError| {
                damaged_name(&cause).is_some_and(|first| Some(first) < damaged_name(other))
            };
            let cause = blocking.filter(|other| !is_refused && is_later(other)).unwrap_or(cause);
            return Err(unrestorable(cause, newest.map(|newest| newest.name)));
        };

        let bypassed = search.damage.iter().map(BackupError::to_string).collect();
        let plan = RestorePlan { bypassed, ..target.plan_for(last)? };
        match carry_out(plan) {
            Err(error) if names_one_of(&target.timeline, &error) => cause = error,
            result => return result,
        }
    }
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
    let newest = || {
        let directory = repository.whole_directory();
        let mut timeline =
            Catalog::of(&directory).ok()?.timeline(plan.last()?.timeline()?)?.clone();
        let mut search =
            Search { repository: &directory, read: BTreeMap::new(), damage: Vec::new() };
        search.newest_intact(&mut timeline).ok()?
    };
    match newest() {
        Some(newest) => unrestorable(cause, Some(newest.name)),
        None => cause,
    }
}

fn unrestorable(cause: BackupError, newest: Option<BackupName>) -> BackupError {
    const INTRODUCTION: &str = "the newest point that can be restored instead is";
    let advice = match newest {
        Some(name) if name.position.is_none() => format!("{INTRODUCTION} {name}: name that file"),
        Some(name) => format!(
            "{INTRODUCTION} {}: name the directory, and that revision in --to or --restore-to",
            name.moment()
        ),
        None => "no earlier backup of this timeline can be restored".to_owned(),
    };
    BackupError::Unrestorable { cause: Box::new(cause), newest, advice }
}

fn damaged_name(error: &BackupError) -> Option<BackupName> {
    let BackupError::Damaged { name, .. } = error else { return None };
    BackupName::parse(name)
}

fn names_one_of(timeline: &Timeline, error: &BackupError) -> bool {
    damaged_name(error).is_some_and(|name| timeline.backups.iter().any(|own| own.name == name))
}

/// A search for an intact chain, which reads each object at most once.
struct Search<'a> {
    repository: &'a Repository,
    /// The digest of each intact backup, and that of the state which it continues.
    read: BTreeMap<BackupName, (Digest, Option<Digest>)>,
    damage: Vec<BackupError>,
}

impl Search<'_> {
    /// Returns the newest backup whose whole chain is intact. It removes unusable backups from the
    /// timeline, so that [`Timeline::chain`] then gives that chain.
    fn newest_intact(&mut self, timeline: &mut Timeline) -> Result<Option<Backup>, BackupError> {
        loop {
            let spans = timeline.chains();
            let Some(last) = spans.iter().flat_map(super::Chain::backups).max() else {
                return Ok(None);
            };
            match self.first_unusable(timeline, last)? {
                Some(name) => timeline.backups.retain(|backup| backup.name != name),
                None => return Ok(Some(last)),
            }
        }
    }

    /// Reads the chain of `last` from its start, and returns a backup that it must do without.
    fn first_unusable(
        &mut self,
        timeline: &Timeline,
        last: Backup,
    ) -> Result<Option<BackupName>, BackupError> {
        // The best backup of a state may lack a predecessor that another one does not need.
        let Ok(chain) = timeline.chain(last) else {
            let links = std::iter::successors(Some(last), |backup| {
                timeline.predecessor(backup.name).ok().flatten()
            });
            return Ok(links.last().map(|orphan| orphan.name));
        };

        let mut before: Option<(BackupName, Digest)> = None;
        for backup in chain.backups() {
            let Some((digest, parent)) = self.digests(backup)? else {
                return Ok(Some(backup.name));
            };
            if let Some((predecessor, _)) = before.filter(|(_, own)| parent.as_ref() != Some(own)) {
                // Two members may have uploaded the same index, and only one was continued.
                let has_twin = timeline.at(predecessor.index()).count() > 1;
                return Ok(Some(if has_twin { predecessor } else { backup.name }));
            }
            before = Some((backup.name, digest));
        }
        Ok(None)
    }

    /// Reads a backup, unless that was done before. `None` if it is damaged.
    fn digests(&mut self, backup: Backup) -> Result<Option<(Digest, Option<Digest>)>, BackupError> {
        if let Some(known) = self.read.get(&backup.name) {
            return Ok(Some(known.clone()));
        }

        let (repository, sink) = (self.repository, &mut io::sink());
        let read = match backup.name.after() {
            None => repository.get_full(&backup.name.to_string(), sink).map(|own| (own, None)),
            Some(_) => (repository.read_incremental(backup, sink))
                .map(|(own, parent)| (own, Some(parent.digest))),
        };
        match read {
            Ok(digests) => Ok(Some(self.read.entry(backup.name).or_insert(digests).clone())),
            Err(error) if error.is_damage() => {
                self.damage.push(error);
                Ok(None)
            }
            Err(error) => Err(error),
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
