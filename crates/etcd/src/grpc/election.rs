//! The Election service, which elects a leader among clients with the queue of `lock_queue.rs`.

use bytes::Bytes;
use http::Response;
use jangada_kv::{DeleteRangeRequest, KeyValue, PutRequest, RequestOp, TxnRequest};
use jangada_listen::ResponseMemory;
use jangada_store::MemberApi;
use tonic::Status;

use super::body::Body;
use super::deferred::bytes_of;
use super::header::header;
use super::lock_queue::{self, Changes, LockWaiter, QueuePosition};
use super::streams::{Cancellation, Outbound, Streaming};
use super::{Call, Received, framing, kv};
use crate::audit;
use crate::auth::Credentials;
use crate::context::Context;
use crate::convert;
use crate::errors::ApiError;
use crate::methods::Method;
use crate::proto::v3electionpb as pb;

/// etcd's error for a candidate that is not the leader.
const NOT_LEADER: &str = "election: not leader";

/// etcd's error for an election without a leader.
const NO_LEADER: &str = "election: no leader";

/// Campaigns until the client is elected or cancels the call. A client that is a candidate already
/// changes its value.
pub(crate) async fn campaign<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::CampaignRequest>,
) -> Result<Bytes, Status> {
    let pb::CampaignRequest { name, lease, value } = request.message;
    let lease = lock_queue::session(context, credentials, lease).await?;
    let (waiter, known) =
        lock_queue::enqueue(context, credentials, &name, lease, value.clone()).await?;
    let position = QueuePosition::new(context, credentials, &waiter);
    if known.is_some_and(|known| known.value != value) {
        put_if_held(context, credentials, &waiter, value).await?;
    }
    if !lock_queue::wait(context, credentials, &waiter).await? {
        return Err(Status::unknown(NOT_LEADER));
    }
    position.keep();
    let LockWaiter { key, created, lease, revision, .. } = waiter;
    framing::encode(&pb::CampaignResponse {
        header: Some(header(&context.api, revision)),
        leader: Some(pb::LeaderKey { name, key, rev: created, lease }),
    })
}

/// Changes the leader's value.
pub(crate) async fn proclaim<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::ProclaimRequest>,
) -> Result<Bytes, Status> {
    let pb::ProclaimRequest { leader, value } = request.message;
    let revision = put_if_held(context, credentials, &claimed_waiter(leader)?, value).await?;
    framing::encode(&pb::ProclaimResponse { header: Some(header(&context.api, revision)) })
}

/// Gives up leadership. Succeeds even if the client has lost it already.
pub(crate) async fn resign<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::ResignRequest>,
) -> Result<Bytes, Status> {
    let waiter = claimed_waiter(request.message.leader)?;
    let delete = DeleteRangeRequest { key: waiter.key.clone(), ..DeleteRangeRequest::default() };
    let transaction = TxnRequest {
        compare: vec![lock_queue::created_at(&waiter.key, waiter.created)],
        success: vec![RequestOp::DeleteRange(delete)],
        failure: Vec::new(),
    };
    let (revision, _) = lock_queue::transact(context, credentials, transaction).await?;
    framing::encode(&pb::ResignResponse { header: Some(header(&context.api, revision)) })
}

/// Returns the current leader's key and value.
pub(crate) async fn leader<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::LeaderRequest>,
) -> Result<Bytes, Status> {
    kv::barrier(context).await?;
    let prefix = lock_queue::prefix_of(&request.message.name);
    let mut user = lock_queue::begin(context, credentials, &prefix).await?;
    let ((revision, first), _room) = holder_with_room(context, &prefix, None).await?;
    lock_queue::check(context, &mut user, &prefix)?;
    let leader = first.ok_or_else(|| Status::unknown(NO_LEADER))?;
    leader_response(context, revision, leader)
}

