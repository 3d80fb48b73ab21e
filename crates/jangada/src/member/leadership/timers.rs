//! The deadlines of the consensus module's timers.
//!
//! An election takes two syncs in a row: the candidate's vote, and then the voters'. On slow disks,
//! each campaign would end before its votes arrive. Three rules prevent that:
//!
//! - The election timer begins again when the member's own vote is durable.
//! - If a vote still comes too late, the next campaign waits twice as long.
//! - A member that grants a pre-vote leaves that candidate the time for its sync.

use jangada_raft::{NodeId, RoleKind, Term, Timer};

use crate::machine::StateMachine;
use crate::machine::applied_state::mix;
use crate::member::Member;
use crate::member::options::UNLIMITED;

/// The clocks as the driver reads them for a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    /// Monotonic microseconds since an arbitrary origin.
    pub monotonic_us: u64,
    /// Unix milliseconds. Used only for the cluster time.
    pub wall_ms: u64,
}

/// The range of the election timeout after the connection to the leader broke: long enough for
/// followers not to collide, and too short for clients to notice.
const FAST_ELECTION_US: std::ops::Range<u64> = 1_000..10_000;

/// On a long link, that range ends after so many round trips. Two followers split the vote if they
/// begin within half a round trip of each other, which then happens in one attempt of four. So they
/// make their first attempts in turns, a round trip apart.
const FAST_ELECTION_ROUND_TRIPS: u64 = 4;

/// A campaign waits at most so many further election timeouts. By default, that covers two writes
/// that each just escape `stall_abort_us`.
const BACKOFF_TIMEOUTS_MAX: u64 = 128;

/// Limits the election timeouts that a member leaves to another candidate. Its own last sync may
/// have been an exception.
const DEFERENCE_TIMEOUTS_MAX: u64 = 4;

/// The deadlines of the consensus module's timers, which depend on the monotonic clock alone.
#[derive(Debug)]
pub(in crate::member) struct Timers {
    heartbeat_interval_us: u64,
    election_timeout_us: u64,
    /// The round trip to the farthest voter, as of the last fast election.
    round_trip_us: u64,
    /// Whether no election timer has been set since the start.
    first: bool,
    /// The deadline of each timer in [`ALL`], if it runs.
    deadlines: [Option<u64>; ALL.len()],
    /// How much longer a campaign waits for its votes.
    backoff_us: u64,
    /// Whether a vote has arrived after its campaign, since `backoff_us` last grew.
    has_late_vote: bool,
    /// The term of the last pre-vote that this member has granted, and until when it does not
    /// campaign for that reason.
    deference: (Term, u64),
    random: fastrand::Rng,
    /// Whether the leader's periodic timers fall on the ticks that a host's groups share.
    pub(in crate::member) is_aligned: bool,
    /// Whether the running election timer has been shortened.
    pub(in crate::member) is_hastened: bool,
}

const ALL: [Timer; 6] = [
    Timer::Heartbeat,
    Timer::QuorumCheck,
    Timer::MinElectionTimeout,
    Timer::Election,
    Timer::FastElectionTimeout,
    Timer::Transfer,
];

impl Timers {
    /// Creates timers that do not run until the consensus module resets them.
    ///
    /// A pre-vote disturbs no other member, so the first election comes after only one to three
    /// heartbeat intervals. An existing leader can send a heartbeat by then, and a new cluster
    /// serves at once.
    pub(in crate::member) fn new(
        heartbeat_interval_us: u64,
        election_timeout_us: u64,
        random: fastrand::Rng,
    ) -> Timers {
        Timers {
            heartbeat_interval_us,
            election_timeout_us,
            round_trip_us: 0,
            first: true,
            deadlines: [None; ALL.len()],
            backoff_us: 0,
            has_late_vote: false,
            deference: (Term(0), 0),
            random,
            is_aligned: false,
            is_hastened: false,
        }
    }

    fn deadline_mut(&mut self, timer: Timer) -> &mut Option<u64> {
        &mut self.deadlines[ALL.iter().position(|t| *t == timer).expect("every timer has a place")]
    }

    pub(in crate::member) fn restart(&mut self, timer: Timer, now: Now) {
        let timeout = self.election_timeout_us;
        let after = match timer {
            Timer::Heartbeat => self.heartbeat_interval_us,
            Timer::QuorumCheck | Timer::MinElectionTimeout | Timer::Transfer => timeout,
            Timer::Election if std::mem::take(&mut self.first) => {
                self.random.u64(self.heartbeat_interval_us..=3 * self.heartbeat_interval_us)
            }
            Timer::Election => self.random.u64(timeout..2 * timeout),
            Timer::FastElectionTimeout => {
                let spread_us = (FAST_ELECTION_ROUND_TRIPS * self.round_trip_us).min(timeout);
                self.random.u64(FAST_ELECTION_US.start..FAST_ELECTION_US.end.max(spread_us))
            }
        };
        self.is_hastened &= timer != Timer::Election;
        let deadline_us = match timer {
            Timer::Heartbeat if self.is_aligned => self.tick_from(now.monotonic_us + 1),
            Timer::QuorumCheck => self.tick_from(now.monotonic_us + after),
            Timer::Election | Timer::FastElectionTimeout => {
                (now.monotonic_us + after).max(self.deference.1)
            }
            _ => now.monotonic_us + after,
        };
        *self.deadline_mut(timer) = Some(deadline_us);
    }

