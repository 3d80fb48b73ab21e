//! Counts the events that a watch stream has not sent yet towards the memory for responses.
//!
//! A stream waits for that memory, so what it keeps meanwhile must count elsewhere, or streams
//! could wait for each other. Its lists of changed keys count towards the memory for streams.

use std::any::Any;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use jangada_kv::EventMemory;
use jangada_listen::{Grant, Resource, SMALL_BYTES, Share};

/// Whether a stream's events reach the connection as they are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EventBuffers {
    /// They do, so a buffer counts once for all streams.
    Shared,
    /// They are compressed or converted to JSON first. A buffer then counts for each stream, in
    /// place of its copy, because a stream that holds events must not wait for more memory.
    Copied,
}

/// One stream's access to the memory for responses.
pub(super) struct StreamMemory {
    share: Share,
    buffers: EventBuffers,
    /// What the stream has waited for. The next response may take as much in any case.
    reserved: Mutex<Option<Grant>>,
}

impl StreamMemory {
    pub(super) fn new(share: Share, buffers: EventBuffers) -> StreamMemory {
        StreamMemory { share, buffers, reserved: Mutex::default() }
    }

    /// Waits in the limiter's queue until the next response may take `bytes`.
    pub(super) async fn reserve(self: Arc<Self>, bytes: usize) {
        self.release();
        let grant = self.share.reserve(Resource::Responses, bytes).await;
        *self.reserved() = Some(grant);
    }

    /// Gives back what was reserved. The buffers that the stream holds go on counting.
    pub(super) fn release(&self) {
        *self.reserved() = None;
    }

    fn reserved(&self) -> MutexGuard<'_, Option<Grant>> {
        self.reserved.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EventMemory for StreamMemory {
    fn claim(
        &self,
        list: Arc<dyn Any + Send + Sync>,
        bytes: usize,
    ) -> Option<Box<dyn Any + Send + Sync>> {
        self.share.claim_shared(list, bytes)
    }

    fn hold(&self, buffer: &Bytes, held_bytes: usize) -> Option<Bytes> {
        let bytes = held_bytes + buffer.len();
        if bytes < SMALL_BYTES {
            return Some(buffer.clone());
        }
        let reserved = self.reserved().as_ref().map_or(0, Grant::amount);
        // Within the reservation, it does not matter what others use.
        let own = if bytes <= reserved { usize::MAX } else { held_bytes + reserved };
        match self.buffers {
            EventBuffers::Shared => self.share.try_hold(buffer, own),
            EventBuffers::Copied => {
                let grant = self.share.try_reserve_beside(Resource::Responses, own, buffer.len());
                grant.map(|grant| grant.attach(buffer.clone()))
            }
        }
    }
}
