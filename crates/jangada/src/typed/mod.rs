//! The typed layer, which the crate's root exports: an application's own commands, replies and
//! state, on top of the bytes and batches of [`raw`](crate::raw).
//!
//! The typed layer adds encoding, digests and sessions, and knows nothing of consensus. The layers
//! below never import this module (`docs/adr/026-typed-api.md`).

pub(crate) mod config;
pub(crate) mod digest;
pub(crate) mod durable;
pub(crate) mod encoding;
pub(crate) mod groups;
pub(crate) mod handle;
pub(crate) mod local;
pub(crate) mod machine;
mod memory;
pub(crate) mod node;
pub(crate) mod reads;
pub(crate) mod replica;
pub(crate) mod sessions;
pub(crate) mod status;
mod timeouts;
#[cfg(feature = "tls")]
pub(crate) mod tls;
pub(crate) mod waiters;
