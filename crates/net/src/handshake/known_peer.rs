//! Tracks whether a peer still has its original data directory, and whether its process is a copy.

use std::net::SocketAddr;

use jangada_raft::NodeId;

use super::{BootHistory, Hello, Known, PeerIdentity, Refusal};

/// The results of the handshakes with one peer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KnownPeer {
    incarnation: Option<u64>,
    boots: BootHistory,
}

impl KnownPeer {
    /// A peer not met yet, with its incarnation if the log has it.
    #[must_use]
    pub fn expected(incarnation: Option<u64>) -> KnownPeer {
        KnownPeer { incarnation, boots: BootHistory::default() }
    }

    /// The expected incarnation.
    #[must_use]
    pub fn incarnation(&self) -> Option<u64> {
        self.incarnation
    }

    /// Expects this incarnation from now on; with `None`, the first that the peer reports.
    pub fn expect(&mut self, incarnation: Option<u64>) {
        self.incarnation = incarnation;
    }

    /// What is known about the peer that dials from `here`, for
    /// [`check_hello`](super::check_hello).
    #[must_use]
    pub fn known(&self, hello: &Hello, here: SocketAddr) -> Known {
        match self.boots.fork_of(hello.incarnation, hello.boot()) {
            Some(other) => Known::ClonedDirectory { here, other },
            None => Known::Member(self.incarnation),
        }
    }

    /// Records that the peer at `at` has accepted the member `own`.
    ///
    /// # Errors
    /// The peer is a copy, or its incarnation has changed.
    pub fn answered(
        &mut self,
        peer_identity: &PeerIdentity,
        own: NodeId,
        at: Option<SocketAddr>,
    ) -> Result<(), Refusal> {
        self.meet(peer_identity, own)?;
        match self.boots.fork_of(peer_identity.incarnation, peer_identity.boot()) {
            Some(other) => {
                Err(Refusal::fork(peer_identity.member, at.unwrap_or(other), other, own))
            }
            None => Ok(()),
        }
    }

    /// Records that `own` has accepted the peer. `is_connected` says whether the newest known
    /// process was still connected.
    ///
    /// Returns the boot ID of a revealed clone, whose connections must be closed.
    ///
    /// # Errors
    /// The peer's incarnation has changed.
    pub fn dialled(
        &mut self,
        peer_identity: &PeerIdentity,
        own: NodeId,
        address: SocketAddr,
        is_connected: bool,
    ) -> Result<Option<u64>, Refusal> {
        self.meet(peer_identity, own)?;
        Ok(self.boots.dialled(
            peer_identity.incarnation,
            peer_identity.boot(),
            address,
            is_connected,
        ))
    }

    fn meet(&mut self, peer_identity: &PeerIdentity, own: NodeId) -> Result<(), Refusal> {
        match *self.incarnation.get_or_insert(peer_identity.incarnation)
            == peer_identity.incarnation
        {
            true => Ok(()),
            false => Err(Refusal::incarnation(peer_identity.member, own)),
        }
    }
}
