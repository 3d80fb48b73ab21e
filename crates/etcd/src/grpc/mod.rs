//! Checks and counts gRPC calls, by the rules in the table of methods (`crate::methods`).
//! `dispatch.rs` then calls the handler. Each service has a module of its own.
//!
//! Messages are framed here instead of in tonic, which saves a fifth of a call's CPU time.
//!
//! Invariants:
//! 1. Every call of a known method is counted once when it starts and once when it ends, even if
//!    its client disconnects.

mod auth;
pub(crate) mod body;
pub(crate) mod cluster;
mod deferred;
mod dispatch;
mod election;
mod encoded_response;
pub(crate) mod framing;
mod gzip;
mod header;
mod health;
mod kv;
mod lease;
mod lock;
mod lock_queue;
pub(crate) mod maintenance;
pub(crate) mod messages;
mod once_then_pending;
mod outgoing;
mod quota;
mod range_stream;
mod slow_call;
mod snapshot;
mod standby;
mod streams;
pub(crate) mod watch;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::Body as _;
use jangada_listen::http2::Incoming;
use jangada_listen::{Ended, MESSAGE_TIMEOUT, Resource, SMALL_BYTES};
use jangada_ops::Startup;
use jangada_ops::traces::Tracer;
use jangada_store::MemberApi;
use prost::Message;
use tonic::{Code, Status};

use crate::audit;
use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;
use crate::grpc::body::{Body, RequestBody, StreamBody};
use crate::methods::{CatchingUp, Flow, Method, Quarantined};
use crate::metrics::Metrics;
use crate::settings::MESSAGE_OVERHEAD_BYTES;
pub(crate) use encoded_response::EncodedResponse;
use gzip::Encoding;
pub(crate) use kv::{barrier, before_read, read_few};
pub(crate) use lock_queue::hexadecimal as lease_id_text;
use once_then_pending::OnceThenPending;
use outgoing::Outgoing;
use slow_call::TimedCall;

/// Handles one gRPC call: finds the method for `path`, checks the caller, and runs the handler.
pub(crate) async fn answer<B: MemberApi>(
    context: &Context<B>,
    path: &str,
    credentials: Credentials<'_>,
    body: RequestBody,
) -> Response<Body> {
    let method = match Method::of_path(path) {
        Ok(method) => method,
        Err(description) => return framing::failure(Status::unimplemented(description)),
    };
    let call = Call::begin(&context.metrics, method);
    // The JSON gateway passes metadata on, but never compresses.
    let encoding = match &body {
        RequestBody::Wire(_) => Encoding::of(credentials.headers),
        RequestBody::Local(_) => Ok(Encoding::Identity),
    };
    let encoding = match encoding {
        Ok(encoding) => encoding,
        Err(status) => return call.failed(status),
    };
    if let Err(status) = context.admit(method.description().flow, credentials) {
        return call.failed(status);
    }
    if let Err(error) = check_call(context, method, credentials).await {
        return call.refused(context, credentials, error.into());
    }
    let response = match method.description().flow {
        Flow::Unary => {
            let message = match receive(context, method, credentials, body, encoding).await {
                Ok(message) => message,
                Err(status) => return call.refused(context, credentials, status),
            };
            let answered = match &context.tracer {
                None => unary(context, method, credentials, message).await,
                Some(tracer) => {
                    Box::pin(unary_traced(context, tracer, method, credentials, message)).await
                }
            };
            match answered {
                Ok(response) => call.succeeded(context, response.counted_in(&context.share)),
                Err(status) => call.failed(status),
            }
        }
        Flow::ServerStream => {
            // Boxed, to keep other calls' futures small.
            Box::pin(answer_server_stream(context, credentials, body, encoding, call)).await
        }
        Flow::Bidirectional => answer_bidirectional(context, credentials, body, encoding, call),
    };
    let response = match method {
        Method::Status => maintenance::with_own_version(context, credentials.headers, response),
        _ => response,
    };
    match encoding {
        Encoding::Identity => response,
        Encoding::Gzip => gzip::response(context, method, response),
    }
}

/// Handles a call with one request and a stream of responses.
async fn answer_server_stream<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    body: RequestBody,
    encoding: Encoding,
    call: Call,
) -> Response<Body> {
    match receive(context, call.method, credentials, body, encoding).await {
        Ok(message) => dispatch::server_stream(context, credentials, message, call).await,
        Err(status) => call.refused(context, credentials, status),
    }
}

