//! The events that a driver passes to a member, the effects that it carries out, and their errors.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use jangada_entry::{Entry, EntryBuilder};
use jangada_net::handshake::{Boot, Claim, RefusalCode};
use jangada_net::{ConfigurationTag, LeaderCallRejection, PeerMessage, Proposal};
use jangada_raft::{Configuration, Index, LogId, MemberChange, NodeId, SoftState, Term};
use serde::{Deserialize, Serialize};

use super::clients::stages::Observer;
use super::hosted::group::GroupEvent;
use super::{
    ChangeError, Consent, LeaderCall, LeaderCallError, LeaderCaller, LogBatch, LogPurge, LogRead,
    LogReader, LogWritten, ReadBatch, RecoveryReport, RepairCommand, RepairResult, SnapshotWork,
    TransferError, ViewRequest,
};
use crate::machine::applied_state::Membership;
use crate::machine::saved::jobs::{StateJob, StateJobResult};
use crate::machine::versions::explain_unsupported;
use crate::member::log::metadata::Quarantine;

/// An event that the driver passes to a member.
#[derive(Debug)]
pub enum Event {
    /// A message arrived, after its sender's [`Event::HandshakeCompleted`].
    Received {
        /// The sender.
        from: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// A handshake with a peer, in either direction, has completed.
    HandshakeCompleted {
        /// The peer.
        peer: NodeId,
        /// The incarnation ID of the peer's data directory.
        incarnation: u64,
        /// The encoded [`Versions`](crate::raw::Versions) that the peer supports; 0 if it reported
        /// none.
        level: u16,
    },
    /// The transport has rejected a member that expects a peer at this member's address.
    Claimed(Claim),
    /// The server has given or withdrawn its consent to a first start.
    Consent(Option<Consent>),
    /// A peer has shown a new boot ID or a higher boot count.
    PeerStarted {
        /// The peer.
        peer: NodeId,
        /// Its newest start.
        boot: Boot,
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
    /// Commands were not forwarded, since the entries connection is closed.
    NotForwarded {
        /// The leader.
        leader: NodeId,
        /// The term that the message has named.
        term: Option<Term>,
        /// The commands.
        proposals: Vec<Proposal>,
    },
    /// A response was not sent, since the entries connection is closed.
    NotAnswered {
        /// The peer that waits for it.
        peer: NodeId,
        /// The response.
        response: PeerMessage,
    },
    /// The entries connection to the peer is open.
    ConnectionUp(NodeId),
    /// Messages on the snapshots connection to the peer may be lost.
    SnapshotsLost(NodeId),
    /// The batch in flight is durable.
    LogWritten(LogWritten),
    /// The requested entries, in order.
    LogRead {
        /// Who requested them.
        reader: LogReader,
        /// The entries.
        entries: Vec<Entry>,
    },
    /// The log is short of space: only its reserve is left, or nothing. Reported once, until
    /// [`Event::LogHasSpace`]. The batch in flight is retried until it is written.
    LogFull,
    /// The log has space again.
    LogHasSpace,
    /// The log now begins after this entry.
    LogPurged(LogId),
    /// Work on a snapshot is complete.
    SnapshotWorked(SnapshotWork),
    /// A backup needs a snapshot.
    View(ViewRequest),
    /// The log has carried out a repair command.
    Repaired(RepairResult),
    /// A job on the files of saved states is complete.
    StateJobDone(StateJobResult),
    /// A client proposes a command.
    Propose(EntryBuilder),
    /// As [`Event::Propose`], for a client that observes the stages of its proposal.
    ProposeObserved {
        /// The command.
        builder: EntryBuilder,
        /// Receives the stages.
        observer: Observer,
    },
    /// A proposal that is rejected unless this member leads in `term`. It is never forwarded.
    ProposeInTerm {
        /// The command.
        builder: EntryBuilder,
        /// The term.
        term: Term,
    },
    /// The application calls the leader's. Answered by [`Effect::LeaderResponded`].
    CallLeader {
        /// Identifies the request.
        request_id: RequestId,
        /// The payload.
        bytes: Bytes,
    },
    /// The application responds to an [`Effect::LeaderCalled`].
    RespondToCall {
        /// The caller.
        to: LeaderCaller,
        /// The response, or why there is none.
        outcome: Result<Bytes, LeaderCallRejection>,
    },
    /// The application reports disk space. The report holds until the next one.
    SpaceReported(SpaceReport),
    /// A batch of linearizable reads. Answered by [`Effect::ReadReady`], [`Effect::ReadExpired`] or
    /// [`Effect::ReadRejected`].
    Read(ReadBatch),
    /// A membership change. Answered by [`Effect::ChangeAnswered`].
    ChangeMembers {
        /// Identifies the request.
        request_id: RequestId,
        /// The requested membership.
        change: MemberChange,
        /// The configuration on which the change is based.
        tag: ConfigurationTag,
    },
    /// A leadership transfer. Answered by [`Effect::TransferAnswered`].
    TransferLeadership {
        /// Identifies the request.
        request_id: RequestId,
        /// `None` selects the most up-to-date voter.
        to: Option<NodeId>,
    },
    /// The quorum is lost for good. See [`Handle::force`](crate::raw::Handle::force).
    Force {
        /// The highest term of any remaining member.
        after: Term,
        /// The members that remain, with their addresses.
        members: BTreeMap<NodeId, Vec<String>>,
    },
    /// The member is about to stop, and tries to transfer leadership first. Answered by
    /// [`Effect::LeftLeadership`] within an election timeout.
    LeaveLeadership,
    /// Reads that wait until an entry is applied, which needs no quorum. Answered like
    /// [`Event::Read`].
    ReadAtLeast {
        /// Identifies the reads.
        batch: ReadBatch,
        /// The entry.
        index: Index,
    },
    /// The driver has called [`Member::return_machine`](super::Member::return_machine).
    MachineReturned,
    /// The state machine has ended a [prefetch](crate::raw::StateMachine::poll_prefetch).
    Prefetched,
    /// The application asks for the applied state to be saved. The status shows when it is.
    SaveState,
    /// The operator has chosen this member's state, which has [diverged](crate::raw::Divergence).
    TrustState,
    /// An event from a host with several groups.
    Group(GroupEvent),
}

/// What the application knows about disk space. The member observes the log's disk itself.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct SpaceReport {
    /// The state machine lacks disk space and may not apply further entries, so this member avoids
    /// leading.
    pub machine_is_full: bool,
    /// The state machine has reached the limit of its memory, but goes on applying entries. This
    /// member then claims no leadership by its [priority](crate::raw::Options::priority).
    pub memory_is_full: bool,
    /// No quorum has space, so the leader accepts only
    /// [essential](crate::raw::StateMachine::is_essential) commands. The remaining space then
    /// serves commands that free some.
    pub quorum_is_full: bool,
}

/// Identifies a request. The driver never reuses it while the process runs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId(pub u64);

/// Why a peer rejects this member.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum PeerRejection {
    /// The peer knows that this member was removed.
    Removed,
    /// The peer has met this member with another data directory.
    Wiped,
    /// The peer has met another process of this member, which runs at the same time.
    ClonedDirectory,
    /// The peer has met a start of this member that its data directory lacks.
    OlderImage {
        /// The boot count of that start.
        boots: u32,
    },
}

