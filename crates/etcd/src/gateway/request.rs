//! Converts a request's JSON body into the messages of a call.
//!
//! Invariants:
//! 1. The buffer for one message never exceeds the limit, and no byte is scanned twice.
//! 2. A method with a single request gets exactly one, which is empty if the body is.
//! 3. Nothing is converted before [`JsonMessages::begin`] returns, so that the sender can be
//!    authenticated first.
//! 4. A value with too many items is refused before it is converted. An item of three bytes, such
//!    as `{},`, takes a hundred once it is parsed.

use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::FutureExt;
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use jangada_kv::TXN_OPS_FACTOR;
use jangada_listen::{Grant, MESSAGE_TIMEOUT, Resource, SMALL_BYTES, Share};
use prost_reflect::MessageDescriptor;
use tokio::time::Sleep;
use tonic::Status;

use super::translate::{Pending, Translator};
use crate::context::ANONYMOUS_BYTES_MAX;
use crate::errors::ApiError;
use crate::grpc::body::BodyError;
use crate::grpc::{framing, message_timed_out};
use crate::http_common::HttpBody;

/// The error of an invalid request on an open stream. It replaces the call's own status.
#[derive(Clone, Default)]
pub(super) struct Refusal(Arc<OnceLock<Status>>);

impl Refusal {
    pub(super) fn get(&self) -> Option<&Status> {
        self.0.get()
    }

    fn set(&self, status: Status) {
        // Only the first error counts, because no later request is read.
        let _ = self.0.set(status);
    }
}

/// How a stream ends when one of its requests is invalid.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnInvalid {
    /// Completes the earlier requests, for a call that ends with its requests.
    End,
    /// Cancels the call, which would otherwise continue without requests.
    Cancel,
}

/// How to treat the rest of the body after a call's single message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rest {
    /// Discards the rest of the body, so that the connection can be reused.
    Read,
    /// Leaves it unread, because the client may keep its side open.
    Leave,
}

/// How long the body of a refused request is read before the response is sent anyway: enough for a
/// megabyte over a slow link.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// How much is scanned for the end of a value before other tasks get the thread, which takes about
/// 0.1 ms.
const SCANNED_BYTES_MAX: usize = 64 << 10;

/// The most items in the arrays of any request but a transaction. Valid ones have a few.
const ITEMS_MAX: usize = 1024;

/// The gRPC messages of a call, converted from consecutive JSON values.
pub(super) struct JsonMessages {
    body: HttpBody,
    /// The type of the requests.
    kind: MessageDescriptor,
    /// The longest JSON value, in bytes.
    limit: usize,
    /// The most items in all arrays of a value, and the error for more.
    items_max: (usize, ApiError),
    /// Received bytes from the start of the current value.
    buffer: BytesMut,
    /// The state of the search for that value's end.
    scanner: ValueScanner,
    /// Whether the task has yielded since the last scan.
    has_yielded: bool,
    /// The first value, until it is converted.
    value: Option<Bytes>,
    translator: Translator,
    /// A later value that is being converted.
    pending: Pending,
    /// A converted message with its prefix.
    ready: Option<Bytes>,
    share: Share,
    /// The memory for a large value.
    taken: Option<Grant>,
    /// Set while a large value waits for that memory.
    reservation: Option<Pin<Box<dyn Future<Output = Grant> + Send>>>,
    /// The timeout for the rest of the current value.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Whether no further value will be read.
    is_over: bool,
    on_invalid: OnInvalid,
    refusal: Refusal,
}

impl JsonMessages {
    pub(super) fn new(
        body: HttpBody,
        kind: MessageDescriptor,
        limit: usize,
        on_invalid: OnInvalid,
        translator: Translator,
        share: Share,
    ) -> Self {
        JsonMessages {
            body,
            kind,
            limit,
            items_max: (ITEMS_MAX, ApiError::RequestTooLarge),
            buffer: BytesMut::new(),
            scanner: ValueScanner::default(),
            has_yielded: false,
            value: None,
            translator,
            pending: Pending::default(),
            ready: None,
            share,
            taken: None,
            reservation: None,
            deadline: None,
            is_over: false,
            on_invalid,
            refusal: Refusal::default(),
        }
    }

