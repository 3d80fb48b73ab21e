//! Takes backups at intervals, and deletes old ones.
//!
//! The leader takes them. Nothing about them is replicated: the folder itself says when the next
//! one is due, so a new leader continues the schedule. The other members list the folder too, and
//! so can report the age of the newest backup while there is no leader.
//!
//! A cluster recognises its own [`Series`] by the *witnesses* in the newest receipt. These are the
//! incarnations of the members that the taker knew. An incarnation is random, and names one life of
//! a data directory, so a cluster that was founded again with the same flags shares none.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use super::{Backup, BackupError, BackupName, Location, Repository, Series};
use crate::application::Application;
use crate::cluster::Cluster;
use crate::member::LocalMember;
use crate::metrics::{BackupStatus, NewestBackup};
use crate::runtime::Runtime;
use crate::timestamp::unix_ms;

/// How often a member checks whether it has become the leader, and a backup is due.
const TICK: Duration = Duration::from_millis(250);

/// How often a member lists the folder while it has nothing else to do.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);

/// The pause after a failure, which doubles from the first value to the second. Each attempt reads
/// the whole store.
const RETRY_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));

const DAY_MS: u64 = 86_400_000;

/// Where backups go, how often, and which of them stay.
#[derive(Clone, Debug)]
pub struct BackupSettings {
    /// Their folder.
    pub location: Location,
    /// The time from the beginning of one backup to that of the next.
    pub interval: Duration,
    /// Which of them stay.
    pub retention: Retention,
}

/// Which of a cluster's backups stay. One that either rule names does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// The newest ones, at least one.
    pub last: usize,
    /// The last one of a day in UTC, for this many of the latest days that have one.
    pub daily: usize,
}

impl Retention {
    /// Those of one series that do not stay. `backups` are ordered by time.
    pub(super) fn expired(self, backups: &[Backup]) -> Vec<BackupName> {
        let (mut kept, mut days, mut expired) = (0, BTreeSet::new(), Vec::new());
        for Backup { name, is_verified, .. } in backups.iter().rev() {
            let stays = if *is_verified {
                kept += 1;
                let is_last_of_day = days.len() < self.daily && days.insert(name.taken_ms / DAY_MS);
                kept <= self.last.max(1) || is_last_of_day
            } else {
                // If it is the newest, another member may be verifying it.
                kept == 0
            };
            expired.extend((!stays).then_some(*name));
        }
        expired
    }
}

/// Writes the bytes of a backup.
type WriteContent = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// A consistent copy of the replicated state, which has not been read yet.
pub struct Content {
    /// The state's revision, for the backup's name.
    pub revision: u64,
    /// Writes the backup. It is called on a thread that may block.
    pub write: WriteContent,
}

impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Content").field("revision", &self.revision).finish_non_exhaustive()
    }
}

/// Runs the schedule until it is dropped. `incarnation` is this member's, and `export` returns a
/// copy of its state.
pub async fn run_schedule<A: Application, R: Runtime>(
    member: LocalMember<A, R>,
    settings: BackupSettings,
    repository: Repository,
    incarnation: u64,
    export: impl AsyncFn() -> io::Result<Content>,
) {
    let metrics = Arc::clone(member.metrics());
    let status = metrics.backups.get_or_init(|| BackupStatus::new(settings.interval));
    let (repository, newest) = (Arc::new(repository), Cell::new((None, unix_ms())));
    let schedule = Schedule { member, settings, repository, incarnation, newest };
    let (member, location) = (&schedule.member, &schedule.settings.location);
    let mut retry_pause = RETRY_PAUSE.0;
    loop {
        match schedule.step(status, &export).await {
            Ok(due_ms) => {
                retry_pause = RETRY_PAUSE.0;
                let until = member.now() + SURVEY_INTERVAL.min(schedule.settings.interval);
                while member.now() < until && !schedule.must_take(due_ms) {
                    member.pause(TICK).await;
                }
            }
            Err(error) => {
                status.failed();
                tracing::error!(
                    %location,
                    %error,
                    retry_in = ?retry_pause,
                    "cannot list, take or prune backups; check their location, the credentials and \
                     the free space"
                );
                member.pause(retry_pause).await;
                let pause_max = RETRY_PAUSE.1.min(schedule.settings.interval);
                retry_pause = pause_max.min(2 * retry_pause);
            }
        }
    }
}

struct Schedule<A: Application, R> {
    member: LocalMember<A, R>,
    settings: BackupSettings,
    repository: Arc<Repository>,
    incarnation: u64,
    /// This cluster's newest backup, and since when this member has known that, in Unix
    /// milliseconds.
    newest: Cell<(Option<BackupName>, u64)>,
}

