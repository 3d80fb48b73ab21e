//! What a member knows about one peer from their handshakes: whether it still has its original data
//! directory, and whether its process is a copy. The transport and the simulator both use this.

use std::net::SocketAddr;

use jangada_raft::NodeId;

use super::{Boot, BootHistory, Fork, Hello, Known, PeerIdentity, Refusal};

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

    /// Rejects processes that lack this start of the expected incarnation. Call it before the first
    /// handshake.
    pub fn remember(&mut self, boot: Boot) {
        if let Some(incarnation) = self.incarnation {
            self.boots = BootHistory::remembered(incarnation, boot);
        }
    }

    /// The peer's newest start, if it counts its starts.
    #[must_use]
    pub fn boot(&self) -> Option<Boot> {
        self.boots.current().filter(|boot| boot.count > 0)
    }

    /// What is known about the peer that dials from `here`, for
    /// [`check_hello`](super::check_hello). `is_connected` says whether the newest known process is
    /// still connected.
    #[must_use]
    pub fn known(&self, hello: &Hello, here: SocketAddr, is_connected: bool) -> Known {
        match self.boots.fork_of(hello.incarnation, hello.boot(), is_connected) {
            Some(Fork::OlderImage(boots)) => Known::OlderImage(boots),
            Some(Fork::Clone(other)) => Known::ClonedDirectory { here, other },
            None => Known::Member(self.incarnation),
        }
    }

    /// See [`BootHistory::record_rival`].
    pub fn record_rival(&mut self, hello: &Hello) -> bool {
        self.boots.record_rival(hello.boot_id)
    }

    /// Records that the peer at `at` has accepted the member `own`. `is_connected` says whether the
    /// newest known process is still connected.
    ///
    /// # Errors
    /// The peer is a copy, or its incarnation has changed.
    pub fn answered(
        &mut self,
        peer_identity: &PeerIdentity,
        own: NodeId,
        at: Option<SocketAddr>,
        is_connected: bool,
    ) -> Result<(), Refusal> {
        self.meet(peer_identity, own)?;
        let PeerIdentity { member, incarnation, .. } = *peer_identity;
        match self.boots.fork_of(incarnation, peer_identity.boot(), is_connected) {
            Some(Fork::OlderImage(boots)) => Err(Refusal::older_image(member, boots, own)),
            Some(Fork::Clone(other)) => {
                Err(Refusal::cloned(member, at.unwrap_or(other), other, own))
            }
            None => Ok(()),
        }
    }

    /// Records that `own` has accepted the peer. `is_connected` says whether the newest known
    /// process was still connected.
    ///
    /// Returns the boot ID of a revealed clone whose connections must be closed.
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

    /// Adopts the peer's incarnation if none is known, and rejects any other one.
    fn meet(&mut self, peer_identity: &PeerIdentity, own: NodeId) -> Result<(), Refusal> {
        match *self.incarnation.get_or_insert(peer_identity.incarnation)
            == peer_identity.incarnation
        {
            true => Ok(()),
            false => Err(Refusal::incarnation(peer_identity.member, own)),
        }
    }
}
