//! Encodes a response in pieces.
//!
//! A list can be larger than the member's memory, so it cannot be encoded into one buffer. Its
//! length is computed first, and large values are read and copied only when the connection takes
//! their piece.
//!
//! Invariants:
//! 1. The concatenated pieces equal the encoded message with its length prefix.

use std::collections::VecDeque;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::stream::poll_fn;
use http_body::Frame;
use http_body_util::BodyExt;
use jangada_kv::{KeyValue, KvError, ListPart, RangeRequest, RangeSlices, ReadHandle};
use jangada_listen::{Grant, Resource, ResponseMemory, SMALL_BYTES, Share};
use jangada_store::MemberApi;
use prost::encoding::{self, WireType};
use prost::{Message, encode_length_delimiter, length_delimiter_len};
use tokio::sync::mpsc;
use tonic::Status;

use super::Call;
use super::body::StreamBody;
use super::framing::{self, PREFIX_BYTES};
use super::snapshot::STALL_MAX;
use crate::context::Context;
use crate::convert;
use crate::errors::ApiError;
use crate::proto::etcdserverpb as pb;

/// The protobuf tag of `header` in `RangeResponse`: field 1, length-delimited.
const HEADER_TAG: u8 = 1 << 3 | 2;

/// The field number of `kvs` in `RangeResponse`.
pub(super) const RANGE_KVS: u8 = 2;

/// The field number of `count` in `RangeResponse`.
const COUNT_FIELD: u8 = 4;

/// The protobuf tag of `kvs`, which is length-delimited.
const KVS_TAG: u8 = RANGE_KVS << 3 | 2;

/// Room for the few short fields that follow a response's keys, such as `more` and `count`.
const TAIL_BYTES: usize = 13;

/// Encoded bytes up to this length are copied to the bytes before them, instead of being sent as a
/// piece of their own.
const JOINED_BYTES_MAX: usize = 32 << 10;

/// The memory for values that have been read from the disk and not yet sent. A part has up to a
/// megabyte, and one is sent while the next is ready.
const READ_AHEAD_BYTES: usize = 3 << 20;

/// A response message with its length prefix.
#[derive(Debug)]
pub(crate) enum EncodedResponse {
    /// In one buffer.
    Whole(Bytes),
    /// In pieces, which are sent in this order.
    Pieces(VecDeque<Piece>),
}

impl From<Bytes> for EncodedResponse {
    fn from(frame: Bytes) -> EncodedResponse {
        EncodedResponse::Whole(frame)
    }
}

/// A part of a response message.
#[derive(Debug)]
pub(crate) enum Piece {
    /// Bytes that are ready to be sent.
    Encoded(Bytes),
    /// Keys, to be encoded as the field with this number. The grant counts their memory.
    Rows(u8, ListPart, Option<Grant>),
    /// Keys that have only been measured.
    Unread(Box<Unread>),
}

/// The rest of a range, which is read again as it is sent.
#[derive(Debug)]
pub(crate) struct Unread {
    field: u8,
    slices: RangeSlices,
    /// The encoded length of the keys that `slices` has yet to return.
    bytes: usize,
    memory: Option<Grant>,
}

impl Unread {
    /// Reads the next keys, and puts them in front of `pieces`, followed by the rest.
    async fn read_into<B: MemberApi>(
        mut self: Box<Self>,
        pieces: &mut VecDeque<Piece>,
        context: &Context<B>,
    ) -> Result<(), Status> {
        let read = move |store: &ReadHandle| (self.slices.next_parts(store), self);
        let (parts, mut rest) = context.read_from_disk(read).await;
        let parts = parts.map_err(|error| match error {
            KvError::Compacted => read_too_slowly(),
            error => ApiError::from(error).into(),
        })?;

        // The keys differ only if a snapshot has repaired the store in between.
        let bytes = parts.iter().map(ListPart::encoded_bytes).sum();
        rest.bytes = rest.bytes.checked_sub(bytes).ok_or_else(read_too_slowly)?;
        if rest.slices.is_done() && rest.bytes > 0 {
            return Err(read_too_slowly());
        }

        let field = rest.field;
        if rest.bytes > 0 {
            pieces.push_front(Piece::Unread(rest));
        }
        parts.into_iter().rev().for_each(|part| pieces.push_front(Piece::Rows(field, part, None)));
        Ok(())
    }
}

