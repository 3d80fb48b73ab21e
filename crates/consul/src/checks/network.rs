//! Probes a service over HTTP, TCP or gRPC.
//!
//! A probe is a request that a member sends on a client's behalf, from inside the servers' network.
//! A client could abuse it to reach hosts, or to read responses, that are closed to the client
//! itself. The invariants prevent that.
//!
//! Invariants:
//! 1. Each connection, including that of a redirect, goes to an address in the allowed networks. A
//!    name is resolved only once for each connection, so the address that was checked is the one
//!    that is dialled.
//! 2. No output holds anything that the target has sent, except its status.

use std::io;
use std::sync::OnceLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{BufMut, Bytes};
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, header};
use http_body_util::Full;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use jangada_tls::{Dialer, DialerSettings, Passwords, Trust};
use percent_encoding::percent_decode_str;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use url::{Position, Url};

use super::resolver::Resolver;
use super::{Outcome, Prober, script};
use crate::settings::Settings;
use crate::state::records::{HttpProbe, Probe, Protocol, Status, Target, cut_output};

/// The most redirects that a probe follows, as in Go's HTTP client, which Consul uses.
const REDIRECTS_MAX: usize = 10;

/// The read buffer of an HTTP probe, which limits the status line and headers of a response.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// The `User-Agent` of probes. It is Consul's, because services filter their request logs by it.
const USER_AGENT: &str = "Consul Health Check";

/// `EMFILE` and `ENFILE`: the process or the system has too many open files.
const OUT_OF_FILES: [i32; 2] = [24, 23];

/// The size of the prefix of a gRPC message: one byte for its compression, and four for its length.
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

/// The `status` in the [`HealthResponse`] of a healthy server.
const SERVING: i32 = 1;

/// A connection to a target, with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Probes over real sockets, on the current tokio runtime.
pub struct NetworkProber {
    settings: Settings,
    /// Only an agent sets this. A client of etcd could store a script in a member's catalog.
    pub(crate) runs_scripts: bool,
    resolver: Resolver,
    /// The TLS dialers, indexed first by whether they skip verification, and then by whether they
    /// ask for HTTP/2. Each is created at its first use, because reading the system's certificate
    /// authorities takes a while.
    dialers: [[OnceLock<Option<Dialer>>; 2]; 2],
}

impl std::fmt::Debug for NetworkProber {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NetworkProber").finish_non_exhaustive()
    }
}

impl Prober for NetworkProber {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn probe<'a>(&'a self, probe: &'a Probe) -> BoxFuture<'a, Option<Outcome>> {
        Box::pin(self.run(probe))
    }
}

impl NetworkProber {
    /// Creates a prober that connects only to the `check_networks` of `settings`.
    #[must_use]
    pub fn new(settings: Settings) -> NetworkProber {
        let (resolver, dialers) = Default::default();
        NetworkProber { settings, runs_scripts: false, resolver, dialers }
    }

    async fn run(&self, probe: &Probe) -> Option<Outcome> {
        let result = match &probe.protocol {
            Protocol::Http(request) => self.http(probe, request).await,
            Protocol::Tcp { target } => self.connect(probe, target).await.map(|_| success()),
            Protocol::Grpc { target, service } => Box::pin(self.grpc(probe, target, service)).await,
            Protocol::Script { arguments } if self.runs_scripts => script::run(arguments).await,
            Protocol::Script { .. } => Err(io::Error::other("scripts are not turned on")),
        };
        let (status, text) = match result {
            Ok(result) => result,
            Err(error) if error.raw_os_error().is_some_and(|code| OUT_OF_FILES.contains(&code)) => {
                return None;
            }
            Err(error) => (Status::Critical, error.to_string()),
        };
        Some(Outcome { status, output: cut_output(format!("{probe}: {text}")) })
    }

    /// Runs an HTTP probe, following redirects unless the check disables them. As in Consul, a
    /// status of 2xx passes, 429 is a warning, and any other is critical.
    async fn http(&self, probe: &Probe, definition: &HttpProbe) -> io::Result<(Status, String)> {
        let first = Url::parse(&definition.url).map_err(io::Error::other)?;
        let mut url = first.clone();
        let mut definition = definition.clone();
        for _ in 0..=REDIRECTS_MAX {
            let (status, headers) = self.request(probe, &url, &definition).await?;
            let location =
                headers.get(header::LOCATION).and_then(|value| url.join(value.to_str().ok()?).ok());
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
            // Only the statuses 307 and 308 ask for the same method and body again.
            if !matches!(status, StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT) {
                definition.method = "GET".to_owned();
                definition.body = String::new();
            }
            // The headers may hold credentials for the first host, which no other host may see.
            if next.host() != first.host() {
                definition.headers.clear();
            }
            url = next;
        }
        Err(io::Error::other("too many redirects"))
    }

