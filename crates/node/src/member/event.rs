//! Events and effects of a member, and the errors of proposals.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use jangada_entry::{Entry, EntryBuilder};
use jangada_net::handshake::RefusalCode;
use jangada_net::{ConfigurationTag, LeaderCallRejection, PeerMessage, Proposal};
use jangada_raft::{Configuration, Index, LogId, MemberChange, NodeId, SoftState, Term};

use super::{
    ChangeError, LeaderCall, LeaderCallError, LeaderCaller, LogBatch, LogPurge, LogRead, LogReader,
    LogWritten, ReadBatch, RepairCommand, RepairResult, SnapshotWork, TransferError, ViewRequest,
};
use crate::applied_state::Membership;
use crate::metadata::Quarantine;
use crate::saved::{StateSaved, UnsavedState};
use crate::versions::Versions;

/// An event that the driver passes to a member.
#[derive(Debug)]
pub enum Event {
    /// A peer's message arrived. An [`Event::HandshakeCompleted`] of that peer came before it.
    Received {
        /// The sender.
        from: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// A handshake with a peer, in either direction, reported this incarnation.
    HandshakeCompleted {
        /// The peer.
        peer: NodeId,
        /// The incarnation ID of the peer's data directory.
        incarnation: u64,
        /// The encoded [`Versions`] that the peer supports; 0 if it reported none.
        level: u16,
    },
    /// A peer rejected this member's handshake.
    Rejected {
        /// The peer.
        by: NodeId,
        /// Why.
        reason: PeerRejection,
    },
    /// The control connection to the peer is open.
    PeerUp(NodeId),
    /// The control connection to the peer broke and could not be reopened at once.
    PeerDown(NodeId),
    /// Messages on the entries connection to the peer may be lost.
    ConnectionLost(NodeId),
    /// These commands were not forwarded, since the entries connection to the leader is not open.
    NotForwarded {
        /// The leader.
        leader: NodeId,
        /// The commands.
        proposals: Vec<Proposal>,
    },
    /// The entries connection to the peer is open. Later messages can arrive.
    ConnectionUp(NodeId),
    /// Messages on the snapshots connection to the peer may be lost.
    SnapshotsLost(NodeId),
    /// The batch in flight is durable.
    LogWritten(LogWritten),
    /// The requested entries, in order, beginning with the first requested one.
    LogRead {
        /// Who requested them.
        reader: LogReader,
        /// The entries.
        entries: Vec<Entry>,
    },
    /// The log is short of space: only its reserve is left, or nothing. Reported once until
    /// [`Event::LogHasSpace`]. The batch in flight is retried until it is written.
    LogFull,
    /// The log has space again.
    LogHasSpace,
    /// The log now begins after this entry.
    LogPurged(LogId),
    /// Work on a snapshot is complete.
    SnapshotWorked(SnapshotWork),
    /// A backup needs a snapshot of the state machine.
    View(ViewRequest),
    /// The log has carried out a repair command.
    Repaired(RepairResult),
    /// The state that had to be saved is durable.
    StateSaved(StateSaved),
    /// A client of this member proposes a command.
    Propose(EntryBuilder),
    /// This member's application proposes a command for its own leadership in this term only. If
    /// this member does not lead in the term, the command is rejected. It is never forwarded.
    ProposeInTerm {
        /// The command.
        builder: EntryBuilder,
        /// The term.
        term: Term,
    },
    /// This member's application calls the leader's. Answered by [`Effect::LeaderResponded`].
    CallLeader {
        /// Identifies the request.
        request_id: RequestId,
        /// The payload of the call.
        bytes: Bytes,
    },
    /// This member's application responds to an [`Effect::LeaderCalled`].
    RespondToCall {
        /// The caller.
        to: LeaderCaller,
        /// The response, or why there is none.
        outcome: Result<Bytes, LeaderCallRejection>,
    },
    /// This member's application reports disk space. The report holds until the next one.
    SpaceReported(SpaceReport),
    /// Clients of this member wait for a linearizable read. Answered by [`Effect::ReadReady`],
    /// [`Effect::ReadExpired`] or [`Effect::ReadRejected`].
    Read(ReadBatch),
    /// An operator of this member changes the membership. Answered by [`Effect::ChangeAnswered`].
    ChangeMembers {
        /// Identifies the request.
        request_id: RequestId,
        /// The requested membership.
        change: MemberChange,
        /// The configuration on which the change is based.
        tag: ConfigurationTag,
    },
    /// An operator of this member transfers leadership. Answered by [`Effect::TransferAnswered`].
    TransferLeadership {
        /// Identifies the request.
        request_id: RequestId,
        /// The requested leader. If `None`, the voter with most of the log.
        to: Option<NodeId>,
    },
    /// The member is about to stop, and tries to transfer leadership first. Answered by
    /// [`Effect::LeftLeadership`], within an election timeout.
    LeaveLeadership,
    /// Clients of this member wait until it has applied an entry, which needs no quorum. Answered
    /// like [`Event::Read`].
    ReadAtLeast {
        /// Identifies the reads.
        batch: ReadBatch,
        /// The entry.
        index: Index,
    },
    /// The driver has called [`Member::return_machine`](super::Member::return_machine).
    MachineReturned,
}

/// What the application knows about space on the members' disks. The log's own disk is not part of
/// it, since the member observes that itself.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct SpaceReport {
    /// The state machine's disk is full. Such a member leaves leadership to the others.
    pub machine_is_full: bool,
    /// No quorum has space. The leader then rejects every command that is not
    /// [essential](crate::StateMachine::is_essential), so that the remaining space serves commands
    /// that free some.
    pub quorum_is_full: bool,
}

