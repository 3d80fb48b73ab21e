//! Checks the engine's rows for corruption in the background.
//!
//! Recently read rows may come from the page cache instead of the disk.

use std::sync::Arc;

use super::read_handle::ReadHandle;
use crate::data::row::{Revision, RowKey, decode_message, unseal};
use crate::engine::guard::guarded;
use crate::engine::table_stats::TableStats;
use crate::engine::{EngineError, Meta, Next, Snapshot, Table};

/// The result of a slice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scrubbed {
    /// There are more rows.
    More,
    /// A round found all rows intact. The next call starts another.
    Round {
        /// The number of rows.
        rows: u64,
    },
    /// There is nothing to read: no engine, nothing durable, or a full disk.
    Nothing,
}

/// A walk over the engine's rows, round after round.
///
/// The file grows with every change during a round, so a round should not take hours.
pub struct Scrub {
    reader: ReadHandle,
    round: Option<Round>,
}

impl std::fmt::Debug for Scrub {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scrub").finish_non_exhaustive()
    }
}

struct Round {
    snapshot: Box<dyn Snapshot>,
    meta: Meta,
    after: Option<RowKey>,
    stats: TableStats,
}

impl Scrub {
    pub(crate) fn new(reader: ReadHandle) -> Scrub {
        Scrub { reader, round: None }
    }

    /// Checks at most `rows_max` rows.
    ///
    /// # Errors
    /// The file is corrupt or unreadable. This ends the round.
    pub fn step(&mut self, rows_max: usize) -> Result<Scrubbed, EngineError> {
        let walked = guarded(|| self.walk(rows_max));
        if !matches!(walked, Ok(Scrubbed::More)) {
            self.round = None;
        }
        match walked {
            Err(EngineError::NoSpace(_) | EngineError::Unavailable) => Ok(Scrubbed::Nothing),
            other => other,
        }
    }

    fn walk(&mut self, rows_max: usize) -> Result<Scrubbed, EngineError> {
        let round = match &mut self.round {
            Some(round) => round,
            None => match self.begin()? {
                Some(round) => self.round.insert(round),
                None => return Ok(Scrubbed::Nothing),
            },
        };
        let Round { snapshot, meta, after, stats } = round;
        let mut last = after.map(|row_key| revision(row_key.as_bytes())).transpose()?;
        let (mut left, mut reached) = (rows_max.max(1), *after);
        snapshot.rows_after(Table::Rows, after.as_ref(), &mut |row_key, sealed| {
            let (revision, tombstone) = RowKey::decode(row_key)
                .map_err(|error| EngineError::corrupted(last.unwrap_or_default(), error))?;
            let row = unseal(row_key, sealed).and_then(decode_message);
            row.map_err(|error| EngineError::corrupted(revision, error))?;
            if last.is_some_and(|last| revision <= last) {
                let reason = "it stands out of order".to_owned();
                return Err(EngineError::CorruptedRow { revision, reason });
            }
            stats.add(sealed);
            (last, reached) = (Some(revision), Some(RowKey::new(revision, tombstone)));
            left -= 1;
            Ok(if left == 0 { Next::Stop } else { Next::Go })
        })?;
        *after = reached;
        if left == 0 {
            return Ok(Scrubbed::More);
        }
        stats.check(meta.stats)?;
        Ok(Scrubbed::Round { rows: stats.rows })
    }

    fn begin(&self) -> Result<Option<Round>, EngineError> {
        let engine = self.reader.read().store().history().engine().map(Arc::clone);
        let Some(engine) = engine else {
            return Ok(None);
        };
        let snapshot = engine.snapshot()?;
        let meta = snapshot.meta()?;
        Ok(meta.map(|meta| Round { snapshot, meta, after: None, stats: TableStats::default() }))
    }
}

fn revision(row_key: &[u8]) -> Result<Revision, EngineError> {
    let decoded = RowKey::decode(row_key);
    Ok(decoded.map_err(|error| EngineError::corrupted(Revision::default(), error))?.0)
}