fn read_too_slowly() -> Status {
    Status::unavailable("the list was read too slowly; ask for less at a time")
}

impl Piece {
    fn len(&self) -> usize {
        match self {
            Piece::Encoded(bytes) => bytes.len(),
            Piece::Rows(_, part, _) => part.encoded_bytes(),
            Piece::Unread(unread) => unread.bytes,
        }
    }

    fn needs_disk(&self) -> bool {
        match self {
            Piece::Encoded(_) => false,
            Piece::Rows(_, part, _) => part.needs_disk(),
            Piece::Unread(_) => true,
        }
    }

    /// By how much the piece's memory grows when it is encoded.
    fn stored_bytes(&self) -> usize {
        match self {
            Piece::Encoded(_) => 0,
            Piece::Rows(_, part, _) => part.encoded_bytes().saturating_sub(part.memory_bytes()),
            Piece::Unread(unread) => unread.bytes,
        }
    }

    /// Counts the piece's memory, and `more` bytes, until it has been sent.
    fn counted_in(self, share: &Share, more: usize) -> Piece {
        let own = match &self {
            Piece::Unread(unread) => unread.slices.sorting_bytes(),
            piece => piece.len() - piece.stored_bytes(),
        };
        let memory = share.charge(Resource::Responses, own + more);
        match self {
            Piece::Encoded(bytes) => Piece::Encoded(memory.attach(bytes)),
            Piece::Rows(field, part, _) => Piece::Rows(field, part, Some(memory)),
            Piece::Unread(mut unread) => {
                unread.memory = Some(memory);
                Piece::Unread(unread)
            }
        }
    }
}

/// Takes the next bytes of a response. Values that the page cache lacks are read on another thread.
async fn encode_next<B: MemberApi>(
    pieces: &mut VecDeque<Piece>,
    context: &Context<B>,
) -> Result<Bytes, Status> {
    let (field, part, memory) = loop {
        match pieces.pop_front() {
            None => return Ok(Bytes::new()),
            Some(Piece::Encoded(bytes)) => return Ok(bytes),
            Some(Piece::Rows(field, part, memory)) => break (field, part, memory),
            Some(Piece::Unread(unread)) => unread.read_into(pieces, context).await?,
        }
    };
    let encoded = match part.encode_in_memory(field) {
        Some(encoded) => encoded,
        None => {
            let read = context.read_from_disk(move |store| part.encode(field, store));
            read.await.map_err(ApiError::from)?
        }
    };
    Ok(match memory {
        Some(memory) => memory.attach(encoded),
        None => encoded,
    })
}

/// The body that sends a response's pieces and then the trailers. A task encodes one piece ahead of
/// the connection.
pub(crate) fn body<B: MemberApi>(
    context: &Context<B>,
    mut pieces: VecDeque<Piece>,
    mut call: Call,
) -> StreamBody {
    let (sender, mut receiver) = mpsc::channel(1);
    let context = context.clone();
    let mut unsent_bytes = pieces.iter().map(Piece::len).sum();
    let limit = match pieces.iter().any(Piece::needs_disk) {
        true => time_limit(unsent_bytes),
        false => Duration::MAX,
    };
    let sending = async move {
        while !pieces.is_empty() {
            let Ok(room) = sender.reserve().await else { return };
            room.send(encode_next(&mut pieces, &context).await);
        }
    };
    // While flow control holds the body back, nothing polls it. So only a separate task can release
    // the store's files when the time is up.
    tokio::spawn(async move {
        if tokio::time::timeout(limit, sending).await.is_err() {
            tracing::warn!(?limit, "ended a list that its client did not read in time");
        }
    });
    let mut is_ended = false;
    let frames = poll_fn(move |task| {
        if is_ended {
            return Poll::Ready(None);
        }
        let status = match ready!(receiver.poll_recv(task)) {
            Some(Ok(piece)) => {
                unsent_bytes -= piece.len();
                return Poll::Ready(Some(Ok(Frame::data(piece))));
            }
            Some(Err(status)) => status,
            None if unsent_bytes == 0 => Status::ok(""),
            None => read_too_slowly(),
        };
        is_ended = true;
        call.end(status.code());
        Poll::Ready(Some(Ok(Frame::trailers(framing::trailers(&status)))))
    });
    http_body_util::StreamBody::new(frames).boxed_unsync()
}

