//! **Unstable.** Drives a [`Member`]: feeds it events, and carries out its effects.
//!
//! The order of a member's effects matters for safety and for speed. If each runtime had its own
//! loop over them, the simulator would test an order that no server runs. So there is only
//! [`Driver::step`]. The networked runtime, the in-process runtime, the simulator and the tests all
//! call it, and differ in their [`Process`] and its [`Io`]. A runtime of your own does the same.
//!
//! A process with many groups has a [`Host`](crate::host::Host) above that. It owns the drivers of
//! all members, and shares one log, one set of connections and one pool of workers among them.

mod io;
pub(crate) mod job;
pub(crate) mod pending_requests;
pub(crate) mod restore;
pub(crate) mod serving;
mod worker;

// The typed layer imports this module, so `Replica` and the sessions are in `jangada::replica`.
pub use io::{Io, Process, Response};
pub use job::Job;

pub use crate::driver::pending_requests::PendingRequests;
pub use crate::handle::clock::Clock;
pub use crate::handle::member_list::KnownKeys;
pub use crate::log::requests::{HostedGroups, LogRequest, LogResponse, OpenedLog, Origin};
pub use crate::log::shared::SharedLog;
pub use crate::log::{Log, MemoryLog, last_time_ms};
pub use crate::machine::applied_state::{
    AppliedState, MetadataError, PeerIncarnations, REMOVED_MAX,
};
pub use crate::machine::group_history::{GroupHistory, LastSplit, PendingSplit};
pub use crate::machine::saved::SavedState;
pub use crate::machine::saved::jobs::{StateJob, StateJobResult, UnsavedState};
pub use crate::machine::saved::transfer::StateStage;
pub use crate::member::log::metadata::{MemberMetadata, ReplayMark, StateMark};
pub use crate::member::{
    AwaitedSplit, Budgets, GroupChange, GroupEvent, GroupId, HOST_ID_MAX, Hosting, Place,
    SPLIT_COMMAND_BYTES_MAX, generation_of, host_of, member_id,
};
pub use crate::member::{
    Bound, Effect, Event, LogBatch, LogPurge, LogRead, LogReader, LogWritten, MachineWork, Member,
    MemberStart, Now, Observer, Overshoot, PeerRejection, PeerSnapshots, Peers, PingResults,
    ReadBatch, RecoveryReport, RepairCommand, RepairResult, RequestId, SnapshotWork, ViewRequest,
};

use crate::handle::ReadError;
use crate::machine::StateMachine;

/// A member with the events that wait for its next step.
pub struct Driver<M: StateMachine> {
    member: Member<M>,
    /// The events for the next step, oldest first.
    events: Vec<Event>,
    /// A buffer for the effects of a step, kept to save allocations.
    effects: Vec<Effect<M::Reply>>,
}

impl<M: StateMachine> std::fmt::Debug for Driver<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver").field("events", &self.events).finish_non_exhaustive()
    }
}

impl<M: StateMachine> Driver<M> {
    /// A driver for `member`, with no events yet.
    #[must_use]
    pub fn new(member: Member<M>) -> Driver<M> {
        Driver { member, events: Vec::new(), effects: Vec::new() }
    }

    /// The member, for inspection.
    #[must_use]
    pub fn member(&self) -> &Member<M> {
        &self.member
    }

    /// The member, for calls between steps such as [`Member::lend_machine`].
    pub fn member_mut(&mut self) -> &mut Member<M> {
        &mut self.member
    }

    /// Adds an event for the next step.
    pub fn push(&mut self, event: Event) {
        self.events.push(event);
    }

    /// The events that wait for the next step, oldest first.
    #[must_use]
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Drops the events that wait for the next step.
    pub fn clear_events(&mut self) {
        self.events.clear();
    }

    /// Passes all waiting events to the member of `process`, and carries out its effects. Call it
    /// when events wait, and at [`Member::next_step_us`].
    ///
    /// Applying entries may take long. So a step has two halves, and messages and log writes leave
    /// after the first: the disk and the followers then work while the member applies.
    ///
    /// This takes the process that owns the driver instead of `self`, so that the process can look
    /// at its member, push events or crash while it carries out an effect.
    pub fn step(process: &mut impl Process<Machine = M>, now: Now) {
        let Some(driver) = process.driver() else { return };
        let mut effects = std::mem::take(&mut driver.effects);
        driver.member.take(now, &mut driver.events, &mut effects);
        carry_out(process, &mut effects);
        process.io().flush();

        let Some(driver) = process.driver() else { return };
        driver.member.apply_committed(&mut effects);
        carry_out(process, &mut effects);
        if let Some(driver) = process.driver() {
            driver.effects = effects;
        }
    }
}

/// Carries out the effects of one half of a step, in order, and leaves `effects` empty.
fn carry_out<M: StateMachine>(
    process: &mut impl Process<Machine = M>,
    effects: &mut Vec<Effect<M::Reply>>,
) {
    process.inspect_member();
    for effect in effects.drain(..) {
        if !process.admits(&effect) {
            return;
        }
        match effect {
            Effect::Write(batch) => process.io().write(batch),
            Effect::Read(read) => process.io().read(read),
            Effect::Purge(purge) => process.io().purge(purge),
            Effect::Repair(command) => process.io().repair(command),
            Effect::SnapshotWork(work) => process.io().work(work),
            Effect::StateJob(job) => process.io().state_job(job),
            Effect::Send { to, message } => process.io().send(to, message),
            Effect::Peers(peers) => process.io().peers(peers),
            Effect::RaiseBootCount(boots) => process.io().raise_boot_count(boots),
            Effect::Abort { stalled_us } => process.io().abort(stalled_us),

            Effect::SoftStateChanged(soft_state) => process.io().changed(soft_state),
            Effect::IncarnationMismatch { peer, expected, actual } => {
                process.io().incarnation_mismatch(peer, expected, actual);
            }
            Effect::Suspicion { peer, is_silent } => process.io().suspicion(peer, is_silent),
            Effect::Recovery(report) => process.io().recovery(report),
            Effect::Quarantined(quarantine) => process.io().quarantined(quarantine),
            Effect::HashesDiffer { index, hashes } => process.io().hashes_differ(index, hashes),

            Effect::Reply { sequence, reply } => {
                process.respond(Response::Proposal { sequence, outcome: Ok(reply) });
            }
            Effect::Reject { sequence, reason } => {
                process.respond(Response::Proposal { sequence, outcome: Err(reason) });
            }
            Effect::InDoubt { sequence_max } => process.respond(Response::InDoubt { sequence_max }),
            Effect::ReadReady(batch) => process.respond(Response::Read { batch, outcome: Ok(()) }),
            Effect::ReadExpired(batch) => {
                process.respond(Response::Read { batch, outcome: Err(ReadError::NoLeader) });
            }
            Effect::ReadRejected(batch) => {
                process.respond(Response::Read { batch, outcome: Err(ReadError::Quarantined) });
            }
            Effect::ChangeAnswered { request_id, outcome } => {
                process.respond(Response::Change { request_id, outcome });
            }
            Effect::TransferAnswered { request_id, outcome } => {
                process.respond(Response::Transfer { request_id, outcome });
            }
            Effect::LeaderCalled(call) => process.respond(Response::LeaderCalled(call)),
            Effect::LeaderResponded { request_id, outcome } => {
                process.respond(Response::LeaderResponded { request_id, outcome });
            }
            Effect::LeftLeadership => process.respond(Response::LeftLeadership),
            Effect::Stop(reason) => process.respond(Response::Stopped(reason)),
        }
    }
}
