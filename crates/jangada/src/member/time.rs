//! The cluster time, which a leader stamps on entries.
//!
//! State machines expire data by this time, and it never falls. So one wrong clock must not move
//! it, and yet it must include the time in which a group was quiet or down. Every member therefore
//! reads the voters' wall clocks (`pings.rs`), and follows the time on which a majority agrees:
//!
//! | the voters' clocks | the next entry's time |
//! |---|---|
//! | 12:00:00.0, 12:00:00.3, and one that is 30 days ahead | 12:00:00.0 |
//! | 12:00, 13:00 and 14:00 | advances at the pace of the monotonic clock |
//! | a majority is behind the last entry | advances at 7/8 of that pace, until they have met |
//!
//! Followers do that too, so that a new leader is right although the dead one was part of the
//! majority. A leader that has just started, or whose machine was suspended, knows no clock but its
//! own. It holds its commands until the voters have answered, which takes one round trip.
//!
//! To a member, a jump of its own wall clock looks like a suspension. But after a suspension, the
//! other clocks have leapt as well. So one voter whose clock has kept pace ends the wait, even if
//! that clock is wrong, and a silent voter holds up no command.
//!
//! Invariants:
//! 1. The time of an entry is at least that of the entry before it.
//! 2. No election and no read waits for a clock.

use jangada_raft::{Configuration, NodeId};

use super::{Member, Now};
use crate::machine::StateMachine;

/// Clocks agree if they differ by at most this much. etcd warns of the same difference.
const TOLERANCE_MS: u64 = 1_000;

/// While the cluster time is ahead of the majority, it loses one part in this many.
const SLOWDOWN_PARTS: u64 = 8;

/// After how many election timeouts an idle member compares the clocks again. That is half of the
/// time for which a reading lasts.
const IDLE_COMPARISON_TIMEOUTS: u64 = 2;

/// How often a leader that holds commands looks for new readings. Those of a hosted leader arrive
/// at another member, so no event tells it.
const POLL_US: u64 = 5_000;

/// Whether the machine may have been suspended, so that all that follows the monotonic clock is
/// behind. The wall clock has then gained on the monotonic one, unless it was also set back.
pub(super) fn has_leapt(before: Now, now: Now) -> bool {
    let elapsed_ms = now.monotonic_us.saturating_sub(before.monotonic_us) / 1000;
    let has_gained = now.wall_ms.saturating_sub(before.wall_ms) > elapsed_ms + TOLERANCE_MS;
    let was_set_back = before.wall_ms.saturating_sub(now.wall_ms) > TOLERANCE_MS;
    has_gained || was_set_back
}

/// Whether a wall clock has advanced as much as the monotonic clock, within the tolerance.
pub(super) fn has_kept_pace(before: Now, now: Now) -> bool {
    let elapsed_ms = now.monotonic_us.saturating_sub(before.monotonic_us) / 1000;
    before.wall_ms.saturating_add(elapsed_ms).abs_diff(now.wall_ms) <= TOLERANCE_MS
}

/// A comparison of the voters' wall clocks. Times are milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clocks {
    /// The latest time on which a quorum agrees. It is the lowest clock of that quorum, so it is
    /// not ahead if only a minority is wrong.
    agreed_ms: Option<u64>,
    /// The latest time that the clocks of a quorum have reached; 0 if too few are known.
    reached_ms: u64,
    /// Whether no further voter can be expected to answer.
    is_complete: bool,
    /// See [`Status::clock_offset_ms`](super::Status::clock_offset_ms).
    offset_ms: i64,
    /// Since which monotonic time a voter's clock shows that this machine was not suspended.
    pub(super) awake_since_us: Option<u64>,
}

