//! Decides when to log slow syncs of the log.
//!
//! This is a sans-I/O component. It does not react to a slow disk: the library transfers
//! leadership.
//!
//! Invariants:
//! 1. A sync of a second or longer is reported once it has ended, with at most one line per
//!    [`INTERVAL`].
//! 2. An unfinished sync is reported at the same rate.

use std::time::Duration;

/// The least time between two lines, so that a disk that is slow for hours does not flood the log.
const INTERVAL: Duration = Duration::from_secs(10);

/// The duration from which a sync is reported before it has ended. Most slow syncs end earlier.
const STALLED: Duration = Duration::from_secs(5);

/// The longest write during which the disk counts as healthy, for [`DiskReports::led`].
const STEADY: Duration = Duration::from_millis(100);

/// What the driver has measured since the last step.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SlowDiskObservation {
    pub(super) own: u64,
    pub(super) leader: Option<u64>,
    /// How long the current write to the log has lasted; zero if there is none.
    pub(super) writing: Duration,
    /// The number of slow syncs that have ended.
    pub(super) slow: u64,
    pub(super) slowest: Duration,
}

/// The content of one log line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SlowDisk {
    /// The duration of the slowest sync, or of the current one so far.
    pub(super) took: Duration,
    /// The number of slow syncs that have ended; 0 if the line is about an unfinished sync.
    pub(super) syncs: u64,
    pub(super) leadership: Leadership,
}

/// How this member's leadership has changed since its disk became slow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Leadership {
    /// This member still leads, or did not lead before.
    Unchanged,
    MovedTo(u64),
    /// This member no longer leads, and knows of no other leader.
    Lost,
}

/// Decides when a [`SlowDisk`] line is due.
#[derive(Debug, Default)]
pub(super) struct DiskReports {
    /// Whether this member led before the disk became slow.
    led: bool,
    /// The slow syncs that no line has covered yet.
    slow: u64,
    slowest: Duration,
    /// When the last line about ended syncs was due.
    ended_at: Option<Duration>,
    /// When the last line about an unfinished sync was due.
    lasting_at: Option<Duration>,
}

impl DiskReports {
    pub(super) fn step(
        &mut self,
        now: Duration,
        observed: &SlowDiskObservation,
    ) -> Option<SlowDisk> {
        let leads = observed.leader == Some(observed.own);
        let leadership = match observed.leader {
            _ if leads || !self.led => Leadership::Unchanged,
            Some(leader) => Leadership::MovedTo(leader),
            None => Leadership::Lost,
        };
        self.slow += observed.slow;
        self.slowest = self.slowest.max(observed.slowest);
        if self.slow == 0 && observed.writing <= STEADY {
            self.led = leads;
        }
        let is_due = |at: Option<Duration>| at.is_none_or(|at| now >= at + INTERVAL);
        if self.slow > 0 && is_due(self.ended_at) {
            let line = SlowDisk { took: self.slowest, syncs: self.slow, leadership };
            *self = DiskReports { led: leads, ended_at: Some(now), ..DiskReports::default() };
            return Some(line);
        }
        if observed.writing >= STALLED && is_due(self.lasting_at) {
            self.lasting_at = Some(now);
            return Some(SlowDisk { took: observed.writing, syncs: 0, leadership });
        }
        None
    }
}

impl SlowDisk {
    pub(super) fn description(&self, name: impl Fn(u64) -> String) -> String {
        let took = self.took.as_secs_f64();
        let mut description = match self.syncs {
            0 => format!("slow fdatasync has lasted for {took:.1} s"),
            1 => format!("slow fdatasync took {took:.1} s"),
            syncs => format!("slow fdatasync took {took:.1} s, the slowest of {syncs}"),
        };
        match self.leadership {
            Leadership::Unchanged => {}
            Leadership::MovedTo(leader) => {
                description += &format!("; leadership moved to {}", name(leader));
            }
            Leadership::Lost => description += "; this member no longer leads",
        }
        description
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(sights: &[(u64, u64, f64, f64)]) -> Vec<(u64, String)> {
        let mut reports = DiskReports::default();
        let mut lines = Vec::new();
        for (second, (leader, slow, slowest, writing)) in (1..).zip(sights) {
            let observed = SlowDiskObservation {
                own: 1,
                leader: Some(*leader).filter(|leader| *leader != 0),
                writing: Duration::from_secs_f64(*writing),
                slow: *slow,
                slowest: Duration::from_secs_f64(*slowest),
            };
            if let Some(line) = reports.step(Duration::from_secs(second), &observed) {
                lines.push((second, line.description(|id| format!("m{id}"))));
            }
        }
        lines
    }

    #[test]
    fn a_slow_sync_is_reported_with_the_new_leader() {
        let quick = (1, 0, 0.0, 0.01);
        let stalled =
            [quick, (1, 0, 0.0, 0.9), (2, 0, 0.0, 1.9), (2, 0, 0.0, 2.9), (2, 1, 4.0, 0.0)];
        let moved = "slow fdatasync took 4.0 s; leadership moved to m2";
        assert_eq!(lines(&stalled), [(5, moved.to_owned())]);
        let kept = [quick, (1, 1, 1.3, 0.0)];
        assert_eq!(lines(&kept), [(2, "slow fdatasync took 1.3 s".to_owned())]);
        let followed = [(3, 0, 0.0, 0.0), (2, 1, 2.0, 0.0)];
        assert_eq!(lines(&followed), [(2, "slow fdatasync took 2.0 s".to_owned())]);
    }

    #[test]
    fn a_disk_that_stays_slow_gets_one_line_in_ten_seconds() {
        let mut sights = vec![(1, 1, 1.5, 0.0); 11];
        sights[4].2 = 3.0;
        let first = "slow fdatasync took 1.5 s".to_owned();
        let second = "slow fdatasync took 3.0 s, the slowest of 10".to_owned();
        assert_eq!(lines(&sights), [(1, first), (11, second)]);
    }

    #[test]
    fn a_sync_that_does_not_end_is_reported() {
        let lasting =
            |second: u32| (if second < 3 { 1 } else { 0 }, 0, 0.0, f64::from(second) - 1.0);
        let sights: Vec<_> = (1..=16).map(lasting).collect();
        let description = |time: &str| {
            format!("slow fdatasync has lasted for {time} s; this member no longer leads")
        };
        assert_eq!(lines(&sights), [(6, description("5.0")), (16, description("15.0"))]);
    }
}
