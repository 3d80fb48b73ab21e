//! Buffers a watch stream's responses.
//!
//! Some clients take each DATA frame for one message. So no piece holds two messages, and a message
//! that fits into a frame is one piece.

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
    /// Finished pieces, oldest first.
    whole: VecDeque<Bytes>,
    /// The piece that is being written.
    tail: BytesMut,
    /// The length of all pieces.
    bytes: usize,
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
        slices: Vec<Bytes>,
        slices_bytes: usize,
    ) -> Result<usize, Status> {
        let length = head.encoded_len() + slices_bytes;
        let prefix = framing::prefix(length)?;
        let fits_frame = PREFIX_BYTES + length <= PAYLOAD_MAX;
        self.tail.reserve(PREFIX_BYTES + if fits_frame { length } else { SHARED_BYTES });
        self.tail.put_slice(&prefix);
        head.encode(&mut self.tail).expect("a buffer grows");
        for slice in slices {
            if fits_frame || slice.len() < SHARED_BYTES {
                self.tail.extend_from_slice(&slice);
            } else {
                self.end_tail();
                self.whole.push_back(slice);
            }
        }
        self.end_tail();
        self.bytes += PREFIX_BYTES + length;
        Ok(length)
    }

    pub(super) fn take(&mut self) -> Option<Bytes> {
        let piece = self.whole.pop_front()?;
        self.bytes -= piece.len();
        Some(piece)
    }

    /// Frees the buffers while there is nothing to send.
    pub(super) fn release_buffers(&mut self) {
        if self.bytes == 0 {
            *self = Outgoing::default();
        }
    }

    fn end_tail(&mut self) {
        if !self.tail.is_empty() {
            self.whole.push_back(self.tail.split().freeze());
        }
    }
}
