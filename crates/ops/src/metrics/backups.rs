//! What a member knows of its cluster's backups, for the metrics and the web UI.

use std::sync::Mutex;
use std::time::Duration;

use crate::overview::{BackupReport, TestOutcome};
use crate::prometheus::{Exposition, Kind};
use crate::runtime::{Runtime, TokioRuntime};

/// The state of the scheduled backups, as this member has last seen it.
#[derive(Debug, Default)]
pub struct BackupStatus(Mutex<BackupFigures>);

/// The content of a [`BackupStatus`]. Its points in time are on the member's monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a finding of its own")]
pub struct BackupFigures {
    pub(crate) interval: Duration,
    pub(crate) incremental_interval: Option<Duration>,
    /// When the newest verified full backup was taken, in Unix milliseconds. Without one, this is
    /// when the timeline or this schedule began.
    newest_ms: u64,
    /// The size of that backup.
    newest_bytes: Option<u64>,
    /// When this member learnt of that backup.
    learnt_at: Duration,
    /// How old the backup was then, by the wall clock.
    age_when_learnt: Duration,
    /// The revision and the age of the newest backup that is known to restore.
    pub verified: Option<(u64, Duration)>,
    /// The outcome and the age of the last restore test.
    pub restore_test: Option<(TestOutcome, Duration)>,
    /// The verified backups have all that was committed by then.
    pub covered: Option<Duration>,
    /// Whether this member is the writer, or leads while there is none.
    pub(crate) reports_lag: bool,
    /// Failed attempts to list, take or verify backups.
    pub failures: u64,
    /// Whether one has failed a moment ago.
    pub(crate) is_failing: bool,
    /// How often this member has found a backup to be damaged.
    pub damages: u64,
    /// The active timelines of other clusters in the directory.
    pub other_timelines: usize,
    /// The objects that are named like backups, but were not written with the cluster's key.
    pub foreign_objects: usize,
    /// The expired backups that this member's last pruning could not delete.
    pub expired_objects: usize,
    /// Whether that pruning has left versions which nothing is known to remove.
    pub leaves_versions: bool,
    /// Whether the directory lacks the cluster's newest full backup.
    pub has_wrong_directory: bool,
    /// Whether the newest backups were written with a key that this member lacks.
    pub has_wrong_key: bool,
    /// Whether the newest chain is damaged, and no new one has begun yet.
    pub is_damaged: bool,
}

impl BackupFigures {
    /// Notes the newest verified full backup, which has this `age` by the wall clock.
    pub(crate) fn set_newest(
        &mut self,
        taken_ms: u64,
        bytes: Option<u64>,
        age: Duration,
        now: Duration,
    ) {
        // The age of a known backup rises by the monotonic clock, whatever the wall clock does.
        if self.newest_ms == taken_ms && self.newest_bytes == bytes {
            return;
        }

        self.newest_ms = taken_ms;
        self.newest_bytes = bytes;
        self.learnt_at = now;
        self.age_when_learnt = age;
    }

    /// The age of the newest verified full backup, or else of the timeline.
    #[must_use]
    pub fn age(&self, now: Duration) -> Duration {
        self.age_when_learnt + now.saturating_sub(self.learnt_at)
    }

    /// The size of the newest verified full backup, in bytes.
    #[must_use]
    pub fn size(&self) -> Option<u64> {
        self.newest_bytes
    }

    /// How much a restore would lose at most; zero on a member that does not report that.
    fn lag(&self, now: Duration) -> Duration {
        if !self.reports_lag || self.incremental_interval.is_none() {
            return Duration::ZERO;
        }

        // The writer knows by when its verified uploads had all commits. Without that knowledge,
        // assume that all is lost since the newest verified backup, or since the timeline began.
        match (self.covered, self.verified) {
            (Some(covered), _) => now.saturating_sub(covered),
            (None, Some((_, age))) => age,
            (None, None) => self.age(now),
        }
    }

