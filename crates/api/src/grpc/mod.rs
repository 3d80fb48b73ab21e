//! Dispatches, checks and counts gRPC calls. Each service has a module of its own.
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
use jangada_http2::{Incoming, ServerResponse};
use prost::Message;
use tonic::{Code, Status};

use crate::admission::{MESSAGE_TIMEOUT, UNCHECKED_BYTES_MAX};
use crate::auth::Credentials;
use crate::context::{Answer, Context, INLINE_BYTES_MAX};
use crate::convert;
use crate::errors::ApiError;
use crate::grpc::body::{Body, RequestBody, StreamBody};
use crate::member_api::{self, MemberApi, Startup};
use crate::methods::{Flow, Method};
use crate::metrics::Metrics;
use crate::settings::MESSAGE_OVERHEAD_BYTES;
use crate::shutdown::{Ended, ShutdownSignal};
pub(crate) use encoded_response::EncodedResponse;
use gzip::Encoding;
pub(crate) use kv::{LONG_KEYS, barrier, before_read, wait_to_scan};
pub(crate) use lock_queue::hexadecimal as lease_id_text;
use once_then_pending::OnceThenPending;
use outgoing::Outgoing;
use slow_call::TimedCall;
use streams::{Cancellation, Inbound, Streaming};

/// Handles one gRPC call: finds the method for `path`, checks the caller, and runs the handler.
pub(crate) async fn answer<B: MemberApi>(
    context: &Context<B>,
    path: &str,
    credentials: Credentials<'_>,
    body: RequestBody,
) -> ServerResponse<Body> {
    let method = match Method::of_path(path) {
        Ok(method) => method,
        Err(sentence) => {
            return ServerResponse::Http(framing::failure(Status::unimplemented(sentence)));
        }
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
    if let Err(status) = check_call(context, method, credentials).await {
        return call.failed(status);
    }
    context.note_credentials(credentials);
    let response = if method.description().flow == Flow::Unary {
        let message = match receive(context, method, credentials, body, encoding).await {
            Ok(message) => message,
            Err(status) => return call.failed(status),
        };
        match unary(context, method, credentials, message).await {
            Ok(response) => call.succeeded(context, response.counted_in(&context.backlog)),
            Err(status) => call.failed(status),
        }
    } else {
        // Boxed, to keep other calls' futures small.
        let streaming = answer_streaming(context, method, credentials, body, encoding, call);
        ServerResponse::Http(Box::pin(streaming).await)
    };
    let response = match method {
        Method::Status => maintenance::with_own_version(credentials.headers, response),
        _ => response,
    };
    match encoding {
        // A health check needs no credentials, so it must not lengthen the connection's time
        // slices.
        Encoding::Identity if method == Method::HealthCheck => {
            ServerResponse::Http(framing::response(response))
        }
        Encoding::Identity => response,
        Encoding::Gzip => {
            ServerResponse::Http(gzip::response(context, method, framing::response(response)))
        }
    }
}

/// Handles a call with a stream of responses, and perhaps a stream of requests.
async fn answer_streaming<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    body: RequestBody,
    encoding: Encoding,
    call: Call,
) -> Response<Body> {
    if let Method::Watch | Method::LeaseKeepAlive = method {
        let requests = match body {
            RequestBody::Wire(body) if encoding == Encoding::Gzip => {
                Box::new(gzip::requests(context, method, credentials, body))
            }
            body => messages::of_body(context, credentials, body),
        };
        return call.streaming(|call| stream_of(context, method, credentials, requests, call));
    }
    let message = match receive(context, method, credentials, body, encoding).await {
        Ok(message) => message,
        Err(status) => return call.refused(status),
    };
    let begun = match method {
        Method::HealthWatch => match decode(context, message).await.and_then(health::watch) {
            Ok(frame) => Ok(call.once_then_pending(frame, context.shutdown.watch())),
            Err(status) => Err((call, status)),
        },
        Method::Snapshot => {
            let begun = match decode(context, message).await {
                Ok(request) => snapshot::begin(context, credentials, request).await,
                Err(status) => Err(status),
            };
            match begun {
                // However unhealthy this member is, it may hold the last copy.
                Ok(messages) if context.api.are_files_missing() => {
                    Ok(call.outgoing(messages, ShutdownSignal::default().watch()))
                }
                Ok(messages) => Ok(call.outgoing(messages, context.shutdown.watch())),
                Err(status) => Err((call, status)),
            }
        }
        Method::Observe => match decode(context, message).await {
            Ok(request) => {
                call.received();
                let ends = Cancellation::of(context, credentials.headers);
                let (credentials, context) = (credentials.into_owned(), context.clone());
                Ok(call.streaming(|call| {
                    Streaming::body(call, ends, |to| {
                        election::observe(context, credentials, request, to)
                    })
                }))
            }
            Err(status) => Err((call, status)),
        },
        Method::RangeStream => {
            let begun = match decode(context, message).await {
                Ok(request) => {
                    call.received();
                    range_stream::range_stream(context, credentials, request).await
                }
                Err(status) => Err(status),
            };
            match begun {
                Ok(answer) => Ok(call.streaming(|call| answer.into_body(call))),
                Err(status) => Err((call, status)),
            }
        }
        other => panic!("{other:?} has one answer"),
    };
    begun.unwrap_or_else(|(call, status)| call.refused(status))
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
            response.into_message(context).await.map_err(Status::from)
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
    Ok(stream_of(context, method, credentials, requests, call))
}

