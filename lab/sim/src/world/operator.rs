//! The operator: requests membership changes and leadership transfers, and starts and removes
//! servers. It asks any running member, and leaves it to members to reject invalid requests.
//!
//! 1. A new server has an unused ID and an empty disk.
//! 2. A new server starts when it is requested, or later. The operator removes a server only once
//!    its cluster has told it to stop, or long after its removal.

use std::collections::BTreeSet;
use std::fmt;

use jangada::TransferError;
use jangada::driver::{Event, RequestId};
use jangada::raw::{ChangeError, StopReason};
use jangada_net::ConfigurationTag;
use jangada_raft::{CatchUp, Configuration, MemberChange, NodeId};

use crate::application::Application;
use crate::faults::Fault;
use crate::invariants::Violation;
use crate::world::node::{MemberOrigin, SimNode};
use crate::world::timeline::Who;
use crate::world::{Death, ScheduledEvent, World};

/// The operator's request IDs start above this, because those of servers start from one.
const OPERATOR_REQUEST_IDS: u64 = 1 << 32;

/// Limits the servers of a run, so that it ends.
const SERVERS_MAX: usize = 12;

/// The most voters that the operator asks for: one more than the usual maximum of five.
const VOTERS_MAX: usize = 6;

/// The delay until a requested server starts.
const START_US: (u64, u64) = (1_000, 1_500_000);

#[derive(Debug, Default)]
pub(crate) struct Operator {
    asked: u64,
    pub(crate) actions: OperatorActions,
}

/// Counts the results of the operator's requests, and the members' reactions to faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OperatorActions {
    /// Completed membership changes.
    pub changes: u64,
    /// Completed leadership transfers.
    pub transfers: u64,
    /// Removed members that have stopped.
    pub removed: u64,
    /// Servers without data that a leader has admitted.
    pub admitted: u64,
    /// Members that a visit has stopped.
    pub dismissed: u64,
    /// Installed snapshots.
    pub snapshots: u64,
    /// Members that have recovered everything that their disks had lost.
    pub recovered: u64,
    /// Processes that aborted because their disk had stalled.
    pub aborted: u64,
    /// Leaders that stepped down while their disk was stalled.
    pub stalled_leaders: u64,
    /// Members that entered quarantine.
    pub quarantined: u64,
    /// Diverged members whose state became correct again.
    pub brought_back: u64,
    /// Members that received a part of a diverged state and rejected it.
    pub found_out: u64,
    /// Processes with a newer program version than the member's previous one.
    pub upgrades: u64,
    /// Processes with an older program version than the member's previous one.
    pub downgrades: u64,
    /// Processes that were too old for their cluster.
    pub too_old: u64,
    /// For how long the rule of service applied, in microseconds.
    pub service_due_us: u64,
    /// Processes that ended as recognised clones.
    pub copies_ended: u64,
    /// Members that learned of a rollback of their disk, and began to recover.
    pub rollbacks_noticed: u64,
    /// Runs that ended early because a copy that peers could not recognise broke an invariant.
    pub copies_unrecognised: u64,
}

impl OperatorActions {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: OperatorActions) {
        self.changes += other.changes;
        self.transfers += other.transfers;
        self.removed += other.removed;
        self.admitted += other.admitted;
        self.dismissed += other.dismissed;
        self.snapshots += other.snapshots;
        self.recovered += other.recovered;
        self.aborted += other.aborted;
        self.stalled_leaders += other.stalled_leaders;
        self.quarantined += other.quarantined;
        self.brought_back += other.brought_back;
        self.found_out += other.found_out;
        self.upgrades += other.upgrades;
        self.downgrades += other.downgrades;
        self.too_old += other.too_old;
        self.service_due_us += other.service_due_us;
        self.copies_ended += other.copies_ended;
        self.rollbacks_noticed += other.rollbacks_noticed;
        self.copies_unrecognised += other.copies_unrecognised;
    }
}

impl fmt::Display for OperatorActions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OperatorActions { changes, transfers, removed, snapshots, recovered, .. } = self;
        let OperatorActions {
            aborted, stalled_leaders, quarantined, brought_back, found_out, ..
        } = self;
        write!(
            f,
            "{changes} membership changes, {removed} removed, {} admitted, {} stopped by a visit, \
             {transfers} leadership transfers, {snapshots} snapshots installed, \
             {recovered} members recovered, {stalled_leaders} leaders \
             replaced and {aborted} processes aborted for a stalled disk, {quarantined} members \
             quarantined, {brought_back} recovered, {found_out} parts of wrong snapshots \
             rejected, {} copies recognised, {} runs ended early by an unrecognised one, \
             the rule of service applied for {} s",
            self.admitted,
            self.dismissed,
            self.copies_ended + self.rollbacks_noticed,
            self.copies_unrecognised,
            self.service_due_us / 1_000_000
        )
    }
}

