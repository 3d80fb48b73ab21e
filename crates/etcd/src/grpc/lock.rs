//! The Lock service: mutual exclusion with the queue of `lock_queue.rs`.
//!
//! A lock can end without its holder's knowledge, when the lease expires. Operations that need
//! strict mutual exclusion must use the key's create revision as a fencing token
//! (`docs/reference/locks-and-elections.md`).

use bytes::Bytes;
use jangada_kv::{Command, CommandResponse, DeleteRangeRequest};
use jangada_store::MemberApi;
use tonic::Status;

use super::header::header;
use super::lock_queue::{self, QueuePosition};
use super::{Received, framing, kv};
use crate::auth::Credentials;
use crate::context::Context;
use crate::proto::v3lockpb as pb;

/// etcd's error for a client whose lease has expired while it waited.
const SESSION_EXPIRED: &str = "mutex: session is expired";

/// Waits until the client holds the lock, and returns its key.
pub(crate) async fn lock<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::LockRequest>,
) -> Result<Bytes, Status> {
    let pb::LockRequest { name, lease } = request.message;
    let lease = lock_queue::session(context, credentials, lease).await?;
    let (waiter, _) = lock_queue::enqueue(context, credentials, &name, lease, Bytes::new()).await?;
    let position = QueuePosition::new(context, credentials, &waiter);
    if !lock_queue::wait(context, credentials, &waiter).await? {
        return Err(Status::unknown(SESSION_EXPIRED));
    }
    position.keep();
    let revision = context.api.store().read().revision();
    framing::encode(&pb::LockResponse {
        header: Some(header(&context.api, revision)),
        key: waiter.key,
    })
}

/// Releases a lock by deleting its key. As in etcd, it does not matter which client holds the lock.
pub(crate) async fn unlock<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::UnlockRequest>,
) -> Result<Bytes, Status> {
    let delete = DeleteRangeRequest { key: request.message.key, ..DeleteRangeRequest::default() };
    jangada_kv::check_delete(&delete).map_err(crate::errors::ApiError::from)?;
    let (revision, response) =
        kv::propose_for(context, credentials, Command::DeleteRange(delete)).await?;
    assert!(
        matches!(response, CommandResponse::DeleteRange(_)),
        "a deletion is answered as a deletion"
    );
    framing::encode(&pb::UnlockResponse { header: Some(header(&context.api, revision)) })
}
