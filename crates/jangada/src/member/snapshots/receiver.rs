//! The receiver's side of a snapshot transfer.
//!
//! ```text
//!   chunks -> staged -> complete -> the sender's term is durable here
//!          -> the state machine persists the snapshot -> SnapshotInstalled -> the log is reset
//! ```
//!
//! Once the state machine begins to persist the snapshot, the transfer cannot be given up. For a
//! state machine that persists nothing, that step has three parts: the staged file is verified, the
//! state machine loads it, and the file is renamed.
//!
//! Invariants:
//! 1. The consensus module learns of a snapshot only once the state machine has persisted it.
//! 2. Nothing is applied between the command to finish and its completion.
//! 3. At most [`QUEUED_CHUNKS_MAX`] chunks wait to be staged.

use std::collections::VecDeque;

use bytes::Bytes;
use jangada_net::{PeerMessage, SnapshotChunk, SnapshotMessage, SnapshotMeta, SnapshotRefusal};
use jangada_raft::{Index, Input, LogId, NodeId, RoleKind, Term, Timer};

use super::work::{SnapshotWork, StageCommand, Task};
use super::{
    BACKOFF_MAX_US, BACKOFF_MIN_US, KEEPALIVE_INTERVAL_US, QUEUED_CHUNKS_MAX, RETRY_US,
    SEED_TIMEOUT_US, STAGE_KEPT_US, TRANSFER_TIMEOUT_US,
};
use crate::machine::StateMachine;
use crate::machine::applied_state::AppliedState;
use crate::machine::saved::jobs::StateJob;
use crate::machine::saved::transfer::StateStage;
use crate::machine::snapshot::{SnapshotError, SnapshotStage, SnapshotSupport};
use crate::machine::versions::supports;
use crate::member::hosted::budgets::Resource;
use crate::member::{Effect, Member};

/// Where received chunks are collected.
pub(super) enum Stage {
    /// In the state machine's own stage.
    Streamed(Box<dyn SnapshotStage>),
    /// In a file of the member, for a state machine that persists nothing.
    Whole(Box<StateStage>),
}

impl Stage {
    pub(super) fn inner(&mut self) -> &mut dyn SnapshotStage {
        match self {
            Stage::Streamed(stage) => &mut **stage,
            Stage::Whole(stage) => &mut **stage,
        }
    }
}

/// An incoming transfer.
pub(super) struct SnapshotReceiver {
    from: NodeId,
    transfer: u64,
    /// The term in which the sender leads.
    term: Term,
    /// Set once the first chunk has arrived.
    head: Option<Head>,
    /// `None` while work on it is in progress.
    stage: Option<Stage>,
    /// The chunks that wait to be staged.
    queue: VecDeque<SnapshotChunk>,
    /// The last chunk that has arrived, and the last chunk that is staged.
    arrived: u64,
    staged: u64,
    /// The resume token of the last staged chunk.
    resume: Option<Bytes>,
    phase: Phase,
    /// When the leader's last message arrived, and when this member last sent it a sign of life.
    heard_us: u64,
    keepalive_us: u64,
    /// How long the sender may be silent.
    timeout_us: u64,
}

impl SnapshotReceiver {
    pub(super) fn sender(&self) -> NodeId {
        self.from
    }
}

/// The description of the snapshot in its first chunk.
struct Head {
    last: LogId,
    applied_state: AppliedState,
    record_bytes: Bytes,
}

/// How far an incoming transfer has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Staging,
    /// All chunks are staged.
    Complete,
    /// The state machine is making the staged chunks its state (invariant 2).
    Finishing,
}

/// The last response to a sender. The sender waits for it, so it is repeated if the connection
/// breaks.
pub(super) struct LastResponse {
    to: NodeId,
    response: SnapshotMessage,
    /// When the sender no longer waits.
    until_us: u64,
    /// When the response is repeated, if it may be lost.
    repeat_us: Option<u64>,
}

/// What is left of a broken transfer, so that the next one can resume.
pub(super) struct Kept {
    stage: Stage,
    resume: Bytes,
    until_us: u64,
}

impl super::SnapshotTransfers {
    /// Backs off after the state machine has rejected a snapshot. Returns for how many microseconds
    /// no other is accepted.
    fn back_off(&mut self, now_us: u64) -> u64 {
        let backoff_us = match self.rejected_in_a_row {
            0 => 0,
            before => BACKOFF_MIN_US.saturating_mul(1 << (before - 1).min(32)).min(BACKOFF_MAX_US),
        };
        self.rejected_in_a_row = self.rejected_in_a_row.saturating_add(1);
        self.backoff_until_us = now_us + backoff_us;
        self.ask_us = self.ask_us.max(self.backoff_until_us);
        backoff_us
    }

