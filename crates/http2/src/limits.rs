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
    /// How long a client may be silent before the server pings it.
    pub ping_interval: Duration,
    /// How long a client may take to answer a ping.
    pub ping_timeout: Duration,
    /// The shortest interval between pings of an otherwise idle client. More frequent pings close
    /// the connection with `too_many_pings`, upon which gRPC clients increase their interval.
    pub client_ping_interval_min: Duration,
}
