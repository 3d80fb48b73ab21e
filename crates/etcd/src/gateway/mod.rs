//! The JSON gateway: each gRPC method as an HTTP path.
//!
//! The format is etcd's: names from the proto files, 64-bit numbers as strings, bytes in base64,
//! and default values omitted. Each request becomes a gRPC call, with the same checks and metrics.
//! Descriptors drive the conversion, so a new method needs only a path in its row of
//! [`METHODS`](crate::methods::METHODS).

mod answer;
mod errors;
mod json;
mod paths;
mod request;
mod timeout;
mod transcoder;
mod translate;
mod websocket;

use http::{HeaderMap, HeaderValue, Method as HttpMethod, Request, StatusCode, header};
use jangada_store::MemberApi;
use prost_reflect::MethodDescriptor;
use tonic::{Code, Status};

use crate::auth::Credentials;
use crate::context::{CommonName, Context, Remote};
use crate::grpc;
use crate::grpc::body::{Body, RequestBody};
use crate::http_common::{HttpBody, HttpResponse};
use crate::methods::{Flow, Method};
use crate::settings::MESSAGE_OVERHEAD_BYTES;
use errors::{ErrorFormat, status_of};
pub(crate) use paths::method_of;
use request::{JsonMessages, OnInvalid, Rest};
use timeout::Deadline;
use translate::Translator;

type Described = MethodDescriptor;

/// HTTP headers with this prefix are passed on as gRPC metadata, without it.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// Handles a request to one of the gateway's paths: a POST, or an upgrade to WebSocket.
pub(crate) async fn answer<B: MemberApi>(
    context: &Context<B>,
    request: Request<HttpBody>,
) -> HttpResponse {
    let errors = ErrorFormat::of(&context.settings.version);
    let Some(method) = method_of(request.uri().path()) else {
        return errors.not_found();
    };
    if websocket::is_upgrade_request(request.headers()) {
        return websocket::open(context, method, request);
    }
    if request.method() != HttpMethod::POST {
        return errors.wrong_method();
    }
    let (head, body) = request.into_parts();
    let deadline = match timeout::of(&head.headers) {
        Ok(deadline) => deadline,
        Err(status) => return errors.response(&status),
    };
    let (remote, common_name) = (head.extensions.get().copied(), head.extensions.get().cloned());
    let sender = Sender { metadata: metadata(&head.headers), remote, common_name };
    answer_post(context, method, sender, deadline, body, Rest::Read).await
}

/// An error response in the gateway's format.
pub(crate) fn error<B>(context: &Context<B>, status: &Status) -> HttpResponse {
    ErrorFormat::of(&context.settings.version).response(status)
}

/// What a request says about its client.
struct Sender {
    metadata: HeaderMap,
    remote: Option<Remote>,
    /// Set only for the requests of the web page.
    common_name: Option<CommonName>,
}

/// Reads JSON requests from `body`, makes the gRPC call, and converts its responses.
async fn answer_post<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    sender: Sender,
    deadline: Deadline,
    body: HttpBody,
    rest: Rest,
) -> HttpResponse {
    let errors = ErrorFormat::of(&context.settings.version);
    let described = json::described(method);
    // A watch continues after its last request; other streams end with theirs.
    let on_invalid = if method == Method::Watch { OnInvalid::Cancel } else { OnInvalid::End };
    let limit = message_bytes_max(context);
    let translator = Translator::new(context);
    let share = context.share.clone();
    let kind = described.input();
    let mut messages = JsonMessages::new(body, kind, limit, on_invalid, translator.clone(), share);
    if method == Method::Txn {
        messages.expect_transaction(context.settings.max_txn_ops);
    }
    let remote = sender.remote.as_ref().map(|remote| &remote.0);
    let common_name = sender.common_name.as_ref().map(|name| &*name.0);
    let credentials = Credentials::new(&sender.metadata, common_name).from(remote);
    let flow = method.description().flow;
    let begun = async {
        let is_small = messages.begin().await?;
        // The sender is checked before the conversion, which takes far longer.
        grpc::check_sender(context, method, credentials, is_small).await?;
        match flow {
            Flow::Unary | Flow::ServerStream => messages.read_single(rest).await,
            Flow::Bidirectional => messages.first().await.map(|()| None),
        }
    };
    let _memory = match begun.await {
        Ok(memory) => memory,
        Err(status) => {
            if rest == Rest::Read {
                messages.discard().await;
            }
            return errors.response(&status);
        }
    };
    if flow == Flow::Bidirectional {
        messages.set_limit(context.stream_limit(credentials, limit));
    }
    let refusal = messages.refusal();
    let answering = call_grpc(context, method, credentials, messages);
    if flow == Flow::Unary {
        let answered = timeout::within(deadline, async {
            answer::unary(context, &translator, answering.await?, &described).await
        });
        return match answered.await {
            Ok(body) => with_json(StatusCode::OK, body),
            Err(status) => errors.response(&status),
        };
    }
    let begun = match answering.await {
        Ok(body) => {
            let (share, kind) = (context.share.clone(), described.output());
            let is_watch = method == Method::Watch;
            let writer = answer::LineWriter { translator, share, kind, is_watch };
            answer::Lines::begin(body, writer, deadline, refusal, errors).await
        }
        Err(status) => Err(status),
    };
    match begun {
        Ok(lines) => with_json(StatusCode::OK, HttpBody::new(lines)),
        Err(status) => with_json(status_of(status.code()), errors.line(&status)),
    }
}

/// Makes the call within this process. Returns the response body, or the status of a call that
/// failed at once.
async fn call_grpc<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    messages: JsonMessages,
) -> Result<Body, Status> {
    let row = method.description();
    let path = format!("/{}/{}", row.service, row.name);
    let messages = RequestBody::Local(Box::pin(messages));
    let response = grpc::answer(context, &path, credentials, messages).await;
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(response.into_body()),
    }
}

/// The longest JSON request, in bytes. Base64 adds a third, and so do field names, so no valid
/// request exceeds twice gRPC's limit.
fn message_bytes_max<B>(context: &Context<B>) -> usize {
    context.settings.max_request_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES).saturating_mul(2)
}

/// The gRPC metadata for a request's headers, including its token and its trace. As in etcd, a
/// client's certificate does not identify a user here.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        if let Some(name) = name.as_str().strip_prefix(METADATA_PREFIX)
            && let Ok(name) = http::HeaderName::try_from(name)
        {
            metadata.append(name, value.clone());
        } else if jangada_ops::traces::TRACE_HEADERS.contains(&name.as_str()) {
            metadata.append(name, value.clone());
        }
    }
    if let Some(token) = headers.get(header::AUTHORIZATION) {
        let bytes = token.as_bytes();
        let bare = bytes.strip_prefix(b"Bearer ").unwrap_or(bytes);
        let bare = HeaderValue::from_bytes(bare).expect("part of a value is a value");
        metadata.insert("token", bare.clone());
        metadata.insert(header::AUTHORIZATION, bare);
    }
    metadata
}

/// The error when the client's timeout has passed, with Go's text.
fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

fn with_json(status: StatusCode, body: impl Into<HttpBody>) -> HttpResponse {
    let mut answer = HttpResponse::new(body.into());
    *answer.status_mut() = status;
    let kind = HeaderValue::from_static("application/json");
    answer.headers_mut().insert(header::CONTENT_TYPE, kind);
    answer
}
