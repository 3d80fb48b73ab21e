//! Streams the store's state as a snapshot file.
//!
//! Invariants:
//! 1. Memory holds only one piece, and a page for each level of a tree.
//! 2. The length is known before the first piece, from a scan that reads no large value.

use jangada_kv::EngineError;
use jangada_store::Exported;
use ring::digest::{Context, SHA256};

use super::buckets::{Pass, fill};

/// The size of a snapshot's messages. It is eight times etcd's, since each piece changes threads,
/// and well below the 4 MiB that clients accept by default.
const PIECE_BYTES: usize = 256 << 10;

/// A part of the file, for one message.
pub(crate) struct Piece {
    pub(crate) bytes: Vec<u8>,
    /// How many bytes of the file follow, without its checksum.
    pub(crate) remaining: u64,
}

pub(crate) enum SendError {
    Engine(EngineError),
    /// The receiver has stopped.
    Gone,
}

impl From<EngineError> for SendError {
    fn from(error: EngineError) -> SendError {
        SendError::Engine(error)
    }
}

/// Passes the file to `take` in pieces, of which the last is its SHA-256. Stops if `take` returns
/// false.
pub(crate) fn send(
    exported: &Exported,
    take: &mut dyn FnMut(Piece) -> bool,
) -> Result<(), EngineError> {
    match send_all(exported, take) {
        Ok(()) | Err(SendError::Gone) => Ok(()),
        Err(SendError::Engine(error)) => Err(error),
    }
}

fn send_all(exported: &Exported, take: &mut dyn FnMut(Piece) -> bool) -> Result<(), SendError> {
    let plan = crate::bolt::plan::<SendError>(|content| fill(exported, Pass::Plan, content))?;
    let mut remaining = plan.bytes();
    let mut buffer = Vec::with_capacity(PIECE_BYTES);
    let mut sum = Context::new(&SHA256);
    let mut give = |bytes: Vec<u8>, remaining: u64| {
        if take(Piece { bytes, remaining }) { Ok(()) } else { Err(SendError::Gone) }
    };
    let mut out = |mut bytes: &[u8]| {
        sum.update(bytes);
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(PIECE_BYTES - buffer.len()));
            buffer.extend_from_slice(now);
            bytes = later;
            if buffer.len() == PIECE_BYTES {
                remaining -= PIECE_BYTES as u64;
                give(std::mem::replace(&mut buffer, Vec::with_capacity(PIECE_BYTES)), remaining)?;
            }
        }
        Ok(())
    };
    crate::bolt::write::<SendError>(&plan, &mut out, |content| {
        fill(exported, Pass::Write, content)
    })?;
    if !buffer.is_empty() {
        give(buffer, 0)?;
    }
    give(sum.finish().as_ref().to_vec(), 0)
}
