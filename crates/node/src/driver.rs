//! Drives a member for any runtime, which provides the [`Io`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::thread::JoinHandle;

use jangada_net::PeerMessage;
use jangada_raft::{Index, NodeId, SoftState};

use crate::handle::{Handle, Inbox, Shared};
use crate::machine::{Placement, StateMachine};
use crate::member::{
    Effect, Event, LogBatch, LogPurge, LogRead, Member, Now, Peers, RecoveryReport, RepairCommand,
    SnapshotWork, StopReason,
};
use crate::metadata::Quarantine;
use crate::pending_requests::PendingRequests;
use crate::saved::UnsavedState;
use crate::worker::Worker;

pub(crate) trait Io {
    /// [`Event::LogWritten`] follows.
    fn write(&mut self, batch: LogBatch);
    /// [`Event::LogRead`] follows.
    fn read(&mut self, read: LogRead);
    /// [`Event::LogPurged`] follows.
    fn purge(&mut self, purge: LogPurge);
    /// [`Event::Repaired`] follows.
    fn repair(&mut self, command: RepairCommand);
    /// [`Event::SnapshotWorked`] follows.
    fn work(&mut self, work: SnapshotWork);
    /// [`Event::StateSaved`] follows.
    fn save(&mut self, state: UnsavedState);
    /// Sends by the next [`Io::flush`]. [`Event::ConnectionLost`] follows a failure.
    fn send(&mut self, to: NodeId, message: PeerMessage);
    fn flush(&mut self);
    fn changed(&mut self, soft_state: SoftState);
    fn incarnation_mismatch(&mut self, peer: NodeId, met: u64, shown: u64);
    fn peers(&mut self, peers: Peers);
    /// A write to the log has stalled, and the process must stop.
    fn abort(&mut self, stalled_us: u64);
    /// Handshakes show at least this boot count from now on.
    fn raise_boot_count(&mut self, boots: u32);
    fn recovery(&mut self, report: RecoveryReport);
    fn quarantined(&mut self, quarantine: Quarantine);
    fn hashes_differ(&mut self, index: Index, hashes: BTreeMap<NodeId, u64>);
}

pub(crate) struct Driver<M: StateMachine> {
    member: Member<M>,
    pending: PendingRequests<M>,
    worker: Option<Worker<M>>,
    events: Vec<Event>,
    effects: Vec<Effect<M::Reply>>,
    stop_reason: Option<StopReason>,
}

struct PrefetchWaker<M: StateMachine>(Arc<Shared<M>>);

impl<M: StateMachine> Wake for PrefetchWaker<M> {
    fn wake(self: Arc<Self>) {
        self.0.push_unless_stopped(Event::Prefetched);
    }
}

impl<M: StateMachine> Driver<M> {
    pub(crate) fn new(boot_id: u64, group: u64, mut member: Member<M>) -> (Driver<M>, Handle<M>) {
        let (pending, handle) = PendingRequests::new(boot_id, group, member.status());
        handle.shared().confirm_startup();
        member.set_waker(Arc::new(PrefetchWaker(handle.shared().clone())).into());
        let (events, effects) = (Vec::new(), Vec::new());
        (Driver { member, pending, worker: None, events, effects, stop_reason: None }, handle)
    }

    /// The worker's thread outlives the driver, and may hold the state machine until it ends.
    pub(crate) fn start_worker(&mut self) -> std::io::Result<Option<JoinHandle<()>>> {
        if self.member.machine().placement() == Placement::Inline {
            return Ok(None);
        }
        let (worker, thread) = Worker::start(self.pending.shared().clone())?;
        self.member.use_worker();
        self.worker = Some(worker);
        Ok(Some(thread))
    }

    pub(crate) fn collect(&mut self, waker: &Waker) -> Inbox {
        self.pending.collect(&mut self.events, waker)
    }

    pub(crate) fn push(&mut self, event: Event) {
        self.events.push(event);
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub(crate) fn events(&self) -> usize {
        self.events.len()
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.pending.is_awaited()
    }

    pub(crate) fn member(&self) -> &Member<M> {
        &self.member
    }

    /// Fails all requests. Returns the member if it [needs a flush](Member::needs_flush).
    pub(crate) fn close(self) -> Option<Member<M>> {
        (self.stop_reason.is_none() && self.member.needs_flush()).then_some(self.member)
    }

    /// Once this is set, the member must not be stepped.
    pub(crate) fn ended(&self) -> Option<StopReason> {
        self.stop_reason
    }

    /// Returns whether a client received a response.
    pub(crate) fn step(&mut self, now: Now, io: &mut impl Io) -> bool {
        if let Some(worker) = &mut self.worker {
            worker.collect(&mut self.member);
        }
        self.member.take(now, &mut self.events, &mut self.effects);
        let mut answered = self.carry_out(io);
        io.flush();
        self.member.apply_committed(&mut self.effects);
        answered |= self.carry_out(io);
        let status = self.member.status();
        match &mut self.worker {
            None => self.pending.answer(self.member.machine(), status),
            Some(worker) => {
                self.pending.answer_later(status, &mut worker.queries);
                worker.dispatch(&mut self.member);
            }
        }
        answered
    }

    fn carry_out(&mut self, io: &mut impl Io) -> bool {
        let mut answered = false;
        for effect in self.effects.drain(..) {
            match effect {
                Effect::Write(batch) => io.write(batch),
                Effect::Read(read) => io.read(read),
                Effect::Purge(purge) => io.purge(purge),
                Effect::Repair(command) => io.repair(command),
                Effect::SnapshotWork(work) => io.work(work),
                Effect::SaveState(state) => io.save(state),
                Effect::Send { to, message } => io.send(to, message),
                Effect::SoftStateChanged(soft_state) => io.changed(soft_state),
                Effect::IncarnationMismatch { peer, met, shown } => {
                    io.incarnation_mismatch(peer, met, shown)
                }
                Effect::Peers(peers) => io.peers(peers),
                Effect::Abort { stalled_us } => io.abort(stalled_us),
                Effect::RaiseBootCount(boots) => io.raise_boot_count(boots),
                Effect::Recovery(report) => io.recovery(report),
                Effect::Quarantined(quarantine) => io.quarantined(quarantine),
                Effect::HashesDiffer { index, hashes } => io.hashes_differ(index, hashes),
                Effect::Stop(stop_reason) => {
                    self.stop_reason = Some(stop_reason);
                    self.pending.keep(Effect::Stop(stop_reason));
                }
                answer @ (Effect::Reply { .. }
                | Effect::Reject { .. }
                | Effect::InDoubt { .. }
                | Effect::ReadReady(_)
                | Effect::ReadExpired(_)
                | Effect::ReadRejected(_)
                | Effect::ChangeAnswered { .. }
                | Effect::TransferAnswered { .. }
                | Effect::LeaderCalled(_)
                | Effect::LeaderResponded { .. }
                | Effect::LeftLeadership) => {
                    answered = true;
                    let left = self.pending.keep(answer);
                    assert!(left.is_none(), "`PendingRequests` keeps every response to a client");
                }
            }
        }
        answered
    }
}
