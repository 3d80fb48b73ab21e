//! Probes a service over HTTP, TCP or gRPC.
//!
//! A probe is a request that a member sends on a client's behalf, from inside the servers' network.
//!
//! Invariants:
//! 1. Each connection, also that of a redirect, goes to an address in the allowed networks. The
//!    address that was checked is the one that is dialled, so a name cannot change in between.
//! 2. No output holds anything that the target has sent, except its status.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{BufMut, Bytes};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, header};
use http_body_util::Full;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use jangada_tls::{Dialer, DialerSettings, Passwords, Trust};
use percent_encoding::percent_decode_str;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use url::{Position, Url};

use crate::settings::Settings;
use crate::state::records::{HttpProbe, Probe, Protocol, Status, Target};

/// The most probes in progress. Each takes a socket, and one of a dead host keeps it until its
/// timeout. Further probes wait their turn, which delays them but fails none.
const PROBES_MAX: usize = 512;

/// The most redirects that a probe follows, as in Go.
const REDIRECTS_MAX: usize = 10;

/// The most bytes that are read of a response's head.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Services leave requests with this agent out of their logs.
const USER_AGENT: &str = "Consul Health Check";

/// The errors for too many open files, in the process and in the system.
const OUT_OF_FILES: [i32; 2] = [24, 23];

/// A gRPC message follows a byte for its compression, and four for its length.
const GRPC_PREFIX_BYTES: usize = 5;

/// `grpc.health.v1.HealthCheckRequest`.
#[derive(Message)]
struct HealthRequest {
    #[prost(string, tag = "1")]
    service: String,
}

/// `grpc.health.v1.HealthCheckResponse`.
#[derive(Message)]
struct HealthResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// The `status` of a server that is healthy.
const SERVING: i32 = 1;

pub(super) struct Outcome {
    pub(super) status: Status,
    pub(super) output: String,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

pub(super) struct Prober {
    settings: Arc<Settings>,
    turns: Semaphore,
    /// By whether they verify, and whether they ask for HTTP/2. Each is made at its first use,
    /// because reading the system's authorities takes a while.
    dialers: [[OnceLock<Option<Dialer>>; 2]; 2],
}

impl Prober {
    pub(super) fn new(settings: Arc<Settings>) -> Prober {
        Prober { settings, turns: Semaphore::new(PROBES_MAX), dialers: Default::default() }
    }

    /// Probes once. Returns `None` if this member has no socket to spare, which says nothing about
    /// the target.
    pub(super) async fn run(&self, probe: &Probe) -> Option<Outcome> {
        let _turn = self.turns.acquire().await.ok()?;
        let exchange = async {
            match &probe.protocol {
                Protocol::Http(request) => self.http(probe, request).await,
                Protocol::Tcp { target } => self.connect(probe, target).await.map(|_| success()),
                Protocol::Grpc { target, service } => self.grpc(probe, target, service).await,
            }
        };
        let timeout = Duration::from_millis(probe.timeout_ms);
        let (status, result) = match tokio::time::timeout(timeout, Box::pin(exchange)).await {
            Ok(Ok(result)) => result,
            Ok(Err(error)) if error.raw_os_error().is_some_and(|it| OUT_OF_FILES.contains(&it)) => {
                return None;
            }
            Ok(Err(error)) => (Status::Critical, error.to_string()),
            Err(_) => (Status::Critical, format!("no response within {timeout:?}")),
        };
        Some(Outcome { status, output: format!("{}: {result}", describe(&probe.protocol)) })
    }

