//! Sends snapshots: the leader's side of a transfer.
//!
//! Invariants:
//! 1. There is at most one transfer for each peer, and at most [`TRANSFERS_MAX`] in total. A hosted
//!    member has at most one, so that it cannot block its host. The seed of a split does not count.
//! 2. What is sent and not yet staged stays within the transfer's [`Window`].
//! 3. The limit on transfers also bounds the views being read, including those of abandoned
//!    transfers.
//! 4. The consensus module learns exactly once that a transfer it requested has ended, unless the
//!    term or role has changed.

use bytes::Bytes;
use jangada_net::{PeerMessage, SnapshotChunk, SnapshotMessage, SnapshotMeta, SnapshotRefusal};
use jangada_raft::{Index, Input, LogId, NodeId, RoleKind, Term};

use super::retention::Retention;
use super::window::Window;
use super::work::{SnapshotWork, Task};
use super::{KEEPALIVE_INTERVAL_US, RETRY_US, TRANSFER_TIMEOUT_US, TRANSFERS_MAX};
use crate::machine::StateMachine;
use crate::machine::applied_state::{AppliedState, mix};
use crate::machine::saved::transfer::StateChunks;
use crate::machine::snapshot::{Chunk, SnapshotError, SnapshotReader, SnapshotSupport};
use crate::member::Effect;
use crate::member::Member;
use crate::member::hosted::budgets::Resource;

/// Who has asked for a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestedBy {
    /// The consensus module, since the peer needs purged entries.
    Raft,
    /// The peer, whose state machine needs entries that its log does not hold.
    Peer,
    /// A split, whose new member on this host needs its seed.
    Split,
}

/// A requested snapshot whose transfer has not begun.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted {
    by: RequestedBy,
    /// The index that the snapshot must cover.
    at_least: Index,
    /// The earliest time of the offer, which a failure postpones.
    not_before_us: u64,
}

/// An outgoing transfer.
pub(super) struct SnapshotSender {
    pub(super) transfer: u64,
    pub(super) term: Term,
    by: RequestedBy,
    pub(super) at_least: Index,
    /// The last sign of life from the peer, and the last one sent to it.
    heard_us: u64,
    keepalive_us: u64,
    /// Whether the peer has accepted, so that the state machine was asked for a view.
    pub(super) is_accepted: bool,
    /// The token after which the peer could resume, while the transfer waits for a saved state.
    resume: Option<Bytes>,
    /// Set once there is a view.
    stream: Option<Stream>,
}

impl SnapshotSender {
    /// Whether the peer has accepted, but there is nothing to read from yet.
    fn awaits_view(&self) -> bool {
        self.is_accepted && self.stream.is_none()
    }

    /// Whether the peer waits for this member's state machine.
    fn is_reading(&self) -> bool {
        self.stream.as_ref().map_or(self.is_accepted, Stream::is_being_read)
    }
}

/// The view that a transfer sends, and its window.
struct Stream {
    /// The last entry that the view covers.
    last: LogId,
    /// The snapshot's description, until it is sent with the first chunk.
    meta: Option<SnapshotMeta>,
    /// `None` while it is being read.
    reader: Option<Box<dyn SnapshotReader>>,
    /// A chunk that was read, and waits for the window or the rate limit.
    chunk: Option<Chunk>,
    /// The number of the last chunk that was sent.
    number: u64,
    window: Window,
    /// Whether the last chunk was read.
    is_read: bool,
}

impl Stream {
    /// Whether the next chunk is being read, which can take long.
    fn is_being_read(&self) -> bool {
        self.reader.is_none() && self.chunk.is_none() && !self.is_read
    }

    /// Whether a chunk was read, and fits into the window.
    fn has_chunk_to_send(&self) -> bool {
        self.chunk.as_ref().is_some_and(|chunk| self.window.has_room_for(chunk.bytes.len() as u64))
    }
}

impl super::SnapshotTransfers {
    /// For a state machine that persists nothing: whether a peer needs a newer saved state.
    pub(super) fn awaits_saved_state(&self) -> bool {
        let saved = self.saver.file.as_ref().map(|state| state.applied);
        let lacks = |sender: &SnapshotSender| saved.is_none_or(|saved| saved < sender.at_least);
        self.sender.values().any(|sender| sender.awaits_view() && lacks(sender))
    }

