//! Opens the store of a running member: the storage engine's files and its thread.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jangada_kv::{
    EngineError, EngineThread, Options, Replacement, ReplacementFile, StorageBackend, WriteHandle,
};
use jangada_ops::broken;
use jangada_store::{KvMachine, Metrics, STORE_FILE};
use jangada_wal::FileDisk;

/// Logs an error if the store's file is missing or empty. Call it only for a member with a log,
/// whose first start created the store before the log.
pub(super) fn report_if_lost(directory: &Path) {
    let path = directory.join(STORE_FILE);
    let is_missing = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
    if path.metadata().map_or_else(is_missing, |file| file.len() == 0) {
        tracing::error!(
            path = %path.display(),
            "the store's file is missing or empty; this member needs its whole log, or a snapshot \
             of another member, to rebuild it; the directory values becomes values.damaged: if you \
             put the file back, put that directory back too"
        );
    }
}

/// Opens the store, and starts the thread that persists it.
///
/// A corrupted file is moved aside if `others` reports that other members have the state. The
/// member then starts empty and receives a snapshot. Its log is intact, so it may vote meanwhile.
pub(super) fn open(
    directory: &Path,
    options: Options,
    metrics: Arc<Metrics>,
    others: impl FnOnce() -> bool,
) -> Result<(KvMachine, EngineThread), EngineError> {
    let io = |error: io::Error| EngineError::Io(error.into());
    let path: Arc<Path> = directory.join(STORE_FILE).into();
    let bytes = path.metadata().map_or(0, |file| file.len());
    tracing::info!(bytes, "loading the index of keys");
    let mut machine = match open_store(&path, options) {
        Err(error) if error.is_corruption() && others() => {
            let aside = jangada_kv::rename_corrupt_file(&path).map_err(io)?;
            tracing::error!(
                aside = %aside.display(),
                "{error}; moved it aside; the other members will send their state; delete the \
                 moved file and values.damaged once they have, or earlier if the disk lacks space for both"
            );
            open_store(&path, options)?
        }
        opened => opened?,
    };
    if let Some(file) = machine.lost_checkpoint() {
        tracing::warn!(
            file,
            "the index checkpoint is missing or corrupt; rebuilt the index from all rows; check \
             the disk, unless you removed the file"
        );
    }
    tracing::info!(rows_read = machine.rows_read_at_start(), "loaded the index of keys");
    machine.set_replacement(Box::new(GuardedReplacement::of(directory).map_err(io)?));
    let guard = GuardedReplacement::of(directory).map_err(io)?;
    let reopen = Box::new(move || guard.check().and_then(|()| jangada_kv::open_file(&path)));
    let committed = move |took| metrics.note_commit(took);
    let failed = |error: &EngineError| broken(error);
    let thread = EngineThread::start(&mut machine, reopen, committed, failed);
    let thread = thread.map_err(io)?.expect("a machine with an engine has its writer once");
    Ok((KvMachine::new(machine).with_prefetch_thread().map_err(io)?, thread))
}

pub(super) fn open_store(path: &Path, options: Options) -> Result<WriteHandle, EngineError> {
    let io = |error: io::Error| EngineError::Io(error.into());
    WriteHandle::open(Some(jangada_kv::open_storage(path).map_err(io)?), options)
}

/// Keeps a defragmentation from replacing another directory's store at the same path.
struct GuardedReplacement {
    directory: FileDisk,
    path: PathBuf,
    file: ReplacementFile,
}

impl GuardedReplacement {
    fn of(directory: &Path) -> io::Result<GuardedReplacement> {
        let path = directory.join(STORE_FILE);
        let file = ReplacementFile::of(&path);
        Ok(GuardedReplacement { directory: FileDisk::read_only(directory)?, path, file })
    }

    /// Fails if the directory was moved or the file deleted. The error is `StorageFull`, because
    /// the store then continues with its open file.
    fn check(&self) -> io::Result<()> {
        match self.directory.is_displaced() || !self.path.exists() {
            true => {
                Err(io::Error::new(io::ErrorKind::StorageFull, "the data was deleted or moved"))
            }
            false => Ok(()),
        }
    }
}

impl Replacement for GuardedReplacement {
    fn create(&mut self, bytes: u64) -> io::Result<Box<dyn StorageBackend>> {
        self.check().and_then(|()| self.file.create(bytes))
    }

    fn install(&mut self) -> io::Result<()> {
        self.check().and_then(|()| self.file.install())
    }

    fn remove(&mut self) {
        if self.check().is_ok() {
            self.file.remove();
        }
    }
}
