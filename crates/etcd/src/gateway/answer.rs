//! Converts a call's response messages to JSON: a single value for a unary call, and one line per
//! message for a stream.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use jangada_listen::{Resource, ResponseMemory, SMALL_BYTES, Share};
use jangada_store::MemberApi;
use prost_reflect::MessageDescriptor;
use tokio::time::Sleep;
use tonic::{Code, Status};

use super::request::Refusal;
use super::transcoder::Transcoder;
use super::translate::{Pending, Translator};
use super::{Described, ErrorFormat, deadline_exceeded};
use crate::context;
use crate::grpc::body::{Body, BodyError};
use crate::grpc::framing::{PREFIX_BYTES, message_bytes};
use crate::http_common::HttpBody;

/// A response up to this length is converted at once, so that it has a `Content-Length` and any
/// failure has an HTTP status. That covers every single key.
const WHOLE_BYTES_MAX: usize = 4 << 20;

/// A longer response is converted this many bytes at a time, which takes a few milliseconds.
const STEP_BYTES: usize = 1 << 20;

/// The JSON of a unary call's response.
pub(super) async fn unary<B: MemberApi>(
    context: &context::Context<B>,
    translator: &Translator,
    mut body: Body,
    described: &Described,
) -> Result<HttpBody, Status> {
    let mut first = next_data(&mut body).await?.unwrap_or_default();
    let length =
        message_bytes(&first).ok_or_else(|| Status::internal("the call has no response"))?;
    first.advance(PREFIX_BYTES);
    if length > WHOLE_BYTES_MAX {
        return Ok(in_pieces(context.clone(), described.output(), length, first, body));
    }
    let mut pieces = vec![first];
    while let Some(piece) = next_data(&mut body).await? {
        pieces.push(piece);
    }
    let message = if pieces.len() == 1 { pieces.remove(0) } else { pieces.concat().into() };
    drop(pieces);
    // Counts while it waits for a processor.
    let message = ResponseMemory::count(&context.share, message);
    let text = translator.write(&described.output(), message, [""; 2]).await?;
    Ok(ResponseMemory::count(&context.share, text).into())
}

/// The next bytes of a response; `None` once the call has ended well.
async fn next_data(body: &mut Body) -> Result<Option<Bytes>, Status> {
    let frame = body.frame().await.transpose();
    let Some(frame) = frame.map_err(|error| Status::internal(error.to_string()))? else {
        return Ok(None);
    };
    match frame.into_data() {
        Ok(data) => Ok(Some(data)),
        Err(frame) => frame.trailers_ref().and_then(failure_of).map_or(Ok(None), Err),
    }
}

/// Converts a message of `length` bytes as the client takes it. The HTTP status has been sent by
/// then, so a failure can only break the body off.
fn in_pieces<B: MemberApi>(
    context: context::Context<B>,
    kind: MessageDescriptor,
    length: usize,
    first: Bytes,
    body: Body,
) -> HttpBody {
    let mut json = Vec::new();
    let transcoder = Transcoder::new(kind, length, &mut json);
    let conversion = Conversion { context, body, input: first, transcoder, json };
    HttpBody::new(StreamBody::new(futures_util::stream::try_unfold(conversion, Conversion::step)))
}

/// The state of a large response that is converted while it is sent.
struct Conversion<B> {
    context: context::Context<B>,
    body: Body,
    /// Taken from `body`, and not converted yet.
    input: Bytes,
    transcoder: Transcoder,
    /// Converted, and not sent yet.
    json: Vec<u8>,
}

impl<B: MemberApi> Conversion<B> {
    /// Converts input until there is JSON to send. `None` at the end of the response.
    async fn step(self) -> Result<Option<(Frame<Bytes>, Conversion<B>)>, Status> {
        let Conversion { context, mut body, mut input, mut transcoder, mut json } = self;
        if transcoder.is_done() {
            // The trailers count the call as successful.
            return next_data(&mut body).await.map(|_| None);
        }
        while json.is_empty() {
            if input.is_empty() {
                let cut_short = || Status::internal("the response is cut short");
                input = next_data(&mut body).await?.ok_or_else(cut_short)?;
            }
            let piece = input.split_to(input.len().min(STEP_BYTES));
            let bytes = piece.len();
            let convert = move || transcoder.push(&piece, &mut json).map(|()| (transcoder, json));
            (transcoder, json) = context.work_on(bytes, convert).await?;
        }
        let frame = Frame::data(ResponseMemory::count(&context.share, json.into()));
        Ok(Some((frame, Conversion { context, body, input, transcoder, json: Vec::new() })))
    }
}