/// Streams the current leader, then each new leader and each new value. Skips changes that a later
/// one has replaced.
pub(crate) async fn observe<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::LeaderRequest>,
    call: Call,
) -> Response<Body> {
    call.received();
    let ends = Cancellation::of(context, credentials.headers);
    let (context, credentials) = (context.clone(), credentials.into_owned());
    let work = |outbound| async move {
        let credentials = credentials.borrow();
        send_leaders(&context, credentials, request, outbound).await.inspect_err(|status| {
            let method = Method::Observe;
            audit::record_refusal(&context, method, credentials, status.message(), String::new);
        })
    };
    call.streaming(|call| Streaming::body(call, ends, work))
}

/// The work of [`observe`], which lasts as long as the call.
async fn send_leaders<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::LeaderRequest>,
    outbound: Outbound,
) -> Result<(), Status> {
    let prefix = lock_queue::prefix_of(&request.message.name);
    kv::barrier(context).await?;
    let mut user = lock_queue::begin(context, credentials, &prefix).await?;
    let changes = Changes::under(context, &prefix);
    let mut last = None;
    loop {
        let ((revision, first), room) = holder_with_room(context, &prefix, last.as_ref()).await?;
        lock_queue::check(context, &mut user, &prefix)?;
        if let Some(leader) = first {
            last = Some((leader.key.clone(), leader.mod_revision));
            let response = leader_response(context, revision, leader)?;
            let response = ResponseMemory::count(&context.share, response);
            drop(room);
            outbound.send_encoded(response).await?;
        } else {
            drop(room);
        }
        changes.after(revision, &user).await?;
    }
}

/// Reads the leader's key, with the memory to send it. Leaves the key out if it is `known`, by its
/// name and mod revision.
async fn holder_with_room<B: MemberApi>(
    context: &Context<B>,
    prefix: &Bytes,
    known: Option<&(Bytes, i64)>,
) -> Result<((i64, Option<KeyValue>), ResponseMemory), ApiError> {
    let is_new = |kv: &KeyValue| known != Some(&(kv.key.clone(), kv.mod_revision));
    let read = || async {
        let (revision, first) = lock_queue::holder(context, prefix).await?;
        Ok((revision, first.filter(is_new)))
    };
    let bytes = |(_, first): &(i64, Option<KeyValue>)| bytes_of(first.as_slice());
    ResponseMemory::for_result(&context.share, read, bytes).await
}

/// Encodes the response that names a leader.
fn leader_response<B: MemberApi>(
    context: &Context<B>,
    revision: i64,
    leader: KeyValue,
) -> Result<Bytes, Status> {
    let header = Some(header(&context.api, revision));
    framing::encode(&pb::LeaderResponse { header, kv: Some(convert::key_value(leader)) })
}

/// The key that a client claims to hold.
fn claimed_waiter(leader: Option<pb::LeaderKey>) -> Result<LockWaiter, Status> {
    let missing = || Status::invalid_argument("\"leader\" field must be provided");
    let pb::LeaderKey { name, key, rev, lease } = leader.ok_or_else(missing)?;
    let prefix = lock_queue::prefix_of(&name);
    Ok(LockWaiter { prefix, key, created: rev, lease, revision: rev })
}

/// Writes a value if the client's key still exists. Returns the revision.
async fn put_if_held<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    waiter: &LockWaiter,
    value: Bytes,
) -> Result<i64, Status> {
    let (key, lease) = (waiter.key.clone(), waiter.lease);
    let put = PutRequest { key, value, lease, ..PutRequest::default() };
    jangada_kv::check_put(&put).map_err(ApiError::from)?;
    let transaction = TxnRequest {
        compare: vec![lock_queue::created_at(&waiter.key, waiter.created)],
        success: vec![RequestOp::Put(put)],
        failure: Vec::new(),
    };
    let (revision, answer) = lock_queue::transact(context, credentials, transaction).await?;
    if answer.succeeded { Ok(revision) } else { Err(Status::unknown(NOT_LEADER)) }
}
