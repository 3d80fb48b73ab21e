//! Ends the process when a member cannot continue. The next start decides by what it finds on the
//! disk.

use std::fmt::Display;
use std::time::Duration;

/// After a failed write or sync, nothing is known about the file, so the write is never retried.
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

/// Held by the log's threads. After a panic there, the member would keep running but respond to no
/// client.
pub(super) struct StopOnPanic;

impl Drop for StopOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("jangada: a thread of the log has failed, and the process ends with it");
            std::process::abort();
        }
    }
}
