//! The memory for building a response, which every front takes in the same way.
//!
//! A small request can have a large answer. If a front built the answer first and counted it
//! afterwards, any number of answers could exist uncounted. So a front asks for the memory before
//! it uses it, and asks again as the response grows. Asking never waits, so it may happen under a
//! lock. If the answer is [`NoRoom`], the front drops what it has built and releases its locks. It
//! then waits, and starts again. For example, with a total of 16 MiB:
//!
//! ```text
//! A grows to 20 MiB     granted: a response may overdraw what the others have left
//! B grows to 1 MiB      NoRoom; B drops its part, and waits for 2 MiB
//! A is sent             B gets its 2 MiB, and builds its response from the start
//! ```
//!
//! Waiting with a part of the memory could deadlock, because two responses could each wait for the
//! other's part (limiter invariant 3).

use bytes::Bytes;

use super::{Grant, Resource, Share};

/// Other responses have used up the memory for responses.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("other responses have used up the memory")]
pub struct NoRoom;

/// The memory that a response may take while it is built. Dropping this gives the memory back.
#[derive(Debug)]
pub struct ResponseMemory {
    grant: Grant,
    /// The size that was last refused, in bytes.
    refused_bytes: usize,
}

impl ResponseMemory {
    /// The memory for a response to the connection of `share`. It has none yet.
    #[must_use]
    pub fn new(share: &Share) -> ResponseMemory {
        ResponseMemory { grant: share.nothing_of(Resource::Responses), refused_bytes: 0 }
    }

    /// Waits until a response of `bytes` bytes can be built. The caller must hold no lock, and no
    /// memory for responses that it would have to release itself.
    pub async fn wait_for(share: Share, bytes: usize) -> ResponseMemory {
        // With twice as much, a response that goes on growing starts again only a few times.
        let grant = share.reserve(Resource::Responses, bytes.saturating_mul(2)).await;
        ResponseMemory { grant, refused_bytes: 0 }
    }

    /// Makes sure that the response may take `bytes` bytes in all. A small one always may.
    ///
    /// # Errors
    /// Other responses have used up the total. Drop what was built, and [wait](Self::wait).
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), NoRoom> {
        if self.is_small(bytes) || self.grant.try_grow(bytes) {
            return Ok(());
        }
        self.refused_bytes = bytes;
        Err(NoRoom)
    }

    /// As [`Self::grow_to`], for output that cannot be built again later, such as the event of a
    /// change. Such output may overdraw the total by as much again. Beyond that, a connection that
    /// holds much more is closed to make room.
    ///
    /// # Errors
    /// No connection holds unfairly much. The caller must close its own.
    pub fn grow_urgently_to(&mut self, bytes: usize) -> Result<(), NoRoom> {
        let overdraft = self.total_bytes();
        let is_granted = self.is_small(bytes)
            || self.grant.try_overdraw(bytes, overdraft)
            || self.grant.claim(bytes);
        is_granted.then_some(()).ok_or(NoRoom)
    }

    /// After [`NoRoom`]: gives all memory back, and waits until there is enough to get further.
    pub async fn wait(&mut self) {
        self.grant.resize(0);
        *self = ResponseMemory::wait_for(self.grant.share().clone(), self.refused_bytes).await;
    }

    /// Counts exactly `bytes` bytes, whether or not there is room. This gives back what a finished
    /// response has not needed.
    pub fn settle(&mut self, bytes: usize) {
        self.grant.resize(if self.is_small(bytes) { 0 } else { bytes });
    }

    /// Passes the memory on to the finished `response`, for which it counts until the last of its
    /// bytes is dropped. `self` is then ready for another response.
    #[must_use]
    pub fn finish(&mut self, response: Bytes) -> Bytes {
        self.settle(response.len());
        match self.grant.amount() {
            0 => response,
            bytes => self.grant.split_off(bytes).attach(response),
        }
    }

    /// The memory for the responses of all clients together, in bytes. One response may exceed it,
    /// so a front must itself refuse one that is out of proportion to the data that it shows.
    #[must_use]
    pub fn total_bytes(&self) -> usize {
        self.grant.share().limiter().map_or(usize::MAX, |limiter| limiter.0.response_bytes)
    }

    fn is_small(&self, bytes: usize) -> bool {
        bytes < self.grant.share().small_bytes()
    }
}
