//! The complete interface of the consensus module: every [`Input`], every [`Output`], and the
//! messages between members.
//!
//! The module sees *log IDs only*. By Log Matching (§5.3), index and term identify a command, so
//! payloads never enter. The driver (node, simulator or model checker) keeps the payloads and
//! attaches them wherever a range of entries is named.

use std::collections::BTreeMap;

/// A term: a logical clock that rises with each election (§5.1). Terms start at 0, before any
/// election; the first leader has term 1 or above.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Term(pub u64);

/// How far a message's term may lie above the receiver's own. Terms rise at most once per election
/// timeout, and pre-vote keeps members without a quorum from raising theirs. At ten elections a
/// second, a member misses this many terms in 13 years.
pub const TERM_JUMP_MAX: u64 = 1 << 32;

/// The highest term that a member accepts after many campaigns without a leader. Every member can
/// reach a term below it, and new members can still join ([`FIRST_TERM_MAX`]).
pub const LEADERLESS_TERM_MAX: Term = Term(1 << 61);

/// The highest term that a member in term 0 accepts. It has promised nothing yet, and a cluster
/// that was once driven to a high term must still be able to add members. Higher terms are left for
/// elections.
pub const FIRST_TERM_MAX: Term = Term(1 << 62);

/// An entry's position in the log. The first entry has index 1; 0 is the position before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Index(pub u64);

/// A member's ID, which it keeps for life.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeId(pub u64);

impl Index {
    /// The next index.
    #[must_use]
    pub fn next(self) -> Index {
        Index(self.0 + 1)
    }

    /// The previous index; 0 for index 0.
    #[must_use]
    pub fn previous(self) -> Index {
        Index(self.0.saturating_sub(1))
    }
}

impl std::fmt::Display for Term {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl std::fmt::Display for Index {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl std::fmt::Display for NodeId {
    /// Hexadecimal, like etcd's tools.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// A log ID: an entry's index and the term of the leader that created the entry. It identifies the
/// entry's content (Log Matching, §5.3).
///
/// Not ordered on purpose: "more up to date" (§5.4.1) compares the term first.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogId {
    /// The entry's index.
    pub index: Index,
    /// The entry's term.
    pub term: Term,
}

/// What must be durable, with the log, before a vote or an acknowledgement is sent (figure 2,
/// "persistent state").
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct HardState {
    /// `currentTerm`.
    pub term: Term,
    /// `votedFor` in that term.
    pub vote: Option<NodeId>,
}

/// Voters and learners. A configuration is in force from the moment it is appended (§6).
///
/// While `outgoing` is not empty, the configuration is joint: every decision needs a majority of
/// `voters` *and* a majority of `outgoing`. Each list is sorted and without duplicates.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Configuration {
    /// The new voters (`C_new`).
    pub voters: Vec<NodeId>,
    /// The old voters (`C_old`); empty unless joint.
    pub outgoing: Vec<NodeId>,
    /// Members that receive the log and do not vote (thesis §4.2.1). A voter being demoted is
    /// listed here at once, and votes until the joint configuration is left.
    pub learners: Vec<NodeId>,
    /// The voters that the leader switches to once the learners among them have caught up (thesis
    /// §4.2.1). Empty unless a change waits for that.
    pub pending_voters: Vec<NodeId>,
    /// The members' addresses. As part of the configuration, they change and are rolled back
    /// together with the members. The module passes them on and never reads them.
    pub addresses: BTreeMap<NodeId, Vec<String>>,
    /// Whether an operator put this configuration into the log after a quorum loss. It has a single
    /// voter, whatever was in force before, and begins a [history](Term::history). The quorums of
    /// the lost members do not overlap with it, so those members must never run again.
    pub forced: bool,
}

/// The requested membership: see [`Input::ChangeMembers`].
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct MemberChange {
    /// The requested voters, at least one. They may differ from the current ones in any way.
    pub voters: Vec<NodeId>,
    /// The requested learners, none of them a voter.
    pub learners: Vec<NodeId>,
    /// New addresses. Members that are missing here keep theirs, and non-members are ignored.
    pub addresses: BTreeMap<NodeId, Vec<String>>,
    /// How new voters join.
    pub catch_up: CatchUp,
}

/// How new voters join.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum CatchUp {
    /// As learners. The voters change once the new ones hold the log (thesis §4.2.1). Until then,
    /// the quorums stay the same.
    #[default]
    First,
    /// At once. The cluster may lack a quorum until the new voters hold the log.
    Skip,
}