    /// Changes the size limit of later values, in bytes.
    pub(super) fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// Admits the items of a transaction with `max_ops` operations on each level.
    pub(super) fn expect_transaction(&mut self, max_ops: usize) {
        self.items_max = (max_ops.saturating_mul(TXN_OPS_FACTOR), ApiError::TooManyOps);
    }

    /// A handle that receives the error if a later request is invalid.
    pub(super) fn refusal(&self) -> Refusal {
        self.refusal.clone()
    }

    /// Starts reading the first value. Returns whether it is small enough to convert for anyone.
    pub(super) async fn begin(&mut self) -> Result<bool, Status> {
        while self.value.is_none() && !self.is_over && self.buffer.len() <= ANONYMOUS_BYTES_MAX {
            self.value = match self.next_value(More::May)? {
                Some(value) => Some(value),
                None if self.more().await? => None,
                None => self.last_value()?,
            };
        }
        let bytes = self.value.as_ref().map_or(self.buffer.len(), Bytes::len);
        Ok(bytes <= ANONYMOUS_BYTES_MAX)
    }

    /// Reads a call's single request. The call must keep the returned grant as long as the
    /// message.
    pub(super) async fn read_single(&mut self, rest: Rest) -> Result<Option<Grant>, Status> {
        let first = self.first_value().await?;
        self.is_over = true;
        let message = match first {
            Some(value) => self.translator.read(&self.kind, value).await?,
            None => Bytes::new(),
        };
        let taken = self.taken.take();
        self.push(&message)?;
        if rest == Rest::Read {
            self.buffer = BytesMut::new();
            let skipped = tokio::time::timeout(MESSAGE_TIMEOUT, self.skip_rest()).await;
            skipped.map_err(|_| message_timed_out())??;
        }
        Ok(taken)
    }

    /// Reads the body to its end. It keeps nothing, because these bytes are not counted.
    async fn skip_rest(&mut self) -> Result<(), Status> {
        let mut left = self.limit;
        while let Some(frame) = self.body.frame().await {
            self.take(frame)?;
            let bytes = std::mem::take(&mut self.buffer).len();
            left = left.checked_sub(bytes).ok_or(ApiError::RequestTooLarge)?;
        }
        Ok(())
    }

    /// Reads the first message of a stream. An empty body is an error.
    pub(super) async fn first(&mut self) -> Result<(), Status> {
        let first = self.first_value().await?;
        let value = first.ok_or_else(|| {
            Status::invalid_argument("the request has no message; send a JSON object")
        })?;
        let message = self.translator.read(&self.kind, value).await?;
        self.push(&message)
    }

    /// Reads and drops the body of a refused request. Closing a connection while its client still
    /// sends resets it, and the client may then miss the response.
    pub(super) async fn discard(mut self) {
        (self.buffer, self.value) = (BytesMut::new(), None);
        let mut left = self.limit;
        let discarding = async {
            while let Some(Ok(response)) = self.body.frame().await {
                let bytes = response.data_ref().map_or(0, Bytes::len);
                let Some(rest) = left.checked_sub(bytes) else { break };
                left = rest;
            }
        };
        let _ = tokio::time::timeout(DISCARD_TIMEOUT, discarding).await;
    }

    /// Waits for the first JSON value; `None` if the body has only white space.
    async fn first_value(&mut self) -> Result<Option<Bytes>, Status> {
        if self.value.is_some() || self.is_over {
            return Ok(self.value.take());
        }
        loop {
            if let Some(value) = self.next_value(More::May)? {
                return Ok(Some(value));
            }
            if !self.more().await? {
                return self.last_value();
            }
        }
    }

    async fn more(&mut self) -> Result<bool, Status> {
        std::future::poll_fn(|context| self.poll_more(context)).await
    }

