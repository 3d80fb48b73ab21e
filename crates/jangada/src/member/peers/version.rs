//! The cluster version, which gates new commands and formats. All levels here are encoded
//! [`Versions`].
//!
//! An entry raises it as soon as all members support more. It never falls, since data written in
//! the meantime may need it. An operator holds it by letting a member offer less than it supports
//! ([`Options::holds_version`]).

use std::collections::BTreeMap;

use jangada_entry::{EntryType, ProposalId, encode_version};
use jangada_raft::{NodeId, Term};

use crate::machine::StateMachine;
use crate::machine::applied_state::members_of;
use crate::machine::versions::{Versions, supports};
use crate::member::clients::proposals::{Submission, entry_builder};
use crate::member::hosted::group::is_replaced;
use crate::member::{Member, Options, StopReason};

/// The version of the encoding of a version entry.
const PAYLOAD_VERSION: u16 = 1;

/// The versions that this member and its peers support.
#[derive(Debug)]
pub(in crate::member) struct Levels {
    pub(in crate::member) own: u16,
    /// The group rises no higher, even if all its members support more.
    pub(in crate::member) ceiling: u16,
    /// What each peer reported in its last handshake.
    peers: BTreeMap<NodeId, u16>,
    /// The term and level of the last proposal, so that it is not repeated in each step.
    proposed: (Term, u16),
}

impl Levels {
    pub(in crate::member) fn new(own: u16, options: &Options) -> Levels {
        let ceiling = options.offered_level(own);
        Levels { own, ceiling, peers: BTreeMap::new(), proposed: (Term(0), 0) }
    }

    /// Records the level of a hosted peer. One member for each host bounds the map.
    pub(in crate::member) fn hosted_peer_reported(&mut self, peer: NodeId, level: u16) {
        self.peers.retain(|known, _| !is_replaced(*known, peer));
        self.peers.insert(peer, level);
    }

    /// Forgets the last proposal, which did not enter the log and must be made again.
    pub(in crate::member) fn refused(&mut self) {
        self.proposed = (Term(0), 0);
    }
}

impl<M: StateMachine> Member<M> {
    pub(in crate::member) fn peer_level_reported(&mut self, peer: NodeId, level: u16) {
        // Only known peers, to bound the map.
        if self.identities.known.of(peer).is_some() {
            self.levels.peers.insert(peer, level);
        }
    }

    /// On a leader: proposes the highest version that all members support, if that is new.
    pub(in crate::member) fn raise_version(&mut self) {
        let cluster = self.applier.state().version;
        if !self.leads() || supports(cluster, self.levels.own) || self.refuses_requests() {
            return;
        }
        let configuration = self.raft.configuration();
        let supported = |id: NodeId| match id == self.id {
            true => self.levels.own,
            false => self.levels.peers.get(&id).copied().unwrap_or(0),
        };
        let supported = members_of(configuration).map(supported).map(Versions::decode);
        let mut ceiling = Versions::decode(self.levels.ceiling);
        // An older program would apply a dated history differently, so no hold may let it return.
        if self.raft.term().date_ms().is_some() {
            ceiling = ceiling.with_dated_histories();
        }
        let common = supported.fold(ceiling, Versions::common).encode();
        let wanted = (self.raft.term(), common);
        if supports(cluster, common) || self.levels.proposed == wanted {
            return;
        }
        self.levels.proposed = wanted;
        let payload = encode_version(common);
        let builder = entry_builder(
            self.group,
            EntryType::Version,
            PAYLOAD_VERSION,
            ProposalId::default(),
            &payload,
        );
        self.proposals.submissions.push(Submission::own(builder));
    }

    /// Stops this member if it does not support the new cluster version.
    pub(in crate::member) fn version_applied(&mut self, version: u16) {
        if !supports(self.levels.own, version) {
            self.stop_with(StopReason::Version { cluster: version, own: self.levels.own });
        }
    }
}