    pub(super) fn receiving_next_us(&self) -> Option<u64> {
        let responds_us = self.responded.as_ref().and_then(|responded| responded.repeat_us);
        self.transfer_next_us().into_iter().chain(responds_us).min()
    }

    fn transfer_next_us(&self) -> Option<u64> {
        let Some(receiver) = &self.receiver else {
            return self.kept.as_ref().map(|kept| kept.until_us);
        };
        let works = receiver.stage.is_none() && receiver.head.is_some();
        if works || receiver.phase == Phase::Complete {
            return Some(receiver.keepalive_us + KEEPALIVE_INTERVAL_US);
        }
        Some(receiver.heard_us + receiver.timeout_us)
    }
}

impl<M: StateMachine> Member<M> {
    /// Whether nothing may be applied: a snapshot is replacing the state or must replace it first,
    /// or the log is being repaired.
    pub(in crate::member) fn is_paused(&self) -> bool {
        self.is_installing() || self.snapshots.needed.is_some() || self.is_repairing()
    }

    /// Whether a snapshot is replacing the state, which then does not match the applied index.
    pub(in crate::member) fn is_installing(&self) -> bool {
        self.snapshots.receiver.as_ref().is_some_and(|receiver| receiver.phase == Phase::Finishing)
    }

    pub(in crate::member) fn needs_snapshot(&self) -> bool {
        self.snapshots.needed.is_some()
    }

    /// Records that a snapshot that covers at least this entry must replace the state.
    pub(in crate::member) fn want_snapshot(&mut self, at_least: Index) {
        let needed = self.snapshots.needed.get_or_insert(at_least);
        *needed = at_least.max(*needed);
    }

    pub(super) fn sender_message_arrived(&mut self, from: NodeId, message: SnapshotMessage) {
        match message {
            SnapshotMessage::Offer { transfer, term } => self.offered(from, transfer, term),
            SnapshotMessage::Chunk(chunk) => self.chunk_arrived(from, chunk),
            _ => {}
        }
    }

    fn respond(&mut self, to: NodeId, response: SnapshotMessage) {
        let until_us = self.now.monotonic_us + TRANSFER_TIMEOUT_US;
        self.snapshots.responded =
            Some(LastResponse { to, response: response.clone(), until_us, repeat_us: None });
        self.send(to, PeerMessage::Snapshot(response));
    }

    pub(super) fn response_lost(&mut self, peer: NodeId) {
        if let Some(responded) = &mut self.snapshots.responded
            && responded.to == peer
        {
            responded.repeat_us.get_or_insert(self.now.monotonic_us + RETRY_US);
        }
    }

    fn respond_again(&mut self) {
        let now_us = self.now.monotonic_us;
        self.snapshots.responded.take_if(|responded| responded.until_us <= now_us);
        if let Some(responded) = &mut self.snapshots.responded
            && responded.repeat_us.take_if(|at_us| *at_us <= now_us).is_some()
        {
            let (to, response) = (responded.to, responded.response.clone());
            self.send(to, PeerMessage::Snapshot(response));
        }
    }

    fn refuse_transfer(&mut self, to: NodeId, transfer: u64, reason: SnapshotRefusal) {
        self.respond(to, SnapshotMessage::Refused { transfer, reason });
    }

