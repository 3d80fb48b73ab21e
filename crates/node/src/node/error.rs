//! Errors of a networked member.

use std::path::PathBuf;

use jangada_raft::NodeId;
use jangada_wal::{Identity, OpenError, WalError};

use super::forced::ForceError;
use crate::applied_state::MetadataError;
use crate::member::{StartError, StopReason};
use crate::saved::SavedError;

/// Why a member cannot run.
#[derive(Debug)]
#[non_exhaustive]
pub enum NodeError {
    /// The log cannot be opened.
    Log {
        /// The log's directory.
        directory: PathBuf,
        /// Why.
        error: OpenError,
    },
    /// The [`LogStore`](crate::LogStore) fails, or does not hold what was written to it.
    LogStore(std::io::Error),
    /// The log belongs to another member or cluster.
    Foreign {
        /// The log's directory.
        directory: PathBuf,
        /// Whose log it is.
        found: Identity,
        /// Whose log it should be.
        wanted: Identity,
    },
    /// The state machine holds the state of another cluster than the log's.
    ForeignState {
        /// The log's directory.
        directory: PathBuf,
    },
    /// Reading the log's last entry failed.
    Read(WalError),
    /// The saved state cannot be read.
    Saved(SavedError),
    /// The member cannot force a new cluster.
    Force(ForceError),
    /// The log and the state machine do not match.
    Start(StartError),
    /// A listener cannot be bound or used.
    Listen {
        /// The address.
        address: String,
        /// Why.
        error: std::io::Error,
    },
    /// The configuration does not list this member.
    NotAMember(NodeId),
    /// The configuration exceeds a limit.
    Config(String),
    /// The member has stopped by itself.
    Ended(StopReason),
    /// Randomness, a thread or the transport is unavailable.
    System(std::io::Error),
}

impl std::fmt::Display for NodeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            NodeError::Log { directory, error } => {
                write!(f, "the log in {} cannot be opened: {error}", directory.display())
            }
            NodeError::Foreign { directory, found, wanted } => write!(
                f,
                "the log in {} belongs to member {:x} of cluster {:x}, group {}, but this is \
                 member {:x} of cluster {:x}, group {}; start it with the flags it was created \
                 with, or give this member an empty data directory",
                directory.display(),
                found.member,
                found.cluster,
                found.group,
                wanted.member,
                wanted.cluster,
                wanted.group
            ),
            NodeError::ForeignState { directory } => write!(
                f,
                "the state machine belongs to another cluster than the log in {}: the two have no \
                 member in common; check both directories, and put this member's own state back, \
                 or move the foreign state away if other members have the right one",
                directory.display()
            ),
            NodeError::LogStore(error) => write!(f, "the log store cannot be opened: {error}"),
            NodeError::Read(error) => error.fmt(f),
            NodeError::Saved(error) => error.fmt(f),
            NodeError::Force(error) => write!(f, "no cluster of this member alone: {error}"),
            NodeError::Start(error) => error.fmt(f),
            NodeError::Listen { address, error } => {
                write!(f, "cannot listen for peers on {address}: {error}")
            }
            NodeError::NotAMember(id) => {
                write!(f, "member {id} is not among the members; add it to the list")
            }
            NodeError::Config(sentence) => write!(f, "invalid configuration: {sentence}"),
            NodeError::Ended(stop_reason) => stop_reason.fmt(f),
            NodeError::System(error) => write!(f, "the system does not let it run: {error}"),
        }
    }
}

impl std::error::Error for NodeError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            NodeError::Log { error, .. } => Some(error),
            NodeError::Listen { error, .. } | NodeError::System(error) => Some(error),
            NodeError::Read(error) => std::error::Error::source(error),
            NodeError::Saved(error) => std::error::Error::source(error),
            NodeError::Start(error) => std::error::Error::source(error),
            NodeError::Force(error) => Some(error),
            NodeError::LogStore(error) => Some(error),
            _ => None,
        }
    }
}

impl From<StartError> for NodeError {
    fn from(error: StartError) -> NodeError {
        NodeError::Start(error)
    }
}

impl From<MetadataError> for NodeError {
    fn from(error: MetadataError) -> NodeError {
        NodeError::Start(StartError::Metadata(error))
    }
}
