//! The `bench` commands: their options and tables. The loads are in the crate `jangada_bench`.

mod baseline;
mod catch_up;
mod compare;
mod connections;
mod contest;
mod failover;
mod hostile;
mod leases;
mod objects;
mod restart;
mod side_by_side;
mod watch;

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use jangada_bench::baseline::Baseline;
use jangada_bench::load::{self, KeyOrder, Operation, Progress, Stop};
use jangada_bench::{Access, BenchError, Latency, status};
use serde_json::json;

use crate::arguments::{self, Bench, BenchCommand, Consistency, Format, Keys, Load};
use crate::client::Client;
use crate::dev::cluster_file::ClusterFile;
use crate::failure::Failure;
use crate::output;
use side_by_side::{Runs, Scenario};

/// The length of a run that has neither `--total` nor `--duration`.
const DURATION: Duration = Duration::from_secs(10);
/// The default number of connections, as in most published benchmarks.
const CONNECTIONS: usize = 16;
/// A load is given up if no request is answered for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn run(options: &arguments::Client, bench: &Bench) -> Result<(), Failure> {
    match &bench.command {
        BenchCommand::Put(load) => drive(options, load, Operation::Put),
        BenchCommand::Txn(load) => drive(options, load, Operation::Txn),
        BenchCommand::Mixed { load, reads } => {
            drive(options, load, Operation::Mixed { reads_percent: *reads })
        }
        BenchCommand::Get { load, consistency } => {
            let operation = match consistency {
                Consistency::L => Operation::GetLinearizable,
                Consistency::S => Operation::GetSerializable,
            };
            drive(options, load, operation)
        }
        BenchCommand::Range { load, keys, consistency } => {
            let operation = match consistency {
                Consistency::L => Operation::RangeLinearizable { keys: *keys },
                Consistency::S => Operation::RangeSerializable { keys: *keys },
            };
            drive(options, load, operation)
        }
        BenchCommand::KeepAlive(load) => drive(options, load, Operation::KeepAlive),
        BenchCommand::Kubernetes { load, compact_interval } => {
            drive(options, load, Operation::Kubernetes { compact_interval: *compact_interval })
        }
        BenchCommand::Failover(failover) => failover::run(options, failover),
        BenchCommand::Compare(compare) => compare::run(options, compare),
        BenchCommand::Snapshot(snapshot) => catch_up::run(options, snapshot),
        BenchCommand::Restart(restart) => restart::run(options, restart),
        BenchCommand::Objects(objects) => objects::run(options, objects),
        BenchCommand::Connections(bench) => connections::run(options, bench),
        BenchCommand::Hostile(bench) => hostile::run(options, bench),
        BenchCommand::Leases(bench) => leases::run(options, bench),
        BenchCommand::Baseline(baseline) => baseline::run(options, baseline),
        BenchCommand::Watch(watch) => watch::run(options, watch),
    }
}

/// Runs one kind of request against each named cluster, and prints the results. Fails if any
/// request has failed.
fn drive(client: &arguments::Client, load: &Load, operation: Operation) -> Result<(), Failure> {
    let (mut endpoints, mut access) = (Vec::new(), Access::default());
    let mut pids = load.pids.clone();
    if load.dir.is_none() {
        (endpoints, access) = Client::block_on(Client::new(client).access())?;
    }
    if let Some(folder) = &load.dir {
        let file = ClusterFile::read(folder)?;
        endpoints = file.endpoints();
        if pids.is_empty() {
            pids = file.members.iter().map(|member| member.pid).collect();
        }
    }
    let mut targets = Vec::new();
    if !load.compare.is_empty() {
        targets.push(("others".to_owned(), load.compare.clone(), load.compare_pids.clone()));
    }
    targets.push(("servers".to_owned(), endpoints, pids));
    if load.target_leader {
        for (_, endpoints, _) in &mut targets {
            *endpoints = vec![Client::block_on(status::leader(endpoints, &access))?];
        }
    }
    let baseline = (!load.no_baseline)
        .then(|| jangada_bench::baseline::measure(&load.baseline_dir))
        .transpose()?;
    let mut measured: Vec<Runs> = targets
        .iter()
        .map(|(server, ..)| Runs { server: server.clone(), reports: Vec::new() })
        .collect();
    for _ in 0..load.runs {
        for ((_, endpoints, pids), measured) in targets.iter().zip(&mut measured) {
            measured.reports.push(measure(load, operation, endpoints, &access, pids)?);
        }
    }
    let reports = || measured.iter().flat_map(|runs| &runs.reports);
    let (errors, answers) = (
        reports().map(load::Report::error_count).sum::<u64>(),
        reports().map(|report| report.latency.count).sum::<u64>(),
    );
    let only = reports().next().filter(|_| reports().count() == 1);
    match (client.output.unwrap_or(Format::Simple), only) {
        (Format::Json, Some(report)) => {
            output::print_json(&json!({"report": report, "baseline": baseline}))?;
        }
        (Format::Json, None) => {
            output::print_json(&json!({"scenarios": [measured], "baseline": baseline}))?;
        }
        (_, Some(report)) => print_load(report, baseline.as_ref())?,
        (_, None) => side_by_side::print(&[Scenario(measured)], baseline.as_ref())?,
    }
    match errors {
        0 => Ok(()),
        errors if answers == 0 => {
            Err(Failure::Failed(format!("none of {errors} requests was answered")))
        }
        errors => Err(Failure::Failed(format!("{errors} requests failed"))),
    }
}

impl From<BenchError> for Failure {
    fn from(error: BenchError) -> Failure {
        match error {
            BenchError::Option { problem } => Failure::Usage(problem),
            error => Failure::Failed(error.to_string()),
        }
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

fn measure(
    load: &Load,
    operation: Operation,
    endpoints: &[String],
    access: &Access,
    pids: &[u32],
) -> Result<load::Report, Failure> {
    let stop = match (load.total, load.duration) {
        (Some(total), _) => Stop::Total(total),
        (None, duration) => Stop::Duration(duration.unwrap_or(DURATION)),
    };
    let bar = progress_bar(stop);
    let report = load::run(
        &load::Options {
            endpoints: endpoints.to_vec(),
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
            stall: STALL_TIMEOUT,
            pids: pids.to_vec(),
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

fn time_text(microseconds: u64) -> String {
    let value = microseconds as f64;
    match microseconds {
        0..1000 => format!("{microseconds} us"),
        1000..1_000_000 => format!("{:.2} ms", value / 1e3),
        _ => format!("{:.2} s", value / 1e6),
    }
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
    if let Some(bytes) = report.disk_bytes_per_request {
        writeln!(out, "this machine, to the disk: {bytes:.0} B a request")?;
    }
    for (kind, count) in &report.errors {
        writeln!(out, "errors: {count} x {kind}")?;
    }
    Ok(())
}