    /// Waits until there are more bytes to scan, within the timeout and the memory. Returns false
    /// at the end of the body.
    fn poll_more(&mut self, context: &mut Context<'_>) -> Poll<Result<bool, Status>> {
        if self.scanner.scanned < self.buffer.len() {
            self.has_yielded = !self.has_yielded;
            if self.has_yielded {
                // Wakes this task after the runtime has polled all others.
                let _ = pin!(tokio::task::yield_now()).poll(context);
                return Poll::Pending;
            }
            return Poll::Ready(Ok(true));
        }
        if self.scanner.has_begun() || self.taken.is_some() {
            let deadline = &mut self.deadline;
            let deadline =
                deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(MESSAGE_TIMEOUT)));
            if deadline.as_mut().poll(context).is_ready() {
                return Poll::Ready(Err(message_timed_out()));
            }
        }
        if self.buffer.len() > SMALL_BYTES && self.taken.is_none() {
            let reserve = || self.share.reserve(Resource::Requests, self.limit).boxed();
            let reservation = self.reservation.get_or_insert_with(reserve);
            self.taken = Some(ready!(reservation.as_mut().poll(context)));
            self.reservation = None;
        }
        match ready!(Pin::new(&mut self.body).poll_frame(context)) {
            Some(response) => Poll::Ready(self.take(response).map(|()| true)),
            None => Poll::Ready(Ok(false)),
        }
    }

    fn take(&mut self, response: Result<Frame<Bytes>, BodyError>) -> Result<(), Status> {
        let broke = |error| Status::cancelled(format!("cannot read the request: {error}"));
        if let Ok(data) = response.map_err(broke)?.into_data() {
            self.buffer.extend_from_slice(&data);
        }
        if self.buffer.len() > self.limit {
            return Err(ApiError::RequestTooLarge.into());
        }
        Ok(())
    }

    /// Removes the first value from the buffer, if its end has been found.
    fn next_value(&mut self, more: More) -> Result<Option<Bytes>, ApiError> {
        let end = self.scanner.find_end(&self.buffer, more);
        let (items_max, refusal) = self.items_max;
        if self.scanner.items > items_max {
            return Err(refusal);
        }
        let Some(end) = end else { return Ok(None) };
        self.scanner = ValueScanner::default();
        let value = self.buffer.split_to(end).freeze();
        if self.buffer.len() <= end {
            // The rest would keep the value's memory alive.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        Ok(Some(value))
    }

    /// The rest of the buffer at the end of the body.
    fn last_value(&mut self) -> Result<Option<Bytes>, Status> {
        self.is_over = true;
        match self.next_value(More::None)? {
            None if self.buffer.iter().all(u8::is_ascii_whitespace) => Ok(None),
            None => {
                Err(Status::invalid_argument("the request's JSON is cut short; send whole objects"))
            }
            value => Ok(value),
        }
    }

    /// Frames a converted message for the call, and releases its memory.
    fn push(&mut self, message: &[u8]) -> Result<(), Status> {
        let mut framed = BytesMut::with_capacity(framing::PREFIX_BYTES + message.len());
        framed.put_slice(&framing::prefix(message.len())?);
        framed.put_slice(message);
        self.ready = Some(framed.freeze());
        (self.taken, self.deadline) = (None, None);
        Ok(())
    }

    fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        loop {
            if let Some(message) = ready!(self.pending.poll(context)) {
                self.push(&message?)?;
            }
            if self.ready.is_some() || self.is_over {
                return Poll::Ready(Ok(()));
            }
            let value = match self.next_value(More::May)? {
                Some(value) => Some(value),
                None if ready!(self.poll_more(context))? => None,
                None => self.last_value()?,
            };
            if let Some(value) = value {
                self.pending.begin(self.translator.read(&self.kind, value));
            }
        }
    }
}

