//! `bench put`, `get` and the other commands that repeat one kind of request.

use std::io::{self, IsTerminal, Write};

use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::options::{Keys, Load};
use super::side_by_side::{self, Runs, Scenario};
use super::{CommandLine, Target, targets};
use crate::baseline::{self, Baseline};
use crate::error::BenchError;
use crate::latency::Latency;
use crate::load::{self, CONNECTIONS, DURATION, KeyOrder, Operation, Progress, Stop};
use crate::measure::Output;
use crate::output::{self, time_text};
use crate::runtime::block_on;
use crate::status;

/// Runs one kind of request against each named cluster, and prints the results. Fails if any
/// request has failed.
pub(super) fn run(
    line: &dyn CommandLine,
    load: &Load,
    operation: Operation,
) -> Result<(), BenchError> {
    let servers = targets::existing(line, load.dir.as_deref(), &load.pids)?;
    let mut targets = Vec::new();
    if !load.compare.is_empty() {
        let (endpoints, pids) = (load.compare.clone(), load.compare_pids.clone());
        targets.push(("others", Target { endpoints, pids, access: servers.access.clone() }));
    }
    targets.push(("servers", servers));
    if load.target_leader {
        for (_, target) in &mut targets {
            target.endpoints = vec![block_on(status::leader(&target.endpoints, &target.access))?];
        }
    }
    let baseline =
        (!load.no_baseline).then(|| baseline::measure(&load.baseline_dir)).transpose()?;
    let mut measured: Vec<Runs> = targets
        .iter()
        .map(|(server, _)| Runs { server: (*server).to_owned(), reports: Vec::new() })
        .collect();
    for _ in 0..load.runs {
        for ((_, target), measured) in targets.iter().zip(&mut measured) {
            measured.reports.push(measure(load, operation, target)?);
        }
    }
    let reports = || measured.iter().flat_map(|runs| &runs.reports);
    let (errors, answers) = (
        reports().map(load::Report::error_count).sum::<u64>(),
        reports().map(|report| report.latency.count).sum::<u64>(),
    );
    let only = reports().next().filter(|_| reports().count() == 1);
    match (line.output(), only) {
        (Output::Json, Some(report)) => {
            output::print_json(&json!({"report": report, "baseline": baseline}))?;
        }
        (Output::Json, None) => {
            output::print_json(&json!({"scenarios": [measured], "baseline": baseline}))?;
        }
        (_, Some(report)) => print_load(report, baseline.as_ref())?,
        (_, None) => side_by_side::print(&[Scenario(measured)], baseline.as_ref())?,
    }
    match errors {
        0 => Ok(()),
        errors if answers == 0 => {
            Err(BenchError::Failed(format!("none of {errors} requests was answered")))
        }
        errors => Err(BenchError::Failed(format!("{errors} requests failed"))),
    }
}

/// Whether all members run on this host.
fn is_local(endpoints: &[String]) -> bool {
    let local = ["127.", "localhost:", "[::1]:"];
    endpoints.iter().all(|endpoint| {
        let authority = endpoint.split_once("://").map_or(endpoint.as_str(), |(_, rest)| rest);
        local.iter().any(|start| authority.starts_with(start))
    })
}

fn measure(load: &Load, operation: Operation, target: &Target) -> Result<load::Report, BenchError> {
    let Target { endpoints, access, pids } = target;
    let stop = match (load.total, load.duration) {
        (Some(total), _) => Stop::Total(total),
        (None, duration) => Stop::Duration(duration.unwrap_or(DURATION)),
    };
    let bar = progress_bar(stop);
    let report = load::run(
        &load::Options {
            endpoints: endpoints.clone(),
            access: access.clone(),
            operation,
            clients: load.clients,
            connections: load.connections.unwrap_or(load.clients.min(CONNECTIONS)),
            stop,
            rate: load.rate,
            key_space: load.key_space,
            key_order: match load.key_order {
                Keys::Random => KeyOrder::Random,
                Keys::Skewed => KeyOrder::Skewed,
                Keys::Sequential => KeyOrder::Sequential,
            },
            busy: load::Busy::Fails,
            value_bytes: load.val_size,
            compact_interval: load.compact_interval,
            stall: load::STALL_TIMEOUT,
            pids: pids.clone(),
            disk: (!load.no_baseline && is_local(endpoints)).then(|| load.baseline_dir.clone()),
            seed: load.seed,
        },
        &|progress| advance(&bar, stop, progress),
    )?;
    bar.finish_and_clear();
    Ok(report)
}

