//! A load generator for any etcd v3 server, and baselines for comparison.
//!
//! It shares the host with the servers, so it uses a single-threaded runtime and bare HTTP/2
//! connections.

pub mod baseline;
pub mod baseline_put;
mod connection;
pub mod connections;
mod error;
pub mod failover;
pub mod hostile;
mod http2;
mod kubernetes;
mod latency;
pub mod leases;
pub mod load;
mod open_loop;
mod operation;
pub mod process;
mod renewal;
mod runtime;
pub mod status;
pub mod watch;
mod writers;

pub use connection::Access;
pub use error::BenchError;
pub use latency::{Latency, Recorder};