impl Clocks {
    /// `clock_of` returns a voter's clock if that is known, and `is_awaited` whether a new reading
    /// of it can be expected soon.
    pub(super) fn compare(
        configuration: &Configuration,
        own_ms: u64,
        clock_of: &dyn Fn(NodeId) -> Option<u64>,
        is_awaited: &dyn Fn(NodeId) -> bool,
    ) -> Clocks {
        let voters = || configuration.voters.iter().chain(&configuration.outgoing).copied();
        let known = || voters().filter_map(clock_of);
        let offset_from = |time_ms| own_ms.wrapping_sub(time_ms).cast_signed();
        let has_quorum = |lowest_ms: &u64| {
            let close = *lowest_ms..=lowest_ms.saturating_add(TOLERANCE_MS);
            configuration.is_quorum(|voter| clock_of(voter).is_some_and(|ms| close.contains(&ms)))
        };

        let reached_ms = configuration.quorum_value(|voter| clock_of(voter).unwrap_or(0));
        let agreed_ms = Some(reached_ms).filter(has_quorum);
        let agreed_ms = agreed_ms.or_else(|| known().filter(has_quorum).max());
        if let Some(time_ms) = agreed_ms {
            let offset_ms = offset_from(time_ms);
            return Clocks {
                agreed_ms,
                reached_ms,
                is_complete: true,
                offset_ms,
                awake_since_us: None,
            };
        }

        // Nobody can tell which clock is wrong, so each member reports its largest difference.
        let farthest_ms = known().filter(|_| reached_ms > 0).max_by_key(|ms| ms.abs_diff(own_ms));
        let is_complete = !voters().any(is_awaited);
        let offset_ms = farthest_ms.map_or(0, offset_from);
        Clocks { agreed_ms, reached_ms, is_complete, offset_ms, awake_since_us: None }
    }
}

/// Whether a leader knows enough about the clocks to stamp a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Certainty {
    Certain,
    /// The voters have not answered since this member started, or since its clock leapt.
    Unsure,
    /// As `Unsure`, and commands are held until this monotonic time at the latest.
    Waiting {
        until_us: u64,
    },
}

/// A member's estimate of the cluster time. The times in microseconds count from the Unix epoch,
/// and hold for the moment `compared_at`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClusterTime {
    /// The highest time of any entry, in milliseconds.
    latest_ms: u64,
    /// That time, advanced at the pace of the monotonic clock. 0 until an entry has a time.
    paced_us: u64,
    /// The last time on which a majority has agreed, advanced likewise. Unlike `paced_us`, it may
    /// fall, because no entry depends on it yet.
    vouched_us: Option<u64>,
    /// The last comparison, and when it was made.
    clocks: Clocks,
    compared_at: Now,
    certainty: Certainty,
    /// If only a leap has made this member unsure: the monotonic time of its comparison before.
    leapt_after_us: Option<u64>,
    /// In a group that goes by the root group's voters: how often those had changed at last sight.
    changes_of_root_voters: u64,
    /// See [`Status::clock_offset_ms`](super::Status::clock_offset_ms).
    pub(super) offset_ms: i64,
}

impl ClusterTime {
    pub(super) fn new(latest_ms: u64, now: Now) -> ClusterTime {
        ClusterTime {
            latest_ms,
            paced_us: latest_ms.saturating_mul(1000),
            vouched_us: None,
            clocks: Clocks::default(),
            compared_at: now,
            certainty: Certainty::Unsure,
            leapt_after_us: None,
            changes_of_root_voters: 0,
            offset_ms: 0,
        }
    }

    /// Records an entry's time. The entry may be old, so the time is only known to be later.
    pub(super) fn observe(&mut self, time_ms: u64, now: Now) {
        if self.latest_ms < time_ms {
            self.latest_ms = time_ms;
            let at_comparison_us = time_ms.saturating_mul(1000).saturating_sub(self.pace_us(now));
            self.paced_us = self.paced_us.max(at_comparison_us);
        }
    }