/// Identifies a request. The driver assigns it, and never uses it twice while the process runs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId(pub u64);

/// Why a peer rejects this member.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum PeerRejection {
    /// The peer knows that this member was removed.
    Removed,
    /// The peer has met this member with another data directory.
    Wiped,
    /// The peer has met another process of this member, whose data directory has diverged from this
    /// one.
    ClonedDirectory,
}

impl PeerRejection {
    /// The reason of a rejected handshake, if it concerns more than the connection.
    #[must_use]
    pub fn of(code: RefusalCode) -> Option<PeerRejection> {
        match code {
            RefusalCode::Removed => Some(PeerRejection::Removed),
            RefusalCode::Wiped => Some(PeerRejection::Wiped),
            RefusalCode::ClonedDirectory => Some(PeerRejection::ClonedDirectory),
            _ => None,
        }
    }
}

/// What a member asks its driver to do, in order.
#[derive(Debug)]
pub enum Effect<R> {
    /// Persist this batch and report [`Event::LogWritten`]. The next batch comes after that.
    Write(LogBatch),
    /// Read entries back and report [`Event::LogRead`].
    Read(LogRead),
    /// Purge the log and report [`Event::LogPurged`].
    Purge(LogPurge),
    /// Carry out this repair command and report [`Event::Repaired`].
    Repair(RepairCommand),
    /// Call [`SnapshotWork::step`] until the work is done, and report [`Event::SnapshotWorked`].
    /// Several pieces may be in progress, in any order and on other threads.
    SnapshotWork(SnapshotWork),
    /// Write and save the state of a state machine that persists nothing ([`UnsavedState::write`],
    /// [`SavedState::save`](crate::SavedState::save)), and report [`Event::StateSaved`]. One at a
    /// time, in order. Both calls may take long, so make them on another thread than the member's.
    SaveState(UnsavedState),
    /// Send to a peer. If that fails, report [`Event::ConnectionLost`], or [`Event::SnapshotsLost`]
    /// for the snapshots connection.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// A command of one of this member's clients was applied here.
    Reply {
        /// The command's sequence number.
        sequence: u64,
        /// The state machine's reply.
        reply: R,
    },
    /// A command of one of this member's clients is rejected and will not be applied.
    Reject {
        /// The command's sequence number.
        sequence: u64,
        /// Why.
        reason: ProposeError,
    },
    /// All unanswered commands of this member's clients up to this sequence number are in doubt.
    InDoubt {
        /// The highest sequence number concerned.
        sequence_max: u64,
    },
    /// This member has applied everything that was committed before the batch arrived, or the
    /// entry of [`Event::ReadAtLeast`].
    ReadReady(ReadBatch),
    /// No leader confirmed its leadership in time for this batch, or this member lags.
    ReadExpired(ReadBatch),
    /// This member is quarantined and serves no reads.
    ReadRejected(ReadBatch),
    /// Role, term or leader changed.
    SoftStateChanged(SoftState),
    /// A write to the log has stalled for so long that the process must stop, as after a failed
    /// sync.
    Abort {
        /// How long the write has taken, in microseconds.
        stalled_us: u64,
    },
    /// This member is quarantined: its state differs from the majority's. It serves no requests
    /// until a snapshot replaces its state.
    Quarantined(Quarantine),
    /// The members' states differ, and no majority agrees on one. It is unknown which one is right.
    HashesDiffer {
        /// The index at which they differ.
        index: Index,
        /// The hashes there of all members that have reported one.
        hashes: BTreeMap<NodeId, u64>,
    },
    /// A peer reports another incarnation ID than it first did. Its messages are ignored.
    IncarnationMismatch {
        /// The peer.
        peer: NodeId,
        /// The incarnation ID that it first reported.
        met: u64,
        /// The incarnation ID that it reports now.
        shown: u64,
    },
    /// The result of a membership change that an operator of this member requested.
    ChangeAnswered {
        /// The request.
        request_id: RequestId,
        /// The configuration that completes the change.
        outcome: Result<Configuration, ChangeError>,
    },
    /// The result of a leadership transfer that an operator of this member requested.
    TransferAnswered {
        /// The request.
        request_id: RequestId,
        /// The new leader.
        outcome: Result<NodeId, TransferError>,
    },
    /// This member leads, and its application receives a call. Answered by
    /// [`Event::RespondToCall`].
    LeaderCalled(LeaderCall),
    /// The response of the leader's application to a call of this member's.
    LeaderResponded {
        /// The request.
        request_id: RequestId,
        /// The response.
        outcome: Result<Bytes, LeaderCallError>,
    },
    /// The set of peers to connect to has changed.
    Peers(Peers),
    /// This member does not lead, or could not transfer leadership in time. It may be stopped.
    LeftLeadership,
    /// This member must stop: it can no longer take part in the cluster.
    Stop(StopReason),
}