    /// Accepts or refuses an offered transfer. A repeated offer is the sender's keepalive.
    fn offered(&mut self, from: NodeId, transfer: u64, term: Term) {
        let is_same =
            |t: &&mut SnapshotReceiver| (t.from, t.transfer, t.term) == (from, transfer, term);
        if let Some(receiver) = self.snapshots.receiver.as_mut().filter(is_same) {
            let now_us = self.now.monotonic_us;
            (receiver.heard_us, receiver.keepalive_us) = (now_us, now_us);
            let number = receiver.staged;
            return self.respond(from, SnapshotMessage::Staged { transfer, number });
        }
        if self.applier.offers() == SnapshotSupport::None {
            return self.refuse_transfer(from, transfer, SnapshotRefusal::Invalid);
        }
        let is_seed = from == self.id;
        if is_seed && self.applier.applied() > Index(0) {
            // Every state of a new group is at least as new as its seed.
            let last = self.applier.applied();
            return self.respond(from, SnapshotMessage::Installed { transfer, last });
        }
        // The seed and the leader's snapshot are equally good, and could displace each other for
        // ever.
        if self.snapshots.receiver.as_ref().is_some_and(|t| (t.from == self.id) != is_seed) {
            return self.refuse_transfer(from, transfer, SnapshotRefusal::Busy);
        }
        let of_a_later_term = self.snapshots.receiver.as_ref().is_some_and(|t| term < t.term);
        // A seed precedes all terms of its group, so it is never too old.
        let is_of_wrong_term =
            if is_seed { self.raft.term() < term } else { term < self.raft.term() };
        if is_of_wrong_term || of_a_later_term || self.raft.role() == RoleKind::Leader {
            return self.refuse_transfer(from, transfer, SnapshotRefusal::Stale);
        }
        if self.is_repairing() {
            // The consensus module receives nothing now, so it could not learn of the snapshot.
            return self.refuse_transfer(from, transfer, SnapshotRefusal::Busy);
        }
        self.give_up_receiving();
        if self.snapshots.receiver.is_some()
            || self.snapshots.returning.is_some()
            || self.is_saving()
        {
            // The work in progress cannot be stopped, or not at once.
            return self.refuse_transfer(from, transfer, SnapshotRefusal::Busy);
        }
        let now_us = self.now.monotonic_us;
        let backs_off = now_us < self.snapshots.backoff_until_us;
        if backs_off || !is_seed && !self.take_slot(Resource::Receiving) {
            return self.refuse_transfer(from, transfer, SnapshotRefusal::Busy);
        }
        self.snapshots.receiving_progress_us = now_us;
        let resume = self.snapshots.kept.as_ref().map(|kept| kept.resume.clone());
        self.snapshots.receiver = Some(SnapshotReceiver {
            from,
            transfer,
            term,
            head: None,
            stage: None,
            queue: VecDeque::new(),
            arrived: 0,
            staged: 0,
            resume: None,
            phase: Phase::Staging,
            heard_us: now_us,
            keepalive_us: now_us,
            timeout_us: if is_seed { SEED_TIMEOUT_US } else { TRANSFER_TIMEOUT_US },
        });
        self.respond(from, SnapshotMessage::Accept { transfer, resume });
    }

    /// Abandons the incoming transfer unless it is finishing. Keeps the staged chunks for resuming.
    fn give_up_receiving(&mut self) {
        let Some(receiver) = self.snapshots.receiver.take_if(|t| t.phase != Phase::Finishing)
        else {
            return;
        };
        let SnapshotReceiver { from, transfer, head, stage, resume, .. } = receiver;
        self.snapshots.receive_failed(from);
        match (stage, resume) {
            (Some(stage), Some(resume)) => {
                let until_us = self.now.monotonic_us + STAGE_KEPT_US;
                self.snapshots.kept = Some(Kept { stage, resume, until_us });
            }
            // The stage comes back when its work is complete.
            (None, _) if head.is_some() => self.snapshots.returning = Some((from, transfer)),
            _ => {}
        }
    }

    fn drop_receiver(&mut self) {
        self.give_up_receiving();
        self.snapshots.kept = None;
    }

    fn refuse_snapshot(&mut self, reason: SnapshotRefusal) {
        if let Some(SnapshotReceiver { from, transfer, .. }) = &self.snapshots.receiver {
            let (from, transfer) = (*from, *transfer);
            self.refuse_transfer(from, transfer, reason);
        }
        self.drop_receiver();
    }

    /// Queues the next chunk, and ignores a repeated one. A gap ends the transfer, but what is
    /// staged stays for the next one. So a transport that loses or reorders chunks makes progress.
    fn chunk_arrived(&mut self, from: NodeId, chunk: SnapshotChunk) {
        let now_us = self.now.monotonic_us;
        let known = self.snapshots.receiver.as_mut();
        let fits = |t: &&mut SnapshotReceiver| t.from == from && t.transfer == chunk.transfer;
        let Some(receiver) = known.filter(fits) else {
            return self.refuse_transfer(from, chunk.transfer, SnapshotRefusal::Stale);
        };
        if receiver.phase != Phase::Staging || chunk.term != receiver.term {
            return;
        }
        receiver.heard_us = now_us;
        if chunk.number <= receiver.arrived {
            return;
        }
        if chunk.number > receiver.arrived + 1 {
            self.give_up_receiving();
            return self.refuse_transfer(from, chunk.transfer, SnapshotRefusal::Stale);
        }
        let has_head = chunk.meta.is_some() == (chunk.number == 1);
        if !has_head || receiver.queue.len() >= QUEUED_CHUNKS_MAX {
            return self.refuse_snapshot(SnapshotRefusal::Invalid);
        }
        receiver.arrived = chunk.number;
        let meta = chunk.meta.clone();
        receiver.queue.push_back(chunk);
        if let Some(meta) = meta {
            self.begin_receiving(meta);
        }
        self.stage_next();
    }

