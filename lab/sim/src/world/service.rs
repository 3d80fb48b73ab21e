//! The rule of service: while a quorum of healthy, connected members exists, writes succeed.
//! Clients report their writes here.
//!
//! The liveness check begins only after all faults have been repaired. It would miss a cluster that
//! stops serving for as long as a minority is unhealthy.
//!
//! 1. A member is healthy while its process runs, its disk accepts writes, its data is intact, and
//!    its state machine is not slow. A process that ends leaves the quorum, even if it restarts at
//!    once. So does a member that is half connected to all others, even if it leads.
//! 2. Each voter of a quorum that has been healthy and connected for [`TIMEOUTS_MAX`] election
//!    timeouts must complete a write in that time, unless it cannot reach a leader that has a
//!    quorum.
//! 3. A membership change that passes the server's checks leaves a quorum of running members, if
//!    there was one. Members that ended a moment ago count as running, because the server may not
//!    have noticed yet.

use std::collections::BTreeMap;

use jangada_raft::{Configuration, NodeId};

use crate::application::Application;
use crate::faults::Fault;
use crate::invariants::Violation;
use crate::world::World;
use crate::world::timeline::Who;

/// The election timeouts within which a write must succeed: one for the election, and the rest for
/// further elections and reconnections.
const TIMEOUTS_MAX: u64 = 10;

/// The time to notice that a member has ended: the transport's timeouts, plus the time for which a
/// server ignores a lost connection.
const NOTICED_US: u64 = 7_000_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct Service {
    /// The members that have been healthy and connected since `since_us`, with their processes.
    steady: BTreeMap<NodeId, u64>,
    since_us: u64,
    /// The members with unfinished writes, and the time of the first one since the last success.
    unserved: BTreeMap<NodeId, u64>,
}

impl<A: Application> World<A> {
    /// Records that a client sends a member a write that a healthy cluster completes.
    pub fn write_asked(&mut self, member: NodeId) {
        let now_us = self.now_us();
        self.service.unserved.entry(member).or_insert(now_us);
    }

    /// Records that clients stop writing for a while.
    pub fn writes_pause(&mut self) {
        self.service.unserved.clear();
    }

    /// Records that a member has completed a client's write.
    pub fn write_succeeded(&mut self, member: NodeId) {
        self.service.unserved.remove(&member);
    }

    /// For how many microseconds a quorum has been healthy and connected, with at most one member
    /// outside it. 0 once faults have stopped.
    #[must_use]
    pub fn majority_lasted_us(&self) -> u64 {
        let Service { steady, since_us, .. } = &self.service;
        let lasts = !self.calm.has_begun() && self.members().len() <= steady.len() + 1;
        if lasts && !steady.is_empty() { self.now_us() - since_us } else { 0 }
    }

    /// The process of a healthy member (service invariant 1).
    pub(super) fn healthy(&self, member: NodeId) -> Option<u64> {
        let node = &self.nodes[&member];
        let running = node.running.as_ref()?;
        let now_us = self.now_us();
        let stalls = node.stall.is_some_and(|stall| now_us < stall.until_us);
        let stands_still = now_us < node.paused_until_us.max(running.slow_until_us);
        let disk_fails = node.disk.is_limited() || node.disk.failure().is_some();
        let corrupted = self.ledger.is_affected(member) || node.refused;
        let cloned = self.hosts_of(member).count() > 1;
        let healthy =
            !stalls && !stands_still && !disk_fails && !corrupted && !cloned && !node.is_stopping;
        healthy.then_some(running.boot_id)
    }