    /// Forgets the agreed time, because the voters have changed. A member that replays its log has
    /// compared the clocks of former voters.
    pub(super) fn voters_changed(&mut self) {
        self.vouched_us = None;
    }

    /// The cluster time in milliseconds; 0 while it is unknown.
    pub(super) fn estimate_ms(&self, now: Now) -> u64 {
        let estimate_us = self.paced_at(now).max(self.vouched_at(now).unwrap_or(0));
        self.latest_ms.max(estimate_us / 1000)
    }

    /// When a leader that holds commands must look at the clocks again.
    pub(super) fn next_us(&self, now: Now) -> Option<u64> {
        self.is_awaited().then_some(now.monotonic_us + POLL_US)
    }

    /// Whether commands must wait for the voters' clocks.
    pub(super) fn is_awaited(&self) -> bool {
        matches!(self.certainty, Certainty::Waiting { .. })
    }

    fn age_us(&self, now: Now) -> u64 {
        now.monotonic_us - self.compared_at.monotonic_us
    }

    /// By how much `paced_us` has advanced since the comparison. While a majority agrees, the pace
    /// matters only if the cluster time is ahead of it.
    fn pace_us(&self, now: Now) -> u64 {
        let age_us = self.age_us(now);
        if self.clocks.agreed_ms.is_some() { age_us - age_us / SLOWDOWN_PARTS } else { age_us }
    }

    fn paced_at(&self, now: Now) -> u64 {
        if self.latest_ms == 0 { 0 } else { self.paced_us.saturating_add(self.pace_us(now)) }
    }

    fn vouched_at(&self, now: Now) -> Option<u64> {
        self.vouched_us.map(|vouched_us| vouched_us.saturating_add(self.age_us(now)))
    }

    /// Makes a member wait for the voters anew if it has found no agreed time, and has not looked
    /// for `idle_us_max`. It may have been paused, and the voters may answer by now.
    fn doubt_after_idling(&mut self, idle_us_max: u64, now: Now) {
        if self.vouched_us.is_none() && self.age_us(now) > idle_us_max {
            self.certainty = Certainty::Unsure;
            self.leapt_after_us = None;
        }
    }

    /// Whether the leap that has made this member unsure was only a jump of its own wall clock.
    fn was_awake_during_leap(&self, clocks: &Clocks) -> bool {
        match (clocks.awake_since_us, self.leapt_after_us) {
            (Some(awake_since_us), Some(leapt_after_us)) => awake_since_us < leapt_after_us,
            _ => false,
        }
    }

    fn follow(&mut self, clocks: Clocks, now: Now) {
        if self.certainty == Certainty::Certain && has_leapt(self.compared_at, now) {
            self.certainty = Certainty::Unsure;
            self.leapt_after_us = Some(self.compared_at.monotonic_us);
        }
        if clocks.is_complete || self.was_awake_during_leap(&clocks) {
            self.certainty = Certainty::Certain;
        }

        let agreed_us = clocks.agreed_ms.map(|agreed_ms| agreed_ms.saturating_mul(1000));
        self.paced_us = self.paced_at(now);
        self.vouched_us = agreed_us.or(self.vouched_at(now));
        self.clocks = clocks;
        self.compared_at = now;
    }

    /// The time for a new entry, in milliseconds.
    fn stamp(&mut self, now: Now) -> u64 {
        let time_ms = match self.estimate_ms(now) {
            // A new group must begin somewhere, even if no majority ever agrees.
            0 => self.clocks.reached_ms,
            time_ms => time_ms,
        };
        self.observe(time_ms, now);
        time_ms
    }
}

impl<M: StateMachine> Member<M> {
    /// Compares the clocks, unless the last comparison is younger than `age_max_us`.
    fn follow_clocks(&mut self, age_max_us: u64) {
        if self.time.age_us(self.now) >= age_max_us || has_leapt(self.time.compared_at, self.now) {
            let clocks = self.compare_clocks();
            // A leader that runs is late for a comparison by one heartbeat at most.
            let idle_us_max = self.idle_comparison_us() + 2 * self.options.heartbeat_interval_us;
            self.time.doubt_after_idling(idle_us_max, self.now);
            self.time.follow(clocks, self.now);
        }
    }

