//! Plain HTTP responses and origin checks.

use axum::body::Body;
use http::{HeaderValue, Request, Response, StatusCode, header};

pub(crate) type HttpResponse = Response<Body>;

pub(crate) fn allowed_origin<T>(request: &Request<T>, list: &[String]) -> Option<HeaderValue> {
    if list.iter().any(|origin| origin == "*") {
        return Some(HeaderValue::from_static("*"));
    }
    let origin = request.headers().get(header::ORIGIN)?;
    list.iter().any(|allowed| allowed.as_bytes() == origin.as_bytes()).then(|| origin.clone())
}

/// CORS is not enough: a browser lets any page send a POST or open a WebSocket.
pub(crate) fn origin_may_call<T>(request: &Request<T>, list: &[String]) -> bool {
    let text = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok());
    let host = request.uri().authority().map(|host| host.as_str()).or(text("host"));
    let is_own = |origin: &str| origin.split_once("://").is_some_and(|(_, of)| Some(of) == host);
    !request.headers().contains_key(header::ORIGIN)
        || allowed_origin(request, list).is_some()
        || text("origin").is_some_and(is_own)
        // Behind a proxy that changes the host.
        || text("sec-fetch-site") == Some("same-origin")
}

pub(crate) fn with_type(content_type: &'static str, body: impl Into<Body>) -> HttpResponse {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(crate) fn text(status: StatusCode, line: &str) -> HttpResponse {
    let mut response = with_type("text/plain; charset=utf-8", format!("{line}\n"));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub(crate) fn method_not_allowed() -> HttpResponse {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    response
}

pub(crate) fn not_found() -> HttpResponse {
    text(StatusCode::NOT_FOUND, "404 page not found")
}
