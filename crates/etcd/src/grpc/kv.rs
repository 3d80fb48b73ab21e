//! The KV service: ranges, puts, deletions, transactions and compaction.
//!
//! Checks run in etcd's order: the request itself, its size, then the cluster and the store.
//!
//! Handlers share a task with the other calls of their connection. So they read inline only what is
//! short and in memory, and `deferred.rs` reads the rest in steps.

use std::sync::Arc;

use bytes::Bytes;
use jangada_kv::auth::{Access, RequestHeader};
use jangada_kv::{
    Command, CommandResponse, KvError, RangeRequest, RangeResponse, ReadHandle, Reply, RequestOp,
    ResponseOp, TxnRequest, TxnResponse,
};
use jangada_listen::{Grant, Resource, ResponseMemory};
use jangada_ops::{RequestError, Startup};
use jangada_store::{MemberApi, quota};
use tonic::Status;

use super::deferred::{self, BuildError, READ_ATTEMPTS_MAX, bytes_of};
use super::encoded_response::{self, EncodedResponse};
use super::{Received, decode_checked, framing, header::header};
use crate::audit::AuditedChange;
use crate::auth::Credentials;
use crate::context::{self, Context};
use crate::convert;
use crate::errors::ApiError;
use crate::metrics::Metrics;
use crate::proto::etcdserverpb as pb;

/// What etcd adds to a request in its log, in bytes: a header (a tag of two bytes, a length, and a
/// request ID of ten) and the request's tag. The request's length field is counted separately.
const WRAPPING_BYTES: usize = 2 + 1 + 10 + 1;

/// Checks a range request, and returns the future that reads it.
///
/// This is not an `async fn`, whose future would hold the request three times. Each call's future
/// is copied once and then read from cold memory, so its size limits throughput.
pub(crate) fn range<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::RangeRequest>,
) -> Result<impl Future<Output = Result<EncodedResponse, Status>>, Status> {
    let serializable = request.message.serializable;
    if !serializable && context.api.status().is_learner {
        return Err(ApiError::NotSupportedForLearner.into());
    }
    let range = convert::range(request.message)?;
    Ok(async move {
        before_read(context, serializable).await?;
        let access = Access::Read(&range.key, &range.range_end);
        let authorized = context.guard.authorize(&context.api, credentials, access).await?;
        let store = context.api.store();
        let response = match encoded_response::newest(store, &range, header(&context.api, 0)) {
            Some(frame) => EncodedResponse::Whole(frame),
            None => {
                let reading = Box::pin(deferred::range_response(context, &range));
                reading.await.map_err(|error| authorized.confirm(store, error.of_read()))?
            }
        };
        authorized.still_holds(store)?;
        context.metrics.store.ranges.increment();
        Ok(response)
    })
}

/// Reads a range that returns few keys, but may pass many. Also returns the revision of the read.
pub(crate) async fn read_few<B: MemberApi>(
    context: &Context<B>,
    range: &RangeRequest,
) -> Result<(i64, RangeResponse), ApiError> {
    let (revision, response) = match context.api.store().range_in_memory(range) {
        Some(read) => read,
        None => {
            let range = range.clone();
            context.read_from_disk(move |store| store.range(&range)).await
        }
    };
    Ok((revision, response?))
}

/// The most keys that a transaction examines inline, which takes about a millisecond.
const LONG_KEYS: u64 = 4096;

/// For how many bytes of writes a key counts that a command examines. The event thread takes about
/// as long for both.
const EXAMINED_KEY_BYTES: usize = 256;

/// Bytes added to the size of each write, for what its log entry adds to the request.
const WRITE_OVERHEAD_BYTES: usize = 128;

/// The most memory for a transaction's response on a large machine, unless the store is larger.
const TXN_BYTES_MAX: usize = 64 << 20;

/// The most memory for a transaction's response: that for all responses, or twice the store's size
/// if that is more. Its ranges may overlap, so a small request could otherwise ask for any amount.
fn txn_bytes_max<B: MemberApi>(context: &Context<B>) -> usize {
    // A transaction may read all keys, and then return them again as it deletes them.
    let twice_the_store = context.api.sizes().in_use.saturating_mul(2);
    let total = ResponseMemory::new(&context.share).total_bytes().min(TXN_BYTES_MAX);
    usize::try_from(twice_the_store).unwrap_or(usize::MAX).max(total)
}

