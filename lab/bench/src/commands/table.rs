//! `bench table`: measures the table of the performance page, and prints it as Markdown.
//!
//! Every run starts a new cluster of three members with their default flags, so that no figure
//! depends on what was measured before it. Only one cluster exists at a time.
//!
//! The loads that saturate a cluster with writes compact its store, as real clients do. So the data
//! stays within the default quota of 2 GiB, and the figures include the cost of freeing space.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::json;

use super::CommandLine;
use super::compare::connections_for;
use super::options::Table;
use super::side_by_side::{median, ratio_text};
use crate::baseline::{self, Baseline};
use crate::cluster::{Cluster, Setup, Workspace};
use crate::error::BenchError;
use crate::failover::{self, Fault};
use crate::load::{self, Busy, Operation, Report, Stop};
use crate::measure::{Measured, Metric, Output, Spread, alternate};
use crate::output::{self, time_text};
use crate::watch;

/// The clients of the loads that saturate a cluster.
const CLIENTS: usize = 256;
/// The keys that puts and gets choose from, at random.
const KEYS: u64 = 100_000;
/// The size of a small value in bytes, as in etcd's published benchmarks.
const SMALL_BYTES: usize = 256;
/// The size of a large value in bytes, which is about that of a Kubernetes object.
const LARGE_BYTES: usize = 4096;
/// The keys of the mixed load. They are few, so that most values are read soon after their write.
const MIXED_KEYS: u64 = 10_000;
/// The objects that exist before the requests of Kubernetes begin.
const KUBERNETES_OBJECTS: u64 = 20_000;
/// The clients that make the requests of Kubernetes, as in `bench objects`.
const KUBERNETES_CLIENTS: usize = 64;
/// The puts per second of the light load, which both servers sustain easily.
const LIGHT_RATE: f64 = 1000.0;
/// The watchers, each of which receives every put.
const WATCHERS: usize = 1000;
/// Writes per second while a leader fails. The gap between two is small beside any failover.
const FAILOVER_RATE: u32 = 1000;
/// The leaders that fail in each way in one run. A failover takes a random time, so one is too few.
const KILLS: usize = 3;
/// How long clients write before a leader is killed, and after the next one has taken over.
const AROUND_KILL: Duration = Duration::from_secs(1);
/// The length of the loads that do not compact.
const TIMED: Duration = Duration::from_secs(5);
/// The length of the loads that compact. It spans a dozen compactions.
const SUSTAINED: Duration = Duration::from_secs(60);
/// `--scale` shortens no load below this time, in which even a busy machine answers some requests.
const LOAD_TIME_MIN: Duration = Duration::from_millis(500);

/// Measures some rows of the table on a new cluster.
type Scenario = fn(&mut Run<'_>) -> Result<Vec<Metric>, BenchError>;

/// The scenarios with their names in the progress messages, in the order of the table's rows.
const SCENARIOS: [(&str, Scenario); 7] = [
    ("small values", small_values),
    ("large values", large_values),
    ("mixed load", mixed_load),
    ("light loads", light_loads),
    ("kubernetes", kubernetes),
    ("watches", watches),
    ("failover", failovers),
];

/// One row of the table. Without an etcd there is no ratio.
#[derive(Serialize)]
struct Row {
    name: String,
    unit: String,
    jangada: Spread,
    etcd: Option<Spread>,
    ratio: Option<Spread>,
}

pub(super) fn run(line: &dyn CommandLine, options: &Table) -> Result<(), BenchError> {
    let dir = &options.clusters.dir;
    let servers = options.clusters.servers()?;
    let names: Vec<String> = servers.iter().map(|server| server.name.clone()).collect();
    let baseline = baseline::measure(dir)?;
    let begin = Instant::now();
    let steps = SCENARIOS.len() * servers.len() * options.runs as usize;
    let mut step = 0;
    let (mut rows, mut problems) = (Vec::new(), Vec::new());
    for (title, scenario) in SCENARIOS {
        let measured = alternate(title, &names, options.runs, |round, place| {
            step += 1;
            let what = format!("{title}, run {round} of {}, {}", options.runs, names[place]);
            let seconds = begin.elapsed().as_secs();
            tell!("[{step}/{steps}, {}:{:02}] {what}", seconds / 60, seconds % 60);
            let folder = Workspace::make(dir)?;
            let mut run = Run {
                cluster: Cluster::start(&folder, &servers[place], Setup::plain(3))?,
                folder: &folder.path,
                scale: options.scale,
                problems: Vec::new(),
            };
            let metrics = scenario(&mut run)?;
            problems.extend(run.problems.iter().map(|problem| format!("{what}: {problem}")));
            Ok::<_, BenchError>(metrics)
        })?;
        rows.extend(rows_of(&measured));
    }
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    if line.output() == Output::Json {
        output::print_json(&json!({
            "servers": names,
            "runs": options.runs,
            "scale": options.scale,
            "cores": cores,
            "baseline": baseline,
            "rows": rows,
            "problems": problems,
        }))?;
    } else {
        let table = markdown(names.split_last().and_then(|(_, others)| others.first()), &rows);
        writeln!(io::stdout().lock(), "{table}\n{}", conditions(options, cores, &baseline))?;
    }
    if problems.is_empty() {
        return Ok(());
    }
    Err(BenchError::Failed(format!("some figures are not valid:\n{}", problems.join("\n"))))
}

/// One run of one scenario on one server.
struct Run<'a> {
    cluster: Cluster,
    /// The folder with the members' data.
    folder: &'a Path,
    /// The share of the full length of each load.
    scale: f64,
    /// What makes this run's figures doubtful, such as failed requests. The command reports it at
    /// the end, so that one bad run does not cost the figures of all others.
    problems: Vec<String>,
}

