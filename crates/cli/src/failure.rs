//! Errors of commands and their exit statuses.

use std::fmt;
use std::io::ErrorKind;

use jangada_server::config::ConfigError;

#[derive(Debug)]
pub(crate) enum Failure {
    Usage(String),
    Failed(String),
    Unanswered(String),
    AlreadyReported,
    /// The output was closed, as by `| head -1`.
    Unread,
    /// The exit status of a child command.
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
            Failure::Usage(sentence)
            | Failure::Failed(sentence)
            | Failure::Unanswered(sentence) => f.write_str(sentence),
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