/// Encodes the response to a deletion or a transaction that was applied at `revision`. Its reads
/// examine about `examined` keys.
async fn respond<B: MemberApi>(
    context: &Context<B>,
    revision: i64,
    response: CommandResponse,
    examined: u64,
) -> Result<EncodedResponse, Status> {
    let header = header(&context.api, revision);
    let failed = |error: BuildError| error.of_write(revision);
    let CommandResponse::Deferred(deferred) = response else {
        return encode_when_room(context, response, header).await;
    };
    let is_short = examined <= LONG_KEYS;
    if let Some(read) = is_short.then(|| deferred.read_in_memory(context.api.store())).flatten() {
        let response = read.map_err(|error| failed(BuildError::Read(error)))?;
        // The values may be copies, which must not be kept during a wait for memory.
        if let Ok(_room) = ResponseMemory::try_for(&context.share, bytes_of_response(&response)) {
            return deferred::encode_complete(response, header).map(EncodedResponse::Whole);
        }
    }
    let build = deferred::deferred_response(context, &deferred, header, txn_bytes_max(context));
    Box::pin(build).await.map_err(failed)
}

/// Waits for memory before the complete result of a command is copied into its response.
async fn encode_when_room<B: MemberApi>(
    context: &Context<B>,
    response: CommandResponse,
    header: pb::ResponseHeader,
) -> Result<EncodedResponse, Status> {
    let _room = ResponseMemory::wait_for(&context.share, bytes_of_response(&response)).await;
    deferred::encode_complete(response, header).map(EncodedResponse::Whole)
}

fn bytes_of_response(response: &CommandResponse) -> usize {
    match response {
        CommandResponse::Put(put) => bytes_of(put.prev_kv.as_slice()),
        CommandResponse::DeleteRange(delete) => bytes_of(&delete.prev_kvs),
        CommandResponse::Txn(txn) => bytes_of_txn(txn),
        _ => 0,
    }
}

fn bytes_of_txn(response: &TxnResponse) -> usize {
    let bytes = response.responses.iter().map(|operation| match operation {
        ResponseOp::Range(response) => bytes_of(&response.kvs),
        ResponseOp::Put(response) => bytes_of(response.prev_kv.as_slice()),
        ResponseOp::DeleteRange(response) => bytes_of(&response.prev_kvs),
        ResponseOp::Txn(nested) => bytes_of_txn(nested),
    });
    bytes.sum()
}

/// Reads stored values now, so that later commands need not wait for the disk when the member
/// applies the command. A caller without `access` is refused later.
async fn prefetch<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    access: Access<'_>,
    keys: Vec<Bytes>,
) {
    if context.guard.authorize(&context.api, credentials, access).await.is_ok() {
        context.read_from_disk(move |store| store.prefetch(keys)).await;
    }
}

/// Election timeouts after which a write that waits for admission checks whether there still is a
/// leader. That is about one request timeout.
const WRITE_WAIT_ELECTIONS: u32 = 7;

/// Waits for room in the leader's queue, as long as there is a leader. `bytes` is what the command
/// writes, and `examined` the number of keys that applying it visits.
async fn admit_write<B: MemberApi>(
    context: &Context<B>,
    bytes: usize,
    examined: u64,
) -> Result<Grant, ApiError> {
    let cost = bytes + WRITE_OVERHEAD_BYTES + examined as usize * EXAMINED_KEY_BYTES;
    if let Some(grant) = context.share.try_reserve(Resource::Writes, cost) {
        return Ok(grant);
    }
    // Boxed to keep every put's future small.
    Box::pin(async move {
        let mut permit = std::pin::pin!(context.share.reserve(Resource::Writes, cost));
        let wait = WRITE_WAIT_ELECTIONS * context.settings.election_timeout;
        loop {
            tokio::select! {
                biased;
                permit = &mut permit => return Ok(permit),
                () = context.api.pause(wait) => {}
            }
            if !context.api.status().expects_leader() {
                return Err(ApiError::NotProposed);
            }
        }
    })
    .await
}