    /// Starts the timer for the first attempt of a fast election, after `turn` other voters.
    fn begin_fast_election(&mut self, turn: u64, now: Now) {
        if FAST_ELECTION_ROUND_TRIPS * self.round_trip_us <= FAST_ELECTION_US.end {
            return self.restart(Timer::FastElectionTimeout, now);
        }
        let after_us = FAST_ELECTION_US.start + turn * self.round_trip_us;
        *self.deadline_mut(Timer::FastElectionTimeout) = Some(now.monotonic_us + after_us);
    }

    /// Starts the time that a campaign has for the other votes, now that this member's is durable.
    pub(super) fn vote_persisted(&mut self, now: Now) {
        if std::mem::take(&mut self.has_late_vote) {
            let timeout_us = self.election_timeout_us;
            let backoff_us_max = timeout_us.saturating_mul(BACKOFF_TIMEOUTS_MAX).min(UNLIMITED);
            self.backoff_us = (2 * self.backoff_us).clamp(timeout_us, backoff_us_max);
        }
        let later = Now { monotonic_us: now.monotonic_us + self.backoff_us, ..now };
        self.restart(Timer::Election, later);
    }

    pub(super) fn vote_came_late(&mut self) {
        self.has_late_vote = true;
    }

    /// Lets a candidate for `term` sync twice before this member campaigns. That happens once in a
    /// term, so that a member which cannot win delays no other for ever.
    pub(super) fn defer_to_candidate(&mut self, term: Term, sync_us: u64, now: Now) {
        if term <= self.deference.0 {
            return;
        }
        let wait_us = (2 * sync_us).min(DEFERENCE_TIMEOUTS_MAX * self.election_timeout_us);
        let until_us = now.monotonic_us + wait_us;
        self.deference = (term, until_us);
        for timer in [Timer::Election, Timer::FastElectionTimeout] {
            if let Some(deadline_us) = self.deadline_mut(timer) {
                *deadline_us = until_us.max(*deadline_us);
            }
        }
    }

    /// Forgets what only the search for a leader has needed.
    pub(in crate::member) fn leader_found(&mut self) {
        self.backoff_us = 0;
        self.has_late_vote = false;
        self.deference.1 = 0;
    }

    /// When periodic work that is due at `due_us` runs: for a hosted member, at the next multiple
    /// of the heartbeat interval.
    pub(in crate::member) fn tick_from(&self, due_us: u64) -> u64 {
        if self.is_aligned { due_us.next_multiple_of(self.heartbeat_interval_us) } else { due_us }
    }

    /// Lets the election timer, if it runs, expire after one to two times `wait_us` at the latest.
    pub(in crate::member) fn hasten_election(&mut self, now: Now, wait_us: u64) {
        let Some(deadline_us) = *self.deadline_mut(Timer::Election) else { return };
        let wait_us = wait_us.min(self.election_timeout_us);
        let hastened_us = now.monotonic_us + self.random.u64(wait_us..2 * wait_us);
        *self.deadline_mut(Timer::Election) = Some(deadline_us.min(hastened_us));
        self.is_hastened = true;
    }

    /// Lets the election timer expire about as soon as that of a fast election would.
    pub(super) fn retry_election(&mut self, now: Now) {
        let wait_us = FAST_ELECTION_US.end.max(FAST_ELECTION_ROUND_TRIPS * self.round_trip_us) / 2;
        if self.deference.1 <= now.monotonic_us {
            self.hasten_election(now, wait_us);
        }
    }

    /// Stops and returns the expired timer with the earliest deadline.
    pub(in crate::member) fn due(&mut self, now: Now) -> Option<Timer> {
        let at = (0..ALL.len())
            .filter(|at| self.deadlines[*at].is_some_and(|deadline| now.monotonic_us >= deadline))
            .min_by_key(|at| self.deadlines[*at])?;
        self.deadlines[at] = None;
        Some(ALL[at])
    }

    pub(in crate::member) fn next_us(&self) -> Option<u64> {
        self.deadlines.iter().flatten().copied().min()
    }
}

impl<M: StateMachine> Member<M> {
    pub(in crate::member) fn reset_timer(&mut self, timer: Timer) {
        if timer == Timer::FastElectionTimeout {
            let round_trip_us = self.pings.longest_round_trip_us(self.raft.configuration());
            self.timers.round_trip_us = round_trip_us.unwrap_or(0);
            if let Some(turn) = self.turn_to_campaign() {
                return self.timers.begin_fast_election(turn, self.now);
            }
        }
        self.timers.restart(timer, self.now);
    }

    /// How many voters campaign before this one, if it has just lost its leader. All voters compute
    /// the same order, which differs between groups and terms.
    fn turn_to_campaign(&self) -> Option<u64> {
        let (term, leader) = self.leader_last?;
        if self.raft.role() != RoleKind::Follower || term != self.raft.term() {
            return None;
        }
        let rank = |voter: NodeId| mix(mix(self.group, term.0), voter.0);
        let precedes = |voter: &&NodeId| **voter != leader && rank(**voter) < rank(self.id);
        Some(self.raft.configuration().voters.iter().filter(precedes).count() as u64)
    }

    /// A timer's deadline in monotonic microseconds, if it runs. A debugger may change it between
    /// steps.
    pub fn timer_deadline_mut(&mut self, timer: Timer) -> &mut Option<u64> {
        self.timers.deadline_mut(timer)
    }
}
