//! A response whose messages another task produces. The channel is bounded, so the producer waits
//! for the client.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;
use jangada_listen::Ended;
use tonic::{Code, Status};

use super::{Call, framing};
use crate::errors::ApiError;

/// The source of such a response.
pub(crate) struct Messages {
    /// Messages with their prefixes. An error ends the response.
    pub(crate) receiver: tokio::sync::mpsc::Receiver<Result<Bytes, Status>>,
    /// Checks the permission before each message, since the response may take hours.
    pub(crate) is_permitted: Box<dyn FnMut() -> Result<(), Status> + Send>,
}

/// The body of the response.
pub(crate) struct Outgoing {
    messages: Messages,
    call: Call,
    serving: Ended,
    ended: bool,
}

impl Outgoing {
    pub(crate) fn new(messages: Messages, call: Call, serving: Ended) -> Outgoing {
        call.received();
        Outgoing { messages, call, serving, ended: false }
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let status = match self.serving.poll(context) {
            Poll::Ready(reason) => ApiError::from(reason).into(),
            Poll::Pending => match ready!(self.messages.receiver.poll_recv(context)) {
                Some(Ok(message)) => match (self.messages.is_permitted)() {
                    Ok(()) => {
                        self.call.sent(message.len() - framing::PREFIX_BYTES);
                        return Poll::Ready(Some(Frame::data(message)));
                    }
                    Err(status) => status,
                },
                Some(Err(status)) => status,
                None => Status::new(Code::Ok, ""),
            },
        };
        // Stops the producer.
        self.messages.receiver.close();
        self.ended = true;
        self.call.end(status.code());
        Poll::Ready(Some(Frame::trailers(framing::trailers(&status))))
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.ended
    }
}

impl std::fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Outgoing(ended: {})", self.ended)
    }
}
