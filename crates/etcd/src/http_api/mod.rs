//! The HTTP API: health, metrics, version, the JSON gateway and the web page.
//!
//! Errors look like those of Go's library. Everything but the gateway and the page is read-only.

mod health;

use futures_util::future::{BoxFuture, ready};
use http::{HeaderValue, Method, Request, Response, header};
use http_body::Body as _;
use jangada_listen::{Client, ResponseMemory};
use jangada_store::MemberApi;
use serde::Serialize;

use crate::context::Context;
use crate::gateway;
use crate::grpc::body::Body;
use crate::http_common::{HttpBody, HttpResponse, method_not_allowed, not_found, text, with_type};
use crate::settings::Settings;
use crate::ui;

/// Which endpoints a listener serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scope {
    All,
    MetricsAndHealth,
}

/// Handles one request unless a foreign web page may have sent it, and adds the CORS headers.
pub(crate) async fn answer<B: MemberApi>(
    context: &Context<B>,
    scope: Scope,
    client: &Client,
    request: Request<HttpBody>,
) -> Response<Body> {
    let browsers = &context.settings.browsers;
    if let Err(refusal) = browsers.check(&request, client) {
        return text(refusal.status, &refusal.text).map(Body::Http);
    }
    let origin = browsers.allowed_origin(&request);
    let mut response = if request.method() == Method::OPTIONS {
        Response::new(HttpBody::empty())
    } else {
        let method = request.method().clone();
        framed(&method, route(context, scope, client, request).await)
    };
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(
            header::ACCESS_CONTROL_ALLOW_METHODS,
            HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"),
        );
        headers.insert(
            header::ACCESS_CONTROL_ALLOW_HEADERS,
            HeaderValue::from_static("accept, content-type, authorization"),
        );
    }
    response.map(Body::Http)
}

fn route<'a, B: MemberApi>(
    context: &'a Context<B>,
    scope: Scope,
    client: &'a Client,
    request: Request<HttpBody>,
) -> BoxFuture<'a, HttpResponse> {
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let path = uri.path();
    let below = |prefix: &str| path.strip_prefix(prefix).filter(|rest| !rest.is_empty());
    let is_check = |prefix: &str| below(prefix).is_some_and(|check| !check.contains('/'));
    let is_gateway = below("/v3/").or(below("/v3beta/")).is_some();
    let is_page = path == "/" || below("/ui/").is_some();
    match path {
        "/metrics" => Box::pin(exposition(context)),
        "/health" => Box::pin(health::health(context, method, uri)),
        _ if path == "/livez" || is_check("/livez/") => {
            Box::pin(health::checks(context, method, uri, "livez"))
        }
        _ if path == "/readyz" || is_check("/readyz/") => {
            Box::pin(health::checks(context, method, uri, "readyz"))
        }
        _ if scope == Scope::MetricsAndHealth => Box::pin(ready(not_found())),
        "/version" => Box::pin(ready(version(&context.settings, &method))),
        "/debug/vars" => Box::pin(ready(variables(&context.settings, &method))),
        _ if is_gateway && context.settings.grpc_gateway => {
            Box::pin(gateway::answer(context, request))
        }
        _ if is_page && context.settings.has_page() || below("/jangada/").is_some() => {
            Box::pin(ui::answer(context, client, request))
        }
        _ => Box::pin(ready(not_found())),
    }
}

/// Sets the response's length, and removes the body where RFC 9110 §9.3 allows none: HEAD gets only
/// the length, and a successful CONNECT gets neither.
fn framed(method: &Method, mut response: HttpResponse) -> HttpResponse {
    if method == Method::CONNECT && response.status().is_success() {
        return response.map(|_| HttpBody::empty());
    }
    if let Some(length) = response.body().size_hint().exact() {
        response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
    if method == Method::HEAD {
        *response.body_mut() = HttpBody::empty();
    }
    response
}

/// The body of `/version`. The fields are in etcd's order.
#[derive(Serialize)]
struct VersionAnswer<'a> {
    etcdserver: &'a str,
    etcdcluster: &'a str,
    storage: &'a str,
}

fn version(settings: &Settings, method: &Method) -> HttpResponse {
    if method != Method::GET {
        return method_not_allowed();
    }
    let version = &settings.version;
    let answer = VersionAnswer {
        etcdserver: &version.server,
        etcdcluster: &version.cluster,
        storage: &version.storage,
    };
    let body = serde_json::to_string(&answer).expect("three strings can be written as JSON");
    with_type("application/json", body)
}

/// Answers `/debug/vars` in the format of Go's `expvar`, which monitoring agents read.
fn variables(settings: &Settings, method: &Method) -> HttpResponse {
    if method != Method::GET {
        return method_not_allowed();
    }
    let variables = jangada_ops::variables(&settings.command_line);
    with_type("application/json; charset=utf-8", variables.to_string())
}

/// About the length of `/metrics`, in bytes.
const EXPOSITION_BYTES: usize = 128 << 10;

/// Answers `/metrics`, which takes about a millisecond.
async fn exposition<B: MemberApi>(context: &Context<B>) -> HttpResponse {
    let _room = ResponseMemory::wait_for(&context.share, EXPOSITION_BYTES).await;
    let body = context.metrics.render(&context.api, &context.settings, context.audit_log.as_ref());
    with_type(
        jangada_ops::prometheus::CONTENT_TYPE,
        ResponseMemory::count(&context.share, body.into()),
    )
}
