//! `check perf`: whether a cluster can take a load, with etcdctl's criteria.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::Write;
use std::rc::Rc;
use std::time::{Duration, Instant};

use jangada_etcd::proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use serde_json::json;

use crate::arguments::{self, CheckCommand, CheckPerf, ClusterCheck, Format, PerfLoad};
use crate::client::{Channel, Client};
use crate::failure::Failure;
use crate::output;

/// The size of keys and values, as in etcdctl.
const KEY_BYTES: usize = 256;
const VALUE_BYTES: usize = 1024;

/// Bounds the list of errors, whose texts may each be different.
const ERROR_KINDS_MAX: usize = 100;

/// How many concurrent clients share one connection.
const CLIENTS_PER_CONNECTION: usize = 50;

/// The fraction of the requested rate that a cluster must reach to pass, as in etcdctl.
pub(crate) const RATE_PART_MIN: f64 = 0.9;
/// The longest duration of a request that passes, in seconds, as in etcdctl.
pub(crate) const SLOWEST_MAX: f64 = 0.5;
/// The highest standard deviation of the durations that passes, in seconds, as in etcdctl.
pub(crate) const DEVIATION_MAX: f64 = 0.1;

pub(crate) fn run(options: &arguments::Client, check: &ClusterCheck) -> Result<(), Failure> {
    match &check.command {
        CheckCommand::Perf(perf) => self::perf(options, perf),
    }
}

/// The rate of writes per second, and the number of clients, for each load.
fn rate_and_clients(load: PerfLoad) -> (u32, usize) {
    match load {
        PerfLoad::S => (150, 50),
        PerfLoad::M => (1000, 200),
        PerfLoad::L => (8000, 500),
        PerfLoad::Xl => (15_000, 1000),
    }
}

/// A load of writes, each to a new key.
pub(crate) struct Load {
    pub(crate) prefix: String,
    pub(crate) clients: usize,
    pub(crate) key_bytes: usize,
    pub(crate) value_bytes: usize,
    pub(crate) extent: Extent,
}

/// How many writes a load has, and how fast they are sent.
#[derive(Clone, Copy)]
pub(crate) enum Extent {
    /// `rate` writes per second, until `duration` has passed.
    Paced { rate: u32, duration: Duration },
    /// This number of writes, as fast as the cluster takes them.
    Count(u64),
}

impl Load {
    /// The load of `check perf`, and its writes per second.
    pub(crate) fn of_perf(perf: &CheckPerf) -> (Load, u32) {
        let (rate, clients) = rate_and_clients(perf.load);
        let extent = Extent::Paced { rate, duration: perf.duration };
        let prefix = perf.prefix.clone();
        (Load { prefix, clients, key_bytes: KEY_BYTES, value_bytes: VALUE_BYTES, extent }, rate)
    }

    pub(crate) fn connections(&self) -> usize {
        self.clients.div_ceil(CLIENTS_PER_CONNECTION)
    }

    /// Writes the load. The clients share `channels`, and stop if this future is dropped.
    pub(crate) async fn write(self, channels: &[Channel]) -> Statistics {
        let (begin, next, statistics) = (Instant::now(), Cell::new(0), RefCell::default());
        let run = Rc::new(Run { load: self, begin, next, statistics });
        let clients = tokio::task::LocalSet::new();
        for channel in channels.iter().cycle().take(run.load.clients) {
            clients.spawn_local(write(KvClient::new(channel.clone()), Rc::clone(&run)));
        }
        clients.await;
        run.statistics.take()
    }
}

/// Statistics of a load's requests. Durations are in seconds.
#[derive(Default)]
pub(crate) struct Statistics {
    pub(crate) done: u64,
    pub(crate) failed: u64,
    /// The number of failed requests for each error text.
    pub(crate) errors: BTreeMap<String, u64>,
    sum: f64,
    squares: f64,
    pub(crate) slowest: f64,
}

impl Statistics {
    fn add(&mut self, seconds: f64) {
        self.done += 1;
        self.sum += seconds;
        self.squares += seconds * seconds;
        self.slowest = self.slowest.max(seconds);
    }

    fn add_error(&mut self, text: &str) {
        self.failed += 1;
        if self.errors.len() < ERROR_KINDS_MAX || self.errors.contains_key(text) {
            *self.errors.entry(text.to_owned()).or_default() += 1;
        }
    }

    pub(crate) fn deviation(&self) -> f64 {
        let count = self.done.max(1) as f64;
        let mean = self.sum / count;
        (self.squares / count - mean * mean).max(0.0).sqrt()
    }
}

/// What the clients of one load share.
struct Run {
    load: Load,
    begin: Instant,
    /// The number of the next write.
    next: Cell<u64>,
    statistics: RefCell<Statistics>,
}