    /// The gauges that say up to where a restore is known to work.
    fn progress(&self, now: Duration) -> [(&'static str, &'static str, f64); 7] {
        let test_age = self.restore_test.map_or(self.age(now), |(_, age)| age);
        [
            (
                "jangada_backup_age_seconds",
                "The age of the newest verified full backup; without one, that of the timeline.",
                self.age(now).as_secs_f64(),
            ),
            (
                "jangada_backup_interval_seconds",
                "The configured time between two full backups.",
                self.interval.as_secs_f64(),
            ),
            (
                "jangada_backup_size_bytes",
                "The size of the newest verified full backup; 0 without one.",
                self.size().unwrap_or(0) as f64,
            ),
            (
                "jangada_backup_lag_seconds",
                "On the writer of continuous backups, how much the verified ones lack; else 0.",
                self.lag(now).as_secs_f64(),
            ),
            (
                "jangada_backup_continuous_interval_seconds",
                "The configured time between two incremental backups; 0 if there are none.",
                self.incremental_interval.unwrap_or_default().as_secs_f64(),
            ),
            (
                "jangada_backup_verified_revision",
                "The newest revision that is known to restore; 0 if there is none.",
                self.verified.map_or(0, |(revision, _)| revision) as f64,
            ),
            (
                "jangada_backup_restore_test_age_seconds",
                "The time since the last restore test was tried; before the first, the backup's age.",
                test_age.as_secs_f64(),
            ),
        ]
    }

    /// The gauges that are 0 while all is well.
    fn problems(&self) -> [(&'static str, &'static str, f64); 8] {
        let is_skipped = matches!(self.restore_test, Some((TestOutcome::Skipped, _)));
        [
            (
                "jangada_backup_restore_test_skipped",
                "1 if the last restore test was skipped for lack of disk space or memory.",
                f64::from(is_skipped),
            ),
            (
                "jangada_backup_damaged",
                "1 while the newest chain is damaged, and no new one has begun.",
                f64::from(self.is_damaged),
            ),
            (
                "jangada_backup_wrong_key",
                "1 if the newest backups were written with a key that this member lacks.",
                f64::from(self.has_wrong_key),
            ),
            (
                "jangada_backup_wrong_directory",
                "1 if this member's backup directory lacks the cluster's newest full backup.",
                f64::from(self.has_wrong_directory),
            ),
            (
                "jangada_backup_other_timelines",
                "The active backup timelines of other clusters in the directory.",
                self.other_timelines as f64,
            ),
            (
                "jangada_backup_foreign_objects",
                "Objects that are named like backups, but were not written with the cluster's key.",
                self.foreign_objects as f64,
            ),
            (
                "jangada_backup_expired_objects",
                "On the writer, the expired backups that the store has refused to delete.",
                if self.reports_lag { self.expired_objects as f64 } else { 0.0 },
            ),
            (
                "jangada_backup_versions_kept",
                "On the writer, whether deleted backups stay in the bucket as versions.",
                f64::from(self.reports_lag && self.leaves_versions),
            ),
        ]
    }
}

impl BackupStatus {
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut BackupFigures) -> T) -> T {
        change(&mut self.0.lock().expect("nothing panics under the lock"))
    }

    /// The present figures.
    #[must_use]
    pub fn figures(&self) -> BackupFigures {
        self.update(|figures| *figures)
    }

    pub(crate) fn report(&self) -> BackupReport {
        let figures = self.figures();
        let now = TokioRuntime.now();
        let in_ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        BackupReport {
            age_ms: in_ms(figures.age(now)),
            bytes: figures.size(),
            interval_ms: in_ms(figures.interval),
            verified_revision: figures.verified.map(|(revision, _)| revision),
            test_outcome: figures.restore_test.map(|(outcome, _)| outcome),
            test_age_ms: figures.restore_test.map(|(_, age)| in_ms(age)),
            is_failing: figures.is_failing || figures.has_wrong_directory,
            is_damaged: figures.is_damaged,
            has_wrong_key: figures.has_wrong_key,
            other_timelines: figures.other_timelines,
            foreign_objects: figures.foreign_objects,
        }
    }

    pub(crate) fn expose(&self, exposition: &mut Exposition) {
        let figures = self.figures();
        let gauges = figures.progress(TokioRuntime.now()).into_iter().chain(figures.problems());
        for (name, help, value) in gauges {
            exposition.family(name, Kind::Gauge, help).sample(&[], value);
        }
        let help = "Failed attempts to list, take or verify backups.";
        exposition
            .family("jangada_backup_failures_total", Kind::Counter, help)
            .sample(&[], figures.failures);
        let help = "How often this member has found a backup to be missing or damaged.";
        exposition
            .family("jangada_backup_damages_total", Kind::Counter, help)
            .sample(&[], figures.damages);
    }
}
