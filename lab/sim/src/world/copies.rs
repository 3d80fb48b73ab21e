//! Rolled-back disks and cloned hosts.
//!
//! Raft assumes that a disk never forgets a vote or an acknowledged entry. A restored image or a
//! cloned virtual machine breaks that assumption, so members must detect both (`docs/adr/005`).
//!
//! A clone has its own [`SimNode`], with an ID that no member has.
//!
//! 1. Data lost in this way counts as corruption, which affects at most a minority.
//! 2. A clone differs from its original only by its address. Clients never find it.
//! 3. Only a clone or its original stops. A rolled-back member recovers, and no other member does
//!    so for a rollback.

use jangada::driver::RecoveryReport;
use jangada::identity::{LogStatus, StateRecord};
use jangada_raft::NodeId;

use crate::application::Application;
use crate::disk::is_of_own_state;
use crate::faults::Fault;
use crate::invariants::{Violation, require};
use crate::world::node::{Image, SimNode};
use crate::world::timeline::Who;
use crate::world::{Death, ScheduledEvent, World};

/// An image of each disk is taken in one fault period of this many: every few seconds.
const IMAGES_ONE_IN: u64 = 40;

/// How long a clone runs before the operator removes it.
const CLONE_US: (u64, u64) = (1_000_000, 20_000_000);

/// The first ID of a clone's node. Servers have lower IDs if they join without the API, and much
/// higher ones if they join through it.
const FIRST_CLONE: u64 = 1_000_000;

impl<A: Application> World<A> {
    /// The member that a host appears to be to its peers.
    pub(crate) fn member_of(&self, machine: NodeId) -> NodeId {
        self.nodes[&machine].id
    }

    /// The hosts that appear to be this member, the member's own host first.
    pub(crate) fn hosts_of(&self, member: NodeId) -> impl Iterator<Item = NodeId> {
        let plays = move |(machine, node): &(&NodeId, &SimNode<A>)| {
            node.id == member && **machine != member && !node.gone
        };
        let clones = self.nodes.iter().filter(plays).map(|(machine, _)| *machine);
        std::iter::once(member).chain(clones)
    }

    /// An ID for another host of a member.
    pub(super) fn unused_host(&self) -> NodeId {
        let mut hosts = (FIRST_CLONE..).map(NodeId);
        hosts.find(|host| !self.nodes.contains_key(host)).expect("a run has few hosts")
    }

    pub(crate) fn retire(&mut self, clone: NodeId) {
        let node = self.nodes.get_mut(&clone).expect("a clone has a node");
        if !std::mem::replace(&mut node.gone, true) {
            self.end(clone, Death::Killed);
        }
    }

    pub(crate) fn retire_clones(&mut self) {
        let clones = self.nodes.iter().filter(|(machine, node)| **machine != node.id);
        let clones: Vec<NodeId> = clones.map(|(machine, _)| *machine).collect();
        clones.into_iter().for_each(|clone| self.retire(clone));
    }

    /// Keeps a host down whose disk is marked as a clone. It is a violation if it was never cloned.
    pub(crate) fn handle_clone_at_start(&mut self, machine: NodeId) -> Result<(), Violation> {
        let node = self.nodes.get_mut(&machine).expect("there is such a machine");
        node.disk.kill_process();
        node.refused = true;
        require(node.was_cloned, "only a clone is taken for one", || {
            format!("member {machine} does not start")
        })
    }

    /// Checks that only a member on a copied disk is told to recover (copies invariant 3).
    pub(crate) fn check_recovery_report(
        &mut self,
        machine: NodeId,
        report: RecoveryReport,
    ) -> Result<(), Violation> {
        let node = &self.nodes[&machine];
        match report {
            RecoveryReport::RolledBack { reporter } => {
                // A member's count of starts survives one corruption, but two may set it back.
                let corruptions = self.ledger.corruptions(machine).iter();
                let is_miscounted =
                    corruptions.filter(|corruption| is_of_own_state(&corruption.file)).count() > 1;
                let is_copy = node.was_copied || is_miscounted;
                require(is_copy, "only a copy is taken for one", || {
                    format!("member {reporter} makes member {machine} recover")
                })?;
                self.operator.actions.rollbacks_noticed += 1;
                self.record(
                    Who::Member(machine),
                    format_args!("learns that its disk is an older copy"),
                );
            }
            RecoveryReport::Recovered if !node.was_cloned => self.invariants.recovered(machine),
            RecoveryReport::Recovered | RecoveryReport::Waiting { .. } => {}
        }
        Ok(())
    }

