//! The three member processes of one run, and their `zoo.cfg` files.

use std::fmt::Display;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::client::{self, Connection};
use super::{Program, Settings};
use crate::child::{Process, unstartable};
use crate::cluster::{last_line, own_program};
use crate::error::BenchError;
use crate::process::{self, Usage};

pub(super) const MEMBERS: usize = 3;
/// A member has a port for clients, one for the quorum and one for elections.
const PORTS_PER_MEMBER: u16 = 3;
/// The interval at which members are asked for their roles. That time is not measured.
const POLL: Duration = Duration::from_millis(100);
/// The time limit for an answer to `srvr`. A member that starts may accept a connection and never
/// answer on it, so the word is sent again.
const SRVR_TIMEOUT: Duration = Duration::from_secs(2);
/// The variable from which the `zkServer.sh` of the test suites takes the options of the JVM.
const JVM_VARIABLE: &str = "ZK_JVM";
/// The options of ZooKeeper's own script: a heap of 1,000 MB, the usual compiler and collector.
const JVM_OPTIONS: &str = "-Xmx1000m";

/// A temporary ensemble. Its processes are killed on drop.
pub(crate) struct Ensemble<'a> {
    /// The time limit of each step.
    pub(super) patience: Duration,
    program: Program<'a>,
    folder: PathBuf,
    base_port: u16,
    /// In the order of the members' IDs. A member is named by its position here.
    processes: Vec<Process>,
}

impl<'a> Ensemble<'a> {
    /// Starts the members with their files in `folder`, and does not wait for them.
    pub(crate) fn start(
        program: Program<'a>,
        settings: &Settings,
        folder: &Path,
    ) -> Result<Ensemble<'a>, BenchError> {
        let unwritable = |error| BenchError::Failed(format!("{}: {error}", folder.display()));
        let mut ensemble = Ensemble {
            patience: settings.patience,
            program,
            folder: std::path::absolute(folder).map_err(unwritable)?,
            base_port: settings.base_port,
            processes: Vec::new(),
        };
        for member in 0..MEMBERS {
            ensemble.configure(member).map_err(unwritable)?;
            let process = ensemble.spawn(member)?;
            ensemble.processes.push(process);
        }
        Ok(ensemble)
    }

    /// Waits until one member leads and all others follow, and returns the leader.
    pub(crate) async fn leader(&self) -> Result<usize, BenchError> {
        let began = Instant::now();
        while began.elapsed() < self.patience {
            self.check_running()?;
            let (mut leader, mut followers) = (None, 0);
            for member in 0..MEMBERS {
                match client::srvr(self.address(member), SRVR_TIMEOUT).await {
                    Ok(answer) if answer.contains("Mode: leader") => leader = Some(member),
                    Ok(answer) if answer.contains("Mode: follower") => followers += 1,
                    // The member is starting, or takes part in an election.
                    Ok(_) | Err(_) => {}
                }
            }
            if let Some(leader) = leader.filter(|_| followers == MEMBERS - 1) {
                return Ok(leader);
            }
            tokio::time::sleep(POLL).await;
        }
        Err(self.failed("the members have not agreed on a leader within --time-limit"))
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(|process| process.child.id()).collect()
    }

    pub(super) fn followers(&self, leader: usize) -> [usize; 2] {
        [(leader + 1) % MEMBERS, (leader + 2) % MEMBERS]
    }

    /// Where a member serves clients.
    pub(crate) fn address(&self, member: usize) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.base_port + PORTS_PER_MEMBER * member as u16).into()
    }

    pub(super) async fn connect(&self, member: usize) -> Result<Connection, BenchError> {
        let opened = Connection::open(self.address(member), self.patience).await;
        opened.map_err(|error| self.failed(error))
    }

    /// Sends SIGKILL, and does not wait for the process to end.
    pub(super) fn kill(&mut self, member: usize) {
        // This fails only if the process has ended already.
        let _ = self.processes[member].child.kill();
    }

    /// Kills a member if it runs, and starts it again. Returns the time of that start.
    pub(super) fn restart(&mut self, member: usize) -> Result<Instant, BenchError> {
        self.kill(member);
        self.processes[member].child.wait().map_err(|error| self.failed(error))?;
        let started_at = Instant::now();
        self.processes[member] = self.spawn(member)?;
        Ok(started_at)
    }

    pub(super) fn check_running(&self) -> Result<(), BenchError> {
        if self.processes.iter().all(|process| process::runs(process.child.id())) {
            return Ok(());
        }
        Err(self.failed("a member has ended; if its port is in use, choose another --base-port"))
    }

    pub(super) fn usage(&self, member: usize) -> Result<Usage, BenchError> {
        let pid = self.processes[member].child.id();
        process::usage(pid).ok_or_else(|| self.failed("a member has ended"))
    }

    /// The user and system time of all members together.
    pub(super) fn cpu(&self) -> Result<Duration, BenchError> {
        (0..MEMBERS).map(|member| Ok(self.usage(member)?.cpu)).sum()
    }

    /// The highest value that a member has for this figure.
    pub(super) fn largest(&self, figure: fn(Usage) -> u64) -> Result<u64, BenchError> {
        (0..MEMBERS).try_fold(0, |most, member| Ok(figure(self.usage(member)?).max(most)))
    }

    /// An error with the ends of the members' logs, which are deleted with the folder.
    pub(super) fn failed(&self, problem: impl Display) -> BenchError {
        let line = |member| format!("{}: {}", member + 1, last_line(&self.log(member)));
        let lines: Vec<String> = (0..MEMBERS).map(line).collect();
        BenchError::Failed(format!("{problem}; the members' logs end with:\n{}", lines.join("\n")))
    }

    /// Writes a member's `myid` and `zoo.cfg`. The times are those of ZooKeeper's sample file.
    fn configure(&self, member: usize) -> io::Result<()> {
        let data = self.directory(member).join("data");
        fs::create_dir_all(&data)?;
        fs::write(data.join("myid"), format!("{}\n", member + 1))?;
        let mut text = format!(
            "tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={}\nclientPort={}\n\
             clientPortAddress=127.0.0.1\nadmin.enableServer=false\n4lw.commands.whitelist=*\n",
            data.display(),
            self.address(member).port()
        );
        for peer in 0..MEMBERS {
            let port = self.address(peer).port();
            text += &format!("server.{}=127.0.0.1:{}:{}\n", peer + 1, port + 1, port + 2);
        }
        fs::write(self.directory(member).join("zoo.cfg"), text)
    }

    fn spawn(&self, member: usize) -> Result<Process, BenchError> {
        let (program, subcommand) = match self.program {
            Program::Jangada => (own_program()?, "zookeeper"),
            Program::ZooKeeper(script) => (script.to_path_buf(), "start-foreground"),
        };
        let failed = |error: io::Error| unstartable(&program, error);
        // Without a folder, the name of a script would be looked up in `PATH`.
        let mut command = Command::new(std::path::absolute(&program).map_err(failed)?);
        command.arg(subcommand).arg(self.directory(member).join("zoo.cfg"));
        command.env(JVM_VARIABLE, std::env::var_os(JVM_VARIABLE).unwrap_or(JVM_OPTIONS.into()));
        Process::start(&mut command, &self.log(member)).map_err(failed)
    }

    fn directory(&self, member: usize) -> PathBuf {
        self.folder.join(format!("m{}", member + 1))
    }

    fn log(&self, member: usize) -> PathBuf {
        self.directory(member).with_extension("log")
    }
}
