//! Opens the application's state machine, and wraps the calls to it with checks and with notices to
//! the observer. The running state and a received snapshot both use these wrappers.

use std::path::Path;
use std::sync::Arc;

use super::batch::{CommandBatch, Progress, Run};
use super::observer::{Observer, Step};
use super::records::{Mark, StoredRows};
use super::{DurableStateMachine, StorageError};

type Open<D> = dyn Fn(&Path) -> Result<D, StorageError> + Send + Sync;

/// The application's function that opens its state machine, and the observer of all calls.
pub(super) struct Opener<D> {
    open: Arc<Open<D>>,
    pub(super) observer: Observer,
}

impl<D> Clone for Opener<D> {
    fn clone(&self) -> Opener<D> {
        Opener { open: self.open.clone(), observer: self.observer.clone() }
    }
}

impl<D: DurableStateMachine> Opener<D> {
    pub(super) fn new(
        open: impl Fn(&Path) -> Result<D, StorageError> + Send + Sync + 'static,
    ) -> Opener<D> {
        Opener { open: Arc::new(open), observer: Observer::default() }
    }

    pub(super) fn open(&self, directory: &Path) -> Result<D, StorageError> {
        self.observer.notify(Step::Open);
        (self.open)(directory)
    }

    /// Calls the state machine's `apply` with a batch, and returns the mark that the state machine
    /// was given to store.
    pub(super) fn apply(
        &self,
        machine: &mut D,
        run: Run<'_, D::Command, D::Reply>,
    ) -> Result<Mark, StorageError> {
        let progress = Progress::new(self.observer.clone());
        self.observer.notify(Step::Apply);
        machine.apply(CommandBatch::new(run, &progress))?;
        self.observer.notify(Step::Applied);
        progress.into_mark()
    }

    /// Reads all records from the state machine, and checks that the sessions match the mark.
    pub(super) fn records(&self, machine: &D) -> Result<StoredRows, StorageError> {
        self.observer.notify(Step::Records);
        StoredRows::check(machine.records()?)
    }

    /// Checks that the state machine has stored the records of all batches up to `mark`. Otherwise
    /// a restart would apply commands twice.
    pub(super) fn verify(&self, machine: &D, mark: &Mark) -> Result<(), StorageError> {
        if self.records(machine)?.mark.as_ref() != Some(mark) {
            return Err("`records` does not return what `apply` has received; store every record \
                        in the same transaction as the effects of the commands, and commit it \
                        before `apply` returns"
                .into());
        }
        Ok(())
    }

    pub(super) fn sync(&self, machine: &mut D) -> Result<(), StorageError> {
        self.observer.notify(Step::Sync);
        machine.sync()?;
        self.observer.notify(Step::Synced);
        Ok(())
    }
}
