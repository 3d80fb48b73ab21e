//! Checks the identities of peers (member invariant 4).
//!
//! A server that has lost its disk has forgotten its votes and acknowledgements, and must not count
//! as the same member. So a member persists each peer's first incarnation ID before it acts on the
//! peer's messages, and ignores a peer that shows another one.

use std::collections::{BTreeMap, BTreeSet};

use jangada_net::PeerMessage;
use jangada_raft::{Index, NodeId, Term};

use crate::machine::StateMachine;
use crate::machine::applied_state::{PeerIncarnations, members_of};
use crate::member::{Effect, Member};

/// Limits the messages kept for a peer while its incarnation ID is being persisted. Only a handful
/// arrive in that time, and the protocol repeats any that are dropped.
pub(in crate::member) const DEFERRED_MESSAGES_MAX: usize = 256;

/// Limits the remembered peers, except for those in the configuration. It allows for the members
/// that a cluster replaces while this one lags.
pub(super) const PEER_INCARNATIONS_MAX: usize = 512;

/// Which peers' messages count.
#[derive(Debug, Default)]
pub(in crate::member) struct Identities {
    /// The incarnation ID that each peer first reported.
    pub(in crate::member) known: PeerIncarnations,
    /// Peers whose incarnation ID is being persisted, with their messages since then.
    pub(in crate::member) deferred: BTreeMap<NodeId, Vec<PeerMessage>>,
    /// Peers that now report another incarnation ID. Their messages are ignored.
    mismatched: BTreeSet<NodeId>,
    /// The sender, term and commit index of the last heartbeat, for detecting a rolled-back disk.
    pub(super) last_heartbeat: Option<(NodeId, Term, Index)>,
}

impl Identities {
    pub(in crate::member) fn new(known: PeerIncarnations) -> Identities {
        Identities { known, ..Identities::default() }
    }

    /// Whether the peer shows the incarnation ID that it first did.
    pub(in crate::member) fn is_verified(&self, peer: NodeId) -> bool {
        !self.mismatched.contains(&peer) && self.known.of(peer).is_some()
    }
}

impl<M: StateMachine> Member<M> {
    /// The peers whose messages count, with their incarnation IDs, ordered by ID.
    pub(crate) fn trusted_peers(&self) -> impl Iterator<Item = (NodeId, u64)> + '_ {
        let Identities { known, deferred, mismatched, .. } = &self.identities;
        known.iter().filter(|(peer, _)| !deferred.contains_key(peer) && !mismatched.contains(peer))
    }

    /// Checks the incarnation ID of a handshake against the first one, or persists it for a new
    /// peer.
    pub(in crate::member) fn check_incarnation(&mut self, peer: NodeId, incarnation: u64) {
        match self.identities.known.of(peer) {
            Some(expected) if expected == incarnation => {
                self.identities.mismatched.remove(&peer);
            }
            Some(expected) => {
                if self.identities.mismatched.insert(peer) {
                    self.effects.push(Effect::IncarnationMismatch {
                        peer,
                        expected,
                        actual: incarnation,
                    });
                }
            }
            None if self.identities.known.iter().count() >= PEER_INCARNATIONS_MAX
                && !members_of(self.raft.configuration()).any(|member| member == peer) => {}
            None => {
                self.identities.known.insert(peer, incarnation);
                self.identities.deferred.insert(peer, Vec::new());
                self.queue_metadata();
            }
        }
    }
}
