//! gRPC framing: length prefixes, trailers, and the single message of a unary call. `messages.rs`
//! reads streams.
//!
//! Messages are decoded without a copy, and encoded once, together with their prefix.
//!
//! Invariants:
//! 1. The buffer for a message never exceeds the limit, whatever the prefix says.
//! 2. A request is read to its end before the response, so that the stream closes.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use http_body_util::BodyExt;
use jangada_listen::http2::Incoming;
use prost::Message;
use tonic::Status;

use crate::grpc::body::Body;

/// The length of a message's prefix: a compression flag, and the length as a big-endian `u32`.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Reads a body that holds exactly one message of at most `limit` bytes. Returns the message
/// without its prefix.
pub(crate) async fn read_message<B>(mut body: B, limit: usize) -> Result<Bytes, Status>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let mut buffer = MessageBuffer::default();
    while !body.is_end_stream() {
        let Some(response) = body.frame().await else { break };
        let response = response.map_err(|error| read_failed(&error))?;
        if let Ok(data) = response.into_data() {
            buffer.push(data, limit)?;
        }
    }
    buffer.message()
}

/// Reads and checks only the prefix, so that the sender can be authenticated before a large message
/// is buffered. Returns the message's length.
pub(crate) async fn read_length(body: &mut Incoming, limit: usize) -> Result<usize, Status> {
    let prefix = body.take(PREFIX_BYTES).await.map_err(|error| read_failed(&error))?;
    match message_bytes(&prefix) {
        Some(length) => {
            check_prefix(prefix[0], length, limit)?;
            Ok(length)
        }
        None if prefix.is_empty() => Err(no_message()),
        None => Err(truncated()),
    }
}

/// Reads the message that follows [`read_length`], up to the end of the request.
pub(crate) async fn read_rest(body: &mut Incoming, length: usize) -> Result<Bytes, Status> {
    // Waiting for a further byte keeps the message counted until the call has ended.
    let message = body.take(length + 1).await.map_err(|error| read_failed(&error))?;
    match message.len().cmp(&length) {
        std::cmp::Ordering::Less => Err(truncated()),
        std::cmp::Ordering::Equal => Ok(message),
        std::cmp::Ordering::Greater => Err(multiple_messages()), // invariant 2
    }
}

/// Rejects a compressed message, or one longer than `limit` bytes, with grpc-go's errors.
pub(crate) fn check_prefix(flag: u8, length: usize, limit: usize) -> Result<(), Status> {
    if flag != 0 {
        return Err(Status::internal("grpc: compressed flag set with identity or empty encoding"));
    }
    if length > limit {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message larger than max ({length} vs. {limit})"
        )));
    }
    Ok(())
}

pub(crate) fn read_failed(error: &impl std::fmt::Display) -> Status {
    Status::cancelled(format!("cannot read the request: {error}"))
}

pub(super) fn no_message() -> Status {
    Status::internal("the request has no message")
}

fn truncated() -> Status {
    Status::internal("the request's message is truncated")
}

pub(super) fn multiple_messages() -> Status {
    Status::internal("the request has more than one message")
}

/// The bytes of a request that have arrived so far.
#[derive(Default)]
enum MessageBuffer {
    #[default]
    Nothing,
    /// A single frame, which is the usual case and needs no copy.
    One(Bytes),
    /// Several frames, joined.
    Many(BytesMut),
}

impl MessageBuffer {
    fn push(&mut self, data: Bytes, limit: usize) -> Result<(), Status> {
        if data.is_empty() {
            return Ok(());
        }
        *self = match std::mem::take(self) {
            MessageBuffer::Nothing => MessageBuffer::One(data),
            MessageBuffer::One(first) => {
                let mut all = BytesMut::with_capacity(first.len() + data.len());
                all.extend_from_slice(&first);
                all.extend_from_slice(&data);
                MessageBuffer::Many(all)
            }
            MessageBuffer::Many(mut all) => {
                all.extend_from_slice(&data);
                MessageBuffer::Many(all)
            }
        };
        self.check(limit)
    }

    fn bytes(&self) -> &[u8] {
        match self {
            MessageBuffer::Nothing => &[],
            MessageBuffer::One(bytes) => bytes,
            MessageBuffer::Many(bytes) => bytes,
        }
    }

    /// Fails as soon as the prefix or the amount of data is wrong (invariant 1).
    fn check(&self, limit: usize) -> Result<(), Status> {
        let bytes = self.bytes();
        let Some(length) = message_bytes(bytes) else { return Ok(()) };
        check_prefix(bytes[0], length, limit)?;
        if bytes.len() > PREFIX_BYTES + length {
            return Err(multiple_messages());
        }
        Ok(())
    }

    fn message(self) -> Result<Bytes, Status> {
        let mut bytes = match self {
            MessageBuffer::Nothing => return Err(no_message()),
            MessageBuffer::One(bytes) => bytes,
            MessageBuffer::Many(bytes) => bytes.freeze(),
        };
        match message_bytes(&bytes) {
            Some(length) if PREFIX_BYTES + length == bytes.len() => {
                bytes.advance(PREFIX_BYTES);
                Ok(bytes)
            }
            _ => Err(truncated()),
        }
    }
}

