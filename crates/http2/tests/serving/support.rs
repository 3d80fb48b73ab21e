//! A server on an in-memory pipe.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http::request::Parts;
use http_body_util::{BodyExt, Full};
use jangada_http2::frames::PREFACE;
use jangada_http2::{Budget, Incoming, Limits, ServerResponse};
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(crate) const LIMITS: Limits = Limits {
    streams_max: 100,
    stream_window_bytes: 1 << 20,
    connection_window_bytes: 1 << 20,
    head_bytes_max: 8 << 10,
    unsent_bytes_max: 1 << 20,
    ping_interval: Duration::from_secs(10),
    ping_timeout: Duration::from_secs(5),
    client_ping_interval_min: Duration::from_secs(5),
};

const PIPE_BYTES: usize = 64 << 10;

pub(crate) struct Server {
    pub(crate) task: JoinHandle<std::io::Result<()>>,
    pub(crate) stop: watch::Sender<bool>,
}

pub(crate) fn serve<S, F>(limits: Limits, service: S) -> (DuplexStream, Server)
where
    S: Fn(Arc<Parts>, Incoming) -> F + Send + 'static,
    F: Future<Output = ServerResponse<Full<Bytes>>> + Send + 'static,
{
    serve_within(Budget::new(1 << 30, 1 << 30), limits, service)
}

pub(crate) fn serve_within<S, F>(
    budget: Budget,
    limits: Limits,
    service: S,
) -> (DuplexStream, Server)
where
    S: Fn(Arc<Parts>, Incoming) -> F + Send + 'static,
    F: Future<Output = ServerResponse<Full<Bytes>>> + Send + 'static,
{
    let (ours, mut theirs) = tokio::io::duplex(PIPE_BYTES);
    let (stop, mut stops) = watch::channel(false);
    let task = tokio::spawn(async move {
        theirs.read_exact(&mut [0; PREFACE.len()]).await?;
        let stopped = async move {
            if stops.wait_for(|stop| *stop).await.is_err() {
                std::future::pending().await
            }
        };
        jangada_http2::serve(theirs, &[], limits, budget, stopped, service).await
    });
    (ours, Server { task, stop })
}

pub(crate) fn answer(body: impl Into<Bytes>) -> ServerResponse<Full<Bytes>> {
    ServerResponse::Http(Response::new(Full::new(body.into())))
}

pub(crate) async fn echo(_: Arc<Parts>, body: Incoming) -> ServerResponse<Full<Bytes>> {
    answer(body.collect().await.expect("the client stays").to_bytes())
}

pub(crate) async fn never(_: Arc<Parts>, body: Incoming) -> ServerResponse<Full<Bytes>> {
    std::future::pending::<()>().await;
    drop(body);
    answer("")
}
