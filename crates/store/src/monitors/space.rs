//! Decides when the quota's NOSPACE alarm ends.
//!
//! Without this, a cluster would refuse writes after a compaction has freed space, until an
//! operator disarms the alarm. Full disks are a different matter, which `jangada_ops` handles.
//!
//! Invariants:
//! 1. A member disarms its own alarm. The leader disarms those of disconnected members.
//! 2. An alarm ends by itself only after its cause has been gone for [`HOLD_TIME`].

use std::time::Duration;

use jangada_kv::{AlarmAction, AlarmKind, Command};

/// How long there must have been enough space before the alarm ends, so that it does not flap.
const HOLD_TIME: Duration = Duration::from_secs(60);

/// There is enough space while less than this percentage of the quota is in use.
const ENOUGH_PERCENT: u64 = 90;

/// The least time between two proposals. It repeats a lost one, and gives time to one in flight.
const RETRY: Duration = Duration::from_secs(5);

/// The driver's observations.
#[derive(Clone, Debug, Default)]
pub struct SpaceObservation {
    /// This member's ID.
    pub own: u64,
    /// Whether this member leads.
    pub leads: bool,
    /// Bytes that count towards the quota.
    pub in_use: u64,
    /// The quota, if any.
    pub quota: Option<u64>,
    /// The members with NOSPACE raised.
    pub raised: Vec<u64>,
    /// The connected members.
    pub connected: Vec<u64>,
}

/// Decides when to disarm NOSPACE.
#[derive(Debug)]
pub struct Space {
    hold_time: Duration,
    /// Since when there has been enough space while an alarm is raised.
    enough_since: Option<Duration>,
    /// When disarming was last proposed.
    proposed_at: Option<Duration>,
}

impl Default for Space {
    fn default() -> Space {
        Space::new(HOLD_TIME)
    }
}

impl Space {
    /// Ends an alarm once its cause has been gone for `hold_time`. The default is a minute.
    #[must_use]
    pub fn new(hold_time: Duration) -> Space {
        Space { hold_time, enough_since: None, proposed_at: None }
    }

    /// The command to propose now, if any.
    pub fn step(&mut self, now: Duration, observed: &SpaceObservation) -> Option<Command> {
        let used_percent = |quota: u64| observed.in_use.saturating_mul(100) / quota.max(1);
        let fits = observed.quota.is_none_or(|quota| used_percent(quota) < ENOUGH_PERCENT);
        // An alarm that a client raises also lasts for `hold_time`.
        if fits && !observed.raised.is_empty() {
            self.enough_since.get_or_insert(now);
        } else {
            self.enough_since = None;
        }
        let change = self.change(now, observed)?;
        if self.proposed_at.is_some_and(|at| now < at + RETRY) {
            return None;
        }
        self.proposed_at = Some(now);
        Some(change)
    }

    fn change(&self, now: Duration, observed: &SpaceObservation) -> Option<Command> {
        if self.enough_since.is_none_or(|since| now < since + self.hold_time) {
            return None;
        }
        // space invariant 1
        let ends = |member: &u64| {
            *member == observed.own || (observed.leads && !observed.connected.contains(member))
        };
        let member = observed.raised.iter().copied().find(ends)?;
        let (action, kind) = (AlarmAction::Deactivate, AlarmKind::NoSpace);
        Some(Command::Alarm { action, member, kind })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observed() -> SpaceObservation {
        SpaceObservation { own: 1, quota: Some(1000), in_use: 100, ..SpaceObservation::default() }
    }

    fn ended(member: u64) -> Option<Command> {
        let (action, kind) = (AlarmAction::Deactivate, AlarmKind::NoSpace);
        Some(Command::Alarm { action, member, kind })
    }

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn the_alarm_ends_once_there_has_been_space_for_a_minute() {
        let mut space = Space::default();
        let raised = |in_use| SpaceObservation { raised: vec![1], in_use, ..observed() };
        assert_eq!(space.step(seconds(0), &raised(950)), None);
        assert_eq!(space.step(seconds(10), &raised(890)), None);
        assert_eq!(space.step(seconds(69), &raised(890)), None);
        assert_eq!(space.step(seconds(70), &raised(890)), ended(1));
        assert_eq!(space.step(seconds(71), &raised(900)), None, "it is full again");
        assert_eq!(space.step(seconds(130), &raised(890)), None);
        assert_eq!(space.step(seconds(190), &raised(890)), ended(1));
    }

    #[test]
    fn an_alarm_that_a_client_raises_lasts_for_a_minute() {
        let mut space = Space::default();
        let raised = SpaceObservation { raised: vec![1], ..observed() };
        assert_eq!(space.step(seconds(0), &observed()), None);
        assert_eq!(space.step(seconds(100), &raised), None);
        assert_eq!(space.step(seconds(160), &raised), ended(1));
    }

    #[test]
    fn the_leader_disarms_alarms_of_disconnected_members() {
        let gone = |leads| {
            let mut space = Space::default();
            let observed =
                SpaceObservation { leads, raised: vec![2, 3], connected: vec![2], ..observed() };
            assert_eq!(space.step(seconds(0), &observed), None);
            space.step(seconds(60), &observed)
        };
        assert_eq!(gone(true), ended(3), "member 2 ends its own");
        assert_eq!(gone(false), None);
    }
}
