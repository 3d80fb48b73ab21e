//! Serves the page on loopback.
//!
//! The server keeps no state, reads no file and runs one script at a time. Another site that is
//! open in the same browser can neither read its responses nor make it run a script.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderName};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::recording::Recording;
use crate::rules;
use crate::script::{DURATION_US_MAX, SCRIPT_BYTES_MAX, Script};
use crate::stories::{STORIES, Story};

/// The most open connections. A browser opens six; further clients wait in the listener's queue.
const CONNECTIONS_MAX: usize = 32;

/// The longest life of a connection, which carries one request. An idle one then frees its permit.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(120);

/// The content security policy: the page may load only its own files, and may not be framed.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'";

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// Path, media type and content.
const FILES: [(&str, &str, &str); 5] = [
    ("/", "text/html; charset=utf-8", include_str!("../page/index.html")),
    ("/base.css", "text/css", include_str!("../page/base.css")),
    ("/play.css", "text/css", include_str!("../page/play.css")),
    ("/play.js", "text/javascript", include_str!("../page/play.js")),
    ("/icon.svg", "image/svg+xml", include_str!("../page/icon.svg")),
];

/// The web UI's server, before it serves.
#[derive(Debug)]
pub struct Server {
    listener: std::net::TcpListener,
    address: SocketAddr,
    /// The recording of the file on the command line.
    opened: Option<Bytes>,
}

impl Server {
    /// Listens on a port of 127.0.0.1, or on any free one if `port` is 0. The web UI starts with
    /// `opened`, if there is one.
    ///
    /// # Errors
    /// If the port cannot be bound.
    pub fn bind(port: u16, opened: Option<&Recording>) -> io::Result<Server> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        listener.set_nonblocking(true)?;
        let opened = opened.map(|recording| recording.to_json().into());
        Ok(Server { address: listener.local_addr()?, listener, opened })
    }

    /// The URL of the web UI.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}/", self.address)
    }

    /// Serves on this thread until the process ends.
    ///
    /// # Errors
    /// If the system accepts no more connections.
    pub fn run(self) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(accept(self.listener, self.opened))
    }
}

async fn accept(listener: std::net::TcpListener, opened: Option<Bytes>) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit =
            Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
        let stream = match listener.accept().await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            accepted => TokioIo::new(accepted?.0),
        };
        let opened = opened.clone();
        let service = service_fn(move |request| respond(request, opened.clone()));
        let connection = http1::Builder::new().keep_alive(false).serve_connection(stream, service);
        tokio::spawn(async move {
            // An error concerns only this client.
            let _ = tokio::time::timeout(CONNECTION_TIME_MAX, connection).await;
            drop(permit);
        });
    }
}

async fn respond(
    request: Request<Incoming>,
    opened: Option<Bytes>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (status, media_type, body) = match route(request, opened).await {
        Ok((media_type, body)) => (StatusCode::OK, media_type, body),
        Err((status, text)) => (status, TEXT, text.into()),
    };
    let response = Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, media_type)
        .header(header::CONTENT_SECURITY_POLICY, POLICY)
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CACHE_CONTROL, "no-store");
    Ok(response.body(Full::new(body)).expect("the headers are constants"))
}

/// The media type and the body of the response.
async fn route(
    request: Request<Incoming>,
    opened: Option<Bytes>,
) -> Result<(&'static str, Bytes), (StatusCode, String)> {
    if !is_from_the_page(&request) {
        let text = "request from another site; open the URL that jangada has printed";
        return Err((StatusCode::FORBIDDEN, text.into()));
    }
    if request.method() == Method::POST && request.uri().path() == "/run" {
        let body = Limited::new(request.into_body(), SCRIPT_BYTES_MAX).collect().await;
        let body = body.map_err(|_| {
            let text = format!("the story is longer than {SCRIPT_BYTES_MAX} bytes; shorten it");
            (StatusCode::PAYLOAD_TOO_LARGE, text)
        })?;
        let script = String::from_utf8_lossy(&body.to_bytes()).parse::<Script>();
        let script = script.map_err(|error| (StatusCode::BAD_REQUEST, error))?;
        return Ok((JSON, script.run().to_json().into()));
    }
    let found = (request.method() == Method::GET).then(|| request.uri().path());
    found.and_then(|path| get(path, opened)).ok_or((StatusCode::NOT_FOUND, "no such page".into()))
}

fn get(path: &str, opened: Option<Bytes>) -> Option<(&'static str, Bytes)> {
    if let Some(function) = path.strip_prefix("/source/") {
        return Some((TEXT, rules::source(function)?.into()));
    }
    if let Some(name) = path.strip_prefix("/stories/") {
        return Some((JSON, STORIES.iter().find(|story| story.name == name)?.to_json().into()));
    }
    match path {
        "/opened" => Some((JSON, opened?)),
        "/contents" => {
            let stories: Vec<_> = STORIES.iter().map(Story::summary).collect();
            let contents =
                json!({"stories": stories, "opened": opened.is_some(), "limit": DURATION_US_MAX});
            Some((JSON, contents.to_string().into()))
        }
        _ => {
            let (_, media_type, content) = FILES.iter().find(|(known, ..)| *known == path)?;
            Some((media_type, Bytes::from_static(content.as_bytes())))
        }
    }
}

/// Whether a request comes from our page and not from another site in the same browser.
///
/// A site that points its own name at 127.0.0.1 (DNS rebinding) shows that name in `Host`. Any
/// other site shows its name in `Origin`. The port is not checked, so that a tunnel can forward it.
fn is_from_the_page(request: &Request<Incoming>) -> bool {
    let value =
        |name: HeaderName| request.headers().get(name).map(|value| value.to_str().unwrap_or(""));
    let host = value(header::HOST).unwrap_or_default();
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    ["127.0.0.1", "localhost", "[::1]"].contains(&name)
        && value(header::ORIGIN).is_none_or(|origin| origin.strip_prefix("http://") == Some(host))
}
