//! Serves a client's connection: HTTP/1.1 and HTTP/2 on one port.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use http::{Request, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use jangada_listen::metered::{Meter, Metered};
use jangada_listen::{Client, Connection, ConnectionSlot, Front, Limiter, ShutdownSignal, http2};
use jangada_store::MemberApi;
use jangada_tls::Stream;
use tokio::net::TcpStream;

use crate::api_service::ApiService;
use crate::http_common::HttpBody;
use crate::protocol::{self, Protocol};
use crate::settings::Settings;

/// The read buffer of HTTP/1.1, which limits headers to the same size as over HTTP/2.
const HTTP1_BYTES_MAX: usize = http2::HEADER_BYTES_MAX as usize;

/// How long the headers of an HTTP/1.1 request may take, so that a silent client frees its slot.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

impl<B: MemberApi> Front for ApiService<B> {
    fn limiter(&self) -> &Limiter {
        self.client_limiter()
    }

    fn stop_timeout(&self) -> Duration {
        self.settings().stop_timeout
    }

    fn shutdown(&self) -> &ShutdownSignal {
        &self.context().shutdown
    }

    /// Serves a connection until it closes, or until its protocol is upgraded.
    async fn serve(self, connection: Connection) -> io::Result<()> {
        let Connection { mut stream, client, slot, stopping } = connection;
        let (protocol, prefix) = protocol::detect(&mut stream).await?;
        let service = self.for_connection(slot.share().clone(), &client);
        match protocol {
            Protocol::Http2 => {
                let (settings, stop) = (http2_settings(service.settings()), stopping.wait());
                let answer = |head, body| service.answer(head, body, &client);
                http2::serve(stream, prefix, settings, slot.share(), stop, answer).await
            }
            Protocol::Http1 => {
                let meter = Meter::new(slot.share().clone());
                let stream = meter.watch(prefix, stream);
                serve_http1(service, stream, meter, client, slot, stopping.wait()).await
            }
        }
    }
}

/// Serves HTTP/1.1. A request for an upgrade takes the slot and the meter along, because the
/// WebSocket outlives this function.
async fn serve_http1<B: MemberApi>(
    service: ApiService<B>,
    stream: Metered<Stream<TcpStream>>,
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

fn http2_settings(settings: &Settings) -> http2::Settings {
    http2::Settings {
        streams_max: settings.max_concurrent_streams,
        ping_interval: settings.keepalive_interval,
        ping_timeout: settings.keepalive_timeout,
        client_ping_interval_min: settings.keepalive_interval_min,
    }
}
