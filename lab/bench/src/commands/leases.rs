//! `bench leases`: many leases that expire together while clients write.

use std::io::{self, Write};

use super::CommandLine;
use super::metric::{Metric, seconds, size, time, whole};
use super::options::LeasesBench;
use super::targets::{self, Reports, Targets};
use crate::error::BenchError;
use crate::leases::{self, Report};
use crate::output;

pub(super) fn run(line: &dyn CommandLine, bench: &LeasesBench) -> Result<(), BenchError> {
    let targets = Targets::of(line, &bench.measured)?;
    let mut reports = Vec::new();
    for (name, target) in &targets.all {
        let report = leases::run(&leases::Options {
            endpoints: target.endpoints.clone(),
            access: target.access.clone(),
            leases: bench.leases,
            end_after: bench.end_after,
            writers: bench.writers,
            before: bench.before,
            value_bytes: bench.val_size,
            patience: bench.patience,
            pids: target.pids.clone(),
        })?;
        reports.push((name.clone(), report));
    }
    targets::print(line.output(), &reports, print)?;
    match reports.iter().map(|(_, report)| report.left).sum::<u64>() {
        0 => Ok(()),
        left => Err(BenchError::Failed(format!("{left} leases had not ended in time"))),
    }
}

const METRICS: &[Metric<Report>] = &[
    Metric { name: "leases", of: |report| Some(report.leases as f64), text: whole },
    Metric { name: "granted /s", of: |report| Some(report.granted_per_second), text: whole },
    Metric { name: "ended in", of: |report| Some(report.ending_seconds), text: seconds },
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
    Metric { name: "max", of: |report| Some(report.latency.max_us as f64), text: time },
    Metric {
        name: "memory",
        of: |report| Some(report.resident_bytes.unwrap_or(0) as f64),
        text: |bytes| if bytes > 0.0 { size(bytes) } else { String::new() },
    },
];

fn print(reports: &Reports<Report>) -> io::Result<()> {
    output::print_table(&targets::heading(METRICS), &targets::rows(METRICS, reports))?;
    let mut out = io::stdout().lock();
    for (name, report) in reports {
        let (left, failed) = (report.left, report.failed_writes);
        writeln!(out, "{name}: {left} leases left, {failed} failed writes")?;
    }
    Ok(())
}
