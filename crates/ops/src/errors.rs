//! The errors of a member's requests. Each front maps them to its protocol's codes and texts.

/// Why the member could not complete a request. A proposal is in doubt unless the variant's
/// documentation says that nothing was proposed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
pub enum RequestError {
    /// The member knows no leader.
    #[error("no leader")]
    NoLeader,
    /// No leader accepted the proposal in time; nothing was proposed.
    #[error("no leader accepted the write, so it was not applied")]
    NotProposed,
    /// Only the leader can serve the request.
    #[error("not leader")]
    NotLeader,
    /// The leader changed while the request was in flight.
    #[error("leader changed")]
    LeaderChanged,
    /// The request timed out.
    #[error("request timed out")]
    Timeout,
    /// A timeout during which the leader was lost.
    #[error("request timed out, possibly due to previous leader failure")]
    InDoubt,
    /// A timeout during which the connection to the leader was lost.
    #[error("request timed out, possibly due to connection lost")]
    TimeoutConnectionLost,
    /// This member did not apply up to the read index in time.
    #[error("request timed out, waiting for the applied index took too long")]
    TimeoutApplied,
    /// Too many requests are in flight; nothing was proposed.
    #[error("too many requests")]
    Busy,
    /// The member is stopping.
    #[error("server stopped")]
    Stopped,
    /// The command is too large for an entry; nothing was proposed.
    #[error("request is too large")]
    TooLarge,
    /// Some members do not support the command's version; nothing was proposed.
    #[error("some members do not support the request; upgrade them")]
    NotCapable,
    /// The leader or a quorum is short of disk space or memory; nothing was proposed.
    #[error("the cluster is short of disk space or memory")]
    NoSpace,
    /// This member's disk is full; nothing was proposed.
    #[error("this member's disk is full; use another member")]
    DiskFull,
    /// The member's state differs from the majority's; nothing was proposed.
    #[error("this member's state differs from the majority's")]
    Corrupt,
}

/// Why a membership change or a leadership transfer failed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
pub enum MembershipError {
    /// A member with this ID exists.
    #[error("a member with this ID exists")]
    MemberExists,
    /// Another member has one of the peer URLs.
    #[error("another member has one of these peer URLs")]
    PeerUrlsExist,
    /// The change would leave too few started members.
    #[error("the change would leave too few started members")]
    NotEnoughStarted,
    /// The peer URLs are invalid.
    #[error("the peer URLs are invalid")]
    BadUrls,
    /// The member does not exist.
    #[error("the member does not exist")]
    MemberNotFound,
    /// The member to promote is not a learner.
    #[error("only a learner can be promoted")]
    NotLearner,
    /// The learner is too far behind.
    #[error("the learner has not caught up with the leader; try again later")]
    LearnerNotReady,
    /// The maximum number of learners is reached.
    #[error("the cluster has too many learners; promote or remove one")]
    TooManyLearners,
    /// Too few members are connected for the change to be safe.
    #[error("too few members are connected for this change")]
    Unhealthy,
    /// The target of a leadership transfer cannot become leader.
    #[error("that member cannot become leader")]
    BadTransferee,
    /// A leadership transfer timed out.
    #[error("the leadership transfer took too long")]
    TransferTimeout,
    /// The member could not complete the request.
    #[error(transparent)]
    Request(#[from] RequestError),
}
