//! The codec of messages between hosts, which have only a fixed part.

use bytes::{BufMut, BytesMut};

use super::decode::Fields;
use super::{DecodeError, kind};
use crate::{HostMessage, HostState};

pub(super) fn kind_of(message: &HostMessage) -> u8 {
    match message {
        HostMessage::State(_) => kind::HOST_STATE,
        HostMessage::Unknown => kind::HOST_UNKNOWN,
        HostMessage::Create { .. } => kind::HOST_CREATE,
        HostMessage::Probe => kind::HOST_PROBE,
        HostMessage::Present { .. } => kind::HOST_PRESENT,
        HostMessage::Removed => kind::HOST_REMOVED,
        HostMessage::Deleted => kind::HOST_DELETED,
    }
}

/// The size of a message's fixed part. It must match what [`put`] writes.
pub(super) fn fixed_bytes(message: &HostMessage) -> usize {
    match message {
        HostMessage::State(_) => 16,
        // The fields of a split are at the end, and only present if there is one.
        HostMessage::Create { split, .. } => 8 + split.map_or(0, |_| 16),
        HostMessage::Present { .. } => 8,
        HostMessage::Unknown | HostMessage::Probe | HostMessage::Removed | HostMessage::Deleted => {
            0
        }
    }
}

pub(super) fn put(message: &HostMessage, out: &mut BytesMut) {
    match *message {
        HostMessage::State(HostState { level, is_full, members, leaders }) => {
            out.put_u16_le(level);
            out.put_u8(u8::from(is_full));
            out.put_bytes(0, 5);
            out.put_u32_le(members);
            out.put_u32_le(leaders);
        }
        HostMessage::Create { term, split } => {
            out.put_u64_le(term.0);
            if let Some((old_group, index)) = split {
                out.put_u64_le(old_group);
                out.put_u64_le(index.0);
            }
        }
        HostMessage::Present { applied } => out.put_u64_le(applied.0),
        HostMessage::Unknown | HostMessage::Probe | HostMessage::Removed | HostMessage::Deleted => {
        }
    }
}

pub(super) fn decode(number: u8, fields: &mut Fields<'_>) -> Result<HostMessage, DecodeError> {
    Ok(match number {
        kind::HOST_STATE => {
            let (level, is_full) = (fields.u16()?, fields.bool()?);
            fields.zero(5)?;
            let (members, leaders) = (fields.u32()?, fields.u32()?);
            HostMessage::State(HostState { level, is_full, members, leaders })
        }
        kind::HOST_UNKNOWN => HostMessage::Unknown,
        kind::HOST_CREATE => {
            let term = fields.term()?;
            let split =
                if fields.is_empty() { None } else { Some((fields.u64()?, fields.index()?)) };
            HostMessage::Create { term, split }
        }
        kind::HOST_PROBE => HostMessage::Probe,
        kind::HOST_PRESENT => HostMessage::Present { applied: fields.index()? },
        kind::HOST_REMOVED => HostMessage::Removed,
        kind::HOST_DELETED => HostMessage::Deleted,
        other => return Err(DecodeError::Kind(other)),
    })
}