/// Finds the messages in the pieces of a body, without copying them.
#[derive(Default)]
struct Splitter {
    /// The rest of the last piece.
    rest: Bytes,
    /// The current message's prefix, as far as it has arrived.
    prefix: Vec<u8>,
    /// The current message so far.
    parts: Vec<Bytes>,
    /// The length of `parts` together.
    bytes: usize,
}

impl Splitter {
    /// The parts of the next message. `None` once `rest` is used up.
    fn next(&mut self) -> Option<Vec<Bytes>> {
        let missing = PREFIX_BYTES - self.prefix.len();
        self.prefix.extend_from_slice(&self.rest.split_to(missing.min(self.rest.len())));
        let length = message_bytes(&self.prefix)?;
        let part = self.rest.split_to((length - self.bytes).min(self.rest.len()));
        self.bytes += part.len();
        self.parts.extend(Some(part).filter(|part| !part.is_empty()));
        if self.rest.is_empty() {
            // An empty slice may keep the piece alive.
            self.rest = Bytes::new();
        }
        (self.bytes == length).then(|| {
            self.prefix.clear();
            self.bytes = 0;
            std::mem::take(&mut self.parts)
        })
    }
}

/// Converts the messages of a stream to lines, within the memory for responses.
#[derive(Clone)]
pub(super) struct LineWriter {
    pub(super) translator: Translator,
    pub(super) share: Share,
    pub(super) kind: MessageDescriptor,
    /// Set for watches, whose short pieces are copies that the limiter does not count.
    pub(super) is_watch: bool,
}

impl LineWriter {
    async fn write(self, parts: Vec<Bytes>) -> Result<Bytes, Status> {
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        // The message has had its turn for memory, and must not wait for itself.
        let is_counted = self.is_watch && bytes >= SMALL_BYTES;
        let _copy = is_counted.then(|| self.share.charge(Resource::Responses, bytes));
        let line = self.translator.write(&self.kind, parts.concat().into(), LINE).await?;
        Ok(ResponseMemory::count(&self.share, line))
    }
}

/// The status in the trailers, if it is an error.
fn failure_of(trailers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(trailers).filter(|status| status.code() != Code::Ok)
}

/// The text before and after each message of a stream.
const LINE: [&str; 2] = ["{\"result\":", "}\n"];

/// The body of a stream: each message is a line `{"result":...}`, and an error is the last line.
pub(super) struct Lines {
    body: Body,
    splitter: Splitter,
    writer: LineWriter,
    /// The line that is being converted.
    pending: Pending,
    /// The first line, which was read before the response began.
    ahead: Option<Bytes>,
    /// The client's timeout.
    deadline: Option<Pin<Box<Sleep>>>,
    refusal: Refusal,
    errors: ErrorFormat,
    is_over: bool,
}

impl Lines {
    /// Waits for the first response, so that a call that fails at once gets an HTTP error status.
    pub(super) async fn begin(
        body: Body,
        writer: LineWriter,
        deadline: Option<Pin<Box<Sleep>>>,
        refusal: Refusal,
        errors: ErrorFormat,
    ) -> Result<Lines, Status> {
        let mut lines = Lines {
            body,
            splitter: Splitter::default(),
            writer,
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

    /// The next line, or the error that ends the stream.
    fn poll_line(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if self.is_over {
                return Poll::Ready(None);
            }
            if let Some(line) = ready!(self.pending.poll(context)) {
                self.is_over = line.is_err();
                return Poll::Ready(Some(line));
            }
            if let Some(parts) = self.splitter.next() {
                self.pending.begin(Box::pin(self.writer.clone().write(parts)));
                continue;
            }
            if let Some(deadline) = &mut self.deadline
                && deadline.as_mut().poll(context).is_ready()
            {
                self.is_over = true;
                return Poll::Ready(Some(Err(deadline_exceeded())));
            }
            let failed =
                match ready!(http_body::Body::poll_frame(Pin::new(&mut self.body), context)) {
                    Some(Ok(response)) => match response.into_data() {
                        Ok(data) => {
                            self.splitter.rest = data;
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
        for length in 1..=bytes.len() {
            let (mut splitter, mut found) = (Splitter::default(), Vec::new());
            for piece in bytes.chunks(length) {
                splitter.rest = Bytes::copy_from_slice(piece);
                found.extend(std::iter::from_fn(|| splitter.next()).map(|parts| parts.concat()));
            }
            assert_eq!(found, [&b"ab"[..], b""]);
        }
    }
}
