//! Snapshot transfers between members (§7), and saving the state of a state machine that persists
//! nothing.
//!
//! The consensus module decides who needs a snapshot and what it means for the log. This module
//! moves the bytes: the leader offers a transfer, the peer accepts it, and chunks follow within a
//! window and a rate limit. A broken transfer can resume after the last staged chunk.

mod catch_up;
mod counts;
mod receiver;
mod retention;
mod seed;
mod sender;
mod view;
mod whole;
mod window;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jangada_net::SnapshotMessage;
use jangada_raft::{Index, NodeId};

use super::Member;
use crate::machine::StateMachine;
use crate::member::hosted::budgets::Resource;

pub use counts::PeerSnapshots;
use receiver::{Kept, LastResponse, SnapshotReceiver};
use retention::Retention;
use seed::Seed;
use sender::{SnapshotSender, Wanted};
pub(crate) use view::BackupSource;
pub use view::ViewRequest;
pub(super) use whole::SnapshotSaver;
pub use work::SnapshotWork;
use work::Task;

/// Limits the snapshots that a leader sends at once. Each needs a view of the state machine, which
/// costs more with every entry that is applied meanwhile. The hosted members of a host send as many
/// together, and receive as many.
pub(super) const TRANSFERS_MAX: usize = 2;

/// Limits the received chunks that wait to be staged. A leader sends no more than that ahead.
const QUEUED_CHUNKS_MAX: usize = 1024;

/// A transfer is given up if the other side is silent for this long: ten keepalives.
const TRANSFER_TIMEOUT_US: u64 = 10 * KEEPALIVE_INTERVAL_US;

/// The same for the seed of a split, whose messages stay within the host. A silent seed keeps the
/// leader's snapshot out.
const SEED_TIMEOUT_US: u64 = 3 * KEEPALIVE_INTERVAL_US;

/// A transfer in which no chunk has moved for this long gives its host's slot to another group.
const SLOT_PATIENCE_US: u64 = 10 * KEEPALIVE_INTERVAL_US;

/// How often either side sends a keepalive while the other waits for its work.
const KEEPALIVE_INTERVAL_US: u64 = 1_000_000;

/// The pause before a snapshot is offered or requested again.
const RETRY_US: u64 = 500_000;

/// How long the staged chunks of a broken transfer are kept for resuming. A reachable leader offers
/// another transfer within seconds.
const STAGE_KEPT_US: u64 = 120_000_000;

/// The first backoff after the state machine has rejected two snapshots in a row. One may just have
/// come from a diverged member, but a second rejection will recur, and each attempt costs the whole
/// state.
const BACKOFF_MIN_US: u64 = 1_000_000;

/// The backoff doubles only up to about a minute, so that an operator's fix soon takes effect.
const BACKOFF_MAX_US: u64 = 64_000_000;

/// The snapshots that this member sends and receives. Times are monotonic microseconds.
pub(super) struct SnapshotTransfers {
    /// On the leader: the peers that need a snapshot and have no transfer yet.
    wanted: BTreeMap<NodeId, Wanted>,
    /// On the leader: the transfers in progress.
    sender: BTreeMap<NodeId, SnapshotSender>,
    /// The transfers for which a view is being opened or read. Some may have been given up since.
    reading: BTreeSet<(NodeId, u64)>,
    /// When the last transfer to each peer failed.
    failed_us: BTreeMap<NodeId, u64>,
    /// The number of the last offered transfer.
    transfer_last: u64,
    /// When the next chunk may be sent, to respect the rate limit.
    next_chunk_us: u64,
    /// When a transfer to another host last began, or sent a chunk.
    sending_progress_us: u64,
    /// The entries that the log keeps for each peer that receives a snapshot, or has received one.
    retained: BTreeMap<NodeId, Retention>,
    pub(super) sent: u64,
    /// Its transfer is the one to this member's own ID.
    seed: Option<Seed>,

    receiver: Option<SnapshotReceiver>,
    /// When an incoming transfer last began, or staged a chunk.
    receiving_progress_us: u64,
    /// The staged part of a broken incoming transfer.
    kept: Option<Kept>,
    /// A transfer that was given up while work on its stage was in progress.
    returning: Option<(NodeId, u64)>,
    /// How many snapshots in a row the state machine has rejected.
    rejected_in_a_row: u32,
    /// No snapshot is accepted before this time.
    backoff_until_us: u64,
    pub(super) installed: u64,
    /// The index that a snapshot must cover at least before this member can apply anything.
    pub(super) needed: Option<Index>,
    /// When the needed snapshot may be requested again.
    ask_us: u64,
    responded: Option<LastResponse>,

