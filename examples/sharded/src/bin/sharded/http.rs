//! The HTTP interface of a host. Requests and responses are JSON.

use std::convert::Infallible;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, ORIGIN};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use jangada::NodeId;
use jangada_sharded::{Command, Scan, Store, get, scan};
use jangada_shards::{Error, REQUEST_BYTES_MAX, ShardHost};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::SHARD;

/// Limits the connections of clients. Further ones wait to be accepted.
const CONNECTIONS_MAX: usize = 1024;

/// How long the body of a request may take.
const PATIENCE: Duration = Duration::from_secs(5);

/// The pause after a connection could not be accepted.
const PAUSE: Duration = Duration::from_millis(10);

/// The rows of a scan without a limit of its own.
const SCAN_ROWS: usize = 1000;

/// A request. Its path names the variant, and its body has the fields.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
enum Call {
    Get { key: String },
    Put { key: String, value: String },
    Delete { key: String },
    Swap { key: String, expected: Nullable, value: Nullable },
    Scan { start: Option<String>, end: Option<String>, limit: Option<NonZeroUsize> },
    Health {},
    ForceRanges { lost: Vec<NodeId> },
    AddHost { id: NodeId, peer: String },
    RemoveHost { id: NodeId },
}

/// A string or null. Unlike an `Option`, it cannot be left out and so delete a key by mistake.
#[derive(Deserialize)]
struct Nullable(Option<String>);

pub(crate) async fn serve(host: Arc<ShardHost<Store>>, listener: TcpListener) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            // The process may be out of descriptors.
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let _ = stream.set_nodelay(true);
        let host = host.clone();
        let service = hyper::service::service_fn(move |request| respond(host.clone(), request));
        tokio::spawn(async move {
            let mut http = hyper::server::conn::http1::Builder::new();
            http.timer(TokioTimer::new());
            // An error means that the client has gone, or has been idle for too long.
            let _ = http.serve_connection(TokioIo::new(stream), service).await;
            drop(slot);
        });
    }
}

async fn respond(
    host: Arc<ShardHost<Store>>,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let response = |status, kind, body: String| {
        let response = Response::builder().status(status).header(CONTENT_TYPE, kind);
        Ok(response.body(body.into()).expect("the header is valid"))
    };
    if request.uri().path() == "/metrics" {
        let of_cluster = host.client().health().await.map(|health| health.to_prometheus());
        let text = host.metrics() + &of_cluster.unwrap_or_default();
        return response(StatusCode::OK, "text/plain; version=0.0.4", text);
    }
    let (status, body) = match async { call(&host, parse(request).await?).await }.await {
        Ok(body) => (StatusCode::OK, body),
        Err(error) => {
            let (status, outcome) = match error {
                Error::Invalid(_) | Error::TooLarge(_) => (StatusCode::BAD_REQUEST, "not applied"),
                _ if error.is_in_doubt() => (StatusCode::GATEWAY_TIMEOUT, "in doubt"),
                _ => (StatusCode::SERVICE_UNAVAILABLE, "not applied"),
            };
            (status, json!({ "error": error.to_string(), "outcome": outcome }))
        }
    };
    response(status, "application/json", format!("{body}\n"))
}

async fn call(host: &ShardHost<Store>, call: Call) -> Result<Value, Error> {
    let client = host.client();
    let write = |command| client.propose(SHARD, command);
    Ok(match call {
        Call::Get { key } => json!({ "value": get(&client, SHARD, key).await? }),
        Call::Put { key, value } => json!(write(Command::Set(key, Some(value))).await?),
        Call::Delete { key } => json!(write(Command::Set(key, None)).await?),
        Call::Swap { key, expected, value } => {
            json!(write(Command::Swap(key, expected.0, value.0)).await?)
        }
        Call::Scan { start, end, limit } => {
            let (start, limit) = (start.unwrap_or_default(), limit.map_or(SCAN_ROWS, usize::from));
            json!(scan(&client, SHARD, Scan { start, end, limit }).await?)
        }
        Call::Health {} => json!(client.health().await?),
        Call::ForceRanges { lost } => json!({ "lost_keys": client.force_ranges(&lost).await? }),
        Call::AddHost { id, peer } => json!(client.add_host(id, &peer).await?),
        Call::RemoveHost { id } => json!(client.remove_host(id).await?),
    })
}

async fn parse(request: Request<Incoming>) -> Result<Call, Error> {
    let invalid = |why: &dyn std::fmt::Display| Error::Invalid(format!("invalid request: {why}"));
    let name = request.uri().path().trim_start_matches('/').to_owned();
    if request.method() != Method::POST && name != "health" {
        return Err(invalid(&"every request except /health and /metrics is a POST"));
    }
    // Any web page may send a POST to any address. A browser then names the page's origin.
    if request.headers().contains_key(ORIGIN) {
        return Err(invalid(&"web pages may not call this port"));
    }
    let body = Limited::new(request.into_body(), REQUEST_BYTES_MAX).collect();
    let body = tokio::time::timeout(PATIENCE, body).await.map_err(|error| invalid(&error))?;
    let body = body.map_err(|error| invalid(&error))?.to_bytes();
    let fields = if body.is_empty() { Ok(json!({})) } else { serde_json::from_slice(&body) };
    let call = fields.and_then(|fields| serde_json::from_value(json!({ name: fields })));
    call.map_err(|error| invalid(&error))
}
