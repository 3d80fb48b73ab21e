//! The send queue of one connection, for vectored writes. Small payloads are copied, and large ones
//! kept by reference.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

use super::PushError;
use crate::{PeerMessage, Route, wire};

/// Up to this size, a copy is cheaper than a reference count and another slice for the kernel.
const COPY_BYTES_MAX: usize = 1 << 10;

/// The minimum memory allocated for headers at a time: enough for about fifty.
const TAIL_BYTES_MIN: usize = 4 << 10;

/// The size at which copied bytes become a slice of their own, so that a long queue is not a single
/// buffer that grows and moves.
const TAIL_BYTES_MAX: usize = 64 << 10;

/// Bytes that wait to be sent, in order.
#[derive(Debug)]
pub struct SendQueue {
    /// The slices before `tail`, none of them empty.
    slices: VecDeque<Bytes>,
    /// Copied bytes. Those before `tail_start` were sent.
    tail: BytesMut,
    tail_start: usize,
    bytes: usize,
    bytes_max: usize,
}

impl SendQueue {
    /// An empty queue for at most `bytes_max` bytes of messages. An empty queue accepts a message
    /// of any size, so that every message can be sent.
    #[must_use]
    pub fn new(bytes_max: usize) -> SendQueue {
        let tail = BytesMut::with_capacity(TAIL_BYTES_MIN);
        SendQueue { slices: VecDeque::new(), tail, tail_start: 0, bytes: 0, bytes_max }
    }

    /// The number of queued bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes
    }

    /// Whether the queue is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Appends a message with its route, encoded in the negotiated version. A message that this
    /// version lacks is left out.
    ///
    /// # Errors
    /// The message was not queued.
    pub fn push(
        &mut self,
        version: u16,
        route: Route,
        message: &PeerMessage,
    ) -> Result<(), PushError> {
        if !wire::has_message(version, message) {
            return Ok(());
        }
        let size = wire::measure(message).map_err(PushError::Message)?;
        if self.bytes > 0 && self.bytes + size.total() > self.bytes_max {
            return Err(PushError::Full);
        }
        if self.tail.len() >= TAIL_BYTES_MAX {
            self.close_tail();
        }
        let start = self.tail.len();
        wire::encode_head(route, message, size, &mut self.tail);
        wire::put_in_version(version, &mut self.tail[start..]);
        for payload in wire::payloads(message) {
            self.push_payload(payload);
        }
        self.bytes += size.total();
        Ok(())
    }

    /// Appends a copy of bytes that are not a message.
    pub fn push_bytes(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        self.bytes += bytes.len();
    }

    /// Fills `slices` from the front of the queue. Returns how many were filled.
    pub fn fill<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let tail = &self.tail[self.tail_start..];
        let waiting = self.slices.iter().map(|slice| &slice[..]);
        let waiting = waiting.chain((!tail.is_empty()).then_some(tail));
        let mut filled = 0;
        for (place, bytes) in slices.iter_mut().zip(waiting) {
            *place = IoSlice::new(bytes);
            filled += 1;
        }
        filled
    }

    /// Removes the first `count` bytes, which were sent.
    ///
    /// # Panics
    /// If the queue has fewer bytes.
    pub fn advance(&mut self, count: usize) {
        assert!(count <= self.bytes, "no more is sent than waits");
        self.bytes -= count;
        let mut left = count;
        while left > 0 {
            let Some(first) = self.slices.front_mut() else {
                break;
            };
            let taken = left.min(first.len());
            first.advance(taken);
            left -= taken;
            if first.is_empty() {
                self.slices.pop_front();
            }
        }
        self.tail_start += left;
        if self.tail_start == self.tail.len() {
            // Everything was sent, so the memory can be reused.
            self.tail.clear();
            self.tail_start = 0;
        }
    }

    fn push_payload(&mut self, payload: &Bytes) {
        if payload.len() <= COPY_BYTES_MAX {
            self.tail.extend_from_slice(payload);
            if self.tail.len() - self.tail_start >= TAIL_BYTES_MAX {
                self.close_tail();
            }
            return;
        }
        self.close_tail();
        self.slices.push_back(payload.clone());
    }

    /// Turns the copied bytes into a slice, so that other slices can follow.
    fn close_tail(&mut self) {
        let mut slice = self.tail.split().freeze();
        slice.advance(self.tail_start);
        self.tail_start = 0;
        if !slice.is_empty() {
            self.slices.push_back(slice);
        }
    }
}
