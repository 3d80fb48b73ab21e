//! The server's production state machine in the simulated world. Its storage engine uses the
//! member's simulated disk.

use std::io;

use bytes::{Bytes, BytesMut};
use jangada::driver::{Bound, Overshoot};
use jangada_kv::{
    COMMAND_VERSION, Command, EngineError, EngineWriter, Options, ReadHandle, Replacement,
    StepResult, Storage, StorageBackend, ValueDirectory, ValueFile, ValueLogOptions, WriteHandle,
    in_smallest_pieces,
};
use jangada_raft::NodeId;
use jangada_sim::application::joining::Joining;
use jangada_sim::disk::DiskHandle;
use jangada_sim::{Application, Choices};
use jangada_store::KvMachine;
use jangada_wal::Disk;

use crate::engine_file::EngineFile;

/// The name of the storage engine's file on the simulated disk.
pub(crate) const ENGINE_FILE: &str = "engine";

/// The disk has no folders, so the names of the value log's files start with this.
pub(crate) const VALUES_PREFIX: &str = "engine-values-";

/// Where a corrupted engine file is kept for later analysis.
const CORRUPT_ENGINE_FILE: &str = "engine.damaged";

/// The store's base options. It commits more often than by default, so that short runs see many
/// commits.
const BASE_OPTIONS: Options = Options {
    commit_bytes: 64 << 10,
    commit_after_ms: 250,
    engine_lag_bytes_max: 64 << 20,
    // One short value, so that a command that holds several stands out.
    prefetch_bytes_max: 80,
    ..Options::DEFAULT
};

/// Where a defragmentation writes its copy.
const REPLACEMENT_FILE: &str = "engine.defrag";

/// One process in this many keeps all values in memory.
const CACHING_ALL: u64 = 4;

/// The others cache less than this many bytes, down to none. A run has some dozen short values,
/// each of which takes about 200 bytes in the cache.
const VALUE_CACHE_BYTES_MAX: u64 = 16 << 10;

/// One process in this many defragments its file, some time after its start.
const DEFRAGMENTING: u64 = 3;

/// The longest time from a start to that defragmentation.
const DEFRAGMENT_AFTER_MS_MAX: u64 = 4_000;

/// One process in this many uses the value log even for short values.
const SEPARATING: u64 = 2;

/// The upper bound for the segment size that such a process draws for its value log.
const SEGMENT_BYTES_MAX: u64 = 64 << 10;

/// One process in this many delays and stalls writes after a few commands.
const DELAYING: u64 = 8;

/// The size of such a process's commits. Its engine may lag by twice as much.
const DELAYING_COMMIT_BYTES: usize = 512;

/// One process in this many paces its defragmentations as if the store were almost full.
const NEAR_QUOTA: u64 = 4;

/// The upper bound for the quota that such a process draws.
const NEAR_QUOTA_BYTES_MAX: u64 = 16 << 10;

/// One process in this many writes no checkpoints of its small index.
const WITHOUT_CHECKPOINTS: u64 = 3;

/// The upper bound for the `checkpoint_rows` that the other processes draw.
const CHECKPOINT_ROWS_MAX: u64 = 64;

/// The wait for free space before the file is reopened.
const FULL_RETRY_US: u64 = 200_000;

/// The application that replicates the store.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreApplication;

/// Writes the store's changes to its storage engine.
pub struct StoreWorker {
    writer: EngineWriter,
    reader: ReadHandle,
    disk: DiskHandle,
    /// Whether the file had no space and must be reopened.
    closed: bool,
}

impl std::fmt::Debug for StoreWorker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreWorker").field("closed", &self.closed).finish_non_exhaustive()
    }
}

/// Encodes a command.
#[must_use]
pub fn encode(command: &Command) -> Bytes {
    let mut buffer = BytesMut::new();
    command.encode_into(&mut buffer);
    buffer.freeze()
}

/// Describes a command for the timeline of a run.
fn describe_command(command: &Command) -> String {
    match command {
        Command::Put(put) => {
            format!("put {} = {}", put.key.escape_ascii(), put.value.escape_ascii())
        }
        Command::DeleteRange(delete) if delete.range_end.is_empty() => {
            format!("delete {}", delete.key.escape_ascii())
        }
        Command::DeleteRange(delete) => {
            let (key, end) = (delete.key.escape_ascii(), delete.range_end.escape_ascii());
            format!("delete from {key} to {end}")
        }
        Command::Txn(transaction) => {
            let (compares, success) = (transaction.compare.len(), transaction.success.len());
            format!("transaction: if {compares} hold, {success} operations")
        }
        Command::Compact { revision, .. } => format!("compact below revision {revision}"),
        other => format!("{other:?}"),
    }
}

