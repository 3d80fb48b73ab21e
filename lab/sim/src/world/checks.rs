//! Schedules the checks of the invariants.
//!
//! Most checks run after each step of a member. Two run less often, because their cost grows with
//! the log:
//!
//! * The cluster's invariants compare all members' logs, every [`CHECK_PERIOD_US`] and after each
//!   change of role or term. All but Log Matching are also checked for each entry that commits.
//! * The durability check recovers a member's log from a copy of its disk. It takes one member in
//!   turn, once in [`PERIODS_PER_DISK`] periods.

use jangada_raft::invariants::{CLUSTER, ClusterInvariant};
use jangada_raft::{Configuration, LogId, NodeId, Raft, SoftState};
use jangada_wal::LastApplied;

use crate::application::Application;
use crate::invariants::Violation;
use crate::world::{ScheduledEvent, World};

/// The interval between the periodic checks: a tenth of an election timeout.
pub(crate) const CHECK_PERIOD_US: u64 = 100_000;

/// Members check the member list for outdated addresses once in this many periods.
const PERIODS_PER_CORRECTION: u64 = 10;

/// The durability check reads one member's disk in this many periods, in turn.
const PERIODS_PER_DISK: u64 = 10;

impl<A: Application> World<A> {
    /// Runs the checks that are too costly for each step, or that depend on elapsed time.
    pub(crate) fn run_periodic_checks(&mut self) -> Result<(), Violation> {
        let now_us = self.now_us();
        self.queue.push(now_us + CHECK_PERIOD_US, ScheduledEvent::Check);
        self.compare_logs()?;
        self.check_service()?;
        self.check_timeliness()?;
        self.check_clones()?;
        self.check_abandoned_members()?;
        for member in self.members() {
            let Some(running) = &self.nodes[&member].running else { continue };
            let last_applied = running.machine();
            self.bounds.record_size("log bytes", running.log_bytes());
            for bound in self.application.bounds(last_applied) {
                self.bounds.check(bound)?;
            }
        }
        let period = now_us / CHECK_PERIOD_US;
        if period.is_multiple_of(PERIODS_PER_CORRECTION) {
            self.declare_servers();
            self.correct_lists();
            self.update_outdated_flags();
            self.trust_right_state();
            self.waive_lost_initial_members();
        }
        if period.is_multiple_of(PERIODS_PER_DISK) {
            let members = self.members();
            let turn = (period / PERIODS_PER_DISK) as usize % members.len();
            self.check_disk(members[turn])?;
        }
        Ok(())
    }

    /// Checks a member's role, commit index, running hash and queues after a step.
    pub(crate) fn check_member(&mut self, member: NodeId) -> Result<(), Violation> {
        let Some(running) = &self.nodes[&member].running else { return Ok(()) };
        let status = running.process.member().status();
        let raft = running.process.member().raft();
        raft.check_invariants();
        let term_at = |index| raft.term_at(index);
        let (soft_state, commit, last) = (status.soft_state, status.commit, status.last);
        self.timeline.record_role(self.queue.now_us(), member, &soft_state);
        self.check_stand_in(member, soft_state.role)?;
        self.invariants.check_state(member, soft_state, commit, last, &term_at)?;
        let (applied_state, set_aside) = (status.applied_state, status.quarantine.is_some());
        let (applied, hash) = (applied_state.applied.index, applied_state.hash);
        if !self.has_diverged(member) {
            self.invariants.check_hash(member, applied, hash)?;
        } else if self.invariants.is_the_hash(applied, hash) && !set_aside {
            self.mark_converged(member);
        }
        let Some(running) = &self.nodes[&member].running else { return Ok(()) };
        for bound in running.process.member().bounds() {
            self.bounds.check(bound)?;
        }
        self.check_command_time(member)?;
        self.check_role_change(member, soft_state)
    }

