//! Members that start without their volumes (`docs/adr/051-first-start.md`).
//!
//! A *stand-in* is the process that runs on the empty disk meanwhile. Like a clone it has its own
//! [`SimNode`], but it listens at the member's address, and the member stays down.
//!
//! 1. Any set of members may lose its volumes, if one initial member is left as a witness. Without
//!    one, nothing tells the loss from a first start.
//! 2. A stand-in never leads.

use jangada_raft::{Index, NodeId, RoleKind};

use crate::application::Application;
use crate::faults::Fault;
use crate::invariants::{Violation, require};
use crate::world::node::{MemberOrigin, SimNode};
use crate::world::timeline::Who;
use crate::world::{ScheduledEvent, World};

/// How long volumes are missing: long enough for several elections.
const MISSING_US: (u64, u64) = (1_000_000, 20_000_000);

/// How often the members that keep their volumes are down meanwhile, so that no stand-in learns of
/// the cluster from them.
const OTHERS_DOWN_ONE_IN: u64 = 2;

impl<A: Application> World<A> {
    /// Restarts a random set of members on empty disks, and schedules the return of their volumes.
    pub(super) fn lose_volumes(&mut self) {
        if self.nodes.values().any(|node| node.is_clone() && !node.gone) {
            return;
        }
        let members = self.members();
        let mut unmounted = members.clone();
        unmounted.retain(|member| self.is_known_to_all(*member));
        unmounted.retain(|_| self.choices.below(3) != 0);
        if unmounted.is_empty() || !self.has_witness_besides(&unmounted) {
            return;
        }

        self.counts.count(Fault::VolumesMissing);
        let missing_us = self.choices.between(MISSING_US.0, MISSING_US.1);
        for member in &unmounted {
            self.start_stand_in(*member, missing_us);
        }
        let are_others_down = self.choices.below(OTHERS_DOWN_ONE_IN) == 0;
        for member in if are_others_down { members } else { unmounted } {
            self.keep_down(member, missing_us);
        }
    }

    /// Checks volumes invariant 2.
    pub(super) fn check_stand_in(&self, machine: NodeId, role: RoleKind) -> Result<(), Violation> {
        let leads = self.nodes[&machine].is_stand_in && role == RoleKind::Leader;
        require(!leads, "no empty cluster begins beside a witness", || {
            format!("{machine} leads on an empty disk:\n{}", self.describe())
        })
    }

    /// Whether every peer has met this member. Another peer would accept a stand-in as the member.
    fn is_known_to_all(&self, member: NodeId) -> bool {
        let heard_by = &self.nodes[&member].heard_by;
        self.members().iter().all(|peer| *peer == member || heard_by.contains(peer))
    }

    /// Whether another initial member will not say that it is empty (volumes invariant 1).
    fn has_witness_besides(&self, unmounted: &[NodeId]) -> bool {
        self.founders().into_iter().filter(|founder| !unmounted.contains(founder)).any(|founder| {
            let has_entries = self.status(founder).is_some_and(|status| status.commit > Index(0));
            self.nodes[&founder].gone || has_entries
        })
    }

    fn start_stand_in(&mut self, member: NodeId, lasts_us: u64) {
        let machine = self.unused_host();
        let what = format_args!("lacks its volume, and runs as {machine} on an empty disk");
        self.record(Who::Member(member), what);

        let node = &self.nodes[&member];
        let origin = match node.origin {
            MemberOrigin::Founds => MemberOrigin::Founds,
            _ => MemberOrigin::Joins,
        };
        let mut stand_in = SimNode::new(member, origin);
        stand_in.machine = machine;
        stand_in.is_stand_in = true;
        stand_in.incarnation = machine.0;
        stand_in.address.clone_from(&node.address);
        stand_in.given.clone_from(&node.given);
        self.nodes.insert(machine, stand_in);

        let now_us = self.now_us();
        self.queue.push(now_us, ScheduledEvent::Start(machine));
        self.queue.push(now_us + lasts_us, ScheduledEvent::Retire(machine));
    }
}
