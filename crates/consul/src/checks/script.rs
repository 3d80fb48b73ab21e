//! Runs a script check on an agent's host.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;

use crate::state::records::{OUTPUT_BYTES_MAX, Status};

/// The processes of one run, which are killed when this is dropped.
struct Group(Pid);

impl Drop for Group {
    fn drop(&mut self) {
        // The group is gone unless the script has timed out or left a process behind.
        let _ = kill_process_group(self.0, Signal::KILL);
    }
}

/// Runs a program, and returns the start of its output. As in Consul, the exit status 0 passes, 1
/// is a warning, and any other is critical.
pub(super) async fn run(arguments: &[String]) -> io::Result<(Status, String)> {
    let (program, arguments) = arguments.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let (reader, writer) = io::pipe()?;
    let mut reader = Receiver::from_owned_fd(reader.into())?;
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .process_group(0)
        .spawn()?;
    let group = Group(Pid::from_child(&child));
    let waiting = tokio::task::spawn_blocking(move || child.wait());
    let ended = async move {
        let _group = group;
        waiting.await?
    };
    let mut output = Vec::new();
    let read = async {
        (&mut reader).take(OUTPUT_BYTES_MAX as u64).read_to_end(&mut output).await?;
        tokio::io::copy(&mut reader, &mut tokio::io::sink()).await
    };
    let status = match tokio::try_join!(ended, read)?.0.code() {
        Some(0) => Status::Passing,
        Some(1) => Status::Warning,
        _ => Status::Critical,
    };
    Ok((status, String::from_utf8_lossy(&output).into_owned()))
}