/// Starts the handler of a bidirectional method, and returns its response body.
fn stream_of<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    requests: impl messages::Requests + Send + 'static,
    call: Call,
) -> StreamBody {
    match method {
        Method::Watch => watch::watch(context, credentials, requests, call),
        Method::LeaseKeepAlive => {
            let inbound = Inbound::new(requests, &call);
            let (context, ends) = (context.clone(), Cancellation::of(context, credentials.headers));
            let credentials = credentials.into_owned();
            Streaming::body(call, ends, |to| lease::keep_alive(context, credentials, inbound, to))
        }
        other => panic!("{other:?} takes one message"),
    }
}

/// Handles a unary call, and logs it if it was slow.
async fn unary<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    message: Bytes,
) -> Result<EncodedResponse, Status> {
    let timed = TimedCall::begin(&context.metrics.slow, method, credentials, &message);
    let answered = answer_unary(context, method, credentials, message).await;
    let took = timed.end(&answered);
    if answered.is_ok() {
        context.metrics.overview.note_call(method, took);
    }
    answered
}

/// Decodes a unary call's message and runs its handler.
async fn answer_unary<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    message: Bytes,
) -> Result<EncodedResponse, Status> {
    match method {
        Method::Range => {
            let reading = kv::range(context, credentials, decode(context, message).await?)?;
            reading.await
        }
        Method::Put => {
            let putting = kv::put(context, credentials, decode(context, message).await?)?;
            putting.await.map(EncodedResponse::Whole)
        }
        // Each inline branch enlarges the future of every call, so the less frequent methods are
        // boxed.
        Method::Txn => {
            // Checking thousands of nested operations takes milliseconds.
            if message.len() > INLINE_BYTES_MAX && context.api.store().is_auth_enabled() {
                Box::pin(context.guard.writer(&context.api, credentials)).await?;
            }
            let operations_max = context.settings.max_txn_ops;
            let check = move |message: &[u8]| convert::check_encoded_txn(message, operations_max);
            let request = decode_checked(context, message, check).await?;
            Box::pin(kv::txn(context, credentials, request)).await
        }
        Method::DeleteRange => {
            let request = decode(context, message).await?;
            Box::pin(kv::delete_range(context, credentials, request)).await
        }
        _ => {
            dispatch_other(context, method, credentials, message).await.map(EncodedResponse::Whole)
        }
    }
}

/// Decodes the message for a handler. Each handler gets its own box: as one future, they compile
/// slowly.
macro_rules! handle {
    ($module:ident::$handler:ident($context:ident $(, $caller:expr)?), $message:ident) => {
        Box::pin(async move {
            $module::$handler($context, $($caller,)? decode($context, $message).await?).await
        })
    };
}

