//! Reads the messages of a client's stream.
//!
//! Invariants:
//! 1. The buffer holds at most one message and one frame.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::{BoxFuture, FutureExt, MaybeDone};
use futures_util::stream::{BoxStream, StreamExt};
use jangada_listen::http2::Incoming;
use jangada_listen::{Grant, MESSAGE_TIMEOUT, Pause, Resource, SMALL_BYTES, Share};
use jangada_store::MemberApi;
use tonic::Status;

use super::framing::{PREFIX_BYTES, check_prefix, message_bytes, read_failed};
use super::{message_bytes_max, message_timed_out};
use crate::auth::Credentials;
use crate::context;
use crate::grpc::body::RequestBody;

/// The request messages of a streaming call.
pub(crate) trait Requests: Unpin {
    /// The next message without its prefix; `None` at the end of the stream.
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>>;
}

impl Requests for Box<dyn Requests + Send> {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        (**self).poll_next(context)
    }
}

impl Requests for BoxStream<'static, Result<Bytes, Status>> {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        self.poll_next_unpin(context)
    }
}

/// Splits an uncompressed body into messages. An unauthenticated client gets a lower size limit.
pub(crate) fn of_body<B: MemberApi>(
    context: &context::Context<B>,
    credentials: Credentials<'_>,
    body: RequestBody,
) -> Box<dyn Requests + Send> {
    match body {
        RequestBody::Wire(body) => {
            let limit = context.stream_limit(credentials, message_bytes_max(context));
            Box::new(WireMessages { limit, ..WireMessages::new(context, body) })
        }
        body @ RequestBody::Local(_) => Box::new(Messages::new(body, message_bytes_max(context))),
    }
}

/// The messages from a connection, each of which is buffered within the limiter's memory.
pub(super) struct WireMessages {
    body: Incoming,
    /// The longest message, in bytes.
    limit: usize,
    /// The length in the current message's prefix, once that has been read.
    length: Option<usize>,
    /// Starts the timer for a message.
    pause: Box<dyn Fn() -> Pause + Send>,
    /// The timeout for the rest of the current message, so that a stalled client cannot hold
    /// memory.
    deadline: Option<Pause>,
    share: Share,
    /// The memory for the current message, if that is large.
    memory: Option<MaybeDone<BoxFuture<'static, Grant>>>,
}

/// A message's compression flag and length; `None` at the end of the stream.
type Prefix = Option<(u8, usize)>;

impl WireMessages {
    pub(super) fn new<B: MemberApi>(context: &context::Context<B>, body: Incoming) -> Self {
        let (api, limit) = (context.api.clone(), message_bytes_max(context));
        let pause = Box::new(move || api.pause(MESSAGE_TIMEOUT));
        let share = context.share.clone();
        WireMessages { body, limit, length: None, pause, deadline: None, share, memory: None }
    }

    pub(super) async fn prefix(&mut self) -> Result<Prefix, Status> {
        poll_fn(|context| self.poll_prefix(context)).await
    }

    /// The `length` bytes that follow a prefix. If they are not small, they hold their own memory
    /// and `spare` bytes more until they are dropped.
    pub(super) async fn rest(&mut self, length: usize, spare: usize) -> Result<Bytes, Status> {
        poll_fn(|context| self.poll_rest(context, length, spare)).await
    }

    fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        if self.length.is_none()
            && let Some((flag, length)) = ready!(self.poll_prefix(context))?
        {
            check_prefix(flag, length, self.limit)?;
            self.length = Some(length);
        }
        let Some(length) = self.length else { return Poll::Ready(Ok(None)) };
        // Copied, because watchers keep parts of their requests, and with them the whole buffer.
        self.poll_rest(context, length, 0).map_ok(|message| Some(Bytes::copy_from_slice(&message)))
    }

    fn poll_prefix(&mut self, context: &mut Context<'_>) -> Poll<Result<Prefix, Status>> {
        let prefix = ready!(self.body.poll_take(context, PREFIX_BYTES));
        let prefix = prefix.map_err(|error| read_failed(&error))?;
        let Some(flag) = prefix.first() else { return Poll::Ready(Ok(None)) };
        Poll::Ready(Ok(Some((*flag, message_bytes(&prefix).ok_or_else(truncated)?))))
    }

    fn poll_rest(
        &mut self,
        context: &mut Context<'_>,
        length: usize,
        spare: usize,
    ) -> Poll<Result<Bytes, Status>> {
        if length >= SMALL_BYTES && self.memory.is_none() {
            let reserving = self.share.reserve(Resource::Requests, length + spare);
            self.memory = Some(MaybeDone::Future(reserving.boxed()));
        }
        if self.memory.as_mut().is_none_or(|memory| memory.poll_unpin(context).is_ready())
            && let Poll::Ready(message) = self.body.poll_take(context, length)
        {
            (self.length, self.deadline) = (None, None);
            let memory = self.memory.take();
            let message = message.map_err(|error| read_failed(&error))?;
            return Poll::Ready(match memory {
                _ if message.len() < length => Err(truncated()),
                Some(MaybeDone::Done(memory)) => Ok(memory.attach(message)),
                _ => Ok(message),
            });
        }
        let deadline = self.deadline.get_or_insert_with(&self.pause);
        deadline.as_mut().poll(context).map(|()| Err(message_timed_out()))
    }
}

