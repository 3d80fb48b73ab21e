//! Finds superseded versions and evicted values.
//!
//! Invariants:
//! 1. Each indexed version is in the open batch, a waiting batch or the engine, searched in this
//!    order.
//! 2. A batch leaves the queue only after the engine has persisted it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::effects::Batch;
use crate::data::row::Revision;
use crate::engine::{Engine, EngineError, Snapshot};
use crate::index::key_index::Content;

pub(crate) enum History {
    Memory(BTreeMap<Revision, Content>),
    /// `queue` holds the unpersisted batches, oldest first.
    Engine {
        engine: Arc<dyn Engine>,
        queue: VecDeque<Arc<Batch>>,
    },
}

pub(crate) enum Lookup {
    Here(Content),
    Engine,
}

impl History {
    pub(crate) fn lookup(&self, revision: Revision) -> Lookup {
        match self {
            History::Memory(contents) => {
                let content = contents.get(&revision);
                Lookup::Here(content.expect("history invariant 1").clone())
            }
            History::Engine { queue, .. } => {
                let at = queue.partition_point(|batch| batch.end() < revision);
                let found = queue.get(at).and_then(|batch| batch.content(revision));
                found.map_or(Lookup::Engine, Lookup::Here)
            }
        }
    }

    pub(crate) fn keep(&mut self, revision: Revision, content: &Content) {
        if let History::Memory(contents) = self {
            contents.insert(revision, content.clone());
        }
    }

    /// Falls back to a read-only engine until the writer reopens the file.
    pub(crate) fn read_while_full(&mut self) -> Result<(), EngineError> {
        if let History::Engine { engine, .. } = self {
            let aside = engine.read_only()?;
            *engine = aside;
        }
        Ok(())
    }

    pub(crate) fn engine(&self) -> Option<&Arc<dyn Engine>> {
        match self {
            History::Memory(_) => None,
            History::Engine { engine, .. } => Some(engine),
        }
    }

    pub(crate) fn snapshot(&self) -> Result<Box<dyn Snapshot>, EngineError> {
        match self {
            History::Memory(_) => unreachable!("history invariant 1: memory holds all of it"),
            History::Engine { engine, .. } => engine.snapshot(),
        }
    }
}
