//! Why an operation on a group has failed.

use jangada_raft::NodeId;
use serde::{Deserialize, Serialize};

use crate::member::{GroupId, ProposeError};

/// Why an operation on a group has failed. Nothing was changed, unless the variant says otherwise.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum GroupError {
    /// This host has no member of the group. The group may be on other hosts, or may not exist.
    #[error(
        "this host has no member of group {0}; nothing was changed, check the ID or ask a host \
         that has one"
    )]
    NotHere(GroupId),
    /// The group was deleted, and IDs are never reused.
    #[error("group {0} was deleted; nothing was changed, create a new group if you need one")]
    Deleted(GroupId),
    /// This host has, or has had, a member of a group with the ID of the new one.
    #[error("the ID {0} has been used before; nothing was changed, take a new one")]
    IdInUse(GroupId),
    /// The member on this host does not serve yet.
    #[error(
        "this host is still opening its member of group {0}; nothing was changed, try again in a \
         moment or ask another host"
    )]
    Opening(GroupId),
    /// The member on this host has stopped, because its state machine or its storage has failed.
    #[error(
        "the member of group {group} on this host has failed: {reason}; ask another host of the \
         group, and restart this host or move the member away from it"
    )]
    Failed {
        /// The group.
        group: GroupId,
        /// A description of the failure.
        reason: String,
    },
    /// The state machine on this host is [blocked](crate::GroupState::Blocked).
    #[error(
        "the state machine of group {0} is blocked on this host; nothing was changed, ask another \
         host of the group"
    )]
    Blocked(GroupId),
    /// The root group, whose members are the hosts themselves, was named where only a hosted group
    /// will do.
    #[error("the root group is no hosted group; nothing was changed, use `Node::handle` for it")]
    Root,
    /// The list of hosts is empty or too long, or names a host twice.
    #[error("a group needs 1 to 32 hosts, each listed once; nothing was changed")]
    InvalidHosts,
    /// A host cannot take a new member.
    #[error("host {host} {problem}; nothing was changed, {}", problem.advice())]
    Host {
        /// The host.
        host: NodeId,
        /// The host's problem.
        problem: HostProblem,
    },
    /// A new host has failed before it had caught up, so the change was withdrawn. The group has
    /// its former hosts again. A group that was being created is deleted.
    #[error(
        "host {host} {problem}, so the change to group {group} was withdrawn; {}",
        problem.advice()
    )]
    Withdrawn {
        /// The group.
        group: GroupId,
        /// The new host.
        host: NodeId,
        /// The host's problem.
        problem: HostProblem,
    },
    /// A later change of hosts has taken the place of this one. The group has, or is moving to,
    /// the hosts of the later change.
    #[error(
        "a later change of the hosts of group {0} has replaced this one; look at the group's \
         status before you repeat it"
    )]
    Replaced(GroupId),
    /// The group would stall, because too few of the requested hosts are running and intact.
    #[error(
        "too few of the requested hosts of group {0} are running and up to date to form a \
         majority; nothing was changed, start them or choose others"
    )]
    NoQuorum(GroupId),
    /// The group had no leader for as long as a request may wait.
    #[error(
        "group {0} had no leader in time; nothing was changed, check that a majority of its hosts \
         is running and try again"
    )]
    NoLeader(GroupId),
    /// The hosts of the group are being changed.
    #[error(
        "the hosts of group {0} are being changed; nothing was changed, try again once no host is \
         joining"
    )]
    ChangingHosts(GroupId),
    /// Another split of the group is in progress, or has come first.
    #[error(
        "another split of group {0} has come first; this one has changed nothing, check what the \
         group holds now before you split it again"
    )]
    Splitting(GroupId),
    /// The outcome is unknown, because the leader was lost or this host's member has stopped.
    #[error(
        "the operation on group {0} was begun and may still take effect; check the status once \
         the group has a leader"
    )]
    InDoubt(GroupId),
    /// Leadership was to move to a host that has no vote in the group.
    #[error("host {host} has no vote in group {group}; nothing was changed, name one of its hosts")]
    NotVoter {
        /// The group.
        group: GroupId,
        /// The host.
        host: NodeId,
    },
    /// The host did not take over leadership in time.
    #[error(
        "host {host} did not become the leader of group {group} in time; check that it is running \
         and has caught up"
    )]
    NotTransferred {
        /// The group.
        group: GroupId,
        /// The host.
        host: NodeId,
    },
    /// A command of a split cannot be encoded, is larger than 16 KiB, or has a version that not
    /// all members support.
    #[error("a command of the split, which may have 16 KiB at most, was refused: {0}")]
    Command(#[source] ProposeError),
    /// The state machine supports no snapshots, and the new group of a split starts from one.
    #[error(
        "group {0} cannot be split, because its state machine supports no snapshots; nothing was \
         changed, implement `raw::StateMachine::snapshots`"
    )]
    NoSnapshots(GroupId),
    /// The backup from which a group was to be restored cannot be read, or the state machine
    /// rejects it.
    #[error("no group was created: {0}")]
    Restore(String),
    /// The group has a leader, or a majority of its hosts is running and can elect one.
    #[error(
        "group {0} has a leader or a majority of its hosts is running, so forcing it could lose \
         writes; nothing was changed, use `set_hosts` to replace failed hosts"
    )]
    HasQuorum(GroupId),
    /// Only a failed member can be discarded.
    #[error(
        "the member of group {0} on this host has not failed; nothing was changed, use `set_hosts` \
         to move it away or `delete` to end the group"
    )]
    NotFailed(GroupId),
    /// Too many operations are in progress on this host.
    #[error("too many operations on groups are in progress; nothing was changed, retry later")]
    Busy,
    /// This host is stopping. The operation may still take effect.
    #[error("this host is stopping; the operation may still take effect")]
    Stopped,
}

