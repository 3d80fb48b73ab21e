//! Encodes a range response in pieces. Large values are copied only when the connection takes their
//! piece.
//!
//! Invariants:
//! 1. The concatenated pieces equal the encoded message with its length prefix.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};
use jangada_kv::{KeyValue, RangeRequest, ReadHandle};
use prost::{Message, encode_length_delimiter, length_delimiter_len};
use tonic::Status;

use super::framing::{self, PREFIX_BYTES};
use crate::backlog::{Backlog, COUNTED_BYTES, Count};
use crate::convert;
use crate::proto::{etcdserverpb as pb, mvccpb};

const HEADER_TAG: u8 = 1 << 3 | 2;

const COUNT_FIELD: u8 = 4;

/// Field 2 (`kvs`), length-delimited.
const KVS_TAG: u8 = 2 << 3 | 2;

const FIRST_BYTES: usize = 512;

#[derive(Debug)]
pub(crate) enum EncodedResponse {
    Whole(Bytes),
    Pieces(VecDeque<Piece>),
}

/// From this mean size on, a slice waits as it is. Smaller rows take less memory when encoded.
const DEFERRED_ROW_BYTES: usize = 1 << 10;

#[derive(Debug)]
pub(crate) enum Piece {
    Encoded(Bytes),
    Rows { rows: Vec<mvccpb::KeyValue>, bytes: usize, count: Option<Count> },
}

impl Piece {
    fn len(&self) -> usize {
        match self {
            Piece::Encoded(bytes) => bytes.len(),
            Piece::Rows { bytes, .. } => *bytes,
        }
    }

    fn counted_in(self, backlog: &Backlog) -> Piece {
        match self {
            Piece::Encoded(part) => Piece::Encoded(backlog.counted(part)),
            Piece::Rows { rows, bytes, .. } => {
                Piece::Rows { rows, bytes, count: Some(backlog.count(bytes)) }
            }
        }
    }

    pub(crate) fn encode(self) -> Bytes {
        match self {
            Piece::Encoded(bytes) => bytes,
            Piece::Rows { rows, bytes, count } => {
                let mut buffer = BytesMut::with_capacity(bytes);
                rows.into_iter().for_each(|row| push_row(&mut buffer, &row));
                match count {
                    Some(count) => count.attach(buffer.freeze()),
                    None => buffer.freeze(),
                }
            }
        }
    }
}

fn push_row(buffer: &mut BytesMut, row: &mvccpb::KeyValue) {
    buffer.put_u8(KVS_TAG);
    row.encode_length_delimited(buffer).expect("a buffer grows");
}

impl EncodedResponse {
    /// Excludes the prefix.
    pub(crate) fn message_bytes(&self) -> usize {
        let bytes = match self {
            EncodedResponse::Whole(bytes) => bytes.len(),
            EncodedResponse::Pieces(pieces) => pieces.iter().map(Piece::len).sum(),
        };
        bytes - PREFIX_BYTES
    }

    pub(crate) fn counted_in(self, backlog: &Backlog) -> EncodedResponse {
        match self {
            small if small.message_bytes() < COUNTED_BYTES => small,
            EncodedResponse::Whole(part) => EncodedResponse::Whole(backlog.counted(part)),
            EncodedResponse::Pieces(parts) => EncodedResponse::Pieces(
                parts.into_iter().map(|part| part.counted_in(backlog)).collect(),
            ),
        }
    }

    /// Excludes the prefix.
    pub(crate) fn into_message(self) -> Bytes {
        let mut message = match self {
            EncodedResponse::Whole(bytes) => bytes,
            EncodedResponse::Pieces(pieces) => {
                let mut all = BytesMut::with_capacity(pieces.iter().map(Piece::len).sum());
                pieces.into_iter().for_each(|piece| all.put_slice(&piece.encode()));
                all.freeze()
            }
        };
        message.split_off(PREFIX_BYTES)
    }
}

/// Encodes a single key's latest version. `None` for any other request.
pub(crate) fn newest(
    store: &ReadHandle,
    range: &RangeRequest,
    mut header: pb::ResponseHeader,
) -> Option<Bytes> {
    store.with_latest(range, |revision, row| {
        header.revision = revision;
        let head = pb::RangeResponse { header: Some(header), ..Default::default() };
        let count = i64::from(row.is_some());
        let tail = pb::RangeResponse { count, ..Default::default() };
        let row = row.map(|row| (row, row.encoded_bytes()));
        let row_bytes = row.map_or(0, |(_, bytes)| 1 + length_delimiter_len(bytes) + bytes);
        let bytes = head.encoded_len() + row_bytes + tail.encoded_len();
        let mut frame = Vec::with_capacity(PREFIX_BYTES + bytes);
        frame.extend(framing::prefix(bytes).expect("what is lent is small"));
        frame.extend([HEADER_TAG, header.encoded_len() as u8]);
        push_number(&mut frame, 1, header.cluster_id);
        push_number(&mut frame, 2, header.member_id);
        push_number(&mut frame, 3, revision as u64);
        push_number(&mut frame, 4, header.raft_term);
        if let Some((row, bytes)) = row {
            frame.push(KVS_TAG);
            encode_length_delimiter(bytes, &mut frame).expect("a buffer grows");
            row.encode(&mut frame);
        }
        push_number(&mut frame, COUNT_FIELD, count as u64);
        frame.into()
    })
}

