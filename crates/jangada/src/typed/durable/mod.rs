//! State machines with their own storage, such as redb, SQLite or RocksDB.
//!
//! After a crash, the member must know which entries the storage already holds, or it would apply
//! some twice. So each transaction also stores a *mark*, which names the last applied entry, and
//! the rows of the sessions that have changed. These rows of the library are the *records*.
//!
//! For example, a batch holds entries 41 and 42. Entry 41 is a deposit in Alice's session 7, and
//! entry 42 closes Bob's session 9. The application commits one transaction:
//!
//! ```text
//! its own table   Alice's new balance
//! record 7        Alice's session, with the reply to the deposit
//! record 9        deleted
//! record 0        the mark: entry 42
//! ```
//!
//! If a power failure loses this transaction, the restarted member finds an earlier mark, such as
//! that of entry 40, and applies the entries after that mark again. The balance and the sessions
//! have gone back together, so the deposit counts once.
//!
//! [`Durable`] owns a directory:
//!
//! | name | holds |
//! |---|---|
//! | `state-N` | the state machine's files; the directory with the highest `N` is the current one |
//! | `scratch-N` | a snapshot that is being sent or received |
//!
//! Invariants:
//! 1. Every transaction stores the mark of its last entry, and the sessions that its commands have
//!    changed. That entry is already durable in this member's log.
//! 2. The log is purged only up to a mark that [`DurableStateMachine::sync`] has made durable.
//! 3. A received snapshot replaces the state by one rename, once all its files are durable and the
//!    mark inside the snapshot equals the mark that the sender has announced.

mod batch;
mod files;
mod observer;
mod opener;
mod records;
mod snapshots;
mod storage;

use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

pub use batch::{CommandBatch, MetadataRecord, MetadataRecords, WRAPPER_KEY};
pub use observer::Step;

use crate::machine::snapshot::SnapshotView;
use crate::typed::machine::Replicated;
use observer::Observer;
use opener::Opener;

/// A failure of a state machine's storage.
pub type StorageError = Box<dyn std::error::Error + Send + Sync>;

/// A deterministic state machine that keeps its state in one directory. Run it with [`Durable`].
///
/// Each batch of commands is one transaction, which also stores the library's *records*: a mark
/// that names the last applied entry, and the sessions that the batch has changed. After a crash,
/// the member applies the entries after the mark that it finds. `examples/ledger.rs` is a complete
/// implementation.
pub trait DurableStateMachine: Replicated + Sized {
    /// Applies a batch in **one** transaction: begin the transaction, call [`CommandBatch::apply`],
    /// store every record that the call returns, and commit. The commit need not sync: a crash may
    /// lose the newest transactions, as long as all earlier transactions survive.
    ///
    /// # Errors
    /// If the storage fails. The member then stops. It also stops if the batch is not applied or a
    /// record is not stored.
    fn apply(&mut self, batch: CommandBatch<'_, Self>) -> Result<(), StorageError>;

    /// Reads the keys and values of all stored [records](MetadataRecord), in any order. A new state
    /// machine has none.
    ///
    /// # Errors
    /// If the storage fails. The member stops.
    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StorageError>;

    /// Makes all transactions, and what [`DurableStateMachine::load`] has written, survive a power
    /// failure.
    ///
    /// # Errors
    /// If the storage fails. The member stops.
    fn sync(&mut self) -> Result<(), StorageError>;

    /// Captures the present state for a snapshot or a backup, **including the records** and the
    /// transactions that are not synced. `scratch` is an empty directory on the same file system,
    /// which the library removes afterwards. Nothing is applied until this returns.
    ///
    /// # Errors
    /// If the state cannot be captured. The member continues, and retries later.
    fn view(&mut self, scratch: &Path) -> Result<DurableView, StorageError>;

    /// Reads what a [`DurableView::Stream`] has written on any member. The library calls this
    /// method on a second state machine, which it has just opened in an empty directory, while the
    /// current state machine keeps running.
    ///
    /// # Errors
    /// If the bytes are invalid or the storage fails. The member keeps its present state.
    fn load(&mut self, _input: &mut dyn io::Read) -> Result<(), StorageError> {
        Err("the snapshot is a `DurableView::Stream`; implement `DurableStateMachine::load`".into())
    }

    /// See [`StateMachine::next_timer`](crate::StateMachine::next_timer).
    ///
    /// # Errors
    /// If the storage fails. The member stops.
    fn next_timer(
        &self,
        _command_version: u16,
    ) -> Result<Option<(SystemTime, Self::Command)>, StorageError> {
        Ok(None)
    }

    /// See [`StateMachine::checksum`](crate::StateMachine::checksum). Leave the records out.
    ///
    /// # Errors
    /// If the storage fails. The member stops.
    fn checksum(&self, _command_version: u16) -> Result<Option<u64>, StorageError> {
        Ok(None)
    }
}

/// The state of a [`DurableStateMachine`] at one moment.
#[derive(Debug)]
#[non_exhaustive]
pub enum DurableView {
    /// A view, such as a read transaction, whose output [`DurableStateMachine::load`] reads.
    /// Another thread writes the view to a local file while commands are applied, and the member
    /// sends that file, so a slow receiver does not keep the view open.
    Stream(SnapshotView),
    /// The state machine has written a copy of its files into the scratch directory. The receiver
    /// opens that copy as it opens its own files. The copy must not change afterwards.
    Files,
}

/// The default for the bytes of entries between two syncs. A restart applies at most this much
/// again, which takes seconds.
const SYNC_AFTER_BYTES: u64 = 16 << 20;

/// Describes where a [`DurableStateMachine`] keeps its files, and how to open it. Pass this to
/// [`Node::start`](crate::Node::start).
pub struct Durable<D> {
    directory: PathBuf,
    opener: Opener<D>,
    sync_after_bytes: u64,
}

impl<D: DurableStateMachine> Durable<D> {
    /// Describes a state machine under `directory`, which must not be the log's. Nothing is opened
    /// until the member starts, which creates the directory if it is missing, and locks it.
    ///
    /// `open` receives a subdirectory, and the state machine must keep all its files there. The
    /// subdirectory is empty, or holds the files of an earlier run or of a received copy. The
    /// library calls `open` again, on any thread, for each received snapshot.
    pub fn new(
        directory: impl Into<PathBuf>,
        open: impl Fn(&Path) -> Result<D, StorageError> + Send + Sync + 'static,
    ) -> Durable<D> {
        let directory = directory.into();
        let opener = Opener::new(open);
        Durable { directory, opener, sync_after_bytes: SYNC_AFTER_BYTES }
    }

    /// Sets how many bytes of entries are applied between two calls of
    /// [`DurableStateMachine::sync`]. The log keeps those entries until the sync. By default 16
    /// MiB.
    #[must_use]
    pub fn sync_after_bytes(self, sync_after_bytes: u64) -> Durable<D> {
        Durable { sync_after_bytes, ..self }
    }

    /// For the simulator: calls `observe` at each [`Step`], on the thread that performs the step.
    /// The steps of a received snapshot, which is opened in a directory `scratch-N`, are included.
    #[doc(hidden)]
    #[must_use]
    pub fn observe(mut self, observe: impl Fn(Step) + Send + Sync + 'static) -> Durable<D> {
        self.opener.observer = Observer::new(observe);
        self
    }
}

impl<D> std::fmt::Debug for Durable<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Durable").field("directory", &self.directory).finish_non_exhaustive()
    }
}
