//! The codec of leader calls and their responses, which have only a fixed part.

use bytes::{BufMut, Bytes, BytesMut};

use super::decode::Fields;
use super::{DecodeError, EncodeError};
use crate::{LeaderCallRejection, PeerMessage};

/// The most bytes of a request or response. This is enough for about a thousand small requests
/// together, and little compared with the entries on the same connection.
pub const LEADER_CALL_BYTES_MAX: usize = 256 << 10;

/// Marks a response that has the application's bytes.
const ANSWERED: u8 = 0;
/// Marks a response that has only a [`LeaderCallRejection`].
const REFUSED: u8 = 1;

pub(super) fn fixed_bytes(message: &PeerMessage) -> Result<usize, EncodeError> {
    let (head, bytes) = match message {
        PeerMessage::LeaderCall { bytes, .. } => (16, bytes.len()),
        PeerMessage::LeaderCallResponse { outcome, .. } => {
            (24, outcome.as_ref().map_or(0, Bytes::len))
        }
        _ => unreachable!("only leader calls and their responses are encoded here"),
    };
    if bytes > LEADER_CALL_BYTES_MAX { Err(EncodeError::Payload(bytes)) } else { Ok(head + bytes) }
}

pub(super) fn put(message: &PeerMessage, out: &mut BytesMut) {
    match message {
        PeerMessage::LeaderCall { boot_id, number, bytes } => {
            out.put_u64_le(*boot_id);
            out.put_u64_le(*number);
            out.put_slice(bytes);
        }
        PeerMessage::LeaderCallResponse { boot_id, number, outcome } => {
            out.put_u64_le(*boot_id);
            out.put_u64_le(*number);
            let (choice, reason) = match outcome {
                Ok(_) => (ANSWERED, 0),
                Err(reason) => (REFUSED, *reason as u8),
            };
            out.put_u8(choice);
            out.put_u8(reason);
            out.put_bytes(0, 6);
            out.put_slice(outcome.as_ref().map_or(&[], |bytes| bytes));
        }
        _ => unreachable!("only leader calls and their responses are encoded here"),
    }
}

fn rest(fields: &mut Fields<'_>) -> Result<Bytes, DecodeError> {
    let rest = fields.rest();
    if rest.len() > LEADER_CALL_BYTES_MAX {
        return Err(DecodeError::Long);
    }
    Ok(Bytes::copy_from_slice(rest))
}

pub(super) fn leader_call(fields: &mut Fields<'_>) -> Result<PeerMessage, DecodeError> {
    let (boot_id, number) = (fields.u64()?, fields.u64()?);
    Ok(PeerMessage::LeaderCall { boot_id, number, bytes: rest(fields)? })
}

pub(super) fn leader_call_response(fields: &mut Fields<'_>) -> Result<PeerMessage, DecodeError> {
    let (boot_id, number) = (fields.u64()?, fields.u64()?);
    let (choice, reason) = (fields.u8()?, fields.u8()?);
    fields.zero(6)?;
    let outcome = match choice {
        ANSWERED if reason == 0 => Ok(rest(fields)?),
        ANSWERED => return Err(DecodeError::Reserved),
        REFUSED => Err(LeaderCallRejection::of(reason).ok_or(DecodeError::Choice(reason))?),
        other => return Err(DecodeError::Choice(other)),
    };
    Ok(PeerMessage::LeaderCallResponse { boot_id, number, outcome })
}
