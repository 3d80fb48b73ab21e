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
//! (`docs/adr/041-readable-states.md`). And a later build may not know a field, so one that is
//! [unread] is refused.

mod decoder;
mod encoder;
mod read_back;
mod rules;
#[cfg(test)]
mod tests;
mod unread;

use std::fmt::Display;
use std::io::{self, BufReader, Write};
use std::mem::discriminant;

use bytes::{BufMut, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::member::ProposeError;
use crate::typed::digest::digest;
use decoder::Decoder;
use encoder::Encoder;
pub(crate) use read_back::write_state;
pub(crate) use rules::StateRules;
use unread::Suspects;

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

/// Decodes a value, and skips the fields that it lacks, as for a stored reply.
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

/// Decodes a command. No value of a field may be lost, except those of `dropped_fields`.
///
/// # Errors
/// If the bytes are no such command, or have a field that it does not read.
#[inline]
pub fn decode_command<C: Serialize + DeserializeOwned>(
    bytes: &[u8],
    dropped_fields: &'static [&'static str],
) -> io::Result<C> {
    let mut decoder = Decoder::of_command(bytes);
    let command = decoder.read_to_end().map_err(|Error(error)| error)?;
    if decoder.taken.is_some() && !is_encoded_as(&command, bytes) {
        let (_, suspects) = read::<C>(&mut &*bytes, Suspects::collecting(dropped_fields))?;
        read::<C>(&mut &*encode_value(&command)?, suspects.clearing())?.1.verdict()?;
    }
    Ok(command)
}

/// Checks that the bytes which a command has written read back as that command.
///
/// A committed command that cannot be decoded would stop every member, again after each restart,
/// and one that is decoded as another would do what nobody has asked for. With serde's attributes
/// both are easy to write, so each proposal pays for one extra decoding and encoding.
///
/// # Errors
/// If they do not.
#[inline]
pub fn check_command<C: Serialize + DeserializeOwned>(command: &C, bytes: &[u8]) -> io::Result<()> {
    let read: C = decode_command(bytes, &[])?;
    // Two variants of an untagged enum may have the same bytes, and two equal hash maps others.
    if discriminant(&read) == discriminant(command)
        && (is_encoded_as(&read, bytes) || digest(&read) == digest(command))
    {
        return Ok(());
    }
    Err(Error::invalid("it reads back as another value").0)
}

/// Appends a command to an entry's buffer, and [checks](check_command) it.
#[inline]
pub(crate) fn encode_command<C: Serialize + DeserializeOwned>(
    command: &C,
    buffer: &mut BytesMut,
) -> Result<(), ProposeError> {
    let start = buffer.len();
    write(command, &mut buffer.writer()).map_err(|error| unencodable::<C>(&error))?;
    check_command(command, &buffer[start..]).map_err(|error| unencodable::<C>(&error))
}

#[inline]
fn is_encoded_as(value: &impl Serialize, bytes: &[u8]) -> bool {
    let mut expected = Expected(bytes);
    write(value, &mut expected).is_ok() && expected.0.is_empty()
}

/// Accepts only these bytes.
struct Expected<'a>(&'a [u8]);

impl Write for Expected<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0 = self.0.strip_prefix(bytes).ok_or(io::ErrorKind::InvalidData)?;
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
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
pub(crate) fn read_state<T>(input: &mut dyn io::Read, rules: StateRules) -> io::Result<T>
where
    T: Serialize + DeserializeOwned,
{
    let suspects = rules.dropped_fields.map(Suspects::collecting).unwrap_or_default();
    let (state, suspects) = read(input, suspects)?;
    if !suspects.is_empty() {
        read_back::clear(&suspects, &state)?.verdict()?;
    }
    Ok(state)
}

/// Reads a value with its trail, and returns what has become of the suspects.
#[inline(never)]
fn read<T: DeserializeOwned>(
    input: &mut dyn io::Read,
    suspects: Suspects,
) -> io::Result<(T, Suspects)> {
    let mut decoder = Decoder::of_state(buffered(input), None, suspects);
    let value = decoder.read_to_end().map_err(|error| decoder.trail.explain(&error))?;
    Ok((value, decoder.suspects))
}

/// All states are read through this one type, so that the decoder is compiled only once for each.
fn buffered(input: &mut dyn io::Read) -> BufReader<&mut dyn io::Read> {
    BufReader::with_capacity(super::machine::STREAM_BUFFER_BYTES, input)
}
