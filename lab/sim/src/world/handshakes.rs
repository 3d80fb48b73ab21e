//! Checks what the handshakes let through.
//!
//! 1. A peer that has heard a later start does not hear a rolled-back member until that has begun
//!    to recover.
//! 2. If two copies reach the same peer, one of them ends within [`COPIES_TIMEOUTS_MAX`] election
//!    timeouts.

use jangada_net::handshake::PeerIdentity;
use jangada_raft::NodeId;

use crate::application::Application;
use crate::invariants::{Violation, require};
use crate::world::World;

/// The election timeouts within which one of two copies must end. Both have to dial the peer, and
/// the original again after the clone has replaced its connection.
const COPIES_TIMEOUTS_MAX: u64 = 10;

impl<A: Application> World<A> {
    /// Checks that `by` may hear the process `peer` on the host `from` (handshakes invariant 1).
    pub(crate) fn check_heard(
        &mut self,
        by: NodeId,
        from: NodeId,
        peer: &PeerIdentity,
    ) -> Result<(), Violation> {
        let node = self.nodes.get_mut(&from).expect("there is such a machine");
        node.heard_by.insert(by);
        let running = node.running.as_ref();
        let Some(running) = running.filter(|it| it.boot_id == peer.boot_id && peer.boots != 0)
        else {
            return Ok(());
        };
        let (since_us, forgotten) = (running.since_us, node.forgotten.clone());
        let before_us = self.running(by).heard.insert(peer.member, since_us);
        let is_later = forgotten.zip(before_us).is_some_and(|(lost, at_us)| lost.contains(&at_us));
        require(!is_later, "an older image is refused", || {
            format!("{by} hears {from}, of which it has heard a later start: at {before_us:?} us")
        })
    }

    /// Raises a process's boot count, which its peers then learn from new handshakes.
    pub(crate) fn raise_boot_count(&mut self, machine: NodeId, boots: u32) {
        self.nodes.get_mut(&machine).expect("there is such a machine").forgotten = None;
        self.transports.at(self.now_us(), machine, |endpoint| endpoint.raise_boot_count(boots));
    }

    /// Checks that a clone and its original do not both go on for long (handshakes invariant 2).
    pub(crate) fn check_clones(&mut self) -> Result<(), Violation> {
        let now_us = self.now_us();
        let clones: Vec<NodeId> =
            self.nodes.iter().filter(|(_, node)| node.is_clone()).map(|(id, _)| *id).collect();
        for clone in clones {
            let original = self.member_of(clone);
            let meets = self.members().into_iter().any(|peer| {
                let pairs = [(peer, original), (peer, clone)];
                peer != original
                    && pairs.into_iter().all(|(one, other)| self.can_communicate(one, other))
            });
            let node = self.nodes.get_mut(&clone).expect("listed");
            if !meets {
                node.meets_since_us = None;
                continue;
            }
            let lasts_us = now_us - *node.meets_since_us.get_or_insert(now_us);
            let limit_us = COPIES_TIMEOUTS_MAX * self.options.member.election_timeout_us;
            require(lasts_us <= limit_us, "one of two copies ends", || {
                format!(
                    "member {original} and its clone {clone} both run for {lasts_us} us:\n{}",
                    self.describe()
                )
            })?;
        }
        Ok(())
    }

    /// Whether two hosts run without a pause and nothing delays their messages.
    pub(crate) fn can_communicate(&self, one: NodeId, other: NodeId) -> bool {
        let now_us = self.now_us();
        let works = |machine: NodeId| {
            let node = &self.nodes[&machine];
            node.running.is_some() && node.paused_until_us <= now_us && !node.is_stopping
        };
        works(one) && works(other) && self.network.is_sound(one, other, now_us)
    }
}
