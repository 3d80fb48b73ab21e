//! A load generator for any etcd v3 server, and baselines for comparison. Starting servers and
//! printing results is up to the caller.
//!
//! The generator shares the host with the servers that it measures, so it takes few resources: one
//! current-thread runtime, requests directly on HTTP/2 connections, no timer per request.

pub mod baseline;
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
pub mod measure;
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
