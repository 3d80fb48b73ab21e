//! Why a call or a start has failed.

use std::fmt::Display;

use jangada::{ConfigError, NodeError};
use jangada_tls::TlsError;
use serde::{Deserialize, Serialize};

/// Why a call of a [`Client`](crate::Client) has failed. Nothing was changed, unless the variant
/// says otherwise.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Error {
    /// No shard has this name.
    #[error("there is no shard {0:?}; check the name, or create the shard")]
    NotFound(String),
    /// The call cannot succeed as it is.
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
        matches!(self, Error::Unavailable(_))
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
        matches!(self, Error::Unavailable(_) | Error::InDoubt(_))
    }

    /// The error of a call that changes nothing, and so cannot be in doubt.
    pub(crate) fn without_doubt(self) -> Error {
        match self {
            Error::InDoubt(reason) => Error::Unavailable(reason),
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
pub enum StartError {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The host's node cannot start.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// A certificate or a key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The system refuses a port, a thread or a directory.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}