impl PeerRejection {
    /// The reason, if it concerns more than the connection.
    #[must_use]
    pub fn of(code: RefusalCode) -> Option<PeerRejection> {
        match code {
            RefusalCode::Removed => Some(PeerRejection::Removed),
            RefusalCode::Wiped => Some(PeerRejection::Wiped),
            RefusalCode::ClonedDirectory => Some(PeerRejection::ClonedDirectory),
            RefusalCode::OlderImage { boots } => Some(PeerRejection::OlderImage { boots }),
            _ => None,
        }
    }
}

/// What a member asks its driver to do, in order.
#[derive(Debug)]
pub enum Effect<R> {
    /// Persist this batch and report [`Event::LogWritten`]. The next batch comes only after that.
    Write(LogBatch),
    /// Show at least this boot count in handshakes from now on. It is durable.
    RaiseBootCount(u32),
    /// Tell the operator about this member's recovery.
    Recovery(RecoveryReport),
    /// Read entries back and report [`Event::LogRead`].
    Read(LogRead),
    /// Purge the log and report [`Event::LogPurged`].
    Purge(LogPurge),
    /// Carry out this repair command and report [`Event::Repaired`].
    Repair(RepairCommand),
    /// Call [`SnapshotWork::step`] until done, and report [`Event::SnapshotWorked`]. Several may
    /// run at once, on any thread.
    SnapshotWork(SnapshotWork),
    /// Call [`StateJob::run`], and report [`Event::StateJobDone`]. Do so one at a time, in order,
    /// off the member's thread.
    StateJob(StateJob),
    /// Send to a peer. If that fails, report [`Event::ConnectionLost`], or [`Event::SnapshotsLost`]
    /// for the snapshots connection.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// A client's command was applied here.
    Reply {
        /// The command's sequence number.
        sequence: u64,
        /// The state machine's reply.
        reply: R,
    },
    /// A client's command will not be applied.
    Reject {
        /// The command's sequence number.
        sequence: u64,
        /// Why.
        reason: ProposeError,
    },
    /// Unanswered commands up to `sequence_max` are in doubt.
    InDoubt {
        /// The highest sequence number concerned.
        sequence_max: u64,
    },
    /// The batch's reads may be served: this member has applied everything that was committed
    /// before they arrived, or the entry of [`Event::ReadAtLeast`].
    ReadReady(ReadBatch),
    /// No leader confirmed its leadership in time, or this member lags.
    ReadExpired(ReadBatch),
    /// This member is quarantined and serves no reads.
    ReadRejected(ReadBatch),
    /// Role, term or leader changed.
    SoftStateChanged(SoftState),
    /// A log write has stalled for so long that the process must stop.
    Abort {
        /// How long the write has taken, in microseconds.
        stalled_us: u64,
    },
    /// This member's state differs from the majority's. It serves no requests until it has
    /// installed a snapshot.
    Quarantined(Quarantine),
    /// The members' states differ, and no majority agrees on one.
    HashesDiffer {
        /// The index at which they differ.
        index: Index,
        /// The hashes reported there.
        hashes: BTreeMap<NodeId, u64>,
    },
    /// A peer reports another incarnation ID than it first did. Its messages are ignored.
    IncarnationMismatch {
        /// The peer.
        peer: NodeId,
        /// The incarnation ID that it first reported.
        expected: u64,
        /// The incarnation ID that it reports now.
        actual: u64,
    },
    /// The result of a membership change.
    ChangeAnswered {
        /// The request.
        request_id: RequestId,
        /// The configuration that completes the change.
        outcome: Result<Configuration, ChangeError>,
    },
    /// The result of a leadership transfer.
    TransferAnswered {
        /// The request.
        request_id: RequestId,
        /// The new leader.
        outcome: Result<NodeId, TransferError>,
    },
    /// The application receives a leader call. Answered by [`Event::RespondToCall`].
    LeaderCalled(LeaderCall),
    /// The result of a leader call.
    LeaderResponded {
        /// The request.
        request_id: RequestId,
        /// The response.
        outcome: Result<Bytes, LeaderCallError>,
    },
    /// A root member tells its host that the pulses of another host have stopped, or resumed.
    Suspicion {
        /// That host.
        peer: NodeId,
        /// Whether it is suspected from now on.
        is_silent: bool,
    },
    /// The set of peers to connect to has changed.
    Peers(Peers),
    /// This member may be stopped: it does not lead, or the transfer timed out. A former leader
    /// first gives the followers a tenth of an election timeout to learn of its successor.
    LeftLeadership,
    /// This member must stop.
    Stop(StopReason),
}

