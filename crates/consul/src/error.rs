//! The reasons why a request fails. The texts are Consul's wherever a client is known to match
//! them.

use http::StatusCode;
use jangada_kv::KvError;
use jangada_ops::RequestError;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed request. Its text becomes the body of the HTTP response.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The request is invalid, or the state does not allow it. Holds the response's status and
    /// text.
    #[error("{1}")]
    Refused(StatusCode, String),
    #[error("Permission denied")]
    PermissionDenied,
    #[error("ACL not found")]
    UnknownToken,
    #[error("{}", request_text(*.0))]
    Request(#[from] RequestError),
    #[error(transparent)]
    Store(#[from] KvError),
    /// The transaction has exceeded its budget. The member raises the budget and runs the
    /// transaction again, so a client sees this error only if the member runs out of attempts.
    #[error("the transaction needs {0:?}")]
    Needs(Need),
}

/// A resource that a transaction needs in order to continue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Need {
    /// A thread on which the transaction may wait for the disk, or compute for a long time.
    Thread,
    /// More of the limiter's memory for responses.
    Memory,
    /// The cluster time, which a member may have to wait for after a restart.
    Time,
    /// The ages of the store's revisions, as they are after this pause.
    Ages { pause: std::time::Duration },
}

impl Error {
    pub(crate) fn bad_request(text: impl Into<String>) -> Error {
        Error::Refused(StatusCode::BAD_REQUEST, text.into())
    }

    pub(crate) fn not_found(text: impl Into<String>) -> Error {
        Error::Refused(StatusCode::NOT_FOUND, text.into())
    }

    /// Returns an error with the status 500. Consul reports some mistakes of a client in this way,
    /// such as an invalid session, so its clients expect that status.
    pub(crate) fn failed(text: impl Into<String>) -> Error {
        Error::Refused(StatusCode::INTERNAL_SERVER_ERROR, text.into())
    }

    /// Returns the error for a feature of Consul that Jangada does not have, with the status 501.
    pub(crate) fn unsupported(what: &str) -> Error {
        let text = format!("Jangada does not support {what}; see docs/consul/differences.md");
        Error::Refused(StatusCode::NOT_IMPLEMENTED, text)
    }

    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Error::Refused(status, _) => *status,
            Error::PermissionDenied | Error::UnknownToken => StatusCode::FORBIDDEN,
            Error::Request(RequestError::Busy) => StatusCode::TOO_MANY_REQUESTS,
            Error::Request(RequestError::TooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
            Error::Request(_) | Error::Store(_) | Error::Needs(_) => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        }
    }
}

/// Returns the text of a member's error, in Consul's words if the cluster has no leader.
fn request_text(error: RequestError) -> String {
    match error {
        RequestError::NoLeader | RequestError::NotProposed => "No cluster leader".to_owned(),
        other => other.to_string(),
    }
}
