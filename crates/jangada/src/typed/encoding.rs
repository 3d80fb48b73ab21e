//! The encoding of commands, stored replies and states: MessagePack, with the names of fields and
//! variants.
//!
//! Logs and snapshots outlive the build that wrote them. A format without names would silently read
//! one variant as another once a programmer reorders them, so we pay a few bytes for the names
//! (`docs/adr/026-typed-api.md`). For example, `Add { item: "tea", count: 300 }` takes 24 bytes,
//! which encode this map:
//!
//! ```text
//! {"Add": {"item": "tea", "count": 300}}
//! ```
//!
//! A later build can still read those bytes after it has moved `Add` within its enum, or added a
//! field with `#[serde(default)]`. It cannot read them after it has renamed `Add` or `item`.

use std::io::{self, Read, Write};

use bytes::{BufMut, BytesMut};
use rmp_serde::Deserializer;
use rmp_serde::decode::Error as ReadError;
use rmp_serde::encode::Error as WriteError;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use crate::member::ProposeError;

/// The initial capacity for an encoded command, not counting the entry's header. A typical command
/// fits, so encoding it allocates only once.
pub(crate) const COMMAND_BYTES_TYPICAL: usize = 128;

/// The most levels of nesting in a command.
///
/// Decoding is recursive. A deeper command might fit the stack of the proposing thread, but
/// overflow the stack of every member that applies it, and do so again after each restart. The
/// limit is twice what `serde_json` accepts, and fits a stack of 2 MiB even without optimisation.
const COMMAND_DEPTH_MAX: usize = 256;

/// Appends the encoded value to `buffer`. Fails only if the value's `Serialize` fails.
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
/// With serde's attributes it is easy to write a type that encodes but does not decode, so each
/// proposal pays for one extra decoding.
#[inline]
pub(crate) fn encode_command<C: Serialize + DeserializeOwned>(
    command: &C,
    buffer: &mut BytesMut,
) -> Result<(), ProposeError> {
    let start = buffer.len();
    encode(command, buffer).map_err(|error| unencodable::<C>(&error))?;
    let bytes = &buffer[start..];
    // Each level takes at least a byte, so a short command cannot be too deep.
    if bytes.len() > COMMAND_DEPTH_MAX {
        check_depth(bytes).map_err(|error| unencodable::<C>(&error))?;
    }
    decode::<C>(bytes).map(drop).map_err(|error| unencodable::<C>(&error))
}

/// Fails if the encoded command has more than [`COMMAND_DEPTH_MAX`] levels. The bytes are decoded
/// as `IgnoredAny`, because with the command's own type the decoder would not count nested enums.
fn check_depth(bytes: &[u8]) -> Result<(), ReadError> {
    let mut decoder = Deserializer::from_read_ref(bytes);
    decoder.set_max_depth(COMMAND_DEPTH_MAX + 1); // the first depth that the decoder refuses
    IgnoredAny::deserialize(&mut decoder).map(|IgnoredAny| ())
}

/// Logs why a command of type `C` was refused, and returns the error for the caller. Serde's
/// message may quote a part of the command, so it is logged only at the debug level.
#[cold]
fn unencodable<C>(error: &dyn std::error::Error) -> ProposeError {
    let command = std::any::type_name::<C>();
    tracing::debug!(command, %error, "the command cannot be encoded and decoded again");
    ProposeError::Unencodable
}

/// Writes a value to a stream, which should be buffered. An I/O error keeps its `ErrorKind`,
/// because the member recognises a full disk by that kind.
pub(crate) fn write(value: &impl Serialize, output: &mut impl Write) -> io::Result<()> {
    rmp_serde::encode::write_named(output, value).map_err(|error| match error {
        WriteError::InvalidValueWrite(error) => error.into(),
        other => io::Error::new(io::ErrorKind::InvalidData, other),
    })
}

/// Reads the one value that a stream holds. The stream should be buffered.
///
/// The decoder's default limit of 1,024 levels is lifted. The encoder writes a state of any depth,
/// and the log is purged afterwards, so a member that refused the state could not restart.
pub(crate) fn read_to_end<T: DeserializeOwned>(mut input: impl Read) -> io::Result<T> {
    let mut decoder = Deserializer::new(&mut input);
    decoder.set_max_depth(usize::MAX);
    let value = T::deserialize(&mut decoder).map_err(|error| match error {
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
    fn a_command_that_is_nested_too_deeply_is_refused() {
        #[derive(Serialize, Deserialize)]
        enum Condition {
            True,
            Not(Box<Condition>),
        }
        let propose = |depth: usize| {
            let command =
                (0..depth).fold(Condition::True, |inner, _| Condition::Not(Box::new(inner)));
            encode_command(&command, &mut BytesMut::new())
        };
        assert_eq!(propose(COMMAND_DEPTH_MAX), Ok(()));
        assert_eq!(propose(COMMAND_DEPTH_MAX + 1), Err(ProposeError::Unencodable));
    }

    #[test]
    fn a_deeply_nested_state_is_read_again() {
        #[derive(Serialize, Deserialize)]
        struct Tree(Vec<Tree>);
        let write_and_read = || {
            let bytes = encoded(&(0..1500).fold(Tree(Vec::new()), |tree, _| Tree(vec![tree])));
            assert_eq!(encoded(&read_to_end::<Tree>(&bytes[..]).unwrap()), bytes);
        };
        let thread = std::thread::Builder::new().stack_size(64 << 20).spawn(write_and_read);
        thread.unwrap().join().unwrap();
    }

    #[test]
    fn an_error_of_the_output_keeps_its_kind() {
        let error = write(&add(), &mut &mut [0_u8; 4][..]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WriteZero);
    }
}
