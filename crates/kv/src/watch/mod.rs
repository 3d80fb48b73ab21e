//! Watches: all changes in their order, from any revision that is not compacted. Timers,
//! permissions and the headers of responses are left to the caller.
//!
//! ```text
//!  store: put, delete ─ effects.rs: batch ─ close ───┬─ engine
//!                                                    └─ wake its watchers (registry.rs, wakeup.rs)
//!  stream.rs: cursors ─ read ─► event_log.rs: recent events, in memory ─ older: batches, engine
//!       │
//!       └─► group.rs: which watcher wants which event ─► responses.rs: bytes, shared by all
//! ```
//!
//! Applying a command only wakes watchers. Each reads a shared history, so a stalled watcher costs
//! only its cursor.

mod encoded_events;
mod event_log;
mod group;
mod interval_tree;
mod range_watch;
mod registry;
mod responses;
mod stream;
mod wakeup;
mod watchable;

pub use encoded_events::{EventKind, Events};
pub use event_log::{EVENT_LOG_BYTES_MAX, HistoryPart, HistoryRead, WatchError};
pub use range_watch::RangeWatch;
pub(crate) use registry::StreamRegistry;
pub use registry::WatchMetrics;
pub use responses::{WatchResponse, WatchResponses};
pub use stream::{WATCHERS_MAX, WatchOutput, WatchRefusal, WatchRequest, WatchStep, WatchStream};
pub(crate) use watchable::WatchableStore;
