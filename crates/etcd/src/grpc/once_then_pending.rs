//! A response that stays open after its only message.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;
use jangada_listen::Ended;
use tonic::Status;

use super::{Call, framing};
use crate::errors::ApiError;

/// One message on a stream that then stays open, until the client cancels the call or the member
/// stops serving.
pub(crate) struct OnceThenPending {
    message: Option<Bytes>,
    /// Counted as cancelled when the response is dropped.
    call: Call,
    serving: Ended,
    ended: bool,
}

impl OnceThenPending {
    pub(crate) fn new(message: Bytes, call: Call, serving: Ended) -> OnceThenPending {
        OnceThenPending { message: Some(message), call, serving, ended: false }
    }

    /// The message, then a status once the member stops serving. The connection notices by itself
    /// if the client has disconnected.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        if let Some(message) = self.message.take() {
            return Poll::Ready(Some(Frame::data(message)));
        }
        if self.ended {
            return Poll::Ready(None);
        }
        let status = Status::from(ApiError::from(ready!(self.serving.poll(context))));
        self.ended = true;
        self.call.end(status.code());
        Poll::Ready(Some(Frame::trailers(framing::trailers(&status))))
    }
}

impl std::fmt::Debug for OnceThenPending {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "OnceThenPending(message sent: {})", self.message.is_none())
    }
}