    async fn http(&self, probe: &Probe, definition: &HttpProbe) -> io::Result<(Status, String)> {
        let first = Url::parse(&definition.url).map_err(io::Error::other)?;
        let (mut url, mut definition) = (first.clone(), definition.clone());
        for _ in 0..=REDIRECTS_MAX {
            let (status, headers) = self.request(probe, &url, &definition).await?;
            let location =
                headers.get(header::LOCATION).and_then(|it| url.join(it.to_str().ok()?).ok());
            let Some(next) =
                location.filter(|_| status.is_redirection() && definition.follows_redirects)
            else {
                let health = match status {
                    StatusCode::TOO_MANY_REQUESTS => Status::Warning,
                    status if status.is_success() => Status::Passing,
                    _ => Status::Critical,
                };
                return Ok((health, status.to_string()));
            };
            if !matches!(status, StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT) {
                (definition.method, definition.body) = ("GET".to_owned(), String::new());
            }
            // The headers may hold credentials for the first host.
            if next.host() != first.host() {
                definition.headers.clear();
            }
            url = next;
        }
        Err(io::Error::other("too many redirects"))
    }

    /// Sends one request, and returns the head of its response.
    async fn request(
        &self,
        probe: &Probe,
        url: &Url,
        definition: &HttpProbe,
    ) -> io::Result<(StatusCode, HeaderMap)> {
        let target =
            Target::of_url(url).ok_or_else(|| io::Error::other("a redirect leaves HTTP"))?;
        let request = Request::builder()
            .method(&*definition.method)
            .uri(&url[Position::BeforePath..Position::AfterQuery]);
        let mut request = request
            .body(Full::new(Bytes::from(definition.body.clone())))
            .map_err(io::Error::other)?;
        *request.headers_mut() = headers_of(url, definition).map_err(io::Error::other)?;
        let stream = TokioIo::new(self.connect(probe, &target).await?);
        let mut client = http1::Builder::new();
        let (mut sender, connection) = client
            .max_buf_size(HEAD_BYTES_MAX)
            .handshake(stream)
            .await
            .map_err(io::Error::other)?;
        let (head, _) = beside(connection, sender.send_request(request))
            .await
            .map_err(io::Error::other)?
            .into_parts();
        Ok((head.status, head.headers))
    }

    async fn grpc(
        &self,
        probe: &Probe,
        target: &Target,
        service: &str,
    ) -> io::Result<(Status, String)> {
        let message = HealthRequest { service: service.to_owned() }.encode_to_vec();
        let mut body = vec![0];
        body.put_u32(message.len() as u32);
        body.extend(message);
        let scheme = if target.uses_tls { "https" } else { "http" };
        let request = Request::post(format!("{scheme}://{target}/grpc.health.v1.Health/Check"))
            .header(header::CONTENT_TYPE, "application/grpc")
            .header(header::TE, "trailers")
            .header(header::USER_AGENT, USER_AGENT)
            .body(())
            .map_err(io::Error::other)?;
        let stream = self.connect(probe, target).await?;
        let (code, body) = call(stream, request, body.into()).await.map_err(io::Error::other)?;
        let response = body.get(GRPC_PREFIX_BYTES..).and_then(|it| HealthResponse::decode(it).ok());
        Ok(match (code, response) {
            (Some(0), Some(HealthResponse { status: SERVING })) => success(),
            (Some(0), Some(_)) => (Status::Critical, "not serving".to_owned()),
            (Some(code @ 1..), _) => (Status::Critical, format!("gRPC status {code}")),
            _ => (Status::Critical, "the response is not one of gRPC".to_owned()),
        })
    }

    /// Connects to the first allowed address of the target that accepts (invariant 1).
    async fn connect(&self, probe: &Probe, target: &Target) -> io::Result<Box<dyn Stream>> {
        let resolved = tokio::net::lookup_host((&*target.host, target.port)).await?;
        let allowed = resolved.flat_map(|it| self.settings.check_addresses(it.ip(), probe.origin));
        let allowed: Vec<std::net::SocketAddr> =
            allowed.map(|ip| (ip, target.port).into()).collect();
        if allowed.is_empty() {
            return Err(io::Error::other("the target is outside --consul-check-networks"));
        }
        let stream = TcpStream::connect(&allowed[..]).await?;
        if !target.uses_tls {
            return Ok(Box::new(stream));
        }
        let name =
            if probe.tls_server_name.is_empty() { &target.host } else { &probe.tls_server_name };
        let dialer = self.dialer(probe).ok_or_else(|| io::Error::other("TLS cannot be set up"))?;
        Ok(Box::new(dialer.connect(name, stream).await?))
    }

