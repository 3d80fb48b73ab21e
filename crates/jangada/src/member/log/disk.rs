//! Reacts to a log write that does not complete, or for which there is no space.
//!
//! A leader with a stalled disk still sends heartbeats, but serves no client (hashicorp/raft #503,
//! #612, #614, #666). It transfers leadership after one election timeout, and steps down after two.
//!
//! The leader waits four times as long unless the other voters have persisted the stalled write,
//! since their disks may be no faster. A single voter keeps its role.
//!
//! A stalled member does not campaign. After [`Options::stall_abort_us`] the process stops, since a
//! restart may help.
//!
//! A full disk concerns this member alone, so the member stops competing for leadership. The log
//! reports it early, while a reserve is left. Then:
//!
//! - A leader transfers leadership once.
//! - A follower skips [`ELECTIONS_SKIPPED_MAX`] elections. If all are full, one still leads, so
//!   that space can be freed.
//! - A follower's forwarded commands are in doubt after an election timeout, since it may never
//!   apply them.
//!
//! A full leader still accepts proposals, which followers can commit. It accepts only essential
//! ones if it is the only voter, if no quorum has space ([`SpaceReport`]), or after
//! [`FULL_LEADER_TIMEOUTS`].
//!
//! [`Options::stall_abort_us`]: crate::raw::Options::stall_abort_us

use jangada_raft::{Input, RoleKind};

use super::PURGE_INTERVAL_US;
use crate::machine::StateMachine;
use crate::member::leadership::causes::Cause;
use crate::member::{Effect, Member, Options, SpaceReport};

/// Limits the time between two steps that counts towards a stall. The member is stepped at least
/// this often, so a longer gap means that the process was suspended, and the write's completion may
/// already be waiting.
const STEP_US_MAX: u64 = PURGE_INTERVAL_US;

/// How many times longer a leader waits for its disk if the other voters have not proved faster.
const SLOW_CLUSTER_FACTOR: u64 = 4;

/// How many election timeouts in a row a member with a full disk leaves to the others. A voter that
/// has space campaigns within two of them, and a split vote may need a third.
const ELECTIONS_SKIPPED_MAX: u32 = 3;

/// For how many election timeouts a leader with a full disk accepts every proposal: one passes
/// before it transfers leadership, the transfer may take a second, and the application gets two
/// more to choose another target.
const FULL_LEADER_TIMEOUTS: u64 = 4;

/// The strongest reaction to the present stall so far.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
enum StallReaction {
    #[default]
    Nothing,
    Transferred,
    SteppedDown,
    Aborted,
}

/// What a member knows about its disk. Times are monotonic microseconds.
#[derive(Debug, Default)]
pub(in crate::member) struct StallDetector {
    /// When `stalled_us` was last updated.
    checked_us: u64,
    /// The age of the oldest incomplete write, without suspensions of the process.
    stalled_us: u64,
    /// How long the last write took.
    written_us: u64,
    reaction: StallReaction,
    /// Whether the log is short of space.
    is_full: bool,
    /// When the log became full under this leader, until it transfers leadership for that reason.
    full_leader_us: Option<u64>,
    /// Since when this member has been leading with a full log.
    full_since_us: Option<u64>,
    /// What the application last reported.
    report: SpaceReport,
    /// How many elections this member has left to the others since it last knew a leader.
    elections_skipped: u32,
}

impl StallDetector {
    pub(in crate::member) fn new(now_us: u64) -> StallDetector {
        StallDetector { checked_us: now_us, ..StallDetector::default() }
    }

    /// Notes the end of a write, and returns how long it took.
    pub(super) fn write_completed(&mut self, now_us: u64) -> u64 {
        self.written_us = self.stalled_us + (now_us - self.checked_us).min(STEP_US_MAX);
        self.progressed();
        self.written_us
    }

    /// How long the next write will probably take.
    pub(in crate::member) fn sync_us(&self) -> u64 {
        self.written_us.max(self.stalled_us)
    }

    /// Ends the stall, if there is one.
    fn progressed(&mut self) {
        self.stalled_us = 0;
        self.reaction = StallReaction::Nothing;
    }

    pub(in crate::member) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(in crate::member) fn stalled_us(&self) -> u64 {
        self.stalled_us
    }

    /// When the disk must be checked next.
    pub(in crate::member) fn next_us(&self, is_writing: bool, options: &Options) -> Option<u64> {
        let timeout_us = options.election_timeout_us;
        let full = self.full_leader_us.map(|since_us| since_us + timeout_us);
        let unproven_us = SLOW_CLUSTER_FACTOR * timeout_us;
        let leaving = [timeout_us, 2 * timeout_us, unproven_us, 2 * unproven_us];
        let limits = leaving.into_iter().chain([options.stall_abort_us]);
        let stalled_us = self.stalled_us;
        let next = limits.filter(|limit| stalled_us < *limit).min();
        let stall = next.filter(|_| is_writing && !self.is_full);
        let stall = stall.map(|limit| self.checked_us + (limit - stalled_us).min(STEP_US_MAX));
        full.into_iter().chain(stall).min()
    }
}