impl GroupError {
    /// Whether repeating the call is safe and may succeed, later or on another member. An error
    /// that is [in doubt](Self::is_in_doubt) never counts, although `set_hosts`,
    /// `transfer_leadership` and `delete` may be repeated after one too. `create_as` must never be
    /// repeated with the same ID.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Host { problem, .. } | Self::Withdrawn { problem, .. } => {
                matches!(problem, HostProblem::Down | HostProblem::Full | HostProblem::Stuck)
            }
            Self::NotHere(_)
            | Self::Opening(_)
            | Self::Blocked(_)
            | Self::Failed { .. }
            | Self::NoQuorum(_)
            | Self::NoLeader(_)
            | Self::ChangingHosts(_)
            | Self::NotTransferred { .. }
            | Self::Busy => true,
            // This includes `Replaced` and `Splitting`: a blind repetition would undo the later
            // change of hosts, or split a group whose contents have changed.
            _ => false,
        }
    }

    /// Whether the call may have taken effect, or may yet do so.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        matches!(self, Self::InDoubt(_) | Self::Stopped)
    }
}

/// Why a host cannot take a new member.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum HostProblem {
    /// The root group has no member with the host's ID.
    #[error("is no member of the cluster")]
    Unknown,
    /// This host has no connection to that host.
    #[error("is down")]
    Down,
    /// The disk with the host's Raft log is short of space.
    #[error("has a full disk")]
    Full,
    /// The host was started without groups.
    #[error("runs no groups")]
    NoGroups,
    /// The host's program does not support the versions that the group has reached.
    #[error("runs a program that is too old for the group")]
    Outdated,
    /// The host's new member has stopped with an error.
    #[error("has started a member that has failed")]
    MemberFailed,
    /// The host is running, but its member has not responded for a long time, or has not caught up
    /// within an hour.
    #[error("does not catch up")]
    Stuck,
}

impl HostProblem {
    fn advice(self) -> &'static str {
        match self {
            HostProblem::Unknown => "check the ID, or add the host to the root group first",
            HostProblem::Down => "start it or choose another host",
            HostProblem::Full => "free some space or choose another host",
            HostProblem::NoGroups => "start it with `Node::start_with_groups`",
            HostProblem::Outdated => "upgrade it",
            HostProblem::Stuck | HostProblem::MemberFailed => {
                "look for the reason in its log, or choose another host"
            }
        }
    }
}
