//! Automatic compaction, with etcd's two modes and rules. Without compaction, the history grows
//! until the store reaches its quota.
//!
//! The periodic mode compacts to the revision of a period ago, once per period or per hour,
//! whichever is shorter. It records revisions ten times as often, so it keeps up to a tenth more
//! history. The revision mode compacts all but the latest revisions every five minutes.
//!
//! Invariants:
//! 1. Only the leader compacts, but every member records revisions in case it becomes leader.
//! 2. The same revision is never compacted twice.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use jangada_etcd::errors::ApiError;
use jangada_kv::{Command, KvError};
use jangada_ops::Cluster;
use jangada_store::{KvMember, Store};

use crate::config::AutoCompaction;

/// The longest interval between periodic compactions, as in etcd.
const INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);

/// How many revisions are recorded per interval between compactions, as in etcd.
const SAMPLES_PER_INTERVAL: u32 = 10;

/// How often the revision mode compacts, as in etcd.
const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Decides when to compact, and to which revision, as a sans-I/O component.
#[derive(Debug)]
pub(super) struct Compactor {
    mode: Mode,
    /// When the next step is due.
    due: Duration,
    /// The last compacted revision.
    last: i64,
}

#[derive(Debug)]
enum Mode {
    Periodic(Periodic),
    /// The number of revisions to keep.
    Revision(i64),
}

#[derive(Debug)]
struct Periodic {
    /// How much history to keep.
    period: Duration,
    /// The revisions recorded within the period, oldest first.
    samples: VecDeque<i64>,
    /// When the last compaction was; at first, when the member started.
    compacted_at: Duration,
    /// The least time until the next compaction: at first the whole period.
    pause: Duration,
}

impl Periodic {
    fn interval(&self) -> Duration {
        self.period.min(INTERVAL_MAX)
    }

    fn sample_interval(&self) -> Duration {
        self.interval() / SAMPLES_PER_INTERVAL
    }

    /// How many samples span the period: one at each end, and those in between.
    fn samples_max(&self) -> usize {
        let interval = self.sample_interval().max(Duration::from_nanos(1));
        usize::try_from(self.period.as_nanos() / interval.as_nanos()).unwrap_or(usize::MAX) + 1
    }

    fn record(&mut self, revision: i64) {
        self.samples.push_back(revision);
        while self.samples.len() > self.samples_max() {
            self.samples.pop_front();
        }
    }
}

impl Compactor {
    pub(super) fn new(settings: AutoCompaction, now: Duration, revision: i64) -> Compactor {
        let (mode, interval) = match settings {
            AutoCompaction::Periodic(period) => {
                let samples = VecDeque::from([revision]);
                let periodic = Periodic { period, samples, compacted_at: now, pause: period };
                let interval = periodic.sample_interval();
                (Mode::Periodic(periodic), interval)
            }
            AutoCompaction::Revision(kept) => (Mode::Revision(kept), REVISION_INTERVAL),
        };
        Compactor { mode, due: now + interval, last: 0 }
    }

    pub(super) fn due(&self) -> Duration {
        self.due
    }

    /// The revision to compact to now, if any. `revision` is the store's current one.
    pub(super) fn step(&mut self, now: Duration, revision: i64, leads: bool) -> Option<i64> {
        if now < self.due {
            return None;
        }
        let (to, interval) = match &mut self.mode {
            Mode::Periodic(periodic) => {
                let oldest = periodic.samples.front().copied();
                let is_due = now.saturating_sub(periodic.compacted_at) >= periodic.pause;
                // As in etcd, the oldest revision is chosen before this one is recorded.
                periodic.record(revision);
                (oldest.filter(|_| is_due), periodic.sample_interval())
            }
            Mode::Revision(kept) => (Some(revision - *kept), REVISION_INTERVAL),
        };
        self.due = now + interval;
        // compaction invariants 1 and 2
        to.filter(|to| leads && *to > 0 && *to != self.last)
    }

    /// Records that the store is compacted to `revision`.
    pub(super) fn compacted(&mut self, now: Duration, revision: i64) {
        self.last = revision;
        if let Mode::Periodic(periodic) = &mut self.mode {
            periodic.compacted_at = now;
            periodic.pause = periodic.interval();
        }
    }
}