fn progress_bar(stop: Stop) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let length = match stop {
        Stop::Total(total) => total,
        Stop::Duration(duration) => duration.as_millis().try_into().unwrap_or(u64::MAX),
    };
    let style = ProgressStyle::with_template("{bar:40} {percent:>3} %  {msg}")
        .expect("the template is a constant");
    ProgressBar::new(length).with_style(style)
}

fn advance(bar: &ProgressBar, stop: Stop, progress: Progress) {
    let seconds = progress.elapsed.as_secs_f64();
    bar.set_position(match stop {
        Stop::Total(_) => progress.done,
        Stop::Duration(_) => progress.elapsed.as_millis().try_into().unwrap_or(u64::MAX),
    });
    let rate = if seconds == 0.0 { 0.0 } else { progress.done as f64 / seconds };
    bar.set_message(format!("{rate:.0}/s, {} errors", progress.errors));
}

const LATENCY_HEADING: &[&str] = &["what", "count", "rate /s", "p50", "p90", "p99", "p99.9", "max"];

fn latency_row(what: &str, rate: Option<f64>, latency: &Latency) -> Vec<String> {
    let mut row = vec![what.to_owned(), latency.count.to_string()];
    row.push(rate.map_or(String::new(), |rate| format!("{rate:.0}")));
    for microseconds in
        [latency.p50_us, latency.p90_us, latency.p99_us, latency.p999_us, latency.max_us]
    {
        row.push(time_text(microseconds));
    }
    row
}

fn print_load(report: &load::Report, baseline: Option<&Baseline>) -> io::Result<()> {
    let mut rows = vec![latency_row(&report.operation, Some(report.rate), &report.latency)];
    if let Some(baseline) = baseline {
        rows.push(latency_row("baseline: write 4 KiB + fdatasync", None, &baseline.fdatasync));
        rows.push(latency_row("baseline: loopback ping-pong 64 B", None, &baseline.ping_pong));
    }
    output::print_table(LATENCY_HEADING, &rows)?;
    let mut out = io::stdout().lock();
    let subjects = match report.watch_events {
        Some(events) => format!("{} objects, {events} watch events", report.key_space),
        None if report.operation == Operation::KeepAlive.name() => {
            format!("{} leases", report.key_space)
        }
        None => format!("{} B values, {} keys", report.value_bytes, report.key_space),
    };
    writeln!(
        out,
        "{} clients on {} connections, {subjects}, {:.2} s",
        report.clients, report.connections, report.seconds
    )?;
    if let Some(rate) = report.rate_asked {
        writeln!(
            out,
            "{rate:.0} requests a second were asked for; times count from when each was due"
        )?;
    }
    writeln!(out, "client CPU: {:.1} us a request", report.client_cpu_us_per_request)?;
    if let Some(servers) = &report.servers {
        writeln!(
            out,
            "servers together: {:.1} us CPU a request, {} of memory, {} at most",
            servers.cpu_us_per_request,
            output::bytes_text(servers.resident_bytes),
            output::bytes_text(servers.resident_peak_bytes)
        )?;
        let anonymous = output::bytes_text(servers.anonymous_peak_bytes);
        writeln!(out, "their anonymous memory (RssAnon): {anonymous} at most")?;
    }
    if let Some(cpu) = report.main_thread_cpu_us_per_request.iter().copied().reduce(f64::max) {
        writeln!(out, "the busiest main thread (Jangada's event thread): {cpu:.1} us a request")?;
    }
    if let Some(bytes) = report.disk_bytes_per_request {
        writeln!(out, "this machine, to the disk: {bytes:.0} B a request")?;
    }
    if let Some(bytes) = &report.disk_bytes_per_put {
        writeln!(out, "for each put: {:.0} B", bytes.total)?;
        for (part, bytes) in bytes.parts() {
            writeln!(out, "  {part}: {bytes:.0} B")?;
        }
    }
    for (kind, count) in &report.errors {
        writeln!(out, "errors: {count} x {kind}")?;
    }
    Ok(())
}
