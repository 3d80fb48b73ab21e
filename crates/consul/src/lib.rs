//! Serves Consul's HTTP and DNS API from the key-value store: a catalog of services with health
//! checks, keys with sessions and locks, and blocking queries.
//!
//! The front's state is ordinary keys of the store, which lie below `/consul/`. So backups,
//! the web UI and etcd's clients see it like any other. `docs/internals/consul.md` explains the
//! design. The modules are layers, the highest first:
//!
//! | module | what it holds |
//! |---|---|
//! | [`agent`] | the process on each host, which keeps its services and runs their checks |
//! | `http`, `dns` | the two protocols: parse requests, and build responses |
//! | `leader` | the leader's background work: probes of services, and the expiry of TTLs |
//! | `checks` | runs probes, and gives them their turns |
//! | `member` | runs queries and changes on a member: read barriers, retries, shared answers |
//! | `queries`, `filter` | compute the answer to each read |
//! | `state` | the records, and how each write changes them |
//! | `storage` | a transaction over the store, which remembers what it has read |
//!
//! The three lowest layers neither wait nor read a clock.

pub mod agent;
mod checks;
#[cfg(test)]
mod costs;
mod dns;
mod error;
mod filter;
mod http;
mod leader;
mod member;
mod metrics;
mod queries;
mod service;
mod settings;
mod state;
mod storage;
pub mod summaries;

pub use checks::{NetworkProber, Outcome, Prober};
pub use leader::{CallLeader, REPEATED_PROBES_TAG};
pub use metrics::Metrics;
pub use service::{Consul, Resources};
pub use settings::Settings;
pub use state::records::{Probe, Status};
pub use storage::is_in_use;
#[cfg(feature = "fuzz")]
pub use {agent::fuzz_agent, dns::fuzz_dns, http::fuzz_http};
