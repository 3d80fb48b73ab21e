//! What a runtime provides to a [`Driver`].

use std::collections::BTreeMap;

use bytes::Bytes;
use jangada_net::PeerMessage;
use jangada_raft::{Configuration, Index, NodeId, SoftState};

use super::Driver;
use crate::handle::ReadError;
use crate::machine::StateMachine;
use crate::machine::saved::jobs::StateJob;
use crate::member::log::metadata::Quarantine;
use crate::member::{
    ChangeError, Effect, LeaderCall, LeaderCallError, LogBatch, LogPurge, LogRead, Peers,
    ProposeError, ReadBatch, RecoveryReport, RepairCommand, RequestId, SnapshotWork, StopReason,
    TransferError,
};

/// The process in which a member runs, real or simulated: its driver, its I/O and its clients.
pub trait Process {
    /// The member's state machine.
    type Machine: StateMachine;

    /// The member's driver, or `None` once a simulated process has ended.
    fn driver(&mut self) -> Option<&mut Driver<Self::Machine>>;

    /// The log, the transport and the operator.
    fn io(&mut self) -> &mut impl Io;

    /// Takes a response for the clients. A runtime can pass it to
    /// [`PendingRequests::keep`](crate::driver::PendingRequests::keep).
    fn respond(&mut self, response: Response<<Self::Machine as StateMachine>::Reply>);

    /// Called after each half of a step and before its effects, so that a simulator can check the
    /// state from which they follow.
    fn inspect_member(&mut self) {}

    /// Called before each effect, so that a simulator can trace it, or crash between two effects.
    /// Returns `false` if the process has ended, which drops this effect and the later ones.
    fn admits(&mut self, _effect: &Effect<<Self::Machine as StateMachine>::Reply>) -> bool {
        true
    }
}

/// The log, the transport and the operator, as a runtime provides them. Each method carries out the
/// [`Effect`] that it names, whose documentation says which event must follow.
///
/// The methods that only report what the member's status also shows do nothing by default.
pub trait Io {
    /// Persists a batch: [`Effect::Write`].
    fn write(&mut self, batch: LogBatch);
    /// Reads entries back: [`Effect::Read`].
    fn read(&mut self, read: LogRead);
    /// Purges the log: [`Effect::Purge`].
    fn purge(&mut self, purge: LogPurge);
    /// Carries out a repair command: [`Effect::Repair`].
    fn repair(&mut self, command: RepairCommand);
    /// Works on a snapshot: [`Effect::SnapshotWork`].
    fn work(&mut self, work: SnapshotWork);
    /// Works on the files of saved states: [`Effect::StateJob`].
    fn state_job(&mut self, job: StateJob);
    /// Sends to a peer, with the next [`Io::flush`] at the latest: [`Effect::Send`].
    fn send(&mut self, to: NodeId, message: PeerMessage);
    /// Passes buffered messages to the operating system. The driver calls it before the member
    /// applies entries. A runtime that buffers also flushes after the step.
    fn flush(&mut self) {}
    /// Sets the peers to connect to: [`Effect::Peers`].
    fn peers(&mut self, peers: Peers);
    /// Shows at least this boot count in handshakes from now on: [`Effect::RaiseBootCount`].
    fn raise_boot_count(&mut self, boots: u32);
    /// Ends the process, because a write to the log has stalled: [`Effect::Abort`].
    fn abort(&mut self, stalled_us: u64);

    /// Reports that a peer shows another incarnation ID than it first did, and is ignored from now
    /// on: [`Effect::IncarnationMismatch`]. The member's status does not show this.
    fn incarnation_mismatch(&mut self, peer: NodeId, expected: u64, actual: u64);
    /// Reports a change of role, term or leader: [`Effect::SoftStateChanged`].
    fn changed(&mut self, _soft_state: SoftState) {}
    /// Tells the hosted members, if there are any, about another host: [`Effect::Suspicion`].
    fn suspicion(&mut self, _peer: NodeId, _is_silent: bool) {}
    /// Reports a step in this member's recovery: [`Effect::Recovery`].
    fn recovery(&mut self, _report: RecoveryReport) {}
    /// Reports that this member's state differs from the majority's: [`Effect::Quarantined`].
    fn quarantined(&mut self, _quarantine: Quarantine) {}
    /// Reports that the members' states differ, and that no majority agrees on one:
    /// [`Effect::HashesDiffer`].
    fn hashes_differ(&mut self, _index: Index, _hashes: BTreeMap<NodeId, u64>) {}
}

/// What a member's clients learn. `R` is the state machine's reply.
#[derive(Debug)]
pub enum Response<R> {
    /// The result of a command.
    Proposal {
        /// The command's sequence number.
        sequence: u64,
        /// The state machine's reply, or why there is none.
        outcome: Result<R, ProposeError>,
    },
    /// Unanswered commands up to `sequence_max` may or may not be applied.
    InDoubt {
        /// The highest sequence number concerned.
        sequence_max: u64,
    },
    /// The result of a batch of reads.
    Read {
        /// The batch.
        batch: ReadBatch,
        /// Whether its reads may be served. The errors are [`ReadError::NoLeader`] and
        /// [`ReadError::Quarantined`].
        outcome: Result<(), ReadError>,
    },
    /// The result of a membership change.
    Change {
        /// The request.
        request_id: RequestId,
        /// The configuration that completes the change.
        outcome: Result<Configuration, ChangeError>,
    },
    /// The result of a leadership transfer.
    Transfer {
        /// The request.
        request_id: RequestId,
        /// The new leader.
        outcome: Result<NodeId, TransferError>,
    },
    /// The application receives a leader call: [`Effect::LeaderCalled`].
    LeaderCalled(LeaderCall),
    /// The result of a leader call.
    LeaderResponded {
        /// The request.
        request_id: RequestId,
        /// The response of the leader's application.
        outcome: Result<Bytes, LeaderCallError>,
    },
    /// This member may be stopped: it does not lead, or the transfer timed out.
    LeftLeadership,
    /// This member has stopped on its own, and must not be stepped again.
    Stopped(StopReason),
}
