//! `bench snapshot`: the cost of a snapshot for a new member while clients write.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use serde::Serialize;
use serde_json::json;

use super::CommandLine;
use super::options::Snapshot;
use crate::cluster::{Cluster, Server, Setup, Workspace};
use crate::error::BenchError;
use crate::load::{self, Report, Stop};
use crate::measure::Output;
use crate::output::{self, time_text};

/// The length of a run while the new member catches up. After each run, its health is checked.
const STRETCH: Duration = Duration::from_secs(1);
/// What a member logs after it has installed a snapshot.
const APPLIED: &str = "applied snapshot";

/// The combined results of consecutive runs of the write load.
#[derive(Clone, Debug, Default, Serialize)]
struct Stretch {
    seconds: f64,
    writes: u64,
    rate: f64,
    /// The worst p99 of its runs.
    p99_us: u64,
    max_us: u64,
    errors: u64,
    errors_by_kind: BTreeMap<String, u64>,
    /// The highest memory use of the first three members together.
    resident_peak_bytes: u64,
}

impl Stretch {
    fn add(&mut self, report: &Report) {
        self.seconds += report.seconds;
        self.writes += report.latency.count;
        self.rate = self.writes as f64 / self.seconds.max(f64::EPSILON);
        self.p99_us = self.p99_us.max(report.latency.p99_us);
        self.max_us = self.max_us.max(report.latency.max_us);
        self.errors += report.error_count();
        for (kind, count) in &report.errors {
            *self.errors_by_kind.entry(kind.clone()).or_default() += count;
        }
        let resident = report.servers.map_or(0, |servers| servers.resident_bytes);
        self.resident_peak_bytes = self.resident_peak_bytes.max(resident);
    }
}

pub(super) fn run(line: &dyn CommandLine, options: &Snapshot) -> Result<(), BenchError> {
    let folder = Workspace::make(&options.dir)?;
    let server = Server::jangada(options.base_port)?;
    let mut cluster = Cluster::start(&folder, &server, Setup::plain(3))?;
    let busy_while_filling = cluster.fill(options.keys, options.val_size)?;
    let puts = load::Options {
        clients: options.clients,
        connections: options.clients.min(load::CONNECTIONS),
        ..cluster.puts(options.keys, options.val_size)
    };
    let write_for = |duration| {
        load::run(&load::Options { stop: Stop::Duration(duration), ..puts.clone() }, &|_| {})
    };
    let mut before = Stretch::default();
    before.add(&write_for(options.duration)?);
    let mut during = Stretch::default();
    cluster.patience = options.patience;
    let took = cluster.join(|| {
        during.add(&write_for(STRETCH)?);
        Ok(())
    })?;
    // The member logs snapshots once a second.
    std::thread::sleep(2 * STRETCH);
    let by_snapshot = cluster.newest_log().contains(APPLIED);
    let ratio = during.rate / before.rate.max(f64::EPSILON);
    if line.output() == Output::Json {
        return Ok(output::print_json(&json!({
            "keys": options.keys,
            "busyWhileFilling": busy_while_filling,
            "valueBytes": options.val_size,
            "before": before,
            "during": during,
            "ratio": ratio,
            "caughtUpSeconds": took.as_secs_f64(),
            "bySnapshot": by_snapshot,
        }))?);
    }
    print(options, &before, &during, ratio, took)?;
    if !by_snapshot {
        tell!(
            "the log still reached back to the beginning, so no snapshot was needed; use more --keys"
        );
    }
    Ok(())
}

fn print(
    options: &Snapshot,
    before: &Stretch,
    during: &Stretch,
    ratio: f64,
    took: Duration,
) -> io::Result<()> {
    let row = |what: &str, stretch: &Stretch| {
        vec![
            what.to_owned(),
            format!("{:.1}", stretch.seconds),
            format!("{:.0}", stretch.rate),
            time_text(stretch.p99_us),
            time_text(stretch.max_us),
            stretch.errors.to_string(),
            output::bytes_text(stretch.resident_peak_bytes),
        ]
    };
    let heading = ["writes", "s", "rate /s", "p99", "max", "errors", "memory of three"];
    output::print_table(&heading, &[row("before", before), row("meanwhile", during)])?;
    for (what, stretch) in [("before", before), ("meanwhile", during)] {
        for (kind, count) in &stretch.errors_by_kind {
            writeln!(io::stdout().lock(), "errors {what}: {count} x {kind}")?;
        }
    }
    writeln!(
        io::stdout().lock(),
        "meanwhile / before: {ratio:.2}; a member with an empty disk caught up on {} keys of {} B in \
         {:.1} s, {} clients writing",
        options.keys,
        options.val_size,
        took.as_secs_f64(),
        options.clients
    )
}
