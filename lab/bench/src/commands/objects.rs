//! `bench objects`: Jangada against etcd with values of real size.
//!
//! Only one cluster exists at a time, which saves disk space and keeps the servers apart.

use std::cell::RefCell;
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use jangada_tls::{Dialer, DialerSettings, Protocol, Trust};
use serde_json::json;

use super::CommandLine;
use super::figures::{Figures, Metrics};
use super::options::{ObjectScenario, Objects};
use crate::cluster::{Cluster, Server, Setup, Workspace, own_program};
use crate::connection::Access;
use crate::error::BenchError;
use crate::load::{self, Busy, KeyOrder, Operation, Progress, Report, Stop};
use crate::measure::Output;
use crate::runtime::block_on;
use crate::{output, process, status};

/// The most keys that the scenarios with repeated writes choose from.
const OVERWRITTEN_KEYS: u64 = 100_000;
/// The most keys in one response of the scenario `list`.
const LISTED_KEYS: u64 = 10_000;
/// The most keys in the store that a new member receives in the scenario `join`.
const JOINED_KEYS: u64 = 200_000;
/// Flags for the scenario `join`. Without the first, etcd 3.5 keeps its log for 100,000 entries.
/// Without the second, the check of the members' health delays a new member by 5 s.
const JOIN_FLAGS: [&str; 2] = ["--snapshot-count=10000", "--strict-reconfig-check=false"];
/// The length of the load that precedes the scenario `paced`, and whose latency is not reported.
const WARM_UP: Duration = Duration::from_secs(1);
/// How often the members' memory is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The pause before the check of a new member is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// A load is given up if no request is answered for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The time limit for a restart, for saving a snapshot, or for a new member to catch up.
const PATIENCE: Duration = Duration::from_secs(600);

pub(super) fn run(line: &dyn CommandLine, options: &Objects) -> Result<(), BenchError> {
    let servers = options.clusters.servers()?;
    let mut figures = Figures::new(&servers);
    for scenario in &options.scenarios {
        let title = format!("{scenario:?}").to_lowercase();
        let run = |place: usize| measure(*scenario, &servers[place], options);
        figures.measure(&title, options.runs, run)?;
    }
    if line.output() == Output::Json {
        return Ok(output::print_json(&json!({
            "keys": options.keys,
            "valueBytes": options.val_size,
            "memoryBudget": options.clusters.memory_budget,
            "quotaBackendBytes": options.clusters.quota_backend_bytes,
            "servers": figures.servers,
            "rows": figures.rows,
        }))?);
    }
    figures.print(Output::Table)?;
    let flags = options.clusters.flags_text();
    let (runs, value_bytes) = (options.runs, options.val_size);
    Ok(writeln!(io::stdout().lock(), "runs: {runs}, {value_bytes} B values, {flags}")?)
}

fn measure(
    scenario: ObjectScenario,
    server: &Server,
    options: &Objects,
) -> Result<Metrics, BenchError> {
    let folder = Workspace::make(&options.clusters.dir)?;
    let start = |setup| Cluster::start(&folder, server, setup);
    match scenario {
        ObjectScenario::Kubernetes => kubernetes(start(secured(3, &folder.path)?)?, options),
        ObjectScenario::Overwrite => overwrite(start(Setup::plain(3))?, options),
        ObjectScenario::Paced => paced(start(Setup::plain(3))?, options),
        ObjectScenario::Bulk => {
            bulk(start(Setup::plain(options.members.into()))?, options, &folder.path)
        }
        ObjectScenario::List => list(start(secured(1, &folder.path)?)?, options),
        ObjectScenario::Join => {
            let flags = JOIN_FLAGS.map(str::to_owned).to_vec();
            join(start(Setup { flags, ..Setup::plain(3) })?, options)
        }
    }
}

