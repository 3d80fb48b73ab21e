//! Drives a member: feeds it events, and passes its effects to clients or to an [`Io`]. The
//! networked and the in-process runtime share this code, and differ in their [`Io`].

mod clock;
pub(crate) mod local;
pub(crate) mod network;
pub(crate) mod pending_requests;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::thread::JoinHandle;

use jangada_net::PeerMessage;
use jangada_raft::{Index, NodeId, SoftState};

use crate::driver::pending_requests::PendingRequests;
use crate::driver::worker::Worker;
use crate::handle::{Handle, Inbox, Shared};
use crate::machine::saved::UnsavedState;
use crate::machine::{Placement, StateMachine};
use crate::member::metadata::Quarantine;
use crate::member::{
    Effect, Event, LogBatch, LogPurge, LogRead, Member, Now, Peers, RecoveryReport, RepairCommand,
    SnapshotWork, StopReason,
};

/// The log, the transport and the operator, as a runtime provides them. Each method carries out an
/// [`Effect`].
pub(crate) trait Io {
    /// Persists a batch. [`Event::LogWritten`] follows.
    fn write(&mut self, batch: LogBatch);
    /// Reads entries back. [`Event::LogRead`] follows.
    fn read(&mut self, read: LogRead);
    /// Purges the log. [`Event::LogPurged`] follows.
    fn purge(&mut self, purge: LogPurge);
    /// Carries out a repair command. [`Event::Repaired`] follows.
    fn repair(&mut self, command: RepairCommand);
    /// Works on a snapshot. [`Event::SnapshotWorked`] follows.
    fn work(&mut self, work: SnapshotWork);
    /// Serialises and saves a state. [`Event::StateSaved`] follows.
    fn save(&mut self, state: UnsavedState);
    /// Sends to a peer, with the next [`Io::flush`] at the latest. [`Event::ConnectionLost`]
    /// follows if that fails.
    fn send(&mut self, to: NodeId, message: PeerMessage);
    /// Passes buffered messages to the operating system.
    fn flush(&mut self);
    /// Reports a change of role, term or leader.
    fn changed(&mut self, soft_state: SoftState);
    /// Reports that a peer shows another incarnation ID than it first did.
    fn incarnation_mismatch(&mut self, peer: NodeId, met: u64, shown: u64);
    /// Sets the peers to connect to.
    fn peers(&mut self, peers: Peers);
    /// A write to the log has stalled, and the process must stop.
    fn abort(&mut self, stalled_us: u64);
    /// Handshakes show at least this boot count from now on.
    fn raise_boot_count(&mut self, boots: u32);
    /// Reports a step in this member's recovery.
    fn recovery(&mut self, report: RecoveryReport);
    /// Reports that this member's state differs from the majority's.
    fn quarantined(&mut self, quarantine: Quarantine);
    /// Reports that the members' states differ, and that no majority agrees on one.
    fn hashes_differ(&mut self, index: Index, hashes: BTreeMap<NodeId, u64>);
}

/// A member with its clients' requests and its worker.
pub(crate) struct Driver<M: StateMachine> {
    member: Member<M>,
    pending: PendingRequests<M>,
    worker: Option<Worker<M>>,
    /// The events for the next step.
    events: Vec<Event>,
    effects: Vec<Effect<M::Reply>>,
    stop_reason: Option<StopReason>,
}

/// Steps the member again when its state machine has finished a prefetch.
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

    /// Starts a worker unless the state machine runs inline. The worker's thread outlives the
    /// driver, and may hold the state machine until it ends.
    pub(crate) fn start_worker(&mut self) -> std::io::Result<Option<JoinHandle<()>>> {
        if self.member.machine().placement() == Placement::Inline {
            return Ok(None);
        }
        let (worker, thread) = Worker::start(self.pending.shared().clone())?;
        self.member.use_worker();
        self.worker = Some(worker);
        Ok(Some(thread))
    }

    /// Takes the clients' requests. If there are none, registers the waker.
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

    /// Whether a client waits for this member.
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

    /// Why the member has stopped by itself. Once this is set, the member must not be stepped.
    pub(crate) fn ended(&self) -> Option<StopReason> {
        self.stop_reason
    }

    /// Runs one iteration, and returns whether a client received a response. Messages and log
    /// writes leave before entries are applied, so that the disk and the followers work in
    /// parallel.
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

    /// Carries out the collected effects, and returns whether one of them responds to a client.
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
