//! Decides whether a member can serve, and counts the time by which leases and sessions end.
//!
//! A member that knows its leader may still be useless, for example because its own messages are
//! dropped. Its clients would then wait until their sessions expire. So a member *can serve* only
//! while two things hold:
//!
//! - It is in contact (`time/pings.rs`) with its leader, or as the leader with a quorum. It may
//!   lack that for four election timeouts, which covers an ordinary change of leader.
//! - It applies entries in time: what the leader has applied, and each further entry of its own
//!   log, within the time that a request waits.
//!
//! A leader that has lost contact steps down, even if its heartbeats are still answered, and leaves
//! the next elections to the others.
//!
//! A lease must not run out while nobody could renew it. So a leader counts *lease time*, which
//! starts at 0 in each term, and stands still while the leader is paused, has no contact with a
//! quorum, or applies nothing. For example, with a lease of 10 s:
//!
//! ```text
//! real time   lease time
//!  0 s         0 s    The client renews, and the lease lasts until the lease time is 10 s.
//!  2 s         2 s    All members are paused.
//! 27 s         2 s    They continue, and the client has 8 s left.
//! ```
//!
//! Invariant: between two steps, the lease time advances by no more than the monotonic clock.

use jangada_raft::{Index, Input};

use crate::machine::StateMachine;
use crate::member::Member;

/// For how many election timeouts a member serves after its contact has lapsed, which takes one
/// more. An election after a silent failure takes two. A ZooKeeper client with a session of ten
/// seconds must be sent away within about five.
const GRACE_TIMEOUTS: u64 = 3;

/// A step may be this fraction of an election timeout late, and still count in full as lease time.
/// A longer gap counts as just that long, so leases end even under a leader that is always late.
const LATENESS_PARTS: u64 = 4;

/// An index that the member must apply, and for how many microseconds it has tried.
#[derive(Clone, Copy, Debug)]
struct Lag {
    target: Index,
    waited_us: u64,
}

/// What a member knows about its ability to serve. Times are monotonic microseconds. The durations
/// leave out the pauses of the process, after which it has had no chance to hear from anybody.
#[derive(Debug, Default)]
pub(in crate::member) struct Availability {
    pub(in crate::member) can_serve: bool,
    pub(in crate::member) lease_time_us: u64,
    checked_us: u64,
    /// Until when the member is known to have had contact. `None` if it never has.
    contact_us: Option<u64>,
    /// For how long its contact has been lapsed.
    lapsed_us: u64,
    /// For how long it has led in this term. `None` if it does not lead.
    led_us: Option<u64>,
    /// What the leader had applied at its last pong.
    leader_applied: Index,
    lag: Option<Lag>,
    /// Whether the member has been late for a target, and has not reached one in time since.
    is_behind: bool,
    /// Whether a log line says that the member cannot serve.
    is_reported: bool,
}

impl Availability {
    pub(in crate::member) fn new(now_us: u64) -> Availability {
        Availability { checked_us: now_us, ..Availability::default() }
    }

    pub(in crate::member) fn leader_has_applied(&mut self, applied: Index) {
        self.leader_applied = applied;
    }

    /// Forgets what held only for the last role, term or leader.
    pub(in crate::member) fn leadership_changed(&mut self) {
        self.lease_time_us = 0;
        self.led_us = None;
        self.lag = None;
    }

    /// Follows one target at a time. `next` is the target that the member has now.
    fn follow_lag(&mut self, applied: Index, next: Index, elapsed_us: u64, limit_us: u64) {
        if applied >= next {
            self.lag = None;
            self.is_behind = false;
            return;
        }
        if let Some(lag) = &mut self.lag {
            lag.waited_us += elapsed_us;
            let is_late = lag.waited_us >= limit_us;
            if applied < lag.target {
                self.is_behind |= is_late;
                return;
            }
            self.is_behind = is_late;
        }
        self.lag = Some(Lag { target: next, waited_us: 0 });
    }
}

impl<M: StateMachine> Member<M> {
    /// Accounts for the time since the last call, and steps down if this leader has lost contact.
    pub(in crate::member) fn tick_availability(&mut self) {
        let now_us = self.now.monotonic_us;
        let timeout_us = self.options.election_timeout_us;
        let gap_us = now_us - std::mem::replace(&mut self.availability.checked_us, now_us);
        let elapsed_us = gap_us.min(timeout_us);

        // The shared results are read only when what is known has run out.
        if !self.is_recent(self.availability.contact_us) {
            self.availability.contact_us = self.availability.contact_us.max(self.contact_us());
        }
        let has_contact = self.is_recent(self.availability.contact_us);
        self.availability.lapsed_us =
            if has_contact { 0 } else { self.availability.lapsed_us + elapsed_us };

        let applied = self.applier.applied();
        let next = applied.next().min(self.raft.last_index()).max(self.availability.leader_applied);
        let limit_us = self.options.leader_wait_us.max(timeout_us + self.grace_us());
        self.availability.follow_lag(applied, next, elapsed_us, limit_us);

        if self.leads() {
            self.count_lease_time(gap_us, has_contact);
        }
        let can_serve = self.availability.contact_us.is_some()
            && !self.has_lost_contact()
            && !self.availability.is_behind
            && !self.refuses_requests()
            && !self.needs_snapshot();
        if std::mem::replace(&mut self.availability.can_serve, can_serve) != can_serve {
            self.report_availability();
        }

        let has_had_its_chance = self.availability.led_us >= Some(self.grace_us());
        if self.has_lost_contact() && has_had_its_chance && !self.excuses_silence() {
            self.input(Input::StepDown);
        }
    }

