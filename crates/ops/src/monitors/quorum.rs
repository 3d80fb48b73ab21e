//! Decides when to log a lost quorum or unreachable members.
//!
//! This is a sans-I/O component, which `reports.rs` drives.
//!
//! Invariants:
//! 1. Every member that cannot reach a quorum reports that. A follower connected to its leader
//!    counts as having a quorum.
//! 2. Only the leader reports other missing members.
//! 3. A condition is reported after [`GRACE_PERIOD`], then every [`REPEAT`] or when it changes.
//!    Missing learners alone are reported only after [`REPEAT`], because each is missing at first.

use std::collections::BTreeSet;
use std::time::Duration;

use jangada::NodeId;
use jangada_raft::Configuration;

/// How long a condition must last before it is logged: longer than a member's restart.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// How often an unchanged condition is logged again.
const REPEAT: Duration = Duration::from_secs(60);

/// How many election timeouts a reachable quorum may take to elect a leader. One or two are usual,
/// and split votes add some.
const ELECTIONS_MAX: u32 = 5;

/// What this member knows of the cluster at one moment.
#[derive(Clone, Debug)]
pub(super) struct QuorumView<'a> {
    pub(super) own: NodeId,
    pub(super) leader: Option<NodeId>,
    pub(super) configuration: &'a Configuration,
    pub(super) connected: &'a BTreeSet<NodeId>,
}

/// A problem that is worth a log line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    /// Too few voters are reachable.
    QuorumLost,
    /// A quorum is reachable, but no leader.
    NoLeader,
    /// This member leads and has a quorum, but other members are unreachable.
    MembersMissing,
}

/// The content of one log line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Report {
    /// `None` when the condition has ended.
    pub(super) condition: Option<Condition>,
    /// The reachable voters, including this member if it votes.
    pub(super) reachable: Vec<NodeId>,
    /// The unreachable members, including learners.
    pub(super) unreachable: Vec<NodeId>,
    pub(super) voters: usize,
    /// The size of a quorum.
    pub(super) needed: usize,
}

/// Decides when a [`Report`] is due.
#[derive(Debug)]
pub(super) struct QuorumWatch {
    /// How long [`Condition::NoLeader`] must last before it is logged.
    leader_grace_period: Duration,
    /// The current condition, and when it began.
    present: Option<(Condition, Duration)>,
    /// The last log line about a condition that has not ended, and its time.
    logged: Option<(Report, Duration)>,
}

impl QuorumWatch {
    pub(super) fn new(election_timeout: Duration) -> QuorumWatch {
        let leader_grace_period = GRACE_PERIOD.max(ELECTIONS_MAX * election_timeout);
        QuorumWatch { leader_grace_period, present: None, logged: None }
    }

    /// The log line that is due at the monotonic time `now`, if any.
    pub(super) fn step(&mut self, now: Duration, view: &QuorumView<'_>) -> Option<Report> {
        let report = view.report()?;
        if let Some(logged) = self.logged.take() {
            let was_refusing = logged.0.condition != Some(Condition::MembersMissing);
            let is_refusing =
                matches!(report.condition, Some(Condition::QuorumLost | Condition::NoLeader));
            let leads = view.leader == Some(view.own);
            let is_over = match was_refusing {
                true => !is_refusing,
                false => leads && report.condition.is_none(),
            };
            if is_over {
                self.present = None;
                return Some(Report { condition: None, ..report });
            }
            // If this member no longer leads, the new leader reports missing members (invariant 2).
            if was_refusing || leads {
                self.logged = Some(logged);
            }
        }
        let Some(condition) = report.condition else {
            self.present = None;
            return None;
        };
        let since = match self.present {
            Some((present, since)) if present == condition => since,
            _ => now,
        };
        self.present = Some((condition, since));
        let grace_period = match condition {
            Condition::NoLeader => self.leader_grace_period,
            Condition::MembersMissing if report.reachable.len() == report.voters => REPEAT,
            Condition::QuorumLost | Condition::MembersMissing => GRACE_PERIOD,
        };
        let is_due = match &self.logged {
            Some((logged, at)) if *logged == report => now >= at.saturating_add(REPEAT),
            Some((_, at)) => now >= at.saturating_add(GRACE_PERIOD) && now >= since + grace_period,
            None => now >= since + grace_period,
        };
        if !is_due {
            return None;
        }
        self.logged = Some((report.clone(), now));
        Some(report)
    }
}

