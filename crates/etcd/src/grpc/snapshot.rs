//! `Maintenance.Snapshot`: this member's state as an etcd database file.

use std::time::Duration;

use http::Response;
use jangada_kv::auth::Access;
use jangada_listen::{Resource, ShutdownSignal};
use jangada_store::MemberApi;
use tokio::sync::mpsc;
use tonic::Status;

use super::body::Body;
use super::outgoing::Messages;
use super::{Call, Received, framing};
use crate::audit::{Action, AuditedChange};
use crate::auth::{Credentials, OpenCall};
use crate::context::Context;
use crate::errors::ApiError;
use crate::etcd_file::{self, Piece};
use crate::proto::etcdserverpb as pb;

/// The most pieces of the file that wait for the client, which is 1 MiB.
const PIECES_MAX: usize = 4;

/// How long a client may read nothing before its call ends. Meanwhile the store cannot free what
/// the response needs, and its files grow.
pub(super) const STALL_MAX: Duration = Duration::from_secs(120);

/// Streams the store as an etcd snapshot file.
pub(crate) async fn snapshot<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    _: Received<pb::SnapshotRequest>,
    call: Call,
) -> Response<Body> {
    match begin(context, credentials).await {
        // However unhealthy this member is, it may hold the last copy.
        Ok(messages) if context.api.are_files_missing() => {
            call.outgoing(messages, ShutdownSignal::default().watch())
        }
        Ok(messages) => call.outgoing(messages, context.shutdown.watch()),
        Err(status) => call.refused(context, credentials, status),
    }
}

/// Starts the response. A separate thread produces the file as fast as the client reads it.
async fn begin<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
) -> Result<Messages, Status> {
    let mut user = OpenCall::begin(&context.guard, &context.api, credentials, Access::Root).await?;
    let mut slot = context.share.nothing_of(Resource::Snapshots);
    if !slot.claim(1) {
        return Err(ApiError::TooManyRequests.into());
    }
    // It changes nothing, but a copy of all data must not leave without a line either.
    let audited = AuditedChange::of_action(context, credentials, Action::Snapshot)?;
    let exported = context.api.export().await.map_err(ApiError::from);
    audited.end(exported.as_ref().map(drop).map_err(|error| *error));
    let exported = exported?;
    let version = context.settings.version.storage.clone();
    let (sender, receiver) = mpsc::channel(PIECES_MAX);
    let runtime = tokio::runtime::Handle::current();
    tokio::task::spawn_blocking(move || {
        let _slot = slot;
        // Returns false if the client has stalled or disconnected.
        let give = |message| {
            let sending = tokio::time::timeout(STALL_MAX, sender.send(message));
            runtime.block_on(async { matches!(sending.await, Ok(Ok(()))) })
        };
        let mut take = |piece: Piece| {
            let message = framing::encode(&pb::SnapshotResponse {
                header: None, // as in etcd
                remaining_bytes: piece.remaining,
                blob: piece.bytes.into(),
                version: version.clone(),
            });
            give(message)
        };
        tracing::info!(applied = exported.state.applied(), "sending a snapshot to a client");
        match etcd_file::send(&exported, &mut take) {
            Ok(()) => tracing::info!("sent a snapshot to a client"),
            Err(error) => {
                tracing::error!(%error, "the snapshot cannot be read");
                give(Err(ApiError::of_export(&error).into()));
            }
        }
    });
    let context = context.clone();
    let is_permitted = move || user.check(&context.guard, &context.api, Access::Root);
    Ok(Messages { receiver, is_permitted: Box::new(is_permitted) })
}