/// Where a term starts in a log or range. All entries up to the next `TermStart` have this term.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct TermStart {
    /// The term.
    pub term: Term,
    /// The index of the term's first entry.
    pub first: Index,
}

/// The log IDs of consecutive entries: the entry before them, and the terms within. The range is
/// `prev.index + 1 ..= last` and may be empty.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct LogIdRange {
    /// The entry before the range.
    pub prev: LogId,
    /// The last entry, or `prev.index` if empty.
    pub last: Index,
    /// The first entry's term, or 0 if empty.
    pub first_term: Term,
    /// Where later terms start, in order. Usually empty, which costs no allocation.
    pub term_starts: Vec<TermStart>,
}

/// Numbers a member's writes: from 1, without gaps, for each run of the process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct WriteNumber(pub u64);

/// Numbers the leader's read rounds (thesis §6.4). It only rises within a term. A quorum that
/// confirms a round confirms all earlier ones, too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ReadRound(pub u64);

/// What a follower says about itself when it asks its leader for a read index. It stands in for the
/// follower's response to a read round: see [`crate::Raft::read_index_at_once`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Confirmation {
    /// The follower's term.
    pub term: Term,
    /// The last durable entry of its log.
    pub durable: Index,
}

/// The module's timers. The driver owns the clock and the randomness.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer {
    /// Leader: sends a heartbeat to every peer. Periodic.
    Heartbeat,
    /// Leader: an election timeout has passed since the last quorum check. A leader that has not
    /// heard from a quorum since then steps down (thesis §6.2). Periodic.
    QuorumCheck,
    /// The leader has been silent for the minimum election timeout, so the member grants votes
    /// again (thesis §4.2.3).
    MinElectionTimeout,
    /// The randomised election timeout (one to two times the minimum) has passed.
    Election,
    /// Like `Election`, but drawn from 1 to 10 ms. Requested after [`Input::PeerDown`].
    FastElectionTimeout,
    /// Leader: aborts a leadership transfer after the minimum election timeout (thesis §3.10).
    Transfer,
}

