//! Snapshots in etcd's file format, which etcd and Jangada can both restore.
//! `docs/internals/snapshot-file.md` describes the layout.

mod auth;
pub mod buckets;
mod send;

pub(crate) use buckets::hash;
pub(crate) use send::{Piece, send};

pub use auth::{AuthReader, MalformedEntry};

use jangada_kv::{EngineError, Export};

use crate::membership::Member;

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

/// A consistent copy of everything that etcd's file contains.
pub struct Exported {
    /// The store's state.
    pub state: Export,
    /// The term of the last applied entry.
    pub term: u64,
    /// The members at that entry.
    pub members: Vec<Member>,
    /// The IDs of removed members.
    pub removed: Vec<u64>,
}

impl std::fmt::Debug for Exported {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Exported").field("term", &self.term).finish_non_exhaustive()
    }
}
