//! Builds the store at a start: from a checkpoint and the rows after it, or else from all rows.
//!
//! The store keeps an index of all rows in memory. A checkpoint is a file with that index at one
//! revision. It only makes a start faster, because the rows in the engine are the truth.

use std::sync::Arc;

use redb::StorageBackend;

use super::Options;
use super::checkpoint::Checkpointer;
use crate::data::row::{Revision, RowKey, SUB_END};
use crate::engine::checkpoint::Checkpoint;
use crate::engine::guard::guarded;
use crate::engine::pointer::Stored;
use crate::engine::redb_engine::{RedbEngine, Verify};
use crate::engine::value_log::ValueLog;
use crate::engine::{Engine, EngineError, Meta, Next, Table};
use crate::store::Store;
use crate::store::history::History;
use crate::store::rebuild::Rebuild;

pub(super) struct Recovered {
    pub(super) store: Store,
    /// The metadata to continue from. In a new store, only the commit count is set.
    pub(super) meta: Meta,
    pub(super) checkpointer: Checkpointer,
    /// The file name of a checkpoint that the metadata name, but that was not used.
    pub(super) lost_checkpoint: Option<String>,
}

/// Opens the engine, and builds the store. Any doubt about the checkpoint leads to the slow way,
/// which verifies every page and row. So does a checkpoint that does not fit into memory beside its
/// index.
pub(super) fn recover(
    file: &Arc<dyn StorageBackend>,
    log: &Arc<ValueLog>,
    options: Options,
) -> Result<(Arc<dyn Engine>, Recovered), EngineError> {
    let open = |verify| {
        let engine: Arc<dyn Engine> =
            Arc::new(RedbEngine::open(Arc::clone(file), Arc::clone(log), verify)?);
        let history = History::in_engine(Arc::clone(&engine));
        let Options { out_of_line_bytes_min, value_cache_bytes, .. } = options;
        Ok((engine, Rebuild::new(history).with_cache(out_of_line_bytes_min, value_cache_bytes)))
    };
    let bytes_max = options.index_bytes_max;

    // The fast way verifies only the pages that it reads. It is ruled out if a read of the value
    // log has failed before, because all rows have to be checked then.
    let mut is_checkpoint_too_large = false;
    if log.checkpoints.bytes() > 0 && !log.is_suspect() {
        let (engine, rebuild) = open(Verify::OnFirstRead)?;
        match guarded(|| from_checkpoint(rebuild, engine.as_ref(), log, bytes_max)) {
            Ok(Some(recovered)) => return Ok((engine, recovered)),
            // There is no usable checkpoint.
            Ok(None) => {}
            // The index may still fit without the checkpoint's bytes beside it.
            Err(EngineError::OutOfMemory { .. }) => is_checkpoint_too_large = true,
            // The fault may be the checkpoint's alone. If not, the slow way finds it again.
            Err(error) if error.is_corruption() => {}
            Err(error) => return Err(error),
        }
        // Closing the engine would otherwise commit to a file that may be corrupt.
        engine.discard();
    }

    // The slow way. Corruption can leave valid rows that break the store's invariants, so it is
    // guarded against panics too.
    let (engine, rebuild) = open(Verify::AtOnce)?;
    let mut recovered = guarded(|| from_all_rows(rebuild, engine.as_ref(), log, bytes_max))
        .inspect_err(|_| engine.discard())?;

    // A lost checkpoint is reported as a fault of the disk, which a lack of memory is not.
    if is_checkpoint_too_large {
        recovered.lost_checkpoint = None;
    }
    Ok((engine, recovered))
}

/// Loads the checkpoint and the rows after it; `None` if there is no usable checkpoint.
fn from_checkpoint(
    mut rebuild: Rebuild,
    engine: &dyn Engine,
    log: &ValueLog,
    index_bytes_max: u64,
) -> Result<Option<Recovered>, EngineError> {
    let snapshot = engine.snapshot()?;
    let Some(meta @ Meta { checkpoint: Some(checkpoint), .. }) = snapshot.meta()? else {
        return Ok(None);
    };

    // The file is read into memory as a whole, so first check that there is room for it.
    rebuild.limit_index(&meta, index_bytes_max, checkpoint.bytes);
    rebuild.check_memory()?;
    let Some(file) = log.checkpoints.read(checkpoint) else { return Ok(None) };
    rebuild.load_checkpoint(file, checkpoint.revision, meta.row_bytes)?;

    // `last` is the highest key that a row of the checkpoint's revision can have.
    let last = RowKey::new(Revision { main: checkpoint.revision, sub: SUB_END - 1 }, true);
    snapshot.stored_after(Table::Rows, Some(&last), &mut |key, row| add(&mut rebuild, key, row))?;

    let checkpointer = Checkpointer::loaded(rebuild.rows(), meta.compact_scheduled);
    Ok(Some(Recovered { store: rebuild.finish(&meta)?, meta, checkpointer, lost_checkpoint: None }))
}

/// Reads all rows, and compares their totals with the metadata. It reads the value log only if an
/// earlier read of it has failed.
fn from_all_rows(
    mut rebuild: Rebuild,
    engine: &dyn Engine,
    log: &ValueLog,
    index_bytes_max: u64,
) -> Result<Recovered, EngineError> {
    let snapshot = engine.snapshot()?;
    let meta = snapshot.meta()?;
    let checkpoint = meta.as_ref().and_then(|meta| meta.checkpoint);
    let lost_checkpoint = checkpoint.map(Checkpoint::file_name);
    if let Some(meta) = &meta {
        rebuild.limit_index(meta, index_bytes_max, 0);
    }

    // `rows_after` follows each pointer into the value log, and so proves that all values can be
    // read. `stored_after` visits only the pointers, which suffice for the index.
    if log.is_suspect() {
        snapshot.rows_after(Table::Rows, None, &mut |key, row| add(&mut rebuild, key, row))?;
        log.clear_suspicion();
    } else {
        snapshot.stored_after(Table::Rows, None, &mut |key, row| add(&mut rebuild, key, row))?;
    }
    let checkpointer = Checkpointer::without_checkpoint(rebuild.rows());

    // An engine without metadata is new, and must have no rows.
    let Some(meta) = meta else {
        let meta = Meta { commits: snapshot.commits()?, ..Meta::default() };
        return Ok(Recovered {
            store: rebuild.finish_empty()?,
            meta,
            checkpointer,
            lost_checkpoint,
        });
    };

    rebuild.check_stats(meta.stats)?;
    let store = rebuild.finish(&meta)?;

    // The checkpoint was not used, so later commits must not name it.
    let meta = Meta { checkpoint: None, row_bytes: store.bytes(), ..meta };
    Ok(Recovered { store, meta, checkpointer, lost_checkpoint })
}

/// Adds one row, or the pointer to it, to the store that is being built.
fn add(rebuild: &mut Rebuild, row_key: &[u8], stored: &[u8]) -> Result<Next, EngineError> {
    rebuild.stored(row_key, Stored::decode(row_key, stored)?).map(|()| Next::Go)
}