impl<A: Application> World<A> {
    /// The results of the operator's requests, and the members' reactions to faults.
    #[must_use]
    pub fn operator_actions(&self) -> OperatorActions {
        self.operator.actions
    }

    pub(crate) fn inject_admin_requests(&mut self) {
        if self.should_inject(Fault::MembersChanged) {
            self.change_members();
        }
        if self.should_inject(Fault::LeadershipMoved) {
            self.move_leadership();
        }
    }

    fn any_member(&mut self) -> Option<(NodeId, Configuration)> {
        let living: Vec<NodeId> =
            self.members().into_iter().filter(|id| self.nodes[id].running.is_some()).collect();
        if living.is_empty() {
            return None;
        }
        let asked = *self.choices.pick(&living);
        let running = self.nodes[&asked].running.as_ref()?;
        let configuration = running.process.member().raft().configuration().clone();
        // A server that has joined and has no configuration yet cannot answer.
        (!configuration.voters.is_empty()).then_some((asked, configuration))
    }

    /// Asks a random member for a random change: adds, promotes, replaces or removes members.
    fn change_members(&mut self) {
        let Some((asked, known)) = self.any_member() else { return };
        let wanted =
            if known.pending_voters.is_empty() { &known.voters } else { &known.pending_voters };
        let mut voters: BTreeSet<NodeId> = wanted.iter().copied().collect();
        let mut learners: BTreeSet<NodeId> = known.learners.iter().copied().collect();
        learners.retain(|learner| !voters.contains(learner));
        let new = self.nodes.len() < SERVERS_MAX;
        let catch_up = if self.choices.below(8) == 0 { CatchUp::Skip } else { CatchUp::First };
        match self.choices.below(8) {
            // Only declares a server. Once it is admitted, a later change may promote it.
            1 | 2 if new && self.joining.is_some() => {
                self.counts.count(Fault::MembersChanged);
                self.create_server(MemberOrigin::Waits);
                return self.declare_servers();
            }
            0 | 1 if new && voters.len() < VOTERS_MAX => {
                voters.insert(self.new_server(catch_up));
            }
            2 if new => {
                learners.insert(self.new_server(catch_up));
            }
            // Promotes a learner.
            3 if !learners.is_empty() => {
                let listed: Vec<NodeId> = learners.iter().copied().collect();
                let promoted = *self.choices.pick(&listed);
                learners.remove(&promoted);
                voters.insert(promoted);
            }
            // Replaces all voters.
            4 if self.nodes.len() + voters.len() <= SERVERS_MAX => {
                voters = voters.iter().map(|_| self.new_server(catch_up)).collect();
                learners.clear();
            }
            // Replaces one voter.
            5 if new => {
                self.remove_random(&mut voters);
                voters.insert(self.new_server(catch_up));
            }
            6 if !learners.is_empty() => self.remove_random(&mut learners),
            _ if voters.len() > 1 => self.remove_random(&mut voters),
            _ => return,
        }
        let awaits_list = |voter: &NodeId| self.nodes[voter].origin == MemberOrigin::Asks;
        if catch_up == CatchUp::Skip && voters.iter().any(awaits_list) {
            return; // It starts only once the change is applied, which would need its vote.
        }
        let decides: Vec<NodeId> = voters.iter().copied().collect();
        if !self.ledger.may_become_voters(&decides, &known.voters) {
            return; // Corrupted members must not become the majority.
        }
        self.ledger.expect_voters(&decides);
        let members = voters.iter().chain(&learners);
        let address = |id: &NodeId| match known.addresses.get(id) {
            Some(known) => known.clone(),
            None => vec![self.nodes[id].address_next().clone()],
        };
        let change = MemberChange {
            addresses: members.map(|id| (*id, address(id))).collect(),
            voters: voters.into_iter().collect(),
            learners: learners.into_iter().collect(),
            catch_up,
        };
        self.counts.count(Fault::MembersChanged);
        self.note(format_args!("{asked} is asked for {change:?}"));
        let names =
            |ids: &[NodeId]| ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
        let (voters, learners) = (names(&change.voters), names(&change.learners));
        let what = format_args!("is asked for the voters [{voters}] and the learners [{learners}]");
        self.record(Who::Member(asked), what);
        let request_id = self.request_id();
        // One request in four accepts any current configuration.
        let tag = match self.choices.below(4) {
            0 => ConfigurationTag::ANY,
            _ => ConfigurationTag::of(&known),
        };
        self.submit(asked, Event::ChangeMembers { request_id, change, tag });
    }

    fn remove_random(&mut self, members: &mut BTreeSet<NodeId>) {
        let listed: Vec<NodeId> = members.iter().copied().collect();
        members.remove(self.choices.pick(&listed));
    }

