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

use std::io;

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
    pub fn wait_for(share: &Share, bytes: usize) -> impl Future<Output = Self> + Send + use<> {
        let mut memory = ResponseMemory::new(share);
        async move {
            if !memory.is_small(bytes) {
                memory.grant = memory.grant.share().reserve(Resource::Responses, bytes).await;
            }
            memory
        }
    }

    /// As [`Self::wait_for`], without waiting.
    ///
    /// # Errors
    /// Other responses have used up the total.
    pub fn try_for(share: &Share, bytes: usize) -> Result<ResponseMemory, NoRoom> {
        let mut memory = ResponseMemory::new(share);
        memory.grow_to(bytes).map(|()| memory)
    }

    /// Runs `read`, and returns its result with the memory for it, which `bytes_of` tells. If there
    /// is no room, the result is dropped, and read again after the wait.
    ///
    /// # Errors
    /// Those of `read`.
    pub async fn for_result<T, E, F: Future<Output = Result<T, E>>>(
        share: &Share,
        read: impl Fn() -> F,
        bytes_of: impl Fn(&T) -> usize,
    ) -> Result<(T, ResponseMemory), E> {
        let mut memory = ResponseMemory::new(share);
        loop {
            {
                let result = read().await?;
                if memory.grow_to(bytes_of(&result)).is_ok() {
                    return Ok((result, memory));
                }
            }
            memory.wait().await;
        }
    }

    /// Returns the bytes that `write` writes, which count until they are dropped. If they are not
    /// small, the first call only measures them, and `write` is called again with their memory.
    ///
    /// # Errors
    /// Those of `write`, and `OutOfMemory` if the bytes exceed [`Self::bytes_max`].
    pub async fn build(
        share: &Share,
        mut write: impl FnMut(&mut dyn io::Write) -> io::Result<()>,
    ) -> io::Result<Bytes> {
        let mut memory = ResponseMemory::new(share);
        let mut writer = Writer { body: Vec::new(), bytes: 0, bytes_max: share.small_bytes() };
        loop {
            write(&mut writer)?;
            if writer.bytes <= writer.bytes_max {
                return Ok(memory.finish(writer.body.into()));
            }
            if writer.bytes > memory.bytes_max() {
                let problem = "the answer would take more than all the memory for clients";
                return Err(io::Error::new(io::ErrorKind::OutOfMemory, problem));
            }
            // What the response shows may grow during the wait.
            let bytes_max = writer.bytes + writer.bytes / 16;
            writer.body = Vec::new();
            memory.settle(0);
            memory = ResponseMemory::wait_for(share, bytes_max).await;
            writer = Writer { body: Vec::with_capacity(bytes_max), bytes: 0, bytes_max };
        }
    }

    /// Counts a finished `response` until it is dropped. This is for one that takes the place of
    /// something counted, such as the compressed form of a message.
    #[must_use]
    pub fn count(share: &Share, response: Bytes) -> Bytes {
        match response.len() < share.small_bytes() {
            true => response,
            false => ResponseMemory::new(share).finish(response),
        }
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
    /// No connection holds unfairly much, or this one did. The caller must close its own.
    pub fn grow_urgently_to(&mut self, bytes: usize) -> Result<(), NoRoom> {
        // What a connection had was written off when it was closed, so it must not begin anew.
        if self.grant.share().is_closing() {
            return Err(NoRoom);
        }
        let overdraft = self.total_bytes();
        let is_granted = self.is_small(bytes)
            || self.grant.try_overdraw(bytes, overdraft)
            || self.grant.claim(bytes);
        is_granted.then_some(()).ok_or(NoRoom)
    }

    /// After [`NoRoom`]: gives all memory back, and waits until there is enough to get further.
    pub async fn wait(&mut self) {
        self.grant.resize(0);
        // With twice as much, a response that goes on growing starts again only a few times.
        let bytes = self.refused_bytes.saturating_mul(2);
        *self = ResponseMemory::wait_for(self.grant.share(), bytes).await;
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
        self.grant.share().limiter().0.response_bytes
    }

    /// The most that the member can pay for one response, in bytes: all of the clients' memory.
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        self.grant.share().limiter().0.memory_bytes
    }

    fn is_small(&self, bytes: usize) -> bool {
        bytes < self.grant.share().small_bytes()
    }
}

/// Counts the bytes of [`ResponseMemory::build`], and keeps them as long as they fit.
struct Writer {
    body: Vec<u8>,
    bytes: usize,
    bytes_max: usize,
}

impl io::Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes += bytes.len();
        if self.bytes <= self.bytes_max {
            self.body.extend_from_slice(bytes);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
