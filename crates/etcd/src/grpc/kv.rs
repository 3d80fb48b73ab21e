//! The KV service: ranges, puts, deletions, transactions and compaction.
//!
//! Checks run in etcd's order: the request itself, its size, then the cluster and the store.
//!
//! Handlers run on the event thread, which also sends heartbeats and applies entries. So they read
//! inline only what is short and in memory. Other reads go in slices, or on another thread.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jangada_kv::auth::{Access, RequestHeader};
use jangada_kv::{
    AlarmAction, AlarmKind, Command, CommandResponse, KeyValue, KvError, RangeRequest,
    RangeResponse, RangeSlices, ReadHandle, Reply, RequestOp, ResponseOp, SortTarget, TxnRequest,
    TxnResponse,
};
use jangada_listen::admission::WritePermit;
use jangada_listen::backlog::COUNTED_BYTES;
use jangada_ops::{RequestError, Startup};
use jangada_store::MemberApi;
use tonic::Status;

use super::deferred::{self, BuildError, ResponseBuilder};
use super::encoded_response::{self, EncodedResponse, MessageEncoder, RANGE_KVS};
use super::{Received, decode_checked, framing, header::header};
use crate::auth::{Authorized, Credentials};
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
        let is_list = !range.range_end.is_empty() && !range.count_only;
        if is_list && range.sort_target == SortTarget::Key {
            return Box::pin(range_in_slices(context, range, authorized)).await;
        }
        let store = context.api.store();
        let header = header(&context.api, 0);
        let frame = match encoded_response::newest(store, &range, header) {
            Some(frame) => frame,
            None => {
                if !range.count_only {
                    context.backlog.room().await;
                }
                let is_small =
                    |response: &RangeResponse| bytes_of(&response.kvs) <= INLINE_BYTES_MAX;
                let read =
                    if is_long(store, &range) { None } else { store.range_in_memory(&range) };
                match read.filter(|(_, response)| response.as_ref().map_or(true, is_small)) {
                    Some(read) => encoded(read, header)?,
                    None if range.range_end.is_empty() => {
                        let read = move |store: &ReadHandle| encoded(store.range(&range), header);
                        context.read_response_from_disk(read).await?
                    }
                    None => return Box::pin(long_range(context, range, authorized)).await,
                }
            }
        };
        authorized.still_holds(store)?;
        context.metrics.store.ranges.increment();
        Ok(EncodedResponse::Whole(frame))
    })
}

/// Reads a count, or a range that is not sorted by key, on another thread. Both may visit far more
/// keys than they return.
async fn long_range<B: MemberApi>(
    context: &Context<B>,
    range: RangeRequest,
    authorized: Authorized,
) -> Result<EncodedResponse, Status> {
    let header = header(&context.api, 0);
    let examined = context.api.store().read().keys_examined_by(&range);
    let read = move |store: &ReadHandle| {
        restart_if_compacted(range.revision <= 0, || {
            let slices = RangeSlices::new(range.clone());
            ResponseBuilder::new(store, usize::MAX).of_range(slices, header)
        })
    };
    let response = offload(context, examined, read).await.map_err(BuildError::of_read)?;
    authorized.still_holds(context.api.store())?;
    context.metrics.store.ranges.increment();
    Ok(response)
}

/// Runs `read`, and repeats it if it wants the latest state and a compaction has overtaken it.
fn restart_if_compacted<T>(
    wants_newest: bool,
    read: impl Fn() -> Result<T, BuildError>,
) -> Result<T, BuildError> {
    for _ in 1..READ_ATTEMPTS_MAX {
        match read() {
            Err(BuildError::Read(KvError::Compacted)) if wants_newest => {}
            answer => return answer,
        }
    }
    read()
}

/// The most keys that a request examines on the event thread, which takes about a millisecond.
pub(crate) const LONG_KEYS: u64 = 4096;

/// The most time that it takes to read and return one key. It gives the expected duration of a
/// scan.
const KEY_TIME: Duration = Duration::from_nanos(500);

