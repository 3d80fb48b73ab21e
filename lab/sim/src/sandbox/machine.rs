//! The smallest persistent state machine: its whole state is how far it has applied the log. A
//! member that restarts therefore still knows what was committed, as a server does.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use jangada::raw::{ApplyResult, Entry, StateMachine};
use jangada_raft::{Index, NodeId};

use crate::application::Application;
use crate::disk::DiskHandle;

/// The persisted state of one host's state machine. Writes to it are atomic and durable at once.
#[derive(Clone, Debug, Default)]
pub(super) struct Store(Arc<Mutex<Option<(Index, Bytes)>>>);

impl Store {
    fn lock(&self) -> MutexGuard<'_, Option<(Index, Bytes)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
pub(super) struct Machine {
    store: Store,
    /// The state that waits until the log holds its entries durably.
    unsaved: Option<(Index, Bytes)>,
    log_durable: Index,
}

impl Machine {
    fn persist(&mut self) {
        if let Some(state) = self.unsaved.take_if(|(applied, _)| *applied <= self.log_durable) {
            *self.store.lock() = Some(state);
        }
    }
}

impl StateMachine for Machine {
    type Reply = Index;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<Index>>) {
        let result = |entry: &Entry| ApplyResult { reply: entry.log_id().index, digest: 0 };
        results.extend(commands.iter().map(result));
    }

    fn recovered(&self) -> Option<Bytes> {
        self.store.lock().clone().map(|(_, state)| state)
    }

    fn end_batch(&mut self, applied: Index, state: Bytes) {
        self.unsaved = Some((applied, state));
        self.persist();
    }

    fn log_durable(&mut self, index: Index) {
        self.log_durable = index;
        self.persist();
    }

    fn durable_index(&self) -> Index {
        self.store.lock().as_ref().map_or(Index(0), |(applied, _)| *applied)
    }
}

impl Application for Store {
    type StateMachine = Machine;
    type Worker = ();

    fn open(&self, _: &DiskHandle, _: NodeId) -> io::Result<(Machine, ())> {
        Ok((Machine { store: self.clone(), unsaved: None, log_durable: Index(0) }, ()))
    }

    fn work(&self, (): &mut (), _: u64) -> io::Result<Option<u64>> {
        Ok(None)
    }
}
