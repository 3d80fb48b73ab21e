//! The Watch service.
//!
//! Responsible for both directions of the stream: it turns requests into watchers, and their events
//! into responses. [`jangada_kv::WatchStream`] decides which events a watcher receives, and when to
//! report progress.
//!
//! A stream has no task or queue of its own: the connection polls it when there is room to send. If
//! the client does not read, the stream is not polled.

mod body;
pub(super) mod leader;
mod outgoing;
mod requests;
mod ticks;

use http_body_util::BodyExt;

use super::Call;
use super::messages::Requests;
use crate::auth::Credentials;
use crate::context::Context;
use crate::grpc::body::StreamBody;
use crate::member_api::MemberApi;
use body::WatchBody;

/// Starts a watch stream from its requests. It runs until the client no longer reads responses.
pub(crate) fn watch<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    requests: impl Requests + Send + 'static,
    call: Call,
) -> StreamBody {
    WatchBody::new(context, credentials, requests, call).boxed_unsync()
}
