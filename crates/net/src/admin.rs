//! Operators' requests that members forward to the leader: membership changes and leadership
//! transfers.
//!
//! A request is sent to one leader, once. If the response is lost, the outcome is in doubt.

use jangada_entry::encode_configuration;
use jangada_raft::{Configuration, Index, MemberChange, NodeId};

/// A request to the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminRequest {
    /// Requests another membership, listed completely. Its lists are sorted.
    ChangeMembers {
        /// The requested membership.
        change: MemberChange,
        /// The configuration on which the request is based.
        tag: ConfigurationTag,
    },
    /// Requests a leadership transfer to this voter, or to the voter that holds most of the log.
    TransferLeadership(Option<NodeId>),
}

/// Identifies the configuration on which a change is based, by the checksum of its encoding. Of two
/// changes based on the same configuration, the later one would undo the earlier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ConfigurationTag(pub u32);

impl ConfigurationTag {
    /// Matches any configuration.
    pub const ANY: ConfigurationTag = ConfigurationTag(0);

    /// Matches only this configuration.
    #[must_use]
    pub fn of(configuration: &Configuration) -> ConfigurationTag {
        ConfigurationTag(crc32c::crc32c(&encode_configuration(configuration)).max(1))
    }

    /// Whether a change with this tag may be applied to `configuration`.
    #[must_use]
    pub fn is(self, configuration: &Configuration) -> bool {
        self == ConfigurationTag::ANY || self == ConfigurationTag::of(configuration)
    }
}

/// The leader's response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminResponse {
    /// The change is committed.
    Changed {
        /// The entry with the new configuration.
        index: Index,
        /// The new configuration.
        configuration: Configuration,
    },
    /// This member is the new leader.
    Transferred(NodeId),
    /// The request was rejected, or its outcome is in doubt.
    Refused(AdminError),
}

/// Why the leader rejected a request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[repr(u8)]
pub enum AdminError {
    /// The receiver does not lead.
    #[error("the member does not lead; ask the leader")]
    NotLeader = 0,
    /// An earlier change is still in progress.
    #[error("an earlier membership change is in progress; retry later")]
    InProgress = 1,
    /// The leader has not committed an entry of its term yet.
    #[error("the new leader has not committed yet; retry later")]
    NoOpNotCommitted = 2,
    /// A leadership transfer is in progress.
    #[error("a leadership transfer is in progress; retry later")]
    TransferInProgress = 3,
    /// The request has no voter, lists a member twice, or exceeds a limit.
    #[error("the membership has no voter, lists a member twice, or exceeds a limit")]
    InvalidMembership = 4,
    /// A requested member was removed before, and member IDs are not reused.
    #[error("the member was removed before; add it under a new ID")]
    RemovedBefore = 5,
    /// The target is no voter, or there is no other voter.
    #[error("leadership can be transferred to another voter only")]
    BadTransferee = 6,
    /// The target did not take over in time.
    #[error("the requested member did not take over in time")]
    TimedOut = 7,
    /// Another transfer replaced this one.
    #[error("a later leadership transfer replaced this one")]
    Replaced = 8,
    /// The leader lost its leadership meanwhile, so the request may or may not take effect.
    #[error("the leader changed; check whether the request took effect")]
    InDoubt = 9,
    /// Too many requests are queued.
    #[error("too many requests are queued; retry with backoff")]
    Busy = 10,
    /// The configuration has changed since the one on which the request is based.
    #[error("membership changed concurrently; reload it and retry")]
    Conflict = 11,
    /// Too many of the requested voters are recovering.
    #[error("too many of the requested voters are recovering; wait")]
    Recovering = 12,
}

impl AdminError {
    /// All reasons, in the order of their numbers.
    pub const ALL: [AdminError; 13] = [
        AdminError::NotLeader,
        AdminError::InProgress,
        AdminError::NoOpNotCommitted,
        AdminError::TransferInProgress,
        AdminError::InvalidMembership,
        AdminError::RemovedBefore,
        AdminError::BadTransferee,
        AdminError::TimedOut,
        AdminError::Replaced,
        AdminError::InDoubt,
        AdminError::Busy,
        AdminError::Conflict,
        AdminError::Recovering,
    ];

    /// The reason with this number.
    #[must_use]
    pub fn of(number: u8) -> Option<AdminError> {
        AdminError::ALL.into_iter().find(|reason| *reason as u8 == number)
    }
}
