//! Checks liveness once faults stop.
//!
//! The safety checks would accept a cluster that does nothing, so they cannot find a state in which
//! the members wait for each other forever.
//!
//! Each sampled state runs one fair schedule, with one election timeout at a time (§9.3). A liar
//! stays isolated. The cluster must reach this state:
//!
//! 1. All members follow one leader, and the configuration is stable.
//! 2. Their logs are equal, durable and fully committed, and none is recovering.
//! 3. A new command commits on every member, and a new read succeeds.
//!
//! A cluster that has no quorum without its recovering members may wait for an operator instead.

use std::collections::BTreeMap;

use jangada_raft::{Configuration, NodeId, Output, Raft, RoleKind, Timer};

use super::history::History;
use super::member::{Act, Ending, Member, Numbering, Setup, TurnOutput};
use super::message::InFlightMessage;
use super::stage::{Cluster, Transition, catch_violation};
use super::tables::Tables;
use super::violation::Violation;

/// The election timeouts that each member gets before the check fails. A member with an up-to-date
/// log wins at its own timeout.
const ROUNDS_MAX: usize = 10;

/// The most transitions between two timers, which detects an endless exchange of messages. It is
/// far more than a few members need.
const TRANSITIONS_MAX: usize = 10_000;

/// Runs the fair schedule from one state of the search.
pub(crate) fn check(
    tables: &Tables,
    members: Vec<Member>,
    packets: Vec<(NodeId, NodeId, InFlightMessage)>,
    history: History,
) -> Result<(), Violation> {
    if may_need_operator(tables, &members) {
        return Ok(());
    }
    let setup = Setup { numbering: Numbering::Plain, ..tables.setup.clone() };
    let mut cluster = Cluster {
        members: members.into_iter().map(|member| (member.id, member)).collect(),
        links: BTreeMap::new(),
        history,
    };
    for (from, to, message) in packets {
        cluster.links.entry((from, to)).or_default().push(message);
    }
    let liar = tables.bounds.liar();
    let mut calm = FairSchedule { cluster, setup, liar, reads_served: 0 };
    catch_violation(|| calm.run()).and_then(|result| result)
}

/// Whether the voters of some configuration, present or requested, need a recovering member.
fn may_need_operator(tables: &Tables, members: &[Member]) -> bool {
    let is_sound = |id| !members.iter().any(|member| member.id == id && member.disk.is_recovering);
    let changes = tables.bounds.changes.iter();
    let mut requested =
        changes.map(|change| Configuration::of_voters(change.voters.iter().copied()));
    !tables.bounds.configuration.is_quorum(is_sound)
        || requested.any(|voters| !voters.is_quorum(is_sound))
}

/// A cluster that runs without faults: all messages arrive in order and all writes complete.
struct FairSchedule {
    cluster: Cluster,
    setup: Setup,
    liar: Option<NodeId>,
    reads_served: u64,
}

impl FairSchedule {
    fn run(&mut self) -> Result<(), Violation> {
        let (liars, ids): (Vec<NodeId>, Vec<NodeId>) =
            self.cluster.members.keys().copied().partition(|id| Some(*id) == self.liar);
        for liar in liars {
            let member = &self.cluster.members[&liar];
            if member.raft.is_some() {
                let applied = member.applied_max();
                self.turn(liar, Act::Crash { survive: 0, applied })?;
            }
        }
        for id in &ids {
            if self.cluster.members[id].raft.is_none() {
                self.turn(*id, Act::Restart)?;
            }
            self.turn(*id, Act::Flush)?;
        }
        self.settle()?;
        for round in 0..ROUNDS_MAX * ids.len() {
            self.fail_pending_snapshots(&ids)?;
            self.fire_on_all(&ids, Timer::FastElectionTimeout)?;
            self.fire_on_all(&ids, Timer::Heartbeat)?;
            self.fire_on_all(&ids, Timer::QuorumCheck)?;
            self.fire_on_all(&ids, Timer::Transfer)?;
            if let Some(leader) = self.leader().filter(|_| self.is_done()) {
                return self.check_service(leader);
            }
            if self.leader().is_none() {
                self.fire_on_all(&ids, Timer::MinElectionTimeout)?;
                self.turn(ids[round % ids.len()], Act::Timer(Timer::Election))?;
                self.settle()?;
            }
        }
        Err(self.unfinished("a leader is elected and all work is done"))
    }