/// An event that the driver reports to the module.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Input {
    /// A timer fired. Timers of other roles are ignored.
    Timer(Timer),
    /// A message from another member arrived. For a [`Message::AppendRequest`], the driver keeps
    /// the payloads until this step's [`Output::Write`] has said which of them enter the log.
    Receive {
        /// The sender.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// Every write up to `write` is durable, and `last` was the last log entry as of that write.
    /// The term matters: a late completion must not count for entries that have replaced the
    /// written ones.
    Persisted {
        /// The newest durable write.
        write: WriteNumber,
        /// The log's last entry as of that write. Its term keeps a late completion from counting
        /// for replaced entries.
        last: LogId,
    },
    /// The driver holds new commands. Returns [`Output::LogIdsAssigned`] or
    /// [`Output::ProposalRejected`].
    Propose {
        /// The number of commands, at least 1.
        entries: u64,
        /// Their total size, headers included.
        bytes: u64,
    },
    /// A client waits for a linearizable read. Returns [`Output::ReadQueued`] or
    /// [`Output::ReadRejected`]. Reads may share a round.
    Read,
    /// Opens a round for the waiting reads, although earlier rounds are still open. A flush opens
    /// one only if none is, so the driver decides how closely rounds follow each other. Ignored
    /// unless [`crate::Raft::may_open_read_round`].
    OpenReadRound,
    /// The driver has sent entries under a [`SendCredit`]: everything after the credit's `prev`, up
    /// to and including `last`. If it sent only the commit index, `last` is
    /// `credit.range.prev.index`. Reports follow the order of the sends, and concern only credits
    /// of the current term. The module returns nothing; a flush follows.
    Sent {
        /// The credit's peer.
        peer: NodeId,
        /// The last entry sent.
        last: Index,
        /// Their size, headers included; 0 exactly when none was sent.
        bytes: u64,
    },
    /// Entries sent to this peer may be lost: the connection broke, the queue was full, or the
    /// driver could not use a credit. Replication to the peer returns to probing. A snapshot in
    /// progress is not affected; its end is reported separately.
    Unreachable(NodeId),
    /// The peer's control connection broke, and an immediate reconnect failed. A hint that its
    /// process is gone, never proof.
    PeerDown(NodeId),
    /// The peer completed a handshake again. Revokes [`Input::PeerDown`].
    PeerUp(NodeId),
    /// A client requests another membership. The same step returns
    /// [`Output::ConfigurationAppended`] or [`Output::ChangeRejected`], or neither if the
    /// membership is already the requested one. A change that still waits for learners to catch up
    /// may be replaced by another.
    ChangeMembers(MemberChange),
    /// An operator has declared the quorum lost for good. The member appends a
    /// [forced](Configuration::forced) configuration without an election, in which only it votes.
    /// Committed entries that it lacks are lost, and so is what a recovering member has forgotten.
    /// Ignored by a leader, and if the members, their addresses or the term exceed their limits.
    Force {
        /// The highest term of any remaining member. The entry begins the history after it.
        after: Term,
        /// The other members that remain, in ascending order. They become learners.
        learners: Vec<NodeId>,
        /// The addresses of this member and of the learners.
        addresses: BTreeMap<NodeId, Vec<String>>,
    },
    /// Requests a leadership transfer (thesis §3.10). The leader rejects proposals meanwhile. It
    /// ends with [`Output::TransferAborted`] or, on success, [`Output::SoftStateChanged`]. There is
    /// no output if `to` leads already or is the current target, or if `to` is `None` and a
    /// transfer is in progress.
    TransferLeadership {
        /// The next leader. With `None`, the leader picks the voter that holds most of the log.
        to: Option<NodeId>,
    },
    /// Continues in this term, as if a peer had shown it. A restored member begins its
    /// [history](Term::history) that way. Ignored by a leader, and unless the term is higher.
    RaiseTerm(Term),
    /// The member forgets its leader, and grants votes until it hears from it again. It starts no
    /// election.
    ForgetLeader,
    /// A leader steps down, as when its storage is stalled.
    StepDown,
    /// The driver has learned that this member's disk is an older image. The member becomes a
    /// follower and recovers, as after a start with [`InitialState::recovering`]. This does not
    /// undo the votes and acknowledgements that it has sent since the start.
    StartRecovery(RecoveryNonce),
    /// The peer has installed the snapshot that this leader's driver sent. Replication continues
    /// after it. If the log was purged past the snapshot meanwhile, the module requests another
    /// one. Ignored if no snapshot is in progress.
    SnapshotDelivered {
        /// The peer.
        peer: NodeId,
        /// The last entry that the snapshot covers.
        last: Index,
    },
    /// The driver could not deliver the snapshot, or cannot tell. After the peer's next heartbeat
    /// response, the leader requests the snapshot again if the peer still needs purged entries.
    /// Ignored if no snapshot is in progress.
    SnapshotFailed(NodeId),
    /// The driver has durably installed a snapshot. If the log lacks its last entry, the module
    /// resets the log ([`Write::reset`]). A snapshot that covers nothing new is ignored.
    ///
    /// Start an installation only once the sender's term, or a later one, is durable here
    /// ([`crate::Raft::is_hard_state_durable`]). A member that knows an entry to be committed must
    /// not follow a leader that was deposed before that commit.
    SnapshotInstalled {
        /// The last entry that the snapshot covers.
        last: LogId,
        /// The configuration in force at that entry.
        configuration: Configuration,
    },
    /// The driver has no more inputs at hand. The module holds messages back between two flushes,
    /// so that inputs that arrive together are answered together.
    Flush,
}

