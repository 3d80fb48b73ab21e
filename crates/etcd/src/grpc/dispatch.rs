//! Calls the handler that the table of methods names (`crate::methods`).
//!
//! The calls are generated from the table, so a row without a handler, or with a handler of another
//! kind, does not compile. Every handler takes `&Context` and `Credentials`, and then:
//!
//! | kind | further arguments | result |
//! |---|---|---|
//! | `Unary` | a [`Request`] | async: the encoded response, as `Bytes` or [`EncodedResponse`] |
//! | `Inline` | a [`Received`] | an error, or a future as for `Unary` |
//! | `ServerStream` | a [`Received`], the [`Call`] | async: the HTTP response |
//! | `Bidirectional` | [`Requests`], the [`Call`] | the response body |
//!
//! A call's future is as large as its largest branch, and its size limits throughput. So a `Unary`
//! handler gets a box of its own. Only the most frequent methods are `Inline`: part of every call's
//! future, which saves them that allocation.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Response;
use jangada_store::MemberApi;
use prost::Message;
use tonic::{Code, Status};

use super::body::{Body, StreamBody};
use super::messages::Requests;
use super::{Call, EncodedResponse, Received, decode, framing};
use super::{
    auth, cluster, election, health, kv, lease, lock, maintenance, quota, range_stream, snapshot,
    standby, watch,
};
use crate::auth::Credentials;
use crate::context::Context;
use crate::methods::{Method, method_table};

/// Defines one function for each flow. Each has an arm for every row, which the macro of the same
/// name fills with the handler's call if the row has that flow, and with an error otherwise.
macro_rules! define_dispatch {
    ($($method:ident: $kind:ident($handler:path), $row:expr;)*) => {
        /// Decodes a unary call's message, and runs its handler.
        pub(super) async fn unary<B: MemberApi>(
            context: &Context<B>,
            method: Method,
            credentials: Credentials<'_>,
            message: Bytes,
        ) -> Result<EncodedResponse, Status> {
            match method {
                $(Method::$method => {
                    unary!($kind, $handler, context, method, credentials, message)
                })*
            }
        }

        /// Decodes the request for a stream of responses, and runs its handler.
        pub(super) async fn server_stream<B: MemberApi>(
            context: &Context<B>,
            credentials: Credentials<'_>,
            message: Bytes,
            call: Call,
        ) -> Response<Body> {
            match call.method {
                $(Method::$method => {
                    server_stream!($kind, $handler, context, credentials, message, call)
                })*
            }
        }

        /// Starts the handler of a bidirectional call, and returns its response body.
        pub(super) fn bidirectional<B: MemberApi>(
            context: &Context<B>,
            credentials: Credentials<'_>,
            requests: impl Requests + Send + 'static,
            call: Call,
        ) -> Result<StreamBody, Status> {
            match call.method {
                $(Method::$method => {
                    bidirectional!($kind, $handler, context, credentials, requests, call)
                })*
            }
        }
    };
}

macro_rules! unary {
    (Inline, $handler:path, $context:ident, $method:ident, $credentials:ident, $message:ident) => {{
        let answering = $handler($context, $credentials, decode($context, $message).await?)?;
        answering.await.map(EncodedResponse::from)
    }};
    (Unary, $handler:path, $context:ident, $method:ident, $credentials:ident, $message:ident) => {
        boxed($handler, $context, $method, $credentials, $message).await
    };
    ($other:ident, $handler:path, $context:ident, $method:ident, $($unused:ident),*) => {
        Err(wrong_flow($method))
    };
}

macro_rules! server_stream {
    (ServerStream, $handler:path, $context:ident, $caller:ident, $message:ident, $call:ident) => {
        match decode($context, $message).await {
            Ok(request) => $handler($context, $caller, request, $call).await,
            Err(status) => $call.failed(status),
        }
    };
    ($other:ident, $handler:path, $context:ident, $caller:ident, $message:ident, $call:ident) => {
        framing::failure(end_unserved($call))
    };
}

macro_rules! bidirectional {
    (Bidirectional, $handler:path, $context:ident, $caller:ident, $requests:ident, $call:ident) => {
        Ok($handler($context, $caller, $requests, $call))
    };
    ($other:ident, $handler:path, $context:ident, $caller:ident, $requests:ident, $call:ident) => {
        Err(end_unserved($call))
    };
}

method_table!(define_dispatch);

/// The form in which a `Unary` handler takes its request.
trait Request: Sized {
    fn of<B: MemberApi>(
        context: &Context<B>,
        message: Bytes,
    ) -> impl Future<Output = Result<Self, Status>> + Send;
}

/// Decoded, as most handlers want it.
impl<M: Message + Default + 'static> Request for Received<M> {
    fn of<B: MemberApi>(
        context: &Context<B>,
        message: Bytes,
    ) -> impl Future<Output = Result<Self, Status>> + Send {
        decode(context, message)
    }
}

/// Still encoded, for a handler that checks something before it decodes, or ignores the message.
impl Request for Bytes {
    async fn of<B: MemberApi>(_: &Context<B>, message: Bytes) -> Result<Bytes, Status> {
        Ok(message)
    }
}

/// Decodes the request and runs a `Unary` handler, in one allocation.
fn boxed<'a, B: MemberApi, R: Request + Send, F, T: Into<EncodedResponse>>(
    handler: impl FnOnce(&'a Context<B>, Credentials<'a>, R) -> F + Send + 'a,
    context: &'a Context<B>,
    method: Method,
    credentials: Credentials<'a>,
    message: Bytes,
) -> BoxFuture<'a, Result<EncodedResponse, Status>>
where
    F: Future<Output = Result<T, Status>> + Send,
{
    let client_status = move |status: Status| match status.code() {
        Code::Unavailable | Code::DeadlineExceeded => status,
        _ if method.description().hides_codes => Status::unknown(status.message()),
        _ => status,
    };
    Box::pin(async move {
        let request = R::of(context, message).await.map_err(client_status)?;
        handler(context, credentials, request).await.map(Into::into).map_err(client_status)
    })
}

/// The status for a method that was called with another flow than its own. Only callers without a
/// connection, such as the simulator, can do that: for the others, the table chooses the flow.
fn wrong_flow(method: Method) -> Status {
    let row = method.description();
    Status::unimplemented(format!(
        "method {} of service {} is not served by this version",
        row.name, row.service
    ))
}

/// Counts the end of a call with the [wrong flow](wrong_flow), and returns its status.
fn end_unserved(mut call: Call) -> Status {
    let status = wrong_flow(call.method);
    call.end(status.code());
    status
}