/// How long a client may take to read a list of `bytes` bytes from the disk: [`STALL_MAX`], and a
/// second for each MiB. Without a limit, a stalled client would keep removed files from being
/// freed.
fn time_limit(bytes: usize) -> Duration {
    STALL_MAX + Duration::from_secs(bytes as u64 >> 20)
}

impl EncodedResponse {
    /// The length of the message without its prefix.
    pub(crate) fn message_bytes(&self) -> usize {
        let bytes = match self {
            EncodedResponse::Whole(bytes) => bytes.len(),
            EncodedResponse::Pieces(pieces) => pieces.iter().map(Piece::len).sum(),
        };
        bytes - PREFIX_BYTES
    }

    /// Counts the response's memory until it has been sent, unless it is small.
    pub(crate) fn counted_in(self, share: &Share) -> EncodedResponse {
        match self {
            EncodedResponse::Whole(bytes) => {
                EncodedResponse::Whole(ResponseMemory::count(share, bytes))
            }
            small if small.message_bytes() < SMALL_BYTES => small,
            EncodedResponse::Pieces(pieces) => {
                // Encoding a piece must not wait for memory that the later pieces hold. So the last
                // one holds the memory for reading ahead, from the start.
                let stored: usize = pieces.iter().map(Piece::stored_bytes).sum();
                let last = pieces.len() - 1;
                let counted = pieces.into_iter().enumerate().map(|(at, piece)| {
                    let more = if at == last { stored.min(READ_AHEAD_BYTES) } else { 0 };
                    piece.counted_in(share, more)
                });
                EncodedResponse::Pieces(counted.collect())
            }
        }
    }

    /// The whole message in one buffer, without its prefix.
    pub(crate) async fn into_message<B: MemberApi>(
        self,
        context: &Context<B>,
    ) -> Result<Bytes, Status> {
        let mut message = match self {
            EncodedResponse::Whole(bytes) => bytes,
            EncodedResponse::Pieces(mut pieces) => {
                let mut all = BytesMut::with_capacity(pieces.iter().map(Piece::len).sum());
                while let Some(piece) = pieces.front() {
                    // A long list must not hold up the thread.
                    if piece.needs_disk() {
                        tokio::task::yield_now().await;
                    }
                    all.put_slice(&encode_next(&mut pieces, context).await?);
                }
                all.freeze()
            }
        };
        Ok(message.split_off(PREFIX_BYTES))
    }
}

/// Encodes the response to a read of a single key's latest version, directly from the store. `None`
/// for any other request.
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

/// Appends a varint field, unless it has the default value 0. This is several times faster than
/// prost, which appends each byte as a slice.
fn push_number(frame: &mut Vec<u8>, field: u8, mut number: u64) {
    if number == 0 {
        return;
    }
    frame.push(field << 3);
    while number >= 0x80 {
        frame.push(number as u8 | 0x80);
        number >>= 7;
    }
    frame.push(number as u8);
}

