//! A batch of commands, and the records that must be stored with its effects.

use std::cell::{Cell, OnceCell};
use std::fmt;

use super::StorageError;
use super::observer::{Observer, Step};
use super::records::{ChangedRow, MARK_KEY, Mark};
use crate::typed::machine::{Context, Replicated};

/// The key of the record that [`CommandBatch::delegate`] adds. It lies above all session IDs.
pub const WRAPPER_KEY: u64 = i64::MAX as u64;

/// The application's function that applies one command.
type Execute<'a, C, R> = dyn FnMut(C, &Context) -> Result<R, StorageError> + 'a;

/// The library's part of a batch: runs each command through the application's [`Execute`], and
/// returns the records that have changed.
pub(super) type Run<'a, C, R> =
    Box<dyn FnOnce(&mut Execute<'_, C, R>) -> Result<Changes, StorageError> + 'a>;

/// The records that a batch has changed: the new mark, and the rows of the sessions.
pub(super) struct Changes {
    pub(super) mark: Mark,
    pub(super) sessions: Vec<ChangedRow>,
}

/// Committed commands that a [`DurableStateMachine`](super::DurableStateMachine) applies in one
/// transaction. A batch may have no commands, because entries without a command also advance the
/// mark.
#[must_use = "call `apply` on the batch"]
pub struct CommandBatch<'a, D: Replicated> {
    run: Run<'a, D::Command, D::Reply>,
    progress: &'a Progress,
}

impl<'a, D: Replicated> CommandBatch<'a, D> {
    pub(super) fn new(run: Run<'a, D::Command, D::Reply>, progress: &'a Progress) -> Self {
        CommandBatch { run, progress }
    }

    /// Calls `apply` for each command in order, and returns the records to store in the same
    /// transaction. Each command must see the effects of all earlier ones. A command that its
    /// session has applied before is skipped.
    ///
    /// # Errors
    /// The first error of `apply`, which must mean that the storage has failed. Return that error
    /// from your own `apply`, and the member stops. Report an invalid command in its reply instead.
    pub fn apply(
        self,
        mut apply: impl FnMut(D::Command, &Context) -> Result<D::Reply, StorageError>,
    ) -> Result<MetadataRecords<'a>, StorageError> {
        let CommandBatch { run, progress } = self;
        let Changes { mark, mut sessions } = run(&mut |command, context| {
            progress.observer.notify(Step::Command);
            apply(command, context)
        })?;
        sessions.push((MARK_KEY, Some(mark.encode())));
        let (_, rows) = progress.outcome.get_or_init(|| (mark, sessions));
        progress.observer.notify(Step::CommandsDone);
        Ok(MetadataRecords { rows: rows.iter(), progress })
    }

    /// **Unstable.** Turns this into a batch of another state machine `I`, for one that wraps `I`.
    /// `apply` receives each command and its context, with a function that applies one of `I`. It
    /// may also set a value, which is stored in `I`'s transaction as the record [`WRAPPER_KEY`].
    /// The wrapper must leave that record out of its own `records`.
    pub fn delegate<I: Replicated>(
        self,
        mut apply: impl FnMut(
            D::Command,
            &Context,
            &mut dyn FnMut(I::Command, &Context) -> Result<I::Reply, StorageError>,
            &mut Option<Vec<u8>>,
        ) -> Result<D::Reply, StorageError>
        + 'a,
    ) -> CommandBatch<'a, I> {
        let CommandBatch { run, progress } = self;
        let run: Run<'a, I::Command, I::Reply> = Box::new(move |inner| {
            let mut value = None;
            let mut changes =
                run(&mut |command, context| apply(command, context, inner, &mut value))?;
            changes.sessions.extend(value.map(|value| (WRAPPER_KEY, Some(value))));
            Ok(changes)
        });
        CommandBatch { run, progress }
    }
}

/// The library's rows that a batch has changed: the sessions that the batch has used or ended, and
/// the mark. Store all of them in the batch's transaction.
#[must_use = "store every record in the transaction of the batch"]
pub struct MetadataRecords<'a> {
    rows: std::slice::Iter<'a, ChangedRow>,
    progress: &'a Progress,
}

impl<'a> Iterator for MetadataRecords<'a> {
    type Item = MetadataRecord<'a>;

    fn next(&mut self) -> Option<MetadataRecord<'a>> {
        let row = self.rows.next()?;
        Some(MetadataRecord { row, is_read: Cell::new(false), progress: self.progress })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.rows.size_hint()
    }
}

impl ExactSizeIterator for MetadataRecords<'_> {}

impl Drop for MetadataRecords<'_> {
    fn drop(&mut self) {
        // The simulator's observer may panic, and a second panic would abort the process.
        if !std::thread::panicking() {
            self.progress.observer.notify(Step::RecordsDropped);
        }
    }
}

/// A row of the library to write or to delete. Keep these rows apart from your own, in a table of
/// their own or under a prefix.
#[must_use = "store the record in the transaction of the batch"]
pub struct MetadataRecord<'a> {
    row: &'a ChangedRow,
    /// Whether `value` was called, so that a second call does not count as another record.
    is_read: Cell<bool>,
    progress: &'a Progress,
}

impl<'a> MetadataRecord<'a> {
    /// The row's key. The key is at most `i64::MAX`, so it fits an integer column of SQL.
    #[must_use]
    pub fn key(&self) -> u64 {
        self.progress.observer.notify(Step::RecordKey);
        self.row.0
    }

    /// The opaque bytes that replace the row's value, or `None` if the row must be deleted.
    #[must_use]
    pub fn value(&self) -> Option<&'a [u8]> {
        self.progress.observer.notify(Step::RecordValue);
        if !self.is_read.replace(true) {
            self.progress.records_read.set(self.progress.records_read.get() + 1);
        }
        self.row.1.as_deref()
    }
}

/// Tracks whether the state machine has applied a batch and read its records. The types cannot
/// force the state machine to do either, so the library checks both once `apply` has returned.
pub(super) struct Progress {
    observer: Observer,
    /// The mark and all records, once the commands are applied.
    outcome: OnceCell<(Mark, Vec<ChangedRow>)>,
    /// The number of records whose value the state machine has read.
    records_read: Cell<usize>,
}

impl Progress {
    pub(super) fn new(observer: Observer) -> Progress {
        Progress { observer, outcome: OnceCell::new(), records_read: Cell::new(0) }
    }

    /// Returns the batch's mark. Fails unless the state machine has applied the batch and read the
    /// value of every record.
    pub(super) fn into_mark(self) -> Result<Mark, StorageError> {
        let (mark, rows) = self.outcome.into_inner().ok_or(
            "it has returned `Ok` without applying its batch; call `batch.apply`, and return that \
             call's error if it has one",
        )?;
        let read = self.records_read.get();
        let count = rows.len();
        if read < count {
            return Err(format!(
                "it has read only {read} of the {count} records that `batch.apply` has returned; \
                 store every record in the same transaction as the effects of the commands"
            )
            .into());
        }
        Ok(mark)
    }
}

impl<D: Replicated> fmt::Debug for CommandBatch<'_, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommandBatch").finish_non_exhaustive()
    }
}

impl fmt::Debug for MetadataRecords<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetadataRecords").field("left", &self.rows.len()).finish_non_exhaustive()
    }
}

impl fmt::Debug for MetadataRecord<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetadataRecord").field("key", &self.row.0).finish_non_exhaustive()
    }
}
