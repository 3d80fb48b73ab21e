//! What a member knows of its cluster's backups, for the metrics and the web page.

use std::sync::Mutex;
use std::time::Duration;

use crate::overview::BackupReport;
use crate::prometheus::{Exposition, Kind};
use crate::runtime::{Runtime, TokioRuntime};

/// The state of the scheduled backups, as this member has last seen it.
#[derive(Debug, Default)]
pub struct BackupStatus(Mutex<BackupFigures>);

/// The content of a [`BackupStatus`]. Its points in time are on the member's monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupFigures {
    pub(crate) interval: Duration,
    pub(crate) piece_interval: Option<Duration>,
    /// The Unix milliseconds and the size of the newest full backup. Without one, the time is that
    /// at which the series or this schedule began.
    newest: (u64, Option<u64>),
    /// Its age, and when it had that.
    age: (Duration, Duration),
    /// The folder has all that was committed by then.
    pub covered: Option<Duration>,
    pub(crate) leads: bool,
    /// Failed attempts to list, take or prune backups.
    pub failures: u64,
    /// Whether the last survey has failed.
    pub(crate) is_failing: bool,
    /// The living lines of other clusters in the folder.
    pub other_lines: usize,
    /// Whether the folder lacks the backup that the cluster has last written to its URL.
    pub is_misplaced: bool,
}

impl BackupFigures {
    /// The age of a known backup rises by the monotonic clock, whatever the wall clock does.
    pub(crate) fn set_newest(&mut self, newest: (u64, Option<u64>), age: Duration, now: Duration) {
        if std::mem::replace(&mut self.newest, newest) != newest {
            self.age = (age, now);
        }
    }

    pub(crate) fn cover(&mut self, as_of: Duration) {
        self.covered = self.covered.max(Some(as_of));
    }

    /// The age of the newest full backup, or else of the series.
    #[must_use]
    pub fn age(&self, now: Duration) -> Duration {
        self.age.0 + now.saturating_sub(self.age.1)
    }

    /// The size of the newest full backup that the cluster has recorded, in bytes.
    #[must_use]
    pub fn size(&self) -> Option<u64> {
        self.newest.1
    }

    /// How much a restore would lose at most, if this member uploads the pieces.
    fn lag(&self, now: Duration) -> Option<Duration> {
        self.leads.then(|| self.covered.map_or(self.age(now), |at| now.saturating_sub(at)))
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
        let (figures, now) = (self.figures(), TokioRuntime.now());
        let in_ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        BackupReport {
            age_ms: in_ms(figures.age(now)),
            bytes: figures.size(),
            interval_ms: in_ms(figures.interval),
            is_failing: figures.is_failing,
            other_lines: figures.other_lines,
        }
    }

    pub(crate) fn expose(&self, exposition: &mut Exposition) {
        let (figures, now) = (self.figures(), TokioRuntime.now());
        let gauges = [
            (
                "jangada_backup_age_seconds",
                "The age of the newest full backup; without one, for how long it has been due.",
                figures.age(now).as_secs_f64(),
            ),
            (
                "jangada_backup_interval_seconds",
                "The configured time between two full backups.",
                figures.interval.as_secs_f64(),
            ),
            (
                "jangada_backup_size_bytes",
                "The size of the newest full backup; 0 without one.",
                figures.size().unwrap_or(0) as f64,
            ),
            (
                "jangada_backup_lag_seconds",
                "On the leader with continuous backups, how much a restore would lose; else 0.",
                figures.lag(now).unwrap_or_default().as_secs_f64(),
            ),
            (
                "jangada_backup_continuous_interval_seconds",
                "The configured time between two uploads of changes; 0 if there are none.",
                figures.piece_interval.unwrap_or_default().as_secs_f64(),
            ),
            (
                "jangada_backup_other_lines",
                "The living lines of other clusters in the folder of the backups.",
                figures.other_lines as f64,
            ),
            (
                "jangada_backup_wrong_folder",
                "1 if the folder lacks the backup that the cluster has last written to its URL.",
                f64::from(figures.is_misplaced),
            ),
        ];
        for (name, help, value) in gauges {
            exposition.family(name, Kind::Gauge, help).sample(&[], value);
        }
        let help = "Failed attempts to list, take or prune backups.";
        exposition
            .family("jangada_backup_failures_total", Kind::Counter, help)
            .sample(&[], figures.failures);
    }
}
