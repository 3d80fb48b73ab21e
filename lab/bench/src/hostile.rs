//! Measures how hostile connections without credentials affect a client that writes.
//!
//! They run on their own thread, so that they do not slow down the writers in this process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use jangada_etcd_proto::etcdserverpb as pb;
use pb::request_op::Request;
use pb::watch_request::RequestUnion;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::channel;
use crate::connection::{self, Access, Socket};
use crate::error::BenchError;
use crate::frames::{self, Kind, PAYLOAD_MAX, PREFACE, call_headers};
use crate::runtime;
use crate::writers::{Writers, Written};

/// How long a connection waits for a server that does not read, before it reconnects.
const STUCK_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a failed connection, because the server may have reached its limit.
const REFUSED_PAUSE: Duration = Duration::from_millis(1);
/// How long each connection of [`Attack::Reconnects`] stays open.
const RECONNECT_PAUSE: Duration = Duration::from_millis(5);
/// Streams or frames that are sent at a time.
const BATCH_STREAMS: usize = 100;
/// Operations of one transaction: a megabyte of JSON, rejected because they are too many.
const OPERATIONS: usize = 16_000;
/// The history that watches read: more than a member keeps in memory (16 MiB).
const HISTORY_BYTES: usize = 48 << 20;
const HISTORY_VALUE_BYTES: usize = 256;
/// Puts of one transaction: etcd's default limit.
const HISTORY_PUTS: usize = 128;

/// What a hostile connection does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Attack {
    /// It posts large JSON.
    Json,
    /// It begins requests that never end.
    Requests,
    /// It sends useless frames.
    Frames,
    /// It reconnects again and again.
    Reconnects,
    /// It watches from an old revision until it has most events, and begins again.
    Watches,
}