    /// Fails if a member of a healthy, connected quorum completes no write.
    pub(crate) fn check_service(&mut self) -> Result<(), Violation> {
        if self.calm.has_begun() {
            return Ok(()); // Clients ask for nothing new.
        }
        let now_us = self.now_us();
        let members = self.members();
        let is_apart = |member: NodeId| {
            let mut others = members.iter().filter(|other| **other != member).peekable();
            others.peek().is_some()
                && others.all(|other| self.network.is_impaired(member, *other, now_us))
        };
        let healthy: BTreeMap<NodeId, u64> = members
            .iter()
            .filter(|member| !is_apart(**member))
            .filter_map(|member| Some((*member, self.healthy(*member)?)))
            .collect();
        let mut steady = std::mem::take(&mut self.service.steady);
        steady.retain(|member, process| healthy.get(member) == Some(process));
        if !self.is_connected_quorum(&steady) {
            self.service.since_us = now_us;
            steady = healthy;
            if !self.is_connected_quorum(&steady) {
                return Ok(());
            }
        }
        self.service.steady = steady;
        let limit_us = TIMEOUTS_MAX * self.options.member.election_timeout_us;
        let voters = self.invariants.configuration().map(|known| known.voters.clone());
        let mut voters = voters.unwrap_or_default();
        if let Some(leader) = self.leader() {
            let reaches = |member: NodeId| self.network.is_sound(leader, member, now_us);
            if self.invariants.have_quorum(reaches) {
                voters.retain(|voter| reaches(*voter));
            }
        }
        let Service { steady, since_us, unserved } = &mut self.service;
        // A learner accepts no writes.
        unserved.retain(|member, _| voters.contains(member));
        if now_us < *since_us + limit_us {
            return Ok(());
        }
        self.operator.actions.service_due_us += super::checks::CHECK_PERIOD_US;
        let late = unserved.iter().find(|(member, asked_us)| {
            let waits = now_us - (**asked_us).max(*since_us);
            waits > limit_us && steady.contains_key(member)
        });
        let Some((member, asked_us)) = late else { return Ok(()) };
        let (member, waits_us) = (*member, now_us - (*asked_us).max(*since_us));
        let steady: Vec<NodeId> = steady.keys().copied().collect();
        self.record(Who::Member(member), format_args!("completes no write"));
        Err(Violation {
            invariant: "writes succeed while a quorum is healthy and connected",
            seen: format!(
                "member {member} has completed none for {waits_us} us; {steady:?} are healthy and \
                 connected; members:\n{}",
                self.describe()
            ),
        })
    }

    /// Whether the members that run, or ran a moment ago, form a quorum of this configuration.
    /// Without one, of all that may be in force.
    pub(crate) fn has_running_quorum(&self, of: Option<&Configuration>) -> bool {
        let now_us = self.now_us();
        let runs = |member: NodeId| {
            let node = self.nodes.get(&member);
            node.is_some_and(|node| node.running.is_some() || now_us < node.ended_us + NOTICED_US)
        };
        match of {
            Some(configuration) => configuration.is_quorum(runs),
            None => self.invariants.have_quorum(runs),
        }
    }

    /// Checks that a new configuration has a running quorum (service invariant 3).
    pub(crate) fn check_membership_change(
        &self,
        leader: NodeId,
        configuration: &Configuration,
    ) -> Result<(), Violation> {
        // These requests bypass the API's checks.
        let unchecked = self.counts.of(Fault::MembersChanged) > 0;
        if unchecked || self.has_running_quorum(Some(configuration)) {
            return Ok(());
        }
        Err(Violation {
            invariant: "a change of the members leaves a quorum that runs",
            seen: format!("{leader} begins {configuration}; members:\n{}", self.describe()),
        })
    }

    /// Whether these members all reach each other, and form a quorum in every configuration that
    /// may be in force.
    fn is_connected_quorum(&self, members: &BTreeMap<NodeId, u64>) -> bool {
        let reach = |one: &NodeId| {
            members
                .keys()
                .all(|other| one == other || self.network.is_sound(*one, *other, self.now_us()))
        };
        self.invariants.have_quorum(|member| members.contains_key(&member))
            && members.keys().all(reach)
    }
}