    /// Checks the description in the first chunk, and opens a stage or continues the kept one.
    fn begin_receiving(
        &mut self,
        SnapshotMeta { last, record: record_bytes, resumes }: SnapshotMeta,
    ) {
        let applied_state = match AppliedState::decode(&record_bytes) {
            // This program may not understand the state of a later cluster version.
            Ok(applied_state)
                if applied_state.applied == last
                    && supports(self.levels.own, applied_state.version) =>
            {
                applied_state
            }
            _ => return self.refuse_snapshot(SnapshotRefusal::Invalid),
        };
        // The seed of the old group's previous split may still be on its way.
        let is_seed = self.snapshots.receiver.as_ref().is_some_and(|t| t.from == self.id);
        let new_group = applied_state.pending_split().map(|split| split.new_group);
        if is_seed && new_group != Some(self.group) {
            return self.refuse_snapshot(SnapshotRefusal::Stale);
        }
        if !self.is_snapshot_needed(last) {
            return self.skip_redundant_snapshot(last.index);
        }
        let kept = self.snapshots.kept.take().filter(|_| resumes);
        if resumes && kept.is_none() {
            // The chunks that it continues are gone.
            return self.refuse_snapshot(SnapshotRefusal::Stale);
        }
        let receiver = self.snapshots.receiver.as_mut().expect("a chunk belongs to a transfer");
        (receiver.stage, receiver.resume) = kept.map(|kept| (kept.stage, kept.resume)).unzip();
        receiver.head = Some(Head { last, applied_state, record_bytes });
        let (from, transfer, has_stage) =
            (receiver.from, receiver.transfer, receiver.stage.is_some());
        self.snapshots.receive_begins(from);
        if has_stage {
            return;
        }
        if self.applier.offers() == SnapshotSupport::Whole {
            self.snapshots.saver.has_stage = true;
            return self.effects.push(Effect::StateJob(StateJob::Stage));
        }
        let opened = move |member: &mut Self, stage| member.stage_opened(from, transfer, stage);
        self.with_machine("stage", |applier| applier.stage().map(Stage::Streamed), opened);
    }

    /// Continues the transfer for which the runtime has created a file. No other transfer is
    /// accepted meanwhile, even if that one is given up.
    pub(super) fn file_stage_opened(&mut self, stage: Result<Stage, SnapshotError>) {
        let receiving =
            self.snapshots.receiver.as_ref().map(|receiver| (receiver.from, receiver.transfer));
        let (from, transfer) =
            self.snapshots.returning.or(receiving).expect("a stage is opened for a transfer");
        self.stage_opened(from, transfer, stage);
    }

    fn stage_opened(&mut self, from: NodeId, transfer: u64, stage: Result<Stage, SnapshotError>) {
        if let Err(SnapshotError::Broken(description)) = &stage {
            panic!("{description}");
        }
        if self.snapshots.returning.take_if(|returning| *returning == (from, transfer)).is_some() {
            return;
        }
        let receiver = self.snapshots.receiver.as_mut().expect("a stage is opened for a transfer");
        match stage {
            Ok(stage) => {
                receiver.stage = Some(stage);
                self.stage_next();
            }
            Err(error) => {
                tracing::warn!("cannot stage a snapshot: {error}");
                receiver.head = None; // no work in progress returns the stage
                self.refuse_snapshot(SnapshotRefusal::Busy);
            }
        }
    }

    /// Whether this member needs a snapshot that ends at `last`.
    fn is_snapshot_needed(&self, last: LogId) -> bool {
        match self.snapshots.needed {
            Some(needed) => needed <= last.index && self.applier.applied() <= last.index,
            None => self.raft.commit_index() < last.index,
        }
    }

    /// Ends a transfer that is no longer needed, and reports success so that the sender stops.
    fn skip_redundant_snapshot(&mut self, last: Index) {
        if let Some(SnapshotReceiver { from, transfer, .. }) = &self.snapshots.receiver {
            let (from, transfer) = (*from, *transfer);
            self.snapshots.receive_skipped(from);
            self.respond(from, SnapshotMessage::Installed { transfer, last });
        }
        self.drop_receiver();
    }

