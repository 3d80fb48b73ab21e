//! What a member knows about one peer from their handshakes: whether it still has its original data
//! directory, and whether its process is a copy. The transport and the simulator both use this.

use std::net::SocketAddr;

use jangada_raft::NodeId;

use super::{BootHistory, Hello, Known, PeerIdentity, Refusal};

/// The results of the handshakes with one peer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KnownPeer {
    /// The first known incarnation.
    incarnation: Option<u64>,
    /// Its starts, to tell a restart from a copy.
    boots: BootHistory,
}

impl KnownPeer {
    /// A peer that this process has not met yet. The member's log may know the peer's incarnation.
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

    /// Records that the peer has accepted the member `own`, which dialled it `at` this address.
    ///
    /// # Errors
    /// The peer is a copy, or another incarnation of it was met in the meantime.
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

    /// Records that the peer has dialled the member `own` from this address, and was accepted.
    /// `is_connected` says whether the newest known process had a connection until now.
    ///
    /// Returns the boot ID of the process that this reveals as a clone, if any. Its connections
    /// must be closed.
    ///
    /// # Errors
    /// Another incarnation of the peer was met in the meantime.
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
