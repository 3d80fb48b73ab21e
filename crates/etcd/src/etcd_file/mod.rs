//! Snapshots in etcd's file format, which etcd and Jangada can both restore.
//! `docs/internals/snapshot-file.md` describes the layout.

mod auth;
pub mod buckets;
mod incremental;
mod merge;
mod replay;
mod send;

pub(crate) use buckets::hash;
pub(crate) use send::{Piece, send};

pub use auth::{AuthReader, MalformedEntry};
pub use incremental::{Guard, StoreState};
#[cfg(feature = "fuzz")]
pub use merge::fuzz_incremental;
pub use merge::{fetch, test_restore};
pub use replay::{Rows, replay_backups, replay_snapshot};

use jangada_kv::EngineError;
use jangada_store::Exported;

/// Writes the snapshot file to `out`, with its checksum. It blocks for as long as that takes.
///
/// # Errors
/// The storage engine cannot be read, or `out` fails.
pub fn write(exported: &Exported, out: &mut dyn std::io::Write) -> std::io::Result<()> {
    let mut written = Ok(());
    let read = send(exported, &mut |piece| {
        written = out.write_all(&piece.bytes);
        written.is_ok()
    });
    read.map_err(std::io::Error::other).and(written)
}

/// The whole snapshot file, in memory.
///
/// # Errors
/// The storage engine cannot be read.
#[doc(hidden)]
pub fn file_of(exported: &Exported) -> Result<Vec<u8>, EngineError> {
    let mut file = Vec::new();
    send(exported, &mut |piece| {
        file.extend_from_slice(&piece.bytes);
        true
    })?;
    Ok(file)
}
