//! Converts a call's response messages to JSON: a single value, or lines.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::BodyExt;
use prost_reflect::MessageDescriptor;
use tokio::time::Sleep;
use tonic::{Code, Status};

use super::request::Refusal;
use super::translate::{Pending, Translator};
use super::{Described, ErrorFormat, too_late};
use crate::backlog::Backlog;
use crate::grpc::body::{Body, BodyError};
use crate::grpc::framing::PREFIX_BYTES;

pub(super) async fn only(
    translator: &Translator,
    backlog: &Backlog,
    body: Body,
    described: &Described,
) -> Result<Bytes, Status> {
    let collected = body.collect().await.map_err(|error| Status::internal(error.to_string()))?;
    if let Some(status) = collected.trailers().and_then(failure_of) {
        return Err(status);
    }
    // The message counts towards the backlog while it waits to be converted.
    let mut message = backlog.count_text(collected.to_bytes());
    if message.len() < PREFIX_BYTES {
        return Err(Status::internal("the call has no response"));
    }
    message.advance(PREFIX_BYTES);
    translator.write(&described.output(), message, [""; 2]).await
}

fn split_message(gathered: &mut BytesMut) -> Option<Bytes> {
    let prefix: &[u8; PREFIX_BYTES] = gathered.first_chunk()?;
    let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
    if gathered.len() - PREFIX_BYTES < length {
        return None;
    }
    gathered.advance(PREFIX_BYTES);
    Some(gathered.split_to(length).freeze())
}

fn failure_of(trailers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(trailers).filter(|status| status.code() != Code::Ok)
}

/// The text before and after a message of a stream.
const LINE: [&str; 2] = ["{\"result\":", "}\n"];

/// A stream of messages, each as a line `{"result":...}`. An error is the last line.
pub(super) struct Lines {
    body: Body,
    kind: MessageDescriptor,
    gathered: BytesMut,
    translator: Translator,
    /// The line that is being converted.
    pending: Pending,
    /// The first line, read before the response began.
    ahead: Option<Bytes>,
    deadline: Option<Pin<Box<Sleep>>>,
    refusal: Refusal,
    errors: ErrorFormat,
    is_over: bool,
}

impl Lines {
    /// Waits for the first response, so that a call that fails at once gets an HTTP error status.
    pub(super) async fn begin(
        body: Body,
        described: &Described,
        translator: Translator,
        deadline: Option<Pin<Box<Sleep>>>,
        refusal: Refusal,
        errors: ErrorFormat,
    ) -> Result<Lines, Status> {
        let mut lines = Lines {
            body,
            kind: described.output(),
            gathered: BytesMut::new(),
            translator,
            pending: Pending::default(),
            ahead: None,
            deadline,
            refusal,
            errors,
            is_over: false,
        };
        lines.ahead = poll_fn(|context| lines.poll_line(context)).await.transpose()?;
        Ok(lines)
    }

    fn poll_line(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if self.is_over {
                return Poll::Ready(None);
            }
            if let Some(line) = ready!(self.pending.poll(context)) {
                self.is_over = line.is_err();
                return Poll::Ready(Some(line));
            }
            if let Some(message) = split_message(&mut self.gathered) {
                self.pending.begin(self.translator.write(&self.kind, message, LINE));
                continue;
            }
            if let Some(deadline) = &mut self.deadline
                && deadline.as_mut().poll(context).is_ready()
            {
                self.is_over = true;
                return Poll::Ready(Some(Err(too_late())));
            }
            let failed =
                match ready!(http_body::Body::poll_frame(Pin::new(&mut self.body), context)) {
                    Some(Ok(response)) => match response.into_data() {
                        Ok(data) => {
                            self.gathered.extend_from_slice(&data);
                            continue;
                        }
                        Err(response) => response.trailers_ref().and_then(failure_of),
                    },
                    Some(Err(error)) => Some(Status::internal(error.to_string())),
                    None => None,
                };
            self.is_over = true;
            let status = self.refusal.get().cloned().or(failed);
            return Poll::Ready(status.map(Err));
        }
    }
}

impl http_body::Body for Lines {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if let Some(line) = self.ahead.take() {
            return Poll::Ready(Some(Ok(Frame::data(line))));
        }
        let line = ready!(self.poll_line(context));
        let line = line.map(|line| line.unwrap_or_else(|status| self.errors.line(&status)));
        Poll::Ready(line.map(|line| Ok(Frame::data(line))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_split_across_any_fragments() {
        let bytes = [0, 0, 0, 0, 2, b'a', b'b', 0, 0, 0, 0, 0, 0];
        let mut gathered = BytesMut::new();
        let mut found = Vec::new();
        for byte in bytes {
            gathered.extend_from_slice(&[byte]);
            found.extend(split_message(&mut gathered));
        }
        assert_eq!(found, [Bytes::from_static(b"ab"), Bytes::new()]);
    }
}