/// Waits until the client may cause a scan of `keys` keys. No entries are applied during a scan, so
/// long ones are rationed.
pub(crate) async fn wait_to_scan<B: MemberApi>(context: &Context<B>, keys: u64) {
    if keys > LONG_KEYS {
        let takes = KEY_TIME.saturating_mul(u32::try_from(keys).unwrap_or(u32::MAX));
        let pause = |time| context.api.pause(time);
        Box::pin(context.share.may_block(takes, pause)).await;
    }
}

/// Whether a range that cannot be read in slices has too many keys to read inline.
fn is_long(store: &ReadHandle, range: &RangeRequest) -> bool {
    store.read().keys_examined_by(range) > LONG_KEYS
}

/// The most bytes of keys and values to encode on the event thread: some hundred microseconds of
/// work.
const INLINE_BYTES_MAX: usize = 1 << 20;

/// The most memory for a transaction's response, or twice the store's size if that is more. Its
/// ranges may overlap, so a small request could otherwise ask for any amount.
const TXN_BYTES_MAX: u64 = 64 << 20;

fn txn_bytes_max<B: MemberApi>(context: &Context<B>) -> usize {
    // A transaction may read all keys, and then return them again as it deletes them.
    let twice_the_store = context.api.sizes().in_use.saturating_mul(2);
    usize::try_from(twice_the_store.max(TXN_BYTES_MAX)).unwrap_or(usize::MAX)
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
    let response = match response {
        CommandResponse::Deferred(deferred) => {
            let is_short = examined <= LONG_KEYS;
            match is_short.then(|| deferred.read_in_memory(context.api.store())).flatten() {
                Some(read) => read.map_err(|error| failed(BuildError::Read(error)))?,
                None => {
                    let bytes_max = txn_bytes_max(context);
                    let build = move |store: &ReadHandle| {
                        ResponseBuilder::new(store, bytes_max).of_deferred(&deferred, header)
                    };
                    return Box::pin(offload(context, examined, build)).await.map_err(failed);
                }
            }
        }
        complete => complete,
    };
    let bytes = bytes_of_response(&response);
    let encode = move || deferred::encode_complete(response, header).map(EncodedResponse::Whole);
    if bytes <= INLINE_BYTES_MAX {
        room_for(context, bytes).await;
        return encode();
    }
    Box::pin(async {
        // Waits until the previous large response has been charged to the backlog.
        let _permit = context.backlog.permit(0).await;
        context.work_offloaded(encode).await
    })
    .await
}

/// Builds a response on another thread. A short one does not queue behind the client's long reads.
async fn offload<B: MemberApi, R: Send + 'static>(
    context: &Context<B>,
    examined: u64,
    build: impl FnOnce(&ReadHandle) -> R + Send + 'static,
) -> R {
    match examined <= LONG_KEYS {
        true => context.read_response_from_disk(build).await,
        false => context.read_offloaded(build).await,
    }
}

/// Waits for room in the backlog before a large result is copied into its response. Until then the
/// result shares its keys and values with the store.
pub(super) async fn room_for<B: MemberApi>(context: &Context<B>, bytes: usize) {
    if bytes >= COUNTED_BYTES {
        context.backlog.room().await;
    }
}

fn bytes_of(kvs: &[KeyValue]) -> usize {
    kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum()
}

