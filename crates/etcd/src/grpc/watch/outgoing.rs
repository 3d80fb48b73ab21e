//! Buffers a watch stream's responses.
//!
//! Some clients take each DATA frame for one message. So no piece holds two messages, and a message
//! that fits into a frame is one piece.
//!
//! The short slices of a larger message are joined only when the connection takes them. Until then
//! they stay in the buffers that streams share, and that the limiter counts.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};
use jangada_listen::http2::PAYLOAD_MAX;
use prost::Message;
use tonic::Status;

use crate::grpc::framing::{self, PREFIX_BYTES};
use crate::proto::etcdserverpb as pb;

/// From this length, a slice of a large message is sent without a copy. Copying it would cost more
/// than a write of its own.
pub(super) const SHARED_BYTES: usize = 4 << 10;

/// The encoded responses of a stream, as pieces for the connection.
#[derive(Default)]
pub(super) struct Outgoing {
    /// Oldest first.
    pieces: VecDeque<Piece>,
    /// Where pieces are written or joined. It is empty between calls.
    buffer: BytesMut,
    /// The length of all pieces.
    bytes: usize,
}

struct Piece {
    bytes: Bytes,
    /// Whether it belongs to the same message as the piece before it.
    continues: bool,
}

impl Outgoing {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends a message that consists of `head` and the encoded fields in `slices`. Returns the
    /// message's length.
    pub(super) fn add(
        &mut self,
        head: &pb::WatchResponse,
        mut slices: Vec<Bytes>,
        slices_bytes: usize,
    ) -> Result<usize, Status> {
        let length = head.encoded_len() + slices_bytes;
        let prefix = framing::prefix(length)?;
        let fits_frame = PREFIX_BYTES + length <= PAYLOAD_MAX;
        self.buffer.reserve(PREFIX_BYTES + length - if fits_frame { 0 } else { slices_bytes });
        self.buffer.put_slice(&prefix);
        head.encode(&mut self.buffer).expect("a buffer grows");
        if fits_frame {
            slices.drain(..).for_each(|slice| self.buffer.extend_from_slice(&slice));
        }
        self.pieces.push_back(Piece { bytes: self.buffer.split().freeze(), continues: false });
        self.pieces.extend(slices.into_iter().map(|bytes| Piece { bytes, continues: true }));
        self.bytes += PREFIX_BYTES + length;
        Ok(length)
    }

    pub(super) fn take(&mut self) -> Option<Bytes> {
        let mut piece = self.pieces.pop_front()?.bytes;
        let joins = |next: &&Piece| next.continues && next.bytes.len() < SHARED_BYTES;
        if piece.len() < SHARED_BYTES && self.pieces.front().filter(joins).is_some() {
            self.buffer.extend_from_slice(&piece);
            while let Some(next) = self.pieces.front().filter(joins)
                && self.buffer.len() + next.bytes.len() <= PAYLOAD_MAX
            {
                self.buffer.extend_from_slice(&next.bytes);
                self.pieces.pop_front();
            }
            piece = self.buffer.split().freeze();
        }
        self.bytes -= piece.len();
        Some(piece)
    }

    /// Frees the buffers while there is nothing to send.
    pub(super) fn release_buffers(&mut self) {
        if self.bytes == 0 {
            *self = Outgoing::default();
        }
    }
}