fn truncated() -> Status {
    Status::internal("the last message is truncated")
}

impl Requests for WireMessages {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        self.poll_message(context).map(Result::transpose)
    }
}

/// The messages from any other body, such as the JSON gateway's.
pub(crate) struct Messages<B> {
    body: B,
    /// Received bytes that do not form a whole message yet.
    buffer: BytesMut,
    /// The longest message, in bytes.
    limit: usize,
    ended: bool,
}

impl<B> Messages<B> {
    pub(crate) fn new(body: B, limit: usize) -> Messages<B> {
        Messages { body, buffer: BytesMut::new(), limit, ended: false }
    }

    /// Removes the first message from the buffer, if it is complete.
    fn take(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(length) = message_bytes(&self.buffer) else { return Ok(None) };
        check_prefix(self.buffer[0], length, self.limit)?;
        if self.buffer.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        self.buffer.advance(PREFIX_BYTES);
        let message = Bytes::copy_from_slice(&self.buffer[..length]);
        self.buffer.advance(length);
        if self.buffer.is_empty() {
            // Requests are rare, so no buffer is kept between them.
            self.buffer = BytesMut::new();
        }
        Ok(Some(message))
    }
}

impl<B> Requests for Messages<B>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if let Some(message) = self.take().transpose() {
                return Poll::Ready(Some(message));
            }
            if self.ended {
                return Poll::Ready((!self.buffer.is_empty()).then(|| Err(truncated())));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                None => self.ended = true,
                Some(Ok(response)) => {
                    if let Ok(data) = response.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
                Some(Err(error)) => {
                    return Poll::Ready(Some(Err(read_failed(&error))));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::task::Waker;

    use http_body_util::StreamBody;
    use tonic::Code;

    use super::*;

    fn read(bytes: &[u8], piece_bytes: usize, limit: usize) -> Result<Vec<Bytes>, Code> {
        let pieces: VecDeque<_> = bytes.chunks(piece_bytes).map(Bytes::copy_from_slice).collect();
        let responses =
            pieces.into_iter().map(|piece| Ok::<_, String>(http_body::Frame::data(piece)));
        let mut messages = Messages::new(StreamBody::new(Iter(responses)), limit);
        let mut found = Vec::new();
        loop {
            let next = messages.poll_next(&mut Context::from_waker(Waker::noop()));
            let Poll::Ready(next) = next else { panic!("all bytes are there") };
            match next {
                None => return Ok(found),
                Some(Ok(message)) => found.push(message),
                Some(Err(status)) => return Err(status.code()),
            }
        }
    }

    struct Iter<I>(I);

    impl<I: Iterator + Unpin> tonic::codegen::tokio_stream::Stream for Iter<I> {
        type Item = I::Item;

        fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<I::Item>> {
            Poll::Ready(self.0.next())
        }
    }

    #[test]
    fn messages_are_read_from_any_fragments() {
        let bytes = [0, 0, 0, 0, 2, b'a', b'b', 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, b'c'];
        for piece_bytes in 1..=bytes.len() {
            let found = read(&bytes, piece_bytes, 2).expect("they are whole");
            assert_eq!(found, ["ab", "", "c"]);
        }
    }

    #[test]
    fn a_malformed_message_ends_the_stream() {
        let cases: [(&[u8], Code); 4] = [
            (&[0, 0, 0], Code::Internal),
            (&[0, 0, 0, 0, 2, 7], Code::Internal),
            (&[1, 0, 0, 0, 1, 7], Code::Internal),
            (&[0, 0, 0, 0, 4, 1], Code::ResourceExhausted),
        ];
        for (bytes, code) in cases {
            for piece_bytes in 1..=bytes.len() {
                assert_eq!(read(bytes, piece_bytes, 3), Err(code), "{bytes:?}");
            }
        }
    }
}
