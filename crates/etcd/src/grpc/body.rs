//! Request and response bodies, shared by gRPC and HTTP.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};

use crate::grpc::{OnceThenPending, Outgoing, framing};
use crate::http_common::HttpBody;
pub(crate) use crate::http_common::{BodyError, StreamBody};

/// The body of a request.
pub(crate) enum RequestBody {
    /// From a client's HTTP/2 connection.
    Wire(jangada_listen::http2::Incoming),
    /// From the JSON gateway.
    Local(Pin<Box<dyn http_body::Body<Data = Bytes, Error = BodyError> + Send>>),
}

impl std::fmt::Debug for RequestBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RequestBody").finish_non_exhaustive()
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            RequestBody::Wire(body) => Pin::new(body).poll_frame(context).map_err(Into::into),
            RequestBody::Local(body) => body.as_mut().poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            RequestBody::Wire(body) => body.is_end_stream(),
            RequestBody::Local(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            RequestBody::Wire(body) => body.size_hint(),
            RequestBody::Local(body) => body.size_hint(),
        }
    }
}

/// The body of a response.
#[derive(Debug)]
pub(crate) enum Body {
    /// No content.
    Empty,
    /// One gRPC message, then the trailers of a successful call.
    Message(Bytes),
    /// The trailers of a successful call, whose message has been sent.
    Trailers,
    /// One gRPC message on a stream that then stays open.
    OnceThenPending(OnceThenPending),
    /// gRPC messages that another task produces, then their status.
    Outgoing(Outgoing),
    /// A stream of gRPC messages, then trailers.
    Stream(StreamBody),
    /// A plain HTTP response.
    Http(HttpBody),
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut *self {
            Body::Empty => Poll::Ready(None),
            Body::Message(message) => {
                let message = std::mem::take(message);
                *self = Body::Trailers;
                Poll::Ready(Some(Ok(Frame::data(message))))
            }
            Body::Trailers => {
                *self = Body::Empty;
                Poll::Ready(Some(Ok(Frame::trailers(framing::success_trailers()))))
            }
            Body::OnceThenPending(once_then_pending) => {
                once_then_pending.poll(context).map(|response| response.map(Ok))
            }
            Body::Outgoing(outgoing) => outgoing.poll(context).map(|response| response.map(Ok)),
            Body::Stream(body) => Pin::new(body).poll_frame(context),
            Body::Http(body) => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Empty => true,
            Body::Message(_) | Body::Trailers | Body::OnceThenPending(_) => false,
            Body::Outgoing(outgoing) => outgoing.is_ended(),
            Body::Stream(body) => body.is_end_stream(),
            Body::Http(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Empty => SizeHint::with_exact(0),
            Body::Http(body) => body.size_hint(),
            Body::Message(_)
            | Body::Trailers
            | Body::OnceThenPending(_)
            | Body::Outgoing(_)
            | Body::Stream(_) => SizeHint::default(),
        }
    }
}
