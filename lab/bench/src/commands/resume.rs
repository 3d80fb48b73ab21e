//! `bench resume`: how long watches take to catch up after their member has restarted.
//!
//! A Kubernetes API server has a connection and a watch for each kind of object. Most kinds rarely
//! change, so their watches resume from old revisions, all at the same moment. The member must then
//! search a long history for each of them, although it finds almost nothing.

use std::time::{Duration, Instant};

use bytes::Bytes;
use jangada_etcd_proto::etcdserverpb as pb;
use pb::request_op::Request;
use tokio::task::JoinSet;
use tonic::Status;

use super::CommandLine;
use super::figures::{Figures, Metrics};
use super::options::Resume;
use crate::cluster::{Cluster, Server, Setup, Workspace};
use crate::error::BenchError;
use crate::operation::{PUT, TXN, key};
use crate::runtime::block_on;
use crate::watch::WatchStream;

/// The puts in one revision of the history. Transactions make the history quick to write.
const TXN_PUTS: u64 = 50;
/// The keys that the history overwrites. No watch covers them.
const BUSY_KEYS: u64 = 5000;
/// The size of the history's values in bytes, which is that of a small Kubernetes object.
const VALUE_BYTES: usize = 2000;
/// The revision of the first write to a new cluster.
const FIRST_REVISION: u64 = 2;

pub(super) fn run(line: &dyn CommandLine, options: &Resume) -> Result<(), BenchError> {
    let servers = options.clusters.servers()?;
    let mut figures = Figures::new(&servers);
    let title = format!("{} watches", options.watches);
    figures.measure(&title, options.runs, |place| measure(&servers[place], options))?;
    Ok(figures.print(line.output())?)
}

fn measure(server: &Server, options: &Resume) -> Result<Metrics, BenchError> {
    let failed = |status: Status| {
        BenchError::Failed(format!("{} has failed: {}", server.name, status.message()))
    };
    let folder = Workspace::make(&options.clusters.dir)?;
    let mut cluster = Cluster::start(&folder, server, Setup::plain(1))?;
    let revisions = options.history_bytes.div_ceil(TXN_PUTS * VALUE_BYTES as u64);
    block_on(write_history(&cluster, revisions, options.watches)).map_err(failed)?;
    cluster.restart_gracefully(0)?;
    let took = block_on(resume(&cluster, revisions, options)).map_err(failed)?;
    Ok(vec![("all have caught up, ms", took.as_secs_f64() * 1e3)])
}

/// Writes the revisions that no watch covers, and then one key for each watch.
async fn write_history(cluster: &Cluster, revisions: u64, watches: u64) -> Result<(), Status> {
    let channel = cluster.channel().await?;
    let value: Bytes = (0..VALUE_BYTES).map(|_| fastrand::u8(..)).collect();
    let put = |key| pb::PutRequest { key, value: value.clone(), ..pb::PutRequest::default() };
    for revision in 0..revisions {
        let numbers = revision * TXN_PUTS..(revision + 1) * TXN_PUTS;
        let puts = numbers.map(|number| Request::RequestPut(put(key(number % BUSY_KEYS))));
        let success = puts.map(|put| pb::RequestOp { request: Some(put) }).collect();
        channel.call_unread(TXN, pb::TxnRequest { success, ..pb::TxnRequest::default() }).await?;
    }
    for kind in 0..watches {
        channel.call_unread(PUT, put(format!("kind{kind}/object").into())).await?;
    }
    Ok(())
}

/// Returns the time from the first watch request until every watch has received its one event.
async fn resume(cluster: &Cluster, revisions: u64, options: &Resume) -> Result<Duration, Status> {
    let mut channels = Vec::new();
    for _ in 0..options.watches {
        channels.push(cluster.channel().await?);
    }
    let begin = Instant::now();
    let mut watches = JoinSet::new();
    for (kind, channel) in (0..).zip(channels) {
        // The watches begin at different revisions, in the first three quarters of the history.
        let start_revision = FIRST_REVISION + revisions * 3 / 4 * kind / options.watches;
        let create = pb::WatchCreateRequest {
            key: format!("kind{kind}/").into(),
            range_end: format!("kind{kind}0").into(),
            start_revision: start_revision as i64,
            prev_kv: true,
            ..pb::WatchCreateRequest::default()
        };
        watches.spawn_local(async move {
            let mut stream = WatchStream::open(&channel, [create]).await?;
            stream.wait_for_events(1).await?;
            Ok::<_, Status>(stream)
        });
    }
    // Watches that have caught up stay open, as those of an API server do.
    let mut caught_up = Vec::new();
    let all = async {
        while let Some(stream) = watches.join_next().await {
            caught_up.push(stream.expect("a watch does not panic")?);
        }
        Ok(begin.elapsed())
    };
    tokio::time::timeout(options.patience, all).await.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded(format!(
            "only {} of {} watches have caught up within {:?}; raise --time-limit",
            caught_up.len(),
            options.watches,
            options.patience
        )))
    })
}
