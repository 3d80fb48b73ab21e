//! The three host processes of one run.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use super::protocol::{HOSTS, Reply, Request};
use super::{Program, Settings};
use crate::child::{Process, unstartable};
use crate::cluster::own_program;
use crate::error::BenchError;

/// A running host. Its process is killed on drop.
pub(super) struct HostProcess {
    pub(super) id: u16,
    pub(super) directory: PathBuf,
    process: Process,
    input: ChildStdin,
    /// The lines of its output. A thread reads them, so that waiting for one can time out.
    lines: Receiver<String>,
}

impl HostProcess {
    fn start(
        program: Program<'_>,
        settings: &Settings,
        id: u16,
        folder: &Path,
    ) -> Result<HostProcess, BenchError> {
        let mut command = match program {
            Program::Dragonboat(path) => Command::new(path),
            Program::Jangada | Program::JangadaOnWorkers | Program::Shards => {
                let mut command = Command::new(own_program()?);
                command.args(["bench", "groups-host"]);
                command.args((program == Program::JangadaOnWorkers).then_some("--workers"));
                command.args((program == Program::Shards).then_some("--shards"));
                command
            }
        };
        let directory = folder.join(id.to_string());
        command.args([id.to_string(), settings.groups.to_string(), settings.base_port.to_string()]);
        command.arg(&directory).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command
            .spawn()
            .map_err(|error| unstartable(Path::new(command.get_program()), error))?;
        let input = child.stdin.take().expect("the input is a pipe");
        let output = BufReader::new(child.stdout.take().expect("the output is a pipe"));
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Ok(HostProcess { id, directory, process: Process { child }, input, lines })
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.child.id()
    }

    fn reply(&self, request: Request, patience: Duration) -> Result<Reply, BenchError> {
        let problem = match self.lines.recv_timeout(patience) {
            Ok(line) => match serde_json::from_str(&line) {
                Ok(reply) => return Ok(reply),
                Err(_) => format!("has printed {line:?}, so it is no host of this benchmark"),
            },
            Err(RecvTimeoutError::Timeout) => format!(
                "has not finished the request {request:?} in {patience:?}; use fewer --groups, or a longer \
                 --time-limit"
            ),
            Err(RecvTimeoutError::Disconnected) => {
                "has ended; if its port is in use, choose another --base-port".to_owned()
            }
        };
        Err(BenchError::Failed(format!("host {} {problem}", self.id)))
    }
}

/// The hosts that run at present.
pub(super) struct Hosts {
    pub(super) processes: Vec<HostProcess>,
    patience: Duration,
}

impl Hosts {
    /// Starts all hosts, each on its directory within `folder`, whether that is new or not.
    pub(super) fn start(
        program: Program<'_>,
        settings: &Settings,
        folder: &Path,
    ) -> Result<Hosts, BenchError> {
        let processes = (1..=HOSTS).map(|id| HostProcess::start(program, settings, id, folder));
        Ok(Hosts { processes: processes.collect::<Result<_, _>>()?, patience: settings.patience })
    }

    /// Sends the request to all hosts at once, and returns their replies in the order of their IDs.
    pub(super) fn ask(&mut self, request: Request) -> Result<Vec<Reply>, BenchError> {
        let line = format!("{}\n", serde_json::json!(request));
        for host in &mut self.processes {
            // If the host has ended, the missing reply reports that.
            let _ = host.input.write_all(line.as_bytes());
        }
        self.processes.iter().map(|host| host.reply(request, self.patience)).collect()
    }

    /// Sends SIGKILL to the host at this position, and returns it. The process may take a while to
    /// end, and dropping it waits for that.
    pub(super) fn kill(&mut self, position: usize) -> HostProcess {
        let mut host = self.processes.remove(position);
        // This fails only if the process has ended already.
        let _ = host.process.child.kill();
        host
    }
}
