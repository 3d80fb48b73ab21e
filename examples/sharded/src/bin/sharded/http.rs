//! The HTTP interface of a host. Requests and responses are JSON.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, LOCATION};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use jangada::{Groups, Handle};
use jangada_sharded::directory::{Directory, HostId};
use jangada_sharded::disk::DiskRange;
use jangada_sharded::range::{Condition, PAGE_BYTES_MAX, Page, Span, Write, row_bytes};
use jangada_sharded::router::{Error, Router, VALUE_BYTES_MAX};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::client::Client;

/// Limits the connections of clients. Further ones wait to be accepted.
const CONNECTIONS_MAX: usize = 1024;

/// Limits a request. A swap has two values, and JSON's escapes make them longer.
const BODY_BYTES_MAX: usize = 4 * VALUE_BYTES_MAX;

/// For how long a request that has changed nothing is repeated, so that a client sees no error
/// from a split or an election.
pub(crate) const PATIENCE: Duration = Duration::from_secs(5);

/// The pause before such a repetition: about a tick of the agent, which may bring a new route.
const PAUSE: Duration = Duration::from_millis(10);

/// The rows of a scan without a limit of its own.
const SCAN_ROWS: usize = 1000;

/// A request. Its path names the variant, and its body has the fields.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum Call {
    Get { key: String },
    Put { key: String, value: String },
    Delete { key: String },
    Swap { key: String, expected: Nullable, value: Nullable },
    Scan { start: Option<String>, end: Option<String>, limit: Option<usize> },
    ScanRange { span: Span, limit: usize },
    Status {},
    Replicas {},
    ForceRange { group: String },
    AddHost { id: HostId, peer: String, votes: Option<bool> },
    RemoveHost { id: HostId },
}

/// A string or null. Unlike an `Option`, it cannot be left out and so delete a key by mistake.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Nullable(pub(crate) Option<String>);

#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) root: Handle<Directory>,
    pub(crate) groups: Groups<DiskRange>,
    pub(crate) router: Router<DiskRange>,
}

impl Api {
    pub(crate) async fn serve(self, listener: TcpListener) {
        let (api, slots) = (Arc::new(self), Arc::new(Semaphore::new(CONNECTIONS_MAX)));
        while let Ok(slot) = slots.clone().acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                // The process may be out of descriptors.
                tokio::time::sleep(PAUSE).await;
                continue;
            };
            let _ = stream.set_nodelay(true);
            let api = api.clone();
            let service = hyper::service::service_fn(move |request| api.clone().respond(request));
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
        self: Arc<Api>,
        request: Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        let path = request.uri().path().to_owned();
        let result = match parse(request).await {
            Ok(call) => self.call_patiently(call).await,
            Err(error) => Err(error),
        };
        let mut response = Response::builder().header(CONTENT_TYPE, "application/json");
        let body = match result {
            Ok(body) => body,
            Err(error) => {
                let (mut status, outcome) = match error {
                    Error::Invalid(_) => (StatusCode::BAD_REQUEST, "not applied"),
                    Error::InDoubt(_) => (StatusCode::GATEWAY_TIMEOUT, "in doubt"),
                    _ => (StatusCode::SERVICE_UNAVAILABLE, "not applied"),
                };
                if let Error::Elsewhere(host) = error
                    && let Some(address) = self.router.address(host)
                {
                    status = StatusCode::TEMPORARY_REDIRECT;
                    response = response.header(LOCATION, format!("http://{address}{path}"));
                }
                response = response.status(status);
                json!({ "error": error.to_string(), "outcome": outcome })
            }
        };
        Ok(response.body(format!("{body}\n").into()).expect("an address is a valid header"))
    }

    async fn call_patiently(&self, call: Call) -> Result<Value, Error> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            match self.call(call.clone()).await {
                result if Instant::now() >= deadline => return result,
                Err(Error::Unavailable(_)) => {}
                Err(Error::Elsewhere(host)) if self.router.address(host).is_none() => {}
                result => return result,
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn call(&self, call: Call) -> Result<Value, Error> {
        let write = |key, value, condition| self.router.write(Write { key, value, condition });
        Ok(match call {
            Call::Get { key } => json!({ "value": self.router.get(&key).await? }),
            Call::Put { key, value } => json!(write(key, Some(value), Condition::Always).await?),
            Call::Delete { key } => json!(write(key, None, Condition::Always).await?),
            Call::Swap { key, expected, value } => {
                json!(write(key, value.0, Condition::Holds(expected.0)).await?)
            }
            Call::Scan { start, end, limit } => {
                let span = Span { start: start.unwrap_or_default(), end };
                json!(self.scan(span, limit.unwrap_or(SCAN_ROWS)).await?)
            }
            Call::ScanRange { span, limit } => json!(self.router.scan(&span, limit).await?),
            Call::Status {} => json!(self.status()),
            Call::Replicas {} => self.replicas(),
            Call::ForceRange { group } => self.force_range(&group).await?,
            Call::AddHost { id, peer, votes } => self.add_host(id, peer, votes).await?,
            Call::RemoveHost { id } => self.remove_host(id).await?,
        })
    }

    /// Scans one range after the other, here or on their leaders, until the page is full.
    async fn scan(&self, mut span: Span, limit: usize) -> Result<Page, Error> {
        let (mut client, mut rows, mut bytes) = (Client::default(), Vec::new(), 0);
        loop {
            let left = limit - rows.len();
            let page = match self.router.scan(&span, left).await {
                Err(Error::Elsewhere(host)) => {
                    let call = Call::ScanRange { span: span.clone(), limit: left };
                    let mut address = self.router.address(host).unwrap_or_default();
                    let page = client.call(&mut address, &call).await;
                    page.map_err(|error| Error::Unavailable(error.to_string()))?
                }
                page => page?,
            };
            bytes += page.rows.iter().map(|(key, value)| row_bytes(key, value)).sum::<u64>();
            rows.extend(page.rows);
            match page.next {
                Some(next) if rows.len() < limit && bytes < PAGE_BYTES_MAX => span.start = next,
                next => return Ok(Page { rows, next }),
            }
        }
    }
}

async fn parse(request: Request<Incoming>) -> Result<Call, Error> {
    let invalid = |why: &dyn std::fmt::Display| Error::Invalid(format!("invalid request: {why}"));
    let name = request.uri().path().trim_start_matches('/').to_owned();
    if request.method() != Method::POST && name != "status" && name != "replicas" {
        return Err(invalid(&"every request except /status and /replicas is a POST"));
    }
    let body = Limited::new(request.into_body(), BODY_BYTES_MAX).collect();
    let body = tokio::time::timeout(PATIENCE, body).await.map_err(|error| invalid(&error))?;
    let body = body.map_err(|error| invalid(&error))?.to_bytes();
    let fields = if body.is_empty() { Ok(json!({})) } else { serde_json::from_slice(&body) };
    let call = fields.and_then(|fields| serde_json::from_value(json!({ name: fields })));
    call.map_err(|error| invalid(&error))
}
