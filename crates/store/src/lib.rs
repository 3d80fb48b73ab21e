//! The key-value store on a Raft group, for any client protocol.
//!
//! `jangada_kv` applies commands, and knows neither consensus nor clocks. This crate makes it a
//! member's state machine ([`KvMachine`]), and adds what needs a leader or a clock: the expiry of
//! leases ([`LessorDriver`]), the quota's alarm and the checks in the background
//! ([`spawn_monitors`]).
//!
//! A front turns its protocol's requests into commands and reads, and passes them to a
//! [`MemberApi`]. In a server that is a [`KvMember`].

mod lease;
mod lessor_driver;
mod local_store;
mod machine;
mod member_api;
mod memory;
mod metrics;
mod monitors;
pub mod quota;
pub mod request_text;
mod stored_tokens;

pub use lease::{LEASES_ASKED_MAX, Lessor, lease_ttl_min};
pub use lessor_driver::LessorDriver;
pub use local_store::{KvMember, LocalStore, LocalStoreOptions};
pub use machine::{BeforeChange, KvMachine, Reporting, STORE_FILE};
pub use member_api::{ExportError, Exported, MemberApi, Sizes, Store};
pub use memory::{IndexLimits, MEMORY_LIMIT_MIN, default_memory_budget};
pub use metrics::{LeaseMetrics, Metrics};
pub use monitors::{Space, SpaceObservation, spawn_monitors};
pub use stored_tokens::{STORED_TOKENS, token_deletions, user_of_token};
