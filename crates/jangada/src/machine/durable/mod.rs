//! State machines with their own storage, such as SQLite or RocksDB.
//!
//! [`Durable`] owns a directory:
//!
//! | name | holds |
//! |---|---|
//! | `state-N` | the state machine's files; the highest `N` counts |
//! | `scratch-N` | a checkpoint that is being sent or received |
//!
//! Invariants:
//! 1. Every commit stores the mark of its last entry, which this member's log holds durably.
//! 2. The log is purged only up to a mark that [`DurableStateMachine::sync`] has made durable.
//! 3. A received snapshot replaces the state by one rename, once all its files are durable.

mod files;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use jangada_entry::{Entry, HEADER_BYTES};
use jangada_raft::Index;
use jangada_wal::{Disk, FileDisk};

use crate::machine::snapshot::{
    SnapshotError, SnapshotReader, SnapshotStage, SnapshotSupport, StepResult,
};
use crate::machine::{ApplyResult, CHECKSUM_INTERVAL, StateMachine};
use files::{CheckpointReader, CheckpointWriter, Scratch};

/// A failure of a state machine's storage.
pub type StorageError = Box<dyn std::error::Error + Send + Sync>;

/// A deterministic state machine that keeps its state in one directory. Run it with [`Durable`].
///
/// Each batch of commands is one transaction: `begin`, `apply` for each command, `commit`. The
/// commit also stores a *mark*, opaque bytes that name the last entry. After a crash, the member
/// applies the entries after the mark that it finds.
///
/// An error of these methods or of `sync` stops the member. Report an invalid command in its reply
/// instead.
pub trait DurableStateMachine: Send + 'static {
    /// The reply to a command.
    type Reply: Send + 'static;

    /// See [`StateMachine::COMMAND_VERSION`].
    const COMMAND_VERSION: u16 = 1;

    /// See [`StateMachine::CHECKSUM_INTERVAL`].
    const CHECKSUM_INTERVAL: u64 = CHECKSUM_INTERVAL;

    /// Reads the mark of the last commit; `None` if there was none.
    ///
    /// # Errors
    /// If the storage fails.
    fn mark(&self) -> Result<Option<Vec<u8>>, StorageError>;

    /// Begins a transaction.
    ///
    /// # Errors
    /// If the storage fails.
    fn begin(&mut self) -> Result<(), StorageError>;

    /// Applies a command within the transaction. It must see the effects of all earlier ones.
    ///
    /// # Errors
    /// If the storage fails.
    fn apply(&mut self, command: &Entry) -> Result<ApplyResult<Self::Reply>, StorageError>;

    /// Commits the transaction, which may be empty, atomically with `mark`. It need not sync: a
    /// crash may lose a suffix of the commits.
    ///
    /// # Errors
    /// If the storage fails.
    fn commit(&mut self, mark: &[u8]) -> Result<(), StorageError>;

    /// Makes all commits survive a power failure.
    ///
    /// # Errors
    /// If the storage fails.
    fn sync(&mut self) -> Result<(), StorageError>;

    /// Writes a copy with all commits into the empty directory `into`, for snapshots and backups.
    /// The copy must be openable and must not change afterwards. Nothing is applied until this
    /// returns.
    ///
    /// # Errors
    /// The member continues, and retries later.
    fn checkpoint(&mut self, into: &Path) -> Result<(), StorageError>;

    /// See [`StateMachine::checksum`]. Called between transactions.
    ///
    /// # Errors
    /// If the storage fails.
    fn checksum(&self, _command_version: u16) -> Result<Option<u64>, StorageError> {
        Ok(None)
    }
}

/// The default for the bytes of entries between two syncs. A restart applies at most this much
/// again, which takes seconds.
const SYNC_AFTER_BYTES: u64 = 16 << 20;

/// The version of a mark's encoding. The index and the applied state follow it.
const MARK_VERSION: u16 = 1;

const STATE: &str = "state-";
const SCRATCH: &str = "scratch-";

type Open<D> = dyn Fn(&Path) -> Result<D, StorageError> + Send + Sync;

/// Runs a [`DurableStateMachine`] as a [`StateMachine`], with snapshots made of its checkpoints.
pub struct Durable<D> {
    machine: D,
    open: Arc<Open<D>>,
    /// Holds the directory's lock.
    directory: FileDisk,
    /// The `N` of the directory `state-N` that is in use.
    generation: u64,
    /// The mark of the last commit.
    mark: Option<Mark>,
    in_transaction: bool,
    /// The last entry that a sync has made durable.
    synced: Index,
    /// The bytes of entries applied since then.
    unsynced_bytes: u64,
    sync_after_bytes: u64,
}

