//! Simulates a permanent loss of quorum: the operator forces a new cluster from one survivor. Some
//! of the others return later with their old data.
//!
//! 1. The members that were given up form another cluster. Their messages are checked against
//!    `World::past`, and no client asks them.
//! 2. If such a member returns and reaches the new cluster, it ends within `GIVEN_UP_TIMEOUTS_MAX`
//!    election timeouts.

use jangada_raft::{Index, NodeId};

use crate::application::Application;
use crate::faults::Fault;
use crate::invariants::{Violation, require};
use crate::world::service::Service;
use crate::world::timeline::Who;
use crate::world::{Death, ScheduledEvent, World};

/// The election timeouts within which a returning member must end. It has to dial the new cluster
/// once.
const GIVEN_UP_TIMEOUTS_MAX: u64 = 10;

/// The delay until the other members return.
const RETURN_US: (u64, u64) = (1_000, 20_000_000);

/// What a forced cluster has kept of the old one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Remains {
    /// Counts the forced clusters.
    pub number: u64,
    /// The last entry of the old cluster's log that the new cluster has.
    pub last: Index,
}

impl<A: Application> World<A> {
    /// Cuts the power of all members but one, and restarts that one as the only voter.
    pub fn force_new_cluster(&mut self) {
        let members = self.members();
        let is_whole = |id: &NodeId| !self.nodes[id].refused && !self.ledger.is_affected(*id);
        let voters = self.invariants.configuration().map(|known| known.voters.clone());
        let mut voters = voters.unwrap_or_default();
        voters.retain(|voter| self.nodes.contains_key(voter) && !self.nodes[voter].gone);
        if voters.len() < 2
            || !members.iter().all(is_whole)
            || self.nodes.values().any(|node| node.forces_new_cluster)
        {
            return;
        }
        self.counts.count(Fault::ClusterForced);
        let survivor = *self.choices.pick(&voters);
        self.record(
            Who::Member(survivor),
            format_args!("is the only survivor, and forms a new cluster"),
        );
        self.note(format_args!("{survivor} is to go on alone"));
        // Members given up earlier stay away.
        let before = self.nodes.iter().filter(|(_, node)| node.is_abandoned && !node.gone);
        let before: Vec<NodeId> = before.map(|(id, _)| *id).collect();
        self.lost = members.into_iter().filter(|member| *member != survivor).collect();
        for member in before.into_iter().chain(self.lost.clone()) {
            self.end(member, Death::PowerLost);
            let node = self.nodes.get_mut(&member).expect("listed");
            (node.is_abandoned, node.gone) = (true, true);
        }
        let node = self.nodes.get_mut(&survivor).expect("the node exists");
        node.forces_new_cluster = true;
        if node.running.is_some() {
            self.end(survivor, Death::Killed);
        }
    }

    /// Prepares the invariants: the survivor has made itself the only voter and is about to run.
    pub(crate) fn become_only_voter(&mut self, survivor: NodeId) {
        self.past = self.invariants.clone();
        let last = self.invariants.keep_only(survivor);
        self.ledger.reset_voters(&[survivor]);
        self.service = Service::default();
        self.applied_max = self.applied_max.min(last);
        let number = self.remains.map_or(0, |remains| remains.number) + 1;
        self.remains = Some(Remains { number, last });
        self.nodes.get_mut(&survivor).expect("the node exists").forces_new_cluster = false;
        for member in std::mem::take(&mut self.lost) {
            if self.choices.below(2) == 0 {
                continue;
            }
            self.nodes.get_mut(&member).expect("listed").gone = false;
            let after_us = self.choices.between(RETURN_US.0, RETURN_US.1);
            self.queue.push(self.now_us() + after_us, ScheduledEvent::Start(member));
        }
    }

    /// What the last forced cluster has kept of the old one.
    #[must_use]
    pub fn remains(&self) -> Option<Remains> {
        self.remains
    }

    /// Checks a member's action against its own cluster (forced invariant 1).
    pub(crate) fn in_its_cluster<T>(
        &mut self,
        member: NodeId,
        act: impl FnOnce(&mut World<A>) -> T,
    ) -> T {
        if !self.nodes[&member].is_abandoned {
            return act(self);
        }
        std::mem::swap(&mut self.invariants, &mut self.past);
        self.is_past = true;
        let done = act(self);
        self.is_past = false;
        std::mem::swap(&mut self.invariants, &mut self.past);
        done
    }

    /// Checks that a member which was given up ends soon after it reaches the new cluster (forced
    /// invariant 2).
    pub(crate) fn check_abandoned_members(&mut self) -> Result<(), Violation> {
        let now_us = self.now_us();
        let is_abandoned =
            self.nodes.iter().filter(|(_, node)| node.is_abandoned && node.running.is_some());
        let is_abandoned: Vec<NodeId> = is_abandoned.map(|(id, _)| *id).collect();
        for member in is_abandoned {
            let finds = |other: &NodeId| {
                self.knows_address(member, *other) && self.can_communicate(member, *other)
            };
            let meets = self.members().iter().any(finds);
            let node = self.nodes.get_mut(&member).expect("listed");
            if !meets {
                node.meets_since_us = None;
                continue;
            }
            let lasts_us = now_us - *node.meets_since_us.get_or_insert(now_us);
            let limit_us = GIVEN_UP_TIMEOUTS_MAX * self.options.member.election_timeout_us;
            require(lasts_us <= limit_us, "a member that was given up ends", || {
                format!("member {member} runs for {lasts_us} us:\n{}", self.describe())
            })?;
        }
        Ok(())
    }
}