    pub(super) saver: SnapshotSaver,

    pub(super) by_peer: Arc<BTreeMap<NodeId, PeerSnapshots>>,
}

impl SnapshotTransfers {
    pub(super) fn new(saver: SnapshotSaver, needed: Option<Index>) -> SnapshotTransfers {
        SnapshotTransfers {
            wanted: BTreeMap::new(),
            sender: BTreeMap::new(),
            reading: BTreeSet::new(),
            failed_us: BTreeMap::new(),
            transfer_last: 0,
            next_chunk_us: 0,
            sending_progress_us: 0,
            retained: BTreeMap::new(),
            sent: 0,
            seed: None,
            receiver: None,
            receiving_progress_us: 0,
            kept: None,
            returning: None,
            rejected_in_a_row: 0,
            backoff_until_us: 0,
            installed: 0,
            needed,
            ask_us: 0,
            responded: None,
            saver,
            by_peer: Arc::default(),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.wanted.is_empty()
            && self.sender.is_empty()
            && self.receiver.is_none()
            && self.returning.is_none()
            && self.needed.is_none()
    }

    pub(super) fn next_us(&self, may_offer: bool, now_us: u64) -> Option<u64> {
        let sending = self.sending_next_us(may_offer);
        let next = [sending, self.receiving_next_us(), self.saver.retry_us];
        next.into_iter().flatten().min().map(|at| at.max(now_us))
    }
}

impl<M: StateMachine> Member<M> {
    pub(super) fn snapshot_message(&mut self, from: NodeId, message: SnapshotMessage) {
        match message {
            SnapshotMessage::Wanted { at_least } => self.snapshot_wanted(from, at_least),
            SnapshotMessage::Offer { .. } | SnapshotMessage::Chunk(_) => {
                self.sender_message_arrived(from, message);
            }
            SnapshotMessage::Accept { .. }
            | SnapshotMessage::Staged { .. }
            | SnapshotMessage::Installed { .. }
            | SnapshotMessage::Refused { .. } => self.receiver_responded(from, message),
        }
    }

    pub(super) fn snapshots_lost(&mut self, peer: NodeId) {
        if peer == self.id {
            return self.seed_lost();
        }
        self.sending_failed(peer);
        self.response_lost(peer);
    }

    /// Until when this member holds a slot of its host for sending, and one for receiving, if its
    /// transfers make no further progress. `None` where it holds none.
    ///
    /// A transfer waits without a limit for the state machines at both ends, so two stuck groups
    /// could keep all others from catching up. A transfer that stands still therefore goes on
    /// without a slot, and counts again once it moves.
    pub(super) fn slots_held_until(&self) -> [Option<u64>; 2] {
        let sender = self.snapshots.receiver.as_ref().map(SnapshotReceiver::sender);
        let sender = sender.or(self.snapshots.returning.map(|(sender, _)| sender));
        let until = |is_used: bool, progress_us: u64| {
            let until_us = progress_us + SLOT_PATIENCE_US;
            (is_used && self.now.monotonic_us < until_us).then_some(until_us)
        };
        [
            until(self.transfers_in_flight() > 0, self.snapshots.sending_progress_us),
            until(sender.is_some_and(|id| id != self.id), self.snapshots.receiving_progress_us),
        ]
    }

    /// Takes a slot of the host for a transfer. The root member needs none.
    fn take_slot(&mut self, resource: Resource) -> bool {
        self.hosted.as_mut().is_none_or(|hosted| hosted.take_slot(resource))
    }

    pub(super) fn snapshot_worked(&mut self, SnapshotWork { peer, transfer, task }: SnapshotWork) {
        match task {
            Task::Read { reader, outcome, .. } => self.chunk_read(peer, transfer, reader, outcome),
            Task::Stage { stage, command, outcome } => {
                let outcome = outcome.expect("returned work is done");
                self.staged(peer, transfer, stage, command, outcome);
            }
        }
    }

    pub(super) fn tick_snapshots(&mut self) {
        self.tick_sending();
        self.tick_retention();
        self.tick_receiving();
        self.tick_saving();
    }
}