/// An action for the driver to carry out, in output order.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Output {
    /// Make this durable. The driver may merge writes, and completes them in order.
    Write(Write),
    /// Send at once.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Send once the write `after` is durable, never earlier (figure 2: "updated on stable storage
    /// before responding to RPCs").
    SendAfter {
        /// The write to wait for.
        after: WriteNumber,
        /// The receiver.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Entries may be sent. Returned for [`Input::Flush`]; void once the term or the role changes.
    SendCredit(SendCredit),
    /// The log IDs for the last [`Input::Propose`]. Their [`Output::Write`] follows.
    LogIdsAssigned {
        /// The entries' log IDs.
        range: LogIdRange,
    },
    /// The leader appends a no-op, which the driver encodes: at the start of its term (§8), and for
    /// a peer that begins to recover. Its [`Output::Write`] follows.
    NoOp {
        /// The entry's log ID.
        log_id: LogId,
    },
    /// A configuration enters the leader's log, because a client requested it or because it follows
    /// from an earlier one (§6), or it enters any log by [`Input::Force`]. The driver encodes the
    /// entry; an [`Output::Write`] of the same range follows.
    ConfigurationAppended {
        /// The entry's log ID.
        log_id: LogId,
        /// The entry's content.
        configuration: Box<Configuration>,
    },
    /// The configuration in force has changed: appended, truncated or installed. Or the leader has
    /// dropped a removed member from its peers. See [`crate::Raft::configuration`] and
    /// [`crate::Raft::departing`].
    MembersChanged,
    /// The last [`Input::ChangeMembers`] was rejected.
    ChangeRejected(ChangeMembershipError),
    /// A leadership transfer did not start or was aborted. The leader stays, unless a committed
    /// configuration excludes it.
    TransferAborted(TransferAborted),
    /// The peer needs purged entries, so the driver sends it a snapshot. The driver eventually
    /// reports [`Input::SnapshotDelivered`] or [`Input::SnapshotFailed`]. Until then, the module
    /// does not request another snapshot for this peer. Void once the term or the role changes.
    SendSnapshot {
        /// The receiver.
        peer: NodeId,
        /// The snapshot must cover at least this index.
        at_least: Index,
    },
    /// This member again holds everything that it may have lost, and votes and counts from now on.
    /// The driver may persist this fact later. Until it has, the next start is recovering again.
    Recovered,
    /// The last [`Input::Propose`] was rejected and has no effect.
    ProposalRejected(RejectReason),
    /// The last [`Input::Read`] waits for this round.
    ReadQueued(ReadRound),
    /// The last [`Input::Read`] was rejected.
    ReadRejected(RejectReason),
    /// Reads that wait for `round` or an earlier one may run once `index` is applied.
    ReadsReady {
        /// The newest confirmed round.
        round: ReadRound,
        /// The read index (thesis §6.4).
        index: Index,
    },
    /// The commit index has risen to this index.
    Commit(Index),
    /// Role, term or leader has changed. Send credits and queued reads of an earlier term or role
    /// are void.
    SoftStateChanged(SoftState),
    /// Start or restart this timer. `Election` gets a new random duration each time.
    ResetTimer(Timer),
}

/// A change to make durable.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Write {
    /// Identifies its completion.
    pub number: WriteNumber,
    /// The current term and vote.
    pub hard_state: HardState,
    /// The change to the log, if any: drop everything after `range.prev`, then append the range.
    /// The payloads are those of this step's proposal, no-op, configuration or message.
    pub range: Option<LogIdRange>,
    /// Set when the log is reset to start after a snapshot: drop every entry. `range` is then
    /// empty, its `prev` is the snapshot's last entry, and this is the configuration in force
    /// there.
    pub reset: Option<Box<Configuration>>,
}

/// Permission to send entries of the leader's log to a peer.
///
/// The driver sends a prefix of `range` of at most `bytes_max` bytes. If the range has entries, it
/// sends at least one, so that an entry larger than the window passes. It builds the message with
/// [`SendCredit::request`] and reports [`Input::Sent`]. A credit replaces all earlier ones for the
/// same peer.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct SendCredit {
    /// The receiver.
    pub peer: NodeId,
    /// The leader's term.
    pub term: Term,
    /// The entries that may be sent; empty when only the commit index is new.
    pub range: LogIdRange,
    /// The most bytes of entries to send.
    pub bytes_max: u64,
    /// The leader's commit index.
    pub commit: Index,
    /// The configurations in the range.
    pub configurations: Vec<(Index, Configuration)>,
}

/// Why a proposal or a read was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum RejectReason {
    /// This member does not lead. Contains the leader, if known.
    NotLeader(Option<NodeId>),
    /// Too many bytes are uncommitted; retry with backoff.
    Busy,
    /// A leadership transfer is in progress, for at most an election timeout.
    TransferInProgress,
}