impl Body for JsonMessages {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if let Err(status) = ready!(self.poll_message(context)) {
            self.is_over = true;
            let description = status.message().to_owned();
            self.refusal.set(status);
            return Poll::Ready(
                (self.on_invalid == OnInvalid::Cancel).then(|| Err(description.into())),
            );
        }
        Poll::Ready(self.ready.take().map(|message| Ok(Frame::data(message))))
    }

    fn is_end_stream(&self) -> bool {
        self.ready.is_none() && self.pending.is_empty() && self.is_over
    }
}

/// Whether more bytes may follow.
#[derive(Clone, Copy, PartialEq, Eq)]
enum More {
    May,
    None,
}

/// Finds the end of a JSON value incrementally, without validating it.
#[derive(Clone, Copy, Default)]
struct ValueScanner {
    /// The number of bytes scanned so far.
    scanned: usize,
    state: ScanState,
    /// The number of open brackets.
    depth: usize,
    /// A bit for each of those that begins an array, the innermost lowest. The parser rejects a
    /// deeper nesting than these can hold.
    arrays: u128,
    /// Whether the next token begins an item, unless it ends its array.
    expects_item: bool,
    /// The number of items in all arrays so far.
    items: usize,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum ScanState {
    /// In the white space before the value.
    #[default]
    Before,
    /// In a value without brackets.
    Bare,
    /// In an object or an array, outside strings.
    Brackets,
    /// In a string.
    Text,
    /// After a backslash in a string.
    Escape,
}

impl ValueScanner {
    fn has_begun(&self) -> bool {
        self.state != ScanState::Before
    }