    /// Keeps the estimate up to date, for the day that this member must stamp an entry.
    pub(super) fn tick_time(&mut self) {
        self.follow_clocks(self.idle_comparison_us());
    }

    fn idle_comparison_us(&self) -> u64 {
        IDLE_COMPARISON_TIMEOUTS * self.options.election_timeout_us
    }

    /// Compares the clocks as often as a leader that stamps entries must.
    fn refresh_time(&mut self) {
        if let Some(changes) = self.changes_of_root_voters()
            && changes != self.time.changes_of_root_voters
        {
            self.time.changes_of_root_voters = changes;
            self.time.voters_changed();
        }

        let is_settled =
            self.time.certainty == Certainty::Certain && self.time.vouched_us.is_some();
        self.follow_clocks(if is_settled { self.options.heartbeat_interval_us } else { 0 });
    }

    /// Decides whether this leader's commands wait for the voters' clocks. They wait for one
    /// election timeout at most, because writes must go on if no majority agrees.
    pub(super) fn prepare_time(&mut self, has_commands: bool) {
        if !has_commands {
            if self.time.is_awaited() {
                self.time.certainty = Certainty::Unsure;
            }
            return;
        }
        self.refresh_time();
        let now_us = self.now.monotonic_us;
        self.time.certainty = match self.time.certainty {
            Certainty::Unsure => {
                Certainty::Waiting { until_us: now_us + self.options.election_timeout_us }
            }
            Certainty::Waiting { until_us } if until_us <= now_us => Certainty::Certain,
            unchanged => unchanged,
        };
    }

    /// The time to stamp on a new entry, in milliseconds.
    pub(super) fn cluster_time(&mut self) -> u64 {
        self.refresh_time();
        self.time.stamp(self.now)
    }

    /// On a root member: measures its host's clock against the others, and logs when that strays.
    pub(super) fn review_own_clock(&mut self) {
        self.follow_clocks(0);
        let offset_ms = self.time.clocks.offset_ms;
        let before_ms = std::mem::replace(&mut self.time.offset_ms, offset_ms);
        let has_majority = self.time.clocks.agreed_ms.is_some();
        match (is_stray(before_ms), is_stray(offset_ms)) {
            (false, true) if has_majority => tracing::warn!(
                offset_ms,
                "this machine's clock differs from that of a majority, and is ignored; check its \
                 time service"
            ),
            (false, true) => tracing::warn!(
                offset_ms,
                "no majority of the voters agrees on the time, so the cluster time may fall \
                 behind; check their time services"
            ),
            (true, false) if has_majority => {
                tracing::info!("this machine's clock agrees with a majority again");
            }
            _ => {}
        }
    }
}

