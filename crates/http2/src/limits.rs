//! Limits for clients.

use std::time::Duration;

/// The limits of one connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The most concurrent streams.
    pub streams_max: u32,
    /// A stream's window, clamped to 1..2^31.
    pub stream_window_bytes: u32,
    /// The connection's window, clamped to 65,535..2^31.
    pub connection_window_bytes: u32,
    /// The largest header list (RFC 9113, section 6.5.2).
    pub head_bytes_max: u32,
    /// Calls pause when this much output is unread.
    pub unsent_bytes_max: usize,
    /// The silence before the server pings a client.
    pub ping_interval: Duration,
    /// How long a client may take to answer.
    pub ping_timeout: Duration,
    /// An idle client that pings more often is closed with `too_many_pings`.
    pub client_ping_interval_min: Duration,
}
