//! The server's production state machine in the simulated world. Its storage engine uses the
//! member's simulated disk.

use std::io;

use bytes::{Bytes, BytesMut};
use jangada::{Bound, Overshoot};
use jangada_kv::{
    COMMAND_VERSION, Command, EngineError, EngineWriter, Options, ReadHandle, StepResult,
    WriteHandle,
};
use jangada_raft::NodeId;
use jangada_server::machine::KvMachine;
use jangada_sim::Application;
use jangada_sim::disk::DiskHandle;
use jangada_wal::Disk;

use crate::engine_file::EngineFile;

pub(crate) const ENGINE_FILE: &str = "engine";

/// Where a corrupted engine file is kept for later analysis.
const SET_ASIDE: &str = "engine.damaged";

/// Commits more often than by default, so that short runs see many commits.
const COMMIT: Options =
    Options { commit_bytes: 64 << 10, commit_after_ms: 250, engine_lag_bytes_max: 64 << 20 };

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

fn words(command: &Command) -> String {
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

fn open_file(disk: &DiskHandle) -> io::Result<Box<EngineFile>> {
    let file = EngineFile::open(disk, ENGINE_FILE)?;
    disk.sync_directory()?;
    Ok(Box::new(file))
}

impl Application for StoreApplication {
    type StateMachine = KvMachine;
    type Worker = StoreWorker;

    fn open(&self, disk: &DiskHandle, _: NodeId) -> io::Result<(KvMachine, StoreWorker)> {
        let mut machine = match WriteHandle::open(Some(open_file(disk)?), COMMIT) {
            // The member starts empty and gets the state from its peers.
            Err(error) if error.is_corruption() => {
                disk.rename(ENGINE_FILE, SET_ASIDE)?;
                disk.sync_directory()?;
                WriteHandle::open(Some(open_file(disk)?), COMMIT).map_err(io_error)?
            }
            opened => opened.map_err(io_error)?,
        };
        let writer = machine.take_writer().expect("a machine with an engine has a writer");
        let reader = machine.reader();
        let worker = StoreWorker { writer, reader, disk: disk.clone(), closed: false };
        Ok((KvMachine::new(machine), worker))
    }

    fn bounds(&self, machine: &KvMachine) -> Vec<Bound> {
        let held = machine.reader().engine_lag_bytes();
        let max = COMMIT.engine_lag_bytes_max;
        // Commands accepted before the limit was reached are still applied.
        vec![Bound { name: "engine lag, bytes", held, max, overshoot: Overshoot::Step }]
    }

    /// The same put with another value.
    fn mistaken(command: &[u8]) -> Option<Bytes> {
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
            Ok(command) => words(&command),
            Err(_) => format!("{} bytes that are no command", command.len()),
        }
    }

    fn work(&self, worker: &mut StoreWorker, now_us: u64) -> io::Result<Option<u64>> {
        if let Some(fault) = worker.reader.fault() {
            return Err(io_error(fault));
        }
        if worker.closed {
            let reopened = open_file(&worker.disk)
                .and_then(|file| worker.writer.reopen(file).map_err(io_error));
            match reopened {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    return Ok(Some(FULL_RETRY_US));
                }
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
                Ok(Some(FULL_RETRY_US))
            }
            Err(error) => Err(io_error(error)),
        }
    }
}
