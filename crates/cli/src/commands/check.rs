//! `check perf`, with etcdctl's criteria.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::rc::Rc;
use std::time::{Duration, Instant};

use jangada_api::proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use serde_json::json;

use crate::arguments::{self, CheckCommand, CheckPerf, ClusterCheck, Format, PerfLoad};
use crate::client::{Channel, Client};
use crate::failure::Failure;
use crate::output;

/// As in etcdctl.
const KEY_BYTES: usize = 256;
const VALUE_BYTES: usize = 1024;

/// Bounds the list of errors, whose texts may each be different.
const ERROR_KINDS_MAX: usize = 100;

const CLIENTS_PER_CONNECTION: usize = 50;

/// etcdctl's criteria. Times are in seconds.
pub(crate) const RATE_PART_MIN: f64 = 0.9;
pub(crate) const SLOWEST_MAX: f64 = 0.5;
pub(crate) const DEVIATION_MAX: f64 = 0.1;

pub(crate) fn run(options: &arguments::Client, check: &ClusterCheck) -> Result<(), Failure> {
    match &check.command {
        CheckCommand::Perf(perf) => self::perf(options, perf),
    }
}

/// Writes per second, and the number of clients.
fn figures(load: PerfLoad) -> (u32, usize) {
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
        let (rate, clients) = figures(perf.load);
        let extent = Extent::Paced { rate, duration: perf.duration };
        let prefix = perf.prefix.clone();
        (Load { prefix, clients, key_bytes: KEY_BYTES, value_bytes: VALUE_BYTES, extent }, rate)
    }

    pub(crate) fn connections(&self) -> usize {
        self.clients.div_ceil(CLIENTS_PER_CONNECTION)
    }

    /// Writes the load. The clients share `channels`, and stop if this future is dropped.
    pub(crate) async fn write(self, channels: &[Channel]) -> Taken {
        let (begin, next, taken) = (Instant::now(), Cell::new(0), RefCell::default());
        let run = Rc::new(Run { load: self, begin, next, taken });
        let clients = tokio::task::LocalSet::new();
        for channel in channels.iter().cycle().take(run.load.clients) {
            clients.spawn_local(write(KvClient::new(channel.clone()), Rc::clone(&run)));
        }
        clients.await;
        run.taken.take()
    }
}

/// Request durations, in seconds.
#[derive(Default)]
pub(crate) struct Taken {
    pub(crate) done: u64,
    pub(crate) failed: u64,
    /// The number of failed requests for each error text.
    pub(crate) errors: BTreeMap<String, u64>,
    sum: f64,
    squares: f64,
    pub(crate) slowest: f64,
}

impl Taken {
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
    taken: RefCell<Taken>,
}

fn perf(options: &arguments::Client, perf: &CheckPerf) -> Result<(), Failure> {
    let (load, rate) = Load::of_perf(perf);
    let client = Client::new(options);
    let taken = Client::block_on(async {
        let (endpoint, first) = client.connect_any().await?;
        check_empty(&endpoint, first.clone(), &perf.prefix).await?;
        let mut channels = vec![first];
        while channels.len() < load.connections() {
            channels.push(client.connect_any().await?.1);
        }
        let taken = load.write(&channels).await;
        remove(&endpoint, channels.swap_remove(0), &perf.prefix).await?;
        Ok::<_, Failure>(taken)
    })?;
    evaluate(options, perf, rate, &taken)
}

/// The prefix is deleted at the end, so it must start empty.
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

/// UTF-8 has no byte 0xff.
fn end_of(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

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
            Ok(_) => run.taken.borrow_mut().add(begin.elapsed().as_secs_f64()),
            Err(status) => run.taken.borrow_mut().add_error(status.message()),
        }
    }
}

fn evaluate(
    options: &arguments::Client,
    perf: &CheckPerf,
    rate: u32,
    taken: &Taken,
) -> Result<(), Failure> {
    let reached = taken.done as f64 / perf.duration.as_secs_f64();
    let verdicts = [
        (
            reached >= RATE_PART_MIN * f64::from(rate),
            format!("Throughput is {reached:.0} of {rate} writes/s"),
        ),
        (taken.failed == 0, format!("{} requests failed", taken.failed)),
        (taken.slowest <= SLOWEST_MAX, format!("Slowest request took {:.6}s", taken.slowest)),
        (taken.deviation() <= DEVIATION_MAX, format!("Stddev is {:.6}s", taken.deviation())),
    ];
    let passes = verdicts.iter().all(|(passes, _)| *passes);
    if options.output == Some(Format::Json) {
        output::print_json(&json!({
            "pass": passes,
            "writes_per_second": reached,
            "writes_per_second_wanted": rate,
            "failed": taken.failed,
            "slowest_seconds": taken.slowest,
            "stddev_seconds": taken.deviation(),
        }))?;
    } else {
        let mut out = io::stdout().lock();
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
    fn figures_of_what_was_taken() {
        let mut taken = Taken::default();
        [1.0, 3.0].into_iter().for_each(|seconds| taken.add(seconds));
        assert_eq!((taken.done, taken.slowest, taken.deviation()), (2, 3.0, 1.0));
        assert_eq!(Taken::default().deviation(), 0.0);
        assert_eq!(end_of("/check/"), b"/check0");
    }
}
