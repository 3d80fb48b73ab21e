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

use super::clocks::{Clocks, has_leapt, is_stray};
use super::pings::VoterClocks;
use crate::member::{Now, Options};

/// While the cluster time is ahead of the majority, it loses one part in this many.
const SLOWDOWN_PARTS: u64 = 8;

/// After how many election timeouts an idle member compares the clocks again. That is half of the
/// time for which a reading lasts.
const IDLE_COMPARISON_TIMEOUTS: u64 = 2;

/// How often a leader that holds commands looks for new readings. Those of a hosted leader arrive
/// at another member, so no event tells it.
const POLL_US: u64 = 5_000;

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
pub(in crate::member) struct ClusterTime {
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
    /// See [`Status::clock_offset_ms`](crate::member::Status::clock_offset_ms).
    offset_ms: i64,
    heartbeat_interval_us: u64,
    election_timeout_us: u64,
    /// How often an idle member compares the clocks.
    idle_comparison_us: u64,
}

impl ClusterTime {
    pub(in crate::member) fn new(latest_ms: u64, now: Now, options: &Options) -> ClusterTime {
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
            heartbeat_interval_us: options.heartbeat_interval_us,
            election_timeout_us: options.election_timeout_us,
            idle_comparison_us: IDLE_COMPARISON_TIMEOUTS * options.election_timeout_us,
        }
    }

    /// Records an entry's time. The entry may be old, so the time is only known to be later.
    pub(in crate::member) fn observe(&mut self, time_ms: u64, now: Now) {
        if self.latest_ms < time_ms {
            self.latest_ms = time_ms;
            let at_comparison_us = time_ms.saturating_mul(1000).saturating_sub(self.pace_us(now));
            self.paced_us = self.paced_us.max(at_comparison_us);
        }
    }

    /// Forgets the agreed time, because the voters have changed. A member that replays its log has
    /// compared the clocks of former voters.
    pub(in crate::member) fn voters_changed(&mut self) {
        self.vouched_us = None;
    }

    /// The cluster time in milliseconds; 0 while it is unknown.
    pub(in crate::member) fn estimate_ms(&self, now: Now) -> u64 {
        let estimate_us = self.paced_at(now).max(self.vouched_at(now).unwrap_or(0));
        self.latest_ms.max(estimate_us / 1000)
    }

    /// When a leader that holds commands must look at the clocks again.
    pub(in crate::member) fn next_us(&self, now: Now) -> Option<u64> {
        self.is_awaited().then_some(now.monotonic_us + POLL_US)
    }

    /// Whether commands must wait for the voters' clocks.
    pub(in crate::member) fn is_awaited(&self) -> bool {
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

/// Following the voters' clocks.
impl ClusterTime {
    /// Keeps the estimate up to date, for the day that this member must stamp an entry.
    pub(super) fn tick(&mut self, voters: &VoterClocks<'_>) {
        self.follow_unless_fresh(voters, self.idle_comparison_us);
    }

    /// Decides whether this leader's commands wait for the voters' clocks. They wait for one
    /// election timeout at most, because writes must go on if no majority agrees.
    pub(super) fn commands_arrived(&mut self, voters: &VoterClocks<'_>) {
        self.refresh(voters);
        let now_us = voters.now.monotonic_us;
        self.certainty = match self.certainty {
            Certainty::Unsure => Certainty::Waiting { until_us: now_us + self.election_timeout_us },
            Certainty::Waiting { until_us } if until_us <= now_us => Certainty::Certain,
            unchanged => unchanged,
        };
    }

    /// Ends a wait for the voters' clocks, because no command is held any more.
    pub(super) fn commands_gone(&mut self) {
        if self.is_awaited() {
            self.certainty = Certainty::Unsure;
        }
    }

    /// The time to stamp on a new entry, in milliseconds.
    pub(super) fn next_entry_ms(&mut self, voters: &VoterClocks<'_>) -> u64 {
        self.refresh(voters);
        self.stamp(voters.now)
    }

    /// See [`Status::clock_offset_ms`](crate::member::Status::clock_offset_ms).
    pub(in crate::member) fn offset_ms(&self) -> i64 {
        self.offset_ms
    }

    /// On a root member: measures its host's clock against the others, and logs when that strays.
    pub(super) fn review_own_clock(&mut self, voters: &VoterClocks<'_>) {
        self.follow_unless_fresh(voters, 0);
        let offset_ms = self.clocks.offset_ms;
        let before_ms = std::mem::replace(&mut self.offset_ms, offset_ms);
        let has_majority = self.clocks.agreed_ms.is_some();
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

    /// Compares the clocks as often as a leader that stamps entries must.
    fn refresh(&mut self, voters: &VoterClocks<'_>) {
        if let Some(changes) = voters.changes_of_root_voters()
            && changes != self.changes_of_root_voters
        {
            self.changes_of_root_voters = changes;
            self.voters_changed();
        }

        let is_settled = self.certainty == Certainty::Certain && self.vouched_us.is_some();
        self.follow_unless_fresh(voters, if is_settled { self.heartbeat_interval_us } else { 0 });
    }

    /// Compares the clocks, unless the last comparison is younger than `age_max_us`.
    fn follow_unless_fresh(&mut self, voters: &VoterClocks<'_>, age_max_us: u64) {
        let now = voters.now;
        if self.age_us(now) < age_max_us && !has_leapt(self.compared_at, now) {
            return;
        }

        // A leader that runs is late for a comparison by one heartbeat at most.
        self.doubt_after_idling(self.idle_comparison_us + 2 * self.heartbeat_interval_us, now);
        self.follow(voters.compare(), now);
    }
}

#[cfg(test)]
mod tests {
    use jangada_raft::{Configuration, NodeId};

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
        let mut time = ClusterTime::new(NOON_MS, second(0), &Options::default());
        time.follow(clocks, second(10));
        assert_eq!(time.stamp(second(20)), NOON_MS + 20_000);
    }

    #[test]
    fn a_follower_keeps_the_agreed_time_when_the_majority_is_gone() {
        let mut time = ClusterTime::new(NOON_MS - HOUR_MS, second(0), &Options::default());
        time.follow(compare(&[Some(NOON_MS), Some(NOON_MS), Some(0)]), second(0));
        time.follow(compare(&[Some(NOON_MS + 9_000), None, Some(0)]), second(9));
        assert_eq!(time.stamp(second(10)), NOON_MS + 10_000);
    }

    #[test]
    fn a_leader_without_an_agreed_time_waits_for_the_voters_again_after_a_pause() {
        let certainty_after_pause = |clocks: &[Option<u64>]| {
            let mut time = ClusterTime::new(NOON_MS, second(0), &Options::default());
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
        let mut time = ClusterTime::new(NOON_MS + HOUR_MS, second(0), &Options::default());
        time.follow(compare(&[Some(NOON_MS)]), second(0));
        assert_eq!(time.stamp(second(8)), NOON_MS + HOUR_MS + 7_000);
    }

    #[test]
    fn a_new_group_without_agreement_begins_at_the_lower_clock() {
        let mut time = ClusterTime::new(0, second(0), &Options::default());
        time.follow(compare(&[Some(NOON_MS + HOUR_MS), None, None]), second(1));
        assert_eq!(time.stamp(second(1)), 0, "one clock is not enough");
        time.follow(compare(&[Some(NOON_MS + HOUR_MS), Some(NOON_MS), None]), second(2));
        assert_eq!(time.stamp(second(2)), NOON_MS);
    }
}