    /// The end of the value, if it is within the next [`SCANNED_BYTES_MAX`] bytes. A value without
    /// brackets ends with white space or with the body.
    fn find_end(&mut self, bytes: &[u8], more: More) -> Option<usize> {
        let most = self.scanned + SCANNED_BYTES_MAX;
        while self.scanned < most
            && let Some(byte) = bytes.get(self.scanned)
        {
            self.scanned += 1;
            let is_space = byte.is_ascii_whitespace();
            if !is_space && std::mem::take(&mut self.expects_item) {
                self.items += usize::from(*byte != b']');
            }
            self.state = match (self.state, byte) {
                (ScanState::Before, _) if is_space => ScanState::Before,
                (ScanState::Bare, _) if is_space => return Some(self.scanned),
                (ScanState::Before | ScanState::Brackets, b'{' | b'[') => {
                    self.depth += 1;
                    self.expects_item = *byte == b'[';
                    self.arrays = self.arrays << 1 | u128::from(self.expects_item);
                    ScanState::Brackets
                }
                (ScanState::Before | ScanState::Bare, _) => ScanState::Bare,
                (ScanState::Brackets, b'}' | b']') => {
                    self.depth -= 1;
                    self.arrays >>= 1;
                    if self.depth == 0 {
                        return Some(self.scanned);
                    }
                    ScanState::Brackets
                }
                (ScanState::Brackets, b',') => {
                    self.expects_item = self.arrays & 1 == 1;
                    ScanState::Brackets
                }
                (ScanState::Brackets, b'"') => ScanState::Text,
                (ScanState::Text, b'"') => ScanState::Brackets,
                (ScanState::Text, b'\\') => ScanState::Escape,
                (ScanState::Text | ScanState::Escape, _) => ScanState::Text,
                (ScanState::Brackets, _) => ScanState::Brackets,
            };
        }
        (more == More::None && self.state == ScanState::Bare).then_some(self.scanned)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use prost::Message;

    use super::*;
    use crate::gateway::json::described;
    use crate::methods::Method;
    use crate::proto::etcdserverpb::LeaseKeepAliveRequest;

    struct Pieces(VecDeque<Bytes>);

    impl Body for Pieces {
        type Data = Bytes;
        type Error = std::convert::Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
            Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece))))
        }
    }

    fn messages(text: &'static str, piece_bytes: usize) -> JsonMessages {
        let pieces = text.as_bytes().chunks(piece_bytes).map(Bytes::from_static).collect();
        let kind = described(Method::LeaseKeepAlive).input();
        let body = HttpBody::new(Pieces(pieces));
        let share = jangada_listen::Limiter::new(&Default::default()).local_share();
        JsonMessages::new(body, kind, 64, OnInvalid::End, Translator::inline(), share)
    }

    async fn ids(mut messages: JsonMessages) -> (Vec<i64>, Option<String>) {
        if let Err(status) = messages.first().await {
            return (Vec::new(), Some(status.message().to_owned()));
        }
        let mut ids = Vec::new();
        while let Some(response) = messages.frame().await {
            let data = response.expect("it does not break").into_data().expect("data alone");
            let message = data.slice(framing::PREFIX_BYTES..);
            ids.push(LeaseKeepAliveRequest::decode(message).expect("it is one").id);
        }
        (ids, messages.refusal().get().map(|status| status.message().to_owned()))
    }

    #[tokio::test]
    async fn consecutive_json_values_are_messages_across_any_fragments() {
        for piece_bytes in 1..40 {
            let text = "{\"ID\": \"1\"}\n{\"ID\": 22} {} \n{\"}\\\"{\": [{}]}null";
            let found = ids(messages(text, piece_bytes)).await;
            assert_eq!(found, (vec![1, 22, 0, 0, 0], None));
        }
    }

    #[tokio::test]
    async fn malformed_and_oversized_json_is_rejected_after_valid_messages() {
        let long = "{\"ID\": 1, \"a\": [1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1]}";
        for (text, good, expect) in [
            ("", 0, "no message"),
            ("{\"ID\": ", 0, "cut short"),
            ("{,}", 0, "key must be a string"),
            ("x", 0, "expected value"),
            ("{\"ID\": 1}{\"ID\": \"x\"}", 1, "invalid"),
            ("{\"ID\": 1}]", 1, "expected value"),
            ("{\"ID\": 1} {", 1, "cut short"),
            (long, 0, "too large"),
        ] {
            let (ids, error) = ids(messages(text, 5)).await;
            let error = error.expect("it is refused");
            assert!(ids.len() == good && error.contains(expect), "{text}: {ids:?} {error}");
        }
    }

    #[test]
    fn the_items_of_arrays_are_counted_and_the_fields_of_objects_are_not() {
        for (text, items) in [
            (r#"{"a": 1, "b": "[1,2]", "c": [ ]}"#, 0),
            (r#"{"a": [{"x": 1, "y": 2}, {}], "b": [0, "1,"]}"#, 4),
            (r#"{"a": [{"a": [{"a": [[]]}]}]}"#, 3),
        ] {
            let mut scanner = ValueScanner::default();
            assert_eq!(scanner.find_end(text.as_bytes(), More::May), Some(text.len()));
            assert_eq!(scanner.items, items, "{text}");
        }
    }

    #[tokio::test]
    async fn a_transaction_with_too_many_items_is_refused_before_it_is_parsed() {
        // The parser would complain about `x` instead.
        let text = format!("{{\"compare\": [x{}]}}", ", {}".repeat(TXN_OPS_FACTOR));
        let mut messages = messages(text.leak(), 16);
        messages.set_limit(1 << 10);
        messages.expect_transaction(1);
        let refusal = messages.read_single(Rest::Read).await.expect_err("it has one too many");
        assert_eq!(refusal.message(), ApiError::TooManyOps.text());
    }

    #[tokio::test]
    async fn a_method_with_one_request_takes_the_first_value_or_none() {
        for (text, expect) in [("{\"ID\": 7} x", 7), ("", 0), (" \n", 0), ("null", 0)] {
            let mut messages = messages(text, 3);
            assert!(messages.begin().await.expect("it is JSON"), "it is small");
            messages.read_single(Rest::Read).await.expect("it is one");
            let response =
                messages.frame().await.expect("there is one").expect("it does not break");
            let message = response.into_data().expect("data alone").slice(framing::PREFIX_BYTES..);
            assert_eq!(LeaseKeepAliveRequest::decode(message).expect("it is one").id, expect);
            assert!(messages.frame().await.is_none() && messages.is_end_stream());
        }
    }
}
