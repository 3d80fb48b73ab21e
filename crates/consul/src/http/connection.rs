//! Serves a client's HTTP/1.1 connection.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body::Body;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use jangada_listen::{
    BrowserRefusal, Connection, Front, Grant, Limiter, MESSAGE_TIMEOUT, Resource, SMALL_BYTES,
    Share, ShutdownSignal,
};

use super::{HttpServer, response_of};
use crate::error::{Error, Result};
use crate::member::Caller;
use crate::queries::Page;

/// The largest body, and so the largest value, as in Consul.
pub(crate) const BODY_BYTES_MAX: usize = 512 << 10;

/// The read buffer, which limits the size of a request's line and headers.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// How long a connection may be without a request. Go's clients close theirs after 90 seconds, so
/// none sends a request just as the server closes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Consul's HTTP API, for a listener.
#[derive(Clone)]
pub(crate) struct HttpFront<S> {
    pub(crate) server: S,
    pub(crate) limiter: Limiter,
}

impl<S: HttpServer> Front for HttpFront<Arc<S>> {
    fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    fn stop_timeout(&self) -> Duration {
        self.server.settings().stop_timeout
    }

    fn shutdown(&self) -> &ShutdownSignal {
        self.server.shutdown()
    }

    async fn serve(self, connection: Connection) -> io::Result<()> {
        let Connection { stream, client, slot, stopping } = connection;
        let remote = client.remote.ok_or_else(|| io::Error::other("the client has no address"))?;
        let caller = Caller::new(remote, slot.share().clone());
        let service = service_fn(move |request| {
            let admitted =
                self.server.settings().browsers.check(&request, &client).map(|()| request);
            let answered = receive(Arc::clone(&self.server), caller.clone(), admitted);
            Box::pin(async move { Ok::<_, Infallible>(answered.await.map(Full::new)) })
        });
        let mut server = http1::Builder::new();
        server
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX);
        // Scripts search the headers for `X-Consul-Index`.
        server.title_case_headers(true);
        let mut connection = std::pin::pin!(server.serve_connection(TokioIo::new(stream), service));
        let ended = tokio::select! {
            biased;
            ended = connection.as_mut() => ended,
            () = stopping.wait() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        ended.map_err(io::Error::other)
    }
}

async fn receive(
    server: Arc<impl HttpServer>,
    caller: Caller,
    request: std::result::Result<Request<Incoming>, BrowserRefusal>,
) -> Response<Bytes> {
    let (head, body) = match request {
        Ok(request) => request.into_parts(),
        Err(refusal) => return response_of(Page::text(refusal.status, refusal.text)),
    };
    let (body, _memory) = match body.is_end_stream() {
        true => (Bytes::new(), None),
        false => match Box::pin(read_body(&caller.share, body)).await {
            Ok(read) => read,
            Err(error) => return response_of(Page::text(error.status(), error.to_string())),
        },
    };
    let share = caller.share.clone();
    let mut response = server.answer(caller, head, body).await;

    // Idle connections must not take the last slots either. The request has shown whose this is.
    if !share.may_stay() {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Reads a body, and returns it with the limiter's memory if it is large.
///
/// One that is too large is read to its end all the same. A client that still sends when the
/// connection closes never sees the response, and OpenTofu needs its text to split its state.
async fn read_body(share: &Share, mut body: Incoming) -> Result<(Bytes, Option<Grant>)> {
    let (mut kept, mut length, mut memory) = (Vec::new(), 0, None);
    let mut deadline = tokio::time::Instant::now() + MESSAGE_TIMEOUT;
    loop {
        let late =
            |_| Error::Refused(StatusCode::REQUEST_TIMEOUT, "the body came too slowly".into());
        let Some(frame) = tokio::time::timeout_at(deadline, body.frame()).await.map_err(late)?
        else {
            break;
        };
        let frame =
            frame.map_err(|error| Error::bad_request(format!("Request decode failed: {error}")))?;
        let data = frame.into_data().unwrap_or_default();
        length += data.len();
        if length >= SMALL_BYTES && memory.is_none() {
            memory = Some(share.reserve(Resource::Requests, BODY_BYTES_MAX).await);
            deadline = tokio::time::Instant::now() + MESSAGE_TIMEOUT;
        }
        if length <= BODY_BYTES_MAX {
            kept.extend_from_slice(&data);
        }
    }
    if length > BODY_BYTES_MAX {
        let text =
            format!("Request body({length} bytes) too large, max size: {BODY_BYTES_MAX} bytes.");
        return Err(Error::Refused(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    Ok((kept.into(), memory))
}
