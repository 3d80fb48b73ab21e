//! Serves Consul's HTTP and DNS API from the key-value store: a catalog of services with health
//! checks, keys with sessions and locks, and blocking queries.
//!
//! The front adds no command to the store. Its state is ordinary keys below `/consul/`, so backups,
//! the web page and etcd's clients see it like any other. `docs/internals/consul.md` explains the
//! design. The folders are layers, the highest first:
//!
//! | folder | what it holds |
//! |---|---|
//! | `http`, `dns` | the two protocols: parse requests, and build responses |
//! | `leader` | the leader's background work: probes of services, and the expiry of TTLs |
//! | `member` | runs queries and changes on a member: read barriers, retries, shared answers |
//! | `queries` | computes the answer to each read |
//! | `state` | the records, and how each write changes them |
//! | `storage` | a transaction over the store, which remembers what it has read |
//!
//! The three lowest layers neither wait nor read a clock.

#[cfg(test)]
mod costs;
mod dns;
mod error;
mod http;
mod leader;
mod member;
mod metrics;
mod queries;
mod service;
mod settings;
mod state;
mod storage;

pub use dns::DnsFront;
pub use http::HttpFront;
pub use metrics::Metrics;
pub use service::{Consul, Resources};
pub use settings::Settings;
pub use storage::is_in_use;
#[cfg(feature = "fuzz")]
pub use {dns::fuzz_dns, http::fuzz_http};