impl Run<'_> {
    fn count(&self, full: u64) -> u64 {
        (full as f64 * self.scale).ceil() as u64
    }

    fn time(&self, full: Duration) -> Duration {
        full.mul_f64(self.scale).max(LOAD_TIME_MIN)
    }

    /// Options for a timed load of small puts. A request that is refused as busy is repeated, as
    /// real clients do, and its latency includes that.
    fn puts(&self, clients: usize) -> load::Options {
        load::Options {
            clients,
            connections: connections_for(clients),
            stop: Stop::Duration(self.time(TIMED)),
            busy: Busy::Retried,
            disk: Some(self.folder.to_path_buf()),
            ..self.cluster.puts(self.count(KEYS), SMALL_BYTES)
        }
    }

    /// Options for a long load of small puts, with compactions.
    fn sustained(&self, clients: usize) -> load::Options {
        load::Options {
            stop: Stop::Duration(self.time(SUSTAINED)),
            compact_interval: Some(self.time(load::COMPACT_INTERVAL)),
            ..self.puts(clients)
        }
    }

    /// Runs a load, and notes its problems.
    fn load(&mut self, options: &load::Options) -> Result<Report, BenchError> {
        let report = load::run(options, &|_| {})?;
        if report.error_count() > 0 {
            self.problems.push(format!("requests failed: {}", report.errors_text()));
        }
        Ok(report)
    }
}

/// Saturates the cluster with small puts and then with gets, and restarts a follower with the data.
fn small_values(run: &mut Run<'_>) -> Result<Vec<Metric>, BenchError> {
    let puts = run.load(&run.sustained(CLIENTS))?;
    let operation = Operation::GetLinearizable;
    let gets = run.load(&load::Options { operation, ..run.puts(CLIENTS) })?;
    let restart_ms = run.cluster.restart()?.as_secs_f64() * 1e3;
    let mut metrics = vec![
        rate("puts of 256 B: rate", &puts),
        p99("puts of 256 B: p99 latency", &puts),
        memory("puts of 256 B: memory", &puts)?,
    ];
    metrics.extend(disk("puts of 256 B: written to disk for each", &puts));
    metrics.extend([
        rate("linearizable gets: rate", &gets),
        p99("linearizable gets: p99 latency", &gets),
        Metric::new("restart of a killed follower, to its first read", "ms", restart_ms),
    ]);
    Ok(metrics)
}

fn large_values(run: &mut Run<'_>) -> Result<Vec<Metric>, BenchError> {
    let puts = run.load(&load::Options { value_bytes: LARGE_BYTES, ..run.sustained(CLIENTS) })?;
    let mut metrics = vec![
        rate("puts of 4 KiB: rate", &puts),
        p99("puts of 4 KiB: p99 latency", &puts),
        memory("puts of 4 KiB: memory", &puts)?,
    ];
    metrics.extend(disk("puts of 4 KiB: written to disk for each", &puts));
    Ok(metrics)
}

/// Saturates the cluster with as many conditional puts as gets, of large values.
fn mixed_load(run: &mut Run<'_>) -> Result<Vec<Metric>, BenchError> {
    let key_space = run.count(MIXED_KEYS);
    run.cluster.fill(key_space, LARGE_BYTES)?;
    let requests = run.load(&load::Options {
        operation: Operation::TxnOrGet,
        key_space,
        value_bytes: LARGE_BYTES,
        ..run.sustained(CLIENTS)
    })?;
    let mut metrics = vec![
        rate("conditional puts and gets of 4 KiB: rate", &requests),
        memory("conditional puts and gets of 4 KiB: memory", &requests)?,
    ];
    metrics.extend(disk("conditional puts and gets of 4 KiB: written for each put", &requests));
    Ok(metrics)
}