/// Why a membership change was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ChangeMembershipError {
    /// This member does not lead. Contains the leader, if known.
    NotLeader(Option<NodeId>),
    /// The previous change is uncommitted or still joint (§6).
    InProgress,
    /// The leader has not committed an entry of its term yet (thesis §4.1, as corrected in 2015).
    NoOpNotCommitted,
    /// A leadership transfer is in progress.
    TransferInProgress,
    /// The request has no voter, lists a member twice, or exceeds a limit.
    InvalidMembership,
    /// The requested voters have no quorum without those that are recovering. The leader could not
    /// confirm its leadership, so the recovering members would never recover.
    Recovering,
}

/// Why a leadership transfer did not happen.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum TransferAborted {
    /// This member does not lead. Contains the leader, if known.
    NotLeader(Option<NodeId>),
    /// The target is no voter or is about to lose its vote, or there is no other voter.
    BadTransferee,
    /// The target did not take over within an election timeout.
    TimedOut,
    /// Another transfer replaced this one.
    Replaced,
}

/// The three roles of figure 4, and the pre-candidate (thesis §9.6).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum RoleKind {
    /// Responds to leaders and candidates.
    Follower,
    /// Asks whether it could win, without raising its term.
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Serves clients and replicates the log.
    Leader,
}

/// A member's role, term and leader.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct SoftState {
    /// Its role.
    pub role: RoleKind,
    /// Its current term.
    pub term: Term,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
}

/// A message between members.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Message {
    /// Asks whether the receiver would vote for the sender (thesis §9.6).
    PreVoteRequest(PreVoteRequest),
    /// The response to a pre-vote request.
    PreVoteResponse(PreVoteResponse),
    /// RequestVote (§5.2).
    VoteRequest(VoteRequest),
    /// The response to RequestVote.
    VoteResponse(VoteResponse),
    /// AppendEntries (§5.3). The only message that carries payloads.
    AppendRequest(AppendRequest),
    /// The response to AppendEntries.
    AppendResponse(AppendResponse),
    /// The leader's heartbeat, separate from the log (§5.2). Carries the read round (thesis §6.4).
    Heartbeat(Heartbeat),
    /// The response to a heartbeat.
    HeartbeatResponse(HeartbeatResponse),
    /// Starts the receiver's election, for a leadership transfer (thesis §3.10).
    TimeoutNow(TimeoutNow),
}

impl Message {
    /// The sender's term or, for a pre-vote, the term in question.
    #[must_use]
    pub fn term(&self) -> Term {
        match self {
            Message::PreVoteRequest(request) => request.term,
            Message::PreVoteResponse(response) => response.term,
            Message::VoteRequest(request) => request.term,
            Message::VoteResponse(response) => response.term,
            Message::AppendRequest(request) => request.term,
            Message::AppendResponse(response) => response.term,
            Message::Heartbeat(heartbeat) => heartbeat.term,
            Message::HeartbeatResponse(response) => response.term,
            Message::TimeoutNow(request) => request.term,
        }
    }
}

/// Asks the receiver to campaign at once, without pre-vote.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct TimeoutNow {
    /// The leader's term.
    pub term: Term,
}

/// Identifies one recovery of a member. The driver draws it for each start in the *recovering*
/// state, and never reuses one. The member can thus ignore responses to an earlier recovery.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RecoveryNonce(pub u64);

/// The entries that a recovering member must hold before it counts again.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct RecoverTo {
    /// The recovery that this responds to.
    pub nonce: RecoveryNonce,
    /// The no-op that the leader appended when it learned of the recovery. A quorum without the
    /// recovering member has committed it since.
    pub last: Index,
}

/// Asks whether the sender could win an election.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PreVoteRequest {
    /// The sender's term plus one.
    pub term: Term,
    /// The sender's last entry.
    pub last: LogId,
}

/// The response to a [`PreVoteRequest`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PreVoteResponse {
    /// If granted, the requested term. Otherwise the voter's own term, so that a candidate with an
    /// old term catches up.
    pub term: Term,
    /// Whether the voter would vote for the sender.
    pub granted: bool,
}

/// `RequestVote` of figure 2.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct VoteRequest {
    /// The candidate's term.
    pub term: Term,
    /// The candidate's last entry.
    pub last: LogId,
    /// Whether the leader itself asked the candidate to campaign. Voters then do not withhold their
    /// vote for that leader's sake (thesis §4.2.3).
    pub transfer: bool,
}

