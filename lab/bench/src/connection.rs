//! Connects to members, and gives the generated gRPC clients one HTTP/2 connection, which the
//! caller replaces if it is lost. Loads of many requests use the cheaper [`Channel`] instead.
//!
//! A tonic channel would add a queue, a worker task and a reconnecting layer, and each costs a
//! wake-up per request.
//!
//! [`Channel`]: crate::channel::Channel

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use jangada_etcd_proto::etcdserverpb::kv_client::KvClient;
use jangada_tls::Dialer;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tonic::body::Body;
use tower::Service;

/// The time limit for opening a connection, which is etcdctl's dial timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of the read buffer below TLS.
const READ_BYTES: usize = 128 << 10;
/// The HTTP/2 flow-control window, large enough that no response of a benchmark waits for it.
const WINDOW_BYTES: u32 = 8 << 20;
/// The largest response. A page of large values can exceed gRPC's default of 4 MiB.
pub(crate) const ANSWER_BYTES_MAX: usize = 256 << 20;

/// How to reach the members, and the credentials of the requests.
#[derive(Clone, Default)]
pub struct Access {
    /// Secures the connections to endpoints that begin with `https://`.
    pub dialer: Option<Arc<Dialer>>,
    /// The token of the user that makes the requests.
    pub token: Option<HeaderValue>,
}

/// Does not print the token.
impl std::fmt::Debug for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (secured, token) = (self.dialer.is_some(), self.token.is_some());
        write!(f, "Access(secured: {secured}, token given: {token})")
    }
}

/// An HTTP/2 connection that adds the user's token to every request.
#[derive(Clone)]
pub(crate) struct Connection {
    sender: http2::SendRequest<Body>,
    token: Option<HeaderValue>,
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = std::pin::Pin<
        Box<dyn Future<Output = Result<Response<Incoming>, hyper::Error>> + Send + 'static>,
    >;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.sender.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(token) = &self.token {
            request.headers_mut().insert("token", token.clone());
        }
        Box::pin(self.sender.send_request(request))
    }
}

/// `host:port` of an endpoint, which may be written as a URL.
pub(crate) fn authority(endpoint: &str) -> Result<&str, String> {
    let schemes = ["http://", "https://"];
    let rest = schemes.iter().find_map(|scheme| endpoint.strip_prefix(scheme));
    let authority = rest.unwrap_or(endpoint).trim_end_matches('/');
    match authority.rsplit_once(':') {
        Some((host, port))
            if !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok() =>
        {
            Ok(authority)
        }
        _ => Err(format!("'{endpoint}' is not an endpoint; write host:port")),
    }
}

pub(crate) fn origin(endpoint: &str) -> Result<Uri, String> {
    let authority = authority(endpoint)?;
    let scheme = if is_secured(endpoint) { "https" } else { "http" };
    format!("{scheme}://{authority}")
        .parse()
        .map_err(|error| format!("'{endpoint}' is not an endpoint: {error}"))
}

pub(crate) fn is_secured(endpoint: &str) -> bool {
    endpoint.starts_with("https://")
}

pub(crate) async fn connect(
    endpoint: &str,
    access: &Access,
) -> Result<(Connection, KvClient<Connection>), String> {
    let connection = open(endpoint, access).await?;
    let client = KvClient::with_origin(connection.clone(), origin(endpoint)?)
        .max_decoding_message_size(ANSWER_BYTES_MAX);
    Ok((connection, client))
}

pub(crate) async fn open(endpoint: &str, access: &Access) -> Result<Connection, String> {
    let opening = async { begin(dial(endpoint, access).await?).await };
    Ok(Connection { sender: in_time(opening).await?, token: access.token.clone() })
}

pub(crate) async fn in_time<T>(
    opening: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    tokio::time::timeout(CONNECT_TIMEOUT, opening)
        .await
        .map_err(|_| format!("no connection within {CONNECT_TIMEOUT:?}"))?
}

pub(crate) trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

pub(crate) type Socket = Box<dyn Transport>;

/// Opens a TCP connection, with TLS for an `https://` endpoint.
pub(crate) async fn dial(endpoint: &str, access: &Access) -> Result<Socket, String> {
    let authority = authority(endpoint)?;
    if is_secured(endpoint) && access.dialer.is_none() {
        return Err(format!("{endpoint} asks for TLS, and nothing is there to secure it"));
    }
    let stream = TcpStream::connect(authority).await.map_err(|error| error.to_string())?;
    stream.set_nodelay(true).map_err(|error| error.to_string())?;
    let Some(dialer) = access.dialer.as_ref().filter(|_| is_secured(endpoint)) else {
        return Ok(Box::new(stream));
    };
    let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    // rustls would read each record in several calls.
    let stream = BufReader::with_capacity(READ_BYTES, stream);
    let stream = dialer.connect(host, stream).await.map_err(|error| error.to_string())?;
    Ok(Box::new(stream))
}

async fn begin(socket: Socket) -> Result<http2::SendRequest<Body>, String> {
    let (sender, connection) = http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .handshake(TokioIo::new(socket))
        .await
        .map_err(|error| error.to_string())?;
    // Requests report the end of the connection, so its own result is not needed.
    tokio::spawn(async move {
        let _ = connection.await;
    });
    Ok(sender)
}

#[cfg(test)]
mod tests {
    use super::authority;

    #[test]
    fn endpoints_are_read_with_and_without_a_scheme() {
        assert_eq!(authority("127.0.0.1:2379"), Ok("127.0.0.1:2379"));
        assert_eq!(authority("http://[::1]:2379/"), Ok("[::1]:2379"));
        assert_eq!(authority("https://a:1"), Ok("a:1"));
        assert!(authority("ftp://a:1").is_err());
        assert!(authority("localhost").is_err());
        assert!(authority(":2379").is_err());
    }
}