    /// Sends one request on a new connection, and returns the status and headers of the response.
    /// The body is not read.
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
        let (head, _) = drive_connection(connection, sender.send_request(request))
            .await
            .map_err(io::Error::other)?
            .into_parts();
        Ok((head.status, head.headers))
    }

    /// Runs a gRPC probe, which passes only if the call succeeds and the service reports `SERVING`.
    async fn grpc(
        &self,
        probe: &Probe,
        target: &Target,
        service: &str,
    ) -> io::Result<(Status, String)> {
        let message = HealthRequest { service: service.to_owned() }.encode_to_vec();
        // The message's prefix: 0 for no compression, and then its length.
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
        let response =
            body.get(GRPC_PREFIX_BYTES..).and_then(|message| HealthResponse::decode(message).ok());
        Ok(match (code, response) {
            (Some(0), Some(HealthResponse { status: SERVING })) => success(),
            (Some(0), Some(_)) => (Status::Critical, "not serving".to_owned()),
            (Some(code @ 1..), _) => (Status::Critical, format!("gRPC status {code}")),
            _ => (Status::Critical, "the response is not one of gRPC".to_owned()),
        })
    }

    /// Resolves the target, and connects to the first of its allowed addresses that accepts
    /// (invariant 1). Adds TLS if the target uses it.
    async fn connect(&self, probe: &Probe, target: &Target) -> io::Result<Box<dyn Stream>> {
        let resolved = self.resolver.addresses_of(&target.host).await?.into_iter();
        let allowed =
            resolved.flat_map(|address| self.settings.check_addresses(address, probe.origin));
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

    /// Returns the TLS dialer for `probe`, or `None` if the dialer could not be set up.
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

/// Makes a unary gRPC call. Returns its `grpc-status`, if there is a valid one, and the body of the
/// response.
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
        // The loop never releases flow-control capacity, so the target can send at most one window.
        let mut bytes = Vec::new();
        while let Some(data) = body.data().await {
            bytes.extend_from_slice(&data?);
        }
        // A call that fails at once has its status among the headers.
        let headers = body.trailers().await?.unwrap_or(head.headers);
        Ok((headers.get("grpc-status").and_then(|code| code.to_str().ok()?.parse().ok()), bytes))
    };
    drive_connection(connection, exchange).await
}

fn success() -> (Status, String) {
    (Status::Passing, "Success".to_owned())
}

/// Returns the headers of an HTTP probe: those in the check's definition, and defaults for those
/// that it does not name. Credentials in the URL become basic authentication.
fn headers_of(url: &Url, definition: &HttpProbe) -> Result<HeaderMap, http::Error> {
    let mut headers = HeaderMap::new();
    for (name, value) in &definition.headers {
        // As bytes, a value may be more than ASCII, as in Go.
        let value = HeaderValue::from_bytes(value.as_bytes())?;
        headers.try_append(HeaderName::try_from(name)?, value)?;
    }
    let mut defaults = vec![
        (header::HOST, url[Position::BeforeHost..Position::AfterPort].to_owned()),
        (header::USER_AGENT, USER_AGENT.to_owned()),
        (header::ACCEPT, "text/plain, text/*, */*".to_owned()),
        (header::CONNECTION, "close".to_owned()),
    ];
    if !url.username().is_empty() {
        let pair = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let encoded = BASE64_STANDARD.encode(percent_decode_str(&pair).collect::<Vec<u8>>());
        defaults.push((header::AUTHORIZATION, format!("Basic {encoded}")));
    }
    for (name, value) in defaults {
        if !headers.contains_key(&name) {
            headers.try_insert(name, value.try_into()?)?;
        }
    }
    Ok(headers)
}

/// Runs `exchange` to its end while polling `connection`, which does the exchange's I/O. The
/// connection is dropped, and so closed, when the exchange ends.
async fn drive_connection<T>(connection: impl Future, exchange: impl Future<Output = T>) -> T {
    let mut exchange = std::pin::pin!(exchange);
    tokio::select! {
        biased;
        output = &mut exchange => return output,
        _ = connection => {}
    }
    exchange.await
}