    /// Stages the next queued chunk, unless work on the stage is in progress.
    fn stage_next(&mut self) {
        let Some(receiver) = &mut self.snapshots.receiver else { return };
        if receiver.phase != Phase::Staging || receiver.head.is_none() {
            return;
        }
        let Some(mut stage) = receiver.stage.take() else { return };
        let Some(chunk) = receiver.queue.pop_front() else {
            receiver.stage = Some(stage);
            return;
        };
        let SnapshotChunk { number, resume, is_last, bytes, .. } = chunk;
        let command = StageCommand::Push { number, resume, is_last };
        let (peer, transfer) = (receiver.from, receiver.transfer);
        stage.inner().push(bytes);
        let task = Task::Stage { stage, command, outcome: None };
        self.effects.push(Effect::SnapshotWork(SnapshotWork { peer, transfer, task }));
    }

    /// Continues the transfer after its stage has carried out a command.
    pub(super) fn staged(
        &mut self,
        from: NodeId,
        transfer: u64,
        stage: Stage,
        command: StageCommand,
        outcome: Result<(), SnapshotError>,
    ) {
        let returns = self.snapshots.returning.take_if(|returning| *returning == (from, transfer));
        if returns.is_some() {
            if let (Ok(()), StageCommand::Push { resume, .. }) = (outcome, command) {
                let until_us = self.now.monotonic_us + STAGE_KEPT_US;
                self.snapshots.kept = Some(Kept { stage, resume, until_us });
            }
            return;
        }
        let receiver =
            self.snapshots.receiver.as_mut().expect("work on a stage belongs to a transfer");
        assert!((receiver.from, receiver.transfer) == (from, transfer), "one stage at a time");
        match (outcome, command) {
            (Ok(()), StageCommand::Push { number, resume, is_last }) => {
                receiver.stage = Some(stage);
                receiver.staged = number;
                receiver.resume = Some(resume);
                receiver.keepalive_us = self.now.monotonic_us;
                if is_last {
                    receiver.phase = Phase::Complete;
                }
                self.snapshots.receiving_progress_us = self.now.monotonic_us;
                self.respond(from, SnapshotMessage::Staged { transfer, number });
                self.stage_next();
            }
            (Ok(()), StageCommand::Finish) => match stage {
                Stage::Streamed(_) => self.finished(),
                Stage::Whole(stage) => self.load_received(stage.into_state()),
            },
            (Err(error), _) => self.not_installed(&error),
        }
    }

    /// Discards all staged chunks. The old state remains, and applying continues.
    pub(super) fn not_installed(&mut self, error: &SnapshotError) {
        let receiver =
            self.snapshots.receiver.as_mut().expect("work on a stage belongs to a transfer");
        receiver.phase = Phase::Staging;
        receiver.head = None;
        let from = receiver.from;
        let SnapshotError::Invalid(_) = error else {
            tracing::warn!(from = %from, "cannot install the snapshot: {error}");
            return self.refuse_snapshot(SnapshotRefusal::Busy);
        };
        let backoff_us = self.snapshots.back_off(self.now.monotonic_us);
        tracing::warn!(
            from = %from,
            "the state machine rejected the snapshot; another transfer begins with the first chunk \
             in {} s at the earliest: {error}",
            backoff_us / 1_000_000
        );
        self.refuse_snapshot(SnapshotRefusal::Invalid);
    }

    /// Installs a complete snapshot, sends keepalives, and gives up on a silent sender.
    pub(super) fn tick_receiving(&mut self) {
        self.finish_receiving();
        let now_us = self.now.monotonic_us;
        self.snapshots.kept.take_if(|kept| kept.until_us <= now_us);
        self.ask_for_snapshot();
        self.respond_again();
        let Some(receiver) = &mut self.snapshots.receiver else { return };
        let works = receiver.stage.is_none() && receiver.head.is_some();
        let waits = receiver.phase == Phase::Complete;
        if (works || waits) && receiver.keepalive_us + KEEPALIVE_INTERVAL_US <= now_us {
            receiver.keepalive_us = now_us;
            let (from, transfer, number) = (receiver.from, receiver.transfer, receiver.staged);
            return self.respond(from, SnapshotMessage::Staged { transfer, number });
        }
        if !works && !waits && receiver.heard_us + receiver.timeout_us <= now_us {
            self.give_up_receiving();
        }
    }

