//! `bench watch-caches`: how long a read waits for a watch cache of Kubernetes, and what the
//! reports of progress cost the writers (`docs/adr/040-prompt-progress.md`).
//!
//! Each cache watches a resource that nobody writes, and asks for progress as often as Kubernetes
//! ever does. Without `progress_notify` it gets only the answers to those requests, so the two
//! scenarios differ in the reports that a server sends unasked.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use jangada_etcd_proto::etcdserverpb as pb;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::watch;
use tokio::task::{spawn_blocking, spawn_local};
use tonic::Status;

use super::CommandLine;
use super::compare::connections_for;
use super::figures::{Figures, Metrics};
use super::options::WatchCaches;
use crate::cluster::{Cluster, Server, Setup, Workspace};
use crate::connection::{self, Access};
use crate::error::BenchError;
use crate::latency::Recorder;
use crate::load::{self, Busy, Stop};
use crate::runtime::block_on;

/// The time between a cache's requests for progress (`k8s.io/apiserver` 0.38).
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// After this time, a cache counts as stuck.
const CACHE_TIMEOUT: Duration = Duration::from_secs(60);
/// The writers' load, which is that of `bench compare`.
const KEY_SPACE: u64 = 100_000;
const VALUE_BYTES: usize = 256;

pub(super) fn run(line: &dyn CommandLine, options: &WatchCaches) -> Result<(), BenchError> {
    let servers = options.clusters.servers()?;
    let mut figures = Figures::new(&servers);
    for (title, progress_notify) in [("requests alone", false), ("with progress_notify", true)] {
        let create = pb::WatchCreateRequest { progress_notify, ..Default::default() };
        figures.measure(title, options.runs, |place| measure(&servers[place], &create, options))?;
    }
    Ok(figures.print(line.output())?)
}

fn measure(
    server: &Server,
    create: &pb::WatchCreateRequest,
    options: &WatchCaches,
) -> Result<Metrics, BenchError> {
    let folder = Workspace::make(&options.clusters.dir)?;
    let cluster = Cluster::start(&folder, server, Setup::plain(3))?;
    let puts = load::Options {
        clients: options.writers,
        connections: connections_for(options.writers),
        stop: Stop::Duration(options.duration),
        compact_interval: Some(load::COMPACT_INTERVAL),
        busy: Busy::Retried,
        ..cluster.puts(KEY_SPACE, VALUE_BYTES)
    };
    block_on(read_during(puts, create, options.resources)).map_err(|status| {
        BenchError::Failed(format!("{} has failed: {}", server.name, status.message()))
    })
}

/// Starts the caches, and reads from the last one for as long as the puts go on.
async fn read_during(
    puts: load::Options,
    create: &pb::WatchCreateRequest,
    resources: u32,
) -> Result<Metrics, Status> {
    let mut caches = Vec::new();
    for (number, endpoint) in (0..resources).zip(puts.endpoints.iter().cycle()) {
        let key = format!("/registry/resource-{number}").into();
        let create = pb::WatchCreateRequest { key, ..create.clone() };
        caches.push(start_cache(endpoint, &puts.access, create).await?);
    }
    let cache = caches.last_mut().expect("there is at least one resource");
    let connected = connection::connect(&puts.endpoints[1], &puts.access).await;
    let (_, mut client) = connected.map_err(Status::unavailable)?;
    let writers = spawn_blocking(move || load::run(&puts, &|_| {}));
    let (mut reads, mut previous) = (Recorder::default(), 0);
    while !writers.is_finished() {
        let begin = Instant::now();
        let request = pb::RangeRequest { key: "/registry".into(), ..Default::default() };
        let revision = client.range(request).await?.get_ref().header.unwrap_or_default().revision;
        let reached = cache.wait_for(|reached| *reached >= revision);
        if !matches!(tokio::time::timeout(CACHE_TIMEOUT, reached).await, Ok(Ok(_))) {
            return Err(Status::aborted(format!("a cache has not reached revision {revision}")));
        }
        // Before and after the puts, many quick reads find the same revision.
        if revision > std::mem::replace(&mut previous, revision) {
            reads.record(begin.elapsed());
        }
    }
    let report = writers.await.expect("the writers do not panic");
    let report = report.map_err(|error| Status::unknown(error.to_string()))?;
    if report.error_count() > 0 {
        return Err(Status::unknown(report.errors_text()));
    }
    if caches.iter().any(|cache| cache.has_changed().is_err()) {
        return Err(Status::aborted("a watch has ended"));
    }
    let median = reads.latency().p50_us as f64 / 1e3;
    let mut metrics = vec![("median read, ms", median), ("puts a second", report.rate)];
    metrics.extend(report.servers.map(|used| ("CPU for each put, us", used.cpu_us_per_request)));
    Ok(metrics)
}

/// Starts a watch on a connection of its own. Returns the revision that it has reached.
async fn start_cache(
    endpoint: &str,
    access: &Access,
    create: pb::WatchCreateRequest,
) -> Result<watch::Receiver<i64>, Status> {
    let connection = connection::open(endpoint, access).await.map_err(Status::unavailable)?;
    let origin = connection::origin(endpoint).map_err(Status::unavailable)?;
    let progress = stream::repeat(()).then(|()| async {
        tokio::time::sleep(REQUEST_INTERVAL).await;
        RequestUnion::ProgressRequest(pb::WatchProgressRequest {})
    });
    let requests = stream::iter([RequestUnion::CreateRequest(create)])
        .chain(progress)
        .map(|request| pb::WatchRequest { request_union: Some(request) });
    let mut responses = WatchClient::with_origin(connection, origin).watch(requests).await?;
    let (reached, cache) = watch::channel(0);
    spawn_local(async move {
        while let Ok(Some(response)) = responses.get_mut().message().await
            && !response.canceled
        {
            reached.send_replace(response.header.unwrap_or_default().revision);
        }
    });
    Ok(cache)
}
