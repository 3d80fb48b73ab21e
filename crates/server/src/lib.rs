//! The etcd v3 API over a replicated key-value store.
//!
//! A server starts in [`run`]. A request passes through `connection.rs`, [`ApiService`] and
//! `grpc/mod.rs` to its handler, which calls the member through [`MemberApi`].

mod admission;
mod api_service;
mod auth;
mod backlog;
pub mod config;
mod connection;
mod connection_slots;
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
mod jwt;
mod lease;
pub mod machine;
mod member;
mod member_api;
mod membership;
mod memory;
mod metered;
pub mod methods;
mod metrics;
mod names;
mod overview;
mod prometheus;
mod protocol;
mod request_text;
mod rlimit;
pub mod settings;
mod shutdown;
mod slow;
mod ui;

#[cfg(test)]
mod api_tests;

pub use api_service::ApiService;
pub use connection::tune_socket;
pub use connection_slots::{ConnectionSlot, ConnectionSlots};
pub use grpc::body::StreamBody;
pub use grpc::cluster::CATCH_UP_METADATA;
pub use jangada_proto as proto;
pub use lease::Lessor;
pub use member::{
    BackgroundTask, LessorDriver, LocalMember, LocalMemberOptions, Restoration, Restored, RunError,
    Space, SpaceObservation, Timer, TokioTimer, has_data, restore, run,
};
pub use member_api::{MemberApi, Startup};
pub use metrics::Metrics;
pub use rlimit::raise_open_files_limit;
pub use settings::{Settings, WatchResponseLimits};
