//! Opens the store of a running member.

use std::path::Path;
use std::sync::Arc;

use jangada_kv::{EngineError, EngineThread, Options, WriteHandle};

use super::directories::GuardedReplacement;
pub(super) use crate::machine::KvMachine;
use crate::prometheus::Histogram;

pub(crate) const STORE_FILE: &str = "db";

/// Only for a member with a log: the store is created first.
pub(super) fn report_if_lost(directory: &Path) {
    let path = directory.join(STORE_FILE);
    let is_missing = |error: std::io::Error| error.kind() == std::io::ErrorKind::NotFound;
    if path.metadata().map_or_else(is_missing, |file| file.len() == 0) {
        tracing::error!(
            path = %path.display(),
            "the store's file is missing or empty; this member needs its whole log, or a snapshot \
             of another member, to rebuild it"
        );
    }
}

/// Moves a corrupted file aside if `others` have the state, and starts empty. The log is intact, so
/// the member may vote while it waits for a snapshot.
pub(super) fn open(
    directory: &Path,
    options: Options,
    commits: Arc<Histogram>,
    others: impl FnOnce() -> bool,
) -> Result<(KvMachine, EngineThread), EngineError> {
    let io = |error: std::io::Error| EngineError::Io(error.into());
    let path: Arc<Path> = directory.join(STORE_FILE).into();
    let mut machine = match open_machine(&path, options) {
        Err(error) if error.is_corruption() && others() => {
            let aside = jangada_kv::rename_corrupt_file(&path).map_err(io)?;
            tracing::error!(
                aside = %aside.display(),
                "{error}; moved it aside; the other members will send their state; delete the \
                 moved file once they have, or earlier if the disk lacks space for both"
            );
            open_machine(&path, options)?
        }
        opened => opened?,
    };
    machine.set_replacement(Box::new(GuardedReplacement::of(directory).map_err(io)?));
    let reopen = Box::new(move || jangada_kv::open_file(&path));
    let committed = move |took| commits.observe(took);
    let failed = |error: &EngineError| super::broken(error);
    let thread = EngineThread::start(&mut machine, reopen, committed, failed);
    let thread = thread.map_err(io)?.expect("a machine with an engine has its writer once");
    Ok((KvMachine::new(machine), thread))
}

fn open_machine(path: &Path, options: Options) -> Result<WriteHandle, EngineError> {
    let io = |error: std::io::Error| EngineError::Io(error.into());
    let api = jangada_kv::open_file(path).map_err(io)?;
    WriteHandle::open(Some(api), options)
}
