//! Accepts a server's clients and limits what they may use, for any protocol.
//!
//! Every protocol needs the same defences against floods of connections, stalled handshakes and
//! greedy clients. This crate has them once. A protocol implements [`Front`], and a [`Server`]
//! hands it each connection that has a slot and has finished TLS. The front then charges its
//! client's requests to the limits in [`admission`] and [`backlog`].

mod accept;
pub mod admission;
pub mod backlog;
mod connection_slots;
mod front;
mod limits;
mod memory;
pub mod metered;
mod rlimit;
mod server;
mod shutdown;

pub use accept::{ClientListener, Security, serve_secured, tune_socket};
pub use connection_slots::{ConnectionSlot, ConnectionSlots};
pub use front::{Client, Connection, Front, Stopping, Transport};
pub use limits::{Limits, connections_max};
pub use memory::memory_limit;
pub use rlimit::{open_files_limit, raise_open_files_limit};
pub use server::Server;
pub use shutdown::{Ended, NotServing, ShutdownSignal};

/// A future that resolves after some time, by a clock that may be that of a simulation.
pub type Pause = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;