/// Whether a clock with this [offset](super::Status::clock_offset_ms) is too far off to count.
pub(super) fn is_stray(offset_ms: i64) -> bool {
    offset_ms.unsigned_abs() > TOLERANCE_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON_MS: u64 = 1_767_268_800_000;
    const HOUR_MS: u64 = 3_600_000;

    /// Compares the clocks of some voters, as the first one sees them.
    fn compare(clocks: &[Option<u64>]) -> Clocks {
        let configuration = Configuration::of_voters((0..clocks.len() as u64).map(NodeId));
        let clock_of = |voter: NodeId| clocks[voter.0 as usize];
        Clocks::compare(&configuration, clocks[0].unwrap(), &clock_of, &|voter| {
            clock_of(voter).is_none()
        })
    }

    fn second(seconds: u64) -> Now {
        Now { monotonic_us: seconds * 1_000_000, wall_ms: 0 }
    }

    #[test]
    fn one_wrong_clock_among_three_is_outvoted_and_reports_its_offset() {
        let ahead = compare(&[Some(NOON_MS + HOUR_MS), Some(NOON_MS), Some(NOON_MS + 300)]);
        assert_eq!((ahead.agreed_ms, ahead.offset_ms), (Some(NOON_MS), HOUR_MS as i64));
        let behind = compare(&[Some(NOON_MS - HOUR_MS), Some(NOON_MS), Some(NOON_MS + 300)]);
        assert_eq!((behind.agreed_ms, behind.offset_ms), (Some(NOON_MS), -(HOUR_MS as i64)));
        let right = compare(&[Some(NOON_MS), Some(NOON_MS + HOUR_MS), Some(NOON_MS + 300)]);
        assert!(!is_stray(right.offset_ms));
    }

    #[test]
    fn time_advances_at_the_monotonic_pace_if_no_majority_agrees() {
        let hours = |count| Some(NOON_MS + count * HOUR_MS);
        let clocks = compare(&[hours(1), hours(2), hours(3)]);
        assert!(clocks.is_complete && is_stray(clocks.offset_ms));
        let mut time = ClusterTime::new(NOON_MS, second(0));
        time.follow(clocks, second(10));
        assert_eq!(time.stamp(second(20)), NOON_MS + 20_000);
    }

    #[test]
    fn a_follower_keeps_the_agreed_time_when_the_majority_is_gone() {
        let mut time = ClusterTime::new(NOON_MS - HOUR_MS, second(0));
        time.follow(compare(&[Some(NOON_MS), Some(NOON_MS), Some(0)]), second(0));
        time.follow(compare(&[Some(NOON_MS + 9_000), None, Some(0)]), second(9));
        assert_eq!(time.stamp(second(10)), NOON_MS + 10_000);
    }

    #[test]
    fn a_leader_without_an_agreed_time_waits_for_the_voters_again_after_a_pause() {
        let certainty_after_pause = |clocks: &[Option<u64>]| {
            let mut time = ClusterTime::new(NOON_MS, second(0));
            time.follow(compare(clocks), second(0));
            time.certainty = Certainty::Waiting { until_us: 1_000_000 };
            time.doubt_after_idling(2_200_000, second(3));
            time.certainty
        };
        assert_eq!(certainty_after_pause(&[Some(NOON_MS), None, None]), Certainty::Unsure);
        assert_ne!(certainty_after_pause(&[Some(NOON_MS); 3]), Certainty::Unsure);
    }

    #[test]
    fn a_suspension_is_suspected_even_if_the_wall_clock_was_set_back_meanwhile() {
        let at = |wall_ms| Now { monotonic_us: 0, wall_ms };
        assert!(has_leapt(at(NOON_MS), at(NOON_MS + 9_000)));
        assert!(has_leapt(at(NOON_MS), at(NOON_MS + 9_000 - HOUR_MS)));
        assert!(!has_leapt(at(NOON_MS), at(NOON_MS - 1)));
    }

    #[test]
    fn time_that_is_ahead_slows_down_but_never_stands_still() {
        let mut time = ClusterTime::new(NOON_MS + HOUR_MS, second(0));
        time.follow(compare(&[Some(NOON_MS)]), second(0));
        assert_eq!(time.stamp(second(8)), NOON_MS + HOUR_MS + 7_000);
    }

    #[test]
    fn a_new_group_without_agreement_begins_at_the_lower_clock() {
        let mut time = ClusterTime::new(0, second(0));
        time.follow(compare(&[Some(NOON_MS + HOUR_MS), None, None]), second(1));
        assert_eq!(time.stamp(second(1)), 0, "one clock is not enough");
        time.follow(compare(&[Some(NOON_MS + HOUR_MS), Some(NOON_MS), None]), second(2));
        assert_eq!(time.stamp(second(2)), NOON_MS);
    }
}
