//! The service that all connections share. It dispatches requests to gRPC or HTTP by their content
//! type.

use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Request, Response, header};
use jangada_listen::http2::Incoming;
use jangada_listen::{Client, Limiter, Limits, Share};
use jangada_ops::audit::AuditLog;
use jangada_ops::traces::Tracer;
use jangada_store::MemberApi;
use tonic::Status;

use crate::auth::{Credentials, Guard};
use crate::context::{Caller, Context, Remote};
use crate::grpc;
use crate::grpc::body::{Body, RequestBody, StreamBody};
use crate::http_api::{self, Scope};
use crate::http_common::HttpBody;
use crate::methods::Method;
use crate::metrics::Metrics;
use crate::settings::Settings;

/// The API of one member. Clones share the same state.
#[derive(Clone, Debug)]
pub struct ApiService<B> {
    inner: Arc<Inner<B>>,
}

/// The service's state, behind one reference count because every request clones a handle.
#[derive(Clone, Debug)]
struct Inner<B> {
    context: Context<B>,
    /// The HTTP paths that are served.
    scope: Scope,
    /// Whether the service accepts gRPC calls.
    calls: bool,
    /// The limiter of this service's clients.
    limiter: Limiter,
}

impl<B: MemberApi> ApiService<B> {
    /// Creates the API of a member.
    #[must_use]
    pub fn new(api: B, settings: Settings, metrics: Arc<Metrics>) -> ApiService<B> {
        let guard = Arc::new(Guard::new(&settings.auth));
        let shutdown = api.shutdown().clone();
        let settings = Arc::new(settings);
        let limiter = Limiter::new(&settings.limits);
        metrics.follow(limiter.clone());
        let (share, caller) = (limiter.local_share(), Arc::default());
        let (audit_log, tracer) = (None, None);
        let context =
            Context { api, settings, metrics, guard, shutdown, audit_log, tracer, share, caller };
        let scope = Scope::All;
        ApiService { inner: Arc::new(Inner { context, scope, calls: true, limiter }) }
    }

    /// The same service, which records changes and refusals in `audit_log` if there is one.
    #[must_use]
    pub fn with_audit_log(self, audit_log: Option<AuditLog>) -> ApiService<B> {
        let mut inner = Arc::unwrap_or_clone(self.inner);
        inner.context.audit_log = audit_log;
        ApiService { inner: Arc::new(inner) }
    }

    /// The same service, which traces unary calls with `tracer` if there is one.
    #[must_use]
    pub fn with_tracer(self, tracer: Option<Tracer>) -> ApiService<B> {
        let mut inner = Arc::unwrap_or_clone(self.inner);
        inner.context.tracer = tracer;
        ApiService { inner: Arc::new(inner) }
    }

    /// The service for `--listen-metrics-urls`: only metrics and health, without authentication.
    #[must_use]
    pub fn for_metrics(&self) -> ApiService<B> {
        let context = &self.inner.context;
        let browsers = context.settings.browsers.for_metrics();
        let settings = Settings { browsers, ..Settings::clone(&context.settings) };
        let context = Context { settings: Arc::new(settings), ..context.clone() };
        let scope = Scope::MetricsAndHealth;
        // A limiter of their own, so that API clients cannot lock out a scraper or a probe.
        let limiter = Limiter::new(&Limits::least());
        ApiService { inner: Arc::new(Inner { context, scope, calls: false, limiter }) }
    }

    /// The service for `--listen-client-http-urls`: everything but gRPC.
    #[must_use]
    pub fn without_grpc(&self) -> ApiService<B> {
        ApiService { inner: Arc::new(Inner { calls: false, ..Inner::clone(&self.inner) }) }
    }

    /// The service for a new connection, which takes what it needs from `share`.
    pub(crate) fn for_connection(&self, share: Share, client: &Client) -> ApiService<B> {
        let mut inner = Inner::clone(&self.inner);
        let caller = Caller::new(client);
        (inner.context.share, inner.context.caller) = (share, Arc::new(caller));
        ApiService { inner: Arc::new(inner) }
    }

    /// The settings that the service was created with.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.inner.context.settings
    }

    /// The limiter of this service's clients, which another front of the member may share.
    #[must_use]
    pub fn client_limiter(&self) -> &Limiter {
        &self.inner.limiter
    }

    pub(crate) fn context(&self) -> &Context<B> {
        &self.inner.context
    }

    /// Handles one unary gRPC call without a connection or a runtime.
    ///
    /// # Errors
    /// The status that the client would get.
    pub async fn answer_message(
        &self,
        method: Method,
        metadata: &HeaderMap,
        message: Bytes,
    ) -> Result<Bytes, Status> {
        let credentials = Credentials::of_metadata(metadata);
        grpc::answer_message(&self.inner.context, method, credentials, message).await
    }

    /// As [`ApiService::answer_message`], for a client whose certificate has this common name.
    ///
    /// # Errors
    /// The status that the client would get.
    pub async fn answer_message_of(
        &self,
        common_name: &str,
        method: Method,
        metadata: &HeaderMap,
        message: Bytes,
    ) -> Result<Bytes, Status> {
        let credentials = Credentials::of_certificate(metadata, common_name);
        grpc::answer_message(&self.inner.context, method, credentials, message).await
    }

    /// Handles a bidirectional call without a connection or a runtime. Requests and responses are
    /// gRPC frames; the status comes last.
    ///
    /// # Errors
    /// The status that the client would get before any response, or `Unimplemented` if `method` is
    /// not bidirectional.
    pub async fn answer_stream<R>(
        &self,
        method: Method,
        metadata: &HeaderMap,
        requests: R,
    ) -> Result<StreamBody, Status>
    where
        R: http_body::Body<Data = Bytes, Error: std::fmt::Display> + Send + Unpin + 'static,
    {
        grpc::answer_stream(&self.inner.context, method, metadata, requests).await
    }

    /// Handles a request on an HTTP/2 connection, which may be a gRPC call.
    pub(crate) async fn answer(
        &self,
        head: Parts,
        body: Incoming,
        client: &Client,
    ) -> Response<Body> {
        let body = RequestBody::Wire(body);
        if self.inner.calls && is_grpc(&head.headers) {
            let credentials = Credentials::new(&head.headers, client.common_name.as_deref());
            let credentials = credentials.from(client.remote.as_ref());
            return grpc::answer(&self.inner.context, head.uri.path(), credentials, body).await;
        }
        let request = Request::from_parts(head, HttpBody::new(body));
        // Boxed, so that this rare case does not enlarge every call's future.
        Box::pin(self.answer_http(request, client)).await
    }

    /// Handles a plain HTTP request of any version.
    pub(crate) async fn answer_http(
        &self,
        mut request: Request<HttpBody>,
        client: &Client,
    ) -> Response<Body> {
        let Inner { context, scope, .. } = &*self.inner;
        // The gateway passes the address on to the gRPC call that it makes.
        if let Some(remote) = client.remote {
            request.extensions_mut().insert(Remote(remote));
        }
        http_api::answer(context, *scope, client, request).await
    }
}

fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}
