//! Ends the process when a member cannot continue.

use std::fmt::Display;
use std::time::Duration;

/// After a failed write or sync, the file's state is unknown, so nothing is retried.
pub(super) fn broken(error: &impl Display) -> ! {
    tracing::error!(target: "jangada::fatal", "{error}");
    eprintln!("jangada: {error}");
    std::process::abort()
}

pub(super) fn stuck(stalled: Duration) -> ! {
    broken(&format!(
        "the log's disk has not finished a write for {} seconds, so the process stops instead of \
         waiting for ever: check the disk, then start it again",
        stalled.as_secs()
    ))
}

/// After a panic in a log thread, the member would keep running but never respond.
pub(super) struct StopOnPanic;

impl Drop for StopOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("jangada: a thread of the log has failed, and the process ends with it");
            std::process::abort();
        }
    }
}
