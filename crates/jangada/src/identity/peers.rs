//! The peers that a member connects to, both in the transport and in the simulator.
//!
//! The log names the members, but a new member's log does not yet. The members and addresses given
//! at the start fill such gaps. Where the two differ, the module `addresses` decides.

use std::collections::BTreeMap;
use std::sync::Arc;

use jangada_net::handshake::Advertised;
use jangada_net::{MemberInfo, MemberList, Peer};
use jangada_raft::{Index, NodeId};

use super::addresses::{Move, OwnAddresses};
use super::config::{InitialClusterState, MemberAddress, addresses_by_id};
use crate::handle::member_list::member_list;
use crate::machine::applied_state::{Membership, members_of};
use crate::member::Peers;

/// A member's current peers, and what it tells them.
#[derive(Debug)]
pub struct Contacts {
    /// All peers to connect to.
    pub peers: Vec<Peer>,
    /// The members whose connections are rejected.
    pub removed: Vec<NodeId>,
    /// The member list for new servers; `None` before any members are known.
    pub member_list: Option<MemberList>,
    /// The checksum of the listed addresses that the advertised ones replace; 0 if the list takes
    /// precedence.
    pub replaces: u32,
    /// This member's addresses, if they must be saved.
    pub unsaved: Option<OwnAddresses>,
}

/// The members and addresses that a member knows.
#[derive(Clone, Debug)]
pub struct Directory {
    id: NodeId,
    /// The members' addresses as given at the start.
    given: BTreeMap<NodeId, Vec<String>>,
    initial_cluster_state: InitialClusterState,
    own: OwnAddresses,
    /// The index of the log's newest configuration at the start. It may not be committed.
    newest: Index,
    /// The last applied membership.
    membership: Arc<Membership>,
}

impl Directory {
    /// `newest` is the index of the log's newest configuration.
    #[must_use]
    pub fn new(
        id: NodeId,
        initial_cluster_state: InitialClusterState,
        members: &[MemberAddress],
        own: OwnAddresses,
        newest: Index,
    ) -> Directory {
        let given = addresses_by_id(members);
        Directory { id, given, initial_cluster_state, own, newest, membership: Arc::default() }
    }

    /// The peers to connect to, with the given addresses where the log has none.
    pub(crate) fn peers(&self, latest: &Peers) -> Vec<Peer> {
        let mut all: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
        // A new member replays older configurations, so it also needs the members that it was
        // started with.
        let is_new = self.initial_cluster_state == InitialClusterState::Join
            && !members_of(latest.membership.configuration()).any(|id| id == self.id);
        if is_new {
            all.extend(self.given.iter().map(|(id, addresses)| (*id, addresses.clone())));
            all.retain(|id, _| !latest.removed.contains(id));
        }
        for (id, addresses) in &latest.addresses {
            all.insert(*id, self.or_given(*id, addresses));
        }
        all.remove(&self.id);
        all.into_iter().map(|(id, addresses)| Peer { id, addresses }).collect()
    }

    /// The list that a new server fetches in order to join.
    fn member_list(&self, latest: &Peers) -> MemberList {
        let mut list = member_list(latest.membership.configuration(), latest.version);
        for MemberInfo { id, addresses, .. } in &mut list.members {
            *addresses = self.or_given(*id, addresses);
        }
        list
    }

    fn or_given(&self, id: NodeId, addresses: &[String]) -> Vec<String> {
        if !addresses.is_empty() {
            return addresses.to_vec();
        }
        self.given.get(&id).cloned().unwrap_or_default()
    }

    /// Takes in a newly applied membership. Returns this member's addresses if they must be saved.
    fn update(&mut self, latest: &Peers) -> Option<OwnAddresses> {
        let before = std::mem::replace(&mut self.membership, latest.membership.clone());
        let addresses = &latest.membership.configuration().addresses;
        let listed = addresses.get(&self.id).map_or(&[][..], |listed| listed);
        if latest.membership_index <= self.newest {
            self.own.replay(listed);
            return None;
        }
        for (id, listed) in addresses {
            let listed_before = before.configuration().addresses.get(id);
            if let Some(before) = listed_before.filter(|before| *before != listed) {
                let (before, now) = (before.join(","), listed.join(","));
                tracing::info!(member = %id, before, now, "updated the addresses of a member");
            }
        }
        self.own.update(listed).then(|| self.own.clone())
    }

    /// Where others should find this member.
    #[must_use]
    pub fn advertised(&self) -> Advertised {
        Advertised { addresses: self.own.current().to_vec(), replaces: self.own.replaces() }
    }

    /// This member's addresses, if they are newer than the member list.
    #[must_use]
    pub fn own_move(&self) -> Option<Move> {
        let replaces = self.own.replaces();
        let addresses = self.own.advertised().to_vec();
        (replaces != 0).then_some(Move { addresses, replaces })
    }

    /// Takes in changes to the members or their addresses.
    pub fn follow(&mut self, latest: &Peers) -> Contacts {
        let is_news = !Arc::ptr_eq(&self.membership, &latest.membership);
        let unsaved = is_news.then(|| self.update(latest)).flatten();
        let are_members_known = !latest.membership.configuration().voters.is_empty();
        Contacts {
            peers: self.peers(latest),
            removed: latest.removed.clone(),
            member_list: are_members_known.then(|| self.member_list(latest)),
            replaces: self.own.replaces(),
            unsaved,
        }
    }
}

#[cfg(test)]
mod tests {
    use jangada_net::handshake::checksum_of;
    use jangada_raft::Configuration;

    use super::*;

    fn at(address: &str) -> Vec<String> {
        vec![address.to_owned()]
    }

    fn list(index: u64, address: &str) -> Peers {
        let configuration = Configuration {
            addresses: [(NodeId(1), at(address))].into(),
            ..Configuration::of_voters([NodeId(1)])
        };
        Peers {
            membership: Arc::new(Membership::new(configuration)),
            membership_index: Index(index),
            ..Peers::default()
        }
    }

    #[test]
    fn a_correction_that_was_never_committed_is_made_again() {
        let own = OwnAddresses::default().started(&at("c"), &at("b"));
        let mut directory =
            Directory::new(NodeId(1), InitialClusterState::Join, &[], own, Index(9));
        for index in [5, 10] {
            let contacts = directory.follow(&list(index, "a"));
            assert_eq!(contacts.replaces, checksum_of(&at("a")), "the list as of {index}");
            assert!(contacts.unsaved.is_none(), "the list as of {index} overrules nothing");
        }
        assert_eq!(directory.follow(&list(11, "c")).replaces, 0);
    }

    #[test]
    fn a_snapshot_repeats_a_list_that_the_flags_replace() {
        let own = OwnAddresses::default().started(&at("c"), &at("b"));
        let mut directory =
            Directory::new(NodeId(1), InitialClusterState::Join, &[], own, Index(9));
        directory.follow(&list(5, "a"));
        let contacts = directory.follow(&list(20, "b"));
        assert_eq!(contacts.replaces, checksum_of(&at("b")));
        assert_eq!(directory.follow(&list(21, "d")).replaces, 0);
    }
}
