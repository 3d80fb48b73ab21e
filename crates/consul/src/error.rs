//! Why a request fails. The texts are Consul's wherever a client is known to match them.

use http::StatusCode;
use jangada_kv::KvError;
use jangada_ops::RequestError;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The request is wrong, or the state does not allow it.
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
    /// Never reaches a client: the member runs the transaction again.
    #[error("the transaction needs {0:?}")]
    Needs(Need),
}

/// What a transaction cannot go on without.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Need {
    /// A thread that may wait for the disk, or work for long.
    Thread,
    /// This many bytes of the memory for responses.
    Memory(usize),
    /// The cluster's time.
    Time,
}

impl Error {
    pub(crate) fn bad_request(text: impl Into<String>) -> Error {
        Error::Refused(StatusCode::BAD_REQUEST, text.into())
    }

    pub(crate) fn not_found(text: impl Into<String>) -> Error {
        Error::Refused(StatusCode::NOT_FOUND, text.into())
    }

    /// A refusal that Consul reports as an error of the server, and so its clients expect that.
    pub(crate) fn failed(text: impl Into<String>) -> Error {
        Error::Refused(StatusCode::INTERNAL_SERVER_ERROR, text.into())
    }

    /// A part of Consul that is left out.
    pub(crate) fn left_out(what: &str) -> Error {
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

fn request_text(error: RequestError) -> String {
    match error {
        RequestError::NoLeader | RequestError::NotProposed => "No cluster leader".to_owned(),
        other => other.to_string(),
    }
}
