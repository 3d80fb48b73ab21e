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
//!
//! A few [extensions](extension) cover what MessagePack lacks of serde's data model. But a type can
//! still write what it does not read, so each command and each state is read back once
//! (`docs/adr/041-readable-states.md`).

mod decoder;
mod encoder;
mod read_back;
#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::io::{self, BufReader, Write};

use bytes::{BufMut, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::member::ProposeError;
use decoder::Decoder;
use encoder::Encoder;
pub(crate) use read_back::write_state;

/// The initial capacity for an encoded command, not counting the entry's header. A typical command
/// fits, so encoding it allocates only once.
pub(crate) const COMMAND_BYTES_TYPICAL: usize = 128;

/// The most levels of nesting in a command or a stored reply.
///
/// Decoding is recursive. A deeper command might fit the stack of the proposing thread, but
/// overflow the stack of every member that applies it, and do so again after each restart. The
/// limit is twice what `serde_json` accepts, and fits a stack of 2 MiB even without optimisation.
const COMMAND_DEPTH_MAX: usize = 256;

/// Types such as `SocketAddr` have a compact form and a text. Within a tagged enum or a flattened
/// struct, serde always expects the text, so only that can be read back everywhere.
const IS_HUMAN_READABLE: bool = true;

/// The types of our extensions of MessagePack.
mod extension {
    /// `Some`, before a null or another of these. Before any other value, `Some` takes no bytes.
    pub(super) const SOME: i8 = 1;
    /// Begins a sequence of unknown length, which thus needs no buffer.
    pub(super) const SEQUENCE: i8 = 2;
    /// Begins a map of unknown length, such as a struct with a flattened field.
    pub(super) const MAP: i8 = 3;
    /// Ends either of them. These first four hold one byte, which is 0.
    pub(super) const END: i8 = 4;
    /// A positive integer beyond 64 bits, in 16 big-endian bytes.
    pub(super) const U128: i8 = 5;
    /// A negative one.
    pub(super) const I128: i8 = 6;
}

/// Why a value cannot be encoded or decoded. An I/O error keeps its `ErrorKind`, because the member
/// recognises a full disk by that kind.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct Error(#[from] io::Error);

impl Error {
    #[cold]
    fn invalid(message: impl Display) -> Error {
        Error(io::Error::new(io::ErrorKind::InvalidData, message.to_string()))
    }
}

impl From<rmp::encode::ValueWriteError> for Error {
    fn from(error: rmp::encode::ValueWriteError) -> Error {
        Error(error.into())
    }
}

impl serde::ser::Error for Error {
    fn custom<T: Display>(message: T) -> Error {
        Error::invalid(message)
    }
}

impl serde::de::Error for Error {
    fn custom<T: Display>(message: T) -> Error {
        Error::invalid(message)
    }
}

/// Writes a value to a stream, which should be buffered.
#[inline]
pub(crate) fn write(value: &impl Serialize, output: &mut impl Write) -> io::Result<()> {
    value.serialize(Encoder::new(output)).map_err(|Error(error)| error)
}

/// Decodes a command or a stored reply.
#[inline]
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    Decoder::of_command(bytes).read_to_end()
}

/// Encodes any value as commands are encoded, for example to send it to another process.
///
/// # Errors
/// Those of the value's `Serialize`.
pub fn encode_value(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(2 * COMMAND_BYTES_TYPICAL);
    write(value, &mut bytes)?;
    Ok(bytes)
}

/// Decodes what [`encode_value`] has written. The bytes may come from anyone.
///
/// # Errors
/// If the bytes are no such value, or have more than 256 levels.
pub fn decode_value<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    decode(bytes).map_err(|Error(error)| error)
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
    write(command, &mut buffer.writer()).map_err(|error| unencodable::<C>(&error))?;
    decode::<C>(&buffer[start..]).map(drop).map_err(|error| unencodable::<C>(&error))
}

/// Logs why a command of type `C` was refused, and returns the error for the caller. Serde's
/// message may quote a part of the command, so it is logged only at the debug level.
#[cold]
fn unencodable<C>(error: &dyn std::error::Error) -> ProposeError {
    let command = std::any::type_name::<C>();
    tracing::debug!(command, %error, "the command cannot be encoded and decoded again");
    ProposeError::Unencodable
}

/// Reads the one state that a stream holds. An error names the field at fault.
pub(crate) fn read_state<T: DeserializeOwned>(input: &mut dyn io::Read) -> io::Result<T> {
    let mut decoder = Decoder::of_state(buffered(input), None);
    decoder.read_to_end().map_err(|error| decoder.trail.explain(&error))
}

/// All states are read through this one type, so that the decoder is compiled only once for each.
fn buffered(input: &mut dyn io::Read) -> BufReader<&mut dyn io::Read> {
    BufReader::with_capacity(super::machine::STREAM_BUFFER_BYTES, input)
}
