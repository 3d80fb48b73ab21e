//! Receives a snapshot chunk by chunk. The caller decides whose state to take. Reads, commands and
//! restarts use the present state until it is replaced atomically.
//!
//! Invariants:
//! 1. Each chunk follows the last accepted one, in the same state or in one in which the stream can
//!    resume ([`ResumeToken::can_resume_in`]).
//! 2. A state is installed only if its row count and checksum sum match the sender's. Rows from an
//!    older state are compacted before the comparison.

use bytes::Bytes;

use super::chunk::{Chunk, ChunkError, Content, ResumeToken, Rows, decode};
use crate::data::lease::Lease;
use crate::engine::table_stats::TableStats;
use crate::engine::{EngineError, Meta};

/// Why a snapshot was rejected. The present state is unchanged.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The bytes are not a chunk.
    #[error("{0}")]
    Chunk(#[from] ChunkError),
    /// The chunk is out of order.
    #[error("the chunk does not follow the last one; resume where that ends")]
    Gap,
    /// The chunk's state is older than the previous one, or a compaction lies between them.
    #[error("the chunk is of a state in which the stream cannot resume; start again")]
    CannotResume,
    /// The last chunk is missing, or belongs to another state.
    #[error("the snapshot is incomplete; start again")]
    Incomplete,
    /// The rows do not match the last chunk. A sender has diverged, so no row can be kept.
    #[error(
        "the received rows do not match the snapshot ({0}); a member that sent some of them has \
         diverged; start again at the first row"
    )]
    Diverged(String),
    /// Another restoration has started.
    #[error("another snapshot has replaced this one")]
    Replaced,
    /// The disk is full, or staged rows cannot be read back.
    #[error("{0}")]
    Engine(#[source] EngineError),
}

/// The progress of a restoration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RestoreState {
    /// Chunks are being received.
    Receiving,
    /// The state is being installed. No command may be applied.
    Finishing,
    /// The state is installed and, with an engine, durable.
    Done,
    /// The previous state remains.
    Failed(RestoreError),
}

/// What has arrived of a snapshot, apart from the rows themselves.
#[derive(Default)]
pub(crate) struct Incoming {
    /// Where the next chunk must begin.
    token: ResumeToken,
    /// The totals of the accepted rows.
    stats: TableStats,
    /// The leases so far, all from the stream's present state.
    leases: Vec<Lease>,
    /// The metadata, once the last chunk has arrived.
    end: Option<Meta>,
}

/// A snapshot whose last chunk has arrived.
pub(crate) struct Arrived {
    pub(crate) meta: Meta,
    /// The totals of the received rows. Some may come from an older state than `meta`.
    pub(crate) received: TableStats,
}

impl Arrived {
    /// The compaction to carry out on the received rows before they are compared; `None` if they
    /// already match.
    pub(crate) fn compaction(&self) -> Option<i64> {
        self.meta.compact_scheduled.filter(|_| self.received != self.meta.stats)
    }

    /// Returns the metadata if `rows` are the totals that the sender counts (invariant 2).
    pub(crate) fn compare(mut self, rows: TableStats) -> Result<Meta, RestoreError> {
        let TableStats { rows: expected, sum } = self.meta.stats;
        if rows != self.meta.stats {
            return Err(RestoreError::Diverged(format!(
                "{} rows with the sum {:x} in place of {expected} with {sum:x}",
                rows.rows, rows.sum
            )));
        }
        self.meta.stats = rows;
        Ok(self.meta)
    }
}

/// Translates an error of building a store from received rows. They have passed their checksums, so
/// if they do not form a state, a sender has diverged.
pub(crate) fn as_divergence(error: EngineError) -> RestoreError {
    match error {
        EngineError::Meta(reason) | EngineError::Corrupted(reason) => {
            RestoreError::Diverged(reason)
        }
        other => RestoreError::Engine(other),
    }
}

impl Incoming {
    pub(crate) fn end(&self) -> Option<(u64, Bytes)> {
        self.end.as_ref().map(|meta| (meta.applied, meta.record.clone()))
    }

    pub(crate) fn token(&self) -> ResumeToken {
        self.token
    }

    /// Accepts the next chunk (invariant 1), and returns its rows if it has any.
    pub(crate) fn take(&mut self, bytes: &Bytes) -> Result<Option<Rows>, RestoreError> {
        let Chunk { state, after, content } = decode(bytes)?;
        let another = state != self.token.state;
        if another && !self.token.can_resume_in(&state) {
            return Err(RestoreError::CannotResume);
        }
        let follows = after == self.token.after && self.end.is_none();
        if !follows {
            return Err(RestoreError::Gap);
        }
        let have = if another { 0 } else { self.leases.len() };
        match &content {
            // A resumed stream sends all leases again.
            Content::Leases { before: 0, .. } => self.leases.clear(),
            Content::Leases { before, leases } => {
                let last = self.leases.last().map(|lease| lease.uid.id);
                let ascends = last < leases.first().map(|lease| lease.uid.id);
                if *before != have || !ascends {
                    return Err(RestoreError::Gap);
                }
            }
            Content::Rows(_) => self.leases.clear(),
            Content::End { leases, .. } if *leases != have => return Err(RestoreError::Gap),
            Content::End { .. } => {}
        }
        self.token.state = state;
        match content {
            Content::Rows(rows) => {
                rows.iter().for_each(|(_, sealed)| self.stats.add(sealed));
                self.token.after = Some(rows.last());
                Ok(Some(rows))
            }
            Content::Leases { leases, .. } => {
                self.leases.extend(leases);
                Ok(None)
            }
            Content::End { meta, .. } => {
                let leases = std::mem::take(&mut self.leases);
                self.end = Some(Meta { leases, ..*meta });
                Ok(None)
            }
        }
    }

    pub(crate) fn finish(&self, applied: u64, record: Bytes) -> Result<Arrived, RestoreError> {
        let mut meta = self.end.clone().ok_or(RestoreError::Incomplete)?;
        if meta.applied != applied {
            return Err(RestoreError::Incomplete);
        }
        meta.record = record;
        Ok(Arrived { meta, received: self.stats })
    }
}
