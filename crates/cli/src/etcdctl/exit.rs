//! etcdctl's exit statuses, and its texts for the errors of a call.

use std::io;

use jangada_etcd::errors::ApiError;
use tonic::{Code, Status};

use crate::failure::Failure;

/// A request failed, or a flag is unknown or malformed.
pub(super) const ERROR: u8 = 1;
/// The login failed. Some lease commands also use it for a failed request.
pub(super) const BAD_CONNECTION: u8 = 2;
/// The text on standard input is malformed.
pub(super) const INVALID_INPUT: u8 = 3;
/// A flag has a value that the command does not support.
pub(super) const BAD_FEATURE: u8 = 4;
/// A watch or a snapshot ended early.
pub(super) const INTERRUPTED: u8 = 5;
/// The operands are wrong, or flags contradict each other.
pub(super) const BAD_ARGUMENTS: u8 = 128;
/// What a shell reports of a program that SIGPIPE has ended.
const BROKEN_PIPE: u8 = 141;

/// The text of every time limit that has passed.
pub(super) const DEADLINE_EXCEEDED: &str = "context deadline exceeded";

/// An unsuccessful end of the program.
#[derive(Debug)]
pub(super) struct Exit {
    pub(super) status: u8,
    /// `None` if the command has printed its own report.
    pub(super) message: Option<String>,
}

impl Exit {
    pub(super) fn new(status: u8, message: impl Into<String>) -> Exit {
        Exit { status, message: Some(message.into()) }
    }

    pub(super) fn error(message: impl Into<String>) -> Exit {
        Exit::new(ERROR, message)
    }

    pub(super) fn bad_arguments(message: impl Into<String>) -> Exit {
        Exit::new(BAD_ARGUMENTS, message)
    }

    pub(super) fn already_reported() -> Exit {
        Exit { status: ERROR, message: None }
    }

    /// Prints the message, and returns the exit status.
    pub(super) fn report(self) -> u8 {
        if let Some(message) = self.message {
            tell!("Error: {message}");
        }
        self.status
    }

    pub(super) fn text(&self) -> &str {
        self.message.as_deref().unwrap_or_default()
    }

    /// Gives a failed request another exit status. A failed login keeps its own.
    pub(super) fn with_status(self, status: u8) -> Exit {
        if self.status == ERROR { Exit { status, ..self } } else { self }
    }

    /// Says what a failed request was for. A failed login keeps its text.
    pub(super) fn while_trying(self, action: &str) -> Exit {
        if self.status != ERROR {
            return self;
        }
        Exit::error(format!("failed to {action} ({})", self.text()))
    }
}

/// Errors of the server that are missing in the table of etcd's client.
const UNKNOWN_TO_THE_CLIENT: [&str; 9] = [
    "context deadline exceeded",
    "invalid client api version",
    "mvcc: database space exceeded on this member's disk; use another member",
    "permission not given",
    "request canceled",
    "request timed out, leader transfer took too long",
    "request timed out, waiting for the applied index took too long",
    "unknown method",
    "watch canceled",
];

/// etcd's client prints the bare text of the errors that it knows, and gRPC's form of all others.
pub(super) fn status_text(status: &Status) -> String {
    let text = status.message();
    let reason = text.strip_prefix("etcdserver: ").filter(|_| ApiError::of_text(text).is_some());
    if reason.is_some_and(|reason| !UNKNOWN_TO_THE_CLIENT.contains(&reason)) {
        return text.to_owned();
    }
    match status.code() {
        Code::Cancelled => format!("rpc error: code = Canceled desc = {text}"),
        code => format!("rpc error: code = {code:?} desc = {text}"),
    }
}

impl From<Status> for Exit {
    fn from(status: Status) -> Exit {
        Exit::error(status_text(&status))
    }
}

impl From<Failure> for Exit {
    fn from(failure: Failure) -> Exit {
        match failure {
            Failure::Usage(description) => Exit::bad_arguments(description),
            Failure::Failed(description) | Failure::Unanswered(description) => {
                Exit::error(description)
            }
            Failure::AlreadyReported => Exit::already_reported(),
            Failure::Unread => Exit { status: BROKEN_PIPE, message: None },
            Failure::Command(status) => Exit { status, message: None },
        }
    }
}

impl From<io::Error> for Exit {
    fn from(error: io::Error) -> Exit {
        Failure::from(error).into()
    }
}