fn io_error(error: EngineError) -> io::Error {
    match error {
        EngineError::NoSpace(text) => io::Error::new(io::ErrorKind::StorageFull, text),
        other => io::Error::other(other.to_string()),
    }
}

fn open_file(disk: &DiskHandle) -> io::Result<Box<dyn StorageBackend>> {
    let file = EngineFile::open(disk, ENGINE_FILE)?;
    disk.sync_directory()?;
    Ok(in_smallest_pieces(file))
}

/// Opens the files of a store on a disk.
///
/// # Errors
/// The disk fails.
pub fn open_storage(disk: &DiskHandle) -> io::Result<Storage> {
    Ok(Storage { file: open_file(disk)?, values: Box::new(SimFolder(disk.clone())) })
}

/// The value log's folder: the files of a simulated disk whose names have [`VALUES_PREFIX`].
struct SimFolder(DiskHandle);

impl ValueDirectory for SimFolder {
    fn list(&self) -> io::Result<Vec<String>> {
        let own = |name: &String| name.strip_prefix(VALUES_PREFIX).map(str::to_owned);
        Ok(self.0.list()?.iter().filter_map(own).collect())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn ValueFile>> {
        self.0.create(&format!("{VALUES_PREFIX}{name}"))?;
        self.0.sync_directory().map_err(io::Error::other)?;
        self.open(name)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn ValueFile>> {
        Ok(in_smallest_pieces(EngineFile::open(&self.0, &format!("{VALUES_PREFIX}{name}"))?))
    }

    fn remove(&self, name: &str) {
        drop(self.0.remove(&format!("{VALUES_PREFIX}{name}")));
    }
}

/// The settings of one process. They differ between members, which must not affect any result.
fn draw_options(seed: u64) -> Options {
    let mut choices = Choices::of_seed(seed);
    let mut options = BASE_OPTIONS;
    if choices.below(CACHING_ALL) != 0 {
        options.out_of_line_bytes_min = 1;
        options.value_cache_bytes = choices.below(VALUE_CACHE_BYTES_MAX) >> choices.below(10);
    }
    if choices.below(DEFRAGMENTING) == 0 {
        // Even an empty file is much longer than the rows of a run, so it counts as fragmented.
        options.defragment_bytes_min = 0;
        options.defragment_after_ms = choices.below(DEFRAGMENT_AFTER_MS_MAX);
        // Small slices, so that commands and faults fall between them.
        options.commit_bytes >>= choices.below(8);
    }
    if choices.below(SEPARATING) == 0 {
        let value_bytes_min = choices.below(8) as usize;
        let segment_bytes_min = choices.below(SEGMENT_BYTES_MAX);
        options.value_log = ValueLogOptions { value_bytes_min, segment_bytes_min };
    }
    if choices.below(DELAYING) == 0 {
        options.commit_bytes = DELAYING_COMMIT_BYTES;
        options.engine_lag_bytes_max = 2 * DELAYING_COMMIT_BYTES as u64;
    }
    if choices.below(NEAR_QUOTA) == 0 {
        options.quota_bytes = choices.below(NEAR_QUOTA_BYTES_MAX);
    }
    if choices.below(WITHOUT_CHECKPOINTS) != 0 {
        options.checkpoint_rows = choices.below(CHECKPOINT_ROWS_MAX);
    }
    options
}

/// Opens the store as the server does. A corrupted engine file is set aside, and an empty store
/// takes its place.
fn open_with(disk: &DiskHandle, options: Options) -> io::Result<(KvMachine, StoreWorker)> {
    let mut machine = match WriteHandle::open(Some(open_storage(disk)?), options) {
        // The member starts empty and gets the state from its peers.
        Err(error) if error.is_corruption() => {
            disk.rename(ENGINE_FILE, CORRUPT_ENGINE_FILE)?;
            disk.sync_directory()?;
            WriteHandle::open(Some(open_storage(disk)?), options).map_err(io_error)?
        }
        opened => opened.map_err(io_error)?,
    };
    machine.set_replacement(Box::new(SimReplacement(disk.clone())));
    let writer = machine.take_writer().expect("a machine with an engine has a writer");
    let reader = machine.reader();
    let worker = StoreWorker { writer, reader, disk: disk.clone(), closed: false };
    Ok((KvMachine::new(machine), worker))
}

/// The file that a defragmentation writes, and then renames to the engine's file.
struct SimReplacement(DiskHandle);

impl Replacement for SimReplacement {
    fn create(&mut self, _: u64) -> io::Result<Box<dyn StorageBackend>> {
        self.remove();
        Ok(in_smallest_pieces(EngineFile::open(&self.0, REPLACEMENT_FILE)?))
    }

    fn install(&mut self) -> io::Result<()> {
        self.0.rename(REPLACEMENT_FILE, ENGINE_FILE)?;
        self.0.sync_directory().map_err(io::Error::other)
    }

    fn remove(&mut self) {
        if self.0.open(REPLACEMENT_FILE).is_ok() {
            // It fails only if the process has crashed, and then so does its next operation.
            drop(self.0.remove(REPLACEMENT_FILE));
        }
    }
}

impl Application for StoreApplication {
    type StateMachine = KvMachine;
    type Worker = StoreWorker;

    fn open(&self, disk: &DiskHandle, _: NodeId) -> io::Result<(KvMachine, StoreWorker)> {
        open_with(disk, BASE_OPTIONS)
    }

    fn open_with_seed(
        &self,
        disk: &DiskHandle,
        _: NodeId,
        seed: u64,
    ) -> io::Result<(KvMachine, StoreWorker)> {
        open_with(disk, draw_options(seed))
    }

    /// Half of the clusters run with `--initial-cluster-state auto`.
    fn joining(&self, choices: &mut Choices) -> Option<Joining<KvMachine>> {
        (choices.below(2) == 0).then(jangada_sim_joining::joining)
    }

    fn bounds(&self, machine: &KvMachine) -> Vec<Bound> {
        let held = machine.reader().engine_lag_bytes();
        let max = BASE_OPTIONS.write_stall_bytes();
        // Commands accepted before the limit was reached are still applied.
        let lag = Bound { name: "engine lag, bytes", held, max, overshoot: Overshoot::Step };
        let applying = Bound {
            name: "values held to apply commands, bytes",
            held: machine.reader().apply_bytes_peak(),
            max: BASE_OPTIONS.prefetch_bytes_max as u64,
            overshoot: Overshoot::Strict,
        };
        vec![lag, applying]
    }

    /// The same put with another value.
    fn wrong_command(command: &[u8]) -> Option<Bytes> {
        let bytes = Bytes::copy_from_slice(command);
        let Ok(Command::Put(mut put)) = Command::decode(&bytes, COMMAND_VERSION) else {
            return None;
        };
        let mut value = put.value.to_vec();
        *value.last_mut()? ^= 1;
        put.value = value.into();
        Some(encode(&Command::Put(put)))
    }

    fn describe(&self, command: &[u8]) -> String {
        match Command::decode(&Bytes::copy_from_slice(command), COMMAND_VERSION) {
            Ok(command) => describe_command(&command),
            Err(_) => format!("{} bytes that are no command", command.len()),
        }
    }

    fn work(&self, worker: &mut StoreWorker, now_us: u64) -> io::Result<Option<u64>> {
        let check = || worker.reader.fault().map_or(Ok(()), |fault| Err(io_error(fault)));
        // Opening the file only for reads may have failed.
        let retry = || check().map(|()| Some(FULL_RETRY_US));
        check()?;
        if worker.closed {
            let reopened = open_file(&worker.disk)
                .and_then(|file| worker.writer.reopen(file).map_err(io_error));
            match reopened {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => return retry(),
                result => result?,
            }
            worker.closed = false;
        }
        match worker.writer.step(now_us / 1000) {
            Ok(StepResult::More) => Ok(Some(0)),
            Ok(StepResult::Wait(after_ms)) => Ok(Some(after_ms * 1000)),
            Ok(StepResult::Idle) => Ok(None),
            Err(EngineError::NoSpace(_) | EngineError::Unavailable) => {
                worker.writer.close();
                worker.closed = true;
                retry()
            }
            Err(error) => Err(io_error(error)),
        }
    }
}
