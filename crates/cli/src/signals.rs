//! Signals for commands that wait.

use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// Handlers for the signals that end a wait.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    child: Signal,
    hangup: Option<Signal>,
}

/// The signal that has arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Wake {
    /// Ctrl-C, which a terminal also sends to child processes.
    Interrupt,
    /// SIGTERM, from `kill` or a service manager.
    Terminate,
    /// SIGHUP; only after [`Signals::with_hangup`].
    Hangup,
    /// SIGCHLD: a child process has changed its state.
    Child,
}

impl Wake {
    /// Whether the signal asks this process to stop.
    pub(crate) fn is_end(self) -> bool {
        self != Wake::Child
    }
}

impl Signals {
    pub(crate) fn open() -> Result<Signals, Failure> {
        let open = |kind| {
            signal(kind).map_err(|error| Failure::Failed(format!("no signals here: {error}")))
        };
        Ok(Signals {
            interrupt: open(SignalKind::interrupt())?,
            terminate: open(SignalKind::terminate())?,
            child: open(SignalKind::child())?,
            hangup: None,
        })
    }

    /// Also receives SIGHUP, unless it may be ignored: a handler would undo `nohup`, for child
    /// processes too. Only Linux tells that without `unsafe`.
    pub(crate) fn with_hangup(mut self) -> Signals {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        if !may_ignore_hangup(&status) {
            self.hangup = signal(SignalKind::hangup()).ok();
        }
        self
    }

    pub(crate) async fn next(&mut self) -> Wake {
        tokio::select! {
            _ = self.interrupt.recv() => Wake::Interrupt,
            _ = self.terminate.recv() => Wake::Terminate,
            Some(()) = async { self.hangup.as_mut()?.recv().await } => Wake::Hangup,
            _ = self.child.recv() => Wake::Child,
        }
    }

    /// Waits for the next signal; `None` if `time` passes first.
    pub(crate) async fn within(&mut self, time: Duration) -> Option<Wake> {
        tokio::time::timeout(time, self.next()).await.ok()
    }
}

/// Returns whether a process may be ignoring SIGHUP, given the text of its `/proc/PID/status`.
fn may_ignore_hangup(status: &str) -> bool {
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok());
    ignored.is_none_or(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sighup_is_left_alone_under_nohup_and_without_proc() {
        assert!(!may_ignore_hangup("SigIgn:\t0000000000001000\n"));
        assert!(may_ignore_hangup("SigIgn:\t0000000000001001\n"));
        assert!(may_ignore_hangup(""));
    }
}