impl<A: Application, R: Runtime> Schedule<A, R> {
    /// Lists the folder, and takes a backup if this member must. Returns when the next one is due,
    /// in Unix milliseconds.
    async fn step(
        &self,
        status: &BackupStatus,
        export: impl AsyncFn() -> io::Result<Content>,
    ) -> Result<u64, BackupError> {
        let (cluster, witnesses) = (self.member.status().cluster_id, self.witnesses());
        let known = witnesses.clone();
        let (backups, own) =
            self.blocking(move |repository| survey(repository, cluster, &known)).await?;
        let mut due_ms = self.note_newest(status, own);
        // Only the very first backup is due at once. A cluster that finds those of others may be
        // empty by mistake. Its backup would become the newest, and so the one that is restored,
        // before anyone has noticed.
        if backups.iter().all(|backup| !backup.is_verified) {
            due_ms = 0;
        }
        if self.must_take(due_ms) {
            // A leader that was deposed without knowing it finds out here.
            self.member.read_barrier().await.map_err(io::Error::other)?;
        }
        if !self.must_take(due_ms) {
            status.succeeded();
            return Ok(due_ms);
        }
        let series = match own.and_then(|own| own.name.series) {
            Some(series) => series,
            None => Series { cluster, number: getrandom::u32().map_err(io::Error::other)? },
        };
        // The order of the names must be that of the states, whatever the clocks say.
        let taken_ms = own.map_or(0, |own| own.name.taken_ms + 1).max(unix_ms());
        let backup = self.take(taken_ms, series, witnesses, export().await?).await?;
        let due_ms = self.note_newest(status, Some(backup));
        let retention = self.settings.retention;
        self.blocking(move |repository| prune(repository, backup.name, retention)).await?;
        status.succeeded();
        Ok(due_ms)
    }

    /// Records this cluster's newest backup, and returns when the next one is due. A name from the
    /// future, after a clock was set back, counts from when it was first seen.
    fn note_newest(&self, status: &BackupStatus, newest: Option<Backup>) -> u64 {
        let name = newest.map(|backup| backup.name);
        if self.newest.get().0 != name {
            self.newest.set((name, unix_ms()));
        }
        let taken_ms = name.map_or(u64::MAX, |name| name.taken_ms).min(self.newest.get().1);
        status.set_newest(newest.map(|Backup { bytes, .. }| NewestBackup { taken_ms, bytes }));
        let interval_ms = u64::try_from(self.settings.interval.as_millis()).unwrap_or(u64::MAX);
        taken_ms.saturating_add(interval_ms)
    }

    fn must_take(&self, due_ms: u64) -> bool {
        due_ms <= unix_ms() && self.member.leads_in().is_some()
    }

    /// The incarnations of this member and of the peers that it has met.
    fn witnesses(&self) -> BTreeSet<u64> {
        let peers = self.member.node_metrics().peers().into_iter();
        peers.filter_map(|peer| peer.incarnation).chain([self.incarnation]).collect()
    }

    async fn take(
        &self,
        taken_ms: u64,
        series: Series,
        witnesses: BTreeSet<u64>,
        Content { revision, write }: Content,
    ) -> Result<Backup, BackupError> {
        let (series, is_encrypted) = (Some(series), self.repository.encrypts());
        let (name, began) =
            (BackupName { taken_ms, revision, series, is_encrypted }, self.member.now());
        let bytes = self
            .blocking(move |repository| repository.put(&name.to_string(), &witnesses, write))
            .await?;
        let location = self.settings.location.with_object(&name.to_string());
        tracing::info!(%location, bytes, took = ?self.member.now() - began, "took a backup");
        Ok(Backup { name, bytes, is_verified: true })
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Repository) -> T + Send + 'static,
    ) -> T {
        let repository = Arc::clone(&self.repository);
        self.member.compute(move || work(&repository)).await
    }
}

/// All backups in the folder, and the newest verified one of this cluster.
pub(super) fn survey(
    repository: &Repository,
    cluster: u64,
    witnesses: &BTreeSet<u64>,
) -> Result<(Vec<Backup>, Option<Backup>), BackupError> {
    let backups = repository.list()?;
    let mut seen = BTreeSet::new();
    for backup in backups.iter().rev().filter(|backup| backup.is_verified) {
        let series = backup.name.series.filter(|series| series.cluster == cluster);
        if series.is_some_and(|series| seen.insert(series))
            && !repository.witnesses(&backup.name)?.is_disjoint(witnesses)
        {
            let own = *backup;
            return Ok((backups, Some(own)));
        }
    }
    Ok((backups, None))
}

/// Deletes the expired backups of the series in which `taken` was just verified (backup invariant
/// 2). That one stays in any case.
pub(super) fn prune(
    repository: &Repository,
    taken: BackupName,
    retention: Retention,
) -> Result<(), BackupError> {
    let mut own = repository.list()?;
    own.retain(|backup| backup.name.series == taken.series && backup.name <= taken);
    for name in retention.expired(&own) {
        repository.delete(&name.to_string())?;
        tracing::info!(%name, "deleted an expired backup");
    }
    Ok(taken.series.map_or(Ok(()), |series| repository.delete_unfinished(series))?)
}