/// The peers that a member connects to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Peers {
    /// Each peer's addresses. An empty list keeps the known ones.
    pub addresses: BTreeMap<NodeId, Vec<String>>,
    /// The removed members, whose connections are rejected.
    pub removed: Vec<NodeId>,
    /// The applied membership, for new servers.
    pub membership: Arc<Membership>,
    /// The entry that last changed the membership, or a later one. It tells replayed changes from
    /// new ones.
    pub membership_index: Index,
    /// The cluster version.
    pub version: u16,
}

/// Why a member stops on its own.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StopReason {
    /// It was removed from the cluster.
    #[error(
        "member {0} was removed from the cluster and has stopped; if another member was forced \
         into a new cluster, KEEP this data directory until you have chosen one history, since it \
         may hold writes that the forced member lacks; otherwise, to bring this host back, empty \
         its data directory, add it as a new member, under a new ID, and let it join the cluster"
    )]
    Removed(NodeId),
    /// Its data directory has been replaced.
    #[error(
        "member {id} lost its data directory: member {reporter} knows it by another incarnation \
         ID, and what it voted and acknowledged then is gone, so it must not come back as the \
         same member; remove member {id}, add this host as a new member, under a new ID, and let \
         it join the cluster with an empty data directory"
    )]
    Wiped {
        /// This member.
        id: NodeId,
        /// The member that knows it by another incarnation ID.
        reporter: NodeId,
    },
    /// Its data directory is a clone, and the original runs too.
    #[error(
        "member {id} runs on a clone of its data directory and has stopped: member {reporter} has \
         met another process of it that runs at the same time; keep this directory until the \
         cluster is healthy without it, and check that the member list has the addresses of the \
         other process; if that is gone too, remove member {id} and add a new one, or, without a \
         majority, force a new cluster on one member"
    )]
    ClonedDirectory {
        /// This member.
        id: NodeId,
        /// The member that has met both.
        reporter: NodeId,
    },
    /// A leader lacks committed entries, so a majority has lost data. This member is one of the two
    /// named.
    #[error(
        "member {holder} holds committed entries that its leader {leader} lacks, so this member \
         has stopped: disks of the others were rolled back or restored without it; to keep these \
         entries and lose what the others have written since, stop all members and force a new \
         cluster on member {holder}; to give them up, stop member {holder} and replace it"
    )]
    EntriesLost {
        /// The member that holds the entries.
        holder: NodeId,
        /// The leader that lacks them.
        leader: NodeId,
    },
    /// This member was restored from another backup than the members that have elected a leader.
    #[error(
        "this member was restored from another backup than its leader {leader}, or with another \
         count of earlier restores, so it has stopped; keep its backup, and restore all members \
         from the one that you want"
    )]
    OtherBackup {
        /// That leader.
        leader: NodeId,
    },
    /// The cluster version has risen above what this program supports.
    #[error("this member has stopped: {}", explain_unsupported(*cluster, *own))]
    Version {
        /// The cluster version.
        cluster: u16,
        /// The highest version that this program supports.
        own: u16,
    },
    /// Its hosted group was deleted.
    #[error("the group was deleted, so its member has stopped")]
    Deleted,
}