/// The peers that a member connects to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Peers {
    /// The peers and their addresses. An empty list keeps the addresses that are known already.
    pub addresses: BTreeMap<NodeId, Vec<String>>,
    /// The removed members, whose connections are rejected.
    pub removed: Vec<NodeId>,
    /// The membership as of the last applied entry, for new servers.
    pub membership: Arc<Membership>,
    /// The entry that changed the membership last, or a later one. After a start, this tells
    /// replayed changes from new ones.
    pub membership_index: Index,
    /// The cluster version.
    pub version: u16,
}

/// Why a member stops by itself.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum StopReason {
    /// It was removed from the cluster.
    Removed(NodeId),
    /// Its data directory has been replaced.
    Wiped {
        /// This member.
        id: NodeId,
        /// The member that knows it by another incarnation ID.
        witness: NodeId,
    },
    /// Its data directory is a clone or an older image, and lacks votes or entries that count.
    ClonedDirectory {
        /// This member.
        id: NodeId,
        /// The member that knows of these votes or entries.
        witness: NodeId,
    },
    /// A leader lacks committed entries. Raft rules that out, unless a majority of the members has
    /// lost data. This member is one of the two named.
    EntriesLost {
        /// The member that holds the entries.
        holder: NodeId,
        /// The leader that lacks them.
        leader: NodeId,
    },
    /// The cluster version has risen above what this program supports.
    Version {
        /// The cluster version.
        cluster: u16,
        /// The highest version that this program supports.
        own: u16,
    },
}

