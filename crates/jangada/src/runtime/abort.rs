//! Ends the process when a member cannot continue.

use std::fmt::Display;
use std::time::Duration;

/// Reports a failure and aborts the process. After a failed write or sync, the file's state is
/// unknown, so nothing is retried; the next start decides by what it finds on the disk.
pub(super) fn abort_with(error: &impl Display) -> ! {
    tracing::error!(target: "jangada::fatal", "{error}");
    eprintln!("jangada: {error}");
    std::process::abort()
}

/// Aborts the process because a write to the log has not finished.
pub(super) fn abort_stalled(stalled: Duration) -> ! {
    abort_with(&format!(
        "the log's disk has not finished a write for {} seconds, so the process stops instead of \
         waiting for ever: check the disk, then start it again",
        stalled.as_secs()
    ))
}

/// Aborts the process if its thread panics. The threads for the log and for snapshots hold one,
/// because the member would otherwise keep running and never respond.
pub(super) struct StopOnPanic;

impl Drop for StopOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("jangada: a thread of the log has failed, and the process ends with it");
            std::process::abort();
        }
    }
}
