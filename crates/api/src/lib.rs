//! The etcd v3 API over a replicated key-value store.
//!
//! This crate turns gRPC and HTTP requests into commands and reads. The node replicates the
//! commands, and `jangada_kv` applies them.
//!
//! A request passes through `connection.rs`, [`ApiService`] and `grpc/mod.rs` to its handler, which
//! calls the member through [`MemberApi`].

mod api_service;
mod auth;
mod connection;
mod context;
mod convert;
mod duration;
pub mod errors;
pub mod etcd_file;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod gateway;
mod grpc;
mod http_api;
mod http_common;
mod ids;
mod jwt;
mod lease;
pub mod machine;
mod member;
mod member_api;
mod membership;
mod memory;
pub mod methods;
mod metrics;
pub mod names;
mod overview;
mod prometheus;
mod protocol;
mod request_text;
pub mod settings;
mod slow;
pub mod timestamp;
mod ui;
mod url;

#[cfg(test)]
mod api_tests;

pub use api_service::ApiService;
pub use connection::Opening;
pub use duration::parse_duration;
pub use grpc::cluster::CATCH_UP_METADATA;
pub use grpc::maintenance::VERSION_METADATA;
pub use http_common::StreamBody;
pub use ids::{ClusterId, MemberId};
pub use jangada_etcd_proto as proto;
pub use jwt::{Jwt, JwtError};
pub use lease::{Lessor, lease_ttl_min};
pub use member::{
    BackgroundTask, FATAL_TARGET, LessorDriver, LocalMember, LocalMemberOptions, Monitored, Space,
    SpaceObservation, Timer, TokioTimer, broken, spawn_monitors,
};
pub use member_api::{MemberApi, Startup};
pub use memory::default_memory_budget;
pub use metrics::Metrics;
pub use settings::{Settings, WatchResponseLimits};
pub use url::{Scheme, Url, UrlError};
