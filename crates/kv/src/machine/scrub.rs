//! Checks the engine's rows for corruption in the background.
//!
//! A row that nobody reads could otherwise stay corrupt until it is needed, when the other copies
//! may be gone too.
//!
//! Recently read rows may come from the page cache instead of the disk.

use super::read_handle::ReadHandle;
use crate::data::row::{Revision, RowKey, RowView, decode_message, unseal};
use crate::engine::guard::guarded;
use crate::engine::table_stats::TableStats;
use crate::engine::{EngineError, Meta, Next, Table};
use crate::store::Store;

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
/// It holds nothing between steps, so a round may take hours. A round ends at the revision at which
/// it began, and checks the number of rows if nothing was committed meanwhile.
pub struct Scrub {
    reader: ReadHandle,
    round: Option<Round>,
}

impl std::fmt::Debug for Scrub {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scrub").finish_non_exhaustive()
    }
}

/// One pass over all rows. The first five fields describe the store at its beginning.
struct Round {
    /// The engine's commit count. The totals are compared only if it is unchanged at the end.
    commits: u64,
    revision: i64,
    /// The totals that the metadata claim.
    expected: TableStats,
    compact_finished: Option<i64>,
    generation: u64,
    /// The last row that was checked.
    after: Option<RowKey>,
    /// The totals of the rows checked so far.
    stats: TableStats,
}

impl Round {
    /// Checks that the index agrees with a row. Checkpoints would otherwise carry an error in the
    /// index across restarts.
    fn check_index(
        &self,
        store: &Store,
        at: Revision,
        row: &RowView<'_>,
    ) -> Result<(), EngineError> {
        let agrees = match store.keys().get(row.key) {
            _ if store.generation != self.generation => true,
            Some(record) if record.newest().revision == at => {
                !record.is_live() || record.matches(row)
            }
            Some(record) => at < record.newest().revision,
            // A compaction forgets a key before it removes its rows.
            None => {
                let compacted = store.compact_revision();
                at.main < compacted && self.compact_finished != Some(compacted)
            }
        };
        let Revision { main, sub } = at;
        agrees.then_some(()).ok_or_else(|| {
            EngineError::Meta(format!("the index differs from row {main}.{sub} until a restart"))
        })
    }
}

impl ReadHandle {
    /// Starts a background check of the engine's rows.
    #[must_use]
    pub fn scrub(&self) -> Scrub {
        Scrub { reader: self.clone(), round: None }
    }
}

impl Scrub {
    /// Checks at least one row, and stops after `bytes_max` bytes.
    ///
    /// # Errors
    /// The file is corrupt or unreadable. This ends the round.
    pub fn step(&mut self, bytes_max: usize) -> Result<Scrubbed, EngineError> {
        let walked = guarded(|| self.walk(bytes_max));
        if !matches!(walked, Ok(Scrubbed::More)) {
            self.round = None;
        }
        match walked {
            Err(EngineError::NoSpace(_) | EngineError::Unavailable) => Ok(Scrubbed::Nothing),
            other => other,
        }
    }

    /// Checks the next rows in a new snapshot, and the totals after the last.
    fn walk(&mut self, bytes_max: usize) -> Result<Scrubbed, EngineError> {
        let guard = self.reader.read();
        let snapshot = guard.store().history().engine().map(|engine| engine.snapshot());
        let generation = guard.store().generation;
        drop(guard);
        let Some(snapshot) = snapshot.transpose()? else { return Ok(Scrubbed::Nothing) };
        let round = match &mut self.round {
            Some(round) => round,
            None => {
                let Some(meta) = snapshot.meta()? else { return Ok(Scrubbed::Nothing) };
                let Meta { commits, revision, stats: expected, compact_finished, .. } = meta;
                self.round.insert(Round {
                    commits,
                    revision,
                    expected,
                    compact_finished,
                    generation,
                    after: None,
                    stats: TableStats::default(),
                })
            }
        };
        let after = round.after;
        let mut last = after.map(|row_key| revision(row_key.as_bytes())).transpose()?;
        let mut left = bytes_max.max(1);
        snapshot.rows_after(Table::Rows, after.as_ref(), &mut |row_key, sealed| {
            let (revision, tombstone) = RowKey::decode(row_key)
                .map_err(|error| EngineError::corrupted(last.unwrap_or_default(), error))?;
            let row = unseal(row_key, sealed).and_then(decode_message);
            let row = row.map_err(|error| EngineError::corrupted(revision, error))?;
            if last.is_some_and(|last| revision <= last) {
                let reason = "it stands out of order".to_owned();
                return Err(EngineError::CorruptedRow { revision, reason });
            }
            if round.revision < revision.main {
                return Ok(Next::Stop);
            }
            round.check_index(self.reader.read().store(), revision, &row)?;
            round.stats.add(sealed);
            (last, round.after) = (Some(revision), Some(RowKey::new(revision, tombstone)));
            left = left.saturating_sub(sealed.len());
            Ok(if left == 0 { Next::Stop } else { Next::Go })
        })?;
        if left == 0 {
            return Ok(Scrubbed::More);
        }
        if snapshot.commits()? == round.commits {
            round.stats.check(round.expected).inspect_err(|error| snapshot.report(error))?;
        }
        Ok(Scrubbed::Round { rows: round.stats.rows })
    }
}

fn revision(row_key: &[u8]) -> Result<Revision, EngineError> {
    let decoded = RowKey::decode(row_key);
    Ok(decoded.map_err(|error| EngineError::corrupted(Revision::default(), error))?.0)
}