impl std::fmt::Display for StopReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            StopReason::Removed(id) => write!(
                f,
                "member {id} was removed from the cluster and has stopped; if another member was \
                 forced into a new cluster, KEEP this data directory until you have chosen one \
                 history, since it may hold writes that the forced member lacks; otherwise, to \
                 bring this host back, empty its data directory, add it as a new member (jangada \
                 member add) and start it with the initial cluster state \"existing\""
            ),
            StopReason::Wiped { id, witness } => write!(
                f,
                "member {id} lost its data directory: member {witness} knows it by another incarnation ID, \
                 and what it voted and acknowledged then is gone, so it must not come back as the \
                 same member; remove it (jangada member remove {id}), add it as a new member \
                 (jangada member add) and start it with an empty data directory and the initial \
                 cluster state \"existing\""
            ),
            StopReason::ClonedDirectory { id, witness } => write!(
                f,
                "member {id} runs on a cloned or an older copy of its data directory and has \
                 stopped: member {witness} knows of votes or entries that this copy does not hold; \
                 if the host was cloned, delete the clone and check that the member list has the \
                 original's addresses; if its disk was restored, remove the member (jangada member \
                 remove {id}), add it again (jangada member add) and start \
                 it with an empty data directory and the initial cluster state \"existing\""
            ),
            StopReason::EntriesLost { holder, leader } => write!(
                f,
                "member {holder} holds committed entries that its leader {leader} lacks, so this \
                 member has stopped: disks of the others were rolled back or restored without it; \
                 to keep these entries and lose what the others have written since, stop all \
                 members and force a new cluster on member {holder}; to give them up, stop member \
                 {holder} and replace it"
            ),
            StopReason::Version { cluster, own } => write!(
                f,
                "the cluster version is {}, but this program supports only versions up to {}, so \
                 it has stopped; start the program that the other members run",
                Versions::decode(*cluster),
                Versions::decode(*own)
            ),
        }
    }
}

impl std::error::Error for StopReason {}

/// Why a proposal has no reply of the state machine.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ProposeError {
    /// No leader was found in time. The command was not applied.
    NoLeader,
    /// Too many requests are in flight. The command was not applied; retry with backoff.
    Busy,
    /// The leader changed, the connection to it broke, or no response came in time. The command may
    /// or may not be applied.
    InDoubt,
    /// The command is larger than an entry may be. It was not applied.
    TooLarge,
    /// Not every member supports the command's version. It was not applied.
    UnsupportedVersion,
    /// The disk of the leader's log is nearly full, and the command does not free space
    /// ([`StateMachine::is_essential`](crate::StateMachine::is_essential)). It was not applied.
    NoSpace,
    /// This member is quarantined: its state differs from the majority's. The command was not
    /// applied. Ask another member.
    Quarantined,
    /// The member is stopping. The command may or may not be applied.
    Stopped,
}

impl std::fmt::Display for ProposeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            ProposeError::NoLeader => "no leader was found in time; the command was not applied",
            ProposeError::Busy => {
                "too many requests are in flight; the command was not applied, retry with backoff"
            }
            ProposeError::InDoubt => {
                "the leader changed or did not respond while the command was in flight; it may or \
                 may not be applied"
            }
            ProposeError::TooLarge => {
                "the command is larger than an entry may be; it was not applied"
            }
            ProposeError::UnsupportedVersion => {
                "not all members support the version of the command; it was not applied, upgrade \
                 them first"
            }
            ProposeError::NoSpace => {
                "the disk of the leader's log is nearly full; the command was not applied, free some \
                 space"
            }
            ProposeError::Quarantined => {
                "this member is quarantined because its state differs from that of a majority; the \
                 command was not applied, ask another member"
            }
            ProposeError::Stopped => "the member is stopping; the command may or may not be applied",
        })
    }
}

impl std::error::Error for ProposeError {}