/// Starts the handler of any unary method but a range, put, deletion or transaction.
fn dispatch_other<'a, B: MemberApi>(
    context: &'a Context<B>,
    method: Method,
    credentials: Credentials<'a>,
    message: Bytes,
) -> Answer<'a> {
    match method {
        Method::LeaseGrant => handle!(lease::grant(context, credentials), message),
        Method::LeaseRevoke => handle!(lease::revoke(context, credentials), message),
        Method::LeaseTimeToLive => handle!(lease::time_to_live(context, credentials), message),
        Method::Lock
        | Method::Unlock
        | Method::Campaign
        | Method::Proclaim
        | Method::Resign
        | Method::Leader => Box::pin(dispatch_concurrency(context, method, credentials, message)),
        _ => dispatch_rare(context, method, credentials, message),
    }
}

/// Starts the handler of a rarely called method, such as an administrator's.
fn dispatch_rare<'a, B: MemberApi>(
    context: &'a Context<B>,
    method: Method,
    credentials: Credentials<'a>,
    message: Bytes,
) -> Answer<'a> {
    match method {
        Method::LeaseLeases => handle!(lease::leases(context, credentials), message),
        Method::Compact => handle!(kv::compact(context, credentials), message),
        Method::MemberList => handle!(cluster::member_list(context, credentials), message),
        Method::MemberAdd => handle!(cluster::member_add(context, credentials.headers), message),
        Method::MemberRemove => handle!(cluster::member_remove(context), message),
        Method::MemberUpdate => handle!(cluster::member_update(context), message),
        Method::MemberPromote => handle!(cluster::member_promote(context), message),
        Method::MoveLeader => handle!(maintenance::move_leader(context), message),
        Method::Hash => handle!(maintenance::hash(context), message),
        Method::HashKv => handle!(maintenance::hash_kv(context), message),
        Method::Defragment => handle!(maintenance::defragment(context), message),
        Method::Downgrade => handle!(maintenance::downgrade(context), message),
        Method::Alarm => handle!(maintenance::alarm(context, credentials), message),
        Method::Status => {
            Box::pin(async move { maintenance::status(context, decode(context, message).await?) })
        }
        Method::AuthEnable
        | Method::AuthDisable
        | Method::AuthStatus
        | Method::Authenticate
        | Method::UserAdd
        | Method::UserGet
        | Method::UserList
        | Method::UserDelete
        | Method::UserChangePassword
        | Method::UserGrantRole
        | Method::UserRevokeRole
        | Method::RoleAdd
        | Method::RoleGet
        | Method::RoleList
        | Method::RoleDelete
        | Method::RoleGrantPermission
        | Method::RoleRevokePermission => {
            Box::pin(auth::answer(context, method, credentials, message))
        }
        Method::StandbyStep => Box::pin(standby::step(context, credentials, message)),
        Method::HealthCheck => {
            Box::pin(async move { health::check(decode(context, message).await?) })
        }
        _ => {
            let row = method.description();
            Box::pin(std::future::ready(Err(Status::unimplemented(format!(
                "method {} of service {} is not served by this version",
                row.name, row.service
            )))))
        }
    }
}

/// Handles the unary methods of the Lock and Election services.
async fn dispatch_concurrency<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    user: Credentials<'_>,
    message: Bytes,
) -> Result<Bytes, Status> {
    let response: Answer<'_> = match method {
        Method::Lock => handle!(lock::lock(context, user), message),
        Method::Unlock => handle!(lock::unlock(context, user), message),
        Method::Campaign => handle!(election::campaign(context, user), message),
        Method::Proclaim => handle!(election::proclaim(context, user), message),
        Method::Resign => handle!(election::resign(context, user), message),
        Method::Leader => handle!(election::leader(context, user), message),
        other => panic!("{other:?} belongs to another service"),
    };
    // etcd serves these methods through an internal client, which drops the status code. Only the
    // codes that make clients retry are kept here.
    response.await.map_err(|status| match status.code() {
        Code::Unavailable | Code::DeadlineExceeded => status,
        _ => Status::unknown(status.message()),
    })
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
        if length > UNCHECKED_BYTES_MAX {
            let guard = &context.guard;
            guard.check_sender(&context.api, method, credentials, false).await?;
            context.note_credentials(credentials);
        }
        framing::read_rest(&mut body, length).await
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
    context.note_credentials(credentials);
    checked.map_err(|error| {
        let status = Status::from(error);
        Call::begin(&context.metrics, method).end(status.code());
        status
    })
}