/// Handles a call with streams in both directions.
fn answer_bidirectional<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    body: RequestBody,
    encoding: Encoding,
    mut call: Call,
) -> Response<Body> {
    if encoding == Encoding::Gzip || matches!(body, RequestBody::Local(_)) {
        call.event_buffers = watch::EventBuffers::Copied;
    }
    let requests = match body {
        RequestBody::Wire(body) if encoding == Encoding::Gzip => {
            Box::new(gzip::requests(context, call.method, credentials, body))
        }
        body => messages::of_body(context, credentials, body),
    };
    match dispatch::bidirectional(context, credentials, requests, call) {
        Ok(body) => framing::success(Body::Stream(body)),
        Err(status) => framing::failure(status),
    }
}

/// Handles a unary call whose message was received already: [`answer`] without a connection.
pub(crate) async fn answer_message<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    message: Bytes,
) -> Result<Bytes, Status> {
    let mut call = Call::begin(&context.metrics, method);
    let answered = match check_call(context, method, credentials).await {
        Ok(()) => unary(context, method, credentials, message).await,
        Err(error) => Err(error.into()),
    };
    let message = match answered {
        Ok(response) => {
            call.answered(response.message_bytes());
            response.into_message(context).await
        }
        Err(status) => Err(status),
    };
    call.end(message.as_ref().map_or_else(Status::code, |_| Code::Ok));
    message
}

/// Handles a bidirectional call: [`answer`] without a connection.
pub(crate) async fn answer_stream<B: MemberApi, R>(
    context: &Context<B>,
    method: Method,
    metadata: &HeaderMap,
    requests: R,
) -> Result<StreamBody, Status>
where
    R: http_body::Body<Data = Bytes, Error: std::fmt::Display> + Send + Unpin + 'static,
{
    let mut call = Call::begin(&context.metrics, method);
    let credentials = Credentials::of_metadata(metadata);
    if let Err(error) = check_call(context, method, credentials).await {
        let status = Status::from(error);
        call.end(status.code());
        return Err(status);
    }
    let requests = messages::Messages::new(requests, message_bytes_max(context));
    dispatch::bidirectional(context, credentials, requests, call)
}

/// Handles a unary call, and logs it if it was slow or refused.
async fn unary<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    message: Bytes,
) -> Result<EncodedResponse, Status> {
    let timed = TimedCall::begin(&context.metrics.ops.slow, method, credentials, &message);
    let answered = dispatch::unary(context, method, credentials, message).await;
    if let Err(status) = &answered {
        let request = || timed.describe_refused(context.api.store());
        audit::record_refusal(context, method, credentials, status.message(), request);
    }
    let took = timed.end(&answered);
    if answered.is_ok() {
        context.metrics.note_call(method, took);
    }
    answered
}

/// As [`unary`], within a trace if the call is sampled.
async fn unary_traced<B: MemberApi>(
    context: &Context<B>,
    tracer: &Tracer,
    method: Method,
    credentials: Credentials<'_>,
    message: Bytes,
) -> Result<EncodedResponse, Status> {
    let row = method.description();
    let header = |name: &str| std::str::from_utf8(first_value(credentials.headers, name)?).ok();
    let trace = tracer.begin((row.service, row.name), credentials.remote.copied(), header);
    let call = unary(context, method, credentials, message);
    let Some(trace) = trace else { return call.await };
    trace
        .run(call, |answered| {
            answered.as_ref().err().map(|status| (status.code() as i32, status.message()))
        })
        .await
}

/// A decoded request.
pub(crate) struct Received<M> {
    message: M,
    /// The size of its encoding, without the prefix.
    bytes: usize,
}

/// Receives a call's single message. A message that arrives after the headers is authorised again,
/// since permissions may have changed.
async fn receive<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    body: RequestBody,
    encoding: Encoding,
) -> Result<Bytes, Status> {
    let was_buffered = body.size_hint().exact().is_some() && encoding == Encoding::Identity;
    let message = match body {
        RequestBody::Wire(body) if encoding == Encoding::Gzip => {
            Box::pin(gzip::request(context, method, credentials, body)).await?
        }
        RequestBody::Wire(body) if !was_buffered => {
            Box::pin(wait_for_message(context, method, credentials, body)).await?
        }
        body => framing::read_message(body, message_bytes_max(context)).await?,
    };
    if !was_buffered {
        Box::pin(check_call(context, method, credentials)).await?;
    }
    context.metrics.received_bytes.add(message.len() as u64);
    Ok(message)
}

