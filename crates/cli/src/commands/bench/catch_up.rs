//! `bench snapshot`: the cost of a snapshot for a new member while clients write.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::Child;
use std::time::{Duration, Instant};

use jangada_api::errors::ApiError;
use jangada_api::proto::etcdserverpb::MemberAddRequest;
use jangada_api::proto::etcdserverpb::cluster_client::ClusterClient;
use jangada_bench::load::{self, Busy, KeyOrder, Operation, Report, Stop};
use serde::Serialize;
use serde_json::json;

use super::compare::{self, Contestant, Workspace, own_program, spawn};
use super::time_text;
use crate::arguments::{self, Format, Snapshot};
use crate::client::Client;
use crate::dev::health;
use crate::failure::Failure;
use crate::output;

/// The number of members, including the new one.
const MEMBERS: u16 = 4;
/// A load is given up if no request is answered for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of concurrent clients that fill the store before the measurement.
const FILL_CLIENTS: usize = 256;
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

/// The new member's process, which is killed on drop.
pub(super) struct Newcomer {
    process: Child,
    log: PathBuf,
}

impl Newcomer {
    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Newcomer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(crate) fn run(client: &arguments::Client, options: &Snapshot) -> Result<(), Failure> {
    let folder = Workspace::make(&options.dir)?;
    let own = own_program()?;
    let cluster = Contestant::start(&folder.path, "member", &own, options.base_port)?;
    let busy_while_filling = fill(&cluster, options.keys, options.val_size)?;
    let mut before = Stretch::default();
    before.add(&measure(&cluster, options, options.duration)?);
    let mut during = Stretch::default();
    let (newcomer, took) = join(&cluster, options.patience, || {
        during.add(&measure(&cluster, options, STRETCH)?);
        Ok(())
    })?;
    // The member logs snapshots once a second.
    std::thread::sleep(2 * STRETCH);
    let by_snapshot = newcomer.log().contains(APPLIED);
    let ratio = during.rate / before.rate.max(f64::EPSILON);
    if client.output == Some(Format::Json) {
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

/// Adds a fourth member, and repeats `meanwhile` until it has caught up. Returns the time since its
/// start.
pub(super) fn join(
    cluster: &Contestant,
    patience: Duration,
    mut meanwhile: impl FnMut() -> Result<(), Failure>,
) -> Result<(Newcomer, Duration), Failure> {
    let plan = compare::plan(MEMBERS, cluster.plan.members[0].port)?;
    let new = plan.members.last().expect("the plan has four members");
    let peer_urls = vec![format!("http://{}", new.peer())];
    Client::block_on(add(cluster.endpoints[0].clone(), peer_urls, patience))?;
    let home = cluster.folder.join(format!("member-{}", new.name));
    let process = spawn(&cluster.program, &plan, new, &home, "existing", &cluster.setup)
        .map_err(|error| Failure::Failed(format!("the new member cannot be started: {error}")))?;
    let newcomer = Newcomer { process, log: home.with_extension("log") };
    let begin = Instant::now();
    loop {
        meanwhile()?;
        // A linearizable read succeeds only once the member has caught up.
        if Client::block_on(health::check(&new.endpoint())).is_ok() {
            return Ok((newcomer, begin.elapsed()));
        }
        if begin.elapsed() >= patience {
            return Err(Failure::Failed(format!(
                "the new member has not caught up within {patience:?}; its log ends with: {}",
                newcomer.log().lines().last().unwrap_or_default()
            )));
        }
    }
}

/// The cluster rejects a new member until its members have been connected for some time.
async fn add(endpoint: String, peer_urls: Vec<String>, patience: Duration) -> Result<(), Failure> {
    let client = Client::new(&arguments::Client::of(vec![endpoint], patience));
    let begin = Instant::now();
    loop {
        let request = MemberAddRequest { peer_ur_ls: peer_urls.clone(), is_learner: false };
        let added = client.write(async |channel| {
            Ok(ClusterClient::new(channel).member_add(request.clone()).await?.into_inner())
        });
        match added.await {
            Ok(_) => return Ok(()),
            Err(Failure::Failed(sentence))
                if sentence == ApiError::Unhealthy.text() && begin.elapsed() < patience =>
            {
                tokio::time::sleep(STRETCH).await;
            }
            Err(failure) => return Err(failure),
        }
    }
}

/// Writes each key once. Returns how many writes were rejected as busy and retried.
pub(super) fn fill(cluster: &Contestant, keys: u64, value_bytes: usize) -> Result<u64, Failure> {
    tell!("writing {keys} keys of {value_bytes} bytes");
    let report = load::run(
        &load::Options {
            clients: FILL_CLIENTS,
            stop: Stop::Total(keys),
            key_order: KeyOrder::Sequential,
            busy: Busy::Retried,
            ..puts(cluster, keys, value_bytes)
        },
        &|_| {},
    )?;
    if report.busy > 0 {
        tell!("{} times a write was refused as busy, and asked again", report.busy);
    }
    match report.error_count() {
        0 => Ok(report.busy),
        count => Err(Failure::Failed(format!(
            "{count} writes failed while the store was filled: {}",
            report.errors_text()
        ))),
    }
}

fn measure(
    cluster: &Contestant,
    options: &Snapshot,
    duration: Duration,
) -> Result<Report, Failure> {
    let clients = options.clients;
    let puts = load::Options {
        clients,
        connections: clients.min(16),
        stop: Stop::Duration(duration),
        ..puts(cluster, options.keys, options.val_size)
    };
    Ok(load::run(&puts, &|_| {})?)
}

/// Options for puts to random keys, which callers adapt to their load.
pub(super) fn puts(cluster: &Contestant, keys: u64, value_bytes: usize) -> load::Options {
    load::Options {
        endpoints: cluster.endpoints.clone(),
        access: cluster.setup.access.clone(),
        operation: Operation::Put,
        clients: 1,
        connections: 16,
        stop: Stop::Duration(STRETCH),
        rate: None,
        key_space: keys,
        key_order: KeyOrder::Random,
        value_bytes,
        busy: Busy::Fails,
        stall: STALL_TIMEOUT,
        pids: cluster.pids(),
        disk: None,
        seed: 1,
    }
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
