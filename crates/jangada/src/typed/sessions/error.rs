//! The errors of a session's client, and of the stored table.

use serde::{Deserialize, Serialize};

use super::limits::{REPLY_BYTES, SESSION_BYTES};
use super::table::SessionRefusal;
use crate::member::ProposeError;

/// Why a command of a session has no reply.
///
/// After any error except [`SessionError::ReplyLost`], a [`Session`](crate::Session) sends no
/// further commands, because a command must not be applied without those before it. Open another
/// session to continue.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SessionError {
    /// The session was idle for too long, was evicted, or was closed.
    #[error("the session has expired; {}; open another session", outcome(*.in_doubt))]
    Expired {
        /// Whether the command may have been applied.
        in_doubt: bool,
    },
    /// An earlier command of the session has failed, so this one was given up.
    #[error(
        "an earlier command of the session failed (serial {failed_serial}); {}; open another \
         session",
        outcome(*.in_doubt)
    )]
    Aborted {
        /// The serial number of the command that failed. That command's error says why.
        failed_serial: u64,
        /// Whether this command may have been applied, or may yet be. If so, all earlier ones are
        /// applied too.
        in_doubt: bool,
    },
    /// All of the session's members have stopped.
    #[error("every member that the session knows has stopped; {}", outcome(*.in_doubt))]
    Stopped {
        /// Whether the command may have been applied, or may yet be.
        in_doubt: bool,
    },
    /// The leader's disk is nearly full, and the command frees no space.
    #[error("the leader's disk is nearly full; {}; free some space", outcome(*.in_doubt))]
    NoSpace {
        /// Whether the command may have been applied, or may yet be.
        in_doubt: bool,
    },
    /// All of the session's running members are quarantined.
    #[error(
        "every member that the session knows is quarantined; {}; ask another member",
        outcome(*.in_doubt)
    )]
    Quarantined {
        /// Whether the command may have been applied, or may yet be.
        in_doubt: bool,
    },
    /// The command was applied, but its reply was lost and too large to store. The session goes on.
    #[error("the command was applied once, but its reply was lost and was too large to store")]
    ReplyLost,
    /// A command with this serial number was applied, and its reply was acknowledged. This call
    /// applied nothing.
    #[error(
        "the session has used this serial number and acknowledged its reply; continue it in one \
         process only, with the serial number of its first command without a reply"
    )]
    StaleSerial,
    /// The session has not applied all commands before this serial number. This call applied
    /// nothing.
    #[error(
        "an earlier command of the session has not been applied, so neither was this one; continue \
         with the serial number of the first command without a reply"
    )]
    SkippedSerial,
    /// The command is larger than an entry may be, which is 64 MiB. It was not applied.
    #[error("the command is larger than an entry may be; it was not applied")]
    TooLarge,
    /// Not all members support the command's version. It was not applied.
    #[error(
        "not all members support the version of the command; it was not applied, upgrade them \
         first"
    )]
    UnsupportedVersion,
    /// See [`ProposeError::Unencodable`]. The command was not applied.
    #[error("{}", ProposeError::Unencodable)]
    Unencodable,
    /// The session held 1,048,576 commands or 256 MiB without a reply. This one was not applied.
    #[error(
        "too many commands of the session wait for their replies; this one was not applied; await \
         replies before you propose more, in another session"
    )]
    Overloaded,
    /// One attempt has failed, and it is safe to repeat the call on any member. A
    /// [`Session`](crate::Session) retries automatically, so only calls such as
    /// [`Handle::propose_in_session`](crate::Handle::propose_in_session) return this error.
    ///
    /// The inner error describes only this attempt. An earlier one may be applied even if it says
    /// that the command was not, so its text is left out.
    #[error(
        "this attempt has failed ({0:?}), but it or an earlier one may be applied; repeat the \
         request with the same serial number"
    )]
    Unavailable(ProposeError),
}

/// The part of an error's text that says whether the command was applied.
fn outcome(in_doubt: bool) -> &'static str {
    if in_doubt {
        "the command is applied once or not at all, so check the state before you repeat it"
    } else {
        "the command was not applied"
    }
}

impl SessionError {
    /// Whether it is safe to repeat the call, and that may succeed, later or on another member.
    /// The repeated call must have the same session and serial number.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable(_))
    }

    /// Whether the command may have been applied, or may yet be. That includes the commands that
    /// are known to be applied, but have no reply.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        match *self {
            Self::Expired { in_doubt }
            | Self::Aborted { in_doubt, .. }
            | Self::Stopped { in_doubt }
            | Self::NoSpace { in_doubt }
            | Self::Quarantined { in_doubt } => in_doubt,
            // An earlier attempt with the same serial number has been applied, or may have been.
            Self::Unavailable(_) | Self::ReplyLost | Self::StaleSerial => true,
            _ => false,
        }
    }

    /// The error for a failed attempt. The error is [`SessionError::Unavailable`] if another
    /// attempt may succeed.
    pub(super) fn of_attempt(error: ProposeError, in_doubt: bool) -> SessionError {
        match error {
            ProposeError::TooLarge => SessionError::TooLarge,
            ProposeError::UnsupportedVersion => SessionError::UnsupportedVersion,
            ProposeError::Unencodable => SessionError::Unencodable,
            ProposeError::NoSpace => SessionError::NoSpace { in_doubt },
            ProposeError::NoLeader
            | ProposeError::TermEnded
            | ProposeError::Busy
            | ProposeError::InDoubt
            | ProposeError::Quarantined
            | ProposeError::Stopped => SessionError::Unavailable(error),
        }
    }

    /// The error for a refused command. `in_doubt` says whether an earlier attempt may have been
    /// applied.
    pub(super) fn of_refusal(refusal: SessionRefusal, in_doubt: bool) -> SessionError {
        match refusal {
            SessionRefusal::Unknown => SessionError::Expired { in_doubt },
            SessionRefusal::Answered => SessionError::StaleSerial,
            SessionRefusal::Ahead => SessionError::SkippedSerial,
            SessionRefusal::NotKept => SessionError::ReplyLost,
            SessionRefusal::Unreadable => unreachable!("a client encodes valid session commands"),
        }
    }
}

/// Why the table of sessions cannot be set up or loaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SessionTableError {
    /// A row's version is not supported.
    #[error(
        "the stored sessions have version {0}, which this program does not support; start a \
         program that is at least as new as the program that wrote them"
    )]
    Version(u16),
    /// The rows were stored with other limits.
    #[error(
        "the stored sessions have other limits; SESSION_LIMITS cannot change during the life of a \
         cluster, so start with those that it was created with"
    )]
    ChangedLimits,
    /// The limits leave no room for a single session.
    #[error(
        "SESSION_LIMITS leave no room for a session; make sessions_max, in_flight_max and timeout \
         positive, and keep session_bytes_max + {REPLY_BYTES} * in_flight_max + {SESSION_BYTES} \
         within table_bytes_max and below 4 GiB"
    )]
    InvalidLimits,
    /// The rows are truncated, too long or inconsistent.
    #[error(
        "the stored sessions are truncated or inconsistent; restore the member from a backup, or \
         remove it and add it again"
    )]
    Corrupted,
}