fn perf(options: &arguments::Client, perf: &CheckPerf) -> Result<(), Failure> {
    let (load, rate) = Load::of_perf(perf);
    let client = Client::new(options);
    let statistics = Client::block_on(async {
        let (endpoint, first) = client.connect_any().await?;
        check_empty(&endpoint, first.clone(), &perf.prefix).await?;
        let mut channels = vec![first];
        while channels.len() < load.connections() {
            channels.push(client.connect_any().await?.1);
        }
        let statistics = load.write(&channels).await;
        remove(&endpoint, channels.swap_remove(0), &perf.prefix).await?;
        Ok::<_, Failure>(statistics)
    })?;
    evaluate(options, perf, rate, &statistics)
}

/// The command deletes its prefix at the end, so there must be no other keys.
async fn check_empty(endpoint: &str, channel: Channel, prefix: &str) -> Result<(), Failure> {
    let request = pb::RangeRequest {
        key: prefix.to_owned().into(),
        range_end: end_of(prefix).into(),
        count_only: true,
        ..pb::RangeRequest::default()
    };
    let found = KvClient::new(channel).range(request).await;
    let found = found.map_err(|status| failed(endpoint, &status))?.into_inner();
    if found.count == 0 {
        return Ok(());
    }
    Err(Failure::Failed(format!(
        "there are {} keys under {prefix}; remove them, or name another --prefix",
        found.count
    )))
}

async fn remove(endpoint: &str, channel: Channel, prefix: &str) -> Result<(), Failure> {
    let request = pb::DeleteRangeRequest {
        key: prefix.to_owned().into(),
        range_end: end_of(prefix).into(),
        prev_kv: false,
    };
    let removed = KvClient::new(channel).delete_range(request).await;
    removed.map(drop).map_err(|status| failed(endpoint, &status))
}

fn failed(endpoint: &str, status: &tonic::Status) -> Failure {
    Failure::Failed(format!("{endpoint}: {}", status.message()))
}

/// The range end for a prefix. The last byte cannot overflow, because UTF-8 has no byte 0xff.
fn end_of(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

/// Runs one client, which sends the load's next write whenever it is idle.
async fn write(mut kv: KvClient<Channel>, run: Rc<Run>) {
    let load = &run.load;
    loop {
        let number = run.next.replace(run.next.get() + 1);
        match load.extent {
            Extent::Count(count) if number >= count => return,
            Extent::Count(_) => {}
            Extent::Paced { rate, duration } => {
                let due = run.begin + Duration::from_secs_f64(number as f64 / f64::from(rate));
                if due.max(Instant::now()) >= run.begin + duration {
                    return;
                }
                tokio::time::sleep_until(due.into()).await;
            }
        }
        let mut key = format!("{}{number:016x}", load.prefix).into_bytes();
        key.resize(load.key_bytes.max(key.len()), b'.');
        let value = vec![b'.'; load.value_bytes].into();
        let request = pb::PutRequest { key: key.into(), value, ..pb::PutRequest::default() };
        let begin = Instant::now();
        match kv.put(request).await {
            Ok(_) => run.statistics.borrow_mut().add(begin.elapsed().as_secs_f64()),
            Err(status) => run.statistics.borrow_mut().add_error(status.message()),
        }
    }
}

fn evaluate(
    options: &arguments::Client,
    perf: &CheckPerf,
    rate: u32,
    statistics: &Statistics,
) -> Result<(), Failure> {
    let reached = statistics.done as f64 / perf.duration.as_secs_f64();
    let verdicts = [
        (
            reached >= RATE_PART_MIN * f64::from(rate),
            format!("Throughput is {reached:.0} of {rate} writes/s"),
        ),
        (statistics.failed == 0, format!("{} requests failed", statistics.failed)),
        (
            statistics.slowest <= SLOWEST_MAX,
            format!("Slowest request took {:.6}s", statistics.slowest),
        ),
        (
            statistics.deviation() <= DEVIATION_MAX,
            format!("Stddev is {:.6}s", statistics.deviation()),
        ),
    ];
    let passes = verdicts.iter().all(|(passes, _)| *passes);
    if options.output == Some(Format::Json) {
        output::print_json(&json!({
            "pass": passes,
            "writes_per_second": reached,
            "writes_per_second_wanted": rate,
            "failed": statistics.failed,
            "slowest_seconds": statistics.slowest,
            "stddev_seconds": statistics.deviation(),
        }))?;
    } else {
        let mut out = output::stdout();
        for (passes, text) in &verdicts {
            writeln!(out, "{}: {text}", if *passes { "PASS" } else { "FAIL" })?;
        }
        writeln!(out, "{}", if passes { "PASS" } else { "FAIL" })?;
    }
    if passes { Ok(()) } else { Err(Failure::AlreadyReported) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistics_count_requests_and_their_durations() {
        let mut statistics = Statistics::default();
        [1.0, 3.0].into_iter().for_each(|seconds| statistics.add(seconds));
        assert_eq!((statistics.done, statistics.slowest, statistics.deviation()), (2, 3.0, 1.0));
        assert_eq!(Statistics::default().deviation(), 0.0);
        assert_eq!(end_of("/check/"), b"/check0");
    }
}