impl<D> std::fmt::Debug for Durable<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Durable").field("directory", &self.directory.path()).finish_non_exhaustive()
    }
}

impl<D: DurableStateMachine> Durable<D> {
    /// Opens the state machine under `directory`, which is created if missing and must not be the
    /// log's. `open` receives a directory that is empty, or holds an earlier run or a checkpoint.
    /// It is called again, on any thread, for each received snapshot.
    ///
    /// # Errors
    /// If the directory is in use, or the disk or the state machine fails.
    pub fn open(
        directory: impl AsRef<Path>,
        open: impl Fn(&Path) -> Result<D, StorageError> + Send + Sync + 'static,
    ) -> Result<Durable<D>, StorageError> {
        let directory = FileDisk::open(directory)?;
        let generation = remove_leftovers(directory.path())?;
        let state = state_path(directory.path(), generation);
        std::fs::create_dir_all(&state)?;
        directory.sync_directory()?;
        let (machine, mark) = open_synced(&open, &state)?;
        Ok(Durable {
            machine,
            open: Arc::new(open),
            directory,
            generation,
            synced: mark.as_ref().map_or(Index(0), |mark| mark.applied),
            mark,
            in_transaction: false,
            unsynced_bytes: 0,
            sync_after_bytes: SYNC_AFTER_BYTES,
        })
    }

    /// Sets how many bytes of entries are applied between two calls of
    /// [`DurableStateMachine::sync`]. The log keeps them until then. By default 16 MiB.
    #[must_use]
    pub fn sync_after_bytes(self, sync_after_bytes: u64) -> Durable<D> {
        Durable { sync_after_bytes, ..self }
    }

    /// The inner state machine, for queries.
    pub fn machine(&self) -> &D {
        &self.machine
    }

    fn begin(&mut self) {
        if !std::mem::replace(&mut self.in_transaction, true) {
            or_stop("begin", self.machine.begin());
        }
    }

    /// Creates a directory for a checkpoint. Its name is random, since an earlier member in this
    /// process may still be removing its own.
    fn scratch(&self) -> std::io::Result<Scratch> {
        let number = getrandom::u64().map_err(std::io::Error::other)?;
        Scratch::create(self.directory.path().join(format!("{SCRATCH}{number}")))
    }
}

impl<D: DurableStateMachine> StateMachine for Durable<D> {
    type Reply = D::Reply;

    const COMMAND_VERSION: u16 = D::COMMAND_VERSION;
    const CHECKSUM_INTERVAL: u64 = D::CHECKSUM_INTERVAL;
    const COMMITS_EACH_BATCH: bool = true;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<D::Reply>>) {
        self.begin();
        for command in commands {
            self.unsynced_bytes += command.payload().len() as u64;
            results.push(or_stop("apply", self.machine.apply(command)));
        }
    }

    fn checksum(&self, command_version: u16) -> Option<u64> {
        or_stop("checksum", self.machine.checksum(command_version))
    }

    fn recovered(&self) -> Option<Bytes> {
        self.mark.as_ref().map(|mark| mark.applied_state.clone())
    }

    fn end_batch(&mut self, applied: Index, applied_state: Bytes) {
        self.begin();
        let mark = Mark { applied, applied_state };
        let encoded = mark.encode();
        or_stop("commit", self.machine.commit(&encoded));
        self.in_transaction = false;
        let before = self.mark.replace(mark).map(|mark| mark.applied);
        self.unsynced_bytes += (applied.0 - before.unwrap_or_default().0) * HEADER_BYTES as u64;
        if before.is_some() && self.unsynced_bytes < self.sync_after_bytes {
            return;
        }
        or_stop("sync", self.machine.sync());
        // Without its mark, a restart would apply commands twice.
        assert!(
            or_stop("mark", self.machine.mark()) == Some(encoded),
            "the state machine's `mark` does not return what its `commit` has received; store the \
             mark in the same transaction as the effects of the commands"
        );
        (self.synced, self.unsynced_bytes) = (applied, 0);
    }

    fn durable_index(&self) -> Index {
        self.synced
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Streamed
    }

    /// Never resumes: two checkpoints need not have any bytes in common.
    fn snapshot(&mut self, _: Option<&[u8]>) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
        let applied_state = self.recovered().ok_or(SnapshotError::Unavailable)?;
        let checkpoint = self.scratch().map_err(StorageError::from).and_then(|scratch| {
            self.machine.checkpoint(scratch.path())?;
            Ok(CheckpointReader::new(scratch, applied_state)?)
        });
        match checkpoint {
            Ok(reader) => Ok(Box::new(reader)),
            Err(error) => {
                tracing::warn!(%error, "the state machine cannot make a checkpoint");
                Err(SnapshotError::Unavailable)
            }
        }
    }

    fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        Ok(Box::new(Stage {
            files: CheckpointWriter::new(self.scratch().map_err(files::not_written)?),
            open: self.open.clone(),
            target: state_path(self.directory.path(), self.generation + 1),
            command: None,
        }))
    }

    fn installed(&mut self) {
        let old = state_path(self.directory.path(), self.generation);
        self.generation += 1;
        let new = state_path(self.directory.path(), self.generation);
        (self.machine, self.mark) = or_stop("open", open_synced(&*self.open, &new));
        self.synced = self.mark.as_ref().expect("the stage has committed a mark").applied;
        self.unsynced_bytes = 0;
        files::remove(&old);
    }
}

