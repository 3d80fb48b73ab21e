//! The ways in which a leader's machine falls sick.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::Serialize;

use crate::child::Process;
use crate::error::BenchError;
use crate::process;

/// How often `strace` is checked for having attached, and how many times at most.
const ATTACH_POLL: Duration = Duration::from_millis(10);
const ATTACH_POLLS_MAX: u32 = 500;

/// How the leader fails. In each case it is killed at the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// SIGKILL, which closes its connections at once
    Kill,
    /// SIGSTOP, which silences it
    Freeze,
    /// It runs for 50 of each 550 ms
    Starve,
    /// It pauses for 30 ms each second
    Pause,
    /// Its syncs take 400 ms; needs strace
    SlowDisk,
    /// It is killed while the others' syncs take 980 ms; needs strace and --kills
    KillOnSlowDisks,
    /// The packets of its connections are dropped; needs nft and --kills, under 'unshare -rn'
    Drop,
}

/// What keeps a fault up. Dropping it ends the tracers and the firewall's rule.
#[derive(Default)]
pub(super) struct Injected {
    tracers: Vec<Process>,
    firewall_table: Option<String>,
}

impl Fault {
    /// The leader's state afterwards, for reports.
    #[must_use]
    pub fn outcome(self) -> &'static str {
        match self {
            Fault::Kill => "killed",
            Fault::Freeze => "frozen",
            Fault::Starve => "starved",
            Fault::Pause => "paused briefly",
            Fault::SlowDisk => "on a slow disk",
            Fault::KillOnSlowDisks => "killed beside slow disks",
            Fault::Drop => "cut off",
        }
    }

    /// Does what must precede the fault.
    pub(super) fn prepare(self, followers: &[u32]) -> Result<Injected, BenchError> {
        let mut injected = Injected::default();
        if self == Fault::KillOnSlowDisks {
            for pid in followers {
                injected.tracers.push(delay_syncs(*pid, 980)?);
            }
        }
        Ok(injected)
    }

    /// Keeps the leader sick until this future is dropped. It ends only with an error.
    pub(super) async fn inject(self, pid: u32, injected: &mut Injected) -> Result<(), BenchError> {
        let failed = |problem| BenchError::Process { pid, problem };
        match self {
            Fault::Kill | Fault::KillOnSlowDisks => process::kill(pid).map_err(failed)?,
            Fault::Freeze => process::freeze(pid).map_err(failed)?,
            Fault::Starve => stutter(pid, 500, 50).await.map_err(failed)?,
            Fault::Pause => stutter(pid, 30, 970).await.map_err(failed)?,
            Fault::SlowDisk => injected.tracers.push(delay_syncs(pid, 400)?),
            Fault::Drop => injected.firewall_table = Some(drop_packets(pid).map_err(failed)?),
        }
        std::future::pending().await
    }
}

impl Drop for Injected {
    fn drop(&mut self) {
        if let Some(Err(problem)) =
            self.firewall_table.take().map(|table| nft(&format!("delete table {table}")))
        {
            tell!("a table of the firewall is left behind: {problem}");
        }
    }
}

async fn stutter(pid: u32, frozen_ms: u64, running_ms: u64) -> Result<(), String> {
    loop {
        process::freeze(pid)?;
        tokio::time::sleep(Duration::from_millis(frozen_ms)).await;
        process::thaw(pid)?;
        tokio::time::sleep(Duration::from_millis(running_ms)).await;
    }
}

/// Starts a tracer that delays each sync of a process, and waits until it has attached.
fn delay_syncs(pid: u32, milliseconds: u64) -> Result<Process, BenchError> {
    let failed = |problem: String| BenchError::Process { pid, problem };
    let delay = format!("inject=fsync,fdatasync:delay_enter={milliseconds}ms");
    let mut command = Command::new("strace");
    command.args(["-qq", "-f", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e", &delay]);
    let started = command.arg("-p").arg(pid.to_string()).stdin(Stdio::null()).spawn();
    let child = started.map_err(|error| failed(format!("strace cannot be started: {error}")))?;
    let tracer = Process { child };

    let attached = format!("TracerPid:\t{}\n", tracer.child.id());
    for _ in 0..ATTACH_POLLS_MAX {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        if status.contains(&attached) {
            return Ok(tracer);
        }
        std::thread::sleep(ATTACH_POLL);
    }
    Err(failed("strace cannot attach to it".to_owned()))
}

/// Drops what passes on loopback from and to the ports that a process has now. Returns the name of
/// the firewall's table.
fn drop_packets(pid: u32) -> Result<String, String> {
    let ports = ports_of(pid).map_err(|error| format!("its ports cannot be read: {error}"))?;
    let ports = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
    let table = format!("inet jangada_bench_{pid}");
    let rules = ["sport", "dport"].map(|end| format!("iif lo tcp {end} {{ {ports} }} drop;"));
    let chain = format!("type filter hook input priority 0; {}", rules.join(" "));
    nft(&format!("table {table} {{ chain input {{ {chain} }}; }}"))?;
    Ok(table)
}

/// The local ports of a process's TCP sockets.
fn ports_of(pid: u32) -> std::io::Result<BTreeSet<u16>> {
    let files = std::fs::read_dir(format!("/proc/{pid}/fd"))?;
    let files: BTreeSet<_> = files.filter_map(|file| file.ok()?.path().read_link().ok()).collect();
    let port_of = |line: &str| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        files.get(std::path::Path::new(&format!("socket:[{}]", fields.get(9)?)))?;
        u16::from_str_radix(fields[1].rsplit(':').next()?, 16).ok()
    };
    Ok(std::fs::read_to_string(format!("/proc/{pid}/net/tcp"))?
        .lines()
        .filter_map(port_of)
        .collect())
}

fn nft(commands: &str) -> Result<(), String> {
    let output = Command::new("nft").arg(commands).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("nft cannot be started: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("nft has failed: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}