/// Checks a put, and returns the future that proposes it. It is not an `async fn` for the same
/// reason as [`range`].
pub(crate) fn put<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::PutRequest>,
) -> Result<impl Future<Output = Result<Bytes, Status>>, Status> {
    let put = convert::put(request.message)?;
    check_size(context, request.bytes)?;
    Ok(async move {
        let auth_info = context.guard.writer(&context.api, credentials).await?;
        // A put with `ignore_value` is a small request, but writes the stored value again.
        let kept =
            if put.ignore_value { context.api.store().read().value_bytes(&put.key) } else { 0 };
        let cost = jangada_kv::put_cost(&put.key, &put.value) + kept;
        if quota::is_exceeded(&context.api, cost) {
            let success = vec![RequestOp::Put(put.clone())];
            let txn = Box::new(TxnRequest { success, ..TxnRequest::default() });
            Box::pin(enforce_quota(context, credentials, Access::Txn(&txn), cost)).await?;
        }
        let bytes = jangada_kv::put_bytes_max(&put.key, &put.value)
            + auth_info.as_ref().map_or(0, RequestHeader::bytes_max);
        // Before the prefetch and the copy, which take memory that nothing else counts.
        let room = admit_write(context, bytes + kept as usize, 0).await?;
        if put.ignore_value && context.api.store().read().is_cold(&put.key) {
            let access = Access::Read(&put.key, &[]);
            Box::pin(prefetch(context, credentials, access, vec![put.key.clone()])).await;
        }
        let mut buffer = jangada_entry::EntryBuilder::buffer(bytes);
        if let Some(auth_info) = &auth_info {
            RequestHeader::encode(&mut buffer, auth_info);
        }
        let flags = jangada_kv::PutFlags::of(&put);
        jangada_kv::encode_put(&mut buffer, &put.key, &put.value, put.lease, flags);
        let audited = AuditedChange::of_put(context, auth_info.as_ref(), &put)?;
        // Releases the receive buffer before the proposal waits.
        drop(put);
        let reply = context.api.propose_encoded(buffer).await;
        audited.end_with_reply(&reply);
        drop(room);
        let (revision, answer) = answer_to_write(context, reply.map_err(ApiError::from)?)?;
        let (answer, _room) = match answer {
            CommandResponse::Deferred(_) => {
                let read = || deferred::complete(context, revision, answer.clone());
                let read =
                    Box::pin(ResponseMemory::for_result(&context.share, read, bytes_of_response));
                read.await?
            }
            complete => {
                let room =
                    ResponseMemory::wait_for(&context.share, bytes_of_response(&complete)).await;
                (complete, room)
            }
        };
        let CommandResponse::Put(response) = answer else { panic!("a put is answered as a put") };
        context.metrics.store.puts.increment();
        framing::encode(&convert::put_response(response, header(&context.api, revision)))
    })
}

/// Deletes a key or a range.
pub(crate) async fn delete_range<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::DeleteRangeRequest>,
) -> Result<EncodedResponse, Status> {
    let delete = convert::delete(request.message)?;
    check_size(context, request.bytes)?;
    let mut examined = 1;
    if !delete.range_end.is_empty() {
        let access = Access::Delete(&delete);
        context.guard.authorize_without_barrier(&context.api, credentials, access).await?;
        let (key, range_end) = (delete.key.clone(), delete.range_end.clone());
        let range = RangeRequest { key, range_end, ..RangeRequest::default() };
        // Includes deleted keys until they are compacted.
        examined = context.api.store().read().keys_examined_by(&range);
    }
    // The caller is identified first, because an unauthenticated client must not hold a write
    // permit.
    let command = context
        .guard
        .add_auth_info(&context.api, credentials, Command::DeleteRange(delete))
        .await?;
    let room = admit_write(context, request.bytes, examined).await?;
    let (revision, answer) = answer(propose_audited(context, command).await?)?;
    drop(room);
    context.metrics.store.deletes.increment();
    respond(context, revision, answer, examined).await
}

/// Runs a transaction. A read-only one needs no log entry.
pub(crate) async fn txn<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    message: Bytes,
) -> Result<EncodedResponse, Status> {
    // Checking thousands of nested operations takes milliseconds, so the sender is checked first.
    if message.len() > context::ANONYMOUS_BYTES_MAX && context.api.store().is_auth_enabled() {
        Box::pin(context.guard.writer(&context.api, credentials)).await?;
    }
    let operations_max = context.settings.max_txn_ops;
    let check = move |message: &[u8]| convert::check_encoded_txn(message, operations_max);
    let request: Received<pb::TxnRequest> = decode_checked(context, message, check).await?;
    let serializable = convert::is_serializable(&request.message);
    let txn = convert::txn(request.message, context.settings.max_txn_ops)?;
    if jangada_kv::is_read_only(&txn) {
        before_read(context, serializable).await?;
        return read_txn(context, credentials, txn).await;
    }
    check_size(context, request.bytes)?;
    // The transaction is authorised against this member's state.
    if matches!(context.api.status().startup, Startup::Joining | Startup::Crashed) {
        barrier(context).await?;
    }
    context.guard.authorize_without_barrier(&context.api, credentials, Access::Txn(&txn)).await?;
    let (_, kept) = context.api.store().read().values_kept(&txn);
    if quota::is_exceeded(&context.api, kept) {
        Box::pin(enforce_quota(context, credentials, Access::Txn(&txn), kept)).await?;
    }
    let examined = prepare(context, &txn).await?;
    let room = admit_write(context, request.bytes + kept as usize, examined).await?;
    if examined > LONG_KEYS {
        // The store may have grown beyond the limit during the wait.
        prepare(context, &txn).await?;
    }
    let reply = propose_within_quota(context, credentials, Command::Txn(txn)).await?;
    let (revision, answer) = answer_to_write(context, reply)?;
    drop(room);
    count_txn(&context.metrics, &answer);
    respond(context, revision, answer, examined).await
}

