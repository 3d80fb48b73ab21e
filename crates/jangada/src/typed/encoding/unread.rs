//! Finds the stored fields that this build does not read, and whose values it would thus lose.
//!
//! Serde skips an unknown field without a word. Within a tagged enum or a flattened struct it does
//! so in a buffer of its own, where the decoder cannot see it. So the decoder only notes
//! *suspects*: fields with a value that were skipped or buffered. The decoded value is then written
//! and read once more, which clears each suspect that is still there. For example, after `owner`
//! was renamed:
//!
//! ```text
//! stored          {"type": "Lock", "owner": "ana"}    suspects: type, owner
//! written again   {"type": "Lock", "holder": null}    clears:   type
//! ```

use std::collections::BTreeMap;
use std::io;

use crate::typed::digest::digest;

/// A longer key of a map is taken for data, and not for the name of a field.
const NAME_BYTES_MAX: usize = 64;

/// Limits the buffered suspects, because the keys of a `serde_json::Value` are among them.
const BUFFERED_MAX: usize = 1 << 16;

/// How a type has taken a value, if not by asking for its type.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Taken {
    Skipped,
    Buffered,
}

/// The suspects of one value.
#[derive(Default)]
pub(super) struct Suspects {
    /// The depth and the path of each, under the digest of its name and of the type that has it.
    paths: BTreeMap<u64, (usize, String)>,
    /// Whether this is the first reading, which adds suspects. The second one clears them.
    is_collecting: bool,
    dropped_fields: &'static [&'static str],
    /// The keys of the enclosing maps, without anything between them.
    pub(super) keys: Vec<u8>,
    pub(super) is_in_key: bool,
    /// Whether the present value is a part of a dropped field.
    pub(super) is_dropped: bool,
    /// Counts the values that are not `None`, zero, `false` or empty.
    pub(super) filled: u64,
}

impl Suspects {
    pub(super) fn collecting(dropped_fields: &'static [&'static str]) -> Suspects {
        Suspects { is_collecting: true, dropped_fields, ..Suspects::default() }
    }

    /// The same suspects, for the second reading.
    pub(super) fn clearing(&self) -> Suspects {
        Suspects { paths: self.paths.clone(), ..Suspects::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    pub(super) fn text_read(&mut self, bytes: &[u8]) {
        if self.is_in_key && bytes.len() <= NAME_BYTES_MAX {
            self.keys.extend_from_slice(bytes);
        } else {
            self.filled += u64::from(!bytes.is_empty());
        }
    }

    /// Whether the key that begins at `start` names a dropped field.
    pub(super) fn drops(&self, start: usize) -> bool {
        self.dropped_fields.iter().any(|name| name.as_bytes() == &self.keys[start..])
    }

    /// Notes the field of a `kind` at `path`, whose name begins at `start` within the keys.
    pub(super) fn note(&mut self, taken: Taken, kind: &str, path: &str, start: usize) {
        if !self.is_collecting && self.is_empty() {
            return;
        }
        let name = String::from_utf8_lossy(&self.keys[start..]);
        let id = digest(&(kind, &name));
        if !self.is_collecting {
            self.paths.remove(&id);
        } else if taken == Taken::Skipped || self.paths.len() < BUFFERED_MAX {
            self.paths
                .entry(id)
                .or_insert_with(|| (start, format!("{path}.{}", name.escape_debug())));
        }
    }

    /// Fails with the outermost suspect that the second reading has left.
    pub(super) fn verdict(&self) -> io::Result<()> {
        let Some((_, path)) = self.paths.values().min() else { return Ok(()) };
        let text = format!(
            "the field `{}` has a value, which this build does not read; keep the field, with \
             `#[serde(rename)]` if need be, or list it in `DROPPED_FIELDS` to give the value up",
            &path[1..]
        );
        Err(io::Error::new(io::ErrorKind::InvalidData, text))
    }
}
