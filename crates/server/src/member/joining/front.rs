//! Stands in for the API while a server runs no member.
//!
//! An orchestrator must see that the server lives and is not ready, and `jangada init` must reach
//! it. A gRPC client must fail at once, so that it tries another member, so only HTTP/1 is spoken.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use jangada_listen::{BrowserGuard, Client, Connection, Front, Limiter, Limits, ShutdownSignal};
use jangada_ops::joining::{InitRequest, VisitHandler};
use jangada_ops::prometheus::{CONTENT_TYPE, Expose, Exposition, Kind};
use serde::{Deserialize, Serialize};

/// How long a connection may last. It carries one small request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The largest order of `jangada init`, which names a few servers at most.
const ORDER_BYTES_MAX: usize = 16 << 10;

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

/// What a server without data answers to `GET /init`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InitOffer {
    /// The ticket that an order must name.
    pub ticket: u64,
    /// Where the server takes an order from the holder of a peer certificate.
    pub peer_urls: Vec<String>,
}

impl InitOffer {
    /// The path of the offer, to which the holder of the secret also posts an order.
    pub const PATH: &str = "/init";

    /// The header with [the signature](InitRequest::sign) of a posted order.
    pub const SIGNATURE: &str = "jangada-signature";
}

/// Answers probes and orders.
#[derive(Clone)]
pub(super) struct WaitingFront {
    handler: Arc<VisitHandler>,
    /// What the probes are told before the reason.
    state: &'static str,
    /// The cluster's secret, or nothing.
    secret: Arc<[u8]>,
    browsers: Arc<BrowserGuard>,
    limiter: Limiter,
    shutdown: ShutdownSignal,
}

impl Front for WaitingFront {
    fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    fn stop_timeout(&self) -> Duration {
        Duration::ZERO
    }

    fn shutdown(&self) -> &ShutdownSignal {
        &self.shutdown
    }

    async fn serve(self, connection: Connection) -> io::Result<()> {
        let (front, client) = (&self, &connection.client);
        let respond = hyper::service::service_fn(move |request| async move {
            Ok::<_, Infallible>(front.respond(request, client).await)
        });
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder.timer(TokioTimer::new()).keep_alive(false);
        let serving = builder.serve_connection(TokioIo::new(connection.stream), respond);
        tokio::time::timeout(CONNECTION_TIMEOUT, serving).await?.map_err(io::Error::other)
    }
}

impl WaitingFront {
    pub(super) fn new(
        handler: Arc<VisitHandler>,
        state: &'static str,
        secret: &[u8],
        browsers: &BrowserGuard,
    ) -> Self {
        // It also stands in for the port of metrics.
        let browsers = Arc::new(browsers.for_metrics());
        let (limiter, shutdown) = (Limiter::new(&Limits::least()), ShutdownSignal::default());
        WaitingFront { handler, state, secret: secret.into(), browsers, limiter, shutdown }
    }

    async fn respond(&self, request: Request<Incoming>, client: &Client) -> Response<String> {
        if let Err(refusal) = self.browsers.check(&request, client) {
            return respond(refusal.status, TEXT, refusal.text);
        }
        match (request.method(), request.uri().path(), self.handler.ticket()) {
            (_, path, _) if path.starts_with("/livez") => {
                respond(StatusCode::OK, TEXT, "ok\n".to_owned())
            }
            (_, "/metrics", _) => respond(StatusCode::OK, CONTENT_TYPE, self.metrics()),
            (&Method::GET, InitOffer::PATH, Some(ticket)) => self.offer(ticket),
            (&Method::POST, InitOffer::PATH, _) => self.take_order(request).await,
            _ => {
                let reason = format!("this server {}: {}\n", self.state, self.handler.reason());
                respond(StatusCode::SERVICE_UNAVAILABLE, TEXT, reason)
            }
        }
    }

    fn offer(&self, ticket: u64) -> Response<String> {
        let declaration = self.handler.declaration();
        let own = declaration.named(self.handler.name());
        let peer_urls = own.map(|own| own.peer_urls.clone()).unwrap_or_default();
        json(&InitOffer { ticket, peer_urls })
    }

    async fn take_order(&self, request: Request<Incoming>) -> Response<String> {
        let (head, body) = request.into_parts();
        let Ok(body) = Limited::new(body, ORDER_BYTES_MAX).collect().await else {
            return respond(StatusCode::BAD_REQUEST, TEXT, "the order is too long".to_owned());
        };
        let body = body.to_bytes();

        let signature = head.headers.get(InitOffer::SIGNATURE).map(|value| value.as_bytes());
        if !InitRequest::is_signed(&self.secret, &body, signature.unwrap_or_default()) {
            let problem = match self.secret.is_empty() {
                true => "this server has no cluster secret; give a peer certificate instead",
                false => "this server has another cluster secret",
            };
            return respond(StatusCode::FORBIDDEN, TEXT, problem.to_owned());
        }
        match serde_json::from_slice(&body) {
            Ok(order) => json(&self.handler.receive_request(order)),
            Err(_) => respond(StatusCode::BAD_REQUEST, TEXT, "the order is malformed".to_owned()),
        }
    }

    /// What the alerts need from a server without a member: that it has no leader, and what it has
    /// seen.
    fn metrics(&self) -> String {
        let mut exposition = Exposition::default();
        let help = "0, because this server runs no member.";
        exposition.family("etcd_server_has_leader", Kind::Gauge, help).sample(&[], 0);
        self.handler.journal().expose(&mut exposition);
        exposition.finish()
    }
}

fn json(body: &impl Serialize) -> Response<String> {
    respond(StatusCode::OK, JSON, serde_json::to_string(body).expect("it has no map"))
}

fn respond(status: StatusCode, kind: &'static str, body: String) -> Response<String> {
    let response = Response::builder().status(status).header(header::CONTENT_TYPE, kind);
    response.body(body).expect("the header is valid")
}
