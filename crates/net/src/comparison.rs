//! The messages with which members compare their states, and learn the result.
//!
//! They are sent from protocol version 2 on, and only in clusters of version 3 or later.

use jangada_raft::Index;

/// What the members compare. An agreement on a later variant includes the earlier one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Subject {
    /// The running hashes, which cover all replies.
    Replies = 0,
    /// The digests of the whole states, together with the running hashes.
    State = 1,
}

/// The leader's decision on which hash counts.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Ruling {
    /// The hashes differ, and none has a majority.
    NoMajority,
    /// A majority of the voters has this hash.
    Majority(u64),
    /// No hash has a majority, and the operator has chosen the member that has this one.
    Trusted(u64),
}

/// A step in a comparison.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Comparison {
    /// The leader asks for the digest of the state at an entry, which may not be applied yet.
    StateRequest {
        /// The entry.
        index: Index,
        /// The encoded versions that the leader's program supports.
        level: u16,
    },
    /// The response to a [`Comparison::StateRequest`].
    StateResponse {
        /// The entry.
        index: Index,
        /// `None` if the sender's program supports other versions, or compares no states.
        digest: Option<u64>,
    },
    /// The sender serves nothing until it has a ruling on this subject.
    Reminder(Subject),
    /// The result of the leader's comparison at an entry.
    Verdict {
        /// What was compared.
        subject: Subject,
        /// The entry.
        index: Index,
        /// Which hash counts.
        ruling: Ruling,
    },
}
