//! Watches: all changes in their order, from any revision that is not compacted. Timers,
//! permissions and the headers of responses are left to the caller.
//!
//! ```text
//!  store: a batch is closed ─► registry.rs, wakeup.rs: wake the streams that it concerns
//!
//!  of one stream                                shared by all streams (event_log.rs, cache.rs)
//!  stream.rs: which revision is next ─────────► part.rs: which keys changed
//!  group.rs, delivery.rs: who wants what ─────► run.rs: the wanted events, encoded
//!  responses.rs: slices of those bytes
//!  memory.rs: whether there is room to keep them
//! ```
//!
//! Applying a command only wakes streams. Each reads the shared history at its own position, so a
//! stalled watcher costs only that position, and the events that it has begun to send.
//!
//! Streams run on any threads, while commands are applied. Three rules keep that safe:
//!
//! 1. The locks are taken in this order: one that makes a read of the disk single, the store's, the
//!    registry's. No other lock is taken while that of the event log's caches is held.
//! 2. A stream only ever reads the store, for a bounded time, and never under two guards at once.
//!    The second guard would wait for a writer that waits for the first. So the caller of a stream
//!    must not hold a guard either.
//! 3. A stream never waits for another stream, only for a read that is already running, or for
//!    memory while it has gathered no events.

mod cache;
mod delivery;
mod event_log;
mod group;
mod interval_tree;
mod memory;
mod part;
mod range_watch;
mod registry;
mod responses;
mod run;
mod stream;
mod wakeup;
mod watchable;
mod watched;

pub use event_log::{EVENT_LOG_BYTES_MAX, HistoryPart, HistoryRead, WatchError};
pub use memory::EventMemory;
pub use range_watch::RangeWatch;
pub(crate) use registry::StreamRegistry;
pub use registry::WatchMetrics;
pub use responses::{WatchResponse, WatchResponses};
pub use stream::{WatchCreated, WatchOutput, WatchRefusal, WatchRequest, WatchStep, WatchStream};
pub(crate) use watchable::WatchableStore;
