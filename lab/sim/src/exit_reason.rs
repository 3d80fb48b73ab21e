//! Why a simulated process exits. The world reacts to it, and the ledger of corruptions decides
//! whether a fault explains it.

use std::io;

use jangada::raw::{ForceError, OwnStateError, StartError};
use jangada_raft::NodeId;
use jangada_wal::{OpenError, WalError};

/// Why a process ends on its own, or does not start.
#[derive(Debug, thiserror::Error)]
pub enum ExitReason {
    /// A file other than the log's has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The log cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The open log has failed.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The state machine or the member's saved state is unusable.
    #[error("{0}")]
    Start(String),
    /// This member has applied its own removal.
    #[error("member {0} was removed")]
    Removed(NodeId),
    /// The program is too old for the cluster version.
    #[error("the program is too old for the cluster")]
    TooOld,
    /// This peer has recognised the disk as a clone.
    #[error("member {0} has recognised the disk as a copy")]
    Copy(NodeId),
}

impl From<ForceError> for ExitReason {
    fn from(error: ForceError) -> ExitReason {
        match error {
            ForceError::Log(error) => ExitReason::Wal(error),
            error => ExitReason::Start(error.to_string()),
        }
    }
}

impl From<OwnStateError> for ExitReason {
    fn from(error: OwnStateError) -> ExitReason {
        match error {
            OwnStateError::Io(error) => ExitReason::Io(error),
            error => ExitReason::Start(error.to_string()),
        }
    }
}

impl From<StartError> for ExitReason {
    fn from(error: StartError) -> ExitReason {
        match error {
            StartError::Removed(id) => ExitReason::Removed(id),
            StartError::Version { .. } => ExitReason::TooOld,
            error => ExitReason::start(error),
        }
    }
}

impl ExitReason {
    pub(crate) fn start(error: impl std::fmt::Display) -> ExitReason {
        ExitReason::Start(error.to_string())
    }

    pub(crate) fn is_full(&self) -> bool {
        match self {
            ExitReason::Io(error) => error.kind() == io::ErrorKind::StorageFull,
            ExitReason::Open(error) => matches!(error, OpenError::Full),
            ExitReason::Wal(error) => matches!(error, WalError::Full),
            ExitReason::Start(_)
            | ExitReason::Removed(_)
            | ExitReason::TooOld
            | ExitReason::Copy(_) => false,
        }
    }
}
