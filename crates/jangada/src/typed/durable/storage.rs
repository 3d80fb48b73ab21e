//! Runs a durable state machine as the storage of a replica.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use jangada_entry::HEADER_BYTES;
use jangada_raft::Index;
use jangada_wal::{Disk, FileDisk};

use super::batch::{Changes, Run};
use super::files::{self, Scratch};
use super::observer::Step;
use super::opener::Opener;
use super::records::{Mark, RowChecksums, StoredRows, decode_sessions};
use super::snapshots::{Reader, Stage};
use super::{Durable, DurableStateMachine, StorageError};
use crate::machine::BatchEnd;
use crate::machine::snapshot::{SnapshotError, SnapshotReader, SnapshotStage, SnapshotSupport};
use crate::typed::replica::{Commands, IntoReplica, Replica, Results, Storage};
use crate::typed::sessions::SessionTable;

/// The prefix of the directories that hold a state. The state's generation follows.
const STATE: &str = "state-";
/// The prefix of the directories that hold a snapshot in transit. A random number follows.
const SCRATCH: &str = "scratch-";

impl<D: DurableStateMachine> IntoReplica for Durable<D> {
    type Machine = D;

    /// **Unstable.** Opens the state.
    fn into_replica(self) -> Result<Replica<D>, StorageError> {
        let Durable { directory, opener, sync_after_bytes } = self;
        let directory = FileDisk::open(directory)?;
        let generation = remove_leftovers(directory.path())?;
        super::files::private_directory()
            .recursive(true)
            .create(state_path(directory.path(), generation))?;
        directory.sync_directory()?;
        let (state, sessions) = State::open(&opener, directory.path(), generation)?;
        let verified = BTreeSet::new();
        Ok(Replica::new(OnDisk { state, opener, directory, sync_after_bytes, verified }, sessions))
    }
}

/// A running durable state machine.
struct OnDisk<D> {
    state: State<D>,
    opener: Opener<D>,
    /// Holds the directory's lock. This field follows `state`, so that the lock is released only
    /// after the state machine is dropped.
    directory: FileDisk,
    /// The bytes of entries that are applied between two syncs.
    sync_after_bytes: u64,
    /// The kinds of records that were read back and verified since the member started.
    verified: BTreeSet<RecordKind>,
}

/// The operation that a record requires of the state machine's storage.
///
/// A faulty state machine may handle one operation wrongly, for example by ignoring deletions.
/// Reading the records back reveals that, but reads all sessions, which is too slow for every
/// batch. So the records are read back only at each sync, and after the first record of each kind.
/// A state machine that ignores deletions is thus stopped in the first batch that deletes a
/// session, before any reply of that batch is sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RecordKind {
    InsertMark,
    ReplaceMark,
    InsertSession,
    ReplaceSession,
    DeleteSession,
}

/// The state machine in one directory `state-N`, and what is known of its records.
struct State<D> {
    machine: D,
    /// The `N` in the directory's name. Each installed snapshot raises the generation by one.
    generation: u64,
    /// The mark of the last transaction; `None` if the state machine has applied nothing.
    mark: Option<Mark>,
    /// The checksums of the sessions' rows, as of `mark`.
    checksums: RowChecksums,
    /// The last entry that a sync has made durable.
    synced: Index,
    /// The bytes of entries applied since the last sync, headers included.
    unsynced_bytes: u64,
}

impl<D: DurableStateMachine> State<D> {
    /// Opens the state machine, and returns it with its sessions. The commits of a killed process
    /// may be only in the page cache, so the state machine is synced before its mark counts as
    /// durable (invariant 2).
    fn open(
        opener: &Opener<D>,
        directory: &Path,
        generation: u64,
    ) -> Result<(State<D>, SessionTable), StorageError> {
        let path = state_path(directory, generation);
        let mut machine = opener.open(&path)?;
        opener.sync(&mut machine)?;
        files::sync_directory(&path)?;
        let StoredRows { mark, sessions, checksums } = opener.records(&machine)?;
        let synced = mark.as_ref().map_or(Index(0), |mark| mark.end.applied);
        let state = State { machine, generation, mark, checksums, synced, unsynced_bytes: 0 };
        Ok((state, decode_sessions::<D>(sessions)?))
    }
}

impl<D: DurableStateMachine> OnDisk<D> {
    /// Creates a scratch directory for a snapshot. The name is random, because an earlier member in
    /// this process may still be removing its scratch directories.
    fn scratch(&self) -> io::Result<Scratch> {
        let number = getrandom::u64().map_err(io::Error::other)?;
        Scratch::create(self.directory.path().join(format!("{SCRATCH}{number}")))
    }
}

impl<D: DurableStateMachine> Storage<D> for OnDisk<D> {
    fn machine(&self) -> &D {
        &self.state.machine
    }

    fn apply(&mut self, _: Commands<'_, D>, _: &mut Results<D>) {
        panic!("a durable state machine takes only whole batches; pass the call `apply_batch` on");
    }

