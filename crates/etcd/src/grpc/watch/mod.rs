//! The Watch service. [`jangada_kv::WatchStream`] decides which events a watcher receives, and when
//! to report progress.
//!
//! A stream has no task or queue: the connection polls it only when there is room to send.

mod body;
pub(super) mod leader;
mod memory;
mod outgoing;
mod prompt_progress;
mod requests;
mod ticks;

use http_body_util::BodyExt;
use jangada_store::MemberApi;

use super::Call;
use super::messages::Requests;
use crate::auth::Credentials;
use crate::context::Context;
use crate::grpc::body::StreamBody;
use body::WatchBody;
pub(super) use memory::EventBuffers;

pub(crate) fn watch<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    requests: impl Requests + Send + 'static,
    call: Call,
) -> StreamBody {
    WatchBody::new(context, credentials, requests, call).boxed_unsync()
}
