//! Plain HTTP responses, shared by the HTTP endpoints, the gateway and the page.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, Full};

pub(crate) type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// A streaming response body.
pub type StreamBody = http_body_util::combinators::UnsyncBoxBody<Bytes, BodyError>;

pub(crate) type HttpResponse = Response<HttpBody>;

#[derive(Debug)]
pub(crate) struct HttpBody(StreamBody);

impl HttpBody {
    pub(crate) fn new<T>(body: T) -> HttpBody
    where
        T: Body<Data = Bytes, Error: Into<BodyError>> + Send + 'static,
    {
        HttpBody(body.map_err(Into::<BodyError>::into).boxed_unsync())
    }

    pub(crate) fn empty() -> HttpBody {
        HttpBody::from(Bytes::new())
    }
}

impl<T: Into<Bytes>> From<T> for HttpBody {
    fn from(bytes: T) -> HttpBody {
        HttpBody::new(Full::<Bytes>::new(bytes.into()))
    }
}

impl Body for HttpBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Pin::new(&mut self.0).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

pub(crate) fn with_type(content_type: &'static str, body: impl Into<HttpBody>) -> HttpResponse {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// A one-line response in the form of Go's `http.Error`.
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
