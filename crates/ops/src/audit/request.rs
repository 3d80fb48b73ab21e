//! The fields that the line of a client's request has in every front (`docs/operating/audit.md`).

use std::net::SocketAddr;

use serde::Serialize;

/// Who has asked for what, and how that has ended. A front passes this to
/// [`AuditLog::record`](super::AuditLog::record).
#[derive(Debug, Serialize)]
pub struct RequestLine<'a, A> {
    /// The authenticated user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<&'a str>,
    /// The common name of the client's verified certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<&'a str>,
    /// The client's address and port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remote: Option<SocketAddr>,
    /// What the client has asked for, as a JSON object with the field `action`.
    #[serde(flatten)]
    pub action: &'a A,
    /// How the request has ended.
    #[serde(flatten)]
    pub outcome: Outcome<'a>,
}

/// How a request has ended. Each variant's name is the line's `result`.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum Outcome<'a> {
    /// The request was carried out.
    Ok {
        /// The store's revision afterwards, if the request was a command of the store.
        #[serde(skip_serializing_if = "Option::is_none")]
        revision: Option<i64>,
    },
    /// The request was not carried out, and never will be.
    Failed {
        /// The error's text.
        error: &'a str,
    },
    /// The request may have been carried out. For example, it has timed out or its client has left.
    Unknown {
        /// The error's text, if the front has an error for this case.
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<&'a str>,
    },
    /// The client had no access.
    Refused {
        /// The error's text.
        error: &'a str,
    },
}