/// Drives a [`Compactor`] and proposes its compactions, until the task is aborted.
pub(super) async fn run_compactor(settings: AutoCompaction, api: KvMember) {
    let begin = Instant::now();
    let revision = || api.store().read().revision();
    let mut compactor = Compactor::new(settings, begin.elapsed(), revision());
    loop {
        tokio::time::sleep(compactor.due().saturating_sub(begin.elapsed())).await;
        let status = api.status();
        // A standby repeats the compactions of its source.
        let is_standby = api.store().read().standby_epoch().is_some();
        let leads = status.leader == Some(status.member_id) && !is_standby;
        let Some(to) = compactor.step(begin.elapsed(), revision(), leads) else { continue };
        tracing::info!(revision = to, "starting auto compaction");
        match api.propose(Command::Compact { revision: to, physical: false }).await {
            Ok(reply) if matches!(reply.result, Ok(_) | Err(KvError::Compacted)) => {
                compactor.compacted(begin.elapsed(), to);
            }
            Ok(reply) => {
                tracing::warn!(revision = to, answer = ?reply.result, "auto compaction failed");
            }
            Err(error) => {
                let error = ApiError::from(error);
                tracing::warn!(revision = to, %error, "auto compaction failed");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each compaction's second and revision.
    fn run(settings: AutoCompaction, seconds: u64, leads: impl Fn(u64) -> bool) -> Vec<(u64, i64)> {
        let at = |second| Duration::from_secs(second);
        let mut compactor = Compactor::new(settings, at(0), 1);
        let mut compacted = Vec::new();
        for second in 1..=seconds {
            let revision = 1 + i64::try_from(second).expect("a test is short");
            if let Some(to) = compactor.step(at(second), revision, leads(second)) {
                compacted.push((second, to));
                compactor.compacted(at(second), to);
            }
        }
        compacted
    }

    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;

    #[test]
    fn a_short_period_compacts_once_per_period() {
        let settings = AutoCompaction::Periodic(Duration::from_secs(10 * MINUTE));
        let compacted = run(settings, 35 * MINUTE, |_| true);
        let expected = [(10, 0), (20, 9), (30, 19)];
        let expected = expected.map(|(at, to)| (at * MINUTE, 1 + (to * MINUTE) as i64));
        assert_eq!(compacted, expected, "what there was eleven minutes ago");
    }

    #[test]
    fn a_long_period_compacts_hourly_after_the_first_period() {
        let settings = AutoCompaction::Periodic(Duration::from_secs(5 * HOUR));
        let compacted = run(settings, 7 * HOUR + 1, |_| true);
        let samples = [0, 54, 114].map(|minutes| 1 + (minutes * MINUTE) as i64);
        let expected = [(5 * HOUR, samples[0]), (6 * HOUR, samples[1]), (7 * HOUR, samples[2])];
        assert_eq!(compacted, expected);
    }

    #[test]
    fn a_new_leader_knows_earlier_revisions() {
        let settings = AutoCompaction::Periodic(Duration::from_secs(HOUR));
        let compacted = run(settings, 100 * MINUTE, |second| second >= 90 * MINUTE);
        assert_eq!(compacted, [(90 * MINUTE, 1 + (24 * MINUTE) as i64)]);
    }

    #[test]
    fn revision_mode_keeps_the_configured_number_of_revisions() {
        let compacted = run(AutoCompaction::Revision(400), 15 * MINUTE, |_| true);
        assert_eq!(
            compacted,
            [(10 * MINUTE, 201), (15 * MINUTE, 501)],
            "below 400 there is nothing"
        );
    }

    #[test]
    fn an_idle_store_is_compacted_once() {
        let at = Duration::from_secs;
        let mut compactor = Compactor::new(AutoCompaction::Revision(5), at(0), 10);
        assert_eq!(compactor.step(at(299), 10, true), None);
        assert_eq!(compactor.step(at(300), 10, true), Some(5));
        assert_eq!(compactor.step(at(600), 10, true), Some(5), "it failed, so it is tried again");
        compactor.compacted(at(600), 5);
        assert_eq!(compactor.step(at(900), 10, true), None);
        assert_eq!(compactor.step(at(1200), 11, false), None, "another leads");
        assert_eq!(compactor.step(at(1500), 11, true), Some(6));
    }
}
