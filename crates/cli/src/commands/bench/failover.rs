//! `bench failover`: how long writes fail after the leader was killed, and whether acknowledged
//! writes are lost.

use std::io::{self, Write};
use std::path::Path;

use jangada_bench::failover::{self, Report};
use jangada_bench::{Access, status};
use serde::Serialize;
use serde_json::json;

use super::compare::{Workspace, contestants};
use super::side_by_side;
use crate::arguments::{self, Failover, Format};
use crate::client::Client;
use crate::dev::cluster_file::ClusterFile;
use crate::failure::Failure;
use crate::output;

pub(crate) fn run(client: &arguments::Client, bench: &Failover) -> Result<(), Failure> {
    let ((endpoints, access), pid) = match (bench.kills, &bench.dir, bench.pid) {
        (Some(kills), ..) => return run_many(client, bench, kills),
        (None, Some(folder), _) => leader_of(folder)?,
        (None, None, Some(pid)) => (Client::block_on(Client::new(client).access())?, pid),
        (None, None, None) => {
            return Err(Failure::Usage("name the leader with --pid".to_owned()));
        }
    };
    let options = options(bench, endpoints, access, pid);
    let report = failover::run(&options, |sentence| tell!("{sentence}"))?;
    match client.output.unwrap_or(Format::Simple) {
        Format::Json => output::print_json(&json!({"report": report}))?,
        Format::Simple | Format::Table => print(&report)?,
    }
    check([&report])
}

/// The endpoints of a `jangada dev`, and the leader's process ID.
fn leader_of(folder: &Path) -> Result<((Vec<String>, Access), u32), Failure> {
    let file = ClusterFile::read(folder)?;
    let endpoints = file.endpoints();
    let leader = Client::block_on(status::leader(&endpoints, &Access::default()))?;
    let member = file.members.iter().find(|member| member.endpoint == leader);
    let member = member.expect("the leader was found among these endpoints");
    Ok(((endpoints, Access::default()), member.pid))
}

fn options(
    bench: &Failover,
    endpoints: Vec<String>,
    access: Access,
    pid: u32,
) -> failover::Options {
    failover::Options {
        endpoints,
        access,
        pid,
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

fn run_many(client: &arguments::Client, bench: &Failover, kills: u32) -> Result<(), Failure> {
    let folder = Workspace::make(&bench.work_dir)?;
    let mut servers = contestants(&folder.path, bench.etcd.as_deref(), bench.base_port, None)?;
    let names = servers.iter().map(|(name, _)| name.clone());
    let mut killed: Vec<Kills> =
        names.map(|server| Kills { server, reports: Vec::new() }).collect();
    for kill in 1..=kills {
        tell!("kill {kill} of {kills}");
        for ((_, cluster), killed) in servers.iter_mut().zip(&mut killed) {
            let (leader, pid) = cluster.leader()?;
            let options = options(bench, cluster.endpoints.clone(), Access::default(), pid);
            killed.reports.push(failover::run(&options, |_| {})?);
            cluster.restart_killed(leader)?;
        }
    }
    if client.output == Some(Format::Json) {
        output::print_json(&json!({"servers": killed}))?;
    } else {
        let gaps = |kills: &Kills| kills.reports.iter().map(|report| report.gap_ms).collect();
        let gaps: Vec<_> =
            killed.iter().map(|kills| (kills.server.as_str(), gaps(kills))).collect();
        let what = format!("{kills} kills: time without an acknowledged write");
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

fn check<'a>(reports: impl IntoIterator<Item = &'a Report>) -> Result<(), Failure> {
    let lost: Vec<&String> = reports.into_iter().flat_map(|report| &report.lost).collect();
    let Some(first) = lost.first() else { return Ok(()) };
    let count = lost.len();
    Err(Failure::Failed(format!("{count} acknowledged writes are lost, {first} the first of them")))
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
    output::print_table(&["leader killed", "value"], &rows)?;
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