    fn dialer(&self, probe: &Probe) -> Option<&Dialer> {
        let is_grpc = matches!(probe.protocol, Protocol::Grpc { .. });
        let open = || {
            Dialer::open(DialerSettings {
                own: None,
                trust: if probe.tls_skip_verify { Trust::Any } else { Trust::System },
                passwords: Passwords::default(),
                server_name: None,
                protocol: jangada_tls::Protocol::default(),
                alpn_protocols: if is_grpc { vec![b"h2".to_vec()] } else { Vec::new() },
            })
            .ok()
        };
        self.dialers[usize::from(probe.tls_skip_verify)][usize::from(is_grpc)]
            .get_or_init(open)
            .as_ref()
    }
}

/// Makes a gRPC call. Returns its status, and the beginning of its response.
async fn call(
    stream: impl Stream,
    request: Request<()>,
    message: Bytes,
) -> Result<(Option<u8>, Vec<u8>), h2::Error> {
    let (sender, connection) = h2::client::handshake(stream).await?;
    let exchange = async {
        let (response, mut upload) = sender.ready().await?.send_request(request, false)?;
        upload.send_data(message, true)?;
        let (head, mut body) = response.await?.into_parts();
        // No flow-control window is returned, which limits what the target can send.
        let mut bytes = Vec::new();
        while let Some(data) = body.data().await {
            bytes.extend_from_slice(&data?);
        }
        // A call that fails at once has its status among the headers.
        let headers = body.trailers().await?.unwrap_or(head.headers);
        Ok((headers.get("grpc-status").and_then(|code| code.to_str().ok()?.parse().ok()), bytes))
    };
    beside(connection, exchange).await
}

fn success() -> (Status, String) {
    (Status::Passing, "Success".to_owned())
}

/// What was probed. The query and the user of a URL may hold secrets, and are left out.
fn describe(protocol: &Protocol) -> String {
    match protocol {
        Protocol::Http(HttpProbe { method, url, .. }) => {
            let shown = Url::parse(url).map(|url| url.origin().ascii_serialization() + url.path());
            format!("HTTP {method} {}", shown.unwrap_or_default())
        }
        Protocol::Tcp { target } => format!("TCP connect {target}"),
        Protocol::Grpc { target, .. } => format!("gRPC check {target}"),
    }
}

/// The check's own headers, and the usual ones that it does not name.
fn headers_of(url: &Url, definition: &HttpProbe) -> Result<HeaderMap, http::Error> {
    let mut headers = HeaderMap::new();
    for (name, value) in &definition.headers {
        headers.try_append(HeaderName::try_from(name)?, HeaderValue::try_from(value)?)?;
    }
    let mut usual = vec![
        (header::HOST, url[Position::BeforeHost..Position::AfterPort].to_owned()),
        (header::USER_AGENT, USER_AGENT.to_owned()),
        (header::ACCEPT, "text/plain, text/*, */*".to_owned()),
        (header::CONNECTION, "close".to_owned()),
    ];
    if !url.username().is_empty() {
        let pair = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let encoded = BASE64_STANDARD.encode(percent_decode_str(&pair).collect::<Vec<u8>>());
        usual.push((header::AUTHORIZATION, format!("Basic {encoded}")));
    }
    for (name, value) in usual {
        if !headers.contains_key(&name) {
            headers.try_insert(name, value.try_into()?)?;
        }
    }
    Ok(headers)
}

/// Runs `exchange` while it drives the connection, which closes when the exchange has ended.
async fn beside<T>(connection: impl Future, exchange: impl Future<Output = T>) -> T {
    let mut exchange = std::pin::pin!(exchange);
    tokio::select! {
        biased;
        output = &mut exchange => return output,
        _ = connection => {}
    }
    exchange.await
}
