//! Measures what many idle connections cost the servers, and how they affect a client that writes.
//!
//! Every connection has made one request, and can also have a watch stream.

use std::time::{Duration, Instant};

use bytes::Bytes;
use jangada_etcd_proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::channel::Channel;
use crate::connection::Access;
use crate::error::BenchError;
use crate::latency::Latency;
use crate::operation::RANGE;
use crate::process;
use crate::runtime;
use crate::watch::WatchStream;
use crate::writers::{Writers, Written};

/// The most connections that are being opened at one time.
const OPENING_MAX: usize = 64;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port` of each member; connections take them in turn.
    pub endpoints: Vec<String>,
    /// How to reach the members.
    pub access: Access,
    /// The number of connections.
    pub count: usize,
    /// Whether each has a stream with a watcher, of a key that is never written.
    pub watchers: bool,
    /// Clients that write, before and while the connections are open.
    pub writers: usize,
    /// How long they write, each time.
    pub duration: Duration,
    /// Bytes of a value.
    pub value_bytes: usize,
    /// The servers' processes, to report the resources that they use.
    pub pids: Vec<u32>,
}

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Connections that were opened and have received a response.
    pub connections: usize,
    /// Whether each has a stream with a watcher.
    pub watchers: bool,
    /// Connections that could not be opened.
    pub refused: usize,
    /// Connections that were closed by the end.
    pub lost: usize,
    /// How long it took to open them.
    pub opening_seconds: f64,
    /// By how much each connection increased the servers' memory, if their processes are known.
    pub bytes_per_connection: Option<f64>,
    /// The servers' memory at the end, in bytes.
    pub resident_bytes: Option<u64>,
    /// The servers' CPU time while they served only these connections, in milliseconds per second.
    pub idle_cpu_ms_per_second: Option<f64>,
    /// The latency of writes before.
    pub latency_before: Latency,
    /// The latency of writes while the connections were open.
    pub latency: Latency,
    /// Writes that failed.
    pub failed_writes: u64,
}

/// Opens the connections and measures, on its own runtime with one thread.
///
/// # Errors
///
/// An option is invalid, or no endpoint responds.
pub fn run(options: &Options) -> Result<Report, BenchError> {
    if options.count == 0 || options.writers == 0 || options.endpoints.is_empty() {
        let problem = "there must be a connection, a writer and an endpoint at least";
        return Err(BenchError::Option { problem: problem.to_owned() });
    }
    jangada_listen::raise_open_files_limit();
    runtime::block_on(drive(options))
}

type Held = (Channel, Option<WatchStream>);

/// Measures writes, opens the connections, measures the idle servers, and measures writes again.
async fn drive(options: &Options) -> Result<Report, BenchError> {
    let before = written(options).await?;
    let empty = process::usage_of_all(&options.pids);
    let begin = Instant::now();
    let (held, refused) = open(options).await;
    let opening_seconds = begin.elapsed().as_secs_f64();
    if held.is_empty() {
        let problem = "none of the connections could be opened".to_owned();
        return Err(BenchError::Unreachable { endpoint: options.endpoints.join(","), problem });
    }
    let idle = process::usage_of_all(&options.pids);
    tokio::time::sleep(options.duration).await;
    let rested = process::usage_of_all(&options.pids);
    let with = written(options).await?;
    let lost = held.iter().filter(|(channel, _)| channel.is_closed()).count();
    let grown = empty.zip(rested).map(|(empty, full)| {
        full.resident_bytes.saturating_sub(empty.resident_bytes) as f64 / held.len() as f64
    });
    let cpu = idle.zip(rested).map(|(idle, rested)| {
        let took = rested.cpu.saturating_sub(idle.cpu).as_secs_f64();
        took * 1e3 / options.duration.as_secs_f64().max(1e-3)
    });
    Ok(Report {
        connections: held.len(),
        watchers: options.watchers,
        refused,
        lost,
        opening_seconds,
        bytes_per_connection: grown,
        resident_bytes: rested.map(|rested| rested.resident_bytes),
        idle_cpu_ms_per_second: cpu,
        latency_before: before.latency,
        latency: with.latency,
        failed_writes: before.failed + with.failed,
    })
}

async fn written(options: &Options) -> Result<Written, BenchError> {
    let Options { endpoints, access, writers, value_bytes, .. } = options;
    let writers = Writers::start(endpoints, access, *writers, *value_bytes).await?;
    tokio::time::sleep(options.duration).await;
    Ok(writers.stop().await)
}

/// Opens all connections. Returns the open ones and the number of failures.
async fn open(options: &Options) -> (Vec<Held>, usize) {
    let (mut held, mut refused) = (Vec::with_capacity(options.count), 0);
    let mut opening = JoinSet::new();
    for number in 0..options.count {
        if opening.len() >= OPENING_MAX {
            keep(opening.join_next().await, &mut held, &mut refused);
        }
        let endpoint = options.endpoints[number % options.endpoints.len()].clone();
        opening.spawn_local(hold(endpoint, options.access.clone(), options.watchers));
    }
    while !opening.is_empty() {
        keep(opening.join_next().await, &mut held, &mut refused);
    }
    (held, refused)
}

type Opened = Option<Result<Result<Held, String>, tokio::task::JoinError>>;

fn keep(opened: Opened, held: &mut Vec<Held>, refused: &mut usize) {
    match opened.expect("one is being opened").expect("to open one does not panic") {
        Ok(connection) => held.push(connection),
        Err(_) => *refused += 1,
    }
}

async fn hold(endpoint: String, access: Access, watchers: bool) -> Result<Held, String> {
    let problem = |status: tonic::Status| status.message().to_owned();
    let channel = Channel::open(&endpoint, &access).await?;
    let key = Bytes::from_static(b"never written 1");
    let range = RangeRequest { key: key.clone(), serializable: true, ..RangeRequest::default() };
    channel.call_unread(RANGE, range).await.map_err(problem)?;
    if !watchers {
        return Ok((channel, None));
    }
    let range_end = Bytes::from_static(b"never written 2");
    let create = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
    let stream = WatchStream::open(&channel, [create]).await.map_err(problem)?;
    Ok((channel, Some(stream)))
}
