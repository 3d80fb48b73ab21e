//! `bench idle-watchers`: the memory that a member needs for many watchers of one client.
//!
//! etcd's Go client puts all watchers on one stream, and its Java client opens a stream for each.
//! Both layouts are measured on a new member, because a member rarely returns memory to the system.

use std::time::Instant;

use jangada_etcd_proto::etcdserverpb as pb;
use tokio::task::JoinSet;
use tonic::Status;

use super::CommandLine;
use super::figures::{Figures, Metrics};
use super::options::{IdleWatchers, Layout};
use crate::channel::Channel;
use crate::cluster::{Cluster, Server, Setup, Workspace};
use crate::error::BenchError;
use crate::operation::{PUT, key};
use crate::process;
use crate::runtime::block_on;
use crate::watch::WatchStream;

/// The most streams that are being opened at one time.
const OPENING_MAX: usize = 500;
/// Progress is reported whenever this many streams have been opened.
const PROGRESS_STREAMS: usize = 50_000;
/// The most watchers whose keys are written, to check that the member really serves them.
const SAMPLES_MAX: u64 = 100;

pub(super) fn run(line: &dyn CommandLine, options: &IdleWatchers) -> Result<(), BenchError> {
    let servers = options.clusters.servers()?;
    let mut figures = Figures::new(&servers);
    for layout in &options.layouts {
        let (title, per_stream) = match layout {
            Layout::OneStream => ("one stream", options.watchers),
            Layout::StreamEach => ("a stream each", 1),
        };
        let run = |place: usize| measure(&servers[place], per_stream, options);
        figures.measure(title, options.runs, run)?;
    }
    Ok(figures.print(line.output())?)
}

fn measure(
    server: &Server,
    per_stream: u64,
    options: &IdleWatchers,
) -> Result<Metrics, BenchError> {
    let folder = Workspace::make(&options.clusters.dir)?;
    let cluster = Cluster::start(&folder, server, Setup::plain(1))?;
    let (watchers, patience) = (options.watchers, options.patience);
    let measured = block_on(async {
        tokio::time::timeout(patience, watch(&cluster, watchers, per_stream)).await
    });
    let problem = match measured {
        Ok(Ok(metrics)) => return Ok(metrics),
        Ok(Err(status)) => status.message().to_owned(),
        Err(_) => format!("the run has not ended within {patience:?}; raise --time-limit"),
    };
    Err(BenchError::Failed(format!(
        "{} has failed with {watchers} watchers: {problem}",
        server.name
    )))
}

/// Creates a watcher for each key, and writes some of those keys.
async fn watch(cluster: &Cluster, watchers: u64, per_stream: u64) -> Result<Metrics, Status> {
    let memory = || match process::usage_of_all(&cluster.pids()) {
        Some(usage) => Ok(usage.anonymous_bytes),
        None => Err(Status::unknown("the member has exited, or this system has no /proc")),
    };
    let channel = cluster.channel().await?;
    let (memory_before, begin) = (memory()?, Instant::now());
    let mut streams = open_streams(&channel, watchers / per_stream, per_stream).await?;
    let creation = begin.elapsed();
    let samples = SAMPLES_MAX.min(watchers);
    for sample in 1..=samples {
        // The samples are spread evenly, and include the last watcher.
        let watcher = sample * watchers / samples - 1;
        let put = pb::PutRequest { key: key(watcher), ..pb::PutRequest::default() };
        channel.call_unread(PUT, put).await?;
        streams[(watcher / per_stream) as usize].wait_for_events(1).await?;
    }
    let growth = memory()?.saturating_sub(memory_before) as f64;
    Ok(vec![
        ("growth of memory, MB", growth / 1e6),
        ("for each watcher, B", growth / watchers as f64),
        ("creation, s", creation.as_secs_f64()),
        ("sampled watchers with their event", samples as f64),
    ])
}

/// Opens the streams, and waits until the member has confirmed all their watchers. The watchers
/// are numbered through the streams in order, and each watches the key with its number.
async fn open_streams(
    channel: &Channel,
    count: u64,
    per_stream: u64,
) -> Result<Vec<WatchStream>, Status> {
    let mut streams = Vec::new();
    for first in (0..count).step_by(OPENING_MAX) {
        let mut opening = JoinSet::new();
        for number in (first..count).take(OPENING_MAX) {
            let channel = channel.clone();
            let creates = (number * per_stream..(number + 1) * per_stream)
                .map(|watcher| pb::WatchCreateRequest { key: key(watcher), ..Default::default() });
            opening.spawn_local(async move {
                let mut stream = WatchStream::open(&channel, creates).await?;
                stream.wait_for_watchers(per_stream as usize).await?;
                Ok::<_, Status>((number, stream))
            });
        }
        let mut opened = opening.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
        opened.sort_by_key(|(number, _)| *number);
        streams.extend(opened.into_iter().map(|(_, stream)| stream));
        if streams.len().is_multiple_of(PROGRESS_STREAMS) {
            tell!("  {} of {count} streams are open", streams.len());
        }
    }
    Ok(streams)
}
