//! The etcd v3 API over a replicated key-value store.
//!
//! A server starts in [`run`]. A request passes through `connection.rs`, [`ApiService`] and
//! `grpc/mod.rs` to its handler, which calls the member through [`MemberApi`].

mod admission;
mod api_service;
mod auth;
mod backlog;
pub mod config;
pub mod connection;
mod connection_slots;
mod context;
mod convert;
mod duration;
pub mod errors;
pub mod etcd_file;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod gateway;
pub mod grpc;
mod http_api;
mod http_common;
pub mod jwt;
pub mod lease;
pub mod machine;
mod member;
pub mod member_api;
pub mod membership;
mod memory;
mod metered;
pub mod methods;
mod metrics;
mod names;
mod overview;
pub mod prometheus;
mod protocol;
mod request_text;
mod rlimit;
pub mod settings;
pub mod shutdown;
mod slow;
mod ui;

pub use api_service::ApiService;
pub use connection::tune_socket;
pub use connection_slots::{ConnectionSlot, ConnectionSlots};
pub use grpc::body::StreamBody;
pub use jangada_proto as proto;
pub use member::{
    BackgroundTask, LessorDriver, LocalMember, LocalMemberOptions, Restoration, Restored, RunError,
    Space, SpaceObservation, Timer, TokioTimer, has_data, restore, run,
};
pub use member_api::MemberApi;
pub use metrics::Metrics;
pub use rlimit::raise_open_files_limit;
pub use settings::{Settings, WatchResponseLimits};
