//! Raises the boot count while this member writes, so that peers also recognise an image that was
//! taken while it ran (`docs/adr/005-cloned-and-rolled-back-members.md`).
//!
//! Such an image has the count of the present start, and its next start would look like any
//! restart. So the count rises every few seconds, and the peers remember it:
//!
//! ```text
//!   running   7 -> 8 -> 9     a peer has heard 9
//!   image     7 -> 8'         8' <= 9 and another process: rejected, and it recovers
//! ```
//!
//! The count belongs to the host, so the root member raises it after a write of any group. An idle
//! host has nothing that an image could lack, and so writes nothing.
//!
//! Invariant: a peer hears a count only once it is durable, so an ordinary restart exceeds it.

use jangada_net::PeerMessage;
use jangada_raft::NodeId;

use crate::machine::StateMachine;
use crate::member::Member;

/// The least time between two rises. Each costs this member and every peer a small write. Counts
/// must also rise more slowly than the seconds (see `boot_count_rejected`).
const INTERVAL_US: u64 = 4_000_000;

/// The boot count that this process has reached.
#[derive(Debug, Default)]
pub(in crate::member) struct RunningCount {
    /// The count of this start; 0 if starts are not counted.
    at_start: u32,
    /// The last count that was queued for the log; 0 before the first.
    pub(in crate::member) queued: u32,
    /// The last count that is durable; 0 before the first.
    durable: u32,
    /// The count does not rise before this time, in monotonic microseconds.
    due_us: u64,
}

impl<M: StateMachine> Member<M> {
    /// Makes a root member raise the `boot_count` of its start while it writes. It does not if the
    /// count is 0, which stands for a start that was not counted.
    #[must_use]
    pub fn counting_from(mut self, boot_count: u32) -> Member<M> {
        let due_us = self.now.monotonic_us + INTERVAL_US;
        self.running_count = RunningCount { at_start: boot_count, due_us, ..Default::default() };
        self
    }

    /// Raises the count if that is due. The pings step the member often enough for that.
    pub(in crate::member) fn tick_running_count(&mut self) {
        let RunningCount { at_start, queued, due_us, .. } = self.running_count;
        if at_start == 0 || self.now.monotonic_us < due_us {
            return;
        }
        // Nobody would hear the count, or a full disk needs its reserve for other writes.
        if self.connections.peers().next().is_none() || self.disk.is_full() {
            return;
        }
        if !self.pings.results().take_has_written() {
            return;
        }

        let count = at_start.max(queued).max(self.recovery.boots_min).saturating_add(1);
        self.running_count.queued = count;
        self.running_count.due_us = self.now.monotonic_us + INTERVAL_US;
        self.queue_metadata();
    }

    /// Tells the peers a count that is new. Call it only when all metadata is durable.
    pub(in crate::member) fn announce_running_count(&mut self) {
        let RunningCount { queued, durable, .. } = &mut self.running_count;
        if std::mem::replace(durable, *queued) != *queued {
            let peers: Vec<NodeId> = self.connections.peers().collect();
            peers.into_iter().for_each(|peer| self.send_running_count(peer));
        }
    }

    /// Tells a peer the durable count, if that has risen since the start.
    pub(super) fn send_running_count(&mut self, peer: NodeId) {
        if self.running_count.durable > 0 {
            self.send(peer, PeerMessage::BootCount(self.running_count.durable));
        }
    }
}
