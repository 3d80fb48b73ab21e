//! The HTTP API: health, metrics, version, the JSON gateway and the web page.

mod health;

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::routing::any;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use serde::Serialize;
use tower::Service;

use crate::context::{Context, Transport};
use crate::gateway;
use crate::grpc::body::Body;
use crate::http_common::{
    HttpResponse, allowed_origin, method_not_allowed, not_found, text, with_type,
};
use crate::member_api::MemberApi;
use crate::metrics;
use crate::settings::Settings;
use crate::ui;

fn metrics_paths<B: MemberApi>() -> Router<Context<B>> {
    Router::new()
        .route("/metrics", any(exposition::<B>))
        .route("/health", any(health::health::<B>))
        .route("/livez", any(health::livez::<B>))
        .route("/livez/{check}", any(health::livez::<B>))
        .route("/readyz", any(health::readyz::<B>))
        .route("/readyz/{check}", any(health::readyz::<B>))
        .fallback(|| async { not_found() })
}

pub(crate) fn metrics_router<B: MemberApi>(context: Context<B>) -> Router {
    metrics_paths().with_state(context)
}

pub(crate) fn router<B: MemberApi>(context: Context<B>) -> Router {
    let with_gateway = context.settings.grpc_gateway;
    let router = metrics_paths().route("/version", any(version::<B>));
    let router = router.route("/debug/vars", any(variables));
    let router = match with_gateway {
        true => router
            .route("/v3/{*path}", any(through_gateway::<B>))
            .route("/v3beta/{*path}", any(through_gateway::<B>)),
        false => router,
    };
    let router = match context.settings.has_page() {
        true => router.route("/", any(page::<B>)).route("/ui/{*path}", any(page::<B>)),
        false => router,
    };
    router.with_state(context)
}

pub(crate) async fn answer(
    router: &Router,
    settings: &Settings,
    transport: Transport,
    request: Request<axum::body::Body>,
) -> Response<Body> {
    if !host_is_allowed(&request, transport, &settings.host_whitelist) {
        let sentence = "the request is for a host that --host-whitelist does not name; add the \
                        host to it, or ask by a name that it has";
        return text(StatusCode::MISDIRECTED_REQUEST, sentence).map(Body::Http);
    }
    let origin = allowed_origin(&request, &settings.cors);
    let mut response = if request.method() == Method::OPTIONS {
        Response::new(axum::body::Body::empty())
    } else {
        let answered: Result<HttpResponse, Infallible> = router.clone().call(request).await;
        answered.unwrap_or_else(|never| match never {})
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

#[derive(Serialize)]
struct VersionAnswer<'a> {
    etcdserver: &'a str,
    etcdcluster: &'a str,
    storage: &'a str,
}

async fn version<B: MemberApi>(State(context): State<Context<B>>, method: Method) -> HttpResponse {
    if method != Method::GET {
        return method_not_allowed();
    }
    let version = &context.settings.version;
    let answer = VersionAnswer {
        etcdserver: &version.server,
        etcdcluster: &version.cluster,
        storage: &version.storage,
    };
    let body = serde_json::to_string(&answer).expect("three strings can be written as JSON");
    with_type("application/json", body)
}

/// Go's `expvar`, which monitoring agents read.
async fn variables(method: Method) -> HttpResponse {
    if method != Method::GET {
        return method_not_allowed();
    }
    with_type("application/json; charset=utf-8", metrics::variables().to_string())
}

async fn through_gateway<B: MemberApi>(
    State(context): State<Context<B>>,
    request: Request<axum::body::Body>,
) -> HttpResponse {
    gateway::answer(&context, request).await
}

async fn page<B: MemberApi>(
    State(context): State<Context<B>>,
    request: Request<axum::body::Body>,
) -> HttpResponse {
    ui::answer(&context, request).await
}

/// Rendering runs on the member's thread: a low-priority thread could hold a lock that the member
/// waits for.
const EXPOSITION_TIME: Duration = Duration::from_millis(1);

async fn exposition<B: MemberApi>(
    State(context): State<Context<B>>,
    request: Request<axum::body::Body>,
) -> HttpResponse {
    let Context { share, backlog, .. } = context.for_request(request.extensions());
    loop {
        backlog.room().await;
        share.may_block(EXPOSITION_TIME, |time| context.api.pause(time)).await;
        // Earlier requests may have filled the backlog meanwhile.
        if !backlog.is_full() {
            break;
        }
    }
    let body = context.metrics.render(&context.api, &context.settings);
    with_type(crate::prometheus::CONTENT_TYPE, backlog.counted(body.into()))
}

/// Prevents DNS rebinding (CVE-2018-5702). Over TLS, the browser checks the certificate.
fn host_is_allowed<T>(request: &Request<T>, transport: Transport, list: &[String]) -> bool {
    if transport == Transport::Tls || list.is_empty() || list.iter().any(|host| host == "*") {
        return true;
    }
    let header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let host = match (request.uri().host(), header) {
        (Some(host), _) => host,
        (None, Some(host)) => without_port(host),
        (None, None) => return false,
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    list.iter().any(|allowed| allowed == host)
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(uri: &str, headers: &[(&str, &str)]) -> Request<()> {
        let mut request = Request::builder().uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).expect("the request is well formed")
    }

    #[test]
    fn a_host_is_known_by_its_name_alone() {
        let list = ["db.example".to_owned(), "::1".to_owned()];
        let plain = |request, list| host_is_allowed(&request, Transport::Plain, list);
        let allowed = |host| plain(request("/health", &[("host", host)]), &list[..]);
        assert!(allowed("db.example"));
        assert!(allowed("db.example:2379"));
        assert!(allowed("[::1]:2379"));
        assert!(!allowed("evil.example:2379"));
        assert!(!plain(request("/health", &[]), &list));
        assert!(plain(request("http://db.example:2379/health", &[]), &list));
        assert!(plain(request("/health", &[]), &["*".to_owned()]));
        let evil = request("/health", &[("host", "evil.example")]);
        assert!(host_is_allowed(&evil, Transport::Tls, &list));
    }

    #[test]
    fn an_origin_is_echoed_only_if_it_is_on_the_list() {
        let list = ["https://a.example".to_owned()];
        let allowed = |origin| allowed_origin(&request("/", &[("origin", origin)]), &list);
        assert_eq!(allowed("https://a.example").expect("it is on the list"), "https://a.example");
        assert_eq!(allowed("https://b.example"), None);
        assert_eq!(allowed_origin(&request("/", &[]), &["*".to_owned()]).expect("all are"), "*");
    }
}
