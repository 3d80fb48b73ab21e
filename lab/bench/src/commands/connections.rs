//! `bench connections`: the cost of many idle connections.

use std::io::{self, Write};

use super::CommandLine;
use super::metric::{Metric, seconds, size, time, whole};
use super::options::ConnectionsBench;
use super::targets::{self, Reports, Targets};
use crate::connections::{self, Report};
use crate::error::BenchError;
use crate::output;

pub(super) fn run(line: &dyn CommandLine, bench: &ConnectionsBench) -> Result<(), BenchError> {
    let targets = Targets::of(line, &bench.measured)?;
    let mut reports = Vec::new();
    for (name, target) in &targets.all {
        let report = connections::run(&connections::Options {
            endpoints: target.endpoints.clone(),
            access: target.access.clone(),
            count: bench.count,
            watchers: bench.watchers,
            writers: bench.writers,
            duration: bench.duration,
            value_bytes: bench.val_size,
            pids: target.pids.clone(),
        })?;
        reports.push((name.clone(), report));
    }
    targets::print(line.output(), &reports, print)?;
    let short: usize = reports.iter().map(|(_, report)| report.refused + report.lost).sum();
    match short {
        0 => Ok(()),
        short => Err(BenchError::Failed(format!(
            "{short} connections were refused or lost; look at the limits of open files ('ulimit -n')"
        ))),
    }
}

const METRICS: &[Metric<Report>] = &[
    Metric { name: "connections", of: |report| Some(report.connections as f64), text: whole },
    Metric { name: "opened in", of: |report| Some(report.opening_seconds), text: seconds },
    Metric { name: "memory each", of: |report| report.bytes_per_connection, text: size },
    Metric { name: "memory", of: |report| Some(report.resident_bytes? as f64), text: size },
    Metric {
        name: "CPU idle",
        of: |report| report.idle_cpu_ms_per_second,
        text: |cpu| format!("{cpu:.1} ms/s"),
    },
    Metric {
        name: "p50 before",
        of: |report| Some(report.latency_before.p50_us as f64),
        text: time,
    },
    Metric { name: "p50", of: |report| Some(report.latency.p50_us as f64), text: time },
    Metric {
        name: "p99 before",
        of: |report| Some(report.latency_before.p99_us as f64),
        text: time,
    },
    Metric { name: "p99", of: |report| Some(report.latency.p99_us as f64), text: time },
];

fn print(reports: &Reports<Report>) -> io::Result<()> {
    output::print_table(&targets::heading(METRICS), &targets::rows(METRICS, reports))?;
    let mut out = io::stdout().lock();
    for (name, report) in reports {
        let (refused, lost, failed) = (report.refused, report.lost, report.failed_writes);
        let watchers = if report.watchers { "with a watcher each" } else { "without a stream" };
        writeln!(
            out,
            "{name}: connections {watchers}, {refused} refused, {lost} lost, {failed} failed writes; \
             memory is that of all members together"
        )?;
    }
    Ok(())
}