    /// Records a leader's configuration. Call this before the leader's messages are checked. Fails
    /// if the operator's change should have been rejected.
    pub(crate) fn check_configuration(
        &mut self,
        member: NodeId,
        log_id: LogId,
        configuration: &Configuration,
    ) -> Result<(), Violation> {
        let had_quorum = self.has_running_quorum(None);
        if !self.invariants.record_configuration(log_id, configuration) {
            return Ok(());
        }
        // A leader also makes configurations that nobody has asked for. On the way from the voters
        // 1, 2, 3 to 7, 8, 9, it promotes 8 alone if 7 and 9 are silent. Corrupting both 3 and 8
        // would then leave no majority, although each is a minority of the voters before or after
        // the change.
        //
        // A target configuration counts as well. It comes into force without another request, once
        // its learner has caught up.
        for voters in [&configuration.voters, &configuration.pending_voters] {
            if !voters.is_empty() {
                self.ledger.expect_voters(voters);
            }
        }
        if had_quorum { self.check_membership_change(member, configuration) } else { Ok(()) }
    }

    /// Compares the logs after a change of role or term, which is when they can start to differ.
    fn check_role_change(
        &mut self,
        member: NodeId,
        soft_state: SoftState,
    ) -> Result<(), Violation> {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        let changed = (soft_state.role, soft_state.term);
        if node.checked_role.replace(changed) == Some(changed) {
            return Ok(());
        }
        self.compare_logs()
    }

    /// Checks the properties of figure 3 across all running members.
    fn compare_logs(&self) -> Result<(), Violation> {
        let nodes = self.nodes.values().filter(|node| node.is_abandoned == self.is_past);
        let living =
            nodes.filter(|node| !node.is_stand_in).filter_map(|node| node.running.as_ref());
        let rafts: Vec<&Raft> = living.map(|running| running.process.member().raft()).collect();
        // A copied member's acknowledgement may cover entries that its other copy lacks.
        let are_copied = self.nodes.values().any(|node| node.was_copied && !node.gone);
        judge(&rafts, |invariant| !are_copied || invariant.number != COMMITS_ARE_DURABLE)
    }

    /// Checks that the disk would still hold all durable data after a power failure now.
    fn check_disk(&self, member: NodeId) -> Result<(), Violation> {
        let node = &self.nodes[&member];
        let Some(running) = node.running.as_ref().filter(|_| !self.ledger.is_marked(member)) else {
            return Ok(());
        };
        let raft = running.process.member().raft();
        let index = running.process.member().status().machine_durable;
        // If the state machine is ahead of the log, the log is about to be reset.
        let Some(term) = raft.term_at(index) else { return Ok(()) };
        let Some(configuration) = raft.configuration_at(index).cloned() else { return Ok(()) };
        let last_applied = LastApplied { applied: LogId { index, term }, configuration };
        let (hard_state, log) = node.read_back(&last_applied).map_err(|error| Violation {
            invariant: "what is durable is on the disk",
            seen: format!("member {member}'s log cannot be recovered: {error}"),
        })?;
        self.invariants.check_disk(member, hard_state, &log)
    }
}

/// The number of the cluster invariant that committed entries are durable on a quorum.
const COMMITS_ARE_DURABLE: u32 = 105;

/// Checks the cluster invariants that `asked` selects, and describes all members if one fails.
fn judge(rafts: &[&Raft], asked: impl Fn(&ClusterInvariant) -> bool) -> Result<(), Violation> {
    for ClusterInvariant { number, name, holds } in
        CLUSTER.iter().filter(|invariant| asked(invariant))
    {
        if !holds(rafts) {
            let seen = rafts.iter().map(|raft| {
                let (id, soft_state, commit) = (raft.id(), raft.soft_state(), raft.commit_index());
                format!("\n  {id}: {soft_state:?}, commit {commit}, last {:?}", raft.last_log_id())
            });
            let seen = format!("invariant {number}:{}", seen.collect::<String>());
            return Err(Violation { invariant: name, seen });
        }
    }
    Ok(())
}
