//! `bench failover`: how many writes fail when the leader does, how long the others take, and
//! whether acknowledged writes are lost.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::json;

use super::options::Failover;
use super::{CommandLine, Target};
use crate::cluster::{Cluster, Link, Server, Setup, Workspace};
use crate::error::BenchError;
use crate::failover::{self, Fault, Report};
use crate::measure::{Output, Spread};
use crate::output;
use crate::runtime::block_on;
use crate::status;

pub(super) fn run(line: &dyn CommandLine, bench: &Failover) -> Result<(), BenchError> {
    if bench.kills.is_none() && matches!(bench.fault, Fault::KillOnSlowDisks | Fault::Drop) {
        return Err(BenchError::Option { problem: "this fault needs --kills".to_owned() });
    }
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
        followers: target.pids.into_iter().filter(|other| *other != pid).collect(),
        fault: bench.fault,
        rate: bench.rate,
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
    let mut servers = Server::all(bench.etcd.as_deref(), bench.base_port)?;
    let link = bench.delay.map_or(Link::Loopback, Link::Delayed);
    servers.iter_mut().for_each(|server| server.link = link);
    let unmeasured = |server: &Server| Kills { server: server.name.clone(), reports: Vec::new() };
    let mut killed: Vec<Kills> = servers.iter().map(unmeasured).collect();

    // Members remember a sick leader, so each run has a new cluster.
    for kill in 1..=kills {
        tell!("run {kill} of {kills}");
        for (server, killed) in servers.iter().zip(&mut killed) {
            let folder = Workspace::make(&bench.work_dir)?;
            let cluster = Cluster::start(&folder, server, Setup::plain(3))?;
            let options = options(bench, Target::of(&cluster), cluster.leader()?.1);
            killed.reports.push(failover::run(&options, |_| {})?);
        }
    }
    if line.output() == Output::Json {
        output::print_json(&json!({"servers": killed}))?;
    } else {
        print_medians(&format!("{kills} leaders {}", bench.fault.outcome()), &killed)?;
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

/// A figure's name, and its value in a report.
type Figure = (&'static str, fn(&Report) -> f64);

const FIGURES: [Figure; 6] = [
    ("failed writes", |report| report.unknown as f64),
    ("slowest write, ms", |report| report.slowest_ms),
    ("median write in the end, ms", |report| report.median_ms),
    ("time to the next write, ms", |report| report.first_write_ms),
    ("longest time without a write, ms", |report| report.gap_ms),
    ("elections", |report| report.elections as f64),
];

/// Prints the median of each figure, and its lowest and highest value.
fn print_medians(title: &str, servers: &[Kills]) -> io::Result<()> {
    let cell = |kills: &Kills, of: fn(&Report) -> f64| {
        let Spread { median, least, most, .. } =
            Spread::of(kills.reports.iter().map(of).collect())?;
        Some(format!("{median:.1} ({least:.1} to {most:.1})"))
    };
    let row = |(name, of): Figure| {
        let cells = servers.iter().filter_map(|kills| cell(kills, of));
        std::iter::once(name.to_owned()).chain(cells).collect()
    };
    let heading = std::iter::once(title).chain(servers.iter().map(|kills| kills.server.as_str()));
    output::print_table(&heading.collect::<Vec<_>>(), &FIGURES.map(row))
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
    let counts = [
        ("acknowledged before the fault", report.acknowledged_before),
        ("acknowledged after it", report.acknowledged_after),
        ("acknowledged and lost", report.lost.len() as u64),
    ];
    let figures = FIGURES.map(|(what, of)| vec![what.to_owned(), format!("{:.1}", of(report))]);
    let counts = counts.map(|(what, count)| vec![what.to_owned(), count.to_string()]);
    let rows: Vec<_> = figures.into_iter().chain(counts).collect();
    output::print_table(&[&format!("leader {}", report.fault.outcome()), "value"], &rows)?;
    let mut out = io::stdout().lock();
    for (kind, count) in &report.errors {
        writeln!(out, "failed: {count} x {kind}")?;
    }
    writeln!(
        out,
        "{} writes a second, each with a deadline of {} ms; nothing was started again",
        report.rate, report.deadline_ms
    )
}