impl QuorumView<'_> {
    /// The current state; `None` for a member that knows of no voters yet.
    fn report(&self) -> Option<Report> {
        let Configuration { voters, outgoing, learners, .. } = self.configuration;
        let is_reachable = |id: &NodeId| *id == self.own || self.connected.contains(id);
        let has_quorum = |voters: &[NodeId]| {
            voters.is_empty()
                || voters.iter().filter(|id| is_reachable(id)).count() >= majority(voters)
        };
        if voters.is_empty() {
            return None;
        }
        // In a joint configuration, reports the voter set without a quorum.
        let decisive = if has_quorum(voters) && !has_quorum(outgoing) { outgoing } else { voters };
        let leads = self.leader == Some(self.own);
        // Invariant 1.
        let hears_leader = !leads && self.leader.is_some_and(|leader| is_reachable(&leader));
        let all: BTreeSet<NodeId> =
            voters.iter().chain(outgoing).chain(learners).copied().collect();
        let unreachable: Vec<NodeId> = all.into_iter().filter(|id| !is_reachable(id)).collect();
        let condition = if hears_leader {
            None
        } else if !has_quorum(voters) || !has_quorum(outgoing) {
            Some(Condition::QuorumLost)
        } else if !leads {
            Some(Condition::NoLeader)
        } else {
            (!unreachable.is_empty()).then_some(Condition::MembersMissing)
        };
        Some(Report {
            condition,
            reachable: decisive.iter().copied().filter(is_reachable).collect(),
            unreachable,
            voters: decisive.len(),
            needed: majority(decisive),
        })
    }
}

fn majority(voters: &[NodeId]) -> usize {
    voters.len() / 2 + 1
}