/// Prefetches the stored values that the transaction compares or keeps. Returns how many keys it
/// examines.
async fn prepare<B: MemberApi>(context: &Context<B>, txn: &TxnRequest) -> Result<u64, ApiError> {
    let (examined, cold) = {
        let guard = context.api.store().read();
        (guard.keys_examined(txn).ok_or(ApiError::TooManyOps)?, guard.cold_keys(txn))
    };
    if !cold.is_empty() {
        context.read_from_disk(move |store| store.prefetch(cold)).await;
    }
    Ok(examined)
}

/// Runs a read-only transaction on this member's store: inline if it is short and in memory, and
/// otherwise on another thread.
async fn read_txn<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    txn: TxnRequest,
) -> Result<EncodedResponse, Status> {
    let authorized = context.guard.authorize(&context.api, credentials, Access::Txn(&txn)).await?;
    let examined = prepare(context, &txn).await?;
    let store = context.api.store();
    let short = match (examined <= LONG_KEYS).then(|| txn_in_memory(store, &txn)).flatten() {
        Some(Reply { revision, result }) => {
            let response =
                result.map_err(|error| authorized.confirm(store, ApiError::from(error).into()))?;
            ResponseMemory::try_for(&context.share, bytes_of_response(&response)).ok().map(
                |_room| {
                    count_txn(&context.metrics, &response);
                    deferred::encode_complete(response, header(&context.api, revision))
                },
            )
        }
        None => None,
    };
    let response = match short {
        Some(encoded) => EncodedResponse::Whole(encoded?),
        None => {
            let reading = Box::pin(read_long_txn(context, txn));
            reading.await.map_err(|error| authorized.confirm(store, error))?
        }
    };
    authorized.still_holds(store)?;
    Ok(response)
}

/// The complete reply to a read-only transaction, if it is short and in memory.
fn txn_in_memory(store: &ReadHandle, txn: &TxnRequest) -> Option<Reply> {
    let mut reply = store.txn_in_memory(txn)?;
    if let Ok(CommandResponse::Deferred(deferred)) = &reply.result {
        // The next attempt reports any error.
        reply.result = Ok(deferred.read_in_memory(store)?.ok()?);
    }
    Some(reply)
}

/// Runs a read-only transaction on other threads. It begins again if a compaction overtakes it.
async fn read_long_txn<B: MemberApi>(
    context: &Context<B>,
    txn: TxnRequest,
) -> Result<EncodedResponse, Status> {
    let (txn, mut attempts) = (Arc::new(txn), 1);
    loop {
        let txn = Arc::clone(&txn);
        let Reply { revision, result } = context.read_from_disk(move |store| store.txn(&txn)).await;
        let (response, header) = (result.map_err(ApiError::from)?, header(&context.api, revision));
        let CommandResponse::Deferred(deferred) = &response else {
            count_txn(&context.metrics, &response);
            return encode_when_room(context, response, header).await;
        };
        match deferred::deferred_response(context, deferred, header, txn_bytes_max(context)).await {
            Err(BuildError::Read(KvError::Compacted)) if attempts < READ_ATTEMPTS_MAX => {
                attempts += 1
            }
            built => {
                let built = built.map_err(BuildError::of_read)?;
                count_txn(&context.metrics, &response);
                return Ok(built);
            }
        }
    }
}

fn count_txn(metrics: &Metrics, response: &CommandResponse) {
    match response {
        CommandResponse::Deferred(deferred) => count_txn(metrics, deferred.outline()),
        CommandResponse::Txn(response) => {
            metrics.store.txns.increment();
            count_operations(metrics, response);
        }
        other => panic!("a transaction is answered as one, not by {other:?}"),
    }
}

