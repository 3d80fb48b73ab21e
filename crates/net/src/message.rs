//! The messages between members.

use bytes::Bytes;
use jangada_entry::{Entry, EntryType, ProposalId};
use jangada_raft::{AppendRequest, Confirmation, Index, LogId, Message, Term};

use crate::admin::{AdminRequest, AdminResponse};
use crate::host::HostMessage;
use crate::snapshot::SnapshotMessage;

/// Each class has its own TCP connection, so that its messages do not wait for those of another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum ConnectionClass {
    /// Votes, heartbeats and read indexes: small and urgent.
    Control = 0,
    /// Entries, their acknowledgements, and forwarded proposals.
    Entries = 1,
    /// Snapshots and their control messages: bulk data that must not delay entries.
    Snapshots = 2,
}

/// One message between members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerMessage {
    /// A message of the consensus module without payloads; never a [`Message::AppendRequest`].
    Raft(Message),
    /// AppendEntries with its payloads: one entry for each log ID of the range, in order.
    Append {
        /// The message of the consensus module.
        request: AppendRequest,
        /// The entries.
        entries: Vec<Entry>,
    },
    /// Proposals of this member's clients, for the leader to append. The response is
    /// [`PeerMessage::ForwardRefused`] or, once committed, the entry itself in the log.
    Forward {
        /// The only term in which the leader may append them. Sent from cluster version 3 on.
        term: Option<Term>,
        /// The proposals.
        proposals: Vec<Proposal>,
    },
    /// The leader rejected these proposals, which have no effect.
    ForwardRefused {
        /// The term that the proposals have named. They may have been sent again in a later one.
        term: Option<Term>,
        /// The boot ID in the proposals. The rejection may arrive after a restart, when the new
        /// process uses the same sequence numbers for other proposals.
        boot_id: u64,
        /// The proposals' sequence numbers.
        sequences: Vec<u64>,
        /// The reason.
        reason: ForwardRefusal,
    },
    /// A follower requests a read index for all its waiting reads.
    ReadIndexRequest {
        /// The requesting member's number for this round; echoed.
        number: u64,
        /// What lets the leader answer without a read round. Sent from cluster version 2 on.
        confirmation: Option<Confirmation>,
    },
    /// The leader has confirmed its leadership after receiving the request.
    ReadIndexResponse {
        /// The requesting member's number.
        number: u64,
        /// The read index; `None` when this member does not lead.
        index: Option<Index>,
    },
    /// A message about snapshots.
    Snapshot(SnapshotMessage),
    /// A member with a corrupt log requests entries by log ID from any other member. The response
    /// is [`PeerMessage::EntriesResponse`].
    EntriesRequest {
        /// The first entry.
        first: LogId,
        /// The last entry.
        last: Index,
    },
    /// The requested entries, from the first one on, as far as the sender's log has them. Empty if
    /// the log lacks the first one; possibly incomplete.
    EntriesResponse {
        /// The first requested entry.
        first: LogId,
        /// The entry before the first that the sender's log retains.
        begins: Index,
        /// The entries.
        entries: Vec<Entry>,
    },
    /// The leader requests the running hash at this entry. The response is
    /// [`PeerMessage::HashResponse`] once the entry is applied, or none.
    HashRequest {
        /// The entry.
        index: Index,
    },
    /// The sender's running hash.
    HashResponse {
        /// The entry at which the hash was taken.
        index: Index,
        /// The hash.
        hash: u64,
    },
    /// The leader informs a member that the majority has a different hash.
    HashDiffers {
        /// The entry at which the hashes differ.
        index: Index,
        /// The majority's hash.
        hash: u64,
    },
    /// A follower that is fit to lead tells its leader its priority. It repeats this, but only
    /// rarely after [`PeerMessage::ClaimDeclined`]. With priority 0, it withdraws.
    LeadershipClaim {
        /// The leader's term.
        term: Term,
        /// The follower's priority.
        priority: u32,
        /// The last entry that the follower has applied.
        applied: Index,
    },
    /// The leader's priority is at least as high as that of a [`PeerMessage::LeadershipClaim`].
    ClaimDeclined {
        /// The leader's term.
        term: Term,
    },
    /// An operator of this member sends a request to the leader. The response is
    /// [`PeerMessage::AdminResponse`].
    AdminRequest {
        /// The boot ID of the requesting process; echoed.
        boot_id: u64,
        /// The requesting member's number for this request; echoed.
        number: u64,
        /// The request.
        request: AdminRequest,
    },
    /// The leader's response to a [`PeerMessage::AdminRequest`].
    AdminResponse {
        /// The boot ID of the requesting process.
        boot_id: u64,
        /// The requesting member's number.
        number: u64,
        /// The response.
        response: AdminResponse,
    },
    /// A request from this member's application to the leader's. The response is
    /// [`PeerMessage::LeaderCallResponse`].
    LeaderCall {
        /// The boot ID of the requesting process; echoed.
        boot_id: u64,
        /// The requesting member's number for this request; echoed.
        number: u64,
        /// The request, in the application's own format.
        bytes: Bytes,
    },
    /// The response of the leader's application to a [`PeerMessage::LeaderCall`].
    LeaderCallResponse {
        /// The boot ID of the requesting process.
        boot_id: u64,
        /// The requesting member's number.
        number: u64,
        /// The response, or why there is none.
        outcome: Result<Bytes, LeaderCallRejection>,
    },
    /// Tests the control connections, and asks for the receiver's clock. The response is
    /// [`PeerMessage::Pong`].
    Ping {
        /// The sender's monotonic clock, in microseconds; echoed.
        sent_us: u64,
        /// Whether the receiver should also send a ping, because a connection has just opened.
        wants_ping: bool,
    },
    /// The response to a [`PeerMessage::Ping`].
    Pong(Pong),
    /// Tests that the entries connection carries more than one packet's worth of bytes.
    Padding,
    /// The boot count that the sender's data directory has durably reached since its start. The
    /// receiver's transport takes it, and rejects a later start that does not exceed it. Sent from
    /// protocol version 2 on.
    BootCount(u32),
    /// A step in the comparison of states. Sent from protocol version 2 on.
    Comparison(crate::Comparison),
    /// Shows that the process of a leader runs. If its event thread is busy, the transport repeats
    /// the last one for a while. Sent from cluster version 3 on.
    Pulse {
        /// The microseconds until the next one.
        interval_us: u32,
    },
    /// A follower reaches a quorum much faster than it reaches its leader, and could take over.
    /// Sent from cluster version 3 on.
    SlowLeader {
        /// The leader's term.
        term: Term,
        /// The follower's usual round trip to the leader, in microseconds.
        leader_us: u32,
        /// Its usual round trip to a quorum without the leader.
        quorum_us: u32,
    },
    /// A message for the receiving host itself, and not for one of its members.
    Host(HostMessage),
}

