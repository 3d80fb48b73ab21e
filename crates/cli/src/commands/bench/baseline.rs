//! `bench baseline`: measures what the host's disk and network allow at best, so that the latency
//! of a put can be given as a ratio that means the same on another host.

use std::io::{self, Write};
use std::path::Path;

use jangada_bench::baseline::{self, Baseline};
use jangada_bench::load::{self, KeyOrder, Operation, Stop};
use jangada_bench::{Access, Latency, status};
use serde::Serialize;
use serde_json::json;

use super::side_by_side::{median, ratios};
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
    /// The latency of one client's puts on a cluster's leader.
    put: Option<Latency>,
}

impl Round {
    /// The least that a put can take, in microseconds: a round trip from the client to the leader,
    /// one from the leader to a follower, and the follower's sync.
    fn put_baseline_us(&self) -> f64 {
        (2 * self.baseline.ping_pong.p50_us + self.baseline.fdatasync.p50_us) as f64
    }
}

pub(crate) fn run(client: &arguments::Client, bench: &BaselineBench) -> Result<(), Failure> {
    let leader = bench.dir.as_ref().map(|folder| endpoint_of_leader(folder)).transpose()?;
    let mut rounds = Vec::new();
    for _ in 0..bench.runs {
        let baseline = baseline::measure(&bench.baseline_dir)?;
        // Measured right after the baseline, since a busy host stays slower for a while.
        let put = leader.as_ref().map(|leader| put_latency(leader, bench)).transpose()?;
        rounds.push(Round { baseline, put });
    }
    match client.output.unwrap_or(Format::Simple) {
        Format::Json => output::print_json(&json!({"rounds": rounds}))?,
        Format::Simple | Format::Table => print(&rounds)?,
    }
    Ok(())
}

fn endpoint_of_leader(folder: &Path) -> Result<String, Failure> {
    let endpoints = ClusterFile::read(folder)?.endpoints();
    Ok(Client::block_on(status::leader(&endpoints, &Access::default()))?)
}

fn put_latency(leader: &str, bench: &BaselineBench) -> Result<Latency, Failure> {
    let report = load::run(
        &load::Options {
            endpoints: vec![leader.to_owned()],
            access: Access::default(),
            operation: Operation::Put,
            clients: 1,
            connections: 1,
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
        0 => Ok(report.latency),
        _ => Err(Failure::Failed(format!("requests failed: {}", report.errors_text()))),
    }
}

fn print(rounds: &[Round]) -> io::Result<()> {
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
        row("put, one client", &|round| round.put),
    ]
    .into_iter()
    .flatten()
    .collect();
    output::print_table(&["what", "p50", "p50 of the runs", "p99"], &rows)?;
    let puts: Option<Vec<f64>> =
        rounds.iter().map(|round| Some(round.put?.p50_us as f64)).collect();
    let Some(puts) = puts else { return Ok(()) };
    let baselines: Vec<f64> = rounds.iter().map(Round::put_baseline_us).collect();
    let ratio = ratios(&puts, &baselines);
    writeln!(io::stdout().lock(), "put / (one sync + two round trips), p50: {ratio}")
}