/// Measures kube-apiserver's mix of requests and watches.
fn kubernetes(cluster: Cluster, options: &Objects) -> Result<Metrics, BenchError> {
    let operation = Operation::Kubernetes;
    let requests = load::Options { operation, clients: 64, ..compacting(&cluster, options) };
    let (report, memory) = with_memory(&cluster, || drive(&requests, &|_| {}));
    let report = report?;
    let events = report.watch_events.unwrap_or(0) as f64;
    let metrics = vec![
        ("requests /s", report.rate),
        ("p50, ms", report.latency.p50_us as f64 / 1e3),
        ("p99, ms", report.latency.p99_us as f64 / 1e3),
        ("p99.9, ms", report.latency.p999_us as f64 / 1e3),
        ("CPU per request, us", cpu_us(&report)),
        ("watch events /s", events / report.seconds),
        ("memory, MB", peak(&memory)),
    ];
    Ok(with_errors(metrics, &[report]))
}

/// Overwrites keys as fast as possible, with periodic compactions. The memory of the two halves of
/// the run shows whether it keeps growing.
fn overwrite(cluster: Cluster, options: &Objects) -> Result<Metrics, BenchError> {
    let writes = compacting(&cluster, options);
    let term_before = term(&cluster)?;
    let (report, memory) = with_memory(&cluster, || drive(&writes, &|_| {}));
    let report = report?;
    let (first, second) = memory.split_at(memory.len() / 2);
    let metrics = vec![
        ("puts /s", report.rate),
        ("p99, ms", report.latency.p99_us as f64 / 1e3),
        ("slowest, ms", report.latency.max_us as f64 / 1e3),
        ("elections", (term(&cluster)? - term_before) as f64),
        ("CPU per put, us", cpu_us(&report)),
        ("memory, MB", peak(&memory)),
        ("first half, MB", peak(first)),
        ("second half, MB", peak(second)),
    ];
    Ok(with_errors(metrics, &[report]))
}

/// Measures the tail latency of puts at fixed low rates.
fn paced(cluster: Cluster, options: &Objects) -> Result<Metrics, BenchError> {
    let stop = Stop::Duration(options.duration / 5);
    let at = |rate: f64| load::Options { stop, rate: Some(rate), ..puts(&cluster, options) };
    let brief = Stop::Duration(WARM_UP.min(options.duration / 5));
    let warm_up = drive(&load::Options { stop: brief, ..at(1000.0) }, &|_| {})?;
    let slow = drive(&at(200.0), &|_| {})?;
    let fast = drive(&at(1000.0), &|_| {})?;
    let metrics = vec![
        ("200/s p99, ms", slow.latency.p99_us as f64 / 1e3),
        ("200/s p99.9, ms", slow.latency.p999_us as f64 / 1e3),
        ("1000/s p99, ms", fast.latency.p99_us as f64 / 1e3),
        ("1000/s p99.9, ms", fast.latency.p999_us as f64 / 1e3),
    ];
    Ok(with_errors(metrics, &[warm_up, slow, fast]))
}

/// Fills an empty store while other clients read and renew leases, and then measures a restart and
/// a snapshot of the full store.
fn bulk(mut cluster: Cluster, options: &Objects, folder: &Path) -> Result<Metrics, BenchError> {
    let writes = load::Options {
        clients: 128,
        stop: Stop::Total(options.keys),
        key_space: options.keys,
        key_order: KeyOrder::Sequential,
        ..puts(&cluster, options)
    };
    let paced_at = |operation: Operation, clients: usize, rate: f64| load::Options {
        operation,
        clients,
        connections: 1,
        rate: Some(rate),
        key_order: KeyOrder::Random,
        ..writes.clone()
    };
    // With one get in flight, any latency above 10 ms would build an endless backlog.
    let gets = paced_at(Operation::GetLinearizable, 64, 100.0);
    let renewals = paced_at(Operation::KeepAlive, 1, 10.0);
    let samples = RefCell::new(vec![Progress { done: 0, errors: 0, elapsed: Duration::ZERO }]);
    let record = |progress: Progress| samples.borrow_mut().push(progress);
    let term_before = term(&cluster)?;
    let loads = || during(&gets, || during(&renewals, || drive(&writes, &record)));
    let (reports, memory) = with_memory(&cluster, loads);
    let (read, (renewed, report)) = reports?;
    let elections = term(&cluster)? - term_before;
    let (first, last) = tenths(&samples.take(), options.keys);
    cluster.patience = PATIENCE;
    let restart = cluster.restart()?;
    let updates = load::Options { rate: Some(200.0), ..puts(&cluster, options) };
    let (updated, snapshot) = during(&updates, || save_snapshot(&cluster.endpoints[0], folder))?;
    let metrics = vec![
        ("puts /s", report.rate),
        ("first tenth /s", first),
        ("last tenth /s", last),
        ("get p99, ms", read.latency.p99_us as f64 / 1e3),
        ("renewal p99, ms", renewed.latency.p99_us as f64 / 1e3),
        ("elections", elections as f64),
        ("memory, MB", peak(&memory)),
        ("restart, s", restart.as_secs_f64()),
        ("snapshot, s", snapshot.as_secs_f64()),
        ("snapshot put p99, ms", updated.latency.p99_us as f64 / 1e3),
    ];
    Ok(with_errors(metrics, &[report, read, renewed, updated]))
}