/// Waits for a message that did not arrive with its headers. A large one is buffered only for a
/// sender with valid credentials, and only until [`MESSAGE_TIMEOUT`].
async fn wait_for_message<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    mut body: Incoming,
) -> Result<Bytes, Status> {
    let receiving = async {
        let length = framing::read_length(&mut body, message_bytes_max(context)).await?;
        if length < SMALL_BYTES {
            return framing::read_rest(&mut body, length).await;
        }
        context.guard.check_sender(&context.api, method, credentials, false).await?;
        let memory = context.share.reserve(Resource::Requests, length).await;
        Ok(memory.attach(framing::read_rest(&mut body, length).await?))
    };
    tokio::select! {
        biased;
        received = receiving => received,
        () = context.api.pause(MESSAGE_TIMEOUT) => Err(message_timed_out()),
    }
}

/// The status for a message that has not arrived in time. With any code but `Unavailable`, etcd's
/// client would discard all leases that it renews on the stream.
pub(crate) fn message_timed_out() -> Status {
    let seconds = MESSAGE_TIMEOUT.as_secs();
    Status::unavailable(format!("the message did not arrive within {seconds} seconds; try again"))
}

/// Rejects and counts a call with an invalid token, or a large message without one, before the
/// message is received. A small message without a token is rejected by its handler, as in etcd.
pub(crate) async fn check_sender<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    is_small: bool,
) -> Result<(), Status> {
    let checked = context.guard.check_sender(&context.api, method, credentials, is_small).await;
    checked.map_err(|error| {
        let status = Status::from(error);
        Call::begin(&context.metrics, method).end(status.code());
        audit::record_refusal(context, method, credentials, status.message(), String::new);
        status
    })
}

/// The longest request message that is received, in bytes.
fn message_bytes_max<B>(context: &Context<B>) -> usize {
    context.settings.max_request_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES)
}

/// Decodes a request. One with many fields is decoded on another thread.
fn decode<B: MemberApi, M: Message + Default + 'static>(
    context: &Context<B>,
    message: Bytes,
) -> impl Future<Output = Result<Received<M>, Status>> + Send {
    decode_checked(context, message, |_| Ok(()))
}

/// As [`decode`], for a message that may take much more memory decoded than encoded. If it has many
/// fields, `check` runs first.
async fn decode_checked<B: MemberApi, M: Message + Default + 'static>(
    context: &Context<B>,
    message: Bytes,
    check: impl FnOnce(&[u8]) -> Result<(), ApiError> + Send + 'static,
) -> Result<Received<M>, Status> {
    let bytes = message.len();
    let message = match framing::try_decode_inline(message) {
        Ok(decoded) => decoded?,
        Err(message) => {
            let decoding = context.compute(move || {
                check(&message)?;
                framing::decode(message)
            });
            decoding.await?
        }
    };
    Ok(Received { message, bytes })
}

/// How often a call to a starting member checks for a leader: about as long as a member takes to
/// find the leader of a healthy cluster.
const LEADER_POLL: Duration = Duration::from_millis(20);

/// Checks all that does not depend on a call's message: the member's state, the metadata and the
/// user.
pub(crate) async fn check_call<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
) -> Result<(), ApiError> {
    let mut status = context.api.status();
    // Clients reconnect as soon as a member listens, and `etcdctl watch` exits without a leader.
    while status.is_starting && wants_leader(credentials.headers) {
        context.api.pause(LEADER_POLL).await;
        status = context.api.status();
    }
    check_metadata(status, method, credentials.headers)?;
    if waits_for_leader(status, method)? {
        Box::pin(kv::barrier(context)).await?;
    }
    context.guard.check_method(&context.api, method, credentials).await
}

/// Whether the call waits for a restarted member to catch up. [`CatchingUp`] gives the reasons.
fn waits_for_leader(status: jangada_ops::Status, method: Method) -> Result<bool, ApiError> {
    use CatchingUp::{AlwaysWaits, Inspects, ListsMembers, Maintains, Reads, Serves, Waits};
    let rule = method.description().catching_up;
    Ok(match (status.startup, rule) {
        (Startup::CaughtUp, _) | (_, Serves) => false,
        (Startup::Complete, _) => rule == AlwaysWaits,
        // Until it applies an entry, a member knows only the members in its own flags.
        (Startup::Joining, ListsMembers) if status.applied_index == 0 => false,
        // The store may be empty only because its volume is missing.
        (Startup::Joining, Reads | ListsMembers | Inspects | Maintains) => true,
        (Startup::Crashed, Inspects) => return Err(ApiError::Crashed),
        (Startup::Crashed, Reads | ListsMembers | Maintains) => false,
        (Startup::Joining | Startup::Crashed, Waits | AlwaysWaits) => true,
    })
}

