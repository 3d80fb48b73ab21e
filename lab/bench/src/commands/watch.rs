//! `bench watch`: watchers while clients write, with and without stalled streams.

use std::io::{self, Write};
use std::time::Duration;

use super::CommandLine;
use super::metric::{Metric, size, time, whole};
use super::options::WatchBench;
use super::targets::{self, Reports, Targets};
use crate::error::BenchError;
use crate::output;
use crate::watch::{self, Report};

/// A run stops waiting for the remaining events if none arrives for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn run(line: &dyn CommandLine, bench: &WatchBench) -> Result<(), BenchError> {
    let targets = Targets::of(line, &bench.measured)?;
    let mut reports = Vec::new();
    let runs = if bench.stalled == 0 { vec![0] } else { vec![0, bench.stalled] };
    // The servers alternate, so that slow changes of the host's speed affect both.
    for stalled in runs {
        for (name, target) in &targets.all {
            let report = watch::run(&watch::Options {
                endpoints: target.endpoints.clone(),
                access: target.access.clone(),
                watchers: bench.watchers,
                streams: bench.streams,
                connections: bench.connections.min(bench.streams),
                stalled,
                writers: bench.writers,
                duration: bench.duration,
                key_space: bench.key_space,
                value_bytes: bench.val_size,
                stall: STALL_TIMEOUT,
                pids: target.pids.clone(),
                seed: bench.seed,
            })?;
            reports.push((name.clone(), report));
        }
    }
    targets::print(line.output(), &reports, |reports| print(targets.all.len(), reports))?;
    match reports.iter().map(|(_, report)| report.missing).sum::<u64>() {
        0 => Ok(()),
        missing => Err(BenchError::Failed(format!("{missing} events did not arrive"))),
    }
}

const METRICS: &[Metric<Report>] = &[
    Metric { name: "stalled", of: |report| Some(report.stalled as f64), text: whole },
    Metric { name: "events", of: |report| Some(report.events as f64), text: whole },
    Metric { name: "events /s", of: |report| Some(report.events_per_second), text: whole },
    Metric { name: "writes /s", of: |report| Some(report.writes_per_second), text: whole },
    Metric { name: "p50", of: |report| Some(report.latency.p50_us as f64), text: time },
    Metric { name: "p99", of: |report| Some(report.latency.p99_us as f64), text: time },
    Metric { name: "max", of: |report| Some(report.latency.max_us as f64), text: time },
    Metric {
        name: "CPU an event",
        of: |report| Some(report.servers?.cpu_us_per_request),
        text: |cpu| format!("{cpu:.2} us"),
    },
    Metric { name: "memory", of: |report| Some(report.servers?.resident_bytes as f64), text: size },
];

fn print(servers: usize, reports: &Reports<Report>) -> io::Result<()> {
    let mut rows: Vec<Vec<String>> = Vec::new();
    for together in reports.chunks(servers) {
        rows.extend(targets::rows(METRICS, together));
    }
    if let (true, Some((without, with))) =
        (servers < reports.len(), reports.split_at_checked(servers))
    {
        for ((name, without), (_, with)) in without.iter().zip(with) {
            rows.push(targets::ratios(METRICS, &format!("{name}: stalled / not"), with, without));
        }
    }
    output::print_table(&targets::heading(METRICS), &rows)?;
    let mut out = io::stdout().lock();
    for (name, report) in reports {
        let (watchers, streams, writers) = (report.watchers, report.streams, report.writers);
        let (stalled, bytes) = (report.stalled, report.value_bytes);
        let failed = report.failed_writes;
        writeln!(
            out,
            "{name}: {watchers} watchers on {streams} streams and {stalled} stalled, {writers} \
             writers, {bytes} B values, {:.2} s, {failed} failed writes",
            report.seconds
        )?;
    }
    Ok(())
}