/// Measures large range reads, and their effect on concurrent puts.
fn list(cluster: Cluster, options: &Objects) -> Result<Metrics, BenchError> {
    let keys = LISTED_KEYS.min(options.keys);
    cluster.fill(keys, options.val_size)?;
    let stop = Stop::Duration(options.duration / 15);
    let of = |clients: usize| load::Options {
        clients,
        connections: clients,
        stop,
        ..puts(&cluster, options)
    };
    let operation = Operation::RangeLinearizable { keys };
    let lists = load::Options { operation, key_space: 1, ..of(2) };
    let key_order = KeyOrder::SequentialFrom(keys);
    let writes = load::Options { rate: Some(200.0), key_order, clients: 64, ..of(1) };
    // On one thread, receiving a list would delay the puts' responses.
    let (listed, written) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| drive(&writes, &|_| {}));
        (drive(&lists, &|_| {}), writer.join().expect("a load does not panic"))
    });
    let (listed, written) = (listed?, written?);
    let metrics = vec![
        ("lists /s", listed.rate),
        ("CPU per list, ms", cpu_us(&listed) / 1e3),
        ("put p99, ms", written.latency.p99_us as f64 / 1e3),
    ];
    Ok(with_errors(metrics, &[listed, written]))
}

/// Measures how long a new member takes to catch up while clients write.
fn join(mut cluster: Cluster, options: &Objects) -> Result<Metrics, BenchError> {
    let key_space = JOINED_KEYS.min(options.keys);
    cluster.fill(key_space, options.val_size)?;
    let writes = load::Options { rate: Some(500.0), key_space, ..puts(&cluster, options) };
    let pause = || {
        std::thread::sleep(RETRY_PAUSE);
        Ok(())
    };
    cluster.patience = PATIENCE;
    let (report, took) = during(&writes, || cluster.join(pause))?;
    let metrics = vec![
        ("first read, s", took.as_secs_f64()),
        ("put p99, ms", report.latency.p99_us as f64 / 1e3),
    ];
    Ok(with_errors(metrics, &[report]))
}

/// A setup with TLS for clients. It makes its own certificate, because etcd's `--auto-tls` uses the
/// curve P-521, which the default build cannot verify.
fn secured(members: usize, folder: &Path) -> Result<Setup, BenchError> {
    let pair = jangada_tls::self_signed(&folder.join("tls"), &["127.0.0.1".to_owned()], 1)
        .map_err(|error| BenchError::Failed(error.to_string()))?;
    let flags = vec![
        format!("--cert-file={}", pair.certificate.display()),
        format!("--key-file={}", pair.key.display()),
    ];
    let dialer = Dialer::open(DialerSettings {
        own: None,
        trust: Trust::Any,
        passwords: jangada_tls::Passwords::default(),
        server_name: None,
        protocol: Protocol::default(),
        alpn_protocols: vec![b"h2".to_vec()],
    });
    let dialer = dialer.map_err(|error| BenchError::Failed(error.to_string()))?;
    Ok(Setup { members, flags, access: Access { dialer: Some(dialer.into()), token: None } })
}

