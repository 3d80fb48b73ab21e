//! Signals for commands that wait.

use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    child: Signal,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Wake {
    /// Ctrl-C, which a terminal also sends to child processes.
    Interrupt,
    /// SIGTERM, from `kill` or a service manager.
    Terminate,
    Child,
}

impl Wake {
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
        })
    }

    pub(crate) async fn next(&mut self) -> Wake {
        tokio::select! {
            _ = self.interrupt.recv() => Wake::Interrupt,
            _ = self.terminate.recv() => Wake::Terminate,
            _ = self.child.recv() => Wake::Child,
        }
    }

    /// `None` after the timeout.
    pub(crate) async fn within(&mut self, time: Duration) -> Option<Wake> {
        tokio::time::timeout(time, self.next()).await.ok()
    }
}