fn bytes_of_response(response: &CommandResponse) -> usize {
    match response {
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

fn encoded(
    (revision, response): (i64, Result<RangeResponse, KvError>),
    header: pb::ResponseHeader,
) -> Result<Bytes, Status> {
    let response = response.map_err(ApiError::from)?;
    let header = pb::ResponseHeader { revision, ..header };
    framing::encode(&convert::range_response(response, header))
}

/// Attempts of a read of the latest state, which starts again if its revision is compacted
/// meanwhile.
const READ_ATTEMPTS_MAX: usize = 8;

/// Reads a list in key order. Between slices, the thread does other work, such as heartbeats.
async fn range_in_slices<B: MemberApi>(
    context: &Context<B>,
    range: RangeRequest,
    authorized: Authorized,
) -> Result<EncodedResponse, Status> {
    let wants_newest = range.revision <= 0;
    for _ in 1..READ_ATTEMPTS_MAX {
        match range_in_slices_once(context, range.clone(), authorized).await {
            Err(status) if wants_newest && status.message() == ApiError::Compacted.text() => {}
            answered => return answered,
        }
    }
    range_in_slices_once(context, range, authorized).await
}

/// One attempt of [`range_in_slices`], at one revision.
async fn range_in_slices_once<B: MemberApi>(
    context: &Context<B>,
    range: RangeRequest,
    authorized: Authorized,
) -> Result<EncodedResponse, Status> {
    let store = context.api.store();
    context.backlog.room().await;
    let (mut slices, first) = next_slice(context, RangeSlices::new(range)).await?;
    let header = Some(header(&context.api, slices.revision()));
    let mut encoder = MessageEncoder::of(&pb::RangeResponse { header, ..Default::default() });
    encoder.key_values(RANGE_KVS, first);
    let _waiter =
        if slices.is_done() { None } else { Some(context.backlog.permit(encoder.bytes()).await) };
    while !slices.is_done() {
        tokio::task::yield_now().await;
        let parts = match slices.next_in_memory(store) {
            Some(kvs) => vec![kvs.map_err(ApiError::from)?.into()],
            None => {
                let read =
                    move |store: &ReadHandle| slices.next_parts(store).map(|parts| (slices, parts));
                let parts;
                (slices, parts) = context.read_from_disk(read).await.map_err(ApiError::from)?;
                parts
            }
        };
        for part in parts {
            encoder.part(RANGE_KVS, part, store).map_err(ApiError::from)?;
        }
        // Stops as soon as the message is too long for gRPC.
        framing::prefix(encoder.bytes())?;
    }
    authorized.still_holds(store)?;
    context.metrics.store.ranges.increment();
    encoder.fields(&deferred::range_end(&slices));
    encoder.finish()
}

/// Reads a slice: inline if its values are in memory, and otherwise on another thread.
pub(super) async fn next_slice<B: MemberApi>(
    context: &Context<B>,
    mut slices: RangeSlices,
) -> Result<(RangeSlices, Vec<KeyValue>), ApiError> {
    if let Some(kvs) = slices.next_in_memory(context.api.store()) {
        return Ok((slices, kvs?));
    }
    let read = move |store: &ReadHandle| slices.next(store).map(|kvs| (slices, kvs));
    Ok(context.read_response_from_disk(read).await?)
}

/// Reads evicted values now, so that the event loop need not wait for the disk when it applies the
/// command. A caller without `access` is refused later.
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

/// Waits for room in the leader's queue, as long as there is a leader.
async fn admit_write<B: MemberApi>(
    context: &Context<B>,
    bytes: usize,
) -> Result<WritePermit<'_>, ApiError> {
    if let Some(permit) = context.share.bypass_write(bytes) {
        return Ok(permit);
    }
    // Boxed to keep every put's future small.
    Box::pin(async move {
        let mut permit = std::pin::pin!(context.share.write(bytes));
        let wait = WRITE_WAIT_ELECTIONS * context.settings.election_timeout;
        loop {
            tokio::select! {
                biased;
                permit = &mut permit => return Ok(permit),
                // Most writes do not wait, and need no timer.
                () = async { context.api.pause(wait).await } => {}
            }
            if context.api.status().leader.is_none() {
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
        let mut cost = jangada_kv::put_cost(&put.key, &put.value);
        let mut _permit = None;
        // A put with `ignore_value` is a small request, but writes the stored value again.
        if put.ignore_value {
            _permit = Some(Box::pin(context.share.kept_values(1)).await);
            cost += context.api.store().read().value_bytes(&put.key);
        }
        if exceeds_quota(context, cost) {
            let success = vec![RequestOp::Put(put.clone())];
            let txn = Box::new(TxnRequest { success, ..TxnRequest::default() });
            Box::pin(enforce_quota(context, credentials, Access::Txn(&txn), cost)).await?;
        }
        if put.ignore_value && context.api.store().read().is_evicted(&put.key) {
            let access = Access::Read(&put.key, &[]);
            Box::pin(prefetch(context, credentials, access, vec![put.key.clone()])).await;
        }
        let bytes = jangada_kv::put_bytes_max(&put.key, &put.value)
            + auth_info.as_ref().map_or(0, RequestHeader::bytes_max);
        let mut buffer = jangada_entry::EntryBuilder::buffer(bytes);
        if let Some(auth_info) = &auth_info {
            RequestHeader::encode(&mut buffer, auth_info);
        }
        let flags = jangada_kv::PutFlags::of(&put);
        jangada_kv::encode_put(&mut buffer, &put.key, &put.value, put.lease, flags);
        // Releases the receive buffer before the proposal waits.
        drop(put);
        let room = admit_write(context, bytes).await?;
        let reply = context.api.propose_encoded(buffer).await.map_err(ApiError::from)?;
        drop(room);
        let (revision, mut answer) = answer(reply)?;
        if let CommandResponse::Deferred(_) = answer {
            answer = Box::pin(deferred::complete(context, revision, answer)).await?;
        }
        let CommandResponse::Put(response) = answer else { panic!("a put is answered as a put") };
        context.metrics.store.puts.increment();
        if response.prev_kv.is_some() {
            Box::pin(room_for(context, bytes_of(response.prev_kv.as_slice()))).await;
        }
        framing::encode(&convert::put_response(response, header(&context.api, revision)))
    })
}

/// Deletes a key or a range. The deletion of a long range is rationed like any other scan.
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
        wait_to_scan(context, examined).await;
    }
    // The caller is identified first, because an unauthenticated client must not hold a write
    // permit.
    let command = context
        .guard
        .add_auth_info(&context.api, credentials, Command::DeleteRange(delete))
        .await?;
    let room = admit_write(context, request.bytes).await?;
    let (revision, answer) = propose(context, command).await?;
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
    if message.len() > context::INLINE_BYTES_MAX && context.api.store().is_auth_enabled() {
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
    let kept = || context.api.store().read().values_kept(&txn);
    let mut _permit = None;
    if let (count @ 1.., _) = kept() {
        _permit = Some(Box::pin(context.share.kept_values(count)).await);
        let (_, cost) = kept();
        if exceeds_quota(context, cost) {
            Box::pin(enforce_quota(context, credentials, Access::Txn(&txn), cost)).await?;
        }
    }
    let examined = prepare(context, &txn).await?;
    if examined > LONG_KEYS {
        wait_to_scan(context, examined).await;
        // The store may have grown meanwhile.
        prepare(context, &txn).await?;
    }
    let room = admit_write(context, request.bytes).await?;
    let (revision, answer) = propose_for(context, credentials, Command::Txn(txn)).await?;
    drop(room);
    count_txn(&context.metrics, &answer);
    respond(context, revision, answer, examined).await
}

/// Prefetches the evicted values that the transaction compares or keeps. Returns how many keys it
/// examines.
async fn prepare<B: MemberApi>(context: &Context<B>, txn: &TxnRequest) -> Result<u64, ApiError> {
    let (examined, evicted) = {
        let guard = context.api.store().read();
        (guard.keys_examined(txn).ok_or(ApiError::TooManyOps)?, guard.evicted_keys(txn))
    };
    if !evicted.is_empty() {
        context.read_from_disk(move |store| store.prefetch(evicted)).await;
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
    context.backlog.room().await;
    let (store, header) = (context.api.store(), header(&context.api, 0));
    let short = if examined <= LONG_KEYS { txn_in_memory(store, &txn) } else { None };
    let response = match short {
        Some(Reply { revision, result }) => {
            let response = result.map_err(ApiError::from)?;
            count_txn(&context.metrics, &response);
            let header = pb::ResponseHeader { revision, ..header };
            EncodedResponse::Whole(deferred::encode_complete(response, header)?)
        }
        None => {
            let (bytes_max, metrics) = (txn_bytes_max(context), Arc::clone(&context.metrics));
            let build = move |store: &ReadHandle| {
                let (response, encoded) =
                    restart_if_compacted(true, || build_read_txn(store, &txn, header, bytes_max))?;
                count_txn(&metrics, &response);
                Ok(encoded)
            };
            Box::pin(offload(context, examined, build)).await.map_err(BuildError::of_read)?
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

/// Runs a read-only transaction. Returns the store's response, and its encoding with all keys.
fn build_read_txn(
    store: &ReadHandle,
    txn: &TxnRequest,
    header: pb::ResponseHeader,
    bytes_max: usize,
) -> Result<(CommandResponse, EncodedResponse), BuildError> {
    let Reply { revision, result } = store.txn(txn);
    let header = pb::ResponseHeader { revision, ..header };
    let response = result.map_err(BuildError::Read)?;
    let encoded = match &response {
        CommandResponse::Deferred(deferred) => {
            ResponseBuilder::new(store, bytes_max).of_deferred(deferred, header)?
        }
        complete => deferred::encode_complete(complete.clone(), header)
            .map(EncodedResponse::Whole)
            .map_err(BuildError::TooLarge)?,
    };
    Ok((response, encoded))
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
    let cost = jangada_kv::cost(&command);
    if exceeds_quota(context, cost) {
        let access =
            if let Command::Txn(txn) = &command { Access::Txn(txn) } else { Access::Known };
        Box::pin(enforce_quota(context, credentials, access, cost)).await?;
    }
    let command = context.guard.add_auth_info(&context.api, credentials, command).await?;
    propose(context, command).await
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

/// Rejects a request above the size limit, measured as in etcd.
fn check_size<B: MemberApi>(context: &Context<B>, bytes: usize) -> Result<(), ApiError> {
    let wrapped = WRAPPING_BYTES + prost::length_delimiter_len(bytes) + bytes;
    if wrapped > context.settings.max_request_bytes {
        return Err(ApiError::RequestTooLarge);
    }
    Ok(())
}

/// Whether `cost` more bytes would exceed the storage quota. A request that adds no data always
/// fits.
fn exceeds_quota<B: MemberApi>(Context { api, .. }: &Context<B>, cost: u64) -> bool {
    let Some(quota) = api.quota().filter(|_| cost > 0) else { return false };
    // The alarm stops the whole cluster, so only a member with an accurate count may raise it. With
    // a full disk, a member still counts the rows that a compaction has freed on the others.
    let in_use = api.store().read().size_in_use();
    in_use.saturating_add(cost) >= quota && !api.store().is_short_of_space() && !api.is_disk_full()
}

/// Rejects a write that exceeds the quota, and raises the alarm if the write is permitted. The
/// state machine obeys only the replicated alarm, not this member's quota.
async fn enforce_quota<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    access: Access<'_>,
    cost: u64,
) -> Result<(), ApiError> {
    let Context { api, guard, .. } = context;
    guard.authorize_without_barrier(api, credentials, access).await?;
    if !api.store().read().is_raised(AlarmKind::NoSpace) {
        // This member may not have applied a recent compaction yet.
        barrier(context).await?;
        if !exceeds_quota(context, cost) {
            return Ok(());
        }
        let (in_use, quota) = (api.store().read().size_in_use(), api.quota());
        let member = api.status().member_id;
        tracing::warn!(in_use, cost, quota, "quota exceeded; raising the alarm NOSPACE");
        let kind = AlarmKind::NoSpace;
        let raise = Command::Alarm { action: AlarmAction::Activate, member, kind };
        propose(context, raise).await?;
    }
    Err(ApiError::NoSpace)
}
