//! Checks liveness after the last fault: the members must soon have a leader, and then finish all
//! pending work.
//!
//! Either all members take part, or only a majority. Simulated time is deterministic, so this code
//! may assert durations.

use std::collections::{BTreeMap, BTreeSet};

use jangada::driver::Event;
use jangada::raw::{Consent, FirstStartWait};
use jangada_raft::{Index, NodeId, RoleKind};

use crate::application::{Application, set_fault_pending};
use crate::faults::Fault;
use crate::invariants::Violation;
use crate::world::node::SimNode;
use crate::world::timeline::Who;
use crate::world::{Death, ScheduledEvent, World};

/// A connected majority must have a leader within this many election timeouts.
const LEADER_TIMEOUTS_MAX: u64 = 10;

/// An operator decides between diverged members once the calm has lasted so many election timeouts.
const DIVERGED_TIMEOUTS: u64 = 3;

/// How a member is excluded from the calm phase.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LeftOut {
    CutOff,
    /// Its host stays without power.
    Down,
}

/// The state of the calm phase, which follows the last fault.
#[derive(Clone, Debug, Default)]
pub(crate) struct Calm {
    /// When the last of the expected members started; `None` before the calm phase.
    since_us: Option<u64>,
    /// The time from then on until they had a leader.
    leader_after_us: Option<u64>,
    left_out: BTreeMap<NodeId, LeftOut>,
}

impl Calm {
    pub(crate) fn leaves_out(&self, member: NodeId) -> Option<LeftOut> {
        self.left_out.get(&member).copied()
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.since_us.is_some()
    }

    pub(crate) fn leader_after_us(&self) -> Option<u64> {
        self.leader_after_us
    }
}

impl<A: Application> World<A> {
    /// Ends all faults and repairs their effects.
    pub fn stop_faults(&mut self) {
        self.note(format_args!("calm"));
        self.record(Who::World, format_args!("faults stop, and their effects are repaired"));
        self.injector.disable();
        self.retire_clones();
        self.network.heal();
        self.network.clear_delays();
        self.timeliness.network_healed();
        for member in self.members() {
            // A process that crashed in an operation that may fail runs until its next I/O.
            if self.nodes[&member].disk.is_dead() {
                self.end(member, Death::Killed);
            }
            self.count_disk_faults(member);
            let now_us = self.now_us();
            let node = self.nodes.get_mut(&member).expect("listed");
            node.paused_until_us = node.paused_until_us.min(now_us);
            node.clocks.resume(now_us);
            self.transports.pause(now_us, member, now_us);
            if let Some(stall) = &mut node.stall {
                stall.until_us = stall.until_us.min(now_us);
            }
            if let Some(running) = &node.running {
                set_fault_pending(&running.seen, false);
            }
            if now_us < std::mem::take(&mut node.stopped_until_us) {
                self.queue.push(now_us, ScheduledEvent::Start(member));
            }
            self.ledger.cancel_machine_error(member);
            node.disk.set_capacity(None);
            node.disk.cancel_faults();
            self.schedule_step(member, now_us);
        }
        self.leave_out_some();
    }

    /// Names a member whose state is right, as an operator must if no majority agrees for long. The
    /// member that would decide may be absent, or need a snapshot, which diverged ones do not send.
    pub(crate) fn trust_right_state(&mut self) {
        let patience_us = DIVERGED_TIMEOUTS * self.options.member.election_timeout_us;
        if self.calm.since_us.is_none_or(|since_us| self.now_us() < since_us + patience_us) {
            return;
        }

        // The trusted member must take over as the leader, so it must not lag.
        let right_but_stopped = |member: NodeId| {
            let status = self.status(member).filter(|status| status.divergence.is_some())?;
            (!self.has_diverged(member)).then_some((status.last, member))
        };
        let candidates = self.expected_members().into_iter().filter_map(right_but_stopped);
        if let Some((_, member)) = candidates.max() {
            self.record(Who::Member(member), format_args!("is trusted by the operator"));
            self.submit(member, Event::TrustState);
        }
    }

    /// Waives the initial members whose disks are corrupt, as `jangada init --without` does. A
    /// first start would otherwise wait for them for ever.
    pub(crate) fn waive_lost_initial_members(&mut self) {
        if !self.calm.has_begun() || self.invariants.committed() > Index(0) {
            return;
        }

        let lost = self.nodes.values().filter(|node| node.refused);
        let without: BTreeSet<NodeId> = lost.map(|node| node.id).collect();
        for member in self.expected_members() {
            let wait = self.status(member).and_then(|status| status.first_start);
            if matches!(wait, Some(FirstStartWait::Absent(absent)) if without.contains(&absent)) {
                self.record(Who::Member(member), format_args!("may begin without {without:?}"));
                self.submit(member, Event::Consent(Some(Consent { without: without.clone() })));
            }
        }
    }