    /// When the member must look again whether it can serve. With a leader, the timers of the
    /// consensus module see to that. Without one, a learner has no timer.
    pub(in crate::member) fn availability_due_us(&self) -> Option<u64> {
        let is_in_grace = self.availability.can_serve && self.leader().is_none();
        is_in_grace.then(|| self.availability.checked_us + self.options.election_timeout_us)
    }

    /// Whether this member has lost contact, and could not regain it by leading.
    pub(in crate::member) fn is_half_connected(&self) -> bool {
        self.has_lost_contact() && !self.is_recent(self.quorum_contact_us())
    }

    pub(in crate::member) fn has_lost_contact(&self) -> bool {
        self.availability.lapsed_us >= self.grace_us()
    }

    fn grace_us(&self) -> u64 {
        GRACE_TIMEOUTS * self.options.election_timeout_us
    }

    fn is_recent(&self, time_us: Option<u64>) -> bool {
        let timeout_us = self.options.election_timeout_us;
        time_us.is_some_and(|time_us| self.now.monotonic_us < time_us + timeout_us)
    }

    /// Until when this member has been in contact with its leader, or as the leader with a quorum.
    fn contact_us(&self) -> Option<u64> {
        let leader = self.leader()?;
        if leader == self.id {
            return self.quorum_contact_us();
        }
        let ping_contact_us = self.pings.peer_contact_us(leader, self.now.monotonic_us);
        ping_contact_us.min(self.connections.leader_contact_us)
    }

    fn quorum_contact_us(&self) -> Option<u64> {
        self.pings.quorum_contact_us(self.raft.configuration(), self.now.monotonic_us)
    }

    /// On a leader: adds the time since the last step, if a renewal could have been taken.
    fn count_lease_time(&mut self, gap_us: u64, has_contact: bool) {
        let timeout_us = self.options.election_timeout_us;
        let is_stuck = self.availability.lag.is_some_and(|lag| lag.waited_us >= timeout_us);
        let takes_renewals = has_contact && !is_stuck && !self.refuses_requests();

        // The first gap of a term lies before the election.
        let Availability { led_us: Some(led_us), lease_time_us, .. } = &mut self.availability
        else {
            self.availability.led_us = Some(0);
            return;
        };
        *led_us += gap_us.min(timeout_us);
        if takes_renewals {
            *lease_time_us +=
                gap_us.min(self.options.heartbeat_interval_us + timeout_us / LATENESS_PARTS);
        }
    }

    /// Logs a change that no other line explains. A lost leader, a quarantine and a snapshot have
    /// their own, and the members of a host would all say the same as its root member.
    fn report_availability(&mut self) {
        if self.is_hosted() {
            return;
        }
        if self.availability.can_serve {
            if std::mem::take(&mut self.availability.is_reported) {
                tracing::info!("this member can serve again");
            }
            return;
        }
        let Some(leader) = self.leader() else { return };
        if self.has_lost_contact() {
            tracing::warn!(
                %leader,
                "this member cannot serve, because messages between it and the leader, or between \
                 the leader and a quorum, do not arrive; check the firewall rules for both \
                 directions, and the MTU"
            );
        } else if self.availability.is_behind {
            tracing::warn!(
                applied = self.applier.applied().0,
                leader_applied = self.availability.leader_applied.0,
                "this member cannot serve until it has caught up; if that lasts, check its disk \
                 and its network"
            );
        } else {
            return;
        }
        self.availability.is_reported = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT_US: u64 = 7;

    /// Whether a member is behind in each microsecond, if it has applied `applied(time)` entries,
    /// and its leader ten in each.
    fn is_behind(applied: impl Fn(u64) -> u64) -> Vec<bool> {
        let mut availability = Availability::default();
        let follow = |time| {
            availability.follow_lag(Index(applied(time)), Index(10 * time), 1, LIMIT_US);
            availability.is_behind
        };
        (0..200).map(follow).collect()
    }

    #[test]
    fn a_member_with_a_steady_lag_is_not_behind() {
        assert!(!is_behind(|time| 10 * time.saturating_sub(LIMIT_US - 1)).contains(&true));
    }

    #[test]
    fn a_member_that_loses_ground_stays_behind_although_it_makes_progress() {
        assert!(!is_behind(|time| 5 * time)[20..].contains(&false));
    }

    #[test]
    fn a_member_that_has_caught_up_is_no_longer_behind() {
        let is_behind = is_behind(|time| if time < 50 { 0 } else { 10 * time - 10 });
        assert!(is_behind[49] && !is_behind[52]);
    }
}
