//! etcd's v3 API, as a front of the replicated key-value store.
//!
//! This crate turns gRPC and HTTP requests into commands and reads, and the results into etcd's
//! responses and errors. It also has etcd's tokens and snapshot files, and the web UI, which is a
//! client of the JSON gateway. No crate below it knows the protocol.
//!
//! `jangada_listen` hands a connection to `connection.rs`. A request then passes through
//! [`ApiService`] and `grpc/mod.rs` to its handler, which calls the member through
//! [`MemberApi`](jangada_store::MemberApi).

mod api_service;
mod audit;
mod auth;
pub mod bolt;
mod connection;
mod context;
mod convert;
pub mod errors;
pub mod etcd_file;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod gateway;
mod grpc;
mod http_api;
mod http_common;
mod jwt;
pub mod kubernetes;
pub mod methods;
mod metrics;
mod protocol;
pub mod settings;
pub mod ui;

#[cfg(test)]
mod api_tests;

pub use api_service::ApiService;
pub use grpc::cluster::CATCH_UP_METADATA;
pub use grpc::maintenance::{HOLDS_VERSION_METADATA, VERSION_METADATA};
pub use http_common::StreamBody;
pub use jangada_etcd_proto as proto;
pub use jwt::{Jwt, JwtError};
pub use metrics::Metrics;
pub use settings::{Settings, WatchResponseLimits};
