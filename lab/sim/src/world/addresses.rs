//! The addresses of members.
//!
//! 1. A member that has moved is unreachable for peers that know only its former addresses, until
//!    it dials them.
//! 2. Once faults have stopped, the list contains the current addresses, unless the operator has
//!    changed it meanwhile or a member with a full disk has moved more than once.

use std::collections::BTreeMap;

use jangada::driver::Event;
use jangada_raft::NodeId;

use crate::application::Application;
use crate::faults::Fault;
use crate::world::World;
use crate::world::node::SimNode;
use crate::world::timeline::Who;

pub(crate) fn first_address(id: NodeId) -> String {
    format!("http://member-{id}:2380")
}

impl<A: Application> World<A> {
    /// The current address of each member, or that after its next restart.
    pub(crate) fn addresses(&self) -> BTreeMap<NodeId, String> {
        let present = self.nodes.values().filter(|node| !node.gone && node.is_known_to_clients());
        present.map(|node| (node.id, node.address_next().clone())).collect()
    }

    /// Whether a process dials the member on the host `to` where that listens (addresses invariant
    /// 1).
    pub(crate) fn knows_address(&self, from: NodeId, to: NodeId) -> bool {
        let SimNode { id, address, .. } = &self.nodes[&to];
        self.transports.dialled_addresses(from, *id).contains(address)
    }

    /// Lets each member request a correction of the addresses that its peers have replaced.
    pub(crate) fn correct_lists(&mut self) {
        for member in self.members() {
            let Some(status) = self.status(member) else { continue };
            if let Some((tag, change)) = self.transports.moves(member).correction(&status) {
                self.note(format_args!("{member} asks to list {:?}", change.addresses));
                let request_id = self.request_id();
                self.submit(member, Event::ChangeMembers { request_id, change, tag });
            }
        }
    }

    /// Restarts with the current addresses each member that knows none of the other members any
    /// more, as `docs/operating/membership.md` says. It would otherwise take them for strangers. A
    /// server that declares its members must find them by itself.
    pub(crate) fn update_outdated_flags(&mut self) {
        if self.joining.is_some() {
            return;
        }
        let (members, current) = (self.expected_members(), self.addresses());
        for member in &members {
            let node = &self.nodes[member];
            let is_unknown =
                |peer: &NodeId| self.transports.dialled_addresses(*member, *peer).is_empty();
            let is_outdated = members.iter().any(|peer| node.given.get(peer) != current.get(peer));
            let is_lost = members.len() > 1 && members.iter().all(is_unknown);
            if node.running.is_some() && is_outdated && is_lost {
                self.record(Who::Member(*member), format_args!("gets the current addresses"));
                self.move_server(*member, current[member].clone());
            }
        }
    }

    /// Whether the member list has the current addresses, or need not (addresses invariant 2).
    pub(crate) fn is_list_correct(&self) -> bool {
        let changed = [Fault::MembersChanged, Fault::MembershipRequested, Fault::MemberCloned];
        // A member with a full disk cannot save its former addresses (`docs/adr/006`).
        let forgets =
            self.counts.of(Fault::AddressChanged) > 1 && self.counts.of(Fault::DiskFilled) > 0;
        if forgets || changed.into_iter().any(|fault| self.counts.of(fault) > 0) {
            return true;
        }
        let Some(listed) = self.invariants.configuration() else { return true };
        self.expected_members().into_iter().all(|member| {
            let addresses = listed.addresses.get(&member);
            addresses.is_none_or(|at| at.contains(&self.nodes[&member].address))
        })
    }
}
