//! The state machine through its public interface.

#[path = "../harness/mod.rs"]
#[allow(dead_code, reason = "each test binary uses a part of it")]
mod harness;

mod against_model;
mod auth;
mod auth_checks;
mod command;
mod deferred;
mod leases;
mod quotas;
mod rules;
mod slices;
mod standby;
mod validate;

mod checkpoint;
mod defragment;
mod engine;
mod hashes;
mod import;
mod index_memory;
mod inline_reads;
mod snapshot;
mod value_cache;
mod value_log;

mod model;

mod scrub;

mod watch;
mod watch_history;
mod watch_threads;
