//! The child processes of the benchmarks, none of which may outlive its run.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::error::BenchError;

/// A child process that is killed on drop. Its data is temporary, so it needs no graceful shutdown.
pub(crate) struct Process {
    pub(crate) child: Child,
}

impl Process {
    /// Starts a process without input. Its output and its errors replace the file `log`.
    pub(crate) fn start(command: &mut Command, log: &Path) -> io::Result<Process> {
        let log = File::create(log)?;
        let child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
        Ok(Process { child })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // These fail only if the process has ended and was waited for.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(crate) fn unstartable(program: &Path, error: io::Error) -> BenchError {
    BenchError::Failed(format!("{} cannot be started: {error}", program.display()))
}