/// Several times faster than prost, which appends each byte as a slice.
fn push_number(frame: &mut Vec<u8>, field: u8, mut number: u64) {
    if number == 0 {
        return;
    }
    frame.push(field << 3);
    while 0x80 <= number {
        frame.push(number as u8 | 0x80);
        number >>= 7;
    }
    frame.push(number as u8);
}

/// The most overhead per encoded key.
const KEY_VALUE_BYTES: usize = 64;

pub(crate) struct RangeEncoder {
    first: BytesMut,
    rest: VecDeque<Piece>,
    slices: usize,
    bytes: usize,
}

impl RangeEncoder {
    pub(crate) fn new(header: pb::ResponseHeader) -> RangeEncoder {
        let mut first = BytesMut::with_capacity(FIRST_BYTES);
        first.put_bytes(0, PREFIX_BYTES);
        let head = pb::RangeResponse { header: Some(header), ..Default::default() };
        head.encode(&mut first).expect("a buffer grows");
        let bytes = first.len() - PREFIX_BYTES;
        RangeEncoder { first, rest: VecDeque::new(), slices: 0, bytes }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn add(&mut self, slice: Vec<KeyValue>) -> Result<(), Status> {
        let sizes = slice.iter().map(|kv| kv.key.len() + kv.value.len() + KEY_VALUE_BYTES);
        let room = sizes.sum();
        if 0 < self.slices && slice.len() * DEFERRED_ROW_BYTES < room {
            return self.defer(slice);
        }
        let mut own = BytesMut::new();
        let buffer = if self.slices == 0 { &mut self.first } else { &mut own };
        let before = buffer.len();
        buffer.reserve(room);
        slice.into_iter().for_each(|kv| push_row(buffer, &convert::key_value(kv)));
        self.bytes += buffer.len() - before;
        self.slices += 1;
        if !own.is_empty() {
            self.rest.push_back(Piece::Encoded(own.freeze()));
        }
        framing::prefix(self.bytes).map(drop)
    }

    fn defer(&mut self, slice: Vec<KeyValue>) -> Result<(), Status> {
        // A shared key would keep its newest value in memory, uncounted.
        let row = |kv: KeyValue| KeyValue { key: Bytes::copy_from_slice(&kv.key), ..kv };
        let rows: Vec<_> = slice.into_iter().map(row).map(convert::key_value).collect();
        let lengths = rows.iter().map(Message::encoded_len);
        let bytes = lengths.map(|bytes| 1 + length_delimiter_len(bytes) + bytes).sum();
        self.bytes += bytes;
        self.rest.push_back(Piece::Rows { rows, bytes, count: None });
        framing::prefix(self.bytes).map(drop)
    }

    pub(crate) fn finish(mut self, more: bool, count: i64) -> Result<EncodedResponse, Status> {
        let tail = pb::RangeResponse { more, count, ..Default::default() };
        let mut own = BytesMut::new();
        let buffer = if self.rest.is_empty() { &mut self.first } else { &mut own };
        tail.encode(buffer).expect("a buffer grows");
        self.bytes += tail.encoded_len();
        self.first[..PREFIX_BYTES].copy_from_slice(&framing::prefix(self.bytes)?);
        if self.rest.is_empty() {
            return Ok(EncodedResponse::Whole(self.first.freeze()));
        }
        self.rest.push_front(Piece::Encoded(self.first.freeze()));
        self.rest.push_back(Piece::Encoded(own.freeze()));
        Ok(EncodedResponse::Pieces(self.rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(at: usize) -> KeyValue {
        let number = at as i64;
        KeyValue {
            key: format!("key {at}").into(),
            create_revision: number,
            mod_revision: number << 40,
            version: 1,
            value: vec![at as u8; at * 100].into(),
            lease: -number,
        }
    }

    #[test]
    fn the_pieces_are_the_message() {
        let header = pb::ResponseHeader { cluster_id: 1, member_id: 2, revision: 3, raft_term: 4 };
        for (sizes, more, count) in [
            (vec![0], false, 0),
            (vec![1], false, 1),
            (vec![3], true, 300),
            (vec![2, 0, 5], false, 7),
            (vec![0, 4, 1, 0], true, 1 << 40),
            (vec![1, 12, 20, 0, 5], false, 38),
        ] {
            let all = || (0..sizes.iter().sum()).map(kv);
            let (mut keys, mut encoder) = (all(), RangeEncoder::new(header));
            for size in &sizes {
                encoder.add(keys.by_ref().take(*size).collect()).expect("it is small");
            }
            let response = encoder.finish(more, count).expect("it is small");
            let message = pb::RangeResponse {
                header: Some(header),
                kvs: all().map(convert::key_value).collect(),
                more,
                count,
            };
            assert_eq!(response.message_bytes(), message.encoded_len());
            let pieces = match response {
                EncodedResponse::Whole(bytes) => VecDeque::from([Piece::Encoded(bytes)]),
                EncodedResponse::Pieces(pieces) => pieces,
            };
            let deferred = pieces.iter().filter(|piece| matches!(piece, Piece::Rows { .. }));
            assert_eq!(deferred.count(), if count == 38 { 2 } else { 0 });
            let found: Vec<u8> = pieces.into_iter().flat_map(Piece::encode).collect();
            assert_eq!(found, framing::encode(&message).expect("it is small"));
            let decoded = pb::RangeResponse::decode(&found[PREFIX_BYTES..]);
            assert_eq!(decoded.expect("it is what was encoded"), message);
        }
    }
}