/// Measures latency far from saturation, where it is not the time spent in a queue.
fn light_loads(run: &mut Run<'_>) -> Result<Vec<Metric>, BenchError> {
    let single = run.load(&run.puts(1))?;
    let paced = run.load(&load::Options { rate: Some(LIGHT_RATE), ..run.puts(CLIENTS) })?;
    Ok(vec![
        Metric::new("puts of one client: median latency", "ms", single.latency.p50_us as f64 / 1e3),
        p99("1,000 puts a second: p99 latency", &paced),
    ])
}

fn kubernetes(run: &mut Run<'_>) -> Result<Vec<Metric>, BenchError> {
    let requests = run.load(&load::Options {
        operation: Operation::Kubernetes,
        key_space: run.count(KUBERNETES_OBJECTS),
        ..run.sustained(KUBERNETES_CLIENTS)
    })?;
    Ok(vec![
        rate("requests of Kubernetes: rate", &requests),
        p99("requests of Kubernetes: p99 latency", &requests),
        memory("requests of Kubernetes: memory", &requests)?,
    ])
}

/// Measures watchers with the defaults of `bench watch`, without a stalled stream.
fn watches(run: &mut Run<'_>) -> Result<Vec<Metric>, BenchError> {
    let report = watch::run(&watch::Options {
        endpoints: run.cluster.endpoints.clone(),
        access: run.cluster.setup.access.clone(),
        watchers: WATCHERS,
        streams: 100,
        connections: load::CONNECTIONS,
        stalled: 0,
        writers: 16,
        duration: run.time(TIMED),
        key_space: 1000,
        value_bytes: SMALL_BYTES,
        stall: load::STALL_TIMEOUT,
        pids: Vec::new(),
        seed: 1,
    })?;
    let (missing, failed) = (report.missing, report.failed_writes);
    if missing > 0 || failed > 0 {
        run.problems.push(format!("{missing} events did not arrive, and {failed} writes failed"));
    }
    Ok(vec![Metric::new("1,000 watchers: events delivered", "/s", report.events_per_second)])
}

/// A killed process is the best case for a failover, and a silent machine the usual one.
fn failovers(run: &mut Run<'_>) -> Result<Vec<Metric>, BenchError> {
    let killed_ms = failover_ms(run, Fault::Kill)?;
    let frozen_ms = failover_ms(run, Fault::Freeze)?;
    Ok(vec![
        Metric::new("failover time: the leader's process is killed", "ms", killed_ms),
        Metric::new("failover time: the leader is frozen", "ms", frozen_ms),
    ])
}

/// Lets several leaders fail, with the clients of `bench failover`, and returns the median gap.
fn failover_ms(run: &mut Run<'_>, fault: Fault) -> Result<f64, BenchError> {
    let mut gaps_ms = Vec::new();
    for _ in 0..KILLS {
        let (leader, pid) = run.cluster.leader()?;
        let options = failover::Options {
            endpoints: run.cluster.endpoints.clone(),
            access: run.cluster.setup.access.clone(),
            pid,
            fault,
            followers: Vec::new(),
            rate: FAILOVER_RATE,
            deadline: run.cluster.patience,
            before: run.time(AROUND_KILL),
            after: run.time(AROUND_KILL),
            patience: run.cluster.patience,
            value_bytes: SMALL_BYTES,
        };
        let report = failover::run(&options, |_| {})?;
        if !report.lost.is_empty() {
            run.problems.push(format!("{} acknowledged writes are lost", report.lost.len()));
        }
        gaps_ms.push(report.gap_ms);
        run.cluster.restart_killed(leader)?;
    }
    Ok(median(gaps_ms))
}

fn rate(name: &'static str, report: &Report) -> Metric {
    Metric::new(name, "/s", report.rate)
}

fn p99(name: &'static str, report: &Report) -> Metric {
    Metric::new(name, "ms", report.latency.p99_us as f64 / 1e3)
}

/// The peak of the anonymous memory of all members together.
fn memory(name: &'static str, report: &Report) -> Result<Metric, BenchError> {
    let unknown = "the members' memory is unknown: one has exited, or this system has no /proc";
    let servers = report.servers.ok_or_else(|| BenchError::Failed(unknown.to_owned()))?;
    Ok(Metric::new(name, "MB", servers.anonymous_peak_bytes as f64 / 1e6))
}

