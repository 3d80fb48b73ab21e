//! The etcd v3 API over a replicated key-value store.
//!
//! Responsible for the wire protocol: accepting connections, dispatching gRPC and HTTP requests,
//! validating them, turning them into commands and reads, and responding as etcd does. **Not**
//! responsible for replication (the node) or for the effect of a command (`jangada_kv`).
//!
//! A server starts in [`run`]. Its [`config::Config`] comes from flags, environment variables and
//! files ([`config::Invocation`]). `run` opens the log, the store and the transport, in the order
//! that `member/mod.rs` explains. Then `member/serve.rs` accepts clients and runs the member's
//! event loop.
//!
//! A request takes this path: `connection.rs` reads it, [`ApiService`] dispatches it to gRPC or
//! HTTP, and `grpc/mod.rs` finds the method's handler. The handler calls the member through the
//! trait [`MemberApi`].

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
mod metered;
pub mod methods;
mod metrics;
mod names;
pub mod prometheus;
mod protocol;
mod request_text;
mod rlimit;
pub mod settings;
pub mod shutdown;
mod slow;

pub use api_service::ApiService;
pub use connection::tune_socket;
pub use grpc::body::StreamBody;
pub use jangada_proto as proto;
pub use member::{
    BackgroundTask, LessorDriver, LocalMember, LocalMemberOptions, Restoration, Restored, RunError,
    Space, SpaceObservation, Timer, TokioTimer, has_log, restore, run,
};
pub use member_api::MemberApi;
pub use metrics::Metrics;
pub use rlimit::raise_open_files_limit;
pub use settings::{Settings, WatchResponseLimits};
