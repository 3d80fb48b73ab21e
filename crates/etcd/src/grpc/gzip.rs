//! Calls with `grpc-encoding: gzip`. As in grpc-go, a compressed request gets a compressed
//! response.
//!
//! A request can grow a thousandfold. So it counts with its decompressed size: for the size limit,
//! for the check of credentials, and for the limiter.

use std::io::{Read, Write};

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use futures_util::stream::{BoxStream, StreamExt, try_unfold};
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use jangada_listen::{Grant, MESSAGE_TIMEOUT, Resource, SMALL_BYTES};
use jangada_listen::{ResponseMemory, http2::Incoming};
use jangada_store::MemberApi;
use tonic::Status;

use super::framing::{self, PREFIX_BYTES};
use super::messages::WireMessages;
use super::{message_bytes_max, message_timed_out};
use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;
use crate::grpc::body::{Body, BodyError};
use crate::methods::{Flow, Method};

const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// The first byte of a compressed message's prefix.
const COMPRESSED: u8 = 1;

/// The longest response that is compressed. The compressed length precedes a message, so all of it
/// must be in memory. A longer response is streamed uncompressed, as gRPC allows for each message.
const COMPRESSED_BYTES_MAX: usize = 32 << 20;

/// How much is compressed before other clients get the thread: some milliseconds of work.
const STEP_BYTES: usize = 256 << 10;

/// A request below this size fits into what its connection counts for the call, in bytes.
const UNCOUNTED_BYTES: usize = 4 << 10;

/// How a call's messages are compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Encoding {
    Identity,
    Gzip,
}

impl Encoding {
    pub(super) fn of(metadata: &HeaderMap) -> Result<Encoding, Status> {
        match super::first_value(metadata, "grpc-encoding") {
            None | Some(b"" | b"identity") => Ok(Encoding::Identity),
            Some(b"gzip") => Ok(Encoding::Gzip),
            Some(other) => Err(Status::unimplemented(format!(
                "grpc: Decompressor is not installed for grpc-encoding {:?}",
                String::from_utf8_lossy(other)
            ))),
        }
    }
}

/// The decompressed messages of a request. A client may leave any of them uncompressed.
pub(super) fn requests<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    body: Incoming,
) -> BoxStream<'static, Result<Bytes, Status>> {
    let state = (context.clone(), credentials.into_owned(), WireMessages::new(context, body));
    let next = try_unfold(state, move |(context, credentials, mut wire)| async move {
        let Some((flag, length)) = wire.prefix().await? else { return Ok(None) };
        framing::check_prefix(flag & !COMPRESSED, length, message_bytes_max(&context))?;
        check_sender(&context, method, credentials.borrow(), length).await?;
        let mut message = if flag == COMPRESSED {
            // Reserving twice could deadlock, so a large message gets room to grow at once.
            let compressed = wire.rest(length, message_bytes_max(&context)).await?;
            decompress(&context, method, credentials.borrow(), compressed).await?
        } else {
            wire.rest(length, 0).await?
        };
        // Copied, because watchers keep parts of their requests, which must not hold the grant.
        if method.description().flow == Flow::Bidirectional {
            message = Bytes::copy_from_slice(&message);
        } else if (UNCOUNTED_BYTES..SMALL_BYTES).contains(&message.len()) {
            // The connection counts a small request only as it was on the wire.
            let mut memory = context.share.nothing_of(Resource::Streams);
            if !memory.claim(message.len()) {
                return Err(Status::from(ApiError::TooManyRequests));
            }
            message = memory.attach(message);
        }
        Ok(Some((message, (context, credentials, wire))))
    });
    next.fuse().boxed()
}

/// The single message of a request, decompressed.
pub(super) async fn request<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    body: Incoming,
) -> Result<Bytes, Status> {
    let mut messages = requests(context, method, credentials, body);
    let receiving = async {
        let message = messages.next().await.ok_or_else(framing::no_message)??;
        match messages.next().await {
            None => Ok(message),
            Some(_) => Err(framing::multiple_messages()),
        }
    };
    tokio::select! {
        biased;
        received = receiving => received,
        () = context.api.pause(MESSAGE_TIMEOUT) => Err(message_timed_out()),
    }
}

/// Demands valid credentials for a message of [`SMALL_BYTES`] or more.
async fn check_sender<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    bytes: usize,
) -> Result<(), Status> {
    if bytes >= SMALL_BYTES {
        context.guard.check_sender(&context.api, method, credentials, false).await?;
    }
    Ok(())
}

/// A decompressed message, which holds its memory from the limiter until it is dropped.
struct Decompressed {
    message: Vec<u8>,
    /// Holds the memory for both, if it is large itself.
    _compressed: Bytes,
    /// The memory for a large message that was small when compressed.
    _memory: Option<Grant>,
}

