//! The transport's limits.

use std::ops::RangeInclusive;
use std::time::Duration;

/// A year can be doubled or added to the current time without overflow.
const INTERVALS: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(365 * 24 * 3600);

/// What Linux accepts for `TCP_KEEPIDLE`.
const KEEPALIVES: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(32_767);

/// The transport's limits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransportLimits {
    /// The most queued bytes per control connection.
    pub control_bytes_max: usize,
    /// The most queued bytes per entries connection.
    pub entries_bytes_max: usize,
    /// The most queued bytes per snapshots connection.
    pub snapshots_bytes_max: usize,
    /// The time for a handshake, including the dialer's connect.
    pub handshake_timeout: Duration,
    /// The most incoming connections without a handshake. A new one displaces another, preferably
    /// from an unknown address.
    pub handshakes_max: usize,
    /// How long a control connection may take to reopen before the peer counts as down.
    pub silence: Duration,
    /// The first pause between dials.
    pub backoff_min: Duration,
    /// The longest pause between dials.
    pub backoff_max: Duration,
    /// A connection that lasted this long resets the backoff.
    pub stable_after: Duration,
    /// The idle time before TCP keepalive probes, and how long sent bytes may stay unacknowledged.
    pub keepalive: Duration,
    /// How often the same rejection of the same peer is reported.
    pub refusal_interval: Duration,
}

impl Default for TransportLimits {
    fn default() -> TransportLimits {
        TransportLimits {
            control_bytes_max: 1 << 20,
            // Twice the window of entries in flight, so that forwarded proposals fit, too.
            entries_bytes_max: 16 << 20,
            // Twice the bytes that a transfer has in flight.
            snapshots_bytes_max: 2 << 20,
            handshake_timeout: Duration::from_secs(3),
            handshakes_max: 64,
            // Longer than a round trip within a region. If a distant peer is suspected wrongly, the
            // pre-vote fails.
            silence: Duration::from_millis(50),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_secs(1),
            stable_after: Duration::from_secs(1),
            // Heartbeats detect a silent peer sooner. This only frees its resources.
            keepalive: Duration::from_secs(5),
            refusal_interval: Duration::from_secs(60),
        }
    }
}

impl TransportLimits {
    /// Validates the limits.
    ///
    /// # Errors
    /// Names the wrong limit and its range.
    pub fn check(&self) -> Result<(), String> {
        let times = [
            ("handshake_timeout", self.handshake_timeout, INTERVALS),
            ("silence", self.silence, INTERVALS),
            ("backoff_min", self.backoff_min, INTERVALS),
            ("backoff_max", self.backoff_max, INTERVALS),
            ("stable_after", self.stable_after, INTERVALS),
            ("keepalive", self.keepalive, KEEPALIVES),
            ("refusal_interval", self.refusal_interval, INTERVALS),
        ];
        match times.iter().find(|(_, time, range)| !range.contains(time)) {
            Some((name, time, range)) => Err(format!(
                "the transport's {name} is {time:?}; choose a time from {:?} to {:?}",
                range.start(),
                range.end()
            )),
            None => Ok(()),
        }
    }
}