/// The response to a [`VoteRequest`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct VoteResponse {
    /// The voter's term.
    pub term: Term,
    /// Whether the candidate received the vote.
    pub granted: bool,
    /// The candidate's last entry, as its request named it. A member that was put back to an older
    /// image may campaign twice in one term, and this tells the campaigns apart.
    pub last: LogId,
}

/// `AppendEntries` of figure 2, without the payloads.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct AppendRequest {
    /// The leader's term.
    pub term: Term,
    /// The entry before the new ones, and the new ones' log IDs.
    pub range: LogIdRange,
    /// The leader's commit index.
    pub commit: Index,
    /// The configurations among the new entries, by index. The module reads no other content.
    pub configurations: Vec<(Index, Configuration)>,
}

/// The response to one or several [`AppendRequest`]s.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct AppendResponse {
    /// The follower's term.
    pub term: Term,
    /// Whether the logs matched.
    pub outcome: AppendOutcome,
    /// Set while the follower is recovering and does not count.
    pub recovering: Option<RecoveryNonce>,
}

/// Whether the follower's log contains the entry that precedes the new ones.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum AppendOutcome {
    /// The follower's log equals the leader's up to this index, durably.
    Match(Index),
    /// The follower has no entry at `rejected_index` with the term in the request.
    Conflict {
        /// The rejected request's `prev` index, which reveals a late rejection. For a request of an
        /// older term, this is 1 and `hint` is the position before it.
        rejected_index: Index,
        /// The follower's best guess at the last entry that both logs hold. It is before
        /// `rejected_index`, and its term is at most that of the request's `prev`.
        hint: LogId,
    },
}

/// A heartbeat of the leader.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Heartbeat {
    /// The leader's term.
    pub term: Term,
    /// The leader's commit index, but at most the follower's match index.
    pub commit: Index,
    /// The newest read round that was opened.
    pub round: ReadRound,
    /// For a recovering follower.
    pub recover_to: Option<RecoverTo>,
}

/// The response to a [`Heartbeat`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct HeartbeatResponse {
    /// The follower's term.
    pub term: Term,
    /// The heartbeat's round. 0 when rejecting an older term, whose rounds must not count in this
    /// one.
    pub round: ReadRound,
    /// Set while the follower is recovering and does not count.
    pub recovering: Option<RecoveryNonce>,
}

/// The state from which the module starts.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct InitialState {
    /// This member's ID.
    pub id: NodeId,
    /// The durable term and vote.
    pub hard_state: HardState,
    /// The configuration in force at the entry before the log's first. In a log that was never
    /// purged, this is the bootstrap configuration. Empty for a joining member that does not know
    /// one yet.
    pub configuration: Configuration,
    /// The configurations in the durable log, by index.
    pub configurations: Vec<(Index, Configuration)>,
    /// The durable log's IDs; `prev` is the entry before the first retained one. A crash during a
    /// snapshot installation, or corruption, can leave the log without the last applied entry (by
    /// index *and* term). The driver has then reset the log to start after that entry.
    pub log: LogIdRange,
    /// The state machine's durable applied index.
    pub commit: Index,
    /// Set if acknowledged entries, votes or terms may be lost. The member does not vote, campaign
    /// or count until it durably holds an entry that was appended after this start, and committed
    /// without it.
    ///
    /// Every start is recovering, with a new nonce, until [`Output::Recovered`] is durable.
    pub recovering: Option<RecoveryNonce>,
    /// The module's limits.
    pub limits: Limits,
}

/// The module's limits. [`Limits::default`] gives the reason for each value.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Limits {
    /// The most bytes of entries in one append.
    pub append_bytes_max: u64,
    /// The most appends per peer without a response.
    pub inflight_messages_max: usize,
    /// The most bytes per peer without a response.
    pub inflight_bytes_max: u64,
    /// The most uncommitted bytes, beyond which proposals are rejected as busy.
    pub uncommitted_bytes_max: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            // One append is one write and one fsync on the follower: large enough to amortise both,
            // small enough that copying it does not delay heartbeats.
            append_bytes_max: 1 << 20,
            // Followers coalesce acknowledgements, so a deep window gains little; a few appends
            // hide the round trip.
            inflight_messages_max: 64,
            inflight_bytes_max: 8 << 20,
            // Bounds the memory of a leader that has lost its quorum.
            uncommitted_bytes_max: 64 << 20,
        }
    }
}

