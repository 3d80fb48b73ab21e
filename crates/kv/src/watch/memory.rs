//! Lets the caller limit the memory of events that are on their way to a client.
//!
//! A run stays in memory for as long as a stream holds any of its events, even after the cache has
//! evicted it. So streams that stall at different revisions could fill the memory. Each therefore
//! asks the caller's [`EventMemory`] before it keeps a run.
//!
//! The size of a response is not known in advance. If streams waited with a part of their events,
//! they could wait for each other for ever. So a stream that finds no room gives back what it has
//! gathered, waits for twice as much, and gathers it again.
//!
//! A stream also keeps the part that it is working through, even while it waits. So parts count
//! apart from runs, and nobody waits for their memory. A stream without room for its part ends.

use std::any::Any;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::event_log::WatchError;
use super::part::Part;
use super::run::Run;

/// Smaller parts do not count. Streams that keep up have such parts, and so take no lock for them.
const COUNTED_PART_BYTES: usize = 4 << 10;

/// Keeps something counted until it is dropped.
pub(super) type Claim = Box<dyn Any + Send + Sync>;

/// Counts the buffers of encoded events that one stream keeps in memory.
pub trait EventMemory: Send + Sync {
    /// Returns the same bytes as `buffer`, which count until they and all their slices are dropped,
    /// or `None` if there is no room. Other streams may hold the same buffer.
    ///
    /// `held_bytes` is the size of the buffers that the stream holds for the same response. They
    /// must not be the reason for a refusal, or a huge revision could never be sent.
    fn hold(&self, buffer: &Bytes, held_bytes: usize) -> Option<Bytes>;

    /// Counts a list of changed keys, of `bytes` bytes, until the result is dropped. Other streams
    /// may keep the same list. `None` ends the stream with [`WatchError::NoMemory`].
    fn claim(
        &self,
        list: Arc<dyn Any + Send + Sync>,
        bytes: usize,
    ) -> Option<Box<dyn Any + Send + Sync>>;
}

/// A stream's [`EventMemory`], if it has one.
#[derive(Clone, Default)]
pub(super) struct Memory(pub(super) Option<Arc<dyn EventMemory>>);

impl Memory {
    /// As [`EventMemory::claim`].
    pub(super) fn claim(&self, part: &Arc<Part>) -> Result<Claim, WatchError> {
        match &self.0 {
            Some(memory) if part.memory_bytes() >= COUNTED_PART_BYTES => memory
                .claim(Arc::<Part>::clone(part), part.memory_bytes())
                .ok_or(WatchError::NoMemory),
            _ => Ok(Box::new(())),
        }
    }

    /// As [`EventMemory::hold`].
    pub(super) fn hold(&self, run: &Arc<Run>, held_bytes: usize) -> Option<HeldRun> {
        let buffer = match &self.0 {
            Some(memory) => memory.hold(run.buffer(), held_bytes)?,
            None => run.buffer().clone(),
        };
        Some(HeldRun { run: Arc::clone(run), buffer })
    }
}

/// A run that counts for a stream.
#[derive(Clone, Debug)]
pub(super) struct HeldRun {
    run: Arc<Run>,
    buffer: Bytes,
}

impl HeldRun {
    /// Some of the encoded events. The whole run counts until they are dropped.
    pub(super) fn bytes(&self, events: Range<usize>) -> Bytes {
        self.buffer.slice(self.run.byte_range(events))
    }
}

impl std::ops::Deref for HeldRun {
    type Target = Run;

    fn deref(&self) -> &Run {
        &self.run
    }
}