impl Report {
    pub(super) fn description(&self, name: impl Fn(NodeId) -> String) -> String {
        let names = |ids: &[NodeId]| {
            let mut names: Vec<_> = ids.iter().map(|id| name(*id)).collect();
            names.sort();
            names.join(", ")
        };
        let Report { reachable, unreachable, voters, needed, .. } = self;
        let who = match reachable.is_empty() {
            true => String::new(),
            false => format!(" ({})", names(reachable)),
        };
        let count = reachable.len();
        let counted = format!("{count} of {voters} members reachable{who}, {needed} needed");
        match self.condition {
            Some(Condition::QuorumLost) => format!("{counted}: writes are refused"),
            Some(Condition::NoLeader) => {
                format!(
                    "{counted}, but this member knows no leader and refuses writes; if the others \
                     have one, check the connections to it"
                )
            }
            Some(Condition::MembersMissing) if count == *voters => {
                format!(
                    "{counted}: writes are accepted, but {} cannot be reached",
                    names(unreachable)
                )
            }
            Some(Condition::MembersMissing) if count == *needed => {
                format!("{counted}: writes are accepted, but not if one more member fails")
            }
            Some(Condition::MembersMissing) => format!("{counted}: writes are accepted"),
            None if unreachable.is_empty() => format!("{counted}: all members are back"),
            None => format!("{counted}: writes are accepted again"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Harness {
        watch: QuorumWatch,
        configuration: Configuration,
        now: Duration,
    }

    impl Harness {
        fn new(voters: u64) -> Harness {
            Harness {
                watch: QuorumWatch::new(Duration::from_secs(1)),
                configuration: Configuration::of_voters((1..=voters).map(NodeId)),
                now: Duration::ZERO,
            }
        }

        fn observe(&mut self, seconds: u64, leader: u64, connected: &[u64]) -> Vec<(u64, String)> {
            let connected = connected.iter().copied().map(NodeId).collect();
            let mut lines = Vec::new();
            for _ in 0..seconds {
                self.now += Duration::from_secs(1);
                let view = QuorumView {
                    own: NodeId(1),
                    leader: Some(NodeId(leader)).filter(|leader| leader.0 != 0),
                    configuration: &self.configuration,
                    connected: &connected,
                };
                if let Some(report) = self.watch.step(self.now, &view) {
                    let description = report.description(|id| format!("m{}", id.0));
                    lines.push((self.now.as_secs(), description));
                }
            }
            lines
        }
    }

    fn line(second: u64, description: &str) -> (u64, String) {
        (second, description.to_owned())
    }

    #[test]
    fn a_lost_quorum_is_reported_each_minute_until_it_is_back() {
        let mut harness = Harness::new(5);
        let lost = "2 of 5 members reachable (m1, m4), 3 needed: writes are refused";
        assert_eq!(harness.observe(10, 3, &[2, 3, 4, 5]), []);
        assert_eq!(harness.observe(100, 3, &[4]), [line(14, lost), line(74, lost)]);
        let back = "3 of 5 members reachable (m1, m2, m4), 3 needed: writes are accepted again";
        assert_eq!(harness.observe(50, 2, &[2, 4]), [line(111, back)]);
    }

    #[test]
    fn a_leader_without_a_quorum_reports_it_like_any_other_member() {
        let lost = "1 of 3 members reachable (m1), 2 needed: writes are refused";
        for leader in [0, 1, 2] {
            assert_eq!(
                Harness::new(3).observe(10, leader, &[]),
                [line(4, lost)],
                "leader {leader}"
            );
        }
    }

    #[test]
    fn a_leader_that_steps_down_reports_quorum_loss_at_once() {
        let mut harness = Harness::new(3);
        let missing = "2 of 3 members reachable (m1, m2), 2 needed: writes are accepted, but not \
                       if one more member fails";
        let lost = "1 of 3 members reachable (m1), 2 needed: writes are refused";
        assert_eq!(harness.observe(10, 1, &[2]), [line(4, missing)]);
        assert_eq!(harness.observe(2, 1, &[]), []);
        assert_eq!(harness.observe(10, 0, &[]), [line(14, lost)]);
    }

    #[test]
    fn a_follower_that_hears_its_leader_reports_nothing() {
        assert_eq!(Harness::new(5).observe(100, 2, &[2]), []);
    }

    #[test]
    fn a_restart_of_a_member_is_not_reported() {
        let mut harness = Harness::new(3);
        assert_eq!(harness.observe(2, 1, &[2]), []);
        assert_eq!(harness.observe(10, 1, &[2, 3]), []);
        assert_eq!(harness.observe(2, 1, &[2]), []);
    }

    #[test]
    fn a_leader_reports_unreachable_members() {
        let mut harness = Harness::new(5);
        let one = "4 of 5 members reachable (m1, m2, m3, m4), 3 needed: writes are accepted";
        let two = "3 of 5 members reachable (m1, m2, m3), 3 needed: writes are accepted, but not \
                   if one more member fails";
        let none = "5 of 5 members reachable (m1, m2, m3, m4, m5), 3 needed: all members are back";
        assert_eq!(harness.observe(9, 1, &[2, 3, 4]), [line(4, one)]);
        assert_eq!(harness.observe(9, 1, &[2, 3]), [line(10, two)]);
        assert_eq!(harness.observe(9, 1, &[2, 3, 4, 5]), [line(19, none)]);
        assert_eq!(harness.observe(4, 1, &[2, 3, 4]), [line(31, one)]);
        assert_eq!(harness.observe(100, 2, &[2, 3, 4]), []);
    }

    #[test]
    fn an_unreachable_learner_is_reported_but_does_not_affect_the_quorum() {
        let mut harness = Harness::new(3);
        harness.configuration.learners = vec![NodeId(4)];
        let missed = "3 of 3 members reachable (m1, m2, m3), 2 needed: writes are accepted, but m4 \
                      cannot be reached";
        assert_eq!(harness.observe(70, 1, &[2, 3]), [line(61, missed)]);
    }

    #[test]
    fn a_quorum_without_a_leader_is_reported_after_some_elections() {
        let description = "3 of 3 members reachable (m1, m2, m3), 2 needed, but this member knows \
                           no leader and refuses writes; if the others have one, check the \
                           connections to it";
        assert_eq!(Harness::new(3).observe(20, 0, &[2, 3]), [line(6, description)]);
    }

    #[test]
    fn both_sets_of_a_joint_configuration_count() {
        let mut harness = Harness::new(3);
        harness.configuration.outgoing = vec![NodeId(1), NodeId(5), NodeId(6)];
        let lost = "1 of 3 members reachable (m1), 2 needed: writes are refused";
        assert_eq!(harness.observe(9, 1, &[2, 3]), [line(4, lost)]);
    }
}