/// Counts a transaction's operations in the metrics as if they were single requests.
fn count_operations(metrics: &Metrics, response: &TxnResponse) {
    for operation in &response.responses {
        match operation {
            ResponseOp::Range(_) => metrics.store.ranges.increment(),
            ResponseOp::Put(_) => metrics.store.puts.increment(),
            ResponseOp::DeleteRange(_) => metrics.store.deletes.increment(),
            ResponseOp::Txn(nested) => count_operations(metrics, nested),
        }
    }
}

pub(crate) async fn compact<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::CompactionRequest>,
) -> Result<Bytes, Status> {
    let pb::CompactionRequest { revision, physical } = request.message;
    let command = Command::Compact { revision, physical };
    let (revision, response) = propose_for(context, credentials, command).await?;
    assert!(response == CommandResponse::Compact, "a compaction is answered as a compaction");
    let header = header(&context.api, revision);
    framing::encode(&pb::CompactionResponse { header: Some(header) })
}

/// Waits for a read index, unless the read is serializable. A serializable read fails with
/// [`ApiError::Crashed`] if it could see an older revision than clients saw before a crash.
pub(crate) async fn before_read<B: MemberApi>(
    context: &Context<B>,
    serializable: bool,
) -> Result<(), ApiError> {
    if !serializable {
        return barrier(context).await;
    }
    match context.api.status().startup {
        Startup::Crashed => Err(ApiError::Crashed),
        _ => Ok(()),
    }
}

/// Waits for a read index, after which a read of this member's store is linearizable.
pub(crate) async fn barrier<B: MemberApi>(context: &Context<B>) -> Result<(), ApiError> {
    context.api.read_barrier().await.map_err(|error| {
        context.metrics.read_indexes_failed.increment();
        if error == RequestError::Timeout {
            context.metrics.read_indexes_slow.increment();
        }
        ApiError::from(error)
    })
}

/// Proposes a client's command, with its user and within the quota. Returns the revision and the
/// response.
pub(super) async fn propose_for<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    command: Command,
) -> Result<(i64, CommandResponse), ApiError> {
    answer(propose_within_quota(context, credentials, command).await?)
}

pub(super) async fn propose_within_quota<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    command: Command,
) -> Result<Reply, ApiError> {
    let cost = jangada_kv::cost(&command);
    if quota::is_exceeded(&context.api, cost) {
        let access =
            if let Command::Txn(txn) = &command { Access::Txn(txn) } else { Access::Known };
        Box::pin(enforce_quota(context, credentials, access, cost)).await?;
    }
    let command = context.guard.add_auth_info(&context.api, credentials, command).await?;
    propose_audited(context, command).await
}

/// Proposes a client's command that has its user, and records it in the audit log.
async fn propose_audited<B: MemberApi>(
    context: &Context<B>,
    command: Command,
) -> Result<Reply, ApiError> {
    let audited = AuditedChange::of_command(context, &command)?;
    let reply = context.api.propose(command).await;
    audited.end_with_reply(&reply);
    Ok(reply?)
}

/// Proposes the member's own command, without authorisation.
pub(super) async fn propose<B: MemberApi>(
    context: &Context<B>,
    command: Command,
) -> Result<(i64, CommandResponse), ApiError> {
    answer(context.api.propose(command).await?)
}

/// The revision and the result of a command.
fn answer(reply: Reply) -> Result<(i64, CommandResponse), ApiError> {
    Ok((reply.revision, reply.result?))
}

/// As [`answer`], but the error for a full prefix names that prefix.
pub(super) fn answer_to_write<B: MemberApi>(
    context: &Context<B>,
    reply: Reply,
) -> Result<(i64, CommandResponse), Status> {
    if let Err(KvError::PrefixFull(id)) = reply.result
        && let Some(description) = context.api.store().read().describe_full_prefix(id)
    {
        return Err(Status::new(ApiError::PrefixFull.code(), format!("jangada: {description}")));
    }
    Ok(answer(reply)?)
}

/// Rejects a request above the size limit, measured as in etcd.
fn check_size<B: MemberApi>(context: &Context<B>, bytes: usize) -> Result<(), ApiError> {
    let wrapped = WRAPPING_BYTES + prost::length_delimiter_len(bytes) + bytes;
    if wrapped > context.settings.max_request_bytes {
        return Err(ApiError::RequestTooLarge);
    }
    Ok(())
}

/// Rejects a write that exceeds the quota, and raises the alarm if the write is permitted.
async fn enforce_quota<B: MemberApi>(
    Context { api, guard, .. }: &Context<B>,
    credentials: Credentials<'_>,
    access: Access<'_>,
    cost: u64,
) -> Result<(), ApiError> {
    guard.authorize_without_barrier(api, credentials, access).await?;
    Ok(quota::enforce(api, cost).await??)
}