/// What a member says about itself in response to a ping.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Pong {
    /// The time in the ping.
    pub sent_us: u64,
    /// The responder's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The last entry that the responder has applied.
    pub applied: Index,
    /// How many microseconds ago it last received [padding](PeerMessage::Padding) from the sender
    /// of the ping; `u64::MAX` if it never has.
    pub padding_age_us: u64,
}

/// Why a leader call was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum LeaderCallRejection {
    /// The receiver does not lead.
    NotLeader = 0,
    /// Too many requests are queued, or the application does not respond to any.
    Busy = 1,
    /// The application did not respond.
    Unanswered = 2,
}

impl LeaderCallRejection {
    /// All reasons, in the order of their numbers.
    pub const ALL: [LeaderCallRejection; 3] = [
        LeaderCallRejection::NotLeader,
        LeaderCallRejection::Busy,
        LeaderCallRejection::Unanswered,
    ];

    /// The reason with this number.
    #[must_use]
    pub fn of(number: u8) -> Option<LeaderCallRejection> {
        LeaderCallRejection::ALL.into_iter().find(|reason| *reason as u8 == number)
    }
}

/// A proposal forwarded to the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proposal {
    /// The entry's type.
    pub kind: EntryType,
    /// The version of the command's encoding.
    pub version: u16,
    /// Identifies the proposal, for its waiting client.
    pub proposal_id: ProposalId,
    /// The command.
    pub payload: Bytes,
}

/// Why a leader rejected forwarded proposals.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum ForwardRefusal {
    /// The receiver does not lead.
    NotLeader = 0,
    /// Too many proposed bytes are not committed yet.
    Busy = 1,
    /// The leader's WAL is short of space, and the proposals are not essential.
    NoSpace = 2,
}

impl PeerMessage {
    /// The highest term in the message; 0 if it has none.
    #[must_use]
    pub fn term(&self) -> Term {
        match self {
            PeerMessage::Raft(message) => message.term(),
            PeerMessage::Append { request, .. } => request.term,
            PeerMessage::Snapshot(SnapshotMessage::Offer { term, .. })
            | PeerMessage::Host(HostMessage::Create { term, .. }) => *term,
            PeerMessage::Snapshot(SnapshotMessage::Chunk(chunk)) => {
                chunk.meta.as_ref().map_or(chunk.term, |meta| chunk.term.max(meta.last.term))
            }
            _ => Term(0),
        }
    }

    /// The message's connection class.
    #[must_use]
    pub fn class(&self) -> ConnectionClass {
        match self {
            PeerMessage::Raft(Message::AppendResponse(_))
            | PeerMessage::Append { .. }
            | PeerMessage::Forward { .. }
            | PeerMessage::ForwardRefused { .. }
            | PeerMessage::EntriesRequest { .. }
            | PeerMessage::EntriesResponse { .. }
            | PeerMessage::AdminRequest { .. }
            | PeerMessage::AdminResponse { .. }
            | PeerMessage::LeaderCall { .. }
            | PeerMessage::LeaderCallResponse { .. }
            | PeerMessage::Padding => ConnectionClass::Entries,
            PeerMessage::Snapshot(_) => ConnectionClass::Snapshots,
            PeerMessage::Raft(_)
            | PeerMessage::ReadIndexRequest { .. }
            | PeerMessage::ReadIndexResponse { .. }
            | PeerMessage::LeadershipClaim { .. }
            | PeerMessage::ClaimDeclined { .. }
            | PeerMessage::HashRequest { .. }
            | PeerMessage::HashResponse { .. }
            | PeerMessage::HashDiffers { .. }
            | PeerMessage::Ping { .. }
            | PeerMessage::Pong(_)
            | PeerMessage::BootCount(_)
            | PeerMessage::Comparison(_)
            | PeerMessage::Pulse { .. }
            | PeerMessage::SlowLeader { .. }
            | PeerMessage::Host(_) => ConnectionClass::Control,
        }
    }
}
