//! Serves a client's connection: HTTP/1.1 and HTTP/2 on one port.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use jangada_listen::metered::{Meter, Metered};
use jangada_listen::{Client, Connection, ConnectionSlot, Front, Limits, ShutdownSignal};
use jangada_store::MemberApi;
use jangada_tls::{Socket, Stream};

use crate::api_service::ApiService;
use crate::http_common::HttpBody;
use crate::protocol::{self, Protocol};
use crate::settings::Settings;

/// The initial flow-control window of a stream. It is HTTP/2's default, which a client may use
/// before it has read the server's settings. It grows once the memory budget allows a larger
/// message.
const STREAM_WINDOW_BYTES: u32 = 65_535;

/// The flow-control window of a connection: the bandwidth-delay product of a fast link around the
/// globe.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// The largest headers of a request: enough for a long authentication token.
const HEADER_BYTES_MAX: u32 = 64 << 10;

/// Encoded responses that a connection may buffer beyond the kernel's socket buffer. At this size
/// the buffer stays in the CPU's cache, and with its frame headers it fits into two TLS writes.
const UNSENT_BYTES_MAX: usize = 126 << 10;

/// The read buffer of HTTP/1.1, which limits headers to the same size as over HTTP/2.
const HTTP1_BYTES_MAX: usize = HEADER_BYTES_MAX as usize;

/// How long the headers of an HTTP/1.1 request may take, so that a silent client frees its slot.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The HTTP version of a connection, and the bytes that were read to find it out.
#[derive(Debug)]
pub struct Opening {
    protocol: Protocol,
    prefix: Bytes,
}

impl<B: MemberApi> Front for ApiService<B> {
    type Opening = Opening;

    fn limits(&self) -> &Limits {
        self.client_limits()
    }

    fn shutdown(&self) -> &ShutdownSignal {
        &self.context().shutdown
    }

    async fn open(&self, stream: &mut Stream<Socket>) -> io::Result<Opening> {
        let (protocol, prefix) = protocol::detect(stream).await?;
        Ok(Opening { protocol, prefix })
    }

    /// Serves a connection until it closes, or until its protocol is upgraded.
    async fn serve(self, connection: Connection, opening: Opening) -> io::Result<()> {
        let Connection { stream, client, share, slot, stopping } = connection;
        let Opening { protocol, prefix } = opening;
        let budget = share.budget().clone();
        let service = self.for_connection(share);
        match protocol {
            Protocol::Http2 => {
                let limits = http2_limits(service.settings());
                let (service, client) = (&service, &client);
                let service = move |head, body| service.answer(head, body, client);
                jangada_http2::serve(stream, &prefix, limits, budget, stopping.wait(), service)
                    .await
            }
            Protocol::Http1 => {
                let meter = Meter::new(budget.clone());
                let stream = meter.watch(prefix, stream);
                let serving = serve_http1(service, stream, meter, client, slot, stopping.wait());
                jangada_http2::take_turns(&budget, serving).await
            }
        }
    }
}

/// Serves HTTP/1.1. A request for an upgrade takes the slot and the meter along, because the
/// WebSocket outlives this function.
async fn serve_http1<B: MemberApi>(
    service: ApiService<B>,
    stream: Metered<Stream<Socket>>,
    meter: Meter,
    client: Client,
    slot: ConnectionSlot,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let service = service_fn(move |mut request: Request<Incoming>| {
        let (service, client) = (service.clone(), client.clone());
        if request.headers().contains_key(header::UPGRADE) {
            request.extensions_mut().insert(slot.clone());
            request.extensions_mut().insert(meter.clone());
        }
        let request = request.map(HttpBody::new);
        async move {
            // A client may pipeline thousands of requests, and must not starve others.
            tokio::task::yield_now().await;
            Ok::<_, Infallible>(service.answer_http(request, &client).await)
        }
    });
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HTTP1_BYTES_MAX);
    let connection = server.serve_connection(TokioIo::new(stream), service).with_upgrades();
    let mut connection = std::pin::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = stop => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    ended.map_err(io::Error::other)
}

fn http2_limits(settings: &Settings) -> jangada_http2::Limits {
    jangada_http2::Limits {
        streams_max: settings.max_concurrent_streams,
        stream_window_bytes: STREAM_WINDOW_BYTES,
        connection_window_bytes: CONNECTION_WINDOW_BYTES,
        head_bytes_max: HEADER_BYTES_MAX,
        unsent_bytes_max: UNSENT_BYTES_MAX,
        ping_interval: settings.keepalive_interval,
        ping_timeout: settings.keepalive_timeout,
        client_ping_interval_min: settings.keepalive_interval_min,
    }
}