/// Stops the member with a panic if the storage has failed.
fn or_stop<T>(method: &str, result: Result<T, StorageError>) -> T {
    result.unwrap_or_else(|error| panic!("the state machine's `{method}` has failed: {error}"))
}

/// Opens the state machine and syncs it before its mark counts, because the commits of a killed
/// process may be only in the page cache (invariant 2).
fn open_synced<D: DurableStateMachine>(
    open: &Open<D>,
    path: &Path,
) -> Result<(D, Option<Mark>), StorageError> {
    let mut machine = open(path)?;
    machine.sync()?;
    files::sync_directory(path)?;
    let mark = machine.mark()?.map(Mark::decode).transpose()?;
    Ok((machine, mark))
}

fn state_path(directory: &Path, generation: u64) -> PathBuf {
    directory.join(format!("{STATE}{generation}"))
}

/// Removes what a crash has left over, and returns the newest generation of the state.
fn remove_leftovers(directory: &Path) -> std::io::Result<u64> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    let number = |name: &str, prefix: &str| name.strip_prefix(prefix)?.parse::<u64>().ok();
    let newest = names.iter().filter_map(|name| number(name, STATE)).max().unwrap_or(1);
    for name in &names {
        if number(name, SCRATCH).is_some() || number(name, STATE).is_some_and(|n| n < newest) {
            files::remove(&directory.join(name));
        }
    }
    Ok(newest)
}

/// What each commit stores: the last applied index, and the member's applied state there.
struct Mark {
    applied: Index,
    applied_state: Bytes,
}

impl Mark {
    fn encode(&self) -> Vec<u8> {
        let (version, applied) = (MARK_VERSION.to_le_bytes(), self.applied.0.to_le_bytes());
        [&version[..], &applied, &self.applied_state].concat()
    }

    fn decode(bytes: Vec<u8>) -> Result<Mark, StorageError> {
        let rest = bytes.strip_prefix(&MARK_VERSION.to_le_bytes());
        let (applied, rest) = rest.and_then(<[u8]>::split_first_chunk::<8>).ok_or(
            "the state machine's mark is unreadable; return the bytes that `commit` has received, \
             and run a program that is at least as new as the program that wrote them",
        )?;
        let applied = Index(u64::from_le_bytes(*applied));
        Ok(Mark { applied, applied_state: Bytes::copy_from_slice(rest) })
    }
}

/// Receives a checkpoint. All work is left to `step`, which runs outside the member's thread.
struct Stage<D> {
    files: CheckpointWriter,
    open: Arc<Open<D>>,
    target: PathBuf,
    command: Option<StageCommand>,
}

enum StageCommand {
    Push(Bytes),
    Finish(Mark),
}

impl<D: DurableStateMachine> Stage<D> {
    /// Opens the received copy and commits `mark` in it, before the copy replaces the state. An
    /// unusable copy thus does no harm, and a restored backup gets the mark of its new cluster.
    fn commit(&self, mark: &Mark) -> Result<(), StorageError> {
        let mut machine = (self.open)(self.files.path())?;
        machine.mark()?.ok_or("it has no mark; `checkpoint` must write the files of `open`")?;
        machine.begin()?;
        machine.commit(&mark.encode())?;
        machine.sync()
    }
}

impl<D: DurableStateMachine> SnapshotStage for Stage<D> {
    fn push(&mut self, chunk: Bytes) {
        self.command = Some(StageCommand::Push(chunk));
    }

    fn finish(&mut self, applied: Index, applied_state: Bytes) {
        self.command = Some(StageCommand::Finish(Mark { applied, applied_state }));
    }

    fn step(&mut self) -> Result<StepResult, SnapshotError> {
        match self.command.take() {
            Some(StageCommand::Push(chunk)) => self.files.write(&chunk)?,
            Some(StageCommand::Finish(mark)) => {
                self.files.sync().map_err(files::not_written)?;
                self.commit(&mark).map_err(|error| SnapshotError::Invalid(error.to_string()))?;
                self.files.move_to(&self.target)?;
            }
            None => {}
        }
        Ok(StepResult::Done)
    }
}
