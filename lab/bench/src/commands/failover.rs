//! `bench failover`: how long writes fail after the leader was killed or frozen, and whether
//! acknowledged writes are lost.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::json;

use super::options::Failover;
use super::{CommandLine, Target, side_by_side};
use crate::cluster::{Server, Workspace};
use crate::error::BenchError;
use crate::failover::{self, Report};
use crate::measure::Output;
use crate::output;
use crate::runtime::block_on;
use crate::status;

pub(super) fn run(line: &dyn CommandLine, bench: &Failover) -> Result<(), BenchError> {
    let (target, pid) = match (bench.kills, &bench.dir, bench.pid) {
        (Some(kills), ..) => return run_many(line, bench, kills),
        (None, Some(folder), _) => {
            let target = line.dev_cluster(folder)?;
            let pid = leader_pid(&target)?;
            (target, pid)
        }
        (None, None, Some(pid)) => (line.named_cluster()?, pid),
        (None, None, None) => {
            return Err(BenchError::Option { problem: "name the leader with --pid".to_owned() });
        }
    };
    let options = options(bench, target, pid);
    let report = failover::run(&options, |description| tell!("{description}"))?;
    match line.output() {
        Output::Json => output::print_json(&json!({"report": report}))?,
        Output::Table => print(&report)?,
    }
    check([&report])
}

/// The process ID of the leader of a `jangada dev`.
fn leader_pid(target: &Target) -> Result<u32, BenchError> {
    let leader = block_on(status::leader(&target.endpoints, &target.access))?;
    let place = target.endpoints.iter().position(|endpoint| *endpoint == leader);
    Ok(target.pids[place.expect("the leader was found among these endpoints")])
}

fn options(bench: &Failover, target: Target, pid: u32) -> failover::Options {
    failover::Options {
        endpoints: target.endpoints,
        access: target.access,
        pid,
        fault: bench.fault,
        writers: bench.writers,
        deadline: bench.deadline,
        before: bench.before,
        after: bench.after,
        patience: bench.patience,
        value_bytes: bench.val_size,
    }
}

#[derive(Serialize)]
struct Kills {
    server: String,
    reports: Vec<Report>,
}

fn run_many(line: &dyn CommandLine, bench: &Failover, kills: u32) -> Result<(), BenchError> {
    let folder = Workspace::make(&bench.work_dir)?;
    let servers = Server::all(bench.etcd.as_deref(), bench.base_port)?;
    let mut clusters = folder.start_all(&servers)?;
    let names = servers.into_iter().map(|server| server.name);
    let mut killed: Vec<Kills> =
        names.map(|server| Kills { server, reports: Vec::new() }).collect();
    for kill in 1..=kills {
        tell!("kill {kill} of {kills}");
        for (cluster, killed) in clusters.iter_mut().zip(&mut killed) {
            let (leader, pid) = cluster.leader()?;
            let options = options(bench, Target::of(cluster), pid);
            killed.reports.push(failover::run(&options, |_| {})?);
            cluster.restart_killed(leader)?;
        }
    }
    if line.output() == Output::Json {
        output::print_json(&json!({"servers": killed}))?;
    } else {
        let gaps = |kills: &Kills| kills.reports.iter().map(|report| report.gap_ms).collect();
        let gaps: Vec<_> =
            killed.iter().map(|kills| (kills.server.as_str(), gaps(kills))).collect();
        let what = format!("{kills} leaders {}: failover time", bench.fault.outcome());
        side_by_side::print_spreads(&what, " ms", &gaps)?;
        let mut out = io::stdout().lock();
        for Kills { server, reports } in &killed {
            let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
            writeln!(
                out,
                "{server}: {} writes acknowledged, {} of them lost",
                sum(|report| report.acknowledged_before + report.acknowledged_after),
                sum(|report| report.lost.len() as u64)
            )?;
        }
    }
    check(killed.iter().flat_map(|kills| &kills.reports))
}

fn check<'a>(reports: impl IntoIterator<Item = &'a Report>) -> Result<(), BenchError> {
    let lost: Vec<&String> = reports.into_iter().flat_map(|report| &report.lost).collect();
    let Some(first) = lost.first() else { return Ok(()) };
    let count = lost.len();
    Err(BenchError::Failed(format!(
        "{count} acknowledged writes are lost, {first} the first of them"
    )))
}

fn print(report: &Report) -> io::Result<()> {
    let milliseconds = |value: f64| format!("{value:.1} ms");
    let rows = [
        ("time without an acknowledged write", milliseconds(report.gap_ms)),
        ("kill to first write begun after it", milliseconds(report.first_write_ms)),
        ("longest time without one before", milliseconds(report.gap_before_ms)),
        ("acknowledged before the kill", report.acknowledged_before.to_string()),
        ("acknowledged after it", report.acknowledged_after.to_string()),
        ("outcome unknown", report.unknown.to_string()),
        ("acknowledged and lost", report.lost.len().to_string()),
    ];
    let rows: Vec<_> = rows.map(|(what, value)| vec![what.to_owned(), value]).into();
    output::print_table(&[&format!("leader {}", report.fault.outcome()), "value"], &rows)?;
    let mut out = io::stdout().lock();
    for (kind, count) in &report.errors {
        writeln!(out, "unknown: {count} x {kind}")?;
    }
    writeln!(
        out,
        "{} writers, each write with a deadline of {} ms; nothing was started again",
        report.writers, report.deadline_ms
    )
}
