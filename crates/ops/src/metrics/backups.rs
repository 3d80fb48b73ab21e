//! What a member knows of its cluster's backups, for the metrics and the web page.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crate::overview::BackupReport;
use crate::prometheus::{Exposition, Kind};
use crate::timestamp::unix_ms;

/// The state of the scheduled backups, as this member has last seen it.
#[derive(Debug)]
pub(crate) struct BackupStatus {
    interval: Duration,
    /// When the schedule began on this member, in Unix milliseconds.
    began_ms: u64,
    state: Mutex<State>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct NewestBackup {
    /// In Unix milliseconds.
    pub(crate) taken_ms: u64,
    pub(crate) bytes: u64,
}

#[derive(Debug, Default)]
struct State {
    /// The cluster's newest verified backup.
    newest: Option<NewestBackup>,
    failures: u64,
    /// Whether the last attempt has failed.
    is_failing: bool,
}

impl BackupStatus {
    pub(crate) fn new(interval: Duration) -> BackupStatus {
        BackupStatus { interval, began_ms: unix_ms(), state: Mutex::default() }
    }

    pub(crate) fn set_newest(&self, newest: Option<NewestBackup>) {
        self.state().newest = newest;
    }

    pub(crate) fn succeeded(&self) {
        self.state().is_failing = false;
    }

    pub(crate) fn failed(&self) {
        let mut state = self.state();
        state.failures += 1;
        state.is_failing = true;
    }

    /// The time since the newest backup was taken. Before the first, it is the time since this
    /// member started, so that an alert on the age also covers a schedule that has never worked.
    fn age_ms(&self) -> u64 {
        unix_ms()
            .saturating_sub(self.state().newest.map_or(self.began_ms, |backup| backup.taken_ms))
    }

    pub(crate) fn report(&self) -> BackupReport {
        let (age_ms, state) = (self.age_ms(), self.state());
        BackupReport {
            age_ms,
            bytes: state.newest.map(|backup| backup.bytes),
            interval_ms: u64::try_from(self.interval.as_millis()).unwrap_or(u64::MAX),
            is_failing: state.is_failing,
        }
    }

    pub(crate) fn expose(&self, exposition: &mut Exposition) {
        let (age_ms, state) = (self.age_ms(), self.state());
        let numbers = [
            (
                "jangada_backup_age_seconds",
                Kind::Gauge,
                "The age of the newest verified backup; without one, the time since the start.",
                age_ms as f64 / 1e3,
            ),
            (
                "jangada_backup_interval_seconds",
                Kind::Gauge,
                "The configured time between two backups.",
                self.interval.as_secs_f64(),
            ),
            (
                "jangada_backup_size_bytes",
                Kind::Gauge,
                "The size of the newest verified backup; 0 without one.",
                state.newest.map_or(0.0, |backup| backup.bytes as f64),
            ),
            (
                "jangada_backup_failures_total",
                Kind::Counter,
                "Failed attempts to list, take or prune backups.",
                state.failures as f64,
            ),
        ];
        for (name, kind, help, value) in numbers {
            exposition.family(name, kind, help).sample(&[], value);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics under the lock")
    }
}
