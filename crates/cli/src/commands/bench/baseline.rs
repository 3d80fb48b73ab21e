//! `bench baseline`: measures what the host's disk and network allow at best, so that the latency
//! of a put can be given as a ratio that means the same on another host.

use std::io::{self, Write};
use std::path::Path;

use jangada_bench::baseline::{self, Baseline};
use jangada_bench::baseline_put::{Cluster, PutBaseline};
use jangada_bench::load::{self, KeyOrder, Operation, Report, Stop};
use jangada_bench::{Access, Latency, status};
use serde::Serialize;
use serde_json::json;

use super::side_by_side::median;
use super::time_text;
use crate::arguments::{self, BaselineBench, Format};
use crate::client::Client;
use crate::dev::cluster_file::ClusterFile;
use crate::failure::Failure;
use crate::output;

/// The measurements of one run.
#[derive(Serialize)]
struct Round {
    baseline: Baseline,
    processes: PutBaseline,
    /// The latency of one client's puts on a cluster's leader.
    put: Option<Latency>,
    /// Empty calls per second, with many clients.
    calls: f64,
    /// Calls per second whose responses are as large as a read's.
    answers: f64,
    /// Serializable reads per second on a cluster's leader.
    gets: Option<f64>,
}

pub(crate) fn run(client: &arguments::Client, bench: &BaselineBench) -> Result<(), Failure> {
    let own = std::env::current_exe()
        .map_err(|error| Failure::Failed(format!("this program has no path: {error}")))?;
    let cluster = Cluster::start(
        &own,
        &["bench", "baseline-follower"],
        &["bench", "baseline-leader"],
        &bench.baseline_dir,
    )?;
    let leader = bench.dir.as_ref().map(|folder| endpoint_of_leader(folder)).transpose()?;
    let mut rounds = Vec::new();
    for _ in 0..bench.runs {
        let baseline = baseline::measure(&bench.baseline_dir)?;
        let processes = cluster.measure(bench.duration)?;
        // Measured right after the baseline, since a busy host stays slower for a while.
        let leader = leader.as_ref().map(std::slice::from_ref);
        let put = leader.map(|leader| load(leader, (Operation::Put, 1), bench)).transpose()?;
        let put = put.map(|report| report.latency);
        let bare = [cluster.endpoint().to_owned()];
        let rate = |endpoints: &[String], operation| -> Result<f64, Failure> {
            Ok(load(endpoints, (operation, bench.clients), bench)?.rate)
        };
        let calls = rate(&bare, Operation::Nothing)?;
        let answers = rate(&bare, Operation::GetSerializable)?;
        let gets = leader.map(|leader| rate(leader, Operation::GetSerializable)).transpose()?;
        rounds.push(Round { baseline, processes, put, calls, answers, gets });
    }
    match client.output.unwrap_or(Format::Simple) {
        Format::Json => output::print_json(&json!({"rounds": rounds}))?,
        Format::Simple | Format::Table => print(&rounds, bench.clients)?,
    }
    Ok(())
}

fn endpoint_of_leader(folder: &Path) -> Result<String, Failure> {
    let endpoints = ClusterFile::read(folder)?.endpoints();
    Ok(Client::block_on(status::leader(&endpoints, &Access::default()))?)
}

fn load(
    endpoints: &[String],
    (operation, clients): (Operation, usize),
    bench: &BaselineBench,
) -> Result<Report, Failure> {
    let report = load::run(
        &load::Options {
            endpoints: endpoints.to_vec(),
            access: Access::default(),
            operation,
            clients,
            connections: clients.div_ceil(10),
            stop: Stop::Duration(bench.duration),
            rate: None,
            key_space: 100_000,
            key_order: KeyOrder::Random,
            value_bytes: 256,
            busy: load::Busy::Fails,
            stall: bench.duration * 10,
            pids: Vec::new(),
            disk: None,
            seed: 1,
        },
        &|_| {},
    )?;
    match report.error_count() {
        0 => Ok(report),
        _ => Err(Failure::Failed(format!("requests failed: {}", report.errors_text()))),
    }
}

fn print(rounds: &[Round], clients: usize) -> io::Result<()> {
    let row = |what: &str, of: &dyn Fn(&Round) -> Option<Latency>| {
        let all: Option<Vec<Latency>> = rounds.iter().map(of).collect();
        all.map(|all| {
            let at = |of: fn(&Latency) -> u64| {
                time_text(median(all.iter().map(|latency| of(latency) as f64).collect()) as u64)
            };
            let p50s = || all.iter().map(|latency| latency.p50_us);
            let spread = format!(
                "{} to {}",
                time_text(p50s().min().unwrap_or(0)),
                time_text(p50s().max().unwrap_or(0))
            );
            vec![what.to_owned(), at(|it| it.p50_us), spread, at(|it| it.p99_us)]
        })
    };
    let rows: Vec<_> = [
        row("write 4 KiB + fdatasync", &|round| Some(round.baseline.fdatasync)),
        row("loopback ping-pong 64 B", &|round| Some(round.baseline.ping_pong)),
        row("empty gRPC call", &|round| Some(round.processes.call)),
        row("put baseline: three bare processes", &|round| Some(round.processes.put)),
        row("put, one client", &|round| round.put),
    ]
    .into_iter()
    .flatten()
    .collect();
    output::print_table(&["what", "p50", "p50 of the runs", "p99"], &rows)?;
    let puts = rounds
        .iter()
        .map(|round| Some(round.put?.p50_us as f64 / round.processes.put.p50_us as f64));
    let gets = |of: fn(&Round) -> f64| {
        spread(rounds.iter().map(move |round| Some(round.gets? / of(round))))
    };
    let rate = |of: fn(&Round) -> f64| median(rounds.iter().map(of).collect());
    let mut out = io::stdout().lock();
    writeln!(
        out,
        "{clients} clients of a bare process: {:.0} empty calls a second, {:.0} answered with as much as \
         a read",
        rate(|round| round.calls),
        rate(|round| round.answers)
    )?;
    if let Some(ratio) = spread(puts) {
        writeln!(out, "put / put baseline, p50: {ratio}")?;
    }
    if let Some((calls, answers)) = gets(|round| round.calls).zip(gets(|round| round.answers)) {
        writeln!(out, "serializable gets / empty calls, rate: {calls}")?;
        writeln!(out, "serializable gets / answers of their size, rate: {answers}")?;
    }
    Ok(())
}

/// The median, the minimum and the maximum of the runs' ratios.
fn spread(ratios: impl Iterator<Item = Option<f64>>) -> Option<String> {
    let mut ratios = ratios.collect::<Option<Vec<f64>>>()?;
    ratios.sort_by(f64::total_cmp);
    let (lowest, highest) = (*ratios.first()?, *ratios.last()?);
    Some(format!("{:.2} ({lowest:.2} to {highest:.2})", median(ratios)))
}