/// `None` if the system does not count the writes to this file system, as for tmpfs or an overlay.
fn disk(name: &'static str, report: &Report) -> Option<Metric> {
    report.disk_bytes_per_put.as_ref().map(|bytes| Metric::new(name, "B", bytes.total))
}

/// The rows of one scenario, from the results of etcd, if there are any, and then of Jangada.
fn rows_of(measured: &[Measured]) -> Vec<Row> {
    let (jangada, others) = measured.split_last().expect("Jangada is always measured");
    let etcd = others.first();
    let rows = jangada.metrics.iter().enumerate().map(|(at, metric)| Row {
        name: metric.name.clone(),
        unit: metric.unit.clone(),
        jangada: metric.spread.clone(),
        etcd: etcd.map(|etcd| etcd.metrics[at].spread.clone()),
        ratio: etcd.and_then(|_| metric.ratio.clone()),
    });
    rows.collect()
}

/// The table, with columns for etcd and the ratio if `etcd` has that server's name.
fn markdown(etcd: Option<&String>, rows: &[Row]) -> String {
    let mut text = match etcd {
        Some(name) => format!("| | Jangada | {name} | ratio, etcd = 1 |\n|---|--:|--:|---|\n"),
        None => "| | Jangada |\n|---|--:|\n".to_owned(),
    };
    for row in rows {
        let figure = |spread: &Spread| format!("{} {}", rounded(spread.median), row.unit);
        let mut cells = vec![row.name.clone(), figure(&row.jangada)];
        if let Some(etcd) = &row.etcd {
            cells.push(figure(etcd));
            cells.push(row.ratio.as_ref().map(ratio_text).unwrap_or_default());
        }
        text += &format!("| {} |\n", cells.join(" | "));
    }
    text
}

/// The sentences below the table, which say what it was measured on.
fn conditions(options: &Table, cores: usize, baseline: &Baseline) -> String {
    let mut text = format!(
        "Runs of each server: {}. Cores: {cores}. A write with fdatasync took {}, and a round trip \
         over\nloopback {}.",
        options.runs,
        time_text(baseline.fdatasync.p50_us),
        time_text(baseline.ping_pong.p50_us)
    );
    if options.scale < 1.0 {
        text += &format!(" The loads were shortened with `--scale {}`.", options.scale);
    }
    text += &format!(" The members ran with {}.", options.clusters.flags_text());
    text
}

/// A number with three significant digits, or two decimals, and with commas between the thousands.
/// Runs differ by more than the digits that are left out.
fn rounded(number: f64) -> String {
    if number < 9.995 {
        return format!("{number:.2}");
    }
    if number < 99.95 {
        return format!("{number:.1}");
    }
    let step = 10_f64.powi((number.log10().floor() as i32 - 2).max(0));
    let mut text = format!("{:.0}", (number / step).round() * step);
    let mut place = text.len();
    while place > 3 {
        place -= 3;
        text.insert(place, ',');
    }
    text
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    /// The rows of a scenario in which each server has these rates in its runs.
    fn rows(rates: &[[f64; 3]]) -> Vec<Row> {
        let names = vec![String::new(); rates.len()];
        let Ok(measured) = alternate("puts", &names, 3, |round, place| {
            let rate = rates[place][round as usize - 1];
            Ok::<_, Infallible>(vec![Metric::new("puts: rate", "/s", rate)])
        });
        rows_of(&measured)
    }

    #[test]
    fn a_row_has_both_medians_and_the_ratios_to_etcd() {
        let rows = rows(&[[5_000.0, 6_000.0, 8_000.0], [25_000.0, 24_000.0, 16_000.0]]);
        assert_eq!(
            markdown(Some(&"etcd 3.7.5".to_owned()), &rows),
            "| | Jangada | etcd 3.7.5 | ratio, etcd = 1 |\n\
             |---|--:|--:|---|\n\
             | puts: rate | 24,000 /s | 6,000 /s | 4.00 (2.00 to 5.00) |\n"
        );
    }

    #[test]
    fn without_etcd_the_table_has_no_ratio() {
        let rows = rows(&[[1.0, 2.0, 3.0]]);
        assert!(rows[0].ratio.is_none());
        assert_eq!(markdown(None, &rows), "| | Jangada |\n|---|--:|\n| puts: rate | 2.00 /s |\n");
    }

    #[test]
    fn figures_keep_three_significant_digits() {
        let texts = [0.0, 0.314, 31.42, 99.96, 314.2, 999.6, 83_061.0, 1_234_567.0].map(rounded);
        assert_eq!(texts, ["0.00", "0.31", "31.4", "100", "314", "1,000", "83,100", "1,230,000"]);
    }
}