/// Rejects a call that this member cannot serve in its present role, or whose metadata demands what
/// it lacks.
fn check_metadata(
    status: jangada_ops::Status,
    method: Method,
    metadata: &HeaderMap,
) -> Result<(), ApiError> {
    // A removed member would never learn the outcome of a write.
    if status.is_removed {
        return Err(ApiError::Stopped);
    }
    let row = method.description();
    if status.is_learner && !row.is_for_learners {
        return Err(ApiError::NotSupportedForLearner);
    }
    if status.is_quarantined {
        match row.quarantined {
            Quarantined::Corrupt => return Err(ApiError::Corrupt),
            Quarantined::Unhealthy => return Err(ApiError::Unhealthy),
            Quarantined::Runs => {}
        }
    }
    if let Some(version) = first_value(metadata, "client-api-version")
        && std::str::from_utf8(version).is_err()
    {
        return Err(ApiError::InvalidClientApiVersion);
    }
    if !status.expects_leader() && wants_leader(metadata) {
        return Err(ApiError::NoLeader);
    }
    Ok(())
}

/// Whether the client has asked for an error while the member knows no leader (etcd's
/// `WithRequireLeader`).
pub(crate) fn wants_leader(metadata: &HeaderMap) -> bool {
    metadata.get("hasleader").is_some_and(|value| value == "true")
}

/// The first value of a metadata key. A call has so few headers that a scan is faster than hashing
/// the name.
fn first_value<'a>(metadata: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    metadata.iter().find(|(key, _)| key.as_str() == name).map(|(_, value)| value.as_bytes())
}

/// A call in progress, which keeps its metrics (invariant 1). If it is dropped before its end, it
/// counts as cancelled.
pub(crate) struct Call {
    metrics: Arc<Metrics>,
    method: Method,
    /// When the call began, if its duration is measured.
    began: Option<Instant>,
    ended: bool,
    /// How the memory of its events counts, if it is a watch.
    event_buffers: watch::EventBuffers,
}

impl Call {
    fn begin(metrics: &Arc<Metrics>, method: Method) -> Call {
        let metrics = Arc::clone(metrics);
        let counts = metrics.calls.of(method);
        counts.started.increment();
        let began = counts.begin();
        Call { metrics, method, began, ended: false, event_buffers: watch::EventBuffers::Shared }
    }

    fn succeeded<B: MemberApi>(
        mut self,
        context: &Context<B>,
        response: EncodedResponse,
    ) -> Response<Body> {
        self.answered(response.message_bytes());
        match response {
            EncodedResponse::Whole(bytes) => {
                self.end(Code::Ok);
                framing::success(Body::Message(bytes))
            }
            EncodedResponse::Pieces(pieces) => {
                let body = encoded_response::body(context, pieces, self);
                framing::success(Body::Stream(body))
            }
        }
    }

    /// A response of one message, which stays open until the member stops serving.
    fn once_then_pending(self, frame: Bytes, serving: Ended) -> Response<Body> {
        self.answered(frame.len() - framing::PREFIX_BYTES);
        framing::success(Body::OnceThenPending(OnceThenPending::new(frame, self, serving)))
    }

    /// A response whose messages another task produces.
    fn outgoing(self, messages: outgoing::Messages, serving: Ended) -> Response<Body> {
        framing::success(Body::Outgoing(Outgoing::new(messages, self, serving)))
    }

    /// A response whose messages are produced as the client reads them.
    fn streaming(self, body: impl FnOnce(Call) -> StreamBody) -> Response<Body> {
        framing::success(Body::Stream(body(self)))
    }

    /// Counts a request, and a response of `bytes` bytes.
    fn answered(&self, bytes: usize) {
        self.received();
        self.sent(bytes);
    }

    fn received(&self) {
        self.metrics.calls.of(self.method).received.increment();
    }

    fn sent(&self, bytes: usize) {
        self.metrics.calls.of(self.method).sent.increment();
        self.metrics.sent_bytes.add(bytes as u64);
    }

    /// As [`Call::failed`], for an error that may deny the client access, and is not in the audit
    /// log yet.
    fn refused<B: MemberApi>(
        self,
        context: &Context<B>,
        credentials: Credentials<'_>,
        status: Status,
    ) -> Response<Body> {
        audit::record_refusal(context, self.method, credentials, status.message(), String::new);
        self.failed(status)
    }

    fn failed(mut self, status: Status) -> Response<Body> {
        self.end(status.code());
        framing::failure(status)
    }

    /// Counts the end of the call, once.
    pub(crate) fn end(&mut self, code: Code) {
        if !self.ended {
            self.ended = true;
            let counts = self.metrics.calls.of(self.method);
            counts.handled(code);
            counts.took(self.began);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}