/// Encodes a protobuf message field by field, without reading the large values of its keys.
pub(crate) struct MessageEncoder {
    /// Room for the length prefix, then the fields before the first piece.
    head: BytesMut,
    pieces: VecDeque<Piece>,
    /// The fields after the last piece.
    tail: BytesMut,
    /// The length of the pieces.
    piece_bytes: usize,
    /// The part of that length which is still on the disk.
    stored_bytes: usize,
}

impl Default for MessageEncoder {
    fn default() -> MessageEncoder {
        let (head, tail) = (BytesMut::zeroed(PREFIX_BYTES), BytesMut::new());
        MessageEncoder { head, pieces: VecDeque::new(), tail, piece_bytes: 0, stored_bytes: 0 }
    }
}

impl MessageEncoder {
    /// Starts with the fields of `message`.
    pub(crate) fn of(message: &impl Message) -> MessageEncoder {
        let mut encoder = MessageEncoder::default();
        encoder.fields(message);
        encoder
    }

    /// The memory that the message so far will hold until it is sent, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes() - self.stored_bytes + self.stored_bytes.min(READ_AHEAD_BYTES)
    }

    /// The length of the message so far.
    pub(crate) fn bytes(&self) -> usize {
        self.head.len() - PREFIX_BYTES + self.piece_bytes + self.tail.len()
    }

    /// Appends the fields of `message`.
    pub(crate) fn fields(&mut self, message: &impl Message) {
        message.encode(self.buffer()).expect("a buffer grows");
    }

    /// Appends keys as a repeated field, copying their values.
    pub(crate) fn key_values(&mut self, field: u8, kvs: Vec<KeyValue>) {
        let kvs: Vec<_> = kvs.into_iter().map(convert::key_value).collect();
        let buffer = self.buffer();
        buffer.reserve(encoding::message::encoded_len_repeated(field.into(), &kvs) + TAIL_BYTES);
        encoding::message::encode_repeated(field.into(), &kvs, buffer);
    }

    /// Appends keys as a repeated field. Large values are copied or read only when they are sent.
    /// Returns the bytes of memory that the keys take until then.
    pub(crate) fn part(
        &mut self,
        field: u8,
        part: ListPart,
        store: &ReadHandle,
    ) -> Result<usize, KvError> {
        let (bytes, added_bytes) = (part.encoded_bytes(), part.added_memory_bytes());
        // Small rows take much less memory when encoded.
        if part.needs_disk() || part.memory_bytes() < bytes + bytes / 8 {
            self.piece(Piece::Rows(field, part, None));
            return Ok(added_bytes);
        }
        self.piece(Piece::Encoded(part.encode(field, store)?));
        Ok(bytes)
    }

    /// Appends the remaining keys of `slices` as a repeated field, whose length is `bytes`.
    pub(crate) fn unread(&mut self, field: u8, slices: RangeSlices, bytes: usize) {
        if bytes > 0 {
            self.piece(Piece::Unread(Box::new(Unread { field, slices, bytes, memory: None })));
        }
    }

    /// Appends a field that holds the message `inner`.
    pub(crate) fn nested(&mut self, field: u8, inner: MessageEncoder) {
        encoding::encode_key(field.into(), WireType::LengthDelimited, self.buffer());
        encoding::encode_varint(inner.bytes() as u64, self.buffer());
        self.append(inner);
    }

    /// Appends the fields of another encoder.
    pub(crate) fn append(&mut self, other: MessageEncoder) {
        self.piece(Piece::Encoded(other.head.freeze().slice(PREFIX_BYTES..)));
        other.pieces.into_iter().for_each(|piece| self.piece(piece));
        self.piece(Piece::Encoded(other.tail.freeze()));
    }

    /// Fails if the message is too long for gRPC.
    pub(crate) fn finish(mut self) -> Result<EncodedResponse, Status> {
        let prefix = framing::prefix(self.bytes())?;
        self.head[..PREFIX_BYTES].copy_from_slice(&prefix);
        if self.pieces.is_empty() {
            return Ok(EncodedResponse::Whole(self.head.freeze()));
        }
        self.pieces.push_front(Piece::Encoded(self.head.freeze()));
        if !self.tail.is_empty() {
            self.pieces.push_back(Piece::Encoded(self.tail.freeze()));
        }
        Ok(EncodedResponse::Pieces(self.pieces))
    }

    /// The buffer that takes the next bytes.
    fn buffer(&mut self) -> &mut BytesMut {
        if self.pieces.is_empty() { &mut self.head } else { &mut self.tail }
    }

    /// Appends a piece. A short encoded one joins the bytes before it, unless those are long.
    ///
    /// A buffer doubles as it grows, and the limiter counts only its bytes. So no buffer gets long
    /// by joining, and the pieces that are cut from one are exact copies.
    fn piece(&mut self, mut piece: Piece) {
        if let Piece::Encoded(bytes) = &mut piece
            && bytes.len() <= JOINED_BYTES_MAX
        {
            if bytes.is_empty() || self.buffer().len() <= 2 * JOINED_BYTES_MAX {
                return self.buffer().put_slice(bytes);
            }
            *bytes = Bytes::copy_from_slice(bytes);
        }
        self.piece_bytes += self.tail.len() + piece.len();
        self.stored_bytes += piece.stored_bytes();
        if !self.tail.is_empty() {
            self.pieces.push_back(Piece::Encoded(Bytes::copy_from_slice(&self.tail)));
            self.tail.clear();
        }
        self.pieces.push_back(piece);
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
    fn many_short_nested_messages_take_little_more_memory_than_is_counted() {
        let inner = || MessageEncoder::of(&convert::key_value(kv(160)));
        let (mut encoder, mut expected) = (MessageEncoder::default(), Vec::new());
        let allocated = allocation_counter::measure(|| {
            (0..130).for_each(|_| encoder.nested(3, inner()));
        });
        assert!(allocated.bytes_max as usize <= encoder.memory_bytes() + (256 << 10));

        (0..130).for_each(|_| {
            encoding::message::encode(3, &convert::key_value(kv(160)), &mut expected)
        });
        let Ok(EncodedResponse::Pieces(pieces)) = encoder.finish() else { panic!("it is long") };
        let bytes = |piece| if let Piece::Encoded(bytes) = piece { bytes } else { Bytes::new() };
        assert_eq!(
            pieces.into_iter().flat_map(bytes).collect::<Vec<_>>()[PREFIX_BYTES..],
            expected
        );
    }

    #[test]
    fn concatenated_pieces_equal_the_encoded_message() {
        let machine = jangada_kv::WriteHandle::open(None, jangada_kv::Options::DEFAULT);
        let store = machine.expect("it is in memory").reader();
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
            let mut keys = all();
            let mut slice = |size: usize| keys.by_ref().take(size).collect::<Vec<_>>();
            let head = pb::RangeResponse { header: Some(header), ..Default::default() };
            let mut encoder = MessageEncoder::of(&head);
            encoder.key_values(RANGE_KVS, slice(sizes[0]));
            for size in &sizes[1..] {
                encoder.part(RANGE_KVS, slice(*size).into(), &store).expect("it is in memory");
            }
            encoder.fields(&pb::RangeResponse { more, count, ..Default::default() });
            let response = encoder.finish().expect("it is small");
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
            let deferred = pieces.iter().filter(|piece| matches!(piece, Piece::Rows(..)));
            assert_eq!(deferred.count(), if count == 38 { 2 } else { 0 });
            let encode = |piece| match piece {
                Piece::Encoded(bytes) => bytes,
                Piece::Rows(field, part, _) => part.encode(field, &store).expect("it is in memory"),
                Piece::Unread(_) => unreachable!("no range is read"),
            };
            let found: Vec<u8> = pieces.into_iter().flat_map(encode).collect();
            assert_eq!(found, framing::encode(&message).expect("it is small"));
            let decoded = pb::RangeResponse::decode(&found[PREFIX_BYTES..]);
            assert_eq!(decoded.expect("it is what was encoded"), message);
        }
    }
}