/// Why a proposal failed. The command was not applied, unless the variant says otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ProposeError {
    /// No leader was found in time.
    #[error("no leader was found in time; the command was not applied")]
    NoLeader,
    /// The command was bound to a term in which this member does not lead, so no retry can succeed.
    #[error(
        "this member does not lead in the term of the command; it was not applied, read the \
         leadership again and decide anew"
    )]
    TermEnded,
    /// Too many requests are in flight. Retry with backoff.
    #[error("too many requests are in flight; the command was not applied, retry with backoff")]
    Busy,
    /// The leader changed or did not respond. The command may or may not be applied.
    #[error(
        "the leader changed or did not respond while the command was in flight; it may or may not \
         be applied"
    )]
    InDoubt,
    /// The command is larger than an entry may be, which is 64 MiB.
    #[error("the command is larger than an entry may be; it was not applied")]
    TooLarge,
    /// The command's `Serialize` has failed, its `Deserialize` rejects what that has written or
    /// reads another value, or it is nested more than 256 levels deep. The reason is logged at the
    /// level `debug`.
    #[error(
        "the command does not read back as itself; it was not applied, make the `Serialize` and \
         `Deserialize` of its type agree, and nest at most 256 levels (the reason is in the debug \
         log)"
    )]
    Unencodable,
    /// Not every member supports the command's version.
    #[error(
        "not all members support the version of the command; it was not applied, upgrade them \
         first"
    )]
    UnsupportedVersion,
    /// The leader's disk is nearly full, and the command is not
    /// [essential](crate::raw::StateMachine::is_essential).
    #[error(
        "the disk of the leader's log is nearly full; the command was not applied, free some \
         space"
    )]
    NoSpace,
    /// This member's state differs from the majority's, or has
    /// [diverged](crate::Status::is_diverged). Ask another member.
    #[error(
        "this member is quarantined because its state differs from that of other members; the \
         command was not applied, ask another member"
    )]
    Quarantined,
    /// The member is stopping. The command may or may not be applied.
    #[error("the member is stopping; the command may or may not be applied")]
    Stopped,
}

impl ProposeError {
    /// Whether it is safe to repeat the call, and that may succeed, later or on another member.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::NoLeader | Self::Busy | Self::NoSpace | Self::Quarantined)
    }

    /// Whether the call may have taken effect, or may yet do so.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        matches!(self, Self::InDoubt | Self::Stopped)
    }
}
