//! The counts that the four-letter words show.

use std::time::Duration;

/// Counts of one connection, or of the whole member, since the start or the last reset.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Statistics {
    /// The number of frames received from clients.
    pub(crate) received: u64,
    /// The number of replies and events sent.
    pub(crate) sent: u64,
    /// When output last went to the socket, on the monotonic clock.
    pub(crate) sent_at: Duration,
    /// The latency of the last request: the time from its arrival until its reply went to the
    /// socket.
    pub(crate) latency_last: Duration,
    pub(crate) latency_min: Duration,
    pub(crate) latency_max: Duration,
    latency_sum: Duration,
    replies: u64,
    /// How much of a connection's `sent` has been added to the member's total.
    sent_counted: u64,
}

impl Statistics {
    pub(crate) fn latency_mean_ms(&self) -> f64 {
        1000.0 * self.latency_sum.as_secs_f64() / self.replies.max(1) as f64
    }

    /// Records that a connection hands its output to the socket, both in the member's statistics
    /// and in the connection's `own`. `arrivals` are the arrival times of the requests that the
    /// output answers.
    pub(super) fn take_sent(
        &mut self,
        own: &mut Statistics,
        arrivals: impl Iterator<Item = Duration>,
        now: Duration,
    ) {
        self.sent += own.sent - std::mem::replace(&mut own.sent_counted, own.sent);
        own.sent_at = now;
        for latency in arrivals.map(|arrived| now.saturating_sub(arrived)) {
            self.observe(latency);
            own.observe(latency);
        }
    }

    fn observe(&mut self, latency: Duration) {
        self.latency_min = if self.replies == 0 { latency } else { self.latency_min.min(latency) };
        self.latency_max = self.latency_max.max(latency);
        self.latency_last = latency;
        self.latency_sum += latency;
        self.replies += 1;
    }
}