impl Attack {
    /// All of them.
    pub const ALL: [Attack; 5] =
        [Attack::Json, Attack::Requests, Attack::Frames, Attack::Reconnects, Attack::Watches];
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port` of each member; connections take them in turn.
    pub endpoints: Vec<String>,
    /// How to reach the members.
    pub access: Access,
    /// What the hostile connections do; they take these in turn.
    pub attacks: Vec<Attack>,
    /// The numbers of hostile connections to measure.
    pub connections: Vec<usize>,
    /// Clients that write.
    pub writers: usize,
    /// How long they write, each time.
    pub duration: Duration,
    /// Bytes of a value.
    pub value_bytes: usize,
}

/// The latency of writes with a number of hostile connections.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Hostile connections.
    pub connections: usize,
    /// The median latency just before, in microseconds.
    pub quiet_p50_us: u64,
    /// The median latency, in microseconds.
    pub p50_us: u64,
    /// The 99th percentile of the latency, in microseconds.
    pub p99_us: u64,
    /// Writes that succeeded.
    pub written: u64,
    /// Writes that failed.
    pub failed: u64,
}

/// Measures each number of hostile connections, each after a quiet time.
///
/// # Errors
///
/// An option is invalid, or an endpoint does not respond.
pub fn run(options: &Options) -> Result<Vec<Report>, BenchError> {
    if options.writers == 0 || options.endpoints.is_empty() || options.attacks.is_empty() {
        let problem = "there must be a writer, an endpoint and an attack at least".to_owned();
        return Err(BenchError::Option { problem });
    }
    let revision = match options.attacks.contains(&Attack::Watches) {
        true => runtime::block_on(write_history(options))?,
        false => 0,
    };
    let measured = |connections: &usize| measure(options, *connections, revision);
    options.connections.iter().map(measured).collect()
}

/// Writes what watches read. Returns its first revision.
async fn write_history(options: &Options) -> Result<i64, BenchError> {
    let endpoint = &options.endpoints[0];
    let unreachable = |problem| BenchError::Unreachable { endpoint: endpoint.clone(), problem };
    let connected = connection::connect(endpoint, &options.access).await;
    let (_, mut client) = connected.map_err(unreachable)?;
    let value = Bytes::from(vec![b'v'; HISTORY_VALUE_BYTES]);
    let put = |number: usize| {
        let (key, value) = (Bytes::from(format!("history/{number}")), value.clone());
        let put = pb::PutRequest { key, value, ..pb::PutRequest::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let txn = pb::TxnRequest {
        success: (0..HISTORY_PUTS).map(put).collect(),
        ..pb::TxnRequest::default()
    };
    let mut first = None;
    for _ in 0..HISTORY_BYTES / HISTORY_VALUE_BYTES / HISTORY_PUTS {
        let written = client.txn(txn.clone()).await;
        let written = written.map_err(|status| unreachable(status.message().to_owned()))?;
        let revision = written.into_inner().header.map_or(0, |header| header.revision);
        first.get_or_insert(revision);
    }
    Ok(first.unwrap_or_default())
}

fn measure(options: &Options, connections: usize, revision: i64) -> Result<Report, BenchError> {
    let quiet = runtime::block_on(write(options))?;
    let is_over = Arc::new(AtomicBool::new(false));
    let attack = {
        let (options, is_over) = (options.clone(), Arc::clone(&is_over));
        std::thread::spawn(move || {
            runtime::block_on(attack(&options, connections, revision, &is_over));
        })
    };
    let written = runtime::block_on(write(options));
    is_over.store(true, Ordering::SeqCst);
    attack.join().expect("hostile connections do not panic");
    let Written { latency, failed } = written?;
    Ok(Report {
        connections,
        quiet_p50_us: quiet.latency.p50_us,
        p50_us: latency.p50_us,
        p99_us: latency.p99_us,
        written: latency.count,
        failed,
    })
}

async fn write(options: &Options) -> Result<Written, BenchError> {
    let Options { endpoints, access, writers, value_bytes, .. } = options;
    let writers = Writers::start(endpoints, access, *writers, *value_bytes).await?;
    tokio::time::sleep(options.duration).await;
    Ok(writers.stop().await)
}

/// Runs the hostile connections until `is_over`. Each reconnects when the server drops it.
async fn attack(options: &Options, connections: usize, revision: i64, is_over: &Arc<AtomicBool>) {
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..connections {
        let endpoint = options.endpoints[number % options.endpoints.len()].clone();
        let (access, is_over) = (options.access.clone(), Arc::clone(is_over));
        let attack = options.attacks[number % options.attacks.len()];
        tasks.spawn_local(async move {
            while !is_over.load(Ordering::SeqCst) {
                let Ok(mut socket) = connection::dial(&endpoint, &access).await else {
                    tokio::time::sleep(REFUSED_PAUSE).await;
                    continue;
                };
                let is_over = || is_over.load(Ordering::SeqCst);
                match attack {
                    Attack::Json => post_json(&mut socket, is_over).await,
                    Attack::Requests => begin_requests(&mut socket, is_over).await,
                    Attack::Frames => flood(&mut socket, is_over).await,
                    // Some 1,500 connections a second leave enough ports for others.
                    Attack::Reconnects => tokio::time::sleep(RECONNECT_PAUSE).await,
                    Attack::Watches => watch_history(&mut socket, revision, is_over).await,
                }
            }
        });
    }
    while let Some(ended) = tasks.join_next().await {
        ended.expect("hostile connections do not panic");
    }
}

/// Sends bytes, and returns whether the server still reads.
async fn send(socket: &mut Socket, bytes: &[u8]) -> bool {
    matches!(tokio::time::timeout(STUCK_TIMEOUT, socket.write_all(bytes)).await, Ok(Ok(())))
}

async fn post_json(socket: &mut Socket, is_over: impl Fn() -> bool) {
    let operation = r#"{"request_range":{"key":"YQ==","range_end":"Yg==","limit":"1"}}"#;
    let body = format!(r#"{{"success":[{}]}}"#, [operation; OPERATIONS].join(","));
    let length = body.len();
    let head =
        format!("POST /v3/kv/txn HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n");
    let request = [head, body].concat();
    let mut answer = [0; 4096];
    while !is_over() && send(socket, request.as_bytes()).await {
        let reading = tokio::time::timeout(STUCK_TIMEOUT, socket.read(&mut answer)).await;
        if !matches!(reading, Ok(Ok(1..))) {
            return;
        }
    }
}

async fn begin(socket: &mut Socket) -> bool {
    let mut hello = PREFACE.to_vec();
    frames::write(&mut hello, Kind::Settings, 0, &[]);
    send(socket, &hello).await
}

async fn begin_requests(socket: &mut Socket, is_over: impl Fn() -> bool) {
    let put = call_headers("/etcdserverpb.KV/Put");
    // The beginning of a message of one megabyte.
    let mut part = vec![b'x'; PAYLOAD_MAX];
    part[..5].copy_from_slice(&[0, 0, 16, 0, 0]);
    let mut stream = 1;
    let mut is_read = begin(socket).await;
    while is_read && !is_over() {
        let mut bytes = Vec::new();
        frames::write(&mut bytes, Kind::Headers, stream, &put);
        frames::write(&mut bytes, Kind::Data, stream, &part);
        stream += 2;
        is_read = send(socket, &bytes).await;
    }
}

async fn watch_history(socket: &mut Socket, revision: i64, is_over: impl Fn() -> bool) {
    let create = pb::WatchCreateRequest {
        key: Bytes::from_static(b"history/"),
        range_end: Bytes::from_static(b"history0"),
        start_revision: revision,
        ..pb::WatchCreateRequest::default()
    };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut message = Vec::new();
    channel::encode(&create, &mut message);
    let watch = call_headers("/etcdserverpb.Watch/Watch");
    // No window fills, so that the server never waits for this client.
    let mut bytes = PREFACE.to_vec();
    frames::write_largest_windows(&mut bytes);
    frames::write(&mut bytes, Kind::Headers, 1, &watch);
    frames::write(&mut bytes, Kind::Data, 1, &message);
    if !send(socket, &bytes).await {
        return;
    }
    let (mut received, mut answer) = (0, vec![0; 256 << 10]);
    while received < HISTORY_BYTES && !is_over() {
        match tokio::time::timeout(STUCK_TIMEOUT, socket.read(&mut answer)).await {
            Ok(Ok(count @ 1..)) => received += count,
            _ => return,
        }
    }
}

/// Opens and resets streams, and sends frames that ask for no work.
async fn flood(socket: &mut Socket, is_over: impl Fn() -> bool) {
    let put = call_headers("/etcdserverpb.KV/Put");
    let mut stream = 1;
    let mut is_read = begin(socket).await;
    while is_read && !is_over() {
        let mut bytes = Vec::new();
        for _ in 0..BATCH_STREAMS {
            frames::write(&mut bytes, Kind::Headers, stream, &put);
            frames::write(&mut bytes, Kind::RstStream, stream, &8_u32.to_be_bytes());
            frames::write(&mut bytes, Kind::WindowUpdate, 0, &1_u32.to_be_bytes());
            frames::write(&mut bytes, Kind::Settings, 0, &[]);
            stream += 2;
        }
        is_read = send(socket, &bytes).await;
    }
}
