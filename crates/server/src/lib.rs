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
pub mod api_service;
pub mod auth;
mod backlog;
pub mod body;
pub mod config;
pub mod connection;
mod connection_slots;
mod convert;
pub mod discovery;
pub mod errors;
pub mod etcd_file;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod gateway;
pub mod grpc;
mod http_api;
pub mod lease;
pub mod machine;
mod member;
pub mod member_api;
pub mod membership;
mod metered;
pub mod metrics;
mod names;
mod protocol;
mod request_text;
pub mod settings;
pub mod shutdown;
pub mod slow;

pub use api_service::ApiService;
pub use connection::tune_socket;
pub use jangada_proto as proto;
pub use member::{
    BackgroundTask, LessorDriver, LocalMember, LocalMemberOptions, RunError, Space,
    SpaceObservation, Timer, TokioTimer, has_log, raise_open_files_limit, run,
};
pub use member_api::MemberApi;
pub use metrics::Metrics;
pub use settings::{Settings, WatchResponseLimits};
