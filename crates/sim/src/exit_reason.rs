//! Why a simulated process exits. The world reacts to it, and the ledger of corruptions decides
//! whether a fault explains it.

use std::{fmt, io};

use jangada::ForceError;
use jangada_raft::NodeId;
use jangada_wal::{OpenError, WalError};

#[derive(Debug)]
pub(crate) enum ExitReason {
    Io(io::Error),
    Open(OpenError),
    Wal(WalError),
    Start(String),
    Removed(NodeId),
    /// The program is too old for the cluster version.
    TooOld,
    /// A peer has recognised the disk as a copy.
    Copy(NodeId),
}

impl fmt::Display for ExitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExitReason::Io(error) => error.fmt(f),
            ExitReason::Open(error) => error.fmt(f),
            ExitReason::Wal(error) => error.fmt(f),
            ExitReason::Start(text) => text.fmt(f),
            ExitReason::Removed(id) => write!(f, "member {id} was removed"),
            ExitReason::TooOld => f.write_str("the program is too old for the cluster"),
            ExitReason::Copy(witness) => {
                write!(f, "member {witness} has recognised the disk as a copy")
            }
        }
    }
}

impl From<io::Error> for ExitReason {
    fn from(error: io::Error) -> ExitReason {
        ExitReason::Io(error)
    }
}

impl From<OpenError> for ExitReason {
    fn from(error: OpenError) -> ExitReason {
        ExitReason::Open(error)
    }
}

impl From<WalError> for ExitReason {
    fn from(error: WalError) -> ExitReason {
        ExitReason::Wal(error)
    }
}

impl From<ForceError> for ExitReason {
    fn from(error: ForceError) -> ExitReason {
        match error {
            ForceError::Log(error) => ExitReason::Wal(error),
            error => ExitReason::Start(error.to_string()),
        }
    }
}

impl ExitReason {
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