impl<M: StateMachine> Member<M> {
    /// Whether the disk has stalled for so long that this member should not lead.
    pub(in crate::member) fn is_stalled(&self) -> bool {
        self.disk.stalled_us >= self.options.election_timeout_us
    }

    pub(in crate::member) fn is_only_voter(&self) -> bool {
        let configuration = self.raft.configuration();
        configuration.voters == [self.id] && !configuration.is_joint()
    }

    /// Whether this leader rejects commands that are not essential, for lack of space.
    pub(in crate::member) fn refuses_for_space(&self) -> bool {
        let patience_us = FULL_LEADER_TIMEOUTS * self.options.election_timeout_us;
        let lasts = |since_us: u64| since_us + patience_us <= self.now.monotonic_us;
        let is_alone = self.disk.is_full && self.is_only_voter();
        is_alone || self.disk.report.quorum_is_full || self.disk.full_since_us.is_some_and(lasts)
    }

    /// Whether this member leaves the due election to voters that have space and reach a quorum.
    /// Counts the skip.
    pub(in crate::member) fn skips_election(&mut self) -> bool {
        let skips = (self.lacks_space() || self.is_half_connected())
            && !self.is_only_voter()
            && self.disk.elections_skipped < ELECTIONS_SKIPPED_MAX;
        self.disk.elections_skipped += u32::from(skips);
        skips
    }

    pub(in crate::member) fn lacks_space(&self) -> bool {
        self.disk.is_full || self.disk.report.machine_is_full
    }

    pub(in crate::member) fn lacks_memory(&self) -> bool {
        self.disk.report.memory_is_full
    }

    /// Gives up on forwarded commands early, because a full follower may never apply them.
    pub(in crate::member) fn mark_in_doubt_if_full(&mut self) {
        if self.lacks_space() && !self.leads() {
            self.mark_in_doubt();
        }
    }

    pub(in crate::member) fn elections_settled(&mut self) {
        self.disk.elections_skipped = 0;
    }

    pub(in crate::member) fn space_reported(&mut self, report: SpaceReport) {
        self.disk.report = report;
        self.mark_in_doubt_if_full();
    }

    /// Records that the log has become full, or has space again.
    pub(in crate::member) fn log_space(&mut self, is_full: bool) {
        let leads = self.raft.role() == RoleKind::Leader;
        if is_full && !self.disk.is_full && leads {
            self.disk.full_leader_us = Some(self.now.monotonic_us);
        }
        if !is_full {
            self.disk.full_leader_us = None;
        }
        self.disk.is_full = is_full;
        self.mark_in_doubt_if_full();
        // A log that waits for space is not stalled.
        self.disk.progressed();
    }

    /// Updates the age of the write in flight, and transfers leadership, steps down or aborts when
    /// the module's rules say so.
    pub(in crate::member) fn tick_disk(&mut self) {
        let now_us = self.now.monotonic_us;
        let since_us = now_us - std::mem::replace(&mut self.disk.checked_us, now_us);
        if !self.log.writer.is_writing() || self.disk.is_full {
            self.disk.progressed();
        } else {
            self.disk.stalled_us += since_us.min(STEP_US_MAX);
        }
        let timeout_us = self.options.election_timeout_us;
        let leads = self.raft.role() == RoleKind::Leader;
        match leads && self.disk.is_full {
            true => _ = self.disk.full_since_us.get_or_insert(now_us),
            false => self.disk.full_since_us = None,
        }
        let (last, commit) = (self.log.writer.outstanding_last(), self.raft.commit_index());
        let others_are_faster =
            last.is_some_and(|last| last.index <= commit) && self.raft.durable_index() < commit;
        if leads && others_are_faster {
            self.slowness.overtaken(self.disk.stalled_us);
        }
        let gives_up = leads && !self.is_only_voter();
        let patience_us =
            if others_are_faster { timeout_us } else { SLOW_CLUSTER_FACTOR * timeout_us };
        if self.disk.stalled_us >= patience_us
            && self.disk.reaction < StallReaction::Transferred
            && gives_up
        {
            self.disk.reaction = StallReaction::Transferred;
            self.hand_over(None, Cause::StalledDisk);
        } else if self.disk.stalled_us >= 2 * patience_us
            && self.disk.reaction < StallReaction::SteppedDown
            && gives_up
        {
            self.disk.reaction = StallReaction::SteppedDown;
            self.input(Input::StepDown);
        }
        let abort_us = self.options.stall_abort_us;
        if self.disk.stalled_us >= abort_us && self.disk.reaction < StallReaction::Aborted {
            self.disk.reaction = StallReaction::Aborted;
            self.effects.push(Effect::Abort { stalled_us: self.disk.stalled_us });
        }
        let is_due = |since_us: &mut u64| *since_us + timeout_us <= now_us;
        if self.disk.full_leader_us.take_if(is_due).is_some() && leads {
            self.hand_over(None, Cause::FullDisk);
        }
    }
}