/// The length in the prefix at the start of `bytes`; `None` if the prefix is incomplete.
pub(crate) fn message_bytes(bytes: &[u8]) -> Option<usize> {
    let length = bytes.get(1..PREFIX_BYTES)?;
    let length = u32::from_be_bytes(length.try_into().expect("four bytes"));
    Some(length as usize)
}

/// The most steps for decoding a message in its connection's task: some 20 µs, as long as a few
/// hand-offs to another thread. Each field takes at least two steps, whatever its length.
const STEPS_MAX: usize = 4096;

/// The longest varint in protobuf, which holds 64 bits.
const VARINT_BYTES_MAX: usize = 10;

/// A buffer that ends early once the decoder has advanced it too often.
///
/// Decoding time depends on the number of fields, not on the length. A message of tiny fields could
/// hold up the other calls, while a put with a large value is cheap. Counting steps tells them
/// apart without a separate scan.
struct StepLimited {
    rest: Bytes,
    /// The steps that remain.
    left: usize,
    /// Whether the step limit has cut off the rest.
    is_truncated: bool,
}

impl Buf for StepLimited {
    fn remaining(&self) -> usize {
        self.rest.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.rest
    }

    fn advance(&mut self, count: usize) {
        self.rest.advance(count);
        match self.left.checked_sub(1) {
            Some(left) => self.left = left,
            // prost reads a varint near the end byte by byte, and checks the length only once.
            None if self.rest.len() <= VARINT_BYTES_MAX => {}
            None => {
                self.is_truncated = true;
                self.rest.clear();
            }
        }
    }

    fn copy_to_bytes(&mut self, count: usize) -> Bytes {
        self.rest.split_to(count)
    }
}

/// Decodes a message, however long that takes.
pub(crate) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    decode_from(&mut StepLimited { rest: bytes, left: usize::MAX, is_truncated: false })
}

fn decode_from<M: Message + Default>(steps: &mut StepLimited) -> Result<M, Status> {
    M::decode(steps)
        .map_err(|error| Status::internal(format!("grpc: error unmarshalling request: {error}")))
}

/// Decodes a message within [`STEPS_MAX`] steps. If it has too many fields, the outer error returns
/// it, so that the caller can decode it on another thread.
pub(crate) fn try_decode_inline<M: Message + Default>(
    bytes: Bytes,
) -> Result<Result<M, Status>, Bytes> {
    if bytes.len() <= STEPS_MAX {
        return Ok(decode(bytes));
    }
    let whole = bytes.clone();
    let mut steps = StepLimited { rest: bytes, left: STEPS_MAX, is_truncated: false };
    let decoded = decode_from(&mut steps);
    if steps.is_truncated { Err(whole) } else { Ok(decoded) }
}

/// Decodes a request of a stream. Rejects one with many fields, which no valid request of a stream
/// has.
pub(crate) fn decode_stream_request<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    let problem = "the request has thousands of fields, most without a meaning; leave them out";
    try_decode_inline(bytes).unwrap_or_else(|_| Err(Status::resource_exhausted(problem)))
}

/// Encodes a message with its prefix.
pub(crate) fn encode(message: &impl Message) -> Result<Bytes, Status> {
    let length = message.encoded_len();
    let prefix = prefix(length)?;
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + length);
    frame.put_slice(&prefix);
    message.encode(&mut frame).expect("the buffer has room for the message");
    Ok(frame.freeze())
}

/// The prefix of an uncompressed message. Fails if the length does not fit into 32 bits.
pub(crate) fn prefix(length: usize) -> Result<[u8; PREFIX_BYTES], Status> {
    check_length(length, u32::MAX as usize)?;
    let [.., a, b, c, d] = (length as u64).to_be_bytes();
    Ok([0, a, b, c, d])
}

/// Rejects a response longer than `limit` bytes.
pub(crate) fn check_length(length: usize, limit: usize) -> Result<(), Status> {
    if length <= limit {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "grpc: trying to send message larger than max ({length} vs. {limit}); ask for less at a time"
    )))
}

/// A gRPC response whose status follows in the body's trailers.
pub(crate) fn success(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// The trailers that end a call, as grpc-go writes them. Clients without a gRPC library expect
/// `grpc-message` even after a success, and compare it without decoding it.
pub(crate) fn trailers(status: &Status) -> HeaderMap {
    let mut text = String::new();
    // A field's value must not begin or end with a blank (RFC 9113 §8.2.1).
    for byte in status.message().trim().bytes() {
        match byte {
            b' '..=b'~' if byte != b'%' => text.push(char::from(byte)),
            _ => text.push_str(&format!("%{byte:02X}")),
        }
    }
    let text = HeaderValue::try_from(text).expect("the escaped text is printable ASCII");
    trailers_of(HeaderValue::from(status.code() as i32), text)
}

/// The [`trailers`] of a successful call.
pub(crate) fn success_trailers() -> HeaderMap {
    trailers_of(HeaderValue::from_static("0"), HeaderValue::from_static(""))
}

fn trailers_of(code: HeaderValue, text: HeaderValue) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    trailers.insert(const { HeaderName::from_static("grpc-status") }, code);
    trailers.insert(const { HeaderName::from_static("grpc-message") }, text);
    trailers
}