/// The longest request message that is received, in bytes.
fn message_bytes_max<B>(context: &Context<B>) -> usize {
    context.settings.max_request_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES)
}

/// Decodes a request. One with many fields is decoded on another thread, within the client's
/// admission limits.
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
            let decoding = context.work_charged(move || {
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
    while status.is_starting && status.leader.is_none() && wants_leader(credentials.headers) {
        context.api.pause(LEADER_POLL).await;
        status = context.api.status();
    }
    check_metadata(status, method, credentials.headers)?;
    if waits_for_leader(status, method)? {
        Box::pin(kv::barrier(context)).await?;
    }
    context.guard.check_method(&context.api, method, credentials).await
}

/// Whether the call waits for a restarted member to catch up, since its state may be too old to
/// authorise requests. After a crash, calls that use only that state fail with
/// [`ApiError::Crashed`], because the client may have seen a higher revision.
fn waits_for_leader(status: member_api::Status, method: Method) -> Result<bool, ApiError> {
    use Method as M;
    let is_empty = status.applied_index == 0;
    Ok(match (status.startup, method) {
        (Startup::CaughtUp, _) | (_, M::HealthCheck | M::HealthWatch) => false,
        // A revoked permission would otherwise last as long as the stream.
        (Startup::Complete, _) => matches!(method, M::Watch | M::LeaseKeepAlive | M::Observe),
        // An empty store has no data to protect.
        (Startup::Joining, M::Range | M::RangeStream | M::Txn | M::MemberList) if is_empty => false,
        (Startup::Joining, _) => method != M::Status,
        (Startup::Crashed, M::Status | M::Hash | M::HashKv | M::Snapshot) => {
            return Err(ApiError::Crashed);
        }
        // `kv::before_read` handles these.
        (Startup::Crashed, M::Range | M::RangeStream | M::Txn | M::MemberList) => false,
        (Startup::Crashed, _) => method != M::Defragment,
    })
}

/// Rejects a call that this member cannot serve in its present role, or whose metadata demands what
/// it lacks.
fn check_metadata(
    status: member_api::Status,
    method: Method,
    metadata: &HeaderMap,
) -> Result<(), ApiError> {
    // A removed member would never learn the outcome of a write.
    if status.is_removed {
        return Err(ApiError::Stopped);
    }
    let for_learner = matches!(
        method,
        Method::Status
            | Method::Range
            | Method::Snapshot
            | Method::HealthCheck
            | Method::HealthWatch
    );
    if status.is_learner && !for_learner {
        return Err(ApiError::NotSupportedForLearner);
    }
    if status.is_quarantined {
        // A quarantined member's state may be wrong. Other requests fail when they call the leader.
        match method {
            Method::Range | Method::Txn => return Err(ApiError::Corrupt),
            // This code makes clients try another member.
            Method::Watch
            | Method::RangeStream
            | Method::LeaseKeepAlive
            | Method::Observe
            | Method::Snapshot => return Err(ApiError::Unhealthy),
            _ => {}
        }
    }
    if let Some(version) = first_value(metadata, "client-api-version")
        && std::str::from_utf8(version).is_err()
    {
        return Err(ApiError::InvalidClientApiVersion);
    }
    if status.leader.is_none() && wants_leader(metadata) {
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
}

impl Call {
    fn begin(metrics: &Arc<Metrics>, method: Method) -> Call {
        let metrics = Arc::clone(metrics);
        let counts = metrics.calls.of(method);
        counts.started.increment();
        let began = counts.begin();
        Call { metrics, method, began, ended: false }
    }

    fn succeeded<B: MemberApi>(
        mut self,
        context: &Context<B>,
        response: EncodedResponse,
    ) -> ServerResponse<Body> {
        self.answered(response.message_bytes());
        match response {
            EncodedResponse::Whole(bytes) => {
                self.end(Code::Ok);
                ServerResponse::Call(bytes)
            }
            EncodedResponse::Pieces(pieces) => {
                let body = encoded_response::body(context, pieces, self);
                ServerResponse::Http(framing::success(Body::Stream(body)))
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

    fn failed(self, status: impl Into<Status>) -> ServerResponse<Body> {
        ServerResponse::Http(self.refused(status.into()))
    }

    fn refused(mut self, status: Status) -> Response<Body> {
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
