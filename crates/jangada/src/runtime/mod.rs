//! The runtimes, which give members their threads, sockets, files and time. The in-process runtime
//! is in `local`. All other modules make up the networked one: a host on a real disk and network.
//!
//! [`open()`] prepares a member, and [`Opened::run`] runs it on the caller's event loop. [`Node`]
//! does both on its own thread. Either way the loop steps a [`Host`](crate::host::Host), which
//! may have only the root group.
//!
//! | thread | does | module |
//! |---|---|---|
//! | the caller's, or `jangada-node` | the event loop, connections and clients | `event_loop` |
//! | `jangada-events` | some groups, if there are several event threads | `event_threads` |
//! | `jangada-worker` | state machines unless they run inline, and the groups' files | `pool` |
//! | `jangada-log` | writes, syncs and reads the log | `log_thread` |
//! | `jangada-prepare` | preallocates segments of the log | `log_thread` |
//! | `jangada-snapshot` | the root group's snapshots, and the record | `snapshot_thread` |
//!
//! A failed write or sync stops the process, since the file's state is then unknown (Rebello et
//! al., ATC '20).

mod abort;
mod clock;
mod error;
mod event_loop;
mod event_threads;
mod groups;
mod join;
pub(crate) mod local;
mod log_thread;
mod metrics;
mod node;
mod open;
mod open_log;
mod peer_log;
mod pool;
mod restore;
mod snapshot_thread;
pub(crate) mod stable_error;
mod transport;

pub use error::NodeError;
pub use metrics::{LogWriteMetrics, Metrics, NodeMetrics, PeerMetrics, RaftRole};
pub use node::{Node, NodeExit};
pub use open::{Opened, open};
pub use restore::{RestoreError, restore};

pub(crate) use groups::GroupMachines;
pub(crate) use join::join;
pub(crate) use node::open_restored;
pub(crate) use open::{lock_directory, open_with_groups};