    pub(super) fn sending_next_us(&self, may_offer: bool) -> Option<u64> {
        let sender = self.sender.values().map(|sender| match &sender.stream {
            Some(stream) if stream.has_chunk_to_send() && sender.by == RequestedBy::Split => 0,
            Some(stream) if stream.has_chunk_to_send() => self.next_chunk_us,
            _ if sender.is_reading() => sender.keepalive_us + KEEPALIVE_INTERVAL_US,
            _ => sender.heard_us + TRANSFER_TIMEOUT_US,
        });
        let wanted = self.wanted.values().filter(|_| may_offer);
        sender.chain(wanted.map(|wanted| wanted.not_before_us)).min()
    }
}

impl<M: StateMachine> Member<M> {
    pub(in crate::member) fn snapshot_required(&mut self, peer: NodeId, at_least: Index) {
        self.queue_transfer(peer, RequestedBy::Raft, at_least);
    }

    pub(super) fn snapshot_wanted(&mut self, peer: NodeId, at_least: Index) {
        if self.raft.role() == RoleKind::Leader && self.applier.offers() != SnapshotSupport::None {
            self.queue_transfer(peer, RequestedBy::Peer, at_least);
        }
    }

    /// Records a request for a snapshot, merged with any earlier one for the same peer.
    fn queue_transfer(&mut self, peer: NodeId, by: RequestedBy, at_least: Index) {
        if let Some(sender) = self.snapshots.sender.get_mut(&peer) {
            if by == RequestedBy::Raft {
                sender.by = by;
            }
            return;
        }
        let failed_us = self.snapshots.failed_us.get(&peer);
        let not_before_us = failed_us.map_or(0, |failed_us| failed_us + RETRY_US);
        let wanted = Wanted { by, at_least, not_before_us };
        let known = self.snapshots.wanted.entry(peer).or_insert(wanted);
        known.at_least = known.at_least.max(at_least);
        if by == RequestedBy::Raft {
            known.by = by;
        }
    }

    pub(in crate::member) fn stop_sending(&mut self) {
        self.snapshots.wanted.clear();
        let seed = self.snapshots.sender.remove_entry(&self.id);
        for peer in std::mem::take(&mut self.snapshots.sender).into_keys() {
            self.snapshots.send_failed(peer);
        }
        self.snapshots.sender.extend(seed);
        self.snapshots.failed_us.clear();
    }

