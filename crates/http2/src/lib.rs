//! HTTP/2 (RFC 9113, RFC 7541) for a server with many small calls.
//!
//! The caller accepts connections and handles TLS. See `docs/adr/004-http2.md`.

mod budget;
mod connection;
pub mod frames;
mod headers;
pub mod hpack;
mod huffman;
mod incoming;
mod limits;
mod pace;
mod ready_queue;
mod server;
mod wake_filter;

pub use budget::{Budget, Taken};
pub use incoming::{Incoming, RequestAborted};
pub use limits::Limits;
pub use pace::take_turns;
pub use server::{ServerResponse, serve};
pub use wake_filter::WakeFilter;
