//! The encoding of commands, stored replies and states: MessagePack, with the names of fields and
//! variants.
//!
//! Logs and snapshots outlive the build that wrote them. A format without names would silently read
//! one variant as another once a programmer reorders them, so we pay a few bytes for the names
//! (`docs/adr/026-typed-api.md`).

use std::io::{self, Read, Write};

use bytes::{BufMut, BytesMut};
use rmp_serde::decode::Error as ReadError;
use rmp_serde::encode::Error as WriteError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::member::ProposeError;

/// Room for a typical command behind its header, so that encoding it allocates once.
pub(crate) const COMMAND_BYTES_TYPICAL: usize = 128;

/// Appends the encoded value to `buffer`. It fails only if the value's `Serialize` does.
#[inline]
pub(crate) fn encode(value: &impl Serialize, buffer: &mut BytesMut) -> Result<(), WriteError> {
    rmp_serde::encode::write_named(&mut buffer.writer(), value)
}

/// Decodes what [`encode`] has written.
#[inline]
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ReadError> {
    rmp_serde::from_slice(bytes)
}

/// Appends a command to an entry's buffer, and checks that it can be decoded again.
///
/// A committed command that cannot be decoded would stop every member, again after each restart.
/// Serde's attributes make such a type easy to write, so each proposal pays for one more decoding.
#[inline]
pub(crate) fn encode_command<C: Serialize + DeserializeOwned>(
    command: &C,
    buffer: &mut BytesMut,
) -> Result<(), ProposeError> {
    let start = buffer.len();
    encode(command, buffer).map_err(|error| unencodable::<C>(&error))?;
    decode::<C>(&buffer[start..]).map(drop).map_err(|error| unencodable::<C>(&error))
}

/// Serde's reason may quote a part of the command, so it is logged only on request.
#[cold]
fn unencodable<C>(error: &dyn std::error::Error) -> ProposeError {
    let command = std::any::type_name::<C>();
    tracing::debug!(command, %error, "the command cannot be encoded and decoded again");
    ProposeError::Unencodable
}

/// Writes a value to a stream, which should be buffered. An error of the stream keeps its kind, by
/// which the member recognises a full disk.
pub(crate) fn write(value: &impl Serialize, output: &mut impl Write) -> io::Result<()> {
    rmp_serde::encode::write_named(output, value).map_err(|error| match error {
        WriteError::InvalidValueWrite(error) => error.into(),
        other => io::Error::new(io::ErrorKind::InvalidData, other),
    })
}

/// Reads the one value that a stream holds. The stream should be buffered.
pub(crate) fn read_to_end<T: DeserializeOwned>(mut input: impl Read) -> io::Result<T> {
    let value = rmp_serde::from_read(&mut input).map_err(|error| match error {
        ReadError::InvalidMarkerRead(error) | ReadError::InvalidDataRead(error) => error,
        other => io::Error::new(io::ErrorKind::InvalidData, other),
    })?;
    if io::copy(&mut input.take(1), &mut io::sink())? > 0 {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "more bytes follow the state"));
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    enum Command {
        Clear,
        Add { item: String, count: u32 },
    }

    fn add() -> Command {
        Command::Add { item: "tea".to_owned(), count: 300 }
    }

    fn encoded(value: &impl Serialize) -> BytesMut {
        let mut buffer = BytesMut::new();
        encode(value, &mut buffer).unwrap();
        buffer
    }

    /// Logs and snapshots hold these bytes, so no update of a dependency may change them.
    #[test]
    fn the_encoding_matches_its_fixed_vectors() {
        assert_eq!(encoded(&Command::Clear), &b"\xa5Clear"[..]);
        let bytes = b"\x81\xa3Add\x82\xa4item\xa3tea\xa5count\xcd\x01\x2c";
        assert_eq!(encoded(&add()), &bytes[..]);
        assert_eq!(decode::<Command>(bytes).unwrap(), add());
        assert_eq!(encoded(&(None::<u8>, -1, true, [7_u8])), &b"\x94\xc0\xff\xc3\x91\x07"[..]);
        assert_eq!(encoded(&Ok::<u8, ()>(1)), &b"\x81\xa2Ok\x01"[..]);
    }

    #[test]
    fn a_later_build_may_reorder_variants_and_add_a_field_with_a_default() {
        #[derive(Deserialize, PartialEq, Debug)]
        enum Later {
            Add {
                #[serde(default)]
                is_urgent: bool,
                count: u64,
                item: String,
            },
            Clear,
        }
        let expected = Later::Add { is_urgent: false, count: 300, item: "tea".to_owned() };
        assert_eq!(decode::<Later>(&encoded(&add())).unwrap(), expected);
        assert_eq!(decode::<Later>(&encoded(&Command::Clear)).unwrap(), Later::Clear);
    }

    #[test]
    fn a_stream_must_hold_exactly_one_value() {
        let bytes = encoded(&add());
        assert_eq!(read_to_end::<Command>(&bytes[..]).unwrap(), add());
        assert!((0..bytes.len()).all(|end| read_to_end::<Command>(&bytes[..end]).is_err()));
        assert!(read_to_end::<Command>(&[&bytes[..], b"x"].concat()[..]).is_err());
    }

    #[test]
    fn an_error_of_the_output_keeps_its_kind() {
        let error = write(&add(), &mut &mut [0_u8; 4][..]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WriteZero);
    }
}