    /// Fails all outgoing transfers, because a quarantined member's state must not spread.
    pub(in crate::member) fn withdraw_snapshots(&mut self) {
        let peers: Vec<NodeId> = self.snapshots.sender.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.sending_failed(peer));
    }

    /// Gives up on silent peers, begins due transfers, and continues the others.
    pub(super) fn tick_sending(&mut self) {
        self.forget_former_members();
        if self.snapshots.sender.is_empty() {
            return self.offer();
        }
        let now_us = self.now.monotonic_us;
        let is_silent = |sender: &SnapshotSender| sender.heard_us + TRANSFER_TIMEOUT_US <= now_us;
        let silent = self.snapshots.sender.iter().filter(|(_, sender)| is_silent(sender));
        let silent: Vec<NodeId> = silent.map(|(peer, _)| *peer).collect();
        silent.into_iter().for_each(|peer| self.sending_failed(peer));
        self.offer();
        self.send_snapshot_keepalives();
        let peers: Vec<NodeId> = self.snapshots.sender.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.send_chunks(peer));
    }

    /// Ends the transfers to peers that have left the configuration, and those that wait.
    ///
    /// A removed member does not respond, so each offer to it would hold a slot until the timeout.
    /// A move that waits for the slot may be withdrawn meanwhile, which leaves one more such offer,
    /// and so the host might never send a snapshot again.
    fn forget_former_members(&mut self) {
        let (configuration, snapshots) = (self.raft.configuration(), &mut self.snapshots);
        if snapshots.sender.is_empty() && snapshots.wanted.is_empty() {
            return;
        }
        let is_former = |peer: &NodeId| *peer != self.id && !configuration.is_member(*peer);
        snapshots.failed_us.retain(|peer, _| !is_former(peer));
        let peers = snapshots.sender.keys().chain(snapshots.wanted.keys());
        for peer in peers.copied().filter(is_former).collect::<Vec<_>>() {
            self.sending_failed(peer);
            let wanted = self.snapshots.wanted.remove(&peer);
            if wanted.is_some_and(|wanted| wanted.by == RequestedBy::Raft) {
                self.input(Input::SnapshotFailed(peer));
            }
        }
    }

    /// Repeats the offer as a sign of life during a slow read.
    fn send_snapshot_keepalives(&mut self) {
        let now_us = self.now.monotonic_us;
        let mut offers = Vec::new();
        for (peer, sender) in &mut self.snapshots.sender {
            if sender.is_reading() && sender.keepalive_us + KEEPALIVE_INTERVAL_US <= now_us {
                sender.keepalive_us = now_us;
                let SnapshotSender { transfer, term, .. } = *sender;
                offers.push((*peer, SnapshotMessage::Offer { transfer, term }));
            }
        }
        for (peer, offer) in offers {
            self.send(peer, PeerMessage::Snapshot(offer));
        }
    }

    /// Whether another transfer may begin (invariants 1 and 3).
    pub(in crate::member) fn may_offer(&self) -> bool {
        let transfers_max = if self.is_hosted() { 1 } else { TRANSFERS_MAX };
        !self.refuses_requests() && self.transfers_in_flight() < transfers_max
    }

    /// The transfers to other hosts, including abandoned ones whose views are still being read.
    pub(super) fn transfers_in_flight(&self) -> usize {
        let snapshots = &self.snapshots;
        let given_up = |(peer, transfer): &&(NodeId, u64)| {
            snapshots.sender.get(peer).is_none_or(|sender| sender.transfer != *transfer)
        };
        if snapshots.sender.is_empty() && snapshots.reading.is_empty() {
            return 0;
        }
        let abandoned = snapshots.reading.iter().filter(given_up).map(|(peer, _)| peer);
        snapshots.sender.keys().chain(abandoned).filter(|peer| **peer != self.id).count()
    }

    /// Whether a peer needs a snapshot while other members of this host use all slots.
    pub(in crate::member) fn awaits_slot(&self) -> bool {
        let Some(hosted) = &self.hosted else { return false };
        !self.snapshots.wanted.is_empty() && hosted.shares().available(Resource::Sending) == 0
    }

    /// When a member that waits for a slot looks again. Each group does so at its own time within
    /// the heartbeat interval, so that a slot is taken soon after it has become free.
    pub(in crate::member) fn slot_retry_us(&self) -> Option<u64> {
        self.awaits_slot().then(|| {
            let (now_us, interval_us) = (self.now.monotonic_us, self.options.heartbeat_interval_us);
            let phase_us = mix(self.group, 0) % interval_us;
            (now_us + phase_us + 1).next_multiple_of(interval_us) - phase_us
        })
    }

    fn offer(&mut self) {
        while self.may_offer() {
            let now_us = self.now.monotonic_us;
            let due = |wanted: &Wanted| wanted.not_before_us <= now_us;
            let next = self.snapshots.wanted.iter().find(|(_, wanted)| due(wanted));
            let Some((peer, Wanted { by, at_least, .. })) = next.map(|(p, w)| (*p, *w)) else {
                return;
            };
            if !self.take_slot(Resource::Sending) {
                return;
            }
            self.snapshots.sending_progress_us = now_us;
            self.snapshots.wanted.remove(&peer);
            self.begin_transfer(peer, by, at_least, self.raft.term());
        }
    }

    /// Offers a new transfer. The receiver installs it only once it has made `term` durable.
    pub(super) fn begin_transfer(
        &mut self,
        peer: NodeId,
        by: RequestedBy,
        at_least: Index,
        term: Term,
    ) {
        self.snapshots.transfer_last += 1;
        let (transfer, now_us) = (self.snapshots.transfer_last, self.now.monotonic_us);
        let sender = SnapshotSender {
            transfer,
            term,
            by,
            at_least,
            heard_us: now_us,
            keepalive_us: now_us,
            is_accepted: false,
            resume: None,
            stream: None,
        };
        self.snapshots.sender.insert(peer, sender);
        let offer = SnapshotMessage::Offer { transfer, term };
        self.send(peer, PeerMessage::Snapshot(offer));
    }

    /// Handles a receiver's response. Responses about earlier transfers are ignored.
    pub(super) fn receiver_responded(&mut self, peer: NodeId, message: SnapshotMessage) {
        let now_us = self.now.monotonic_us;
        let (SnapshotMessage::Accept { transfer, .. }
        | SnapshotMessage::Staged { transfer, .. }
        | SnapshotMessage::Installed { transfer, .. }
        | SnapshotMessage::Refused { transfer, .. }) = message
        else {
            return;
        };
        let known = self.snapshots.sender.get_mut(&peer);
        let Some(sender) = known.filter(|sender| sender.transfer == transfer) else { return };
        sender.heard_us = now_us;
        match message {
            SnapshotMessage::Accept { resume, .. } if !sender.is_accepted => {
                sender.is_accepted = true;
                self.open_view(peer, transfer, resume);
            }
            // The new member takes the repeated offer for one that it has accepted before.
            SnapshotMessage::Staged { .. } if peer == self.id && !sender.is_accepted => {
                self.sending_failed(peer);
            }
            SnapshotMessage::Staged { number, .. } => {
                if let Some(stream) = &mut sender.stream {
                    stream.window.staged(stream.number.saturating_sub(number), now_us);
                }
            }
            SnapshotMessage::Installed { last, .. } => self.sending_succeeded(peer, last),
            SnapshotMessage::Refused { reason, .. } => {
                if reason == SnapshotRefusal::Invalid {
                    tracing::warn!(peer = %peer, "the peer rejected the snapshot");
                }
                self.sending_failed(peer);
            }
            _ => {}
        }
    }

    fn open_view(&mut self, peer: NodeId, transfer: u64, resume: Option<Bytes>) {
        // A member may win an election while it installs a snapshot. Its state is then
        // inconsistent.
        if self.is_installing() {
            return self.sending_failed(peer);
        }
        if self.applier.offers() == SnapshotSupport::Whole {
            // `send_saved_state` continues, after a save if the present file is too old.
            let sender = self.snapshots.sender.get_mut(&peer).expect("the peer has accepted");
            sender.resume = resume;
            if self.applier.applied() < sender.at_least {
                self.sending_failed(peer);
            }
            return;
        }
        self.snapshots.reading.insert((peer, transfer));
        // A view may show only what is durable, and no later batch makes the split durable.
        let persists = peer == self.id && !self.applier.commits_each_batch();
        self.with_machine(
            "snapshot",
            move |applier| {
                if persists {
                    applier.persist();
                }
                applier.view(resume.as_deref())
            },
            move |member, view| member.begin_stream(peer, transfer, view),
        );
    }

    /// Begins to send the saved state to each peer that waits, and for which it is new enough.
    pub(super) fn send_saved_state(&mut self) {
        let Some(state) = &self.snapshots.saver.file else { return };
        let mut ready = Vec::new();
        for (peer, sender) in &self.snapshots.sender {
            if sender.awaits_view() && sender.at_least <= state.applied && !self.is_installing() {
                let chunks = StateChunks::new(state.clone(), sender.resume.as_deref());
                ready.push((*peer, sender.transfer, chunks));
            }
        }
        for (peer, transfer, chunks) in ready {
            self.begin_stream(peer, transfer, Ok(Box::new(chunks)));
        }
    }

    /// Begins to send a view that the state machine has opened, if it is new enough for the peer.
    fn begin_stream(
        &mut self,
        peer: NodeId,
        transfer: u64,
        view: Result<Box<dyn SnapshotReader>, SnapshotError>,
    ) {
        self.snapshots.reading.remove(&(peer, transfer));
        let is_given_up =
            self.snapshots.sender.get(&peer).is_none_or(|sender| sender.transfer != transfer);
        let reader = match view {
            Err(SnapshotError::Broken(description)) => panic!("{description}"),
            _ if is_given_up => return,
            Ok(reader) => reader,
            Err(_) => return self.sending_failed(peer),
        };
        let record = reader.applied_state();
        let last = match AppliedState::decode(&record) {
            Ok(applied_state) => applied_state.applied,
            Err(error) => panic!("the state machine returns the stored record: {error}"),
        };
        let sender = self.snapshots.sender.get_mut(&peer).expect("the peer was just found");
        let is_seed = sender.by == RequestedBy::Split;
        if last.index < sender.at_least || is_seed && last.index != sender.at_least {
            return self.sending_failed(peer);
        }
        let retention = Retention::after(last.index, reader.size_hint());
        // Whether it resumes is known once the first chunk is read.
        let meta = SnapshotMeta { last, record, resumes: false };
        sender.stream = Some(Stream {
            last,
            meta: Some(meta),
            reader: Some(reader),
            chunk: None,
            number: 0,
            window: Window::new(&self.options),
            is_read: false,
        });
        if !is_seed {
            self.snapshots.retained.insert(peer, retention);
            self.snapshots.send_begins(peer);
        }
        self.send_chunks(peer);
    }

    /// Sends the waiting chunk if the window and the rate limit allow it, and reads the next one.
    fn send_chunks(&mut self, peer: NodeId) {
        let (now_us, rate) = (self.now.monotonic_us, self.options.snapshot_bytes_per_second);
        let bytes_max = self.options.snapshot_chunk_bytes;
        let Some(sender) = self.snapshots.sender.get_mut(&peer) else { return };
        let Some(stream) = &mut sender.stream else { return };
        let mut message = None;
        let is_seed = sender.by == RequestedBy::Split;
        if stream.has_chunk_to_send()
            && (is_seed || self.snapshots.next_chunk_us <= now_us)
            && let Some(Chunk { bytes, resume, is_last }) = stream.chunk.take()
        {
            let length = bytes.len() as u64;
            stream.number += 1;
            stream.window.sent(length, now_us);
            if let Some(retention) = self.snapshots.retained.get_mut(&peer) {
                retention.sent_bytes += length;
            }
            let duration_us = length * 1_000_000 / rate.max(1);
            if !is_seed {
                self.snapshots.sending_progress_us = now_us;
                self.snapshots.next_chunk_us = match &self.hosted {
                    Some(hosted) => hosted.shares().budgets().charge_chunk(now_us, duration_us),
                    None => now_us + duration_us,
                };
            }
            message = Some(SnapshotMessage::Chunk(SnapshotChunk {
                transfer: sender.transfer,
                term: sender.term,
                number: stream.number,
                meta: stream.meta.take(),
                is_last,
                resume,
                bytes,
            }));
        }
        let transfer = sender.transfer;
        if stream.chunk.is_none()
            && !stream.is_read
            && let Some(reader) = stream.reader.take()
        {
            self.snapshots.reading.insert((peer, transfer));
            let task = Task::Read { reader, bytes_max, outcome: None };
            self.effects.push(Effect::SnapshotWork(SnapshotWork { peer, transfer, task }));
        }
        if let Some(message) = message {
            self.send(peer, PeerMessage::Snapshot(message));
        }
    }

    pub(super) fn chunk_read(
        &mut self,
        peer: NodeId,
        transfer: u64,
        reader: Box<dyn SnapshotReader>,
        outcome: Option<Result<Chunk, SnapshotError>>,
    ) {
        self.snapshots.reading.remove(&(peer, transfer));
        let known = self.snapshots.sender.get_mut(&peer);
        let Some(sender) = known.filter(|sender| sender.transfer == transfer) else { return };
        let Some(stream) = &mut sender.stream else { return };
        match outcome.expect("returned work is done") {
            Ok(chunk) => {
                if let Some(meta) = &mut stream.meta {
                    meta.resumes = reader.resumes();
                }
                stream.is_read = chunk.is_last;
                stream.chunk = Some(chunk);
                stream.reader = Some(reader);
            }
            Err(error) => {
                tracing::warn!(peer = %peer, "cannot read the next chunk of the snapshot: {error}");
                // If this was the saved state, the next transfer saves a sound one first.
                let last = stream.last.index;
                self.snapshots.saver.file.take_if(|state| state.applied == last);
                self.sending_failed(peer);
            }
        }
    }

    fn sending_succeeded(&mut self, peer: NodeId, last: Index) {
        let Some(sender) = self.snapshots.sender.remove(&peer) else { return };
        if sender.by == RequestedBy::Split {
            return self.seed_delivered();
        }
        self.snapshots.failed_us.remove(&peer);
        self.snapshots.sent += 1;
        self.snapshots.send_succeeded(peer);
        // A view covers only committed entries.
        let last = sender.stream.map_or(last, |s| s.last.index).min(self.raft.commit_index());
        if let Some(retention) = self.snapshots.retained.get_mut(&peer) {
            retention.advance(last, self.now.monotonic_us);
        }
        if sender.by == RequestedBy::Raft {
            self.input(Input::SnapshotDelivered { peer, last });
        }
    }

    pub(super) fn sending_failed(&mut self, peer: NodeId) {
        let Some(sender) = self.snapshots.sender.remove(&peer) else { return };
        if sender.by == RequestedBy::Split {
            return self.seed_failed(&sender);
        }
        // A hosted peer often refuses an offer because it is receiving its seed, and then needs no
        // snapshot. Without a pause, the probe after its next heartbeat response finds that out.
        if sender.is_accepted || !self.is_hosted() {
            self.snapshots.failed_us.insert(peer, self.now.monotonic_us);
        }
        self.snapshots.send_failed(peer);
        if sender.by == RequestedBy::Raft {
            self.input(Input::SnapshotFailed(peer));
        }
    }
}