    fn move_leadership(&mut self) {
        let Some((asked, known)) = self.any_member() else { return };
        let to = match self.choices.below(3) {
            0 => None,
            _ => Some(*self.choices.pick(&known.voters)),
        };
        self.counts.count(Fault::LeadershipMoved);
        self.note(format_args!("{asked} is asked to have {to:?} lead"));
        self.record(Who::Member(asked), format_args!("is asked to transfer leadership to {to:?}"));
        let request_id = self.request_id();
        self.submit(asked, Event::TransferLeadership { request_id, to });
    }

    pub(crate) fn request_id(&mut self) -> RequestId {
        self.operator.asked += 1;
        // The operator's request IDs do not collide with those of servers, which start from one.
        RequestId(OPERATOR_REQUEST_IDS + self.operator.asked)
    }

    /// Creates a server that asks for the member list, or has the current addresses in its flags.
    /// It must have them if it is to vote at once, since no member may apply its addition without
    /// it.
    fn new_server(&mut self, catch_up: CatchUp) -> NodeId {
        let asks = catch_up == CatchUp::First && self.choices.below(4) != 0;
        self.create_server(if asks { MemberOrigin::Asks } else { MemberOrigin::Joins })
    }

    /// Creates a server with an unused ID, and schedules its start.
    fn create_server(&mut self, origin: MemberOrigin) -> NodeId {
        let last = self.nodes.keys().next_back().expect("there are members");
        let id = NodeId(last.0 + 1);
        let mut node = SimNode::new(id, origin);
        node.given = self.addresses();
        self.nodes.insert(id, node);
        let after = self.choices.between(START_US.0, START_US.1);
        self.queue.push(self.now_us() + after, ScheduledEvent::Start(id));
        id
    }

    pub(crate) fn change_answered(
        &mut self,
        member: NodeId,
        outcome: &Result<Configuration, ChangeError>,
    ) {
        self.operator.actions.changes += u64::from(outcome.is_ok());
        match outcome {
            Ok(members) => self.record(Who::Member(member), format_args!("has members {members}")),
            Err(error) => self.record(Who::Member(member), format_args!("answers: {error}")),
        }
    }

    pub(crate) fn transfer_answered(
        &mut self,
        member: NodeId,
        outcome: &Result<NodeId, TransferError>,
    ) {
        self.operator.actions.transfers += u64::from(outcome.is_ok());
        match outcome {
            Ok(leader) => {
                self.record(Who::Member(member), format_args!("knows that {leader} leads"))
            }
            Err(error) => self.record(Who::Member(member), format_args!("answers: {error}")),
        }
    }

    /// Checks that a server which finds itself removed at its start is no member.
    pub(crate) fn handle_removed_at_start(&mut self, member: NodeId) -> Result<(), Violation> {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        node.disk.kill_process();
        node.gone = true;
        self.operator.actions.removed += 1;
        if !self.invariants.is_member(member) || self.nodes[&member].is_abandoned {
            return Ok(());
        }
        Err(Violation {
            invariant: "only a member that was removed stops by itself",
            seen: format!("member {member} does not start"),
        })
    }

    /// Ends a process that stops by itself. That is a violation unless the member was removed, is
    /// too old for the cluster, is one of two copies, or lacks its volume.
    pub(crate) fn handle_stop(
        &mut self,
        member: NodeId,
        stop_reason: StopReason,
    ) -> Result<(), Violation> {
        if matches!(stop_reason, StopReason::Version { .. }) {
            self.operator.actions.too_old += 1;
            self.end(member, Death::Killed);
            return Ok(());
        }
        let is_removed = matches!(stop_reason, StopReason::Removed(_));
        let node = &self.nodes[&member];
        if let StopReason::ClonedDirectory { reporter, .. } = stop_reason
            && node.was_cloned
        {
            let running = node.running.as_ref().expect("a member that was just stepped runs");
            running.mark_copy(reporter);
            self.operator.actions.copies_ended += 1;
            self.record(Who::Member(member), format_args!("stops: {stop_reason}"));
            self.end(member, Death::Killed);
            return Ok(());
        }
        if node.is_stand_in && matches!(stop_reason, StopReason::Wiped { .. }) {
            self.record(Who::Member(member), format_args!("stops: {stop_reason}"));
            self.end(member, Death::Killed);
            return Ok(());
        }
        // A member that was given up still uses its old configuration.
        let is_member = self.invariants.is_member(member) && !self.nodes[&member].is_abandoned;
        if is_removed && !is_member {
            self.record(Who::Member(member), format_args!("stops: {stop_reason}"));
            self.end(member, Death::Killed);
            self.operator.actions.removed += 1;
            self.nodes.get_mut(&member).expect("there is such a member").gone = true;
            return Ok(());
        }
        Err(Violation {
            invariant: "only a member that was removed stops by itself",
            seen: format!("member {member} stops: {stop_reason}"),
        })
    }
}
