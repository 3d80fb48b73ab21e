//! Tells the simulator what a durable state machine is doing.
//!
//! A faulty state machine may split a batch into two transactions. To find that bug, the simulator
//! must crash the member between the two, which is *within* `apply`. The library has control there
//! only when the state machine uses its batch or its records, so each such use is a [`Step`].

use std::sync::Arc;

/// A point in the work of a durable state machine: see [`Durable::observe`](super::Durable).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Step {
    /// The function that opens the state machine is about to be called.
    Open,
    /// `apply` is about to be called.
    Apply,
    /// Within `apply`: a command is about to be applied.
    Command,
    /// Within `apply`: all commands are applied, and the records are about to be returned.
    CommandsDone,
    /// Within `apply`: the key of a record is read.
    RecordKey,
    /// Within `apply`: the value of a record is read.
    RecordValue,
    /// Within `apply`: the iterator over the records is dropped.
    RecordsDropped,
    /// `apply` has returned.
    Applied,
    /// `records` is about to be called.
    Records,
    /// `sync` is about to be called.
    Sync,
    /// `sync` has returned.
    Synced,
    /// `view` is about to be called.
    View,
    /// `load` is about to be called.
    Load,
    /// `checksum` is about to be called.
    Checksum,
}

/// The optional callback that receives each [`Step`]. By default there is none.
#[derive(Clone, Default)]
pub(super) struct Observer(Option<Arc<dyn Fn(Step) + Send + Sync>>);

impl Observer {
    pub(super) fn new(observe: impl Fn(Step) + Send + Sync + 'static) -> Observer {
        Observer(Some(Arc::new(observe)))
    }

    pub(super) fn notify(&self, step: Step) {
        if let Some(observe) = &self.0 {
            observe(step);
        }
    }
}