    /// Applies a batch in one transaction of the state machine. Then syncs if that is due, and
    /// verifies the stored records after a sync or a new [`RecordKind`].
    fn apply_batch(
        &mut self,
        mut commands: Commands<'_, D>,
        results: &mut Results<D>,
        finish: &mut dyn FnMut(&mut Results<D>) -> BatchEnd,
    ) {
        let OnDisk { state, opener, verified, .. } = self;
        let payloads = commands.entries().iter().map(|entry| entry.payload().len() as u64);
        state.unsynced_bytes += payloads.sum::<u64>();
        let applied_before = state.mark.as_ref().map(|mark| mark.end.applied);
        let kind = applied_before.map_or(RecordKind::InsertMark, |_| RecordKind::ReplaceMark);
        let mut has_new_kind = verified.insert(kind);

        // The state machine runs this closure through `CommandBatch::apply`, inside its
        // transaction.
        let checksums = &mut state.checksums;
        let run: Run<'_, D::Command, D::Reply> = Box::new(|execute| {
            commands.apply(results, execute)?;
            let sessions = commands.sessions.take_changed();
            for (key, value) in &sessions {
                let kind = match (checksums.contains(*key), value) {
                    (false, Some(_)) => RecordKind::InsertSession,
                    (true, Some(_)) => RecordKind::ReplaceSession,
                    (true, None) => RecordKind::DeleteSession,
                    // The session has begun and ended within this batch.
                    (false, None) => continue,
                };
                has_new_kind |= verified.insert(kind);
                checksums.set(*key, value.as_deref());
            }
            let mark = Mark { end: finish(results), sessions_checksum: checksums.sum() };
            Ok(Changes { mark, sessions })
        });
        let mark = or_stop("apply", opener.apply(&mut state.machine, run));

        // Count a header for every entry, so that entries without a command also lead to a sync.
        let entries = mark.end.applied.0 - applied_before.unwrap_or_default().0;
        state.unsynced_bytes += entries * HEADER_BYTES as u64;
        let is_sync_due = applied_before.is_none() || state.unsynced_bytes >= self.sync_after_bytes;
        if is_sync_due {
            or_stop("sync", opener.sync(&mut state.machine));
            state.synced = mark.end.applied;
            state.unsynced_bytes = 0;
        }
        if is_sync_due || has_new_kind {
            or_stop("records", opener.verify(&state.machine, &mark));
        }
        state.mark = Some(mark);
    }

    fn checksum(&self, command_version: u16) -> Option<u64> {
        self.opener.observer.notify(Step::Checksum);
        or_stop("checksum", self.state.machine.checksum(command_version))
    }

    fn next_timer(&self, command_version: u16) -> Option<(SystemTime, D::Command)> {
        or_stop("next_timer", self.state.machine.next_timer(command_version))
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Streamed
    }

    fn commits_each_batch(&self) -> bool {
        true
    }

    fn recovered(&self) -> Option<Bytes> {
        self.state.mark.as_ref().map(|mark| mark.end.applied_state.clone())
    }

    fn durable_index(&self) -> Index {
        self.state.synced
    }

    fn persist(&mut self) {
        let OnDisk { state, opener, .. } = self;
        if let Some(mark) = &state.mark
            && state.synced < mark.end.applied
        {
            or_stop("sync", opener.sync(&mut state.machine));
            // Verify now, because the log is purged next, and a lost record could then no longer be
            // rebuilt from the entries.
            or_stop("records", opener.verify(&state.machine, mark));
            state.synced = mark.end.applied;
            state.unsynced_bytes = 0;
        }
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
        let applied_state = self.recovered().ok_or(SnapshotError::Unavailable)?;
        let reader = self.scratch().map_err(StorageError::from).and_then(|scratch| {
            self.opener.observer.notify(Step::View);
            Reader::new(&mut self.state.machine, scratch, applied_state)
        });
        match reader {
            Ok(reader) => Ok(Box::new(reader)),
            Err(error) => {
                tracing::warn!(%error, "the state machine cannot make a view");
                Err(SnapshotError::Unavailable)
            }
        }
    }

    fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        let scratch = self.scratch().map_err(files::write_error)?;
        let target = state_path(self.directory.path(), self.state.generation + 1);
        Ok(Box::new(Stage::new(scratch, self.opener.clone(), target)))
    }

    /// Opens the generation that the stage has renamed into place, and removes the old generation.
    fn installed(&mut self) -> SessionTable {
        let directory = self.directory.path();
        let old = self.state.generation;
        let (state, sessions) = or_stop("open", State::open(&self.opener, directory, old + 1));
        assert!(
            state.mark.is_some(),
            "the state machine has lost an installed snapshot when it was opened again; its `sync` \
             must make durable what `load` has written"
        );
        self.state = state;
        files::remove(&state_path(directory, old));
        sessions
    }
}

/// Stops the member with a panic if the storage has failed.
fn or_stop<T>(method: &str, result: Result<T, StorageError>) -> T {
    result.unwrap_or_else(|error| panic!("the state machine's `{method}` has failed: {error}"))
}

fn state_path(directory: &Path, generation: u64) -> PathBuf {
    directory.join(format!("{STATE}{generation}"))
}

/// Removes the scratch directories and the old states that a crash has left behind. Returns the
/// newest generation of the state, or 1 if there is no state yet.
fn remove_leftovers(directory: &Path) -> io::Result<u64> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    let number = |name: &str, prefix: &str| name.strip_prefix(prefix)?.parse::<u64>().ok();
    let newest = names.iter().filter_map(|name| number(name, STATE)).max().unwrap_or(1);
    for name in &names {
        if number(name, SCRATCH).is_some()
            || number(name, STATE).is_some_and(|generation| generation < newest)
        {
            files::remove(&directory.join(name));
        }
    }
    Ok(newest)
}
