//! Errors of a networked member.

use std::path::PathBuf;

use jangada_raft::NodeId;
use jangada_wal::{Identity, OpenError, WalError};

use super::restore::RestoreError;
use crate::identity::forced::ForceError;
use crate::identity::record::OwnStateError;
use crate::machine::applied_state::MetadataError;
use crate::machine::saved::SavedError;
use crate::member::{StartError, StopReason};

/// Why a member cannot run, in detail. The root's [`NodeError`](crate::NodeError) wraps this type.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The log cannot be opened.
    #[error("the log in {} cannot be opened: {error}", directory.display())]
    Log {
        /// The log's directory.
        directory: PathBuf,
        /// Why.
        #[source]
        error: OpenError,
    },
    /// The record of the member's own state, such as its peers' keys, cannot be read.
    #[error("this member's own state in {} cannot be read: {error}", directory.display())]
    OwnState {
        /// The log's directory.
        directory: PathBuf,
        /// Why.
        #[source]
        error: OwnStateError,
    },
    /// The [`LogStore`](crate::backend::LogStore) fails, or does not hold what was written to it.
    #[error("the log store cannot be opened: {0}")]
    LogStore(#[source] std::io::Error),
    /// The log belongs to another member or cluster.
    #[error(
        "the log in {} belongs to member {:x} of cluster {:x}, group {}, but this is member {:x} \
         of cluster {:x}, group {}; keep the directory, and start the member with the IDs that it \
         was created or restored with",
        directory.display(),
        found.member,
        found.cluster,
        found.group,
        wanted.member,
        wanted.cluster,
        wanted.group
    )]
    Foreign {
        /// The log's directory.
        directory: PathBuf,
        /// Whose log it is.
        found: Identity,
        /// Whose log it should be.
        wanted: Identity,
    },
    /// The state machine holds the state of another cluster than the log's.
    #[error(
        "the state machine belongs to another cluster than the log in {}: the two have no member \
         in common; check both directories, and put this member's own state back, or move the \
         foreign state away if other members have the right one",
        directory.display()
    )]
    ForeignState {
        /// The log's directory.
        directory: PathBuf,
    },
    /// The log holds members of further groups, which a start without groups would not run.
    #[error(
        "the log in {} holds the members of {members} groups besides the root group; start this \
         host with `Node::start_with_groups`, which runs them",
        directory.display()
    )]
    HasGroups {
        /// The log's directory.
        directory: PathBuf,
        /// How many members there are.
        members: usize,
    },
    /// The directory of the groups cannot be opened.
    #[error("the directory of the groups, {}, cannot be opened: {error}", directory.display())]
    Groups {
        /// The groups' directory.
        directory: PathBuf,
        /// Why.
        #[source]
        error: OpenError,
    },
    /// The directory of the groups holds states that belong to another log. It was not changed.
    #[error(
        "the groups in {} belong to another log than this host's; check both directories, and put \
         their own log back, or move the groups' directory away and keep it until other hosts \
         serve these groups",
        directory.display()
    )]
    ForeignGroups {
        /// The groups' directory.
        directory: PathBuf,
    },
    /// The state machine cannot be opened.
    #[error("the state machine cannot be opened: {0}")]
    Storage(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The backup was not restored.
    #[error(transparent)]
    Restore(RestoreError),
    /// The state machine has panicked while it was opened or loaded, with this message.
    #[error("the start has failed because of a panic: {0}")]
    Panicked(String),
    /// Reading the log's last entry failed.
    #[error(transparent)]
    Read(WalError),
    /// The saved state cannot be read.
    #[error(transparent)]
    Saved(SavedError),
    /// The member cannot force a new cluster.
    #[error("no cluster of this member alone: {0}")]
    Force(#[source] ForceError),
    /// The log and the state machine do not match.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A listener cannot be bound or used.
    #[error("cannot listen for peers on {address}: {error}")]
    Listen {
        /// The address.
        address: String,
        /// Why.
        #[source]
        error: std::io::Error,
    },
    /// The configuration does not list this member.
    #[error("member {0} is not among the members; add it to the list")]
    NotAMember(NodeId),
    /// The configuration exceeds a limit.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// The member has stopped of its own accord.
    #[error(transparent)]
    Ended(StopReason),
    /// Randomness, a thread or the transport is unavailable.
    #[error("the system does not let it run: {0}")]
    System(#[source] std::io::Error),
}

impl From<MetadataError> for NodeError {
    fn from(error: MetadataError) -> NodeError {
        NodeError::Start(StartError::Metadata(error))
    }
}
