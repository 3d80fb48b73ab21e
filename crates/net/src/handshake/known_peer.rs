//! What a member knows about one peer from their handshakes: whether it still has its original data
//! directory, and whether its process is a copy.
//!
//! An *incarnation* identifies a data directory, and a *boot ID* one process that runs on it. The
//! member *hears* a process, that is, delivers its messages, only once that process has answered a
//! dial to the peer's address. A clone can dial too, but does not answer there (`boots.rs`).

use std::net::SocketAddr;

use jangada_raft::NodeId;

use super::boots::{BootHistory, Fork};
use super::{Boot, DialStart, Hello, Known, PeerIdentity, Refusal};

/// The results of the handshakes with one peer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KnownPeer {
    /// The first known incarnation.
    incarnation: Option<u64>,
    /// The starts of that incarnation, to tell a restart from a copy.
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
        if self.incarnation != incarnation {
            *self = KnownPeer::expected(incarnation);
        }
    }

    /// Restores the peer's newest start that this member had heard before its own restart, so that
    /// an older image of the peer's data directory is rejected. Call it before the first handshake.
    pub fn remember(&mut self, boot: Boot) {
        // Without a known incarnation, the start may be that of another data directory.
        if self.incarnation.is_some() {
            self.boots = BootHistory::remembered(boot);
        }
    }

    /// The peer's newest start that was heard, if it counts its starts.
    #[must_use]
    pub fn boot(&self) -> Option<Boot> {
        self.boots.heard().filter(|boot| boot.count > 0)
    }

    /// Whether the process with this boot ID is the one that has last answered a dial.
    #[must_use]
    pub fn is_found(&self, boot_id: u64) -> bool {
        self.boots.is_found(boot_id)
    }

    /// Whether another process has dialled as the peer, so that the peer must be dialled again.
    #[must_use]
    pub fn is_contested(&self) -> bool {
        self.boots.is_contested()
    }

    /// What a dial that begins now must pass to [`KnownPeer::answered`].
    #[must_use]
    pub fn dial_start(&self) -> DialStart {
        self.boots.dial_start()
    }

    /// Records a hello, the first message of a dialer, which has come from the address `here`.
    /// Returns what is known about its sender, for [`check_hello`](super::check_hello).
    pub fn known(&mut self, hello: &Hello, here: SocketAddr) -> Known {
        // The starts of another data directory say nothing about this one. `check_hello` rejects
        // the dialer when it compares the incarnations.
        if self.is_other_incarnation(hello.incarnation) {
            return Known::Member(self.incarnation);
        }

        // See `may_hear`: a dialer with neither a boot count nor a key need not answer a dial.
        let must_answer_dial = hello.boots > 0 || hello.offer.is_some();
        if must_answer_dial {
            self.boots.dialled(hello.boot_id, here);
        }

        match self.boots.fork_of(hello.boot()) {
            Some(Fork::OlderImage(boots)) => Known::OlderImage(boots),
            Some(Fork::Clone { here, other }) => Known::ClonedDirectory { here, other },
            None => Known::Member(self.incarnation),
        }
    }

    /// Records that the peer at `at` has accepted a dial of the member `own`.
    ///
    /// # Errors
    /// The peer is an older image, or its incarnation has changed.
    pub fn answered(
        &mut self,
        peer: &PeerIdentity,
        own: NodeId,
        at: SocketAddr,
        began: DialStart,
    ) -> Result<(), Refusal> {
        let expected = *self.incarnation.get_or_insert(peer.incarnation);
        if expected == peer.incarnation {
            self.boots.answered(peer.boot_id, at, began);
        }

        // An acceptor is rejected for the same reasons as a dialer.
        self.may_hear(peer, own).map(drop)
    }

    /// Whether this member, `own`, may deliver the messages of a dialer that it has accepted.
    /// `false` until the dialer's process has answered a dial. A dialer with neither a boot count
    /// nor a key is exempt, and is heard at once.
    ///
    /// # Errors
    /// The dialer is a copy, or its incarnation has changed.
    pub fn may_hear(&self, peer: &PeerIdentity, own: NodeId) -> Result<bool, Refusal> {
        if self.is_other_incarnation(peer.incarnation) {
            return Err(Refusal::incarnation(peer.member, own));
        }
        match self.boots.fork_of(peer.boot()) {
            Some(Fork::OlderImage(boots)) => Err(Refusal::older_image(peer.member, boots, own)),
            Some(Fork::Clone { here, other }) => {
                Err(Refusal::cloned(peer.member, here, other, own))
            }
            None if peer.boots == 0 && peer.key.is_none() => Ok(true),
            None => Ok(self.is_found(peer.boot_id)),
        }
    }

    /// Records that the messages of a dialer are delivered from now on. Returns the dialer's start
    /// if that has changed. The member must store it, and pass it to [`KnownPeer::remember`] after
    /// its own restart.
    pub fn hear(&mut self, peer: &PeerIdentity) -> Option<Boot> {
        let before = self.boot();
        self.incarnation.get_or_insert(peer.incarnation);
        self.boots.hear(peer.boot());

        let after = self.boot();
        if after == before { None } else { after }
    }

    /// Records that a running process has raised its boot count. Returns its start, like
    /// [`KnownPeer::hear`], if that process is the one that was heard last and the count is new.
    pub fn raise_count(&mut self, boot: Boot) -> Option<Boot> {
        let heard = self.boot()?;
        if heard.boot_id != boot.boot_id || boot.count <= heard.count {
            return None;
        }
        self.boots.hear(boot);
        Some(boot)
    }

    /// Whether another incarnation than this one is expected.
    fn is_other_incarnation(&self, incarnation: u64) -> bool {
        self.incarnation.is_some_and(|expected| expected != incarnation)
    }
}
