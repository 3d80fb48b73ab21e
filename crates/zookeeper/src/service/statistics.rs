//! The counts that the four-letter words and the metrics show.

use std::sync::{Arc, Mutex};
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

/// What a member has measured since its start. Prometheus computes rates from these figures, so no
/// word resets them. Times are in milliseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Measurements {
    pub(crate) received_bytes: u64,
    pub(crate) reads: Summary,
    pub(crate) writes: Summary,
    /// How many watches a change has fired, for each type of event in the order of their numbers.
    pub(crate) fired_watches: [Summary; 4],
    pub(crate) syncs: SharedSummary,
    pub(crate) snapshots: SharedSummary,
    pub(crate) elections: Summary,
    /// When the member learnt of its newest leader, on the monotonic clock.
    pub(crate) elected_at: Duration,
    leaderless_since: Option<Duration>,
}

impl Measurements {
    /// Records that the member has another leader, or none.
    pub(crate) fn note_leader(&mut self, leader: Option<u64>, now: Duration) {
        let since = self.leaderless_since.take().unwrap_or(now);
        if leader.is_some() {
            self.elections.observe_ms(now.saturating_sub(since));
            self.elected_at = now;
        } else {
            self.leaderless_since = Some(since);
        }
    }

    pub(crate) fn elections_begun(&self) -> u64 {
        self.elections.count + u64::from(self.leaderless_since.is_some())
    }
}

/// The number, the sum and the extremes of some observations.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Summary {
    pub(crate) count: u64,
    pub(crate) sum: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Summary {
    pub(super) fn observe(&mut self, value: f64) {
        self.min = if self.count == 0 { value } else { self.min.min(value) };
        self.max = self.max.max(value);
        self.sum += value;
        self.count += 1;
    }

    pub(super) fn observe_ms(&mut self, time: Duration) {
        self.observe(1000.0 * time.as_secs_f64());
    }
}

/// A [`Summary`] with a lock of its own, so that a thread that writes files never waits for the
/// service.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedSummary(Arc<Mutex<Summary>>);

impl SharedSummary {
    pub(crate) fn observe_ms(&self, time: Duration) {
        self.0.lock().expect("a panic stops the process").observe_ms(time);
    }

    pub(crate) fn get(&self) -> Summary {
        *self.0.lock().expect("a panic stops the process")
    }
}
