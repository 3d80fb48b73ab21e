//! Streamed range responses, all at one revision.
//!
//! Clients rely on the shape that etcd gives the stream. Kubernetes stops reading when its page is
//! full, and fails a list on a message without keys. A slice, however, may be empty, and does not
//! know whether any key follows. So each slice with keys is held back until the next one is found.
//!
//! Invariants:
//! 1. Every message has keys, unless the whole result is empty.
//! 2. The message with the last key has the header, `count` and `more`. No other has them.
//! 3. At most two slices are in memory.

use std::pin::Pin;
use std::task::{Context as Task, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use jangada_kv::auth::Access;
use jangada_kv::{KeyValue, RangeRequest, RangeSlices, ReadHandle, SortOrder, SortTarget};
use jangada_listen::ResponseMemory;
use jangada_store::MemberApi;
use tonic::Status;

use super::{Call, Received, framing, header::header, kv};
use crate::auth::{Credentials, OpenCall};
use crate::context::Context;
use crate::convert;
use crate::errors::ApiError;
use crate::grpc::body::{self, BodyError, StreamBody};
use crate::proto::etcdserverpb as pb;

/// The most bytes for each key that a range examines. The store counts a larger value as several.
const EXAMINED_KEY_BYTES: usize = 2 << 10;

/// The memory of a long stream: two slices and an encoded message, of up to a megabyte each.
const STREAM_BYTES_MAX: usize = 3 << 20;

/// Streams the keys of a range.
pub(crate) async fn range_stream<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::RangeRequest>,
    call: Call,
) -> Response<body::Body> {
    call.received();
    match begin(context, credentials, request).await {
        Ok(stream) => call.streaming(|call| stream.into_body(call)),
        Err(status) => call.refused(context, credentials, status),
    }
}

/// Checks and authorises a request. Nothing is read until the response is polled.
async fn begin<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::RangeRequest>,
) -> Result<RangeStream<B>, Status> {
    let serializable = request.message.serializable;
    let mut range = convert::range(request.message)?;
    // Unlike in a range request, a sort target without an order does not sort.
    if range.sort_order == SortOrder::None {
        range.sort_target = SortTarget::Key;
    }
    check(&range)?;
    kv::before_read(context, serializable).await?;
    let (key, range_end) = (range.key.clone(), range.range_end.clone());
    let access = Access::Read(&key, &range_end);
    let user = OpenCall::begin(&context.guard, &context.api, credentials, access).await?;
    let examined = context.api.store().read().keys_examined_by(&range) as usize;
    let bytes = examined.saturating_mul(EXAMINED_KEY_BYTES).min(STREAM_BYTES_MAX);
    let _memory = ResponseMemory::wait_for(&context.share, bytes).await;
    let context = context.clone();
    let next = Some(read_message(&context, RangeSlices::new(range), Vec::new()));
    Ok(RangeStream { context, next, user, key, range_end, _memory })
}

/// Rejects the options that etcd does not support in a stream, in its order.
fn check(range: &RangeRequest) -> Result<(), Status> {
    if range.sort_target != SortTarget::Key || range.sort_order == SortOrder::Descend {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    let filters = [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ];
    if filters.iter().any(|filter| *filter != 0) {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

/// The rest of a response.
struct RangeStream<B> {
    context: Context<B>,
    /// `None` after the last message.
    next: Option<NextMessage>,
    /// Authorised again for each message, because the response may take long.
    user: OpenCall,
    key: Bytes,
    range_end: Bytes,
    /// The memory for the slices and the message that a long stream holds at any time.
    _memory: ResponseMemory,
}

type NextMessage = Pin<Box<dyn Future<Output = Result<Message, ApiError>> + Send>>;

/// The keys of one message, and what was read to learn whether it is the last.
struct Message {
    kvs: Vec<KeyValue>,
    /// The keys of the next message; empty if there is none.
    ahead: Vec<KeyValue>,
    slices: RangeSlices,
}

impl<B: MemberApi> RangeStream<B> {
    fn poll_next(&mut self, task: &mut Task<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let Some(next) = &mut self.next else { return Poll::Ready(Ok(None)) };
        let Message { kvs, ahead, slices } = ready!(next.as_mut().poll(task))?;
        let kvs = kvs.into_iter().map(convert::key_value).collect();
        let response = if ahead.is_empty() {
            self.next = None;
            let header = Some(header(&self.context.api, slices.revision()));
            pb::RangeResponse { header, kvs, more: slices.more(), count: slices.count() }
        } else {
            self.next = Some(read_message(&self.context, slices, ahead));
            pb::RangeResponse { kvs, ..pb::RangeResponse::default() }
        };
        Poll::Ready(self.message(response).map(Some))
    }

    /// Encodes a message, if the user may still read the range.
    fn message(&mut self, response: pb::RangeResponse) -> Result<Bytes, Status> {
        let Context { guard, api, .. } = &self.context;
        self.user.check(guard, api, Access::Read(&self.key, &self.range_end))?;
        let last = response.header.is_some();
        if last {
            self.context.metrics.store.ranges.increment();
        }
        let response = pb::RangeStreamResponse { range_response: Some(response) };
        framing::encode(&response)
    }

    fn into_body(self, call: Call) -> StreamBody {
        RangeBody { answer: self, call, done: false }.boxed_unsync()
    }
}

/// Reads slices until it knows whether a message is the last. `kvs` are that message's keys, or
/// empty for the first message.
fn read_message<B: MemberApi>(
    context: &Context<B>,
    mut slices: RangeSlices,
    mut kvs: Vec<KeyValue>,
) -> NextMessage {
    let context = context.clone();
    Box::pin(async move {
        let mut ahead = Vec::new();
        while ahead.is_empty() && !slices.is_done() {
            (slices, ahead) = next_slice(&context, slices).await?;
            if kvs.is_empty() {
                std::mem::swap(&mut kvs, &mut ahead);
            }
            // Millions of deleted keys must not hold up the thread.
            if ahead.is_empty() && !slices.is_done() {
                tokio::task::yield_now().await;
            }
        }
        Ok(Message { kvs, ahead, slices })
    })
}

/// Reads a slice: inline if its values are in memory, and otherwise on another thread.
async fn next_slice<B: MemberApi>(
    context: &Context<B>,
    mut slices: RangeSlices,
) -> Result<(RangeSlices, Vec<KeyValue>), ApiError> {
    if let Some(kvs) = slices.next_in_memory(context.api.store()) {
        return Ok((slices, kvs?));
    }
    let read = move |store: &ReadHandle| slices.next(store).map(|kvs| (slices, kvs));
    Ok(context.read_from_disk(read).await?)
}

/// The body that sends a [`RangeStream`], then its status.
struct RangeBody<B> {
    answer: RangeStream<B>,
    call: Call,
    /// Whether the trailers were sent.
    done: bool,
}

/// No field is structurally pinned.
impl<B> Unpin for RangeBody<B> {}

impl<B: MemberApi> Body for RangeBody<B> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        task: &mut Task<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let body = self.get_mut();
        if body.done {
            return Poll::Ready(None);
        }
        let status = match ready!(body.answer.poll_next(task)) {
            Ok(Some(message)) => {
                body.call.sent(message.len() - framing::PREFIX_BYTES);
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }
            Ok(None) => Status::ok(""),
            Err(status) => status,
        };
        body.done = true;
        body.call.end(status.code());
        let trailers: HeaderMap = framing::trailers(&status);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
