//! The *seed* of a split: the snapshot that the old group's member gives to the new group's member
//! on the same host.
//!
//! It is an ordinary transfer, so a crash at any point of it needs no further rule. Both members
//! have the same ID, and each addresses that ID; the host passes the messages on. Unlike other
//! transfers, a seed is sent in any role, uses neither a slot nor the rate of the host's budgets,
//! and must show the state exactly at the split entry.
//!
//! The seed only saves a transfer between hosts. If it fails, the new group's leader sends the same
//! snapshot or a later one.

use bytes::Bytes;
use jangada_net::{PeerMessage, SnapshotChunk, SnapshotMessage};
use jangada_raft::Index;

use super::KEEPALIVE_INTERVAL_US;
use super::sender::{RequestedBy, SnapshotSender};
use crate::machine::StateMachine;
use crate::member::Member;

/// The first pause before an offer is repeated, which then doubles. The new member is being opened
/// when the first offer arrives, and that takes a few syncs.
const OFFER_PAUSE_MIN_US: u64 = 4_000;

/// The seed of the last split for which this member has waited.
#[derive(Debug)]
pub(super) struct Seed {
    /// The index of the split entry.
    index: Index,
    /// Whether the new member holds this state, or needs it no more.
    is_delivered: bool,
    /// When the seed may be offered next, in monotonic microseconds.
    offer_us: u64,
    pause_us: u64,
}

impl<M: StateMachine> Member<M> {
    /// Offers the seed of the awaited split. A seed that was accepted goes on after the wait has
    /// ended, because its view does not change.
    pub(in crate::member) fn tick_seed(&mut self) {
        let (awaited, now_us) = (self.awaited_split(), self.now.monotonic_us);
        let is_obsolete = |sender: &SnapshotSender| {
            awaited.map_or(!sender.is_accepted, |split| split.index != sender.at_least)
        };
        if self.snapshots.sender.get(&self.id).is_some_and(is_obsolete) {
            self.sending_failed(self.id);
        }
        let Some(split) = awaited else { return };
        if self.snapshots.seed.as_ref().is_none_or(|seed| seed.index != split.index) {
            let (index, offer_us, pause_us) = (split.index, now_us, OFFER_PAUSE_MIN_US);
            self.snapshots.seed = Some(Seed { index, is_delivered: false, offer_us, pause_us });
        }
        if self.seed_offer_us().is_none_or(|offer_us| now_us < offer_us) {
            return;
        }
        if let Some(seed) = &mut self.snapshots.seed {
            seed.offer_us = now_us + seed.pause_us;
            seed.pause_us = (2 * seed.pause_us).min(KEEPALIVE_INTERVAL_US);
        }
        // The new member has the split's term from its start, but perhaps no later one.
        match self.snapshots.sender.get(&self.id) {
            Some(&SnapshotSender { transfer, term, .. }) => {
                let offer = SnapshotMessage::Offer { transfer, term };
                self.send(self.id, PeerMessage::Snapshot(offer));
            }
            None => self.begin_transfer(self.id, RequestedBy::Split, split.index, split.term),
        }
    }

    /// When the seed is offered next, if it can be.
    pub(in crate::member) fn seed_offer_us(&self) -> Option<u64> {
        let seed = self.snapshots.seed.as_ref().filter(|seed| !seed.is_delivered)?;
        let is_accepted =
            self.snapshots.sender.get(&self.id).is_some_and(|sender| sender.is_accepted);
        let has_state = self.awaited_split().is_some() && !self.is_paused();
        (has_state && !is_accepted && !self.refuses_requests()).then_some(seed.offer_us)
    }

    /// The new member has started, and has missed all earlier messages. The seed is offered again
    /// at once.
    pub(super) fn seed_lost(&mut self) {
        if self.snapshots.sender.get(&self.id).is_some_and(|sender| sender.is_accepted) {
            self.sending_failed(self.id);
        }
        if let Some(seed) = &mut self.snapshots.seed {
            (seed.offer_us, seed.pause_us) = (self.now.monotonic_us, OFFER_PAUSE_MIN_US);
        }
    }

    pub(super) fn seed_delivered(&mut self) {
        if let Some(seed) = &mut self.snapshots.seed {
            seed.is_delivered = true;
        }
    }

    /// Makes the new member give the transfer up, by a chunk that is out of order. It would
    /// otherwise refuse its leader's snapshots until the transfer times out.
    pub(super) fn seed_failed(&mut self, sender: &SnapshotSender) {
        let chunk = SnapshotChunk {
            transfer: sender.transfer,
            term: sender.term,
            number: 0,
            meta: None,
            is_last: false,
            resume: Bytes::new(),
            bytes: Bytes::new(),
        };
        self.send(self.id, PeerMessage::Snapshot(SnapshotMessage::Chunk(chunk)));
        if let Some(seed) = &mut self.snapshots.seed {
            seed.offer_us = self.now.monotonic_us + seed.pause_us;
        }
    }
}
