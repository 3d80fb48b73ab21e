//! Streams a snapshot to a member that needs purged entries.
//!
//! Invariants:
//! 1. All chunks of a stream belong to one state.
//! 2. Each row passes its checksum before it is sent.

use std::sync::Arc;

use bytes::Bytes;

use super::chunk::{self, ChunkBuilder, ResumeToken, State};
use crate::data::row::{Revision, RowKey, unseal};
use crate::engine::table_stats::TableStats;
use crate::engine::{Engine, EngineError, Meta, Next, Snapshot, Table};
use crate::store::memory::MemoryRow;

/// The default size of a chunk. It takes a few milliseconds on a gigabit link, so that more urgent
/// messages do not wait long.
pub const CHUNK_BYTES: usize = 256 << 10;

/// A snapshot, read in chunks.
///
/// While this exists, the file grows with every change. A slow sender can drop it and resume later.
pub struct SnapshotStream {
    meta: Meta,
    source: Source,
    /// The position after the last chunk of rows.
    token: ResumeToken,
    /// How many leases were sent.
    leases: usize,
    ended: bool,
}

impl std::fmt::Debug for SnapshotStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotStream").field("ended", &self.ended).finish_non_exhaustive()
    }
}

enum Source {
    Engine {
        snapshot: Box<dyn Snapshot>,
        /// Keeps the engine open, because closing it would end the snapshot.
        _engine: Arc<dyn Engine>,
    },
    /// The remaining rows of a store without an engine.
    Memory(std::vec::IntoIter<MemoryRow>),
}

impl SnapshotStream {
    /// Streams the engine's committed state; `None` if it has none yet.
    pub(crate) fn of_engine(
        engine: Arc<dyn Engine>,
        resume: ResumeToken,
    ) -> Result<Option<SnapshotStream>, EngineError> {
        let snapshot = engine.snapshot()?;
        let Some(meta) = snapshot.meta()? else {
            return Ok(None);
        };
        let token = start_position(resume, &meta);
        let source = Source::Engine { snapshot, _engine: engine };
        Ok(Some(SnapshotStream { meta, source, token, leases: 0, ended: false }))
    }

    pub(crate) fn of_memory(
        mut meta: Meta,
        mut rows: Vec<MemoryRow>,
        resume: ResumeToken,
    ) -> SnapshotStream {
        meta.stats = stats(&rows);
        let token = start_position(resume, &meta);
        if let Some(after) = token.after {
            let (after, _) = RowKey::decode(after.as_bytes()).expect("a row key is one");
            rows.retain(|row| after < row.version_id.revision);
        }
        let source = Source::Memory(rows.into_iter());
        SnapshotStream { meta, source, token, leases: 0, ended: false }
    }

    /// The log index of the state.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.meta.applied
    }

    /// The member's applied state at that index.
    #[must_use]
    pub fn record(&self) -> &Bytes {
        &self.meta.record
    }

    /// Whether the receiver must discard its rows and start over.
    #[must_use]
    pub fn is_at_beginning(&self) -> bool {
        self.token.after.is_none()
    }

    /// The position at which another stream can [resume](crate::WriteHandle::snapshot).
    #[must_use]
    pub fn resume_token(&self) -> Bytes {
        self.token.encode()
    }

    /// Whether the last chunk was returned.
    #[must_use]
    pub fn is_ended(&self) -> bool {
        self.ended
    }

    /// The next chunk, if any. Only a single row or the final metadata can exceed `bytes_max`.
    ///
    /// # Errors
    /// The engine cannot be read or is corrupt.
    pub fn next_chunk(&mut self, bytes_max: usize) -> Result<Option<Bytes>, EngineError> {
        if self.ended {
            return Ok(None);
        }
        let mut builder = ChunkBuilder::new(self.token);
        let mut last = self.token.after;
        match &mut self.source {
            Source::Engine { snapshot, .. } => {
                snapshot.rows_after(
                    Table::Rows,
                    self.token.after.as_ref(),
                    &mut |key, sealed| {
                        if !builder.has_room_for(key, sealed, bytes_max) {
                            return Ok(Next::Stop);
                        }
                        last = Some(checked(key, sealed)?);
                        builder.push(key, sealed);
                        Ok(Next::Go)
                    },
                )?;
            }
            Source::Memory(rows) => {
                let mut sealed = Vec::new();
                while let Some(row) = rows.as_slice().first() {
                    let row_key = row.seal(&mut sealed);
                    if !builder.has_room_for(row_key.as_bytes(), &sealed, bytes_max) {
                        break;
                    }
                    builder.push(row_key.as_bytes(), &sealed);
                    last = Some(row_key);
                    rows.next();
                }
            }
        }
        if builder.is_empty() {
            let left = &self.meta.leases[self.leases..];
            if !left.is_empty() {
                let part = &left[..left.len().min(chunk::leases_max(bytes_max))];
                let bytes = chunk::leases(self.token, self.leases, part);
                self.leases += part.len();
                return Ok(Some(bytes));
            }
            self.ended = true;
            return Ok(Some(chunk::end(&self.meta, self.token.after)));
        }
        self.token.after = last;
        Ok(Some(builder.finish()))
    }
}

pub(crate) fn stats(rows: &[MemoryRow]) -> TableStats {
    let (mut stats, mut sealed) = (TableStats::default(), Vec::new());
    for row in rows {
        row.seal(&mut sealed);
        stats.add(&sealed);
    }
    stats
}

/// Where to start in the state `meta`: at `resume` if that is safe, and otherwise at the beginning.
fn start_position(resume: ResumeToken, meta: &Meta) -> ResumeToken {
    let state = State::of(meta);
    ResumeToken { state, after: resume.after.filter(|_| resume.can_resume_in(&state)) }
}

/// The key of a row, if the row passes its checksum.
pub(crate) fn checked(key: &[u8], sealed: &[u8]) -> Result<RowKey, EngineError> {
    let (revision, tombstone) =
        RowKey::decode(key).map_err(|error| EngineError::corrupted(Revision::default(), error))?;
    unseal(key, sealed).map_err(|error| EngineError::corrupted(revision, error))?;
    Ok(RowKey::new(revision, tombstone))
}
