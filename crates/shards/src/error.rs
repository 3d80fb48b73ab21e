//! Why a call or a start has failed.

use std::fmt::Display;

use jangada::{ConfigError, NodeError, NodeId};
use serde::{Deserialize, Serialize};

use crate::role::AccessRole;

/// Why a call of a [`Client`](crate::Client) has failed. Nothing was changed, unless the variant
/// says otherwise.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Error {
    /// No shard has this name.
    #[error("there is no shard {0:?}; check the name, or create the shard")]
    NotFound(String),
    /// A restore needs a free name, but a shard has this one.
    #[error("the shard {0:?} exists; restore under another name, or delete it first")]
    Exists(String),
    /// The input is no backup of a shard, or is truncated or corrupted.
    #[error("the backup is damaged: {0}; nothing was restored, so try another backup")]
    DamagedBackup(String),
    /// The caller's reader or writer has failed during a backup or a restore.
    #[error("cannot read or write the backup: {0}")]
    Io(String),
    /// A key, a command, a query or an answer exceeds its limit.
    #[error("{0}")]
    TooLarge(String),
    /// A value cannot be encoded, or the other side cannot decode it.
    #[error("{0}")]
    Encoding(String),
    /// The hosts do not support the version of the command or the query yet.
    #[error("the hosts do not support the version of the request; upgrade them first")]
    UnsupportedVersion,
    /// [`Shard::query`](crate::Shard::query) has panicked.
    #[error("the query has panicked; see the host's log")]
    QueryPanicked,
    /// The cluster has no host with this ID.
    #[error("the cluster has no host {}; the health lists its hosts", .0.0)]
    UnknownHost(NodeId),
    /// Without this host, too few would remain for the replicas of a range.
    #[error("too few hosts would remain without host {}; add and start another one first", .0.0)]
    TooFewHosts(NodeId),
    /// A host that was named as lost still runs. Earlier steps of the recovery stay in effect.
    #[error(
        "host {} still has an open connection; end its process even if that hangs, and name only \
         hosts that are stopped for good", .0.0
    )]
    HostRuns(NodeId),
    /// A forced recovery needs this host, which does not answer for the reason in the text. Earlier
    /// steps of the recovery stay in effect.
    #[error(
        "host {} may have the last replica of a range; start it, or stop it for good and name it \
         as lost: {}", .0.0, .1
    )]
    HostMissing(NodeId, String),
    /// The call needs this role, which the client's certificate lacks.
    #[error(
        "permission denied: the call needs the {} role; use a certificate whose common name \
         begins with {:?}", .0, .0.prefix()
    )]
    Denied(AccessRole),
    /// An argument is invalid, such as a name or an address.
    #[error("{0}")]
    Invalid(String),
    /// The client has retried for its whole timeout. The text is the last reason.
    #[error("{0}")]
    Unavailable(String),
    /// The call takes effect once or not at all, now or later. It is safe to repeat any call except
    /// a proposal.
    #[error("the outcome is unknown: {0}")]
    InDoubt(String),
    /// The command was applied once, but its reply was too large to be sent or to be repeated.
    #[error("the command was applied, but its reply is too large; read large results by a query")]
    ReplyLost,
}

impl Error {
    /// Whether it is safe to repeat any call after this error, and that may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Error::Unavailable(_)
                | Error::UnsupportedVersion
                | Error::HostRuns(_)
                | Error::HostMissing(..)
        )
    }

    /// Whether the call may have taken effect, or may yet do so.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        matches!(self, Error::InDoubt(_) | Error::ReplyLost)
    }

    pub(crate) fn invalid(reason: impl Display) -> Error {
        Error::Invalid(reason.to_string())
    }

    pub(crate) fn unavailable(reason: impl Display) -> Error {
        Error::Unavailable(reason.to_string())
    }

    pub(crate) fn in_doubt(reason: impl Display) -> Error {
        Error::InDoubt(reason.to_string())
    }

    /// Whether another attempt may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        self.is_retryable() || matches!(self, Error::InDoubt(_))
    }

    /// The error of a call that changes nothing, and so cannot be in doubt.
    pub(crate) fn without_doubt(self) -> Error {
        match self {
            Error::InDoubt(reason) => Error::Unavailable(reason),
            other => other,
        }
    }

    /// The error of a call that is safe to repeat. If an earlier attempt `is_in_doubt`, it must not
    /// claim that nothing was changed.
    pub(crate) fn after_attempts(self, is_in_doubt: bool) -> Error {
        match self {
            Error::Unavailable(reason) if is_in_doubt => Error::InDoubt(reason),
            other => other,
        }
    }

    /// The error of a call of which an earlier attempt may have taken effect.
    pub(crate) fn with_doubt(self) -> Error {
        if self.is_in_doubt() { self } else { Error::in_doubt(self) }
    }
}

/// Why a host cannot start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HostStartError {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The host's node cannot start.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// A certificate or a key cannot be used.
    #[cfg(feature = "tls")]
    #[error(transparent)]
    Tls(#[from] jangada_tls::TlsError),
    /// The system refuses a port, a thread or a directory.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}
