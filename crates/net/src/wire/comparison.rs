//! The codec of a [`Comparison`], which has only a fixed part.

use bytes::{BufMut, BytesMut};
use jangada_raft::Index;

use super::DecodeError;
use super::decode::Fields;
use crate::{Comparison, Ruling, Subject};

/// The length of the fixed part: index, value, choice (1), subject (1) and zero (6).
pub(super) const BYTES: usize = 24;

const STATE_REQUEST: u8 = 0;
const STATE_RESPONSE: u8 = 1;
const NO_STATE: u8 = 2;
const REMINDER: u8 = 3;
const NO_MAJORITY: u8 = 4;
const MAJORITY: u8 = 5;
const TRUSTED: u8 = 6;

/// The fields of a message on the wire: choice, subject, index and value.
fn fields_of(message: Comparison) -> (u8, Subject, Index, u64) {
    match message {
        Comparison::StateRequest { index, level } => {
            (STATE_REQUEST, Subject::State, index, level.into())
        }
        Comparison::StateResponse { index, digest: Some(digest) } => {
            (STATE_RESPONSE, Subject::State, index, digest)
        }
        Comparison::StateResponse { index, digest: None } => (NO_STATE, Subject::State, index, 0),
        Comparison::Reminder(subject) => (REMINDER, subject, Index(0), 0),
        Comparison::Verdict { subject, index, ruling } => match ruling {
            Ruling::NoMajority => (NO_MAJORITY, subject, index, 0),
            Ruling::Majority(hash) => (MAJORITY, subject, index, hash),
            Ruling::Trusted(hash) => (TRUSTED, subject, index, hash),
        },
    }
}

pub(super) fn encode(message: Comparison, out: &mut BytesMut) {
    let (choice, subject, index, value) = fields_of(message);
    out.put_u64_le(index.0);
    out.put_u64_le(value);
    out.put_u8(choice);
    out.put_u8(subject as u8);
    out.put_bytes(0, 6);
}

pub(super) fn decode(fields: &mut Fields<'_>) -> Result<Comparison, DecodeError> {
    let (index, value, choice) = (fields.index()?, fields.u64()?, fields.u8()?);
    let subject = if fields.bool()? { Subject::State } else { Subject::Replies };
    fields.zero(6)?;

    let verdict = |ruling| Comparison::Verdict { subject, index, ruling };
    let message = match choice {
        STATE_REQUEST => Comparison::StateRequest { index, level: value as u16 },
        STATE_RESPONSE => Comparison::StateResponse { index, digest: Some(value) },
        NO_STATE => Comparison::StateResponse { index, digest: None },
        REMINDER => Comparison::Reminder(subject),
        NO_MAJORITY => verdict(Ruling::NoMajority),
        MAJORITY => verdict(Ruling::Majority(value)),
        TRUSTED => verdict(Ruling::Trusted(value)),
        _ => return Err(DecodeError::Choice(choice)),
    };

    // Each message has one encoding, so the fields that it does not use must be zero.
    if fields_of(message) != (choice, subject, index, value) {
        return Err(DecodeError::Choice(choice));
    }
    Ok(message)
}
