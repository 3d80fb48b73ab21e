//! Converts a large response to JSON while it is sent.
//!
//! A list or a transaction can return more than the member has memory for. Its message comes in
//! pieces, and its JSON must leave in pieces too. So the message is converted field by field, and a
//! field that is a large message itself is entered instead of being awaited.
//!
//! Invariants:
//! 1. The joined output equals the JSON of the whole message, provided that the elements of each
//!    repeated field are adjacent, as in every message that the server encodes.

use bytes::{Buf, BytesMut};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use super::json;

/// A field up to this length is buffered and converted at once. A longer message is entered
/// instead.
const FIELD_BYTES_MAX: usize = 256 << 10;

/// The key of a field and its length or number take at most this many bytes.
const HEAD_BYTES_MAX: usize = 15;

/// Converts one message, given in any pieces.
pub(super) struct Transcoder {
    /// The messages that have begun and not ended, outermost first.
    open: Vec<OpenMessage>,
    /// The start of the next field.
    input: BytesMut,
}

/// A message whose JSON object has begun and not ended.
struct OpenMessage {
    kind: MessageDescriptor,
    /// The bytes of its fields that are yet to begin.
    left: usize,
    /// The field that was written last. If it is repeated, its array is still open.
    last: Option<FieldDescriptor>,
}

impl Transcoder {
    /// Prepares for a message of `bytes` bytes, and writes the start of its JSON.
    pub(super) fn new(kind: MessageDescriptor, bytes: usize, json: &mut Vec<u8>) -> Transcoder {
        Transcoder { open: vec![OpenMessage::begin(kind, bytes, json)], input: BytesMut::new() }
    }

    /// Takes the next bytes of the message, and appends the JSON of all fields that they complete.
    pub(super) fn push(&mut self, bytes: &[u8], json: &mut Vec<u8>) -> Result<(), Status> {
        self.input.extend_from_slice(bytes);
        while let Some(message) = self.open.last_mut() {
            if message.left == 0 {
                message.end(json);
                self.open.pop();
                continue;
            }
            if self.input.len() < message.left.min(HEAD_BYTES_MAX) {
                break;
            }
            let (field, head_bytes, content_bytes) = message.next_field(&self.input)?;
            let field_bytes = head_bytes + content_bytes;
            let entered = match field.kind() {
                Kind::Message(kind) if content_bytes > FIELD_BYTES_MAX => Some(kind),
                _ if self.input.len() < field_bytes => break,
                _ => None,
            };
            message.left = message.left.checked_sub(field_bytes).ok_or_else(malformed)?;
            match entered {
                Some(kind) => {
                    message.begin_value(&field, json);
                    self.input.advance(head_bytes);
                    self.open.push(OpenMessage::begin(kind, content_bytes, json));
                }
                None => message.write_field(&field, self.input.split_to(field_bytes), json)?,
            }
        }
        Ok(())
    }

    /// Whether the whole message has been converted.
    pub(super) fn is_done(&self) -> bool {
        self.open.is_empty()
    }
}

impl OpenMessage {
    fn begin(kind: MessageDescriptor, left: usize, json: &mut Vec<u8>) -> OpenMessage {
        json.push(b'{');
        OpenMessage { kind, left, last: None }
    }

    fn end(&self, json: &mut Vec<u8>) {
        if self.last.as_ref().is_some_and(FieldDescriptor::is_list) {
            json.push(b']');
        }
        json.push(b'}');
    }

    /// The field at the start of `input`, the length of its head, and of what follows the head.
    fn next_field(&self, input: &[u8]) -> Result<(FieldDescriptor, usize, usize), Status> {
        let mut rest = input;
        let (number, wire_type) = decode_key(&mut rest).map_err(|_| malformed())?;
        let first_number = decode_varint(&mut rest).map_err(|_| malformed())?;
        let content_bytes = match wire_type {
            WireType::Varint => 0,
            WireType::LengthDelimited => usize::try_from(first_number).map_err(|_| malformed())?,
            // etcd's API has no fields of fixed width.
            _ => return Err(malformed()),
        };
        let field = self.kind.get_field(number).ok_or_else(malformed)?;
        Ok((field, input.len() - rest.len(), content_bytes))
    }

    /// Writes what precedes the next value of `field`.
    fn begin_value(&mut self, field: &FieldDescriptor, json: &mut Vec<u8>) {
        match self.last.replace(field.clone()) {
            Some(last) if last == *field => return json.push(b','),
            Some(last) if last.is_list() => json.extend_from_slice(b"],"),
            Some(_) => json.push(b','),
            None => {}
        }
        json.extend_from_slice(opening(field).as_bytes());
    }

    /// Converts a message that has only this field, and keeps the field's value.
    fn write_field(
        &mut self,
        field: &FieldDescriptor,
        encoded: BytesMut,
        json: &mut Vec<u8>,
    ) -> Result<(), Status> {
        let mut alone = Vec::new();
        json::write(&self.kind, encoded.freeze(), &mut alone)?;
        let closing: &[u8] = if field.is_list() { b"]}" } else { b"}" };
        // A field with its default value is left out.
        let value = alone[1..].strip_prefix(opening(field).as_bytes());
        if let Some(value) = value.and_then(|value| value.strip_suffix(closing)) {
            self.begin_value(field, json);
            json.extend_from_slice(value);
        }
        Ok(())
    }
}

/// The JSON before a field's first value.
fn opening(field: &FieldDescriptor) -> String {
    format!("\"{}\":{}", field.name(), if field.is_list() { "[" } else { "" })
}

fn malformed() -> Status {
    Status::internal("the response is not a message of its type")
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::methods::Method;
    use crate::proto::etcdserverpb::response_op::Response;
    use crate::proto::{etcdserverpb as pb, mvccpb};

    #[test]
    fn the_pieces_equal_the_json_of_the_whole_message() {
        let kv = |bytes: usize| mvccpb::KeyValue {
            key: "key".into(),
            value: vec![7; bytes].into(),
            lease: -1,
            ..Default::default()
        };
        let kvs = || vec![kv(0), kv(FIELD_BYTES_MAX + 1), kv(FIELD_BYTES_MAX / 2), kv(3)];
        let header = Some(pb::ResponseHeader::default());
        let txn = |responses: Vec<Response>| pb::TxnResponse {
            header,
            succeeded: true,
            responses: responses
                .into_iter()
                .map(|answer| pb::ResponseOp { response: Some(answer) })
                .collect(),
        };
        let delete = pb::DeleteRangeResponse { header, deleted: 4, prev_kvs: kvs() };
        let message = txn(vec![
            Response::ResponsePut(pb::PutResponse::default()),
            Response::ResponseRange(pb::RangeResponse { header, kvs: kvs(), more: true, count: 9 }),
            Response::ResponseTxn(txn(vec![Response::ResponseDeleteRange(delete)])),
        ])
        .encode_to_vec();
        let kind = json::described(Method::Txn).output();
        let mut expected = Vec::new();
        json::write(&kind, message.clone().into(), &mut expected).unwrap();
        for piece_bytes in [3, 1000, message.len()] {
            let mut found = Vec::new();
            let mut transcoder = Transcoder::new(kind.clone(), message.len(), &mut found);
            for piece in message.chunks(piece_bytes) {
                assert!(!transcoder.is_done());
                transcoder.push(piece, &mut found).unwrap();
            }
            assert!(transcoder.is_done() && found == expected, "pieces of {piece_bytes} bytes");
        }
    }
}
