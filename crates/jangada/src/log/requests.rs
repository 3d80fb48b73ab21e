//! What a host asks of its [`SharedLog`](super::shared::SharedLog), and what the log answers.

use jangada_raft::Term;
use jangada_wal::{LastApplied, Recovered};

use crate::member::hosted::group::Place;
use crate::member::{Event, LogBatch, LogPurge, LogRead, RepairCommand};

/// A request to the log that all members of a host share. Requests take effect in order.
///
/// The log ignores a request for a hosted member that it does not hold, such as a removed one.
#[derive(Debug)]
pub enum LogRequest {
    /// Persists a batch for each of these members. Each is answered by [`Event::LogWritten`].
    Write(Vec<(Place, LogBatch)>),
    /// Reads entries; answered by [`Event::LogRead`].
    Read(Place, LogRead),
    /// Allows purging entries; answered by [`Event::LogPurged`].
    Purge(Place, LogPurge),
    /// Repairs a corrupted log; answered by [`Event::Repaired`].
    Repair(Place, RepairCommand),
    /// Opens or creates the log of a hosted member; answered by [`LogResponse::Opened`].
    Open {
        /// The member.
        place: Place,
        /// What its state machine holds durably.
        last_applied: LastApplied,
        /// Where its log comes from.
        origin: Origin,
    },
    /// Replaces the log of a hosted member by a tombstone; answered by [`LogResponse::Removed`].
    Remove {
        /// The member.
        place: Place,
        /// Whether its whole group was deleted.
        is_deleted: bool,
    },
    /// Records for ever that this disk may have forgotten members ([`HostedGroups::has_lost`]), and
    /// marks every hosted member as recovering. It has no answer, but it is durable before any
    /// later request is answered.
    MarkLoss,
}

/// Where the log of a hosted member comes from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Origin {
    /// The shared log holds it. Opening completes a reset to a snapshot that a crash has
    /// interrupted, and purges corrupted entries that the state machine does not need.
    Existing,
    /// A new member without entries or a configuration. It replaces an earlier member of its group,
    /// or that member's tombstone.
    Empty {
        /// The term in which it starts.
        term: Term,
        /// Whether it may have existed before, on a part of the disk that was lost.
        is_recovering: bool,
    },
    /// The first member of a new group. Its log begins after the last applied entry, with the
    /// configuration there.
    Bootstrap,
    /// As [`Origin::Existing`], and then the member becomes the only voter of its group.
    Forced {
        /// The cluster time of the last applied entry, in milliseconds since the Unix epoch. The
        /// entry that forces the group must not have an earlier one.
        time_ms: u64,
        /// The host's time, by which the new history is [dated](Term::after_force).
        clock_ms: Option<u64>,
        /// The payload of a command of version 1, which is appended together with that entry.
        command: Option<Vec<u8>>,
    },
}

/// An answer of the shared log, or news that nobody has asked for.
#[derive(Debug)]
pub enum LogResponse {
    /// An event for a member. [`Event::LogPurged`] and the request to persist also come unasked,
    /// when the log reclaims space.
    Event(Place, Event),
    /// The log of a hosted member is open and durable, or cannot be used for the reason given.
    Opened(Place, Result<Box<OpenedLog>, String>),
    /// The tombstone is durable.
    Removed(Place),
    /// The disk has become full, or has space again.
    Space {
        /// Whether only the reserve is left.
        is_full: bool,
    },
}

/// What a hosted member starts from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenedLog {
    /// The contents of its log.
    pub recovered: Recovered,
    /// The cluster time of its last intact entry, in milliseconds since the Unix epoch; 0 if it has
    /// none.
    pub time_ms: u64,
}

/// The hosted members that a log knows, in the order of their groups.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HostedGroups {
    /// The members that have a log, each with its current term.
    pub members: Vec<(Place, Term)>,
    /// The removed members, each with whether its whole group was deleted.
    pub tombstones: Vec<(Place, bool)>,
    /// Whether this disk may have forgotten members, by corruption or because it is an older copy.
    pub has_lost: bool,
}