impl SendCredit {
    /// The message that sends this credit's entries up to `last`.
    ///
    /// # Panics
    /// If `last` lies outside the credit's range.
    #[must_use]
    pub fn request(&self, last: Index) -> AppendRequest {
        let within = self.configurations.iter().filter(|(index, _)| *index <= last);
        AppendRequest {
            term: self.term,
            range: self.range.prefix(last),
            commit: self.commit,
            configurations: within.cloned().collect(),
        }
    }
}

impl LogIdRange {
    /// An empty range after `prev`.
    #[must_use]
    pub fn empty(prev: LogId) -> LogIdRange {
        LogIdRange { prev, last: prev.index, first_term: Term(0), term_starts: Vec::new() }
    }

    /// A range of entries of one term.
    #[must_use]
    pub fn of_term(prev: LogId, term: Term, last: Index) -> LogIdRange {
        LogIdRange { prev, last, first_term: term, term_starts: Vec::new() }
    }

    /// Whether the range holds no entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.last == self.prev.index
    }

    /// The index after `prev`.
    #[must_use]
    pub fn first(&self) -> Index {
        self.prev.index.next()
    }

    /// The number of entries.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.last.0 - self.prev.index.0
    }

    /// The term of the entry at `index`, or of `prev`; `None` outside the range.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.prev.index {
            return Some(self.prev.term);
        }
        if index < self.prev.index || self.last < index {
            return None;
        }
        let later = self.term_starts.iter().rev().find(|start| start.first <= index);
        Some(later.map_or(self.first_term, |start| start.term))
    }

    /// The last entry's log ID, or `prev` if empty.
    #[must_use]
    pub fn last_log_id(&self) -> LogId {
        let term = self.term_at(self.last).expect("last lies within the range");
        LogId { index: self.last, term }
    }

    /// The same range, ending at `last`.
    ///
    /// # Panics
    /// If `last` lies outside the range.
    #[must_use]
    pub fn prefix(&self, last: Index) -> LogIdRange {
        assert!(self.prev.index <= last && last <= self.last, "prefix within the range");
        if last == self.prev.index {
            return LogIdRange::empty(self.prev);
        }
        let term_starts =
            self.term_starts.iter().copied().filter(|start| start.first <= last).collect();
        LogIdRange { prev: self.prev, last, first_term: self.first_term, term_starts }
    }

    /// The part of the range after `prev`.
    ///
    /// # Panics
    /// If `prev` lies outside the range.
    #[must_use]
    pub fn after(&self, prev: Index) -> LogIdRange {
        let term = self.term_at(prev).expect("a range is split within itself");
        let log_id = LogId { index: prev, term };
        if prev == self.last {
            return LogIdRange::empty(log_id);
        }
        let first_term = self.term_at(prev.next()).expect("prev lies before the last entry");
        let term_starts =
            self.term_starts.iter().copied().filter(|start| prev.next() < start.first).collect();
        LogIdRange { prev: log_id, last: self.last, first_term, term_starts }
    }

    /// Whether terms and indexes rise within the range and stay inside it. Check this for ranges
    /// decoded from untrusted bytes: the module asserts it.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        if self.last <= self.prev.index {
            return self.last == self.prev.index
                && self.first_term == Term(0)
                && self.term_starts.is_empty();
        }
        let mut before = TermStart { term: self.first_term, first: self.first() };
        let rises = self.term_starts.iter().all(|start| {
            let rises =
                before.term < start.term && before.first < start.first && start.first <= self.last;
            before = *start;
            rises
        });
        self.prev.term <= self.first_term && rises
    }

    /// Adds an entry of `term` at the end.
    ///
    /// # Panics
    /// If `term` is lower than that of the last entry: terms never decrease along a log.
    pub fn push(&mut self, term: Term) {
        let before = self.last_log_id().term;
        assert!(before <= term, "terms never fall along a log");
        if self.is_empty() {
            self.first_term = term;
        } else if before < term {
            self.term_starts.push(TermStart { term, first: self.last.next() });
        }
        self.last = self.last.next();
    }
}

impl Configuration {
    /// A configuration with only these voters.
    #[must_use]
    pub fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> Configuration {
        let mut voters: Vec<NodeId> = voters.into_iter().collect();
        voters.sort_unstable();
        voters.dedup();
        Configuration { voters, ..Configuration::default() }
    }

    /// Whether this is a joint configuration (§6).
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }
}
