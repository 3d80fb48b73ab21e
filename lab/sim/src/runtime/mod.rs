//! **Unstable.** The simulated runtime: what every world does in place of a server's threads, tokio
//! and TCP.
//!
//! A process recovers its log, and then runs the shipped [`Host`](jangada::host::Host),
//! [`SharedLog`](jangada::driver::SharedLog) and [`PeerTable`](jangada_net::PeerTable). Its
//! messages pass through the shipped sessions, with their handshakes and proofs of keys. Each world
//! decides when a piece of work is done, which fault strikes it, and what is checked.
//!
//! | part | stands for |
//! |---|---|
//! | [`recover`] | the start of a process, up to its first step |
//! | [`LogThread`] | the thread of the log, and the one that preallocates segments |
//! | `process` | the other threads of a process that has only the root group |
//! | [`executor`] | tokio |
//! | `SimClock`, with the feature `ops` | the clock, threads and randomness of `jangada-ops` |
//! | [`network`] | TCP |
//! | [`Endpoint`], `transport` | the tasks that dial, accept and probe |
//! | [`Transports`] | all endpoints, in a world that has a queue of events |

pub mod executor;
pub mod network;

#[cfg(feature = "ops")]
mod clock;
mod endpoint;
mod log_thread;
pub(crate) mod process;
mod start;
mod transport;
mod transports;

pub use crate::exit_reason::ExitReason;
#[cfg(feature = "ops")]
pub use clock::SimClock;
pub use endpoint::{Endpoint, EndpointStart, PeerSettings};
pub use log_thread::{LogThread, Turn};
pub use start::{Found, INITIAL_MEMBERS, Recovery, Settings, recover};
pub(crate) use start::{open_log, open_record};
pub use transport::Notice;
pub use transports::{Arrival, Dismissal, News, Transports};
