//! `bench baseline`: measures what the host's disk and network allow at best, so that the latency
//! of a put can be given as a ratio that means the same on another host.

use std::io::{self, Write};
use std::path::Path;

use serde::Serialize;
use serde_json::json;

use super::CommandLine;
use super::options::BaselineBench;
use super::side_by_side::{median, ratios};
use crate::baseline::{self, Baseline};
use crate::connection::Access;
use crate::error::BenchError;
use crate::latency::Latency;
use crate::load::{self, Stop};
use crate::measure::Output;
use crate::output::{self, time_text};
use crate::runtime::block_on;
use crate::status;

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

pub(super) fn run(line: &dyn CommandLine, bench: &BaselineBench) -> Result<(), BenchError> {
    let leader = bench.dir.as_ref().map(|folder| endpoint_of_leader(line, folder)).transpose()?;
    let mut rounds = Vec::new();
    for _ in 0..bench.runs {
        let baseline = baseline::measure(&bench.baseline_dir)?;
        // Measured right after the baseline, since a busy host stays slower for a while.
        let put = leader.as_ref().map(|leader| put_latency(leader, bench)).transpose()?;
        rounds.push(Round { baseline, put });
    }
    match line.output() {
        Output::Json => output::print_json(&json!({"rounds": rounds}))?,
        Output::Table => print(&rounds)?,
    }
    Ok(())
}

fn endpoint_of_leader(line: &dyn CommandLine, folder: &Path) -> Result<String, BenchError> {
    let target = line.dev_cluster(folder)?;
    block_on(status::leader(&target.endpoints, &target.access))
}

fn put_latency(leader: &str, bench: &BaselineBench) -> Result<Latency, BenchError> {
    let puts = load::Options::puts(vec![leader.to_owned()], Access::default());
    let report =
        load::run(&load::Options { stop: Stop::Duration(bench.duration), ..puts }, &|_| {})?;
    match report.error_count() {
        0 => Ok(report.latency),
        _ => Err(BenchError::Failed(format!("requests failed: {}", report.errors_text()))),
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
            vec![
                what.to_owned(),
                at(|latency| latency.p50_us),
                spread,
                at(|latency| latency.p99_us),
            ]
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
