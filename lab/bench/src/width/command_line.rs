//! The scenario of the commands whose work grows with the store. Its CPU time and memory are those
//! of the command, because the server's are in the scenario of gRPC.

use std::cell::Cell;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use super::meter::{Cost, Costs};
use super::{Outcome, Run, grpc, metered_member};
use crate::child::Process;
use crate::cluster::{Workspace, last_line, own_program};
use crate::process::{self, Usage};

/// How often a command's usage is read, which is impossible once it has ended.
const POLL: Duration = Duration::from_millis(1);

/// Each operation's name, and its command line.
const COMMANDS: [(&str, &str); 9] = [
    ("get", "jangada get /w/ --prefix"),
    ("get as JSON", "jangada get /w/ --prefix -o json"),
    ("get as a table", "jangada get /w/ --prefix -o table --keys-only"),
    ("etcdctl get", "etcdctl get /w/ --prefix"),
    ("etcdctl get as JSON", "etcdctl get /w/ --prefix -w json"),
    ("snapshot save", "jangada snapshot save snapshot.db"),
    ("snapshot status", "jangada snapshot status snapshot.db"),
    ("snapshot restore", "jangada snapshot restore snapshot.db --data-dir restored"),
    ("del, previous values", "jangada del /w/ --prefix --prev-kv"),
];

pub(super) fn measure(run: &Run<'_>, workspace: &Workspace) -> Outcome<Costs> {
    let (cluster, mut meter) = metered_member(run, workspace)?;
    meter.prepare(async { grpc::fill(&cluster.channel().await?, run.size).await })?;
    let log = workspace.path.join("command.log");

    for (name, line) in COMMANDS {
        let mut words = line.split(' ');
        let mut command = Command::new(own_program()?);
        command.arg0(words.next().unwrap_or_default()).args(words).current_dir(&workspace.path);
        command.args(["--endpoints", &cluster.endpoints[0]]);

        let used = Cell::new(Usage::default());
        let running = async {
            let mut process = Process::start(&mut command, &log)?;
            loop {
                used.set(process::usage(process.child.id()).unwrap_or(used.get()));
                match process.child.try_wait()? {
                    None => tokio::time::sleep(POLL).await,
                    Some(status) if status.success() => return Ok(()),
                    Some(status) => return Err(format!("{status}: {}", last_line(&log)).into()),
                }
            }
        };
        meter.measure(name, running)?;
        let (_, cost) = meter.costs.last_mut().expect("it was just measured");
        let Usage { cpu, resident_peak_bytes: memory_bytes, .. } = used.get();
        *cost = Cost { cpu_us: cpu.as_micros() as u64, memory_bytes, ..*cost };
    }
    Ok(meter.costs)
}
