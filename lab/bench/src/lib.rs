//! Jangada's benchmarks: a load generator for any etcd v3 server, the commands of `jangada bench`,
//! and the statistics that they share with the benchmarks of single parts.
//!
//! - [`load`], [`watch`], [`failover`], [`leases`], [`connections`] and [`hostile`] each put one
//!   kind of load on running servers, and return a report. They print nothing.
//! - [`Bench`] has the commands, which start temporary clusters, run those loads and print tables.
//!   The program `jangada` mounts it as `jangada bench`.
//! - [`measure`] runs several subjects in turn and compares them. The commands use it, and so do
//!   the programs in the directories `benches` and `library`.
//!
//! The generator shares the host with the servers that it measures, so it takes few resources: one
//! current-thread runtime, requests directly on HTTP/2 connections, no timer per request.

#[macro_use]
mod output;
pub mod baseline;
mod channel;
mod child;
mod cluster;
mod commands;
mod compaction;
mod connection;
pub mod connections;
mod delay;
mod disk;
mod error;
pub mod failover;
mod frames;
mod groups;
pub mod hostile;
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
mod width;
mod writers;
mod zookeeper;

pub use commands::{Bench, CommandLine, Target};
pub use connection::Access;
pub use error::BenchError;
pub use latency::{Latency, Recorder};