    /// Whether all [expected](World::expected_members) members run, follow one leader, and have
    /// applied and written everything.
    #[must_use]
    pub fn has_settled(&self) -> bool {
        let mut leaders = 0;
        let mut indexes = Vec::new();
        for node in self.nodes.values().filter(|node| self.must_settle(node)) {
            let Some(running) = &node.running else { return false };
            let status = running.process.member().status();
            leaders += usize::from(status.soft_state.role == RoleKind::Leader);
            if !running.process.member().is_idle()
                || running.process.is_busy()
                || status.soft_state.leader.is_none()
            {
                return false;
            }
            // After a simultaneous restart, members briefly agree on a log without a known commit
            // index.
            if status.commit != status.last || status.applied_state.applied.index != status.last {
                return false;
            }
            if status.is_recovering || status.quarantine.is_some() || self.has_diverged(node.id) {
                return false;
            }
            if status.configuration.is_joint() || !status.configuration.pending_voters.is_empty() {
                return false;
            }
            indexes.push(status.applied_state.applied);
        }
        self.is_list_correct() && leaders == 1 && indexes.windows(2).all(|pair| pair[0] == pair[1])
    }

    /// Whether a node is a member that must be up to date at the end of the run.
    pub(super) fn must_settle(&self, node: &SimNode<A>) -> bool {
        let members = self.invariants.configuration();
        let is_member = members.is_none_or(|members| members.members().any(|id| id == node.id));
        is_member
            && node.is_known_to_clients()
            && !node.refused
            && !node.gone
            && self.calm.leaves_out(node.id).is_none()
    }

    /// How many members the calm phase excludes.
    #[must_use]
    pub fn left_out(&self) -> usize {
        self.calm.left_out.len()
    }

    /// The time until the expected members had a leader, in microseconds. It starts when faults
    /// have stopped and all of them run. `None` before that.
    #[must_use]
    pub fn leader_after_us(&self) -> Option<u64> {
        self.calm.leader_after_us()
    }

    /// In half of all runs only a majority takes part in the calm phase. If a log was corrupted,
    /// all members take part, because a minority may already be missing.
    pub(crate) fn leave_out_some(&mut self) {
        self.calm.since_us = Some(self.now_us());
        let members = self.members();
        let corrupted =
            self.nodes.values().any(|node| node.refused || self.ledger.is_affected(node.id));
        let minority = (members.len() as u64 - 1) / 2;
        // Pending membership changes determine what a minority is.
        let changes = [Fault::MembersChanged, Fault::MembershipRequested];
        let changing = changes.iter().any(|change| self.counts.of(*change) > 0);
        // A first start needs all initial members, until a majority has the first entry.
        let is_first_start = self.invariants.committed() == Index(0);
        if corrupted || changing || is_first_start || minority == 0 || self.choices.below(2) == 0 {
            return;
        }
        let (count, how) = match self.choices.below(2) {
            0 => (self.choices.between(1, minority), LeftOut::CutOff),
            _ => (self.choices.between(1, minority), LeftOut::Down),
        };
        let first = self.choices.below(members.len() as u64) as usize;
        for place in 0..count as usize {
            let member = members[(first + place) % members.len()];
            self.note(format_args!("{member} is left out: {how:?}"));
            self.calm.left_out.insert(member, how);
            if how == LeftOut::Down {
                self.end(member, Death::PowerLost);
            }
        }
        self.cut_off_left_out();
    }

    /// Disconnects the excluded members again, because the end of a partition would restore their
    /// links.
    pub(crate) fn cut_off_left_out(&mut self) {
        let members = self.members();
        for (member, how) in &self.calm.left_out {
            for other in members.iter().filter(|other| *how == LeftOut::CutOff && *other != member)
            {
                self.network.cut(*member, *other);
                self.network.cut(*other, *member);
            }
        }
    }

    /// Checks whether the expected members have a leader.
    ///
    /// # Errors
    /// If that takes too long.
    pub fn check_leader_elected(&mut self) -> Result<(), Violation> {
        let Some(since_us) = self.calm.since_us.filter(|_| self.calm.leader_after_us.is_none())
        else {
            return Ok(());
        };
        let now_us = self.now_us();
        let (mut leaders, mut followed) = (0, true);
        for member in self.expected_members() {
            let Some(running) = &self.nodes[&member].running else {
                self.calm.since_us = Some(now_us);
                return Ok(());
            };
            let soft_state = running.process.member().status().soft_state;
            leaders += usize::from(soft_state.role == RoleKind::Leader);
            followed &= soft_state.leader.is_some();
        }
        let after_us = now_us - since_us;
        if leaders == 1 && followed {
            self.calm.leader_after_us = Some(after_us);
            return Ok(());
        }
        let after_max_us = LEADER_TIMEOUTS_MAX * self.options.member.election_timeout_us;
        if after_us <= after_max_us {
            return Ok(());
        }
        Err(Violation {
            invariant: "a connected majority has a leader within ten election timeouts",
            seen: format!("none after {after_us} us; members:\n{}", self.describe()),
        })
    }
}