fn puts(cluster: &Cluster, options: &Objects) -> load::Options {
    load::Options {
        clients: 256,
        connections: load::CONNECTIONS,
        stop: Stop::Duration(options.duration),
        busy: Busy::Retried,
        stall: STALL_TIMEOUT,
        ..cluster.puts(OVERWRITTEN_KEYS.min(options.keys), options.val_size)
    }
}

/// [`puts`] with compactions, of which even a short run has some.
fn compacting(cluster: &Cluster, options: &Objects) -> load::Options {
    let compact_interval = Some(load::COMPACT_INTERVAL.min(options.duration / 3));
    load::Options { compact_interval, ..puts(cluster, options) }
}

fn drive(options: &load::Options, progress: &dyn Fn(Progress)) -> Result<Report, BenchError> {
    checked(load::run(options, progress)?)
}

fn during<T>(
    options: &load::Options,
    work: impl FnOnce() -> Result<T, BenchError>,
) -> Result<(Report, T), BenchError> {
    let (report, result) = load::run_during(options, work)?;
    Ok((checked(report)?, result?))
}

fn checked(report: Report) -> Result<Report, BenchError> {
    if report.error_count() > 0 {
        tell!("requests failed: {}", report.errors_text());
    }
    if report.servers.is_none() {
        return Err(BenchError::Failed("a member exited under the load".to_owned()));
    }
    Ok(report)
}

fn term(cluster: &Cluster) -> Result<u64, BenchError> {
    Ok(block_on(status::member_status(&cluster.endpoints[0], &cluster.setup.access))?.term)
}

fn save_snapshot(endpoint: &str, folder: &Path) -> Result<Duration, BenchError> {
    let failed = |problem: String| BenchError::Failed(format!("'snapshot save' failed: {problem}"));
    let mut command = Command::new(own_program()?);
    command.args(["snapshot", "save"]).arg(folder.join("snapshot.db"));
    command.arg(format!("--endpoints={endpoint}"));
    command.arg(format!("--timeout={}s", PATIENCE.as_secs()));
    let begin = Instant::now();
    let saved = command.output().map_err(|error| failed(error.to_string()))?;
    if !saved.status.success() {
        return Err(failed(String::from_utf8_lossy(&saved.stderr).into_owned()));
    }
    Ok(begin.elapsed())
}

/// The rates of the first and the last tenth, each widened to the nearest samples.
fn tenths(samples: &[Progress], keys: u64) -> (f64, f64) {
    let end = samples.len() - 1;
    let after = |done: u64| samples.partition_point(|sample| sample.done <= done).min(end);
    let rate = |from: Progress, to: Progress| {
        (to.done - from.done) as f64 / (to.elapsed - from.elapsed).as_secs_f64()
    };
    let first = rate(samples[0], samples[after(keys / 10)]);
    (first, rate(samples[after(keys - keys / 10) - 1], samples[end]))
}

/// Runs `work`, and returns its result with samples of the members' combined `RssAnon`, in MB.
fn with_memory<T>(cluster: &Cluster, work: impl FnOnce() -> T) -> (T, Vec<f64>) {
    let pids = cluster.pids();
    let sample = || process::usage_of_all(&pids).unwrap_or_default().anonymous_bytes as f64 / 1e6;
    let mut samples = vec![sample()];
    let result = periodically(SAMPLE_INTERVAL, || samples.push(sample()), work);
    (result, samples)
}

fn peak(values: &[f64]) -> f64 {
    values.iter().copied().fold(0.0, f64::max)
}

/// Calls `tick` on another thread until `work` returns.
fn periodically<T>(
    interval: Duration,
    mut tick: impl FnMut() + Send,
    work: impl FnOnce() -> T,
) -> T {
    std::thread::scope(|scope| {
        let (_running, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                tick();
            }
        });
        work()
    })
}

fn cpu_us(report: &Report) -> f64 {
    report.servers.map_or(0.0, |servers| servers.cpu_us_per_request)
}

fn with_errors(mut metrics: Metrics, reports: &[Report]) -> Metrics {
    metrics.push(("refused", reports.iter().map(|report| report.busy).sum::<u64>() as f64));
    metrics.push(("failed", reports.iter().map(Report::error_count).sum::<u64>() as f64));
    metrics
}
