//! The encoding of session commands.

use bytes::{BufMut, BytesMut};
use jangada_entry::EntryBuilder;
use jangada_raft::LogId;
use serde::{Deserialize, Serialize};

use crate::typed::digest::digest;

/// The ID of a session. It is below 2^53, so it is exact as a number of JSON or SQL.
///
/// A group that did not open or inherit the session refuses the ID as expired.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct SessionId(pub u64);

impl SessionId {
    /// The ID of the session that an entry of this group opens. `time_ms` is its cluster time.
    ///
    /// The index alone would not do. The halves of a split, and a forced cluster, use the same
    /// indexes again, and a client would receive the stored reply of another's command. With this
    /// hash, a foreign ID matches a given session with a chance of one in 2^53.
    #[doc(hidden)]
    #[must_use]
    pub fn opened_by(group: u64, LogId { index, term }: LogId, time_ms: u64) -> SessionId {
        SessionId(digest(&(group, index.0, term.0, time_ms))).next()
    }

    /// The following ID, which is never 0.
    pub(super) fn next(self) -> SessionId {
        SessionId(self.0 % ((1 << f64::MANTISSA_DIGITS) - 1) + 1)
    }
}

impl std::fmt::Display for SessionId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The payload of an entry of a typed state machine: a tag byte, little-endian words, and the
/// application's encoded command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SessionCommand<'a> {
    /// A command without a session, which is neither deduplicated nor ordered.
    Plain(&'a [u8]),
    /// Opens a session.
    Open,
    /// A command that is applied at most once, and only after all earlier ones of its session.
    Propose {
        /// The session.
        session: SessionId,
        /// The command's serial number in the session, from 1.
        serial: u64,
        /// The client has all replies up to this serial number, so the table may drop them.
        answered_up_to: u64,
        /// The application's command.
        command: &'a [u8],
    },
    /// Keeps the session open.
    KeepAlive(SessionId),
    /// Closes the session.
    Close(SessionId),
}

/// The tag of [`SessionCommand::Plain`]. Handles write this tag themselves, so that they can encode
/// a command straight into its entry, without a copy.
pub(crate) const PLAIN: u8 = 0;
const OPEN: u8 = 1;
const PROPOSE: u8 = 2;
const KEEP_ALIVE: u8 = 3;
const CLOSE: u8 = 4;

impl<'a> SessionCommand<'a> {
    /// Encodes the command, with room for an entry's header.
    #[must_use]
    pub fn encode(&self) -> BytesMut {
        let payload_bytes = match self {
            SessionCommand::Plain(command) => 1 + command.len(),
            SessionCommand::Open => 1,
            SessionCommand::Propose { command, .. } => 25 + command.len(),
            SessionCommand::KeepAlive(_) | SessionCommand::Close(_) => 9,
        };
        let mut buffer = EntryBuilder::buffer(payload_bytes);
        match self {
            SessionCommand::Plain(command) => {
                buffer.put_u8(PLAIN);
                buffer.extend_from_slice(command);
            }
            SessionCommand::Open => buffer.put_u8(OPEN),
            SessionCommand::Propose { session, serial, answered_up_to, command } => {
                buffer.put_u8(PROPOSE);
                buffer.put_u64_le(session.0);
                buffer.put_u64_le(*serial);
                buffer.put_u64_le(*answered_up_to);
                buffer.extend_from_slice(command);
            }
            SessionCommand::KeepAlive(session) => {
                buffer.put_u8(KEEP_ALIVE);
                buffer.put_u64_le(session.0);
            }
            SessionCommand::Close(session) => {
                buffer.put_u8(CLOSE);
                buffer.put_u64_le(session.0);
            }
        }
        buffer
    }

    /// The application's encoded command, if there is one.
    #[must_use]
    pub fn command(&self) -> Option<&'a [u8]> {
        match *self {
            SessionCommand::Plain(command) | SessionCommand::Propose { command, .. } => {
                Some(command)
            }
            SessionCommand::Open | SessionCommand::KeepAlive(_) | SessionCommand::Close(_) => None,
        }
    }

    /// Whether a leader with a nearly full disk must accept this request. Closing a session is
    /// always essential. For an application's command, `is_essential` decides.
    pub(crate) fn is_essential(&self, is_essential: impl FnOnce(&[u8]) -> bool) -> bool {
        matches!(self, SessionCommand::Close(_)) || self.command().is_some_and(is_essential)
    }

    /// Decodes an entry's payload. Returns `None` if the payload is malformed, or if a command
    /// acknowledges its own reply or a later one.
    #[must_use]
    #[inline]
    pub fn decode(payload: &'a [u8]) -> Option<SessionCommand<'a>> {
        let (tag, mut rest) = payload.split_first()?;
        let command = match *tag {
            PLAIN => return Some(SessionCommand::Plain(rest)),
            PROPOSE => {
                let session = SessionId(take_u64(&mut rest)?);
                let serial = take_u64(&mut rest)?;
                let answered_up_to = take_u64(&mut rest)?;
                let command = rest;
                return (answered_up_to < serial).then_some(SessionCommand::Propose {
                    session,
                    serial,
                    answered_up_to,
                    command,
                });
            }
            OPEN => SessionCommand::Open,
            KEEP_ALIVE => SessionCommand::KeepAlive(SessionId(take_u64(&mut rest)?)),
            CLOSE => SessionCommand::Close(SessionId(take_u64(&mut rest)?)),
            _ => return None,
        };
        rest.is_empty().then_some(command)
    }
}

/// Takes a little-endian `u64` from the front of `rest`.
pub(super) fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    let (bytes, after) = rest.split_first_chunk::<8>()?;
    *rest = after;
    Some(u64::from_le_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use jangada_entry::{EntryType, ProposalId};

    fn payload(command: &SessionCommand<'_>) -> Vec<u8> {
        EntryBuilder::new(command.encode(), EntryType::Command, 1, 0, ProposalId::default())
            .payload()
            .to_vec()
    }

    #[test]
    fn encoded_session_commands_decode_to_themselves_and_truncated_ones_do_not() {
        let session = SessionId(7);
        let propose =
            SessionCommand::Propose { session, serial: 3, answered_up_to: 2, command: b"add" };
        let fixed = [
            SessionCommand::Open,
            SessionCommand::KeepAlive(session),
            SessionCommand::Close(session),
        ];
        for command in fixed {
            let bytes = payload(&command);
            assert_eq!(SessionCommand::decode(&bytes), Some(command));
            assert_eq!(SessionCommand::decode(&bytes[..bytes.len() - 1]), None);
            assert_eq!(SessionCommand::decode(&[&bytes[..], b"x"].concat()), None);
        }
        let bytes = payload(&propose);
        assert_eq!(SessionCommand::decode(&bytes), Some(propose));
        assert!((0..25).all(|length| SessionCommand::decode(&bytes[..length]).is_none()));
        let plain = SessionCommand::Plain(b"");
        assert_eq!(SessionCommand::decode(&payload(&plain)), Some(plain));
        assert_eq!(SessionCommand::decode(&[5]), None);
    }

    #[test]
    fn acknowledgement_of_own_serial_is_rejected() {
        for (serial, answered_up_to) in [(0, 0), (1, 1), (1, 2)] {
            let command = SessionCommand::Propose {
                session: SessionId(1),
                serial,
                answered_up_to,
                command: b"",
            };
            assert_eq!(SessionCommand::decode(&payload(&command)), None);
        }
    }
}