/// A response without a body, whose status is in its headers (gRPC's "Trailers-Only").
pub(crate) fn failure(status: Status) -> Response<Body> {
    let mut response = success(Body::Empty);
    response.headers_mut().extend(trailers(&status));
    response
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::convert::Infallible;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use http_body::Frame;
    use tonic::Code;

    use super::*;
    use crate::proto::etcdserverpb::PutRequest;

    struct Pieces(VecDeque<Bytes>);

    impl http_body::Body for Pieces {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece))))
        }
    }

    async fn read(bytes: &[u8], piece_bytes: usize, limit: usize) -> Result<Bytes, Status> {
        let pieces = bytes.chunks(piece_bytes).map(Bytes::copy_from_slice).collect();
        read_message(Pieces(pieces), limit).await
    }

    #[tokio::test]
    async fn a_message_is_read_from_any_fragments() {
        let bytes = [0, 0, 0, 0, 3, b'a', b'b', b'c'];
        for piece_bytes in 1..=bytes.len() {
            let message = read(&bytes, piece_bytes, 3).await.expect("the message is whole");
            assert_eq!(message, "abc");
        }
    }

    #[tokio::test]
    async fn malformed_and_incomplete_messages_are_rejected() {
        let cases: [(&[u8], Code); 6] = [
            (&[], Code::Internal),
            (&[0, 0, 0], Code::Internal),
            (&[0, 0, 0, 0, 2, 7], Code::Internal),
            (&[0, 0, 0, 0, 1, 7, 7], Code::Internal),
            (&[1, 0, 0, 0, 1, 7], Code::Internal),
            (&[0, 0, 0, 0, 4, 1, 2, 3, 4], Code::ResourceExhausted),
        ];
        for (bytes, code) in cases {
            for piece_bytes in 1..=bytes.len().max(1) {
                let status = read(bytes, piece_bytes, 3).await.expect_err("it is refused");
                assert_eq!(status.code(), code, "{bytes:?} in pieces of {piece_bytes}");
            }
        }
    }

    #[test]
    fn a_message_with_few_fields_is_decoded_at_once_however_long_it_is() {
        let (key, value) = (Bytes::from_static(b"k"), Bytes::from(vec![b'v'; 1 << 20]));
        let put = PutRequest { key, value, ..PutRequest::default() };
        let encoded = Bytes::from(put.encode_to_vec());
        let decoded = try_decode_inline::<PutRequest>(encoded.clone()).expect("two fields");
        assert_eq!(decoded.expect("it is one"), put);
        let cut = encoded.slice(..1000);
        try_decode_inline::<PutRequest>(cut).expect("two fields").expect_err("it is cut short");

        let junk = [&encoded[..], &[15 << 3, 1].repeat(STEPS_MAX)].concat();
        let given_back = try_decode_inline::<PutRequest>(junk.into()).expect_err("too many fields");
        assert_eq!(decode::<PutRequest>(given_back.clone()).expect("it is one"), put);
        let status = decode_stream_request::<PutRequest>(given_back).expect_err("too many fields");
        assert_eq!(status.code(), Code::ResourceExhausted);
    }

    #[test]
    fn a_status_text_keeps_its_blanks_and_escapes_the_rest() {
        let trailers = trailers(&Status::unknown("100 % of \"\u{e9}\"\n#1 "));
        assert_eq!(trailers["grpc-message"], "100 %25 of \"%C3%A9\"%0A#1");
    }

    #[tokio::test]
    async fn an_empty_message_is_accepted() {
        assert_eq!(read(&[0; 5], 5, 3).await.expect("the message is whole"), "");
    }

    #[test]
    fn the_step_limit_changes_no_result() {
        use crate::proto::etcdserverpb::PutRequest;
        for value_bytes in [0, STEPS_MAX] {
            let value = vec![7; value_bytes].into();
            let put = PutRequest { key: "a".into(), value, ..PutRequest::default() };
            for fields in STEPS_MAX / 3 - 12..STEPS_MAX / 3 + 12 {
                for tail in [&[][..], &[0x78, 0x80, 0x80], &[0x80; 9]] {
                    let parts = [&put.encode_to_vec(), &[0x78, 0].repeat(fields), tail];
                    let message = Bytes::from(parts.concat());
                    let decoded = try_decode_inline(message.clone()).unwrap_or_else(decode);
                    assert_eq!(decoded.ok(), PutRequest::decode(message).ok());
                }
            }
        }
    }
}