    /// Draws whether a member's host is cloned, or its disk restored from an older image.
    pub(crate) fn inject_copy_faults(&mut self, member: NodeId) {
        let rolls_back = self.should_inject(Fault::DiskRolledBack);
        let clones = self.should_inject(Fault::MemberCloned);
        if self.injector.is_possible(Fault::DiskRolledBack)
            && self.choices.below(IMAGES_ONE_IN) == 0
        {
            self.take_image(member);
        }
        if rolls_back {
            self.roll_back(member);
        }
        if clones {
            self.clone_machine(member);
        }
    }

    /// Keeps what a member's disk holds durably, in place of any earlier image.
    pub(super) fn take_image(&mut self, member: NodeId) {
        let (taken_us, has_diverged) = (self.now_us(), self.has_diverged(member));
        let node = self.nodes.get_mut(&member).expect("listed");
        node.image = Some(Image { taken_us, disk: node.disk.durable_copy(), has_diverged });
    }

    /// Restores a member's disk from its image, if a minority can bear that (copies invariant 1).
    pub(super) fn roll_back(&mut self, member: NodeId) {
        let node = &self.nodes[&member];
        if node.image.is_none() || node.refused || !self.may_corrupt(member) {
            return;
        }
        let now_us = self.now_us();
        self.counts.count(Fault::DiskRolledBack);
        self.end(member, Death::PowerLost);
        self.ledger.mark(member);
        self.invariants.rolled_back(member);
        self.note(format_args!("{member}'s disk is rolled back"));
        self.record(Who::Member(member), format_args!("has its disk restored from an older image"));
        let node = self.nodes.get_mut(&member).expect("listed");
        if let Some(image) = &node.image {
            node.disk = image.disk.durable_copy();
            // An image from before the first start has no count of starts. The next start resets it
            // to a value above all others.
            let record = StateRecord::open(image.disk.durable_copy().handle(), LogStatus::Absent);
            let is_counted = record.is_ok_and(|record| record.state().boots.count > 0);
            node.forgotten = is_counted.then_some(image.taken_us..now_us);
            if image.has_diverged {
                self.ledger.mark_diverged(member);
            }
        }
        node.was_copied = true;
    }

    /// Starts a second host on a copy of a member's disk, and schedules its removal.
    pub(super) fn clone_machine(&mut self, member: NodeId) {
        let node = &self.nodes[&member];
        let is_cloned = self.hosts_of(member).count() > 1;
        // A clone would also copy the corruption, which the ledger tracks for one member only.
        let is_corrupted = self.ledger.is_marked(member);
        if node.running.is_none() || is_cloned || is_corrupted || !self.may_corrupt(member) {
            return;
        }
        let clone = self.unused_host();
        self.counts.count(Fault::MemberCloned);
        self.note(format_args!("{member} is cloned"));
        // Peers may take the original for the clone and reject it permanently.
        self.ledger.mark(member);
        self.invariants.copied(member);
        self.record(
            Who::Member(member),
            format_args!("is cloned: member {clone} has the same disk, and both run"),
        );
        let node = &self.nodes[&member];
        let mut copy = SimNode::new(member, node.origin);
        copy.machine = clone;
        (copy.was_copied, copy.was_cloned) = (true, true);
        copy.disk = node.disk.durable_copy();
        copy.incarnation = node.incarnation;
        copy.given.clone_from(&node.given);
        copy.address = format!("http://clone-{clone}:2380");
        copy.key = node.key.clone();
        copy.peer_keys.clone_from(&node.peer_keys);
        self.nodes.insert(clone, copy);
        let original = self.nodes.get_mut(&member).expect("listed");
        (original.was_copied, original.was_cloned) = (true, true);
        self.invariants.record_clone(clone, member);
        self.ledger.record_clone(member, clone);
        let now_us = self.now_us();
        self.queue.push(now_us, ScheduledEvent::Start(clone));
        let lasts_us = self.choices.between(CLONE_US.0, CLONE_US.1);
        self.queue.push(now_us + lasts_us, ScheduledEvent::Retire(clone));
    }
}
