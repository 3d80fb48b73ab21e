//! Finds superseded versions and out-of-line values.
//!
//! The index keeps only the IDs of these, so that memory does not grow with the history's values.
//!
//! Invariants:
//! 1. Each indexed version is in the open batch, a waiting batch or the engine, searched in this
//!    order. A [copy](super::copies) counts as being in the engine, whose snapshots find it.
//! 2. A batch leaves the queue only after the engine has persisted it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::copies::Copies;
use super::effects::Batch;
use crate::data::row::{Revision, RowView};
use crate::engine::value_log::StoredRow;
use crate::engine::{Engine, EngineError, Snapshot};
use crate::index::key_index::Content;

/// Where the contents of versions are kept.
pub(crate) enum History {
    /// A store without an engine keeps all superseded versions here.
    Memory(BTreeMap<Revision, Content>),
    /// `queue` holds the unpersisted batches, oldest first.
    Engine {
        engine: Arc<dyn Engine>,
        queue: VecDeque<Arc<Batch>>,
        /// The copies of `queue` and of the open batch.
        copies: Copies,
    },
}

/// The content of a version, or the news that the engine must be read for it.
pub(crate) enum Lookup {
    Here(Content),
    Engine,
}

impl History {
    pub(crate) fn in_engine(engine: Arc<dyn Engine>) -> History {
        History::Engine { engine, queue: VecDeque::new(), copies: Copies::default() }
    }

    /// Finds a version that is not in the open batch.
    pub(crate) fn lookup(&self, revision: Revision) -> Lookup {
        match self {
            History::Memory(contents) => {
                let content = contents.get(&revision);
                Lookup::Here(content.expect("history invariant 1").clone())
            }
            History::Engine { .. } => {
                let content =
                    self.waiting_batch(revision).and_then(|batch| batch.content(revision));
                content.map_or(Lookup::Engine, Lookup::Here)
            }
        }
    }

    /// The row at `revision`, if it waits for the engine with its value.
    pub(crate) fn waiting_row(&self, revision: Revision) -> Option<RowView<'_>> {
        self.waiting_batch(revision)?.whole_row(revision)
    }

    /// The row of a version that only the engine has, if it is found without the engine's table.
    pub(crate) fn locate(&self, revision: Revision) -> Option<StoredRow> {
        self.engine()?.locate(revision)
    }

    /// The only waiting batch that may have the row at `revision`.
    fn waiting_batch(&self, revision: Revision) -> Option<&Arc<Batch>> {
        let History::Engine { queue, .. } = self else { return None };
        queue.get(queue.partition_point(|batch| batch.end() < revision))
    }

    /// Keeps the content of a superseded version, unless a batch or the engine has it.
    pub(crate) fn keep(&mut self, revision: Revision, content: &Content) {
        if let History::Memory(contents) = self {
            contents.insert(revision, content.clone());
        }
    }

    /// Replaces an engine that has failed on a full disk with a read-only one, until the writer
    /// reopens the file.
    pub(crate) fn reopen_read_only(&mut self) -> Result<(), EngineError> {
        if let History::Engine { engine, .. } = self {
            let read_only = engine.read_only()?;
            *engine = read_only;
        }
        Ok(())
    }

    pub(crate) fn engine(&self) -> Option<&Arc<dyn Engine>> {
        match self {
            History::Memory(_) => None,
            History::Engine { engine, .. } => Some(engine),
        }
    }

    /// A snapshot of the engine that also finds the waiting copies.
    pub(crate) fn snapshot(&self) -> Result<Box<dyn Snapshot>, EngineError> {
        match self {
            History::Memory(_) => unreachable!("history invariant 1: memory holds all of it"),
            History::Engine { engine, copies, .. } => Ok(copies.add_to(engine.snapshot()?)),
        }
    }
}
