//! Errors of commands and their exit statuses.

use std::fmt;
use std::io::ErrorKind;

use jangada_server::config::ConfigError;

/// Why a command failed, as the message that the user gets.
#[derive(Debug)]
pub enum Failure {
    /// The command line is invalid; exit status 2.
    Usage(String),
    /// The command failed; exit status 1.
    Failed(String),
    /// No member has responded; exit status 1.
    Unanswered(String),
    /// The command failed and has printed the reason already; exit status 1.
    AlreadyReported,
    /// The reader of the output has closed it, as in `| head -1`; exit status 0.
    Unread,
    /// The command that was run has exited with this status, and has printed its own errors.
    Command(u8),
}

impl Failure {
    pub(crate) fn exit_status(&self) -> u8 {
        match self {
            Failure::Unread => 0,
            Failure::Usage(_) => 2,
            Failure::Failed(_) | Failure::Unanswered(_) | Failure::AlreadyReported => 1,
            Failure::Command(status) => *status,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Usage(description)
            | Failure::Failed(description)
            | Failure::Unanswered(description) => f.write_str(description),
            Failure::Unread | Failure::AlreadyReported | Failure::Command(_) => Ok(()),
        }
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Failure {
        if error.is_usage() {
            return Failure::Usage(error.to_string());
        }
        Failure::Failed(error.to_string())
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Failure {
        if error.kind() == ErrorKind::BrokenPipe {
            return Failure::Unread;
        }
        Failure::Failed(format!("the output cannot be written: {error}"))
    }
}