    /// When the needed snapshot is requested next. Without a leader there is nobody to ask, and the
    /// step in which the member learns of one asks at once.
    pub(in crate::member) fn snapshot_request_us(&self) -> Option<u64> {
        let asks = self.needs_snapshot()
            && self.snapshots.receiver.is_none()
            && self.leader().is_some_and(|leader| leader != self.id);
        asks.then(|| self.snapshots.ask_us.max(self.now.monotonic_us))
    }

    fn ask_for_snapshot(&mut self) {
        let now_us = self.now.monotonic_us;
        let Some(needed) = self.snapshots.needed else { return };
        // The worker may have completed a batch since the need arose. The leader would then keep
        // offering a saved state that this member skips, because it is older than its own.
        let at_least = needed.max(self.applier.applied());
        let Some(leader) = self.leader().filter(|leader| *leader != self.id) else { return };
        if self.snapshots.receiver.is_none() && self.snapshots.ask_us <= now_us {
            self.send(leader, PeerMessage::Snapshot(SnapshotMessage::Wanted { at_least }));
            self.snapshots.ask_us = now_us + RETRY_US;
        }
    }

    /// Begins to install a completely staged snapshot. The sender's term must be durable here
    /// first: see "The term comes first" in the consensus module.
    fn finish_receiving(&mut self) {
        let Some(receiver) = &self.snapshots.receiver else { return };
        let Some(head) = &receiver.head else { return };
        let (last, term, phase) = (head.last, receiver.term, receiver.phase);
        if phase != Phase::Finishing && !self.is_snapshot_needed(last) {
            return self.skip_redundant_snapshot(last.index);
        }
        let term_is_durable = term <= self.raft.term() && self.raft.is_hard_state_durable();
        let is_applying = self.applying.is_reading || self.applier.is_busy();
        if phase != Phase::Complete || !term_is_durable || is_applying {
            return;
        }
        let receiver = self.snapshots.receiver.as_mut().expect("a transfer is in progress");
        let head = receiver.head.as_ref().expect("a complete transfer has a head");
        let record_bytes = head.record_bytes.clone();
        let (peer, transfer) = (receiver.from, receiver.transfer);
        receiver.phase = Phase::Finishing;
        let mut stage = receiver.stage.take().expect("a complete transfer holds its stage");
        stage.inner().finish(last.index, record_bytes);
        let task = Task::Stage { stage, command: StageCommand::Finish, outcome: None };
        self.effects.push(Effect::SnapshotWork(SnapshotWork { peer, transfer, task }));
    }

    /// Completes an installation that is durable: updates the applied state, and then the consensus
    /// module (invariant 1).
    pub(super) fn finished(&mut self) {
        let head = self.snapshots.receiver.as_ref().and_then(|receiver| receiver.head.as_ref());
        let state = head.expect("a finished transfer has a head").applied_state.clone();
        self.with_machine(
            "installed",
            |applier| applier.installed(state),
            |member, ()| member.installed(),
        );
    }

    /// Tells the consensus module and the sender that the snapshot is installed.
    fn installed(&mut self) {
        let receiver =
            self.snapshots.receiver.take().expect("an installed snapshot has a transfer");
        let SnapshotReceiver { from, transfer, head, .. } = receiver;
        let Head { last, applied_state, .. } = head.expect("a finished transfer has a head");
        let configuration = applied_state.membership.configuration().clone();
        self.time.observe(applied_state.time_ms, self.now);
        self.snapshots.saver.saved = self.snapshots.saver.saved.max(last.index);
        self.members.index = last.index;
        self.snapshots.installed += 1;
        self.snapshots.receive_succeeded(from);
        self.snapshots.kept = None;
        self.snapshots.rejected_in_a_row = 0;
        if self.snapshots.needed.take().is_some() {
            // Without its state, the member was not allowed to campaign.
            self.timers.restart(Timer::Election, self.now);
        }
        self.replaced_by_snapshot();
        self.proposals.unresolved.give_up();
        self.mark_all_in_doubt();
        self.input(Input::SnapshotInstalled { last, configuration });
        self.members_changed();
        let installed = SnapshotMessage::Installed { transfer, last: last.index };
        self.respond(from, installed);
    }

    /// Reports all commands in flight as in doubt. The snapshot may cover some, and their replies
    /// will then never be known here.
    fn mark_all_in_doubt(&mut self) {
        if self.proposals.sequence_last > 0 {
            self.effects.push(Effect::InDoubt { sequence_max: self.proposals.sequence_last });
        }
    }
}