impl AsRef<[u8]> for Decompressed {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

/// Decompresses a message on another thread. Its declared length is checked and charged first.
async fn decompress<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    compressed: Bytes,
) -> Result<Bytes, Status> {
    // ISIZE, the last field (RFC 1952 §2.3.1).
    let length = compressed.last_chunk().map_or(0, |size| u32::from_le_bytes(*size) as usize);
    let limit = message_bytes_max(context);
    if length > limit {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message after decompression larger than max {limit}"
        )));
    }
    check_sender(context, method, credentials, length).await?;
    let _memory = match length >= SMALL_BYTES && compressed.len() < SMALL_BYTES {
        true => Some(context.share.reserve(Resource::Requests, length).await),
        false => None,
    };
    // Even a short message can take milliseconds, since each of its blocks needs new tables.
    let _compressed = compressed.clone();
    let message = context.compute(move || inflate(&compressed, length)).await?;
    Ok(Bytes::from_owner(Decompressed { message, _compressed, _memory }))
}

/// Decompresses exactly `length` bytes. It stops there, because the client may have lied about the
/// length.
fn inflate(mut compressed: &[u8], length: usize) -> Result<Vec<u8>, Status> {
    let mut message = Vec::with_capacity(length + 1);
    let read = GzDecoder::new(&mut compressed).take(length as u64 + 1).read_to_end(&mut message);
    match read {
        Ok(read) if read == length && compressed.is_empty() => Ok(message),
        _ => Err(Status::internal("grpc: failed to decompress the message: invalid gzip data")),
    }
}

/// Compresses each message of a response.
pub(super) fn response<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    mut response: Response<Body>,
) -> Response<Body> {
    if matches!(response.body(), Body::Empty) {
        return response;
    }
    response.headers_mut().insert(ENCODING, HeaderValue::from_static("gzip"));
    response.map(|body| {
        // `plain` counts what is left of a message that passes uncompressed.
        let start = (context.clone(), body, 0);
        let frames = try_unfold(start, move |(context, mut body, mut plain)| async move {
            let frame = match body.frame().await.transpose()?.map(Frame::into_data) {
                None => return Ok::<_, BodyError>(None),
                Some(Ok(piece)) => {
                    if plain == 0 {
                        let length = framing::message_bytes(&piece)
                            .filter(|bytes| *bytes > COMPRESSED_BYTES_MAX);
                        plain = length.map_or(0, |length| PREFIX_BYTES + length);
                    }
                    if plain == 0 {
                        Frame::data(compress(&context, method, piece, &mut body).await?)
                    } else {
                        plain -= piece.len();
                        Frame::data(piece)
                    }
                }
                Some(Err(trailers)) => trailers,
            };
            Ok(Some((frame, (context, body, plain))))
        });
        Body::Stream(StreamBody::new(frames).boxed_unsync())
    })
}

/// Compresses the message that begins with `piece` and continues in `body`.
async fn compress<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    mut piece: Bytes,
    body: &mut Body,
) -> Result<Bytes, BodyError> {
    let prefix = piece.split_to(PREFIX_BYTES);
    let mut left = framing::message_bytes(&prefix).expect("the prefix is complete");
    // A response counts already, and must not wait for itself. But a watch's events cease to count
    // piece by piece, while their copy grows.
    let is_counted = method == Method::Watch && left >= SMALL_BYTES;
    let _copy = is_counted.then(|| context.share.charge(Resource::Responses, left));
    // Created lazily, so that a waiting response holds no tables.
    let mut encoder = None;
    while left > 0 {
        if piece.is_empty() {
            let frame = body.frame().await.transpose()?;
            piece = frame.and_then(|frame| frame.into_data().ok()).ok_or("incomplete message")?;
        }
        let step = piece.split_to(piece.len().min(STEP_BYTES));
        left -= step.len();
        let written = context.work_on(step.len(), move || {
            let new = || GzEncoder::new(vec![0; PREFIX_BYTES], Compression::fast());
            let mut encoder = encoder.unwrap_or_else(new);
            encoder.write_all(&step).map(|()| encoder)
        });
        encoder = Some(written.await?);
    }
    let Some(encoder) = encoder else { return Ok(prefix) };
    let mut message = encoder.finish()?;
    let prefix = framing::prefix(message.len() - PREFIX_BYTES)?;
    message[..PREFIX_BYTES].copy_from_slice(&prefix);
    message[0] = COMPRESSED;
    Ok(ResponseMemory::count(&context.share, message.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_must_have_the_length_that_it_declares() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&[7; 1000]).expect("a vector grows");
        let compressed = encoder.finish().expect("a vector grows");
        assert_eq!(inflate(&compressed, 1000).expect("it is valid"), [7; 1000]);
        for length in [0, 999, 1001] {
            inflate(&compressed, length).expect_err("the length is wrong");
        }
        inflate(&compressed[..compressed.len() - 1], 1000).expect_err("it is truncated");
        inflate(&compressed.repeat(2), 1000).expect_err("a second part would be lost");
    }
}
