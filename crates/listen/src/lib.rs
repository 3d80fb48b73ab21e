//! Accepts a server's clients, gives them threads, and shares the member's resources between them.
//!
//! Every protocol needs the same defences against floods of connections, stalled handshakes and
//! greedy clients. This crate has them once. A protocol implements [`Front`], and a [`Server`]
//! hands it each connection that has a slot and has finished TLS. The front then takes what its
//! requests need from the connection's [`Share`] of the [`Limiter`], and builds its responses
//! within a [`ResponseMemory`]. A front on HTTP/2 serves the connection with `http2::serve`, and
//! every front on HTTP first shows each request to a [`BrowserGuard`].
//!
//! TLS and HTTP/2 need the features `tls` and `http2`.

mod accept;
mod browsers;
mod front;
#[cfg(feature = "http2")]
pub mod http2;
mod limiter;
mod memory;
pub mod metered;
mod rlimit;
#[cfg_attr(not(feature = "tls"), path = "without_tls.rs")]
mod security;
mod server;
mod shutdown;
mod upstreams;

pub use accept::{ClientListener, serve_secured, tune_socket};
pub use browsers::{BadBrowserSetting, BrowserGuard, BrowserRefusal};
pub use front::{Client, Connection, Front, Route, Stopping, Transport};
pub use limiter::{
    Action, ClientUsage, ConnectionSlot, Grant, Incident, Limiter, Limits, NoRoom, Resource,
    ResponseMemory, SMALL_BYTES, Share, Usage,
};
pub use memory::memory_limit;
pub use rlimit::{open_files, open_files_limit, raise_open_files_limit};
pub use security::Security;
pub use server::{Server, client_runtime};
pub use shutdown::{Ended, NotServing, ShutdownSignal};
pub use upstreams::{Health, Upstreams};

/// A future that resolves after some time, by a clock that may be that of a simulation.
pub type Pause = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

/// How long a message may take from its first byte to its last, so that a stalled upload frees its
/// memory. It is enough for the largest message at half a megabit per second.
pub const MESSAGE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

/// Locks a mutex whose holders never panic.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().expect("nothing panics under the lock")
}
