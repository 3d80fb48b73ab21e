//! Measures how long many leases, with a key each, take to expire together, and how this affects
//! clients that write.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jangada_etcd_proto::etcdserverpb::lease_client::LeaseClient;
use jangada_etcd_proto::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::connection::{self, Access, Connection};
use crate::error::BenchError;
use crate::latency::Latency;
use crate::process;
use crate::runtime;
use crate::writers::Writers;

const PREFIX: &str = "leased/";
const PREFIX_END: &str = "leased0";
/// The number of concurrent clients that grant the leases.
const GRANTERS: usize = 128;
/// The number of connections that those clients share.
const CONNECTIONS: usize = 16;
/// The interval at which the remaining keys are counted.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port` of each member.
    pub endpoints: Vec<String>,
    /// How to reach the members.
    pub access: Access,
    /// The number of leases.
    pub leases: u64,
    /// How long after the start of the run all leases expire.
    pub end_after: Duration,
    /// Clients that write.
    pub writers: usize,
    /// How long they write before the first lease is granted.
    pub before: Duration,
    /// Bytes of a value.
    pub value_bytes: usize,
    /// How long it may take until all leases are gone.
    pub patience: Duration,
    /// The servers' processes, to report the resources that they use.
    pub pids: Vec<u32>,
}

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The number of leases that expired.
    pub leases: u64,
    /// Leases granted per second, each with a key.
    pub granted_per_second: f64,
    /// From the time when the leases expired until the last key was gone.
    pub ending_seconds: f64,
    /// Leases that still existed when the time was up.
    pub left: u64,
    /// The latency of writes before.
    pub latency_before: Latency,
    /// The latency of writes while leases expired.
    pub latency: Latency,
    /// Writes that failed.
    pub failed_writes: u64,
    /// The servers' memory at the end, in bytes, if their processes are known.
    pub resident_bytes: Option<u64>,
}

/// Grants the leases and measures their expiry, on its own runtime with one thread.
///
/// # Errors
///
/// An option is invalid, no endpoint responds, or the leases could not be granted in time.
pub fn run(options: &Options) -> Result<Report, BenchError> {
    if options.leases == 0 || options.writers == 0 || options.endpoints.is_empty() {
        let problem = "there must be a lease, a writer and an endpoint at least";
        return Err(BenchError::Option { problem: problem.to_owned() });
    }
    runtime::block_on(drive(options))
}

async fn drive(options: &Options) -> Result<Report, BenchError> {
    let Options { endpoints, access, writers, value_bytes, .. } = options;
    let running = Writers::start(endpoints, access, *writers, *value_bytes).await?;
    tokio::time::sleep(options.before).await;
    let before = running.stop().await;

    let begin = Instant::now();
    let end = begin + options.end_after;
    grant(options, end).await?;
    let granted_per_second = options.leases as f64 / begin.elapsed().as_secs_f64();
    // Times to live have a resolution of one second.
    tokio::time::sleep_until((end - Duration::from_secs(1)).into()).await;

    let running = Writers::start(endpoints, access, *writers, *value_bytes).await?;
    let (connection, mut client) = connect(&endpoints[0], access).await?;
    let deadline = end + options.patience;
    let left = loop {
        let left = Bytes::from_static(PREFIX.as_bytes());
        let range_end = Bytes::from_static(PREFIX_END.as_bytes());
        let range =
            RangeRequest { key: left, range_end, count_only: true, ..RangeRequest::default() };
        let answer = client.range(range).await;
        let left = answer.map_err(|status| unreachable(&endpoints[0], status.message()))?;
        let left = u64::try_from(left.into_inner().count).unwrap_or(0);
        if left == 0 || Instant::now() >= deadline {
            break left;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let ending_seconds = Instant::now().saturating_duration_since(end).as_secs_f64();
    drop(connection);
    let meanwhile = running.stop().await;
    Ok(Report {
        leases: options.leases - left,
        granted_per_second,
        ending_seconds,
        left,
        latency_before: before.latency,
        latency: meanwhile.latency,
        failed_writes: before.failed + meanwhile.failed,
        resident_bytes: process::usage_of_all(&options.pids).map(|usage| usage.resident_bytes),
    })
}

/// Grants all leases, each for the remaining time until they expire.
async fn grant(options: &Options, end: Instant) -> Result<(), BenchError> {
    let mut links = Vec::new();
    for number in 0..CONNECTIONS {
        let endpoint = &options.endpoints[number % options.endpoints.len()];
        let (connection, client) = connect(endpoint, &options.access).await?;
        links.push((leases_of(connection, endpoint)?, client, endpoint.clone()));
    }
    let next = Rc::new(Cell::new(0));
    let mut granters = JoinSet::new();
    for number in 0..GRANTERS {
        let (mut leases, mut kv, endpoint) = links[number % links.len()].clone();
        let (next, count) = (Rc::clone(&next), options.leases);
        granters.spawn_local(async move {
            loop {
                let number = next.get();
                if number == count {
                    return Ok(());
                }
                next.set(number + 1);
                let rest = end.saturating_duration_since(Instant::now()).as_secs();
                // The shortest time to live that servers grant by default.
                if rest < 2 {
                    let problem = format!(
                        "only {number} leases could be granted before they were to end; give them \
                         longer"
                    );
                    return Err(BenchError::Option { problem });
                }
                let ttl = i64::try_from(rest).unwrap_or(i64::MAX);
                let granted = leases.lease_grant(LeaseGrantRequest { id: 0, ttl }).await;
                let granted = granted.map_err(|status| unreachable(&endpoint, status.message()))?;
                let (key, lease) = (format!("{PREFIX}{number}"), granted.into_inner().id);
                let put = PutRequest { key: key.into(), lease, ..PutRequest::default() };
                let put = kv.put(put).await;
                put.map_err(|status| unreachable(&endpoint, status.message()))?;
            }
        });
    }
    while let Some(granter) = granters.join_next().await {
        granter.expect("a granter does not panic")?;
    }
    Ok(())
}

type KvClient = jangada_etcd_proto::etcdserverpb::kv_client::KvClient<Connection>;

async fn connect(endpoint: &str, access: &Access) -> Result<(Connection, KvClient), BenchError> {
    let connected = connection::connect(endpoint, access).await;
    connected.map_err(|problem| unreachable(endpoint, &problem))
}

fn leases_of(
    connection: Connection,
    endpoint: &str,
) -> Result<LeaseClient<Connection>, BenchError> {
    let origin = connection::origin(endpoint).map_err(|problem| unreachable(endpoint, &problem))?;
    Ok(LeaseClient::with_origin(connection, origin))
}

fn unreachable(endpoint: &str, problem: &str) -> BenchError {
    BenchError::Unreachable { endpoint: endpoint.to_owned(), problem: problem.to_owned() }
}