    /// Checks that a new command and a new read succeed.
    fn check_service(&mut self, leader: NodeId) -> Result<(), Violation> {
        self.turn(leader, Act::Propose)?;
        self.reads_served = 0;
        self.turn(leader, Act::Read)?;
        self.settle()?;
        self.turn(leader, Act::Timer(Timer::Heartbeat))?;
        self.settle()?;
        match self.is_done() && self.reads_served > 0 {
            true => Ok(()),
            false => Err(self.unfinished("a new command is committed and a new read served")),
        }
    }

    /// Fails pending snapshot transfers, because no message is in flight here.
    fn fail_pending_snapshots(&mut self, ids: &[NodeId]) -> Result<(), Violation> {
        for (leader, peer) in ids.iter().flat_map(|id| ids.iter().map(move |peer| (*id, *peer))) {
            let raft = self.cluster.members[&leader].raft.as_ref();
            if raft.is_some_and(|raft| raft.is_in_snapshot(peer)) {
                self.turn(leader, Act::SnapshotFailed(peer))?;
            }
        }
        self.settle()
    }

    fn fire_on_all(&mut self, ids: &[NodeId], timer: Timer) -> Result<(), Violation> {
        for id in ids {
            self.turn(*id, Act::Timer(timer))?;
            self.settle()?;
        }
        Ok(())
    }

    fn settle(&mut self) -> Result<(), Violation> {
        for _ in 0..TRANSITIONS_MAX {
            let Some(transition) = self.cluster.next_fault_free_transition() else { return Ok(()) };
            self.perform(&transition)?;
        }
        Err(self.unfinished("the cluster comes to rest between two timers"))
    }

    fn turn(&mut self, member: NodeId, act: Act) -> Result<(), Violation> {
        self.perform(&Transition::Take { member, act, ending: Ending::Flushed })
    }

    fn perform(&mut self, transition: &Transition) -> Result<(), Violation> {
        let turn = self.cluster.perform(transition, &self.setup);
        let served = |emitted: &&TurnOutput| {
            matches!(emitted, TurnOutput::Output(Output::ReadsReady { .. }))
        };
        self.reads_served += turn.emitted.iter().filter(served).count() as u64;
        turn.violation.map_or(Ok(()), Err)
    }

    fn rafts(&self) -> impl Iterator<Item = &Raft> {
        self.cluster.members.values().filter_map(|member| member.raft.as_ref())
    }

    fn newest(&self) -> Option<(&Raft, &Configuration)> {
        let leaders = self.rafts().filter(|raft| raft.role() == RoleKind::Leader);
        let leader = leaders.max_by_key(|raft| raft.term())?;
        Some((leader, leader.configuration()))
    }

    /// The leader that all members of its configuration follow.
    fn leader(&self) -> Option<NodeId> {
        let (leader, configuration) = self.newest()?;
        let follows = |raft: &Raft| {
            !configuration.is_member(raft.id())
                || (raft.leader() == Some(leader.id()) && raft.term() == leader.term())
        };
        self.rafts().all(follows).then(|| leader.id())
    }

    /// Whether the configuration is stable, and all logs are equal, durable and committed.
    fn is_done(&self) -> bool {
        let Some((leader, configuration)) = self.newest() else { return false };
        let last = leader.last_index();
        let log = self.cluster.members[&leader.id()].log();
        let stays = !configuration.is_joint()
            && configuration.pending_voters.is_empty()
            && configuration.voters.contains(&leader.id());
        let is_counted = |id: NodeId| configuration.is_member(id) && Some(id) != self.liar;
        let members = self.cluster.members.values().filter(|member| is_counted(member.id));
        let mut rafts = self.rafts().filter(|raft| configuration.is_member(raft.id()));
        stays
            && members.map(Member::log).all(|other| other == log)
            && rafts.all(|raft| {
                (raft.commit_index(), raft.durable_index(), raft.recovering()) == (last, last, None)
            })
    }

    fn unfinished(&self, what: &str) -> Violation {
        let members: Vec<String> = self
            .rafts()
            .map(|raft| {
                let (last, commit) = (raft.last_log_id(), raft.commit_index());
                format!("{} is {}, last {last}, commit {commit}", raft.id(), raft.soft_state())
            })
            .collect();
        let detail = format!("never, though all faults have ended: {}", members.join("; "));
        Violation::new(&format!("liveness: {what}"), detail)
    }
}
